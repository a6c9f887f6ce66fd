"""`/v1/mac-addresses`: the MAC addresses to which the upstream provider has bound public IPv4 addresses.

A binding is one such pair of an IP address and a MAC address.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from fastapi import APIRouter, Path, Query

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import asker_of, scope_of
from bettercompute.api.networks import check_name
from bettercompute.api.paging import PAGE_ROWS, Limit, Page, next_cursor
from bettercompute.models.fields import Id
from bettercompute.models.mac_addresses import MacAddressesRequest, MacAddressesShape, MacAddressShape
from bettercompute.services.instances import lookup
from bettercompute.services.network import mac_addresses
from bettercompute.store import mac_addresses as stored
from bettercompute.store.database import Queries, Transaction
from bettercompute.vms.network.mac_addresses import Binding, BindingRequest, parse_address, parse_mac_address

__all__: list[str] = []

router = APIRouter(prefix="/v1/mac-addresses", tags=["networks"])


@router.get("")
async def list_mac_addresses(
    context: Context,
    caller: callers.Viewer,
    after: Annotated[Id | None, Query(description="The previous page's `next`.")] = None,
    limit: Limit = PAGE_ROWS,
    instance_id: Annotated[Id | None, Query(description="Only this instance's, by its id or name.")] = None,
) -> Page[MacAddressShape]:
    """List the public IPv4 addresses that have their own MAC address."""
    database = context.database
    cursor = stored.FIRST_PAGE_CURSOR if after is None else parse_address(after)
    if instance_id is None:
        bindings = await stored.page(database, after=cursor, page_size=limit)
    else:
        instance = await lookup.find(database, instance_id, scope_of(caller))
        own = [binding for binding in (await mac_addresses.of_instance(database, instance)).values() if binding]
        # An address is a /32 network here, so `[0]` is the IP address itself.
        after_cursor = [binding for binding in own if int(binding.address[0]) > int(cursor[0])]
        bindings = sorted(after_cursor)[:limit]
    items = await _shapes(database, bindings)
    return Page(items=items, next=next_cursor(items, limit, lambda last_item: last_item.address))


@router.post("")
async def set_mac_addresses(
    request: MacAddressesRequest, context: Context, caller: callers.Admin, once: Once
) -> MacAddressesShape:
    """Give public IPv4 addresses their own MAC addresses. Instances that have them change without a restart."""
    if request.network:
        check_name(request.network)
    requester = asker_of(context, caller)
    requested = [
        BindingRequest(
            parse_address(item.address),
            None if item.mac_address is None else parse_mac_address(item.mac_address),
            item.node_id,
        )
        for item in request.items
    ]

    async def work(transaction: Transaction) -> MacAddressesShape:
        found = await mac_addresses.set_all(
            requester, transaction, requested, network=request.network, reserve=request.reserve
        )
        # The instances get their new bindings only after this transaction.
        return MacAddressesShape(items=await _shapes(transaction, found, is_applied=False))

    if request.dry_run:
        return await context.database.rolling_back(work)
    answer = await once(MacAddressesShape, work)
    not_updated = await mac_addresses.apply_to_instances(requester, [assignment.address for assignment in requested])
    return answer.model_copy(update={"not_updated": not_updated})


@router.delete("/{address}", status_code=204)
async def remove_mac_address(
    address: Annotated[Id, Path(description="A public IPv4 address.")], context: Context, caller: callers.Admin
) -> None:
    """Let an address leave with its host's MAC address again."""
    await mac_addresses.remove(asker_of(context, caller), parse_address(address))


async def _shapes(queries: Queries, bindings: Sequence[Binding], *, is_applied: bool = True) -> list[MacAddressShape]:
    return [
        MacAddressShape(
            address=str(binding.address.network_address),
            mac_address=binding.mac_address,
            node_id=binding.node_id,
            network=network,
            instance_id=None if holder is None else holder.instance_id,
            instance_name=None if holder is None else holder.entry.name,
            problem=problem,
        )
        for binding, network, holder, problem in await mac_addresses.show(
            queries, bindings, reports_outdated_specs=is_applied
        )
    ]
