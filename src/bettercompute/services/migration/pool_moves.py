"""What a migration does with pooled disks: within their pool, into one, and out of one. See docs/vms/moves.md.

*Pooled* disks are in a Ceph pool. An *allocation* is an instance's place on one host, and needs its own *keys* to open
such disks; the pool's storage agent makes them. A host is *fenced* if Ceph refuses its writes.
"""

from __future__ import annotations

from dataclasses import replace

from google.protobuf.json_format import MessageToDict, ParseDict

from bettercompute.capacity.placement import Destination
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.services.context import ServiceContext
from bettercompute.services.storage import disks
from bettercompute.store import controller_runs, pools
from bettercompute.store import pool_disks as stored_disks
from bettercompute.store.database import Queries, Transaction
from bettercompute.vms import handover
from bettercompute.vms.backups import snapshots
from bettercompute.vms.storage import pool_disks
from bettercompute.workflows.data import MoveData

__all__: list[str] = []


def stays_in_pool(entry: messages.InstanceSpec, destination: Destination) -> bool:
    """Return whether a migration copies no disk, because both hosts use the same ones."""
    return pool_disks.is_pooled(entry) and destination.pool in (None, entry.pool.name)


async def check(queries: Queries, entry: messages.InstanceSpec, destination: Destination) -> None:
    """Refuse a migration that the instance's pool, or the wanted one, does not allow."""
    name = entry.name
    pool = destination.pool  # None: the disks stay where they are. An empty name: they become local.
    if pool_disks.is_pooled(entry) and not (pool_disks.is_ready(entry) and _has_one_generation(entry)):
        raise conflict(Code.INSTANCE_BUSY, f"the disks of {name} are being changed", "migrate it when that has ended")
    if pool is None:
        return
    if pool == entry.pool.name:
        problem = f"the disks of {name} are {f'in pool {pool}' if pool else 'local'} already"
        raise conflict(Code.NOTHING_TO_DO, problem, f"leave out {'--pool' if pool else '--no-pool'}")
    if any(disk.standalone for disk in entry.pool.disks):
        problem = f"{name} has a volume attached, which stays in pool {entry.pool.name}"
        raise conflict(Code.CANNOT_MIGRATE, problem, "first run `better-compute volumes detach`")
    if pool:
        await disks.find(queries, pool)  # refuses an unknown pool


def spec_after_migration(
    entry: messages.InstanceSpec, destination: Destination, *, drop_snapshots: bool = False
) -> messages.InstanceSpec:
    """Return the spec as it will be after the migration, from which the demand on the target host is derived."""
    moved = messages.InstanceSpec.FromString(entry.SerializeToString())
    if not stays_in_pool(entry, destination):
        moved.ClearField("snapshots")
        moved.ClearField("pool")
        if destination.pool:
            moved.pool.name = destination.pool
        elif not drop_snapshots:  # snapshots can be copied only to local disks
            snapshots.copy_to_target_spec(entry, to=moved)
    return moved


async def attach(
    context: ServiceContext,
    transaction: Transaction,
    data: MoveData,
    moved: messages.InstanceSpec,
    *,
    node_id: str,
) -> MoveData:
    """Request the new host's keys, and new disks unless it shares the pool. Return the migration's updated data.

    `moved` is from `spec_after_migration`, and `node_id` is the new host.
    """
    # An empty `target_pool` means that the disks will be local.
    if not data.target_pool:
        return data
    target_spec = messages.InstanceSpec.FromString(moved.SerializeToString())
    target_spec.allocation_id = data.target_allocation_id
    # Record when the wait for the new host's keys began.
    data = replace(data, prepared_from_ms=await controller_runs.now_ms(transaction))
    if data.shares_disks:
        target_spec.pool.CopyFrom(pool_disks.without_keys(moved.pool))
        await disks.attach(context, transaction, target_spec, node_id=node_id, beside=data.source_allocation_id)
        return data
    target_spec.ClearField("pool")
    await disks.add_empty_disks_to_spec(context, transaction, target_spec, pool=data.target_pool, node_id=node_id)
    return replace(data, new_disks=MessageToDict(target_spec.pool))


def set_disks_in_spec(there: messages.InstanceSpec, entry: messages.InstanceSpec, data: MoveData) -> None:
    """List the pooled disks in `there`, the new allocation's spec.

    `entry` is the instance's current spec. The keys are added later, before the new host gets the spec.
    """
    if data.shares_disks:
        handover.share_disks(entry, to=there)
    elif data.new_disks is not None:
        ParseDict(dict(data.new_disks), there.pool, ignore_unknown_fields=True)


async def has_keys(queries: Queries, allocation_id: str) -> bool:
    """Return whether the storage agent has made all keys of an allocation."""
    found = await stored_disks.attachments(queries, allocation_ids=[allocation_id])
    return bool(found) and all(attachment.sealed_key and not attachment.released for attachment in found)


async def is_fenced(queries: Queries, *, pool: str, node_id: str) -> bool:
    """Return whether a host is fenced from a pool. A fence that is only requested does not count."""
    return bool(pool) and any(host.fence for host in await pools.hosts(queries, pool=pool, node_id=node_id))


async def delete_own_disks(transaction: Transaction, copy: messages.InstanceSpec, data: MoveData) -> None:
    """Delete the pooled disks of the allocation that a migration leaves behind, unless the instance shares them."""
    if pool_disks.is_pooled(copy) and not data.shares_disks:
        await disks.mark_deleted(transaction, [disk.disk_id for disk in copy.pool.disks])


async def is_only_attached_allocation(queries: Queries, entry: messages.InstanceSpec, *, node_id: str) -> bool:
    """Return whether this allocation, and no other, is attached to each disk of its spec."""
    disk_ids = [disk.disk_id for disk in pool_disks.current_disks(entry).values()]
    found = await stored_disks.attachments(queries, disk_ids=disk_ids) if disk_ids else []
    holders = {
        (attachment.disk_id, attachment.allocation_id, attachment.node_id)
        for attachment in found
        if not attachment.released
    }
    return bool(holders) and holders == {(disk_id, entry.allocation_id, node_id) for disk_id in disk_ids}


def _has_one_generation(spec: messages.InstanceSpec) -> bool:
    """Return False during a rebuild, when the spec lists both the old and the new disks."""
    return len(pool_disks.current_disks(spec)) == len(spec.pool.disks)
