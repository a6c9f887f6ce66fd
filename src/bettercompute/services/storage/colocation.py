"""Find hosts that cannot be fenced, because they run the Ceph monitors or storage agents that a fence needs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from google.protobuf.message import DecodeError

from bettercompute.protocol import messages
from bettercompute.store import inventory, pools
from bettercompute.store.database import Queries
from bettercompute.store.pools import Pool, PoolHost

__all__: list[str] = []

_NETWORK: Final = "network"


async def find_failover_obstacle(queries: Queries, hosts: Sequence[PoolHost]) -> tuple[str, str] | None:
    """Return the problem and its fix if one of these hosts is in a pool with failover, and could not be fenced.

    Its pools without failover count too. A fence needs an answer from each pool in which the host has a disk, so a
    pool that dies with the host would stop the failover in the others. It would also keep their fence from being
    lifted, because Ceph refuses an agent at the fenced address.
    """
    listed = {pool.name: pool for pool in await pools.list_all(queries)}
    memberships = [host for host in await pools.hosts(queries) if host.pool in listed]
    with_failover = {host.node_id for host in memberships if listed[host.pool].failover}
    node_ids = with_failover.intersection(host.node_id for host in hosts)
    for pool in listed.values():
        if members := [host for host in memberships if host.pool == pool.name and host.node_id in node_ids]:
            for obstacle in (await find_unfenceable_hosts(queries, pool, members)).values():
                return obstacle
    return None


async def find_unfenceable_hosts(queries: Queries, pool: Pool, hosts: Sequence[PoolHost]) -> dict[str, tuple[str, str]]:
    """Return the problem and its fix for each of these hosts that could not be fenced after its death."""
    addresses = await addresses_of(queries, [*pool.agents, *(host.node_id for host in hosts)])
    monitors = [monitor.rpartition(":")[0].strip("[]") for monitor in pool.monitors]
    found = {}
    for host in hosts:
        problem = f"{host.node_id} could not be fenced, because it runs"
        local_monitors = sum(monitor in (host.address, *addresses[host.node_id]) for monitor in monitors)
        if local_monitors and 2 * local_monitors >= len(monitors):
            fix = "run monitors on three machines"
            found[host.node_id] = (
                f"{problem} {local_monitors} of {len(monitors)} monitors, and Ceph needs a majority",
                fix,
            )
        elif all(host.address in addresses[agent] for agent in pool.agents):
            fix = f"add one on another machine with `better-compute pools set {pool.name} --agent`"
            found[host.node_id] = f"{problem} every storage agent of the pool {pool.name}", fix
    return found


async def addresses_of(queries: Queries, node_ids: Sequence[str]) -> dict[str, list[str]]:
    """Return the IP addresses in each node's inventory."""
    sections = await inventory.bodies(queries, node_ids=node_ids, sections=[_NETWORK])
    return {node_id: _addresses_in(sections.get(node_id, {}).get(_NETWORK, b"")) for node_id in node_ids}


def _addresses_in(body: bytes) -> list[str]:
    try:
        section = messages.NetworkInventory.FromString(body)
    except DecodeError:
        return []
    addresses = [address for interface in section.interfaces for address in interface.addresses]
    return [address.partition("/")[0] for address in (*addresses, *section.loopback_addresses)]
