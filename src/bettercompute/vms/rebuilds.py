"""Update a spec when a rebuild ends: either it has a new root disk and no snapshots, or the rebuild is undone.

A host retries a failed rebuild, so it may succeed just as somebody cancels it. Only the host knows which came first.
See docs/vms/instance-states.md, "A request that fails".

A rebuild replaces the root disk with a new one from an image or a backup. A spec's `rebuilds` is a number that rises
with each request for one, and the host reports the number for which it made the present disk. `Learned` is an
instance's spec together with that report.
"""

from __future__ import annotations

from typing import Final

from google.protobuf.field_mask_pb2 import FieldMask

from bettercompute.protocol import messages
from bettercompute.vms import handover
from bettercompute.vms.backups import snapshots
from bettercompute.vms.guest.guest_options import OPTIONS
from bettercompute.vms.images import licences
from bettercompute.vms.sections import Learned
from bettercompute.vms.states import REBUILD_CANCELLED

__all__: list[str] = []

# The reason that a host reports if a restore has failed after the old disk was erased.
_OLD_DISK_ERASED_REASON: Final = "restore-failed"
_FINISHED_STATES: Final = (messages.INSTANCE_STATE_RUNNING, messages.INSTANCE_STATE_STOPPED)
# The spec's fields that belong to the system on the root disk.
_SYSTEM_FIELDS: Final = (
    "from_iso",
    "dhcp",
    "generation_id",
    "shutdown_timeout_ms",
    *(option.field for option in OPTIONS.values() if option.is_lasting),
)


def has_lost_old_disk(item: Learned) -> bool:
    """Return whether the host has confirmed that the disk from before a rebuild is replaced or erased."""
    is_replaced = item.rebuilds is not None and item.rebuilds >= item.entry.rebuilds
    return item.reported in _FINISHED_STATES or is_replaced or item.reason == _OLD_DISK_ERASED_REASON


def was_cancelled(item: Learned) -> bool:
    """Return whether the host has confirmed that it has stopped a rebuild."""
    return item.entry.rebuild_cancelled and item.reason == REBUILD_CANCELLED and item.rebuilds is not None


def spec_after_rebuild(item: Learned) -> messages.InstanceSpec:
    """Return the spec after the old disk has gone. It is newer if the host has to remove snapshots from volumes."""
    spec = messages.InstanceSpec.FromString(item.entry.SerializeToString())
    if snapshots.kept(spec):
        is_off = item.reported == messages.INSTANCE_STATE_STOPPED
        # If the guest has shut itself down, the newer spec says so, or it would show as `starting`.
        spec = copy_spec_1ms_newer(spec, state=messages.INSTANCE_STATE_STOPPED if is_off else spec.state)
        snapshots.drop_all(spec)
    spec.rebuilding = spec.rebuild_cancelled = False
    licences.reset_to_image_licences(spec)
    return spec


def copy_spec_1ms_newer(
    entry: messages.InstanceSpec, *, state: messages.InstanceState.ValueType
) -> messages.InstanceSpec:
    """Return a copy that is only 1 ms newer, so that a later request lost in a database restore still wins."""
    return handover.later(entry, now_ms=0, state=state)


def extract_undo_fields(entry: messages.InstanceSpec, *, rebuilds: int) -> messages.InstanceSpec:
    """Return only the fields that `undo` needs from the spec before a rebuild."""
    undo_fields = messages.InstanceSpec(image=entry.image, rebuilds=rebuilds, kept_seed_ref=entry.kept_seed_ref)
    FieldMask(paths=_SYSTEM_FIELDS).MergeMessage(entry, undo_fields)
    return undo_fields


def undo(entry: messages.InstanceSpec, *, before: messages.InstanceSpec, asked: messages.InstanceSpec | None) -> None:
    """Undo a rebuild in the current spec `entry`, but keep what later requests have changed.

    `before` is the spec before the rebuild's request, and `asked` the spec that this request wrote. If `asked` is None,
    `before` need only have the fields of `extract_undo_fields`, and only those are restored.
    """
    entry.image.CopyFrom(before.image)
    if before.kept_devices != entry.kept_devices:  # the machine type must fit the old devices' chipset again
        entry.machine_type = before.machine_type
    # The files of an imported VM's former cloud-init drive, which stay with the root disk.
    entry.kept_seed_ref = before.kept_seed_ref
    # A field that still has the value from the rebuild's request was changed by no later request.
    untouched = [name for name in _SYSTEM_FIELDS if asked is None or getattr(entry, name) == getattr(asked, name)]
    restored = FieldMask(paths=[*untouched, "kept_devices"])  # the old disk may need its old devices to boot
    restored.MergeMessage(before, entry, replace_message_field=True, replace_repeated_field=True)
    # A later request may have set these for the new system, but the old one may boot by BIOS or lack CD drives.
    entry.secure_boot &= entry.image.firmware == "uefi"
    entry.boots_iso &= bool(entry.cd_drives)
    # `erases_for` is the value of `rebuilds` for which a host without free space may erase the old disks first.
    entry.rebuilds, entry.erases_for = before.rebuilds, before.erases_for
    entry.rebuilding = entry.rebuild_cancelled = False
    if asked is not None:
        _undo_logins_and_boot(entry, before, asked)
        _undo_volumes(entry, before, asked)
    else:
        for volume in entry.volumes:
            volume.ClearField("image")  # at least keep the host from restoring the volumes from the backup


def _undo_logins_and_boot(
    spec: messages.InstanceSpec, before: messages.InstanceSpec, asked: messages.InstanceSpec
) -> None:
    """Restore the logins, user data, pending revert and rescue system that the rebuild's request has replaced."""
    spec.ssh_authorized_keys[:] = before.ssh_authorized_keys
    spec.ssh_key_names[:] = before.ssh_key_names
    spec.user_data_ref, spec.hostname = before.user_data_ref, before.hostname
    spec.withheld_user_data_ref = before.withheld_user_data_ref
    # The rebuild's request has cancelled any pending revert. Resume that, unless its snapshot was removed since.
    if any(snapshot.taken_at_ms == before.revert_to_ms for snapshot in snapshots.kept(spec)):
        spec.revert_to_ms, spec.reverted_at_ms = before.revert_to_ms, before.reverted_at_ms
    # `boots` rises with each request for a restart.
    if spec.boots == asked.boots:  # nobody has asked for a restart since, so the guest may run on
        spec.boots = before.boots
        if before.state == messages.INSTANCE_STATE_STOPPED:
            spec.state = before.state
    spec.ssh_password = before.ssh_password
    has_later_password = spec.password_ref not in ("", asked.password_ref)
    has_later_rescue = spec.HasField("rescue_image")  # the rebuild's request has ended any earlier one
    if not has_later_password and not has_later_rescue:
        spec.password_ref = before.password_ref
        if before.HasField("rescue_image"):
            spec.rescue_image.CopyFrom(before.rescue_image)
            spec.rescue_ssh_keys[:] = before.rescue_ssh_keys


def _undo_volumes(spec: messages.InstanceSpec, before: messages.InstanceSpec, asked: messages.InstanceSpec) -> None:
    """Undo what the restore of a backup has changed in the volumes.

    A volume that the restore added is removed from the list but not marked `deleted`, so a mistake here erases nothing.
    """
    old = {old_volume.volume_id: old_volume for old_volume in before.volumes}
    volumes = []
    for volume in spec.volumes:
        if volume not in asked.volumes:  # a later request has added or changed it: keep it, without its image
            volumes.append(
                messages.InstanceVolume(
                    volume_id=volume.volume_id,
                    size_bytes=volume.size_bytes,
                    read_only=volume.read_only,
                    deleted=volume.deleted,
                )
            )
        elif volume.volume_id in old:
            volumes.append(old[volume.volume_id])
    spec.ClearField("volumes")
    spec.volumes.extend(volumes)
