"""`/v1/reserved-addresses`: private IP addresses that outlive instances. See docs/vms/routers.md."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

from fastapi import APIRouter, Path

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import asker_of, narrowed, owner_named
from bettercompute.api.paging import PAGE_ROWS, AfterId, Limit, Page, next_cursor
from bettercompute.api.parameters import OwnerQuery
from bettercompute.models.fields import Id
from bettercompute.models.reserved_addresses import (
    ReservedAddressChangeRequest,
    ReservedAddressRequest,
    ReservedAddressShape,
)
from bettercompute.protocol import messages
from bettercompute.services.network import private_networks, reserved_addresses
from bettercompute.store import reserved_addresses as stored
from bettercompute.store.database import Transaction
from bettercompute.vms.labels import LabelChange, TitleAndLabels
from bettercompute.vms.network import private_cards

__all__: list[str] = []

router = APIRouter(prefix="/v1/reserved-addresses", tags=["networks"])

_Id = Annotated[Id, Path(description="The reservation's id.")]


@router.get("")
async def list_reserved_addresses(
    context: Context,
    caller: callers.ViewerOrCustomer,
    owner: OwnerQuery = None,
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
) -> Page[ReservedAddressShape]:
    """List reserved addresses, the oldest first."""
    if (scope := narrowed(caller, owner)) is None:  # the caller may not see that owner
        return Page(items=[], next=None)
    page = await stored.page(context.database, owner=scope.owner, after=after or "", page_size=limit)
    return Page(items=list(map(_shape, page)), next=next_cursor(page, limit, lambda last: last.reservation_id))


@router.post("", status_code=201)
async def add_reserved_address(
    request: ReservedAddressRequest, context: Context, caller: callers.OperatorOrSelfService, once: Once
) -> ReservedAddressShape:
    """Reserve an IP address of a private network."""
    requester = asker_of(context, caller)
    labelled = TitleAndLabels(title=request.title, labels=request.labels)
    owner = owner_named(caller, request.owner)
    fields = request.model_dump(include={"address", "firewalls"})

    async def work(transaction: Transaction) -> ReservedAddressShape:
        network = await private_networks.find(transaction, request.network.lower(), owner=owner)
        return _shape(await reserved_addresses.add(requester, transaction, network, labelled, **fields))

    return await once(ReservedAddressShape, work)


@router.get("/{reservation_id}")
async def get_reserved_address(
    reservation_id: _Id, context: Context, caller: callers.ViewerOrCustomer
) -> ReservedAddressShape:
    """Show a reserved address."""
    owner = owner_named(caller, None)  # a customer finds only its own, and staff find any
    return _shape(await reserved_addresses.find(context.database, reservation_id, owner=owner))


@router.patch("/{reservation_id}")
async def change_reserved_address(
    reservation_id: _Id,
    request: ReservedAddressChangeRequest,
    context: Context,
    caller: callers.OperatorOrSelfService,
    once: Once,
) -> ReservedAddressShape:
    """Change the firewalls, the title or the labels of a reserved address."""
    requester = asker_of(context, caller)
    change = LabelChange(**request.model_dump(exclude={"firewalls"}))

    async def work(transaction: Transaction) -> ReservedAddressShape:
        found = await reserved_addresses.find(transaction, reservation_id, owner=owner_named(caller, None))
        return _shape(
            await reserved_addresses.change(requester, transaction, found, change, firewalls=request.firewalls)
        )

    return await once(ReservedAddressShape, work)


@router.delete("/{reservation_id}", status_code=204)
async def remove_reserved_address(
    reservation_id: _Id, context: Context, caller: callers.OperatorOrSelfServiceEvenAtLimit
) -> None:
    """Free a reserved address that no instance has."""
    found = await reserved_addresses.find(context.database, reservation_id, owner=owner_named(caller, None))
    async with context.database.transaction() as transaction:
        await reserved_addresses.remove(asker_of(context, caller), transaction, found)


def _shape(reservation: stored.Reservation) -> ReservedAddressShape:
    # A private NIC's MAC address is derived from its IP address, so it is known before an instance has the address.
    mac_address = private_cards.mac_address(messages.PrivateCard(address=reservation.address))
    return ReservedAddressShape(**asdict(reservation), mac_address=mac_address)
