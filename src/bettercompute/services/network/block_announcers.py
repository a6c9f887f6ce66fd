"""Let two hosts announce each null route, so that it outlasts any instance and any host. See docs/vms/null-routes.md.

Only two hosts announce a route, because any announcer that loses its connection to the control plane keeps announcing
the route after the block is lifted.

A *block* null-routes one IPv4 address or IPv6 prefix. An *announcer* is a host that was chosen to announce that null
route; if its `block` is None, it is to withdraw the route. It is *confirmed* once it has reported the route.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from ipaddress import ip_network
from typing import Final

from bettercompute.delivery import selectors
from bettercompute.protocol import capabilities
from bettercompute.protocol.limits import MAX_HOST_NULL_ROUTES
from bettercompute.protocol.messages import AddressBlock, AttestedReportBody
from bettercompute.services.capacity import room
from bettercompute.store import address_blocks, networks, recovery
from bettercompute.store import block_announcers as stored
from bettercompute.store.address_blocks import Block
from bettercompute.store.block_announcers import Announcer
from bettercompute.store.database import Queries, Transaction
from bettercompute.vms.network import blocks
from bettercompute.vms.network.addresses import Lease

__all__: list[str] = []

_ANNOUNCERS_PER_BLOCK: Final = 2
_CAPABLE: Final = selectors.parse(capabilities.LABEL_PREFIX + capabilities.HOST_NULL_ROUTES)


async def plan_announcers(queries: Queries, prefixes: Sequence[Lease]) -> dict[Lease, list[Announcer]]:
    """Return the announcers that addresses will have after the controller's next step.

    An offline announcer is returned as unconfirmed.
    """
    network_by_prefix = await stored.list_addresses_with_networks(queries, prefixes)
    return await _plan(queries, network_by_prefix, await stored.of_prefixes(queries, network_by_prefix))


async def check_announced(queries: Queries, prefixes: Sequence[Lease]) -> None:
    """Refuse a customer's deletion of an instance with these blocks, unless each has a confirmed announcer."""
    announcers = await plan_announcers(queries, prefixes)
    for prefix in await address_blocks.get(queries, prefixes):
        if not any(announcer.confirmed for announcer in announcers.get(prefix, ())):
            raise blocks.address_blocked_error(prefix, "the instance that had it cannot be deleted")


async def list_pending_route_changes(queries: Queries) -> dict[str, dict[Lease, AddressBlock | None]]:
    """Return by host the routes that its spec has yet to announce. None stands for a withdrawal."""
    network_by_prefix = await stored.list_addresses_with_networks(queries, None)
    present = await stored.of_prefixes(queries, network_by_prefix)
    changes: dict[str, dict[Lease, AddressBlock | None]] = defaultdict(dict)
    for prefix, wanted in (await _plan(queries, network_by_prefix, present)).items():
        assigned = {announcer.node_id: announcer.block for announcer in present[prefix]}
        for announcer in wanted:
            if announcer.block != assigned.get(announcer.node_id):
                changes[announcer.node_id][prefix] = announcer.block
    return changes


async def store_route_changes(
    transaction: Transaction, *, node_id: str, changes: Mapping[Lease, AddressBlock | None]
) -> None:
    """Store what `list_pending_route_changes` has returned for a host, and have its spec published."""
    await room.mark(transaction, [node_id])
    await stored.put(transaction, node_id, changes)


async def record_reported_routes(
    transaction: Transaction, node_id: str, report: AttestedReportBody | None
) -> list[AddressBlock]:
    """Record which routes a locked host has, and return the blocks for its spec. A lost host has no `report`."""
    listed = [] if report is None else report.null_routes[:MAX_HOST_NULL_ROUTES]
    reported = {ip_network(route.prefix): route for route in listed if blocks.is_valid(route)}
    assigned = {announcer.prefix: announcer.block for announcer in await stored.of_host(transaction, node_id)}
    unknown = {prefix: route for prefix, route in reported.items() if prefix not in assigned}
    # Root on a host can report any block, so unknown blocks are adopted only just after a database restore.
    # `doubts` are the topics that nobody has confirmed since that restore.
    if unknown and recovery.Topic.CHANGES in await recovery.doubts(transaction):
        for route in unknown.values():
            await address_blocks.put(transaction, Block.reported(route, node_id=node_id))
        await stored.put(transaction, node_id, unknown)
        assigned |= unknown
    # A daemon that is still starting reports no capacity (`room`), and says nothing about its routes.
    is_starting = report is not None and not report.HasField("room")
    if assigned and not is_starting:
        await stored.confirm(transaction, node_id, reported)
    return [route for route in assigned.values() if route is not None]


async def _plan(
    queries: Queries, network_by_prefix: Mapping[Lease, str], present: Mapping[Lease, Sequence[Announcer]]
) -> dict[Lease, list[Announcer]]:
    """Return the wanted announcers of each address. `present` has the current ones."""
    blocked = await address_blocks.get(queries, network_by_prefix)
    all_networks = await networks.page(queries) if blocked else []
    by_name = {network.name: network for network in all_networks}
    # By selector and `only_announcers`: the eligible hosts, each with the number of routes that it announces.
    cache: dict[tuple[str, bool], dict[str, int]] = {}
    # The number of routes of each host, including the ones that this plan adds.
    loads: dict[str, int] = {}

    async def eligible_hosts(queries: Queries, selector: str, *, only_announcers: bool) -> Collection[str]:
        """Return the hosts that can announce a network's routes, and enter them in `loads`."""
        if (key := (selector, only_announcers)) not in cache:
            needed = [*_CAPABLE, *(selectors.parse(selector) if selector else ())]
            among = None
            if only_announcers:
                among = list({announcer.node_id for announcers in present.values() for announcer in announcers})
            cache[key] = await stored.candidates(queries, needed, among=among)
            for node_id, load in cache[key].items():
                loads.setdefault(node_id, load)
        return cache[key]

    plan = {}
    for prefix, leased_from in network_by_prefix.items():
        if prefix not in blocked:  # every announcer withdraws the route
            plan[prefix] = [replace(announcer, block=None) for announcer in present[prefix]]
            continue
        # A retired address is in no range any more, so it falls back to the network that it was leased from.
        network = next((network for network in all_networks if network.contains(prefix)), by_name.get(leased_from))
        selector = "" if network is None else network.selector
        hosts = await eligible_hosts(queries, selector, only_announcers=True)
        # Blocks can last for months, so the whole fleet is searched only while one lacks an announcer.
        healthy_count = sum(announcer.block is not None and announcer.node_id in hosts for announcer in present[prefix])
        if healthy_count < _ANNOUNCERS_PER_BLOCK:
            hosts = await eligible_hosts(queries, selector, only_announcers=False)
        plan[prefix] = _choose(blocked[prefix], present[prefix], hosts, loads)
    return plan


def _choose(
    block: Block, present: Sequence[Announcer], candidates: Collection[str], loads: dict[str, int]
) -> list[Announcer]:
    """Return the announcers of a block, and add the new ones to `loads`."""
    active = {announcer.node_id: announcer for announcer in present if announcer.block is not None}
    healthy = [node_id for node_id in active if node_id in candidates]
    confirmed = [node_id for node_id in healthy if active[node_id].confirmed][:_ANNOUNCERS_PER_BLOCK]
    # A host withdraws only when its replacements have confirmed, so the announcement has no gap.
    has_enough_confirmed = len(confirmed) == _ANNOUNCERS_PER_BLOCK
    chosen = set(confirmed if has_enough_confirmed else active)
    if len(healthy) < _ANNOUNCERS_PER_BLOCK:
        least_loaded = sorted(
            (loads[node_id], node_id)
            for node_id in candidates
            if node_id not in active and loads[node_id] < MAX_HOST_NULL_ROUTES
        )
        missing_count = _ANNOUNCERS_PER_BLOCK - len(healthy)
        for _, node_id in least_loaded[:missing_count]:
            chosen.add(node_id)
            loads[node_id] += 1
    return [
        Announcer(
            prefix=block.prefix,
            node_id=node_id,
            block=block.message if node_id in chosen else None,
            confirmed=node_id in confirmed,
        )
        for node_id in sorted(chosen.union(announcer.node_id for announcer in present))
    ]
