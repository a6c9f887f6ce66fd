"""Build the specs that a migration or a recovery needs to give an instance another allocation.

An allocation is an instance's place on one host, and hosts store everything by allocation id. A migrating instance has
two. The one that it has left, or has not reached yet, is recorded as a separate, stopped instance with a new instance
id. See docs/vms/moves.md.

A spec's `made` is true once its host has reported that the disks exist. Attachments are the things that an instance has
besides its root disk, such as volumes and IP addresses (see `attachments`). The separate instance is `left_over`, and
its `left_by` names the real instance.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Final

from google.protobuf.field_mask_pb2 import FieldMask

from bettercompute.protocol import messages
from bettercompute.vms.attachments import KINDS, FieldCopyScope
from bettercompute.vms.backups.backup_store import origin_of
from bettercompute.vms.entries import plain_addresses
from bettercompute.vms.guest import hardware
from bettercompute.vms.guest.guest_options import WINDOWS
from bettercompute.vms.guest.kept_devices import NO_SEED, seed_in_use
from bettercompute.vms.images import cd_drives
from bettercompute.vms.storage import pool_disks

__all__ = ["aside", "drop_rebuild", "housed", "later", "losses", "make_from", "suffixed"]

_NAME_CHARS_MAX: Final = 63
_COPY_SCOPE_BY_FIELD: Final = {field: scope for kind in KINDS.values() for field, scope in kind.fields.items()}
_ALLOCATION_FIELDS: Final = FieldMask(
    paths=[
        "allocation_id",
        "made",
        "placement",
        *(field for field, scope in _COPY_SCOPE_BY_FIELD.items() if scope is FieldCopyScope.EACH_HOST),
    ]
)


def suffixed(name: str, suffix: str) -> str:
    """Return `NAME-SUFFIX`, shortened to a host name."""
    return f"{name[: _NAME_CHARS_MAX - len(suffix) - 1]}-{suffix}"


def later(
    entry: messages.InstanceSpec, *, now_ms: int, state: messages.InstanceState.ValueType
) -> messages.InstanceSpec:
    """Return a copy of a spec with a later `changed_at_ms` and this desired state."""
    copy = messages.InstanceSpec.FromString(entry.SerializeToString())
    copy.changed_at_ms = max(now_ms, entry.changed_at_ms + 1)
    copy.state = state
    return copy


def aside(
    entry: messages.InstanceSpec,
    *,
    instance_id: str,
    name: str,
    now_ms: int,
    role: FieldCopyScope = FieldCopyScope.MIGRATION,
) -> messages.InstanceSpec:
    """Return a stopped spec that keeps an allocation's disks under another id, for a migration or a recovery.

    `role` says what the new spec is for. It keeps an attachment's field only if that field's scope is at least `role`:
    the copy of a `MIGRATION` keeps the private NICs, for example, and a `LEFTOVER` does not.
    """
    placeholder = later(entry, now_ms=now_ms, state=messages.INSTANCE_STATE_STOPPED)
    placeholder.instance_id, placeholder.name = instance_id, name
    placeholder.left_over = True
    placeholder.starts_at_resume = False
    placeholder.reference = ""
    placeholder.left_by = entry.left_by if entry.left_over else entry.instance_id  # always the real instance
    # The machine's UUID leaves with the instance, and libvirt runs no two guests with the same one.
    placeholder.machine_uuid = hardware.first_uuid(instance_id)
    placeholder.ClearField("move")
    placeholder.ClearField("shop")
    if placeholder.booking_id:  # these GPUs are the booking's, not the allocation's
        placeholder.ClearField("device_ids")
    for field, scope in _COPY_SCOPE_BY_FIELD.items():
        if scope < role:
            placeholder.ClearField(field)  # type: ignore[arg-type] # the stubs list the fields as literals
    return placeholder


def drop_rebuild(entry: messages.InstanceSpec) -> None:
    """Let a host keep the disks that it has, even if it has not carried out a rebuild, a revert or a new TPM yet."""
    entry.rebuilds, entry.rebuilding, entry.rebuild_cancelled = 0, False, False
    entry.revert_to_ms = entry.reverted_at_ms = entry.new_tpm_at_ms = entry.new_variables_at_ms = 0
    if entry.made:  # a volume with an image would be restored from it again
        for volume in entry.volumes:
            volume.ClearField("image")


def housed(entry: messages.InstanceSpec, *, like: messages.InstanceSpec) -> messages.InstanceSpec:
    """Return a copy of `entry` with the allocation of `like`: its id, CPUs, GPUs, disks and snapshots."""
    copy = messages.InstanceSpec.FromString(entry.SerializeToString())
    _ALLOCATION_FIELDS.MergeMessage(like, copy, replace_message_field=True, replace_repeated_field=True)
    # Some hosts pin every guest to CPUs. That must not make a guest look as if it had ordered dedicated ones.
    copy.shares_cpus = bool(copy.placement.cpus) and not hardware.has_dedicated_cpus(entry)
    return copy


def share_disks(entry: messages.InstanceSpec, *, to: messages.InstanceSpec) -> None:
    """Copy a spec's pooled disks (without their Ceph keys), snapshots and TPM and UEFI resets to the spec `to`."""
    to.pool.CopyFrom(pool_disks.without_keys(entry.pool))
    to.ClearField("snapshots")
    to.snapshots.extend(entry.snapshots)
    # The pool records which of these resets were carried out, so the new host carries out only the pending ones.
    to.new_tpm_at_ms, to.new_variables_at_ms = entry.new_tpm_at_ms, entry.new_variables_at_ms


def make_from(entry: messages.InstanceSpec, images: Mapping[str, messages.InstanceImage]) -> None:
    """Let a host make all disks from these images, by volume id. The empty id is the root disk's."""
    volumes = [
        messages.InstanceVolume(
            volume_id=volume.volume_id,
            size_bytes=volume.size_bytes,
            read_only=volume.read_only,
            image=images.get(volume.volume_id),
        )
        for volume in entry.volumes
        if not volume.deleted
    ]
    del entry.volumes[:]
    entry.volumes.extend(volumes)
    if "" in images:  # the root disk gets another source, but holds the same system as before
        origin_sha256, x86_level = origin_of(entry.image), entry.image.x86_level
        entry.image.CopyFrom(images[""])
        entry.image.origin_sha256, entry.image.x86_level = origin_sha256, x86_level
    entry.made = entry.rebuilding = entry.rebuild_cancelled = False
    entry.ClearField("snapshots")


def keep_cloud_init_id(spec: messages.InstanceSpec) -> None:
    """Prepare a spec for other IP addresses, so that cloud-init configures them and runs nothing else again.

    cloud-init's instance id follows from the addresses. Under another id, a disk from any earlier backup would get new
    SSH host keys, and its user data would have to be withheld.
    """
    spec.original_addresses[:] = list(spec.original_addresses or spec.networks[0].addresses)
    spec.addresses_changed_at_ms = spec.changed_at_ms


def needs_new_id_for_new_address(spec: messages.InstanceSpec) -> bool:
    """Return whether only a new instance id reconfigures the guest's network: cloudbase-init runs no boot hook."""
    return spec.os == WINDOWS


def losses(repaired: messages.InstanceSpec, *, backup_at_ms: int | None, keeps_address: bool) -> list[str]:
    """Return what an instance loses in a recovery, a sentence for each loss."""
    if cd_drives.root_disk_starts_empty(repaired):
        lost = [f"all data on its root disk, which starts empty: install {repaired.image.name} again"]
    elif backup_at_ms is None:
        lost = [f"all data on its root disk, which is made from image {repaired.image.name} and not from a backup"]
    else:
        at = datetime.fromtimestamp(backup_at_ms // 1000, UTC).strftime("%Y-%m-%d %H:%M UTC")
        lost = [f"what it has written since backup {repaired.image.name}, which began at {at}"]
    # Each kind of attachment lists what a recovery cannot bring back of it.
    lost += [text for kind in KINDS.values() if kind.loses for text in kind.loses(repaired)]
    if not keeps_address:
        # A guest with `single_nic` keeps its private addresses, and never sees the one that its host uses for NAT.
        if not repaired.single_nic:
            addresses = " and ".join(plain_addresses(repaired))
            lost.append(f"{addresses}, which the old guest may still use (--host-is-off keeps it)")
        if repaired.kept_devices.seed == NO_SEED:
            lost.append("its network, until you set the new IP address at its console: it has no cloud-init drive")
        elif backup_at_ms is not None and _cloud_init_id_follows_addresses(repaired):
            lost.append("its SSH host keys: at a new address, cloud-init replaces them")
        elif backup_at_ms is not None and needs_new_id_for_new_address(repaired):
            lost.append("its network, until you set the new IP addresses at its console, unless DHCP sets them")
    return lost


def _cloud_init_id_follows_addresses(spec: messages.InstanceSpec) -> bool:
    """Return whether the guest has our cloud-init drive, and `keep_cloud_init_id` has not pinned its instance id."""
    has_our_drive = seed_in_use(spec) == ""  # otherwise it has an imported drive, or none
    return has_our_drive and not spec.original_addresses
