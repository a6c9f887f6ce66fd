"""The images of storage pools, and the allocations that have keys to them: typed wrappers of `pool_disks.sql`.

A *disk* is one RBD image. A *storage agent* is a node that runs Ceph commands for a pool; the pool controller sends it
each changed disk. An *attachment* is the Ceph key with which one allocation (an instance's stay on one host) opens a
disk.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from bettercompute.protocol import messages
from bettercompute.store import pools
from bettercompute.store.database import Queries, Transaction

__all__: list[str] = []


@dataclass(frozen=True, slots=True, kw_only=True)
class Disk:
    """An RBD image."""

    disk_id: str
    pool: str
    size_bytes: int
    owner: str
    instance_id: str
    volume_id: str
    volume_name: str
    """Not empty: the disk is a volume that outlives its instance."""
    deleted: bool
    serial: int
    """Rises with every change of the disk or of its attachments."""
    signed_serial: int
    """The last `serial` that an agent has confirmed."""
    image_id: str
    """Ceph's id of the RBD image. Empty: no agent has confirmed one yet."""
    made_bytes: int
    """The size that an agent has confirmed."""
    deleted_at_ms: int | None
    command_id: str
    sent_serial: int
    """The `serial` in the command in flight, `command_id`."""
    problem: str
    """Why its last command has failed. Empty: it has not."""
    is_due: bool
    """It is time for the controller to look at the disk."""
    created_at_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Attachment:
    """One allocation's key to one disk."""

    ceph_user: str
    disk_id: str
    allocation_id: str
    node_id: str
    address: str
    """The IP address from which the host reaches Ceph."""
    released: bool = False
    """The allocation no longer needs the disk, so its Ceph key is to be deleted."""
    sealed_key: str = ""
    """The encrypted Ceph key. Empty: no agent has made it yet."""
    plugged_bytes: int = 0
    """For a volume: the size that its host has last confirmed as attached."""


async def get(queries: Queries, disk_id: str) -> Disk | None:
    """Return a disk."""
    return next(iter(await get_many(queries, [disk_id])), None)


async def get_many(queries: Queries, disk_ids: Collection[str]) -> list[Disk]:
    """Return those of these disks that exist, by id."""
    return [Disk(**dict(row)) for row in await queries.fetch("pool_disks.get", disk_ids=list(disk_ids))]


async def lock(transaction: Transaction, disk_ids: Collection[str]) -> list[Disk]:
    """Lock disks and return their current rows. Take any host and pool locks first."""
    await transaction.fetch("pool_disks.lock", disk_ids=list(disk_ids))
    return await get_many(transaction, disk_ids)


async def of_instance(queries: Queries, instance_id: str) -> list[Disk]:
    """Return the disks of an instance that are not deleted."""
    rows = await queries.fetch("pool_disks.of_instance", instance_id=instance_id)
    return await get_many(queries, [row["disk_id"] for row in rows])


async def count_deleted_of_owner(queries: Queries, owner: str) -> tuple[int, int]:
    """Return how many deleted disks of an owner the pools still keep, and their bytes with those of snapshots."""
    [row] = await queries.fetch("pool_disks.deleted_by", owner=owner)
    return row["disks"], row["deleted_bytes"]


async def list_unconfirmed(queries: Queries, *pools: str, at_most: int) -> list[Disk]:
    """Return up to `at_most` disks per pool whose last change no agent has completed, preferring failed ones."""
    rows = await queries.fetch("pool_disks.waiting", pools=list(pools), at_most=at_most)
    return await get_many(queries, [row["disk_id"] for row in rows])


async def find_oldest_deleted(queries: Queries, pool: str, *, age_ms: int) -> str:
    """Return the id of the disk that has been in a pool's trash longest, if over `age_ms`. Empty: there is none."""
    rows = await queries.fetch("pool_disks.oldest_deleted", pool=pool, age_ms=age_ms)
    return rows[0]["disk_id"] if rows else ""


async def insert(
    transaction: Transaction,
    disk_id: str,
    *,
    pool: str,
    size_bytes: int,
    owner: str,
    instance_id: str,
    volume_id: str,
    volume_name: str,
) -> None:
    """Store a new disk, for an agent to create."""
    await transaction.execute(
        "pool_disks.insert",
        disk_id=disk_id,
        pool=pool,
        size_bytes=size_bytes,
        owner=owner,
        instance_id=instance_id,
        volume_id=volume_id,
        volume_name=volume_name,
    )
    pools.wake_controller(transaction)


async def change(
    transaction: Transaction,
    disk_ids: Collection[str],
    *,
    size_bytes: int | None = None,
    owner: str | None = None,
    instance_id: str | None = None,
    volume_name: str | None = None,
    deleted: bool | None = None,
) -> None:
    """Lock and change disks, and have them sent to an agent. None keeps a value, and a size only grows."""
    if disk_ids:
        await transaction.fetch("pool_disks.lock", disk_ids=list(disk_ids))
        await transaction.execute(
            "pool_disks.change",
            disk_ids=list(disk_ids),
            size_bytes=size_bytes,
            owner=owner,
            instance_id=instance_id,
            volume_name=volume_name,
            deleted=deleted,
        )
        pools.wake_controller(transaction)


async def set_snapshot_bytes(transaction: Transaction, disk_id: str, *, instance_id: str, snapshot_bytes: int) -> None:
    """Record on an instance's root disk how much space the instance's snapshots may take."""
    await transaction.execute(
        "pool_disks.set_snapshot_bytes", disk_id=disk_id, instance_id=instance_id, snapshot_bytes=snapshot_bytes
    )


async def overwrite_from_agent_record(transaction: Transaction, pool: str, record: messages.StorageDisk) -> None:
    """Overwrite a disk and its attachments with an agent's record. The controller then fetches the keys again."""
    desired = ("disk_id", "size_bytes", "owner", "instance_id", "volume_id", "volume_name", "deleted", "serial")
    set_by_agent = ("image_id", "deleted_at_ms")
    values = {name: getattr(record, name) for name in (*desired, *set_by_agent)}
    if await transaction.fetch_one("pool_disks.adopt", pool=pool, **values) is None:
        return  # another pool has a disk with this id
    stored_users = {attachment.ceph_user for attachment in await attachments(transaction, disk_ids=[record.disk_id])}
    # The record's `holders` are the disk's attachments, as the agent knows them.
    await delete_attachments(transaction, stored_users - {holder.user for holder in record.holders})
    for holder in record.holders:
        adopted = Attachment(
            ceph_user=holder.user,
            disk_id=record.disk_id,
            allocation_id=holder.allocation_id,
            node_id=holder.node_id,
            address=holder.address,
            released=holder.released,
        )
        await put_attachment(transaction, adopted)
    pools.wake_controller(transaction)


async def list_due_pools_and_disks(queries: Queries, *, page_size: int) -> tuple[list[str], list[str]]:
    """Return the names of the pools, and the ids of the disks, that the controller must look at."""
    [row] = await queries.fetch("pool_disks.due", page_size=page_size)
    return row["pools"], row["disks"]


async def set_progress(
    transaction: Transaction,
    disk_id: str,
    *,
    due_in_ms: int | None,
    command_id: str = "",
    sent_serial: int = 0,
    problem: str = "",
) -> None:
    """Record which command is in flight, and when the controller looks next. None: only after a change."""
    await transaction.execute(
        "pool_disks.set_progress",
        disk_id=disk_id,
        command_id=command_id,
        sent_serial=sent_serial,
        problem=problem,
        due_in_ms=due_in_ms,
    )


async def send_again(transaction: Transaction, *, disk_id: str, within_ms: int) -> None:
    """Have the controller send a disk although it has not changed. The answer has the keys that Ceph has now."""
    await transaction.execute("pool_disks.send_again", disk_id=disk_id, within_ms=within_ms)


async def set_confirmed_state(transaction: Transaction, record: messages.StorageDisk) -> None:
    """Store the state of a disk that an agent has confirmed."""
    names = ("disk_id", "serial", "image_id", "size_bytes", "deleted_at_ms")
    await transaction.execute("pool_disks.set_signed", **{name: getattr(record, name) for name in names})


async def delete(transaction: Transaction, disk_id: str) -> None:
    """Forget a disk whose image is gone."""
    await transaction.execute("pool_disks.delete", disk_id=disk_id)


async def attachments(
    queries: Queries, *, disk_ids: Collection[str] = (), allocation_ids: Collection[str] = (), node_id: str = ""
) -> list[Attachment]:
    """Return the attachments of these disks, of these allocations and of this host, also the released ones."""
    rows = await queries.fetch(
        "pool_disks.attachments", disk_ids=list(disk_ids), allocation_ids=list(allocation_ids), node_id=node_id
    )
    return [Attachment(**dict(row)) for row in rows]


async def hosts_with_unreleased(queries: Queries, *, node_ids: Collection[str]) -> list[str]:
    """Return those of these nodes that may still write to a disk."""
    return [row["node_id"] for row in await queries.fetch("pool_disks.hosts_with_unreleased", node_ids=list(node_ids))]


async def put_attachment(transaction: Transaction, attachment: Attachment) -> None:
    """Store an attachment without its key. This does not make the controller send the disk, as `change` does."""
    names = ("ceph_user", "disk_id", "allocation_id", "node_id", "address", "released")
    await transaction.execute("pool_disks.put_attachment", **{name: getattr(attachment, name) for name in names})


async def release_attachments(transaction: Transaction, held: Collection[Attachment]) -> None:
    """Mark these attachments as released, so that their Ceph keys are deleted."""
    if held:
        # A change without values locks the disks and raises their serials, so that the controller sends them.
        await change(transaction, {attachment.disk_id for attachment in held})
        await transaction.execute("pool_disks.release", ceph_users=[attachment.ceph_user for attachment in held])


async def set_key(transaction: Transaction, ceph_user: str, *, sealed_key: str) -> None:
    """Store the key of an attachment that is not released."""
    await transaction.execute("pool_disks.set_key", ceph_user=ceph_user, sealed_key=sealed_key)


async def set_plugged(transaction: Transaction, ceph_user: str, *, plugged_bytes: int) -> None:
    """Record that a host has confirmed a volume of this size."""
    await transaction.execute("pool_disks.set_plugged", ceph_user=ceph_user, plugged_bytes=plugged_bytes)


async def delete_attachments(transaction: Transaction, ceph_users: Collection[str]) -> None:
    """Forget attachments whose keys do not exist."""
    if ceph_users:
        await transaction.execute("pool_disks.delete_attachments", ceph_users=list(ceph_users))
