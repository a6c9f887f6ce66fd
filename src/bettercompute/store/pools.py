"""Storage pools, their agents and their hosts: typed wrappers of `pools.sql`.

A *pool* is an RBD pool of a Ceph cluster. Its *agents* are the nodes that run its Ceph commands, and its *hosts* run
VMs with disks in it. A *fence* blocks a host from the cluster. A *probe* is a small image with which a host tests its
access.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from bettercompute.capacity.room import SIZE_BYTES_MAX
from bettercompute.protocol import failover_times, messages
from bettercompute.store import channels
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.notifications import notify_after_commit
from bettercompute.text.quoting import printable

__all__: list[str] = []


@dataclass(frozen=True, slots=True, kw_only=True)
class Pool:
    """A pool, with the last status that an agent has signed."""

    name: str
    ceph_pool: str
    agents: Sequence[str]
    size_bytes: int
    """How much may be sold."""
    failover: bool
    """A dead host is fenced, and its instances restart on other hosts."""
    failover_wait_ms: int
    """How long an offline host must have had no disk open before it is fenced."""
    writeback: bool
    """Guests get librbd's write cache."""
    shared_limits: bool
    """An instance's disk limits apply to all its disks in the pool together."""
    unscanned: bool
    """The database was restored, and has not adopted the agents' records of the disks yet."""
    seal_to: bytes
    """The public key with which agents encrypt the hosts' Ceph keys."""
    fsid: str
    """The id of the Ceph cluster. Empty until the first status."""
    monitors: Sequence[str]
    ceph_version: str
    osds: int
    used_bytes: int
    available_bytes: int
    fullness: str
    """Ceph's `ok`, `nearfull` or `full`, or else `unknown`."""
    status_at_ms: int | None
    problem: str
    command_id: str
    """The command that asks an agent for the pool's status. Empty: there is none."""
    check_ids: Sequence[str]
    """The commands of the pool's last check, one for each agent that was connected."""
    is_due: bool
    """It is time for the controller to look at the pool."""
    created_at_ms: int
    created_by: str

    @property
    def message(self) -> messages.StoragePool:
        """Return the message that identifies the pool in commands."""
        return messages.StoragePool(name=self.name, ceph_pool=self.ceph_pool, fsid=self.fsid)


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolHost:
    """A host that may use a pool."""

    pool: str
    node_id: str
    address: str
    ceph_pool: str
    monitors: Sequence[str]
    writeback: bool
    shared_limits: bool
    failover: bool
    fence: int
    """The number of the fence that blocks this host from the Ceph cluster. 0: the host is not fenced."""
    fence_state: str
    """`looking` (an agent checks whether the host has disks open), `fenced` or `lifting`. Empty: no fence."""
    connected: bool
    is_cut_off: bool
    """It has the condition `PoolUnreachable`, and no other pool that this could be about."""
    probe_serial: int
    """Rises with each new key for the probe. 0: the host has no probe."""
    probe_image_id: str
    probe_key_id: str
    """Empty: the key is to be replaced."""
    probed_serial: int | None
    """The `probe_serial` that the host has tested, with the outcome in `problem`. None: its daemon tests no pool."""
    problem: str

    @property
    def message(self) -> messages.HostPool:
        """Return the pool as the host's spec has it."""
        return messages.HostPool(
            name=self.pool,
            ceph_pool=self.ceph_pool,
            monitors=self.monitors,
            address=self.address,
            fence=self.fence,
            probe_serial=0 if self.fence else self.probe_serial,
            probe_image_id="" if self.fence else self.probe_image_id,
            writeback=self.writeback,
            shared_limits=self.shared_limits,
            no_failover=not self.failover,
        )


class ProvisionedTotals(NamedTuple):
    """The number and the total sizes of a pool's disks."""

    disks: int
    sold_bytes: int
    """The provisioned size of the disks, including their snapshots."""
    deleted_bytes: int
    """The same for the deleted disks that an agent has not removed yet."""
    backup_bytes: int
    """The most space that the snapshots taken for backups can use."""

    @property
    def taken_bytes(self) -> int:
        """Return all that counts against the pool's size."""
        return self.sold_bytes + self.deleted_bytes + self.backup_bytes


class AgentFailure(NamedTuple):
    """An agent's last failure in a pool."""

    failed_at_ms: int
    has_recovered: bool
    """A later command has succeeded."""


async def get(queries: Queries, name: str) -> Pool | None:
    """Return a pool."""
    row = await queries.fetch_one("pools.get", name=name)
    return None if row is None else Pool(**dict(row))


async def list_all(queries: Queries) -> list[Pool]:
    """Return all pools, by name."""
    return [Pool(**dict(row)) for row in await queries.fetch("pools.get", name=None)]


async def lock(transaction: Transaction, name: str) -> Pool | None:
    """Lock a pool and return its current row. Take any host locks before this one."""
    await transaction.fetch("pools.lock", name=name)
    return await get(transaction, name)


async def lock_settings(transaction: Transaction) -> None:
    """Wait for other admins' changes of pools and addresses. Call it before any host is locked."""
    await transaction.fetch("pools.lock_settings")


async def insert(
    transaction: Transaction,
    name: str,
    *,
    ceph_pool: str,
    agents: Sequence[str],
    size_bytes: int,
    failover: bool,
    seal_to: bytes,
    created_by: str,
    writeback: bool = False,
    shared_limits: bool = False,
    failover_wait_ms: int = failover_times.WAIT_MS_MIN,
) -> None:
    """Store a new pool, whose status the controller then asks for."""
    await transaction.execute(
        "pools.insert",
        name=name,
        ceph_pool=ceph_pool,
        agents=list(agents),
        size_bytes=size_bytes,
        failover=failover,
        failover_wait_ms=failover_wait_ms,
        writeback=writeback,
        shared_limits=shared_limits,
        seal_to=seal_to,
        created_by=created_by,
    )
    wake_controller(transaction)


async def configure(
    transaction: Transaction,
    name: str,
    *,
    agents: Sequence[str] | None,
    size_bytes: int | None,
    failover: bool | None,
    writeback: bool | None = None,
    shared_limits: bool | None = None,
    failover_wait_ms: int | None = None,
) -> None:
    """Change a pool's settings. None leaves a setting unchanged."""
    agent_ids = None if agents is None else list(agents)
    await transaction.execute(
        "pools.configure",
        name=name,
        agents=agent_ids,
        size_bytes=size_bytes,
        failover=failover,
        failover_wait_ms=failover_wait_ms,
        writeback=writeback,
        shared_limits=shared_limits,
    )


async def delete(transaction: Transaction, name: str) -> None:
    """Remove a pool that has no disks."""
    await transaction.execute("pools.delete", name=name)


async def set_needs_scan(transaction: Transaction, name: str, *, unscanned: bool) -> None:
    """Record whether the pool needs a scan, because the storage agents' records may be newer than the database."""
    await transaction.execute("pools.set_unscanned", name=name, unscanned=unscanned)
    wake_controller(transaction)


async def set_status(transaction: Transaction, name: str, status: messages.StorageStatusResult) -> None:
    """Store a pool's status, which an agent has signed."""
    await transaction.execute(
        "pools.set_status",
        name=name,
        fsid=printable(status.fsid),
        monitors=list(map(printable, status.monitors)),
        ceph_version=printable(status.ceph_version),
        osds=status.osds,
        used_bytes=min(status.used_bytes, SIZE_BYTES_MAX),
        available_bytes=min(status.available_bytes, SIZE_BYTES_MAX),
        fullness=printable(status.fullness),
    )


async def set_progress(
    transaction: Transaction, name: str, *, command_id: str = "", problem: str | None = None, due_in_ms: int = 0
) -> None:
    """Record which command asks for a pool's status, and when the controller looks next. None keeps the problem."""
    await transaction.execute(
        "pools.set_progress", name=name, command_id=command_id, problem=problem, due_in_ms=due_in_ms
    )


async def set_checks(transaction: Transaction, name: str, command_ids: Sequence[str]) -> None:
    """Record the commands of a pool's last check."""
    await transaction.execute("pools.set_checks", name=name, command_ids=list(command_ids))


async def list_fenced_nodes(queries: Queries, name: str) -> list[str]:
    """Return the nodes, also those removed from the fleet, whose fences are not lifted."""
    return [row["node_id"] for row in await queries.fetch("pools.fenced", name=name)]


async def get_provisioned(queries: Queries, name: str) -> ProvisionedTotals:
    """Return the number and the total provisioned sizes of a pool's disks."""
    return (await get_provisioned_by_pool(queries, [name]))[name]


async def get_provisioned_by_pool(queries: Queries, names: Sequence[str]) -> dict[str, ProvisionedTotals]:
    """Return `get_provisioned` for each of these pools."""
    rows = await queries.fetch("pools.sold", names=list(names))
    found = {row["pool"]: ProvisionedTotals(*(row[field] for field in ProvisionedTotals._fields)) for row in rows}
    return {name: found.get(name, ProvisionedTotals(0, 0, 0, 0)) for name in names}


async def get_connected_by_agent(queries: Queries, *, others: Sequence[str] = ()) -> dict[str, bool]:
    """Return whether each agent of any pool, and each of `others` that is a storage agent, is connected."""
    return {row["node_id"]: row["connected"] for row in await queries.fetch("pools.agents", others=list(others))}


async def get_failure_by_agent(
    queries: Queries, pool: Pool, *, kinds: Sequence[str], reasons: Sequence[str]
) -> dict[str, AgentFailure]:
    """Return the agents of a pool whose newest commands of these kinds include a failure for one of these reasons."""
    rows = await queries.fetch(
        "pools.agent_failures", name=pool.name, agents=list(pool.agents), kinds=list(kinds), reasons=list(reasons)
    )
    return {row["node_id"]: AgentFailure(row["failed_at_ms"], row["has_recovered"]) for row in rows}


async def hosts(queries: Queries, *, pool: str | None = None, node_id: str | None = None) -> list[PoolHost]:
    """Return the hosts of a pool, or the pools of a host."""
    return [PoolHost(**dict(row)) for row in await queries.fetch("pools.hosts", pool=pool, node_id=node_id)]


async def address_holders(queries: Queries, address: str) -> list[str]:
    """Return the nodes that have an IP address in some pool, or are fenced with it."""
    return [row["node_id"] for row in await queries.fetch("pools.address_holders", address=address)]


async def put_host(transaction: Transaction, pool: str, *, node_id: str, address: str) -> None:
    """Let a host use a pool from an IP address."""
    await transaction.execute("pools.put_host", pool=pool, node_id=node_id, address=address)


async def delete_host(transaction: Transaction, pool: str, *, node_id: str) -> None:
    """Take a pool away from a host."""
    await transaction.execute("pools.delete_host", pool=pool, node_id=node_id)


def wake_controller(transaction: Transaction) -> None:
    """Have the pool controller run after the commit."""
    notify_after_commit(transaction, {channels.POOLS: [""]})
