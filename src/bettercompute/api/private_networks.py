"""`/v1/private-networks`: Ethernet segments of one owner. See docs/vms/private-networks.md.

`once` runs a route's `work` at most once for each idempotency key. A *shape* is a response model, and a *member* is an
instance in the network.

A *range* is the CIDR of a subnet. In a request, `range` gives a network its first subnet, `add_range` adds another, and
`subnet` selects by its CIDR the one whose name servers, allocation pools and gateway change.

`owner_for` returns the owner of a new network, and `owner_named` the owner among whose networks a name is looked up
(None: any). Both refuse a customer that names another owner.
"""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated, Any

from fastapi import APIRouter, Path, Query

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import asker_of, narrowed, owner_for, owner_named
from bettercompute.api.networks import check_name
from bettercompute.api.paging import PAGE_ROWS, AfterId, Limit, Page, next_cursor
from bettercompute.api.parameters import OwnerQuery
from bettercompute.models.fields import Id
from bettercompute.models.labels import LabelChangeRequest
from bettercompute.models.networks import (
    MemberShape,
    PrivateNetworkChangeRequest,
    PrivateNetworkRequest,
    PrivateNetworkShape,
    SubnetShape,
)
from bettercompute.services.instances import labelling
from bettercompute.services.network import network_recovery, private_networks, routers, subnet_routes
from bettercompute.store import private_networks as stored
from bettercompute.store.database import Transaction
from bettercompute.store.private_networks import PrivateNetwork
from bettercompute.vms.labels import LabelChange, TitleAndLabels
from bettercompute.vms.network import private_cards

__all__ = ["router"]

router = APIRouter(prefix="/v1/private-networks", tags=["networks"])

# The request fields that `private_networks.configure` takes.
_SETTINGS = {"add_range", "remove_range", "subnet", "nameservers", "allocation_pools", "gateway"}
_Name = Annotated[Id, Path(description="The name that the network was added with.")]


@router.get("")
async def list_private_networks(
    context: Context,
    caller: callers.ViewerOrCustomer,
    owner: OwnerQuery = None,
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
    complete: Annotated[bool, Query(description="Refuse while a restored database lacks one that is in use.")] = False,
) -> Page[PrivateNetworkShape]:
    """List private networks, the oldest first."""
    # Narrow what the caller may see to the requested owner. None: the caller may not see that owner.
    if (scope := narrowed(caller, owner)) is None:
        return Page(items=[], next=None)
    if complete:
        await network_recovery.check_complete(context.database, owner=scope.owner)
    page = await stored.page(context.database, owner=scope.owner, after=after or "", page_size=limit)
    used = await stored.count_members(context.database, [network.network_id for network in page])
    items = [_shape(network, used=used.get(network.network_id, 0)) for network in page]
    return Page(items=items, next=next_cursor(page, limit, lambda last: last.network_id))


@router.post("", status_code=201)
async def add_private_network(
    request: PrivateNetworkRequest, context: Context, caller: callers.OperatorOrSelfService, once: Once
) -> PrivateNetworkShape:
    """Add a private network. No host gets anything before an instance joins it."""
    if request.name:
        check_name(request.name)
    private_cards.check_mtu(request.mtu)
    ip_range = private_cards.parse_range(request.range) if request.range else None
    owner = owner_for(caller, request.owner or None)

    async def work(transaction: Transaction) -> PrivateNetworkShape:
        added = await private_networks.add(
            context,
            transaction,
            request.name,
            owner=owner,
            within=ip_range,
            added_by=caller.name,
            over_quota=request.over_quota,
            mtu=request.mtu,
            filtered=request.filtered,
            labelled=TitleAndLabels(title=request.title, labels=request.labels),
        )
        if settings := request.model_dump(include=_SETTINGS, exclude_none=True):
            added = await private_networks.configure(context, transaction, added, **settings, set_by=caller.name)
        return _shape(added, used=0)

    return await once(PrivateNetworkShape, work)


@router.get("/{name}")
async def get_private_network(
    name: _Name, context: Context, caller: callers.ViewerOrCustomer, owner: OwnerQuery = None
) -> PrivateNetworkShape:
    """Show a private network with its members."""
    network = await private_networks.find(context.database, name, owner=owner_named(caller, owner))
    members = [MemberShape(**member._asdict()) for member in await stored.members(context.database, network.network_id)]
    return _shape(network, used=len(members)).model_copy(update={"members": members})


@router.patch("/{name}")
async def change_private_network(
    name: _Name,
    request: PrivateNetworkChangeRequest,
    context: Context,
    caller: callers.OperatorOrSelfService,
    once: Once,
    owner: OwnerQuery = None,
) -> PrivateNetworkShape:
    """Add a subnet, remove an unused one, or set its name servers, allocation pools and gateway."""
    ip_range = private_cards.parse_range(request.range) if request.range else None
    owner = owner_named(caller, owner)

    async def work(transaction: Transaction) -> PrivateNetworkShape:
        network = await private_networks.find(transaction, name, owner=owner)
        changes_subnets = bool(request.add_range or request.remove_range)
        if changes_subnets:
            # The members' specs change below, and the locks for that must be taken before the network's lock.
            await subnet_routes.lock_hosts(transaction, network)
        if request.range is not None:  # an empty text removes all subnets
            network = await private_networks.set_range(context, transaction, network, ip_range, set_by=caller.name)
        settings = request.model_dump(include=_SETTINGS)
        changed = await private_networks.configure(context, transaction, network, **settings, set_by=caller.name)
        if changes_subnets:
            await subnet_routes.add_subnets_to_member_specs(asker_of(context, caller), transaction, changed)
        return _shape(changed, used=len(await stored.members(transaction, network.network_id)))

    return await once(PrivateNetworkShape, work)


@router.post("/{network_id}/recover")
async def recover_private_network(
    network_id: Annotated[Id, Path(description="As `GET /v1/recovery` lists it.")],
    context: Context,
    caller: callers.Operator,
    once: Once,
    owner: OwnerQuery = None,
) -> PrivateNetworkShape:
    """After a database restore, bring a private network back with its id and the members that hosts report."""

    async def work(transaction: Transaction) -> PrivateNetworkShape:
        network = await network_recovery.recover(context, transaction, network_id, owner=owner, asked_by=caller.name)
        return _shape(network, used=len(await stored.members(transaction, network_id)))

    return await once(PrivateNetworkShape, work)


@router.patch("/{name}/labels")
async def label_private_network(
    name: _Name,
    request: LabelChangeRequest,
    context: Context,
    caller: callers.OperatorOrCustomer,
    once: Once,
    owner: OwnerQuery = None,
) -> PrivateNetworkShape:
    """Change the title or the labels of a private network."""
    requester = asker_of(context, caller)
    change = LabelChange(**request.model_dump())
    owner = owner_named(caller, owner)

    async def work(transaction: Transaction) -> PrivateNetworkShape:
        network = await labelling.label_network(requester, transaction, name, change, owner=owner)
        used = await stored.count_members(transaction, [network.network_id])
        return _shape(network, used=used.get(network.network_id, 0))

    return await once(PrivateNetworkShape, work)


@router.delete("/{name}", status_code=204)
async def remove_private_network(
    name: _Name,
    context: Context,
    caller: callers.OperatorOrSelfServiceEvenAtLimit,
    owner: OwnerQuery = None,
    cascade: Annotated[bool, Query(description="Also remove its router and its reserved addresses.")] = False,
) -> None:
    """Remove a private network that has no member."""
    network = await private_networks.find(context.database, name, owner=owner_named(caller, owner))
    async with context.database.transaction() as transaction:
        if cascade:
            await routers.remove_network(asker_of(context, caller), transaction, network)
        else:
            await private_networks.remove(context, transaction, network, removed_by=caller.name)


def _shape(network: PrivateNetwork, *, used: int) -> PrivateNetworkShape:
    return PrivateNetworkShape(
        network_id=network.network_id,
        name=network.name,
        owner=network.owner,
        range=str(network.range or ""),
        mtu=network.mtu,
        filtered=network.filtered,
        # Without each subnet's network and broadcast addresses.
        addresses_total=sum(subnet.range.num_addresses - 2 for subnet in network.subnets),
        addresses_used=used,
        title=network.title,
        labels=dict(network.labels),
        first_reserved=network.first_reserved,
        subnets=[SubnetShape(**dict[str, Any](asdict(subnet), range=str(subnet.range))) for subnet in network.subnets],
    )
