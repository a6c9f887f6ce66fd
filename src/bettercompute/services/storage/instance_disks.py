"""Update the disk rows of a pooled instance after a request, and after its host confirms a change.

A spec may have been adopted from a host's report, so its list of disks is not trusted. Only disks that are attached to
its allocation, or that are the instance's own and attached to no host, are changed.

A *pooled* instance has its disks in a Ceph pool. Its *allocation* is its placement on one host. A *rebuild* (a
reinstall or a restore) raises the spec's `rebuilds`, and makes new disks that replace the old ones when it ends. A
*standalone* volume outlives its instance, and its row has a `volume_name`.

In a spec, the root disk has the empty volume id, `pool_disks.ROOT`. In its row, `volume_id_of` replaces that with the
id of the boot volume, if there is one. An *attachment* is an allocation's Ceph key for one disk.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from bettercompute.protocol import messages
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, conflict
from bettercompute.services.context import ServiceContext
from bettercompute.services.storage import disks, volume_bills
from bettercompute.store import pool_disks as stored
from bettercompute.store import pools, volumes
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.pool_disks import Disk
from bettercompute.vms import imports
from bettercompute.vms.backups import backup_store, kept_guests, snapshots
from bettercompute.vms.sections import Learned
from bettercompute.vms.storage import pool_disks

__all__: list[str] = []


async def apply_spec_changes(
    context: ServiceContext,
    transaction: Transaction,
    entry: messages.InstanceSpec,
    *,
    before: messages.InstanceSpec,
    node_id: str,
) -> None:
    """Add, grow and remove disks as a request has changed the sizes, volumes and `rebuilds` of a spec."""
    sizes, old_sizes = pool_disks.sizes(entry), pool_disks.sizes(before)
    is_rebuilt = entry.rebuilds > before.rebuilds
    more_snapshot_bytes = max(snapshots.reserved_bytes(entry) - snapshots.reserved_bytes(before), 0)
    if sizes == old_sizes and not is_rebuilt and not more_snapshot_bytes:
        return
    if is_rebuilt:
        pool_disks.check_may_rebuild(before)
    rows = await _changeable_disks(transaction, entry)
    disk_by_volume_id = pool_disks.current_disks(entry)
    await _lock_scanned_pool(transaction, entry, rows, disk_by_volume_id.values())
    rebuilt_ids = {pool_disks.ROOT, *(volume.volume_id for volume in entry.volumes if volume.HasField("image"))}
    # A rebuild makes a new root disk, and a new disk for each volume with an image. The old disks stay until it ends,
    # so their sizes are left out here, and the new ones are reserved in full.
    kept_sizes = {
        volume_id: rows[disk.disk_id].size_bytes
        for volume_id, disk in disk_by_volume_id.items()
        if not (is_rebuilt and volume_id in rebuilt_ids)
    }
    more_disk_bytes = sum(max(size - kept_sizes.get(volume_id, 0), 0) for volume_id, size in sizes.items())
    if more_bytes := more_snapshot_bytes + more_disk_bytes:
        await disks.reserve(transaction, entry.pool.name, more_bytes)

    await _remove_unwanted(transaction, entry, rows, wanted=sizes.keys())
    added = []
    for volume_id, size_bytes in sizes.items():
        old = disk_by_volume_id.get(volume_id)
        if old is None or volume_id not in kept_sizes:  # the volume is new, or a rebuild replaces its disk
            is_standalone = old is not None and bool(rows[old.disk_id].volume_name)
            disk_id = await disks.add(
                context,
                transaction,
                entry.pool.name,
                size_bytes=size_bytes,
                owner=entry.owner,
                instance_id=entry.instance_id,
                volume_id=pool_disks.volume_id_of(entry, volume_id),
            )
            port = old.port if old else pool_disks.free_port(entry)
            entry.pool.disks.add(
                disk_id=disk_id,
                volume_id=volume_id,
                rebuilds=entry.rebuilds,
                port=port,
                standalone=is_standalone,
                delete_with_instance=old is not None and old.delete_with_instance,
            )
            added.append(disk_id)
        elif size_bytes > kept_sizes[volume_id]:
            await stored.change(transaction, [old.disk_id], size_bytes=size_bytes)
    if added:
        await disks.attach(context, transaction, entry, node_id=node_id, disk_ids=added)


async def _lock_scanned_pool(
    transaction: Transaction,
    spec: messages.InstanceSpec,
    rows: Mapping[str, Disk],
    listed: Collection[messages.PoolDisk],
) -> None:
    """Lock the instance's pool. Refuse if the database may not know all disks, as after a restore."""
    pool = await pools.lock(transaction, spec.pool.name)
    if pool is None or pool.unscanned or any(disk.disk_id not in rows for disk in listed):
        problem = f"the database may not know all disks of instance {spec.name}"
        fix = f"if it was restored, run `better-compute pools scan {spec.pool.name}`"
        for_customer = f"the disks of instance {spec.name} cannot be changed at the moment: {ASK_PROVIDER}"
        raise conflict(Code.DATABASE_RESTORED, problem, fix, for_customer=for_customer)


async def _remove_unwanted(
    transaction: Transaction, spec: messages.InstanceSpec, rows: Mapping[str, Disk], *, wanted: Collection[str]
) -> None:
    """Drop from the spec the disks whose volume ids are not `wanted`, and delete them unless they are standalone."""
    removed = [disk for disk in spec.pool.disks if disk.volume_id not in wanted]
    await disks.mark_deleted(
        transaction, [disk.disk_id for disk in removed if disk.disk_id in rows and not disk.standalone]
    )
    pool_disks.remove_disks(spec, [disk.disk_id for disk in removed])


async def check_no_duplicate_volume(
    queries: Queries, entry: messages.InstanceSpec, saved: Sequence[messages.InstanceVolume], *, backup: str
) -> None:
    """Refuse a restore that would give an instance a copy of a volume that its owner still has, under the same id."""
    for volume_id in sorted({saved_volume.volume_id for saved_volume in saved} - pool_disks.sizes(entry).keys()):
        if (volume := await volumes.get(queries, volume_id)) is not None and volume.owner == entry.owner:
            problem = f"backup {backup} includes the volume {volume.name}, which is not attached to {entry.name}"
            fix = "attach it first, restore the backup without its volumes, or create a new instance from the backup"
            raise conflict(Code.WRONG_STATE, problem, fix)


async def list_volume_names(queries: Queries, spec: messages.InstanceSpec) -> list[str]:
    """Return the names of the standalone volumes that an instance has, or has not released yet."""
    return sorted(disk.volume_name for disk in (await _changeable_disks(queries, spec)).values() if disk.volume_name)


async def end_rebuild(transaction: Transaction, entry: messages.InstanceSpec, *, was_cancelled: bool) -> None:
    """Delete the disks that a rebuild has replaced, or the new disks if it was cancelled."""
    if not pool_disks.is_pooled(entry):
        return
    rows = await _changeable_disks(transaction, entry)
    unused = pool_disks.cancelled_rebuild_disk_ids(entry) if was_cancelled else pool_disks.replaced_disk_ids(entry)
    deleted_ids = rows.keys() & unused
    await disks.mark_deleted(transaction, deleted_ids)
    pool_disks.remove_disks(entry, unused)
    await _move_volume_names(transaction, entry, rows, deleted_ids=deleted_ids)
    if was_cancelled:
        await _grow_old_disks(transaction, entry, rows)
    elif unused:
        # The spec's disks have changed, so it needs a newer timestamp. A cancel makes a newer spec anyway.
        entry.changed_at_ms += 1


async def _move_volume_names(
    transaction: Transaction, spec: messages.InstanceSpec, rows: Mapping[str, Disk], *, deleted_ids: Collection[str]
) -> None:
    """Move the name of each standalone volume from its deleted disk to its remaining one.

    This waits for the end of a rebuild, so that the volume has exactly one disk whether the rebuild succeeds or not.
    """
    deleted = [rows[disk_id] for disk_id in deleted_ids]
    names = {row.volume_id: row.volume_name for row in deleted if row.volume_name}
    for volume_id, disk in pool_disks.current_disks(spec).items():
        name = names.get(pool_disks.volume_id_of(spec, volume_id))
        if name and disk.disk_id in rows:
            await stored.change(transaction, [disk.disk_id], volume_name=name)


async def _grow_old_disks(transaction: Transaction, spec: messages.InstanceSpec, rows: Mapping[str, Disk]) -> None:
    """Grow the disks that remain after a cancelled rebuild. A resize during the rebuild has grown only the new ones."""
    sizes = pool_disks.sizes(spec)
    for volume_id, disk in pool_disks.current_disks(spec).items():
        if disk.disk_id in rows and rows[disk.disk_id].size_bytes < sizes[volume_id]:
            await stored.change(transaction, [disk.disk_id], size_bytes=sizes[volume_id])


async def sync_after_instance_write(
    transaction: Transaction, item: Learned, *, before: messages.InstanceSpec | None
) -> None:
    """Release the disks that the host has confirmed as closed, and update the rows' owner and snapshot space."""
    spec = item.entry
    await _record_boot_image(transaction, spec)
    if spec.state == item.reported == messages.INSTANCE_STATE_DELETED:
        await _end_instance(transaction, spec)
        # The deletion has a `reason` if the host was declared lost. It has confirmed nothing, and the guest may write.
        is_confirmed_by_host = not item.reason
        if is_confirmed_by_host:
            await disks.release_attachments(transaction, spec.allocation_id)
        return
    # None: the host has not reported its open disks for this version of the spec.
    if item.open_disk_ids is not None:
        await _release_unlisted(transaction, spec, still_open=item.open_disk_ids)
        if item.reported in (messages.INSTANCE_STATE_RUNNING, messages.INSTANCE_STATE_STOPPED):
            await _record_plugged_sizes(transaction, spec)
    # `adopted`: the spec comes from the host's report, so it is not trusted to change the rows.
    if item.adopted or before is None:
        return
    if before.owner != spec.owner:
        own = await stored.of_instance(transaction, spec.instance_id)
        await stored.change(transaction, [disk.disk_id for disk in own if not disk.volume_name], owner=spec.owner)
    reserved_bytes = snapshots.reserved_bytes(spec)
    root = pool_disks.current_disks(spec).get(pool_disks.ROOT)
    if root and reserved_bytes != snapshots.reserved_bytes(before):
        await stored.set_snapshot_bytes(
            transaction, root.disk_id, instance_id=spec.instance_id, snapshot_bytes=reserved_bytes
        )


async def _release_unlisted(
    transaction: Transaction, spec: messages.InstanceSpec, *, still_open: frozenset[str]
) -> None:
    """Release the keys to the disks that have left the spec and that the host has closed."""
    rows = await _attached_disks(transaction, spec)
    if closed := rows.keys() - {disk.disk_id for disk in spec.pool.disks} - still_open:
        await disks.release_attachments(transaction, spec.allocation_id, disk_ids=closed)
        own = [rows[disk_id] for disk_id in closed if rows[disk_id].instance_id == spec.instance_id]
        await _detach_volumes(transaction, own)


async def _record_boot_image(transaction: Transaction, spec: messages.InstanceSpec) -> None:
    """Record a boot volume's image, hardware and licences, for the next instance that boots from it.

    This waits until a host has confirmed the volume's content (`filled`), because no guest writes to it before that.
    """
    if not spec.pool.boot_volume_id or spec.rebuilding:
        return
    root = pool_disks.current_disks(spec)[pool_disks.ROOT]
    if not root.filled:
        return
    image = spec.image
    # A spec with only the firmware knows less about the image than the record from which it was made.
    if imports.has_imported_root_disk(spec) and (earlier := await volumes.get_booted_system(transaction, root.disk_id)):
        image = earlier.image
    name = backup_store.installed_image_name(image)
    await volumes.set_boot_image(
        transaction, root.disk_id, instance_id=spec.instance_id, image=name, licences=spec.licences
    )
    system = volumes.BootedSystem(image=image, guest=kept_guests.hardware_for_boot_volume(spec))
    await volumes.set_booted_system(transaction, root.disk_id, system, instance_id=spec.instance_id)


async def _record_plugged_sizes(transaction: Transaction, spec: messages.InstanceSpec) -> None:
    """Record the size at which the host has attached each volume, so that later changes do not show `attaching`."""
    if size_by_ceph_user := {disk.user: disk.size_bytes for disk in spec.pool.disks if disk.standalone}:
        for attachment in await stored.attachments(transaction, allocation_ids=[spec.allocation_id]):
            if attachment.plugged_bytes < (size_bytes := size_by_ceph_user.get(attachment.ceph_user, 0)):
                await stored.lock(transaction, [attachment.disk_id])
                await stored.set_plugged(transaction, attachment.ceph_user, plugged_bytes=size_bytes)


async def _end_instance(transaction: Transaction, spec: messages.InstanceSpec) -> None:
    """Delete or detach a deleted instance's disks. A migration's copy or a fenced allocation owns none."""
    own = await stored.of_instance(transaction, spec.instance_id)
    attachments = disks.unreleased_attachments(
        await stored.attachments(transaction, disk_ids=[disk.disk_id for disk in own])
    )
    if attachments and all(attachment.allocation_id != spec.allocation_id for attachment in attachments):
        return  # a restored database has forgotten a failover or a migration, and the guest runs on these disks
    await stored.lock(transaction, [disk.disk_id for disk in own])
    delete_with_instance_ids = {disk.disk_id for disk in spec.pool.disks if disk.delete_with_instance}
    to_delete = [disk for disk in own if not disk.volume_name or disk.disk_id in delete_with_instance_ids]
    await disks.mark_deleted(transaction, [disk.disk_id for disk in to_delete])
    for disk in own:
        if disk.volume_name and disk.volume_id == spec.pool.boot_volume_id:  # its snapshots end with the instance
            await stored.set_snapshot_bytes(transaction, disk.disk_id, instance_id=spec.instance_id, snapshot_bytes=0)
    await _detach_volumes(transaction, own)
    for volume_id in (disk.volume_id for disk in to_delete if disk.volume_name):
        await volumes.delete_labels(transaction, volume_id)
        await volume_bills.sync_ledger(transaction, volume_id)


async def _detach_volumes(transaction: Transaction, rows: Collection[Disk]) -> None:
    await stored.change(transaction, [disk.disk_id for disk in rows if disk.volume_name], instance_id="")


async def _changeable_disks(queries: Queries, spec: messages.InstanceSpec) -> dict[str, Disk]:
    """Return the attached disks, and those that the instance has kept when a fence took its keys, by disk id."""
    rows = await _attached_disks(queries, spec)
    if keyless_ids := {disk.disk_id for disk in spec.pool.disks} - rows.keys():
        attachments = disks.unreleased_attachments(await stored.attachments(queries, disk_ids=keyless_ids))
        for disk in await stored.get_many(queries, keyless_ids - {attachment.disk_id for attachment in attachments}):
            if (disk.instance_id, disk.owner) == (spec.instance_id, spec.owner) and not disk.deleted:
                rows[disk.disk_id] = disk
    return rows


async def _attached_disks(queries: Queries, spec: messages.InstanceSpec) -> dict[str, Disk]:
    """Return the disks to which the spec's allocation has an unreleased key, by disk id."""
    attachments = disks.unreleased_attachments(await stored.attachments(queries, allocation_ids=[spec.allocation_id]))
    return {
        disk.disk_id: disk
        for disk in await stored.get_many(queries, [attachment.disk_id for attachment in attachments])
    }
