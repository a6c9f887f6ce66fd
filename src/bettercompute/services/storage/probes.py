"""Give each host a key to test its pools with, and store the results. See docs/storage/pool-hosts.md.

The keys come with each regular status of a pool, so a key that was changed or deleted in Ceph is replaced
automatically.

A *probe* is a host's test that it can write to a pool. Each new key raises the host's `probe_serial`. `probed_serial`
is the serial that the host has last tested: 0 if none yet, and None if its daemon runs no probes.

The *agent* is the daemon that manages the Ceph cluster and answers status requests. It encrypts the keys to `seal_to`.
A host with a `fence` is blocked from the cluster, and its `fence_state` is empty if it has none.
"""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_SENTENCE_CHARS
from bettercompute.services.capacity import room
from bettercompute.store import pool_probes, pools
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.pools import Pool, PoolHost
from bettercompute.text.quoting import printable

__all__: list[str] = []


async def status_payload(queries: Queries, pool: Pool) -> messages.StorageStatusPayload:
    """Return the request for a pool's status and its hosts' probes."""
    # Request no probes while this may be a second name for an existing pool. An agent removes every probe that the
    # request does not name, and so would remove those of that pool.
    if await list_possible_duplicates(queries, pool):
        return messages.StorageStatusPayload(pool=pool.message)
    hosts = await pools.hosts(queries, pool=pool.name)
    wanted = [messages.StorageProbe(address=host.address, key_id=host.probe_key_id) for host in hosts if not host.fence]
    return messages.StorageStatusPayload(pool=pool.message, probes=wanted, seal_to=pool.seal_to)


async def list_possible_duplicates(queries: Queries, pool: Pool) -> list[Pool]:
    """Return the other pools that may be the same Ceph pool as a new one, whose cluster is not known yet."""
    if pool.fsid:
        return []
    return [other for other in await pools.list_all(queries) if other.fsid and other.ceph_pool == pool.ceph_pool]


async def needs_more_keys(queries: Queries, name: str, status: messages.StorageStatusResult) -> bool:
    """Return whether another status would bring more keys, as for a host that has joined meanwhile."""
    fenced = {fence.address for fence in status.fences}
    hosts = [row for row in await pools.hosts(queries, pool=name) if not row.fence and row.address not in fenced]
    # `makes_probes` is False if the agent is too old to make keys, or has failed to. One status brings only some of the
    # new keys, so more may follow whenever it has brought any.
    return status.makes_probes and (bool(status.probes) or not all(host.probe_key_id for host in hosts))


async def rerun_with_new_keys(transaction: Transaction, name: str) -> None:
    """Make each host test a pool with a new key, of the type that a new VM gets. It locks the hosts, then the pool."""
    node_ids = [host.node_id for host in await pools.hosts(transaction, pool=name)]
    await room.mark(transaction, node_ids)
    await pool_probes.expire_keys(transaction, name, node_ids)
    await pool_probes.request_pool_status(transaction, name)


async def record_results(
    transaction: Transaction, memberships: Sequence[PoolHost], statuses: Sequence[messages.PoolStatus]
) -> None:
    """Store a locked host's probe results. The last result stays valid until the host has run the current probe."""
    status_by_pool = {status.name: status for status in statuses}
    for host in (membership for membership in memberships if membership.probe_serial):
        status = status_by_pool.get(host.pool)
        if host.fence:  # the agent deletes its key
            await pool_probes.delete(transaction, host)
            continue
        probed_serial: int | None
        if status is not None and status.probed_serial == host.probe_serial:  # it has run the current probe
            probed_serial, problem = host.probe_serial, printable(status.problem[:MAX_SENTENCE_CHARS])
        elif status is not None and status.HasField("probed_serial"):  # it has yet to run the current probe
            probed_serial, problem = host.probed_serial or 0, host.problem
        else:  # it runs no probes
            probed_serial, problem = None, ""
        if (probed_serial, problem) != (host.probed_serial, host.problem):
            await pool_probes.set_outcome(transaction, host, probed_serial, problem)


def is_result_pending(host: PoolHost) -> bool:
    """Return whether a host has yet to report the result of its current probe."""
    return host.connected and not host.fence and host.probed_serial not in (None, host.probe_serial)


def usable_host_ids(hosts: Sequence[PoolHost]) -> frozenset[str]:
    """Return the hosts that may get a VM, because neither their probe nor their VMs fail to reach the pool.

    If every host fails, all are returned: the fault is then in the cluster or in the probes, and trying to start a VM
    does no harm.
    """
    working = [host for host in hosts if not (host.problem or host.is_cut_off)]
    is_any_healthy = any(host.connected and not host.fence_state for host in working)
    return frozenset(host.node_id for host in (working if is_any_healthy else hosts))
