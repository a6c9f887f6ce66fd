"""Remove the images of deleted disks. The agent uses its own clock, so no command can shorten the retention.

A deleted disk stays in the *trash*, a list of records in the Ceph pool, for `RETENTION_MS`, and can be brought back
until then.
"""

from __future__ import annotations

from typing import Final

import structlog

from bettercompute.daemon.storage import records, snapshots
from bettercompute.daemon.storage.cluster import Cluster
from bettercompute.daemon.storage.records import DISKS, TRASH
from bettercompute.protocol import messages

__all__: list[str] = []

log = structlog.get_logger("bcd")

RETENTION_MS: Final = 86_400_000
_REMOVED_MAX: Final = 100
# When space is short, purge at most this many disks before their retention ends. The next command checks again.
_REMOVED_EARLY_MAX: Final = 5


async def purge_disks(cluster: Cluster, pool: messages.StoragePool, *, now_ms: int, needs_space: bool) -> list[str]:
    """Remove the oldest disks whose retention has expired, and a few more if space is short. Return their ids."""
    to_remove, stored = await _choose_disks(cluster, pool, now_ms=now_ms, needs_space=needs_space)
    if not to_remove:
        return []
    for disk in to_remove.values():
        disk.removed = True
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


async def _choose_disks(
    cluster: Cluster, pool: messages.StoragePool, *, now_ms: int, needs_space: bool
) -> tuple[dict[str, messages.StorageDisk], dict[str, str]]:
    """Return the disks to remove by the names of their trash records, and the disks' records as they were read.

    A disk whose data another image needs stays, and counts toward no limit, so that it holds up no other disk.
    """
    chosen: dict[str, messages.StorageDisk] = {}
    stored: dict[str, str] = {}
    after = ""
    position = 0  # in the trash, oldest first: the scan ends at `_REMOVED_MAX`, early removal at `_REMOVED_EARLY_MAX`
    # A page maps each trash record's name to its disk id. The names sort by the time of deletion.
    while position < _REMOVED_MAX and (page := await cluster.scan(TRASH, after=after, limit=_REMOVED_MAX)):
        stored |= await cluster.read([DISKS + disk_id for disk_id in page.values()])
        disks = {name: records.parse_disk(stored[DISKS + disk_id]) for name, disk_id in page.items()}
        # Another command may have brought a disk back since the scan. Then its trash name differs. A disk without an
        # image id has an unfinished delete command. The retry of that command finds out whether an image exists.
        candidates = {
            name: disk
            for name, disk in disks.items()
            if name == records.trash_name(disk) and disk.image_id and (needs_space or _is_due(disk, now_ms=now_ms))
        }
        still_needed = await _find_still_needed(cluster, pool, candidates)
        # Disks that are no candidates count too, so that the scan does not read the whole trash when nothing is due.
        countable_names = [name for name in disks if name not in still_needed]
        for name in countable_names[: _REMOVED_MAX - position]:
            may_remove_early = needs_space and position < _REMOVED_EARLY_MAX
            if name in candidates and (may_remove_early or _is_due(disks[name], now_ms=now_ms)):
                chosen[name] = disks[name]
            position += 1
        if len(page) < _REMOVED_MAX:
            break
        after = max(page)
    return chosen, stored


async def _find_still_needed(
    cluster: Cluster, pool: messages.StoragePool, disks: dict[str, messages.StorageDisk]
) -> set[str]:
    """Return the trash names of those disks whose data another image, such as a clone, may need. Log the reasons."""
    image_by_name = {name: records.image_of(pool, disk) for name, disk in disks.items()}
    why_by_image = await cluster.find_dependents(image_by_name.values()) if disks else {}
    for image, why in why_by_image.items():
        log.warning("a deleted disk stays", pool=pool.name, image=image.name, why=why)
    return {name for name, image in image_by_name.items() if image in why_by_image}


def _is_due(disk: messages.StorageDisk, *, now_ms: int) -> bool:
    """Return whether a deleted disk's retention has expired, or an unfinished purge has left it in the trash."""
    return disk.removed or now_ms - disk.deleted_at_ms >= RETENTION_MS
