"""Floating addresses, the history of address assignments, and the public ports of hosts. See docs/vms/addresses.md.

A floating address is a public IP address that belongs to a customer, who assigns it to one of its instances.
`caller.owner` is the customer whose token made the request, and None for the provider's tokens.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from ipaddress import IPv4Network, ip_network
from typing import Annotated, Final

from fastapi import APIRouter, Path, Query
from pydantic import AwareDatetime

from bettercompute.api import callers
from bettercompute.api.auth import Principal
from bettercompute.api.context import Context
from bettercompute.api.id_prefixes import ScopedNodeId
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import asker_of, block_shape, narrowed, owner_for, owner_named, scope_of
from bettercompute.api.networks import check_name
from bettercompute.api.paging import PAGE_ROWS, Limit, Page, next_cursor
from bettercompute.api.parameters import OwnerQuery
from bettercompute.models.addresses import (
    AddressPoolShape,
    AddressRequest,
    AddressShape,
    AddressUseShape,
    AssignRequest,
    PortRangeRequest,
    PortRangeShape,
)
from bettercompute.models.fields import Id, Text
from bettercompute.models.labels import LabelChangeRequest
from bettercompute.models.times import rfc3339
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.instances import lookup
from bettercompute.services.migration import drains
from bettercompute.services.network import contests, floating_addresses, ports
from bettercompute.store import address_blocks, address_uses, controller_runs, customers, instances
from bettercompute.store import floating_addresses as stored
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.floating_addresses import Floating, Step
from bettercompute.store.instances import Instance, Scope
from bettercompute.vms.labels import LabelChange, TitleAndLabels
from bettercompute.vms.network import addresses, floating, published_ports
from bettercompute.vms.states import State

__all__ = ["router"]

router = APIRouter(prefix="/v1", tags=["networks"])

_Name = Annotated[Id, Path(description="The name that the address was added with, or the address itself.")]
_After = Annotated[Id | None, Query(description="The previous page's `next`.")]

# The cursor of the first page: it sorts before every address.
_BEFORE_ALL: Final = IPv4Network("0.0.0.0/32")
# The cursor of the history's first page: the largest row id.
_AFTER_ALL_USES: Final = 2**63 - 1
_FUTURE_TOLERANCE_MS: Final = 60_000
_BAD_CURSOR: Final = "after: invalid cursor; pass the previous page's `next` unchanged"
# An instance's `reason` is one of these when its host runs it without one of its floating addresses.
_WITHHELD_REASONS: Final = ("address-in-use", "no-uplink", "no-ipv6")


@router.get("/addresses")
async def list_addresses(
    context: Context,
    caller: callers.ViewerOrCustomer,
    owner: OwnerQuery = None,
    after: _After = None,
    limit: Limit = PAGE_ROWS,
) -> Page[AddressShape]:
    """List floating addresses, in their own order."""
    after_prefix = _BEFORE_ALL if after is None else floating.prefix_of(after)
    if after_prefix is None:
        raise refuse(Reason.BAD_REQUEST, _BAD_CURSOR)
    page: Sequence[Floating] = []
    if (scope := narrowed(caller, owner)) is not None:  # None: the caller may not see that owner
        page = await stored.page(context.database, owner=scope.owner, after=after_prefix, page_size=limit)
    cursor = next_cursor(page, limit, lambda last: str(last.prefix))
    return Page(items=await build_address_shapes(context.database, page, caller), next=cursor)


@router.post("/addresses", status_code=201)
async def add_address(
    request: AddressRequest, context: Context, caller: callers.OperatorOrSelfService, once: Once
) -> AddressShape:
    """Give an owner an address of a public network. It costs money from now on, also while no instance has it."""
    check_name(request.name, what="an address")
    requester = asker_of(context, caller, over_quota=request.over_quota)
    owner = owner_for(caller, request.owner)

    async def work(transaction: Transaction) -> AddressShape:
        instance = (
            await _instance_of(transaction, owner, request.for_instance, caller) if request.for_instance else None
        )
        added = await floating_addresses.add(
            requester,
            transaction,
            request.name,
            owner=owner,
            network=request.network,
            version=request.version,
            asked=request.address or "",
            nat=request.nat,
            labelled=TitleAndLabels(title=request.title, labels=request.labels),
            node_id="" if instance is None else instance.node_id,
        )
        return await _shape(transaction, added, caller)

    return await once(AddressShape, work)


async def _instance_of(transaction: Transaction, owner: str, name_or_id: str, caller: Principal) -> Instance:
    """Return the instance that an address is meant for, preferring the owner's instance among equal names."""
    owner_has_name = await instances.named(transaction, name_or_id.lower(), owner=owner)
    return await lookup.find(transaction, name_or_id, Scope(owner=owner) if owner_has_name else scope_of(caller))


@router.get("/addresses/{name}")
async def get_address(
    name: _Name, context: Context, caller: callers.ViewerOrCustomer, owner: OwnerQuery = None
) -> AddressShape:
    """Show a floating address."""
    address = await floating_addresses.find(context.database, name, owner=owner_named(caller, owner))
    return await _shape(context.database, address, caller)


@router.delete("/addresses/{name}", status_code=204)
async def remove_address(
    name: _Name, context: Context, caller: callers.OperatorOrSelfServiceEvenAtLimit, owner: OwnerQuery = None
) -> None:
    """Give an address back. It is listed as `removing` until no host answers for it any more."""
    address = await floating_addresses.find(context.database, name, owner=owner_named(caller, owner))
    await context.database.retrying(lambda work: floating_addresses.remove(asker_of(context, caller), work, address))


@router.post("/addresses/{name}/assign", status_code=202)
async def assign_address(
    name: _Name,
    request: AssignRequest,
    context: Context,
    caller: callers.OperatorOrCustomer,
    once: Once,
    owner: OwnerQuery = None,
) -> AddressShape:
    """Let an address go to an instance of its owner, and leave any other. No guest is restarted."""
    address = await floating_addresses.find(context.database, name, owner=owner_named(caller, owner))

    async def work(transaction: Transaction) -> AddressShape:
        instance = await _instance_of(transaction, address.owner, request.instance, caller)
        await floating_addresses.assign(
            asker_of(context, caller), transaction, address, instance, force=request.force, nat=request.nat
        )
        return await _shape(transaction, address, caller)

    return await once(AddressShape, work)


@router.post("/addresses/{name}/unassign", status_code=202)
async def unassign_address(
    name: _Name, context: Context, caller: callers.OperatorOrCustomerEvenAtLimit, once: Once, owner: OwnerQuery = None
) -> AddressShape:
    """Take an address from its instance. Its owner keeps it."""
    address = await floating_addresses.find(context.database, name, owner=owner_named(caller, owner))

    async def work(transaction: Transaction) -> AddressShape:
        await floating_addresses.assign(asker_of(context, caller), transaction, address, None)
        return await _shape(transaction, address, caller)

    return await once(AddressShape, work)


@router.patch("/addresses/{name}/labels")
async def label_address(
    name: _Name,
    request: LabelChangeRequest,
    context: Context,
    caller: callers.OperatorOrCustomer,
    once: Once,
    owner: OwnerQuery = None,
) -> AddressShape:
    """Change the title or the labels of a floating address."""
    address = await floating_addresses.find(context.database, name, owner=owner_named(caller, owner))
    requester, change = asker_of(context, caller), LabelChange(**request.model_dump())

    async def work(transaction: Transaction) -> AddressShape:
        await floating_addresses.label(requester, transaction, address, change)
        return await _shape(transaction, address, caller)

    return await once(AddressShape, work)


@router.get("/address-pools")
async def list_address_pools(
    context: Context,
    caller: callers.ViewerOrCustomer,
    ipv6: Annotated[bool, Query(description="Those with IPv6, not IPv4.")] = False,
    after: _After = None,
    limit: Limit = PAGE_ROWS,
) -> Page[AddressPoolShape]:
    """List the networks from which the caller can add floating addresses."""
    database, owner = context.database, caller.owner
    version = 6 if ipv6 else 4
    customer = None if owner is None else await customers.find(database, owner)
    pools = await floating_addresses.pools_for(database, customer, version=version, is_customer=owner is not None)
    shapes = []
    for pool in pools:
        ranges = [ip_range for ip_range in pool.ranges if ip_range.version == version]
        if pool.name > (after or "") and ranges:
            shapes.append(AddressPoolShape(name=pool.name, prefix=_prefix_around(ranges)))
    page = shapes[:limit]
    return Page(items=page, next=next_cursor(page, limit, lambda last: last.name))


@router.get("/address-history")
async def list_address_history(
    context: Context,
    _: callers.Viewer,
    address: Annotated[Text, Query(description="A public address of an instance, or one that a host uses for NAT.")],
    port: Annotated[
        int | None, Query(ge=1, le=65_535, description="For an address that instances share: only who had this port.")
    ] = None,
    at: Annotated[AwareDatetime | None, Query(description="Only who had it in this second.")] = None,
    after: _After = None,
    limit: Limit = PAGE_ROWS,
) -> Page[AddressUseShape]:
    """List which instances have had a public address, the latest first. Entries are kept as long as deleted ones."""
    # The cursor is a row id. Up to 18 digits always fit into a bigint.
    if after is not None and not (after.isascii() and after.isdigit() and len(after) < 19):
        raise refuse(Reason.BAD_REQUEST, _BAD_CURSOR)
    if at is not None and at.timestamp() * 1000 > await controller_runs.now_ms(context.database) + _FUTURE_TOLERANCE_MS:
        raise refuse(Reason.BAD_REQUEST, f"{at.isoformat()} has not come yet: check the year and the time zone")
    page = await address_uses.history(
        context.database,
        addresses.leases_around(address),
        port=port,
        at_ms=None if at is None else max(int(at.timestamp()), 0) * 1000,
        before=int(after or _AFTER_ALL_USES),
        page_size=limit,
    )
    items = [
        AddressUseShape(
            prefix=str(use.prefix),
            protocol=use.protocol,
            port=use.port or None,
            instance_id=use.instance_id,
            instance_name=use.name,
            owner=use.owner,
            node_id=use.node_id,
            since=rfc3339(use.since_ms),
            until=rfc3339(use.until_ms),
            last_port=use.last_port or None,
            is_host_address=use.is_host_address,
        )
        for use in page
    ]
    return Page(items=items, next=next_cursor(page, limit, lambda last: str(last.use_id)))


@router.get("/capacity/{node_id}/ports")
async def get_port_range(node_id: ScopedNodeId, context: Context, _: callers.ScopedViewer) -> PortRangeShape:
    """Show which ports a host gives to guests behind NAT."""
    await drains.check_host(context.database, node_id)
    return await _range_shape(context.database, node_id)


@router.post("/capacity/{node_id}/ports")
async def set_port_range(
    node_id: ScopedNodeId, request: PortRangeRequest, context: Context, caller: callers.ScopedAdmin, once: Once
) -> PortRangeShape:
    """Let a host give out these ports from now on. Its instances keep those that they have."""
    port_range = published_ports.parse_port_range(request.address, request.range)

    async def work(transaction: Transaction) -> PortRangeShape:
        await ports.set_range(context, transaction, node_id, port_range, asked_by=caller.name)
        return await _range_shape(transaction, node_id)

    return await once(PortRangeShape, work)


@router.delete("/capacity/{node_id}/ports", status_code=204)
async def remove_port_range(node_id: ScopedNodeId, context: Context, caller: callers.ScopedAdmin) -> None:
    """Let a host give out no more ports. Its instances keep those that they have."""
    await context.database.retrying(lambda work: ports.set_range(context, work, node_id, None, asked_by=caller.name))


def _prefix_around(ranges: Sequence[addresses.Range]) -> str:
    """Return the smallest CIDR prefix that contains all the ranges."""
    first = ranges[0].first
    # XOR leaves the bits in which two addresses differ. The host part must reach the highest such bit.
    differences = [int(first) ^ int(end) for ip_range in ranges for end in (ip_range.first, ip_range.last)]
    host_bits = max(differences).bit_length()
    return str(ip_network(first).supernet(host_bits))


async def _range_shape(queries: Queries, node_id: str) -> PortRangeShape:
    ranges_by_host = await address_uses.port_ranges(queries, [node_id])
    if not ranges_by_host:
        return PortRangeShape(node_id=node_id, address=None, range=None, ports_total=0, ports_used=0)
    port_range, used = next(iter(ranges_by_host.values()))
    address, first, last = port_range
    return PortRangeShape(
        node_id=node_id, address=address, range=f"{first}-{last}", ports_total=last - first + 1, ports_used=used
    )


async def _shape(queries: Queries, address: Floating, caller: Principal) -> AddressShape:
    # Read the address again, because the request may have changed it.
    current = (await stored.get(queries, [address.prefix])).get(address.prefix, address)
    return (await build_address_shapes(queries, [current], caller))[0]


async def build_address_shapes(queries: Queries, page: Sequence[Floating], caller: Principal) -> list[AddressShape]:
    """Return addresses as the caller sees them."""
    page = await stored.fill_in_last_requests(queries, page)
    involved = await _read_involved_instances(queries, page)
    blocked = await address_blocks.get(queries, [address.prefix for address in page])
    shapes = []
    host_by_contested_prefix = {}
    for address in page:
        of_same_owner = [instance for instance in involved[address.prefix] if instance.entry.owner == address.owner]
        state, instance, message = _status(address, of_same_owner, caller)
        # An address is contested while another host may still announce it by BGP. Only the provider gets warnings.
        is_contested = instance is not None and address.prefix in contests.list_contested_addresses(instance.entry)
        if instance is not None and is_contested and caller.owner is None:
            host_by_contested_prefix[address.prefix] = instance.node_id
        nat = _uses_nat(address, instance)
        shapes.append(
            AddressShape(
                address_id=address.address_id,
                name=address.name,
                owner=address.owner,
                network=address.network,
                address=str(floating.address_in(address.prefix)),
                prefix=str(address.prefix),
                state=state,
                message=message,
                instance_id=None if instance is None else instance.instance_id,
                instance_name=None if instance is None else instance.entry.name,
                guest_command="" if nat else floating.guest_command(address.prefix),
                created_at=rfc3339(address.created_at_ms),
                block=block_shape(blocked[address.prefix].message) if address.prefix in blocked else None,
                contested=is_contested,
                operation_id=address.workflow_id or None,
                nat=nat,
                # `ordered`: the address was sold with its instance.
                ordered=floating.is_ordered(address.name),
                title=address.title,
                labels=dict(address.labels),
            )
        )
    warnings = await contests.warnings_by_address(queries, host_by_contested_prefix)
    for address, shape in zip(page, shapes, strict=True):
        shape.warnings = warnings.get(address.prefix, [])
    return shapes


async def _read_involved_instances(queries: Queries, page: Sequence[Floating]) -> dict[object, list[Instance]]:
    """Return by prefix: the instance that is to get an address, and then those that still use it, the newest first."""
    ids_by_prefix: dict[object, list[str]] = {address.prefix: [address.target_id] for address in page}
    for use in reversed(await address_uses.lasting(queries, [address.prefix for address in page])):
        ids_by_prefix[use.prefix].append(use.instance_id)
    all_ids = sorted({instance_id for ids in ids_by_prefix.values() for instance_id in ids})
    by_id = {instance.instance_id: instance for instance in await instances.get_many(queries, all_ids)}
    return {
        prefix: [by_id[instance_id] for instance_id in ids if instance_id in by_id]
        for prefix, ids in ids_by_prefix.items()
    }


def _uses_nat(address: Floating, instance: Instance | None) -> bool:
    """Return whether the address is used for NAT. Once an instance's spec has the address, that spec decides."""
    if instance is not None and floating.has(instance.entry, address.prefix):
        return floating.find_nat_address(instance.entry) == address.prefix
    return address.nat


def _status(address: Floating, involved: Sequence[Instance], caller: Principal) -> tuple[str, Instance | None, str]:
    """Return an address's state, instance and message.

    `involved` lists the target, to which the address is being assigned, and then the instances that used it last.
    The holder is the instance whose spec has the address now. `previous` is its latest instance other than the target.
    """
    target = next((instance for instance in involved if instance.instance_id == address.target_id), None)
    holder = next((instance for instance in involved if floating.has(instance.entry, address.prefix)), None)
    previous = next((instance for instance in involved if instance is not target), None)
    target_has_it = holder is not None and holder is target
    # A request to reassign or remove the address is unfinished: it waits for `previous` to release the address.
    if address.step is not Step.DONE and not target_has_it:
        fix = _forcing_hint(caller) if previous and target and not address.forced else ""
        state = "removing" if address.removing else "waiting"
        return state, target, _release_blocker_message(previous, caller) + fix
    was_request_given_up = bool(address.problem)
    # No spec has the address any more, but the host of `previous` has not confirmed that.
    if holder is None and previous is not None and not was_request_given_up:
        return "releasing", None, _release_blocker_message(previous, caller)
    if holder is None:
        return "unassigned", None, _unassigned_message(address, caller)
    state, message = _assigned_status(address, holder, caller)
    return state, holder, message


def _forcing_hint(caller: Principal) -> str:
    option = "--now" if caller.owner is None else "forcing it"
    return f"; {option} goes on without that"


def _unassigned_message(address: Floating, caller: Principal) -> str:
    if not address.problem:
        return ""
    problem = address.problem if caller.owner is None else "assign it again to see why"
    return f"its last request was given up: {problem}"


def _assigned_status(address: Floating, holder: Instance, caller: Principal) -> tuple[str, str]:
    """Return the state and the message of an address that is in an instance's spec."""
    if _is_withheld(address, holder):
        return "failed", holder.message if caller.owner is None else "its host withholds it: contact support"
    if holder.state in (State.STARTING, State.STOPPING):
        return "assigning", "" if holder.host_away_since_ms is None else "its host is offline"
    return "assigned", "" if holder.state is State.RUNNING else f"the instance is {holder.state}"


def _is_withheld(address: Floating, holder: Instance) -> bool:
    """Return whether the host's report is about this address, and not about another one of the instance."""
    if holder.reason == "no-ipv6":  # the message names no address, because this affects all
        return address.prefix.version == 6
    whole_address = rf"(?<!\S){re.escape(str(floating.address_in(address.prefix)))}(/[0-9]+)?[:,.]?(?!\S)"
    return holder.reason in _WITHHELD_REASONS and re.search(whole_address, holder.message) is not None


def _release_blocker_message(previous: Instance | None, caller: Principal) -> str:
    if previous is None:
        return "an instance that is migrating, or one of another owner, is in the way"
    problem = f"{previous.entry.name} has not let go of it"
    if previous.host_away_since_ms is None:
        return problem
    fix = f": bring {previous.node_id} back, or run `better-compute capacity lost {previous.node_id}`"
    return f"{problem}, because its host is offline{fix if caller.owner is None else ''}"
