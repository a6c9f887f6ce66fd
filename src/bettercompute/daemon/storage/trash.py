"""Remove the images of deleted disks. The agent uses its own clock, so no command can shorten the retention.

A deleted disk stays in the *trash*, a list of records in the Ceph pool, for `RETENTION_MS`, and can be brought back
until then.
"""

from __future__ import annotations

from typing import Final

from bettercompute.daemon.storage import records, snapshots
from bettercompute.daemon.storage.cluster import Cluster
from bettercompute.daemon.storage.records import DISKS, TRASH
from bettercompute.protocol import messages

__all__: list[str] = []

RETENTION_MS: Final = 86_400_000
_REMOVED_MAX: Final = 100
# When space is short, purge at most this many disks before their retention ends. The next command checks again.
_REMOVED_EARLY_MAX: Final = 5


async def purge_disks(cluster: Cluster, pool: messages.StoragePool, *, now_ms: int, needs_space: bool) -> list[str]:
    """Remove the oldest disks whose retention has expired, and a few more if space is short. Return their ids."""
    # Maps each trash record's name to its disk id. The names sort by the time of deletion.
    trash_records = await cluster.scan(TRASH, after="", limit=_REMOVED_MAX)
    stored = await cluster.read([DISKS + disk_id for disk_id in trash_records.values()]) if trash_records else {}
    to_remove: dict[str, messages.StorageDisk] = {}
    for index, (trash_name, disk_id) in enumerate(trash_records.items()):
        disk = records.parse_disk(stored[DISKS + disk_id])
        is_due = now_ms - disk.deleted_at_ms >= RETENTION_MS or (needs_space and index < _REMOVED_EARLY_MAX)
        # Another command may have brought the disk back since the scan. Then its trash name differs.
        is_still_in_trash = trash_name == records.trash_name(disk)
        # A disk without an image id has an unfinished delete command. The retry of that command finds out whether an
        # image exists. A disk that is `removed` but still in the trash is left from an unfinished purge.
        if is_still_in_trash and disk.image_id and (disk.removed or is_due):
            disk.removed = True
            to_remove[trash_name] = disk
    if not to_remove:
        return []
    # From this write on, no command can bring the disks back.
    changes = {DISKS + disk.disk_id: records.serialize_disk(disk) for disk in to_remove.values()}
    if not await cluster.commit(changes, expected={name: stored[name] for name in changes}):
        return []
    numbers = await snapshots.list_owned_snapshot_numbers(cluster, [disk.disk_id for disk in to_remove.values()])
    by_image = {records.image_of(pool, disk): disk for disk in to_remove.values()}
    await cluster.remove_images(
        {image: numbers[disk.disk_id] for image, disk in by_image.items()},
        sizes_bytes={image: disk.size_bytes for image, disk in by_image.items()},
    )
    snapshot_records = [
        name for disk_id, disk_numbers in numbers.items() for name in snapshots.record_names(disk_id, disk_numbers)
    ]
    # Writing an empty text deletes a record.
    await cluster.commit(dict.fromkeys([*to_remove, *snapshot_records], ""), expected={})
    return [disk.disk_id for disk in to_remove.values()]
