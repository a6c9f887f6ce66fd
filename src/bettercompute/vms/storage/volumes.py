"""Attach, detach and grow standalone volumes in an instance's spec. See docs/storage/volumes.md.

A standalone volume is a disk in a storage pool that outlives the instance and is billed separately. An instance's own
volumes are deleted with it. `entry` is an instance's spec: `entry.volumes` lists the volumes of both kinds, and
`entry.pool.disks` their images in the pool.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final, NamedTuple

from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_VOLUMES
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.vms import entries
from bettercompute.vms.backups import snapshots
from bettercompute.vms.guest import kept_devices
from bettercompute.vms.states import State
from bettercompute.vms.storage import pool_disks

__all__: list[str] = []

ID_BYTES: Final = 8
"""The bytes in a standalone volume's id. In hexadecimal and after `vol-`, they fill the 20 characters of a virtio
disk's serial number. An instance's own volumes get shorter ids."""


class VolumeState(StrEnum):
    """What users see of a volume."""

    CREATING = "creating"
    DETACHED = "detached"
    ATTACHING = "attaching"
    ATTACHED = "attached"
    GROWING = "growing"
    DETACHING = "detaching"
    FAILED = "failed"


class OrderedVolume(NamedTuple):
    """A volume that a new instance has from its first boot."""

    volume: str = ""
    """Its name or id. Empty: a new one of `size_bytes`."""
    size_bytes: int = 0
    boot: bool = False
    delete_with_instance: bool = False


def guest_device_path(volume_id: str) -> str:
    """Return the path that udev gives a volume in the guest."""
    return f"/dev/disk/by-id/virtio-{volume_id}"


def standalone_ids(entry: messages.InstanceSpec) -> set[str]:
    """Return the ids of the volumes that are counted and billed by themselves, and not with this instance."""
    return {pool_disks.volume_id_of(entry, disk.volume_id) for disk in entry.pool.disks if disk.standalone}


def disk_of(entry: messages.InstanceSpec, volume_id: str) -> messages.PoolDisk:
    """Return the newest disk of an attached volume."""
    return [disk for disk in entry.pool.disks if pool_disks.volume_id_of(entry, disk.volume_id) == volume_id][-1]


def was_detached(saved: messages.InstanceVolume, entry: messages.InstanceSpec) -> bool:
    """Return whether a volume in a backup is a standalone one that the instance no longer has."""
    # The length of the id shows that a volume is standalone, even after the volume was deleted.
    is_standalone = len(saved.volume_id.removeprefix("vol-")) == 2 * ID_BYTES
    is_attached = any(volume.volume_id == saved.volume_id and not volume.deleted for volume in entry.volumes)
    return is_standalone and not is_attached


def check_not_standalone(entry: messages.InstanceSpec, volume_id: str) -> None:
    """Refuse to grow or remove a standalone volume as a part of its instance, which would bypass its quota and bill."""
    if volume_id in standalone_ids(entry):
        problem = f"volume {volume_id} is only attached to instance {entry.name}"
        fix = "change it with `better-compute volumes grow` or `volumes detach`"
        raise conflict(Code.WRONG_STATE, problem, fix, customer_fix="grow or detach the volume itself")


def attach(entry: messages.InstanceSpec, state: State, *, volume_id: str, disk_id: str, size_bytes: int) -> None:
    """List a volume in the spec of an instance of its pool."""
    _check_can_change(entry, state)
    # Forget the deleted volumes whose removal the host has confirmed. Their disks are no longer in `pool.disks`.
    with_disk = {disk.volume_id for disk in entry.pool.disks}
    kept_ids = {volume.volume_id for volume in entry.volumes if not volume.deleted or volume.volume_id in with_disk}
    _keep_only_volumes(entry, kept_ids)
    if any(volume.volume_id == volume_id for volume in entry.volumes):
        problem = f"instance {entry.name} has a copy of this volume from a backup, with the same serial number"
        remove = f"better-compute instances set {entry.name} --remove-volume {volume_id} --wait 1m"
        fix = f"choose another instance, or stop this one and delete that copy with `{remove}`"
        customer_fix = f"choose another instance, or stop this one and remove its copy {volume_id}"
        raise conflict(Code.IN_USE, problem, fix, customer_fix=customer_fix)
    if len(entry.volumes) >= MAX_VOLUMES:
        raise conflict(Code.LIMIT_REACHED, f"instance {entry.name} can have {MAX_VOLUMES} volumes", "detach one first")
    port = pool_disks.free_port(entry)  # a PCIe port
    entry.volumes.add(volume_id=volume_id, size_bytes=size_bytes)
    # `filled` keeps hosts from copying an OS image or a backup into the disk.
    entry.pool.disks.add(
        disk_id=disk_id, volume_id=volume_id, rebuilds=entry.rebuilds, filled=True, port=port, standalone=True
    )


def detach(entry: messages.InstanceSpec, state: State, *, volume_id: str) -> None:
    """Take a volume out of a spec. It is not marked `deleted`, so no host takes that for a request to erase it."""
    if volume_id == entry.pool.boot_volume_id:
        raise conflict(Code.IN_USE, f"instance {entry.name} boots from this volume", "delete the instance first")
    _check_can_change(entry, state)
    entries.check_unprotected(entry)
    if snapshot_name := next((snapshot.name for snapshot in entry.snapshots if volume_id in snapshot.volume_ids), ""):
        is_being_removed = all(kept.name != snapshot_name for kept in snapshots.kept(entry))
        fix = f"first run `better-compute instances snapshot {entry.name} --remove {snapshot_name} --wait 1m`"
        problem = f"the snapshot {snapshot_name} of instance {entry.name} includes this volume"
        if is_being_removed:
            raise conflict(Code.IN_USE, problem, "wait until its removal has finished")
        raise conflict(Code.IN_USE, problem, fix, customer_fix="remove that snapshot first")
    _keep_only_volumes(entry, {volume.volume_id for volume in entry.volumes} - {volume_id})
    for disk in [disk for disk in entry.pool.disks if disk.volume_id == volume_id]:
        entry.pool.disks.remove(disk)


def grow(entry: messages.InstanceSpec, *, volume_id: str, size_bytes: int) -> None:
    """Give an attached volume a larger size."""
    _check_disks_settled(entry)
    if volume_id == entry.pool.boot_volume_id:
        entry.root_disk_bytes = size_bytes
    else:
        grown = next(volume for volume in entry.volumes if volume.volume_id == volume_id)
        grown.size_bytes = size_bytes


def _keep_only_volumes(spec: messages.InstanceSpec, volume_ids: set[str]) -> None:
    for volume in [listed for listed in spec.volumes if listed.volume_id not in volume_ids]:
        spec.volumes.remove(volume)


def _check_can_change(spec: messages.InstanceSpec, state: State) -> None:
    _check_disks_settled(spec)
    if kept_devices.are_in_use(spec) and state not in {State.STOPPED, State.OFF}:
        problem = f"instance {spec.name} keeps the devices of its import, so its disks change only while it is stopped"
        raise conflict(Code.INSTANCE_RUNNING, problem, "stop it first")


def _check_disks_settled(spec: messages.InstanceSpec) -> None:
    """Refuse a change during a rebuild, because cancelling the rebuild would restore the earlier list of disks."""
    if spec.rebuilding:
        raise conflict(Code.INSTANCE_BUSY, f"instance {spec.name} is being rebuilt", "wait until that has finished")
