"""The health of each pool's Ceph cluster, and the reboot of its servers: typed wrappers of `pool_health.sql`."""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute.protocol.limits import MAX_SENTENCE_CHARS
from bettercompute.rollouts.ceph_servers import PoolHealth
from bettercompute.store import pools
from bettercompute.store.database import Queries, Transaction
from bettercompute.text.quoting import printable

__all__: list[str] = []


async def list_all(queries: Queries) -> list[PoolHealth]:
    """Return the pools whose cluster an agent has ever reached. The others have no disks."""
    return [PoolHealth(**dict(row)) for row in await queries.fetch("pool_health.get", name=None)]


async def host_addresses(queries: Queries, node_ids: Sequence[str]) -> list[tuple[str, str]]:
    """Return the IP addresses from which these nodes reach their pools, as pairs of node id and address."""
    rows = await queries.fetch("pool_health.host_addresses", node_ids=list(node_ids))
    return [(row["node_id"], row["address"]) for row in rows]


async def try_lock(transaction: Transaction, name: str) -> PoolHealth | None:
    """Lock a pool and return its current health. None: another transaction has the lock, or the pool is gone."""
    if not await transaction.fetch("pool_health.try_lock", name=name):
        return None
    [row] = await transaction.fetch("pool_health.get", name=name)
    return PoolHealth(**dict(row))


async def put(
    transaction: Transaction,
    name: str,
    *,
    server_addresses: Sequence[str],
    degradation: str,
    asked_at_ms: int,
    up_osd_addresses: Sequence[str] = (),
) -> None:
    """Store what an agent has signed about a locked pool. Without `server_addresses`, the known ones stay."""
    await transaction.execute(
        "pool_health.put",
        name=name,
        server_addresses=list(map(printable, server_addresses)) or None,
        degradation=printable(degradation[:MAX_SENTENCE_CHARS]),
        asked_at_ms=asked_at_ms,
        up_osd_addresses=list(map(printable, up_osd_addresses)),
    )


async def set_rebooting(transaction: Transaction, name: str, *, workflow_id: str, addresses: Sequence[str]) -> None:
    """Record the workflow that now reboots a server of a locked pool, and the OSDs that are up at its addresses."""
    await transaction.execute(
        "pool_health.set_rebooting", name=name, workflow_id=workflow_id, addresses=list(addresses)
    )


async def request_status(transaction: Transaction, name: str) -> None:
    """Make a pool's status due now, unless a failed request is going to be retried anyway."""
    if await transaction.fetch("pool_health.request_status", name=name):
        pools.wake_controller(transaction)
