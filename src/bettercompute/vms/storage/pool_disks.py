"""The list of disks in the spec of an instance that is in a storage pool. See docs/internals/storage-design.md.

A pool is Ceph storage that several hosts share. Each disk is an RBD image, which a host opens with its own Ceph `user`
and key. A disk is `filled` once a host has confirmed its content. Its `rebuilds` is the number of the rebuild that it
was made for; during a rebuild, the list has both the old and the new disks. A boot volume is a standalone volume that
serves as the root disk.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from bettercompute.pki.identity import is_name
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.text.uuids import is_uuid

__all__: list[str] = []

ROOT: Final = ""
"""The `volume_id` of the root disk."""
PORTS: Final = 16
"""The number of PCIe ports that a guest has for volumes."""
FIRMWARE_OBJECT: Final = "firmware"
"""After the root image's data prefix, the name of the RADOS object with the guest's UEFI variables and TPM state."""
ROOT_DISKS_MAX: Final = 3
"""The most root disks in the list: the one in use, and the new ones of unfinished rebuilds."""


def is_pooled(entry: messages.InstanceSpec) -> bool:
    """Return whether an instance's disks are in a pool."""
    return bool(entry.pool.name)


def sizes(entry: messages.InstanceSpec) -> dict[str, int]:
    """Return the bytes that each disk of an instance should have, by volume id."""
    return {ROOT: entry.root_disk_bytes} | {
        volume.volume_id: volume.size_bytes for volume in entry.volumes if not volume.deleted
    }


def own_root_bytes(entry: messages.InstanceSpec) -> int:
    """Return the size of the root disk, or 0 for a boot volume, which is itself counted and billed."""
    return 0 if entry.pool.boot_volume_id else entry.root_disk_bytes


def volume_id_of(entry: messages.InstanceSpec, key: str) -> str:
    """Translate a disk's `volume_id` in the spec to the one in its row: `ROOT` becomes the boot volume's id, if any."""
    return entry.pool.boot_volume_id if key == ROOT else key


def current_disks(entry: messages.InstanceSpec) -> dict[str, messages.PoolDisk]:
    """Return the disks that the guest has, or gets by the rebuild that is under way, by volume id."""
    wanted = sizes(entry)
    oldest_first = sorted(entry.pool.disks, key=lambda disk: disk.rebuilds)  # so that each volume's newest disk wins
    return {disk.volume_id: disk for disk in oldest_first if disk.volume_id in wanted}


def is_ready(entry: messages.InstanceSpec) -> bool:
    """Return whether a host finds the image, its whole size and a key for every disk of the guest."""
    disks = current_disks(entry)
    return all(
        volume_id in disks and disks[volume_id].user and disks[volume_id].size_bytes >= size_bytes
        for volume_id, size_bytes in sizes(entry).items()
    )


def has_new_disk(entry: messages.InstanceSpec, *, before: messages.InstanceSpec) -> bool:
    """Return whether a request has added an empty disk. A volume that it attaches is `filled`."""
    old_disk_ids = {disk.disk_id for disk in before.pool.disks}
    return any(disk.disk_id not in old_disk_ids and not disk.filled for disk in entry.pool.disks)


def replaced_disk_ids(entry: messages.InstanceSpec) -> list[str]:
    """Return the ids of the disks that the guest no longer has once its rebuild has succeeded."""
    kept = {disk.disk_id for disk in current_disks(entry).values()}
    return [disk.disk_id for disk in entry.pool.disks if disk.disk_id not in kept]


def cancelled_rebuild_disk_ids(entry: messages.InstanceSpec) -> list[str]:
    """Return the ids of the disks that were made for a rebuild which has just been taken back."""
    wanted, disks = sizes(entry), entry.pool.disks
    disk_ids = []
    for disk in disks:
        is_from_cancelled_rebuild = disk.rebuilds > entry.rebuilds
        has_older_disk = any(other.volume_id == disk.volume_id and other.rebuilds < disk.rebuilds for other in disks)
        # A volume that the spec still lists keeps its only disk, even if that was made for the cancelled rebuild.
        is_still_needed = disk.volume_id in wanted and not has_older_disk
        if is_from_cancelled_rebuild and not is_still_needed:
            disk_ids.append(disk.disk_id)
    return disk_ids


def remove_disks(entry: messages.InstanceSpec, disk_ids: Collection[str]) -> None:
    """Take disks out of the list."""
    for index in reversed(range(len(entry.pool.disks))):
        if entry.pool.disks[index].disk_id in disk_ids:
            del entry.pool.disks[index]


def with_filled(entry: messages.InstanceSpec, disk_ids: Collection[str]) -> messages.InstanceSpec:
    """Return a newer spec in which these disks are `filled` (have their content), or the same spec if they are.

    The host boots the guest only once the spec says so. Thus no later host copies an image over the guest's data.
    """
    if all(disk.filled or disk.disk_id not in disk_ids for disk in entry.pool.disks):
        return entry
    copy = messages.InstanceSpec.FromString(entry.SerializeToString())
    copy.changed_at_ms += 1
    for disk in copy.pool.disks:
        disk.filled |= disk.disk_id in disk_ids
    return copy


def free_port(entry: messages.InstanceSpec) -> int:
    """Return the first PCIe port that no volume has."""
    taken = {disk.port for disk in entry.pool.disks}
    for port in range(1, PORTS + 1):
        if port not in taken:
            return port
    raise conflict(Code.LIMIT_REACHED, f"instance {entry.name} can have {PORTS} volumes", "grow one, or remove one")


def without_keys(pool: messages.InstancePool) -> messages.InstancePool:
    """Return a copy of a list of disks for another allocation, which gets keys of its own."""
    copy = messages.InstancePool.FromString(pool.SerializeToString())
    for disk in copy.disks:
        disk.user = disk.key_ref = ""
    return copy


def check_may_rebuild(entry: messages.InstanceSpec) -> None:
    """Refuse a rebuild on top of unfinished ones, whose disks would pile up or be mistaken for restored volumes."""
    volume_ids = [disk.volume_id for disk in entry.pool.disks]
    # A volume has two disks, the old and the new one, while a backup is restored into it.
    is_restoring_volumes = any(volume_ids.count(volume_id) > 1 for volume_id in volume_ids if volume_id != ROOT)
    if volume_ids.count(ROOT) >= ROOT_DISKS_MAX or is_restoring_volumes:
        problem = f"the last rebuild of instance {entry.name} has not finished"
        fix = f"wait, or run `better-compute instances rebuild {entry.name} --cancel`"
        raise conflict(Code.INSTANCE_BUSY, problem, fix, customer_fix="wait, or cancel it")


def is_valid(entry: messages.InstanceSpec) -> bool:
    """Return whether the list of disks is consistent with the rest of the spec, as it is after every request."""
    if not entry.HasField("pool"):
        return True
    disks = entry.pool.disks
    return (
        is_name(entry.pool.name)
        and current_disks(entry).keys() == sizes(entry).keys()
        and current_disks(entry)[ROOT].standalone == bool(entry.pool.boot_volume_id)
        and len({disk.disk_id for disk in disks}) == len(disks)
        and all(is_uuid(disk.disk_id) and disk.port <= PORTS for disk in disks)
    )
