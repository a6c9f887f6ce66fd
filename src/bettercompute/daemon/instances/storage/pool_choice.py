"""Choose the Ceph disks that an instance's guest gets, and say whether they are ready. These are pure functions.

To *fill* a new disk is to copy its OS image or backup into it.

`entry` is the instance's spec. Its counter `rebuilds` rises with each reinstall or restore, and each disk carries the
value for which it was made. So the spec may list an old and a new disk for one volume. The root disk's volume id is
empty.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from bettercompute.daemon.instances.checks import starts_with_empty_disk
from bettercompute.protocol import messages

__all__: list[str] = []

PENDING: Final = "pool-pending"
VOLUME_BUSY: Final = "volume-busy"


def select_disks(entry: messages.InstanceSpec) -> dict[str, messages.PoolDisk | None]:
    """Return the disk for the root and for each volume, by volume id. None: the spec has no disk yet."""
    disks = sorted(entry.pool.disks, key=lambda disk: disk.rebuilds)
    # Take the oldest root disk that is new enough. After a database restore, it may be newer than the spec says.
    root = next((disk for disk in disks if not disk.volume_id and disk.rebuilds >= entry.rebuilds), None)
    found = {"": root}
    for volume_id in (volume.volume_id for volume in entry.volumes if not volume.deleted):
        candidates = [disk for disk in disks if disk.volume_id == volume_id]
        not_newer = [disk for disk in candidates if root is not None and disk.rebuilds <= root.rebuilds]
        # Take the newest disk that is not newer than the root disk, or else the oldest.
        found[volume_id] = not_newer[-1] if not_newer else next(iter(candidates), None)
    return found


def allowed_disk_ids(entry: messages.InstanceSpec) -> set[str]:
    """Return the disks that a spec lets its host open."""
    if entry.state == messages.INSTANCE_STATE_DELETED:
        return set()
    volume_ids = {"", *(volume.volume_id for volume in entry.volumes if not volume.deleted)}
    return {disk.disk_id for disk in entry.pool.disks if disk.volume_id in volume_ids}


def source_of(entry: messages.InstanceSpec, volume_id: str) -> messages.InstanceImage | None:
    """Return what a new disk is filled from. None: it starts empty."""
    if not volume_id:
        return None if starts_with_empty_disk(entry) else entry.image
    return next(
        (volume.image for volume in entry.volumes if volume.volume_id == volume_id and volume.HasField("image")), None
    )


def is_ready(entry: messages.InstanceSpec, disk: messages.PoolDisk) -> bool:
    """Return whether the storage agent has made the image, in the size that the spec asks for, and the key."""
    sizes = {"": entry.root_disk_bytes} | {volume.volume_id: volume.size_bytes for volume in entry.volumes}
    return bool(disk.image_id and disk.user and disk.key_ref) and disk.size_bytes >= sizes[disk.volume_id]


def disks_not_confirmed_filled(entry: messages.InstanceSpec) -> set[str]:
    """Return the chosen disks that need content, and that the control plane has not yet recorded as filled.

    No guest may write to such a disk, because another host would fill it again after a failover.
    """
    disks = filter(None, select_disks(entry).values())
    return {disk.disk_id for disk in disks if not disk.filled and source_of(entry, disk.volume_id) is not None}


def newest_filled_rebuild(entry: messages.InstanceSpec, filled: Collection[str]) -> int | None:
    """Return the `rebuilds` of the newest root disk that is filled. None: there is none.

    `filled` has the ids of further disks that count as filled, although the spec does not say so.
    """
    roots = (disk for disk in entry.pool.disks if not disk.volume_id)
    return max((disk.rebuilds for disk in roots if disk.filled or disk.disk_id in filled), default=None)
