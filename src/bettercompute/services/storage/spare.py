"""Simulate the failover of each host, with the same requirements, VM order and placement as a real failover.

This finds out whether the other hosts have enough spare capacity for the VMs of a host that dies.
"""

from __future__ import annotations

import asyncio
from typing import Any

from bettercompute.capacity.placement import Demand
from bettercompute.capacity.rehearsal import Rehearsal
from bettercompute.errors import Refused
from bettercompute.services.capacity import room
from bettercompute.services.storage import failover
from bettercompute.store import pools
from bettercompute.store.database import Database, Queries, Row

__all__: list[str] = []


async def find_failover_shortfalls(database: Database) -> dict[str, list[str]]:
    """Return, for each host, why some of its VMs would find no other host if it died."""
    failover_pools = {pool.name for pool in await pools.list_all(database) if pool.failover}
    members = sorted({member.node_id for member in await pools.hosts(database) if member.pool in failover_pools})
    cached = _Cached(database)
    # For each host, the name and the placement requirements of each of its VMs.
    demands: dict[str, list[tuple[str, Demand]]] = {}
    for node_id in members:
        vms = [vm for vm in await failover.list_pooled_vms(database, node_id) if vm.entry.pool.name in failover_pools]
        demands[node_id] = [(vm.entry.name, await failover.placement_demand(cached, vm)) for vm in vms]
    label_keys = {key for vm_demands in demands.values() for _, demand in vm_demands for key in demand.label_keys}
    if not label_keys:  # every demand has some, so there is no VM
        return {}
    hosts = await room.candidates(database, members, scope=(), label_keys=label_keys, with_gpus=True)
    await room.add_sold_devices(database, hosts)
    reasons: dict[str, list[str]] = {}
    for node_id, vm_demands in demands.items():
        rehearsal = Rehearsal(hosts)
        for name, demand in vm_demands:
            try:
                rehearsal.place(demand)
            except Refused as refused:
                reasons.setdefault(node_id, []).append(f"{name} {refused.message}")
        await asyncio.sleep(0)  # a large pool must not hold up the process's other work
    return reasons


class _Cached(Queries):
    """Caches query results, because thousands of VMs share a few plans, networks and pools."""

    def __init__(self, queries: Queries) -> None:
        self._queries = queries
        self._rows: dict[str, list[Row]] = {}

    async def fetch(self, name: str, /, **arguments: Any) -> list[Row]:
        if (key := f"{name} {arguments}") not in self._rows:
            self._rows[key] = await self._queries.fetch(name, **arguments)
        return self._rows[key]
