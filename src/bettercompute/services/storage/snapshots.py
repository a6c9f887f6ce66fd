"""Keep the rows of RBD snapshots: add those that hosts ask for, and delete those that nothing needs.

A host gets a snapshot only for an open request, and only of disks that it holds.
See docs/internals/storage-design.md, "Snapshots".

A snapshot's name has a *subject*, which says what it is for, such as one backup, and the number of an *attempt*. A
later attempt replaces the earlier ones. A host *holds* a disk while it has an unreleased Ceph key to it. An *agent*
is the daemon that makes a pool's disks and snapshots in Ceph. A disk's *serial* is the version of its desired state.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, conflict
from bettercompute.services.capacity import room
from bettercompute.services.storage import agents, disks
from bettercompute.store import instance_workflows, pools
from bettercompute.store import pool_disks as stored_disks
from bettercompute.store import pool_snapshots as stored
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.store.pool_disks import Disk
from bettercompute.store.pool_snapshots import Snapshot
from bettercompute.vms.backups import backup_chains, snapshots
from bettercompute.vms.sections import Learned
from bettercompute.vms.storage import pool_disks, pool_snapshots
from bettercompute.vms.storage.pool_snapshots import BACKUP, REVERT, attempt_of, subject_of
from bettercompute.workflows.data import CopyingData

__all__: list[str] = []


async def check_agent(queries: Queries, entry: messages.InstanceSpec) -> None:
    """Refuse a request that needs a snapshot if the pool cannot take one now.

    Otherwise the guest would be paused or stopped for nothing.
    """
    pool = await pools.get(queries, entry.pool.name) if pool_disks.is_pooled(entry) else None
    if pool is None:
        return
    for_customer = f"the storage of instance {entry.name} takes no snapshots at the moment: try again later"
    if pool.unscanned:
        problem = f"the database was restored, and may lack snapshots in the pool {pool.name}"
        fix = f"run `better-compute pools scan {pool.name}`"
        raise conflict(Code.DATABASE_RESTORED, problem, fix, for_customer=for_customer)
    connected_by_agent = await pools.get_connected_by_agent(queries)
    if not any(connected_by_agent.get(agent) for agent in pool.agents):
        raise conflict(
            Code.HOST_OFFLINE, agents.describe_no_agent_connected(pool), "start bcd on one", for_customer=for_customer
        )


async def check_host_undoes_reverts(queries: Queries, instance: Instance) -> None:
    """Refuse a host that would give its guest a half-reverted volume, as bcd 0.5.0 does."""
    if not await room.claims(queries, instance.node_id, capabilities.INSTANCE_REVERT_UNDO):
        problem = f"a revert of a volume is unfinished, and the host of {instance.entry.name} is too old to undo it"
        fix = f"upgrade the bcd of {instance.node_id}, or let a running revert end, or cancel a failed one"
        raise conflict(Code.HOST_UNSUITABLE, problem, fix, customer_fix=f"let the revert end, or {ASK_PROVIDER}")


async def sync_from_host_report(
    transaction: Transaction,
    statuses: Sequence[messages.InstanceStatus],
    learned: Sequence[Learned],
    *,
    before: Mapping[str, Instance],
) -> None:
    """Add and delete snapshot rows according to a host's signed report and its specs. The host is locked.

    `learned` are the host's instances after the report, and `before` has their earlier rows, by instance id.
    """
    requested_names = {status.allocation_id: status.pool.wants_snapshot for status in statuses}
    for spec in (item.entry for item in learned if pool_disks.is_pooled(item.entry)):
        old = before.get(spec.instance_id)
        # A spec is settled if it requests no snapshot, removal or revert. No row becomes obsolete while it stays so.
        if old is not None and not (snapshots.is_settled(old.entry) and snapshots.is_settled(spec)):
            rows = await _list_undeleted(transaction, spec.instance_id)
            await _mark_deleted(
                transaction, [row for row in rows if pool_snapshots.is_no_longer_needed(row.name, spec)]
            )
        if name := requested_names.get(spec.allocation_id):
            await _add(transaction, spec, name)


async def list_backup_snapshots(queries: Queries, instance_id: str) -> list[Snapshot]:
    """Return the snapshots that were taken for an instance's backups and migrations."""
    return [row for row in await _list_undeleted(queries, instance_id) if row.name.startswith(BACKUP)]


async def delete_unless_used_by_backups(
    transaction: Transaction, rows: Sequence[Snapshot], backup_ids: Collection[str]
) -> None:
    """Delete the snapshots in `rows`, except those from which one of these backups was made."""
    subjects = {BACKUP + backup_id for backup_id in backup_ids}
    await _mark_deleted(transaction, [row for row in rows if subject_of(row.name) not in subjects])


async def has_interrupted_revert(queries: Queries, disk_id: str) -> bool:
    """Return whether a detached volume has left its instance before the host confirmed the end of a revert."""
    return any(row.name.startswith(REVERT) and not row.deleted for row in await stored.of_disks(queries, [disk_id]))


async def list_desired_snapshots(queries: Queries, disk: Disk) -> list[messages.StorageSnapshot]:
    """Return a disk's desired snapshots, for its agent."""
    return [
        messages.StorageSnapshot(name=row.name, serial=row.serial, deleted=_is_unwanted(row, disk))
        for row in await stored.of_disks(queries, [disk.disk_id])
    ]


async def sync_from_agent_record(transaction: Transaction, disk: Disk, record: messages.StorageDisk) -> None:
    """Update a disk's snapshot rows from an agent's signed record, including rows that a restored database lacks."""
    live = {snapshot.name: snapshot.serial for snapshot in record.snapshots if not snapshot.deleted}
    rows = await stored.of_disks(transaction, [disk.disk_id])
    for row in rows:
        if _is_unwanted(row, disk) and row.name not in live:
            await stored.delete(transaction, row)
    known_names = {row.name for row in rows}
    for name, serial in live.items():
        if name not in known_names:
            await stored.insert(transaction, disk.disk_id, name, serial=serial)


def _is_unwanted(row: Snapshot, disk: Disk) -> bool:
    """Return whether a snapshot is to go. A detached volume keeps only those with which a host can undo a revert."""
    return row.deleted or not (disk.instance_id or row.name.startswith(REVERT))


async def _add(transaction: Transaction, spec: messages.InstanceSpec, name: str) -> None:
    """Add the snapshot that a host requests, unless it is not pending, is a repeated attempt, or exceeds the limit."""
    subject = subject_of(name)
    disk_by_volume = pool_disks.current_disks(spec)
    is_backup = bool(subject) and subject == await _subject_of_running_backup(transaction, spec.instance_id)
    # A backup covers every disk. Any other snapshot covers the volumes for which the spec still awaits it.
    volume_ids = list(disk_by_volume) if is_backup else pool_snapshots.pending_snapshot_subjects(spec).get(subject, ())
    attachments = disks.unreleased_attachments(
        await stored_disks.attachments(transaction, allocation_ids=[spec.allocation_id])
    )
    requested_disk_ids = {disk_by_volume[volume_id].disk_id for volume_id in volume_ids if volume_id in disk_by_volume}
    held_disk_ids = {attachment.disk_id for attachment in attachments}
    disk_ids = requested_disk_ids & held_disk_ids
    await stored_disks.lock(transaction, disk_ids)
    for disk_id in sorted(disk_ids):
        rows = await stored.of_disks(transaction, [disk_id])
        earlier = [row for row in rows if subject_of(row.name) == subject]
        if len(rows) >= pool_snapshots.PER_DISK_MAX:
            continue
        is_repeated = any(attempt_of(row.name) >= attempt_of(name) for row in earlier)
        if is_repeated:
            continue
        await _mark_deleted(transaction, [row for row in earlier if not row.deleted])
        # This raises the disk's serial, and makes the controller send the disk to an agent.
        await stored_disks.change(transaction, [disk_id])
        [disk] = await stored_disks.get_many(transaction, [disk_id])
        await stored.insert(transaction, disk_id, name, serial=disk.serial)


async def _subject_of_running_backup(queries: Queries, instance_id: str) -> str:
    """Return the subject of the backup that the instance's host has yet to finish, or an empty text."""
    workflow = await instance_workflows.running(queries, instance_id)
    copies = () if workflow is None else CopyingData.of(workflow.data).copies
    if not copies or copies[0].sha256:  # a copy has a checksum once its upload has finished
        return ""
    return BACKUP + backup_chains.id_in(copies[0].url)


async def _list_undeleted(queries: Queries, instance_id: str) -> list[Snapshot]:
    own = await stored_disks.of_instance(queries, instance_id)
    return [row for row in await stored.of_disks(queries, [disk.disk_id for disk in own]) if not row.deleted]


async def _mark_deleted(transaction: Transaction, rows: Sequence[Snapshot]) -> None:
    """Mark snapshots as deleted, and have their disks sent to an agent, which removes them in Ceph."""
    if rows:
        await stored_disks.change(transaction, {row.disk_id for row in rows})
    for row in rows:
        await stored.mark_deleted(transaction, row)
