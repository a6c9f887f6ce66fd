"""Take and remove the snapshots that `storage.disk` names. See docs/internals/storage-design.md, "Snapshots".

The record `snapshots/DISK_ID` is a `StorageDisk` with only its snapshots, and the serial of the last one. Ceph numbers
the snapshots of a whole pool, and a host can forge the numbers in its image's header. So the record
`snapshot-number/N` names the disk that owns a number, and the snapshot is removed only for that disk.

A *record* is a named text that the storage agents keep in the pool. A *serial* rises with each change of a disk, so it
shows whether a request is new. An empty text means that there is no such record.

A snapshot's `number` is 0 until it is taken. Its `after_number` is the pool's highest number before that.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

import structlog

from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.storage import records
from bettercompute.daemon.storage.cluster import CephTimeout, Cluster, Image
from bettercompute.daemon.storage.records import SNAPSHOTS, RecordConflict
from bettercompute.protocol import messages
from bettercompute.vms.storage import pool_snapshots

__all__: list[str] = []

log = structlog.get_logger("bcd")

_NUMBER_OWNERS: Final = "snapshot-number/"
# Stored as the owner of a number that two disks claim. Neither may then remove that snapshot.
_CONTESTED: Final = "contested"
# A revert first takes a snapshot with which it can be undone. If destroying a disk needs an approval (`keeps_trash`),
# such snapshots are kept this long after their deletion.
_REVERT_RETENTION_MS: Final = 86_400_000
# The oldest are kept, because a customer can revert any number of times, and only the first snapshot has the good state
# from before all reverts.
_RETAINED_REVERTS_MAX: Final = 3
_RECORDED_MAX: Final = 2 * pool_snapshots.PER_DISK_MAX


async def converge(
    cluster: Cluster, image: Image, wanted: messages.StorageDisk, text: str, *, now_ms: int, keeps_trash: bool
) -> tuple[list[messages.StorageSnapshot], str]:
    """Return the disk's snapshots after the change, and why work has failed, if it has. `text` is their record.

    Work that fails waits for the next command, so that a full pool does not keep a host from getting its key.
    """
    change = _SnapshotUpdate(cluster, image, wanted.disk_id, text, records.parse_disk(text))
    await change.claim(wanted.snapshots, now_ms=now_ms)
    snapshots = change.record.snapshots
    kept = _retained_reverts(snapshots, now_ms=now_ms) if keeps_trash else set[str]()
    problem = ""
    try:
        # Take deleted snapshots too: an earlier try may have taken one, and removing it needs its number.
        for snapshot in [snapshot for snapshot in snapshots if not snapshot.number]:
            await change.take(snapshot)
        for snapshot in [snapshot for snapshot in snapshots if snapshot.deleted and snapshot.name not in kept]:
            await change.remove(snapshot)
    except HandlerFailed as failure:
        log.warning("a disk's snapshots could not be changed yet", image=image.name, why=failure.message)
        problem = failure.message
    stored = records.parse_disk(change.text)  # not `change.record`, which may have unstored changes
    return list(stored.snapshots), problem


def _retained_reverts(snapshots: Iterable[messages.StorageSnapshot], *, now_ms: int) -> set[str]:
    """Return the names of the deleted snapshots that stay for now, because they can undo a revert."""
    reverts = [
        snapshot for snapshot in snapshots if snapshot.deleted and snapshot.name.startswith(pool_snapshots.REVERT)
    ]
    oldest = reverts[:_RETAINED_REVERTS_MAX]
    return {revert.name for revert in oldest if now_ms - revert.deleted_at_ms < _REVERT_RETENTION_MS}


async def list_owned_snapshot_numbers(cluster: Cluster, disk_ids: Collection[str]) -> dict[str, list[int]]:
    """Return, for each disk, the snapshot numbers that it owns. These snapshots are removed with the disk."""
    stored = await cluster.read([SNAPSHOTS + disk_id for disk_id in disk_ids])
    listed = {
        disk_id: [snapshot.number for snapshot in records.parse_disk(stored[SNAPSHOTS + disk_id]).snapshots]
        for disk_id in disk_ids
    }
    owners = await cluster.read([f"{_NUMBER_OWNERS}{number}" for numbers in listed.values() for number in numbers])
    return {
        disk_id: [number for number in numbers if owners[f"{_NUMBER_OWNERS}{number}"] == disk_id]
        for disk_id, numbers in listed.items()
    }


def record_names(disk_id: str, numbers: Collection[int]) -> list[str]:
    """Return the names of the records of a disk's snapshots and of the given snapshot numbers."""
    return [SNAPSHOTS + disk_id, *(f"{_NUMBER_OWNERS}{number}" for number in numbers)]


@dataclass(slots=True)
class _SnapshotUpdate:
    """One attempt at a disk's snapshots."""

    cluster: Cluster
    image: Image
    disk_id: str
    text: str
    """The record as this attempt has read or written it."""
    record: messages.StorageDisk

    async def claim(self, wanted: Collection[messages.StorageSnapshot], *, now_ms: int) -> None:
        """Record what is to be taken and removed. A snapshot that the command leaves out stays."""
        known = {snapshot.name: snapshot for snapshot in self.record.snapshots}
        last_serial = self.record.serial
        for requested in wanted:
            self.record.serial = max(self.record.serial, requested.serial)
            recorded = known.get(requested.name)
            if recorded is not None and requested.deleted and not recorded.deleted:
                recorded.deleted, recorded.deleted_at_ms = True, now_ms
            # Never take a name twice. A restored database asks for old names again, and an incremental backup from
            # such a retaken snapshot would miss writes.
            is_new = recorded is None and requested.serial > last_serial
            if not is_new or requested.deleted:
                continue
            has_valid_name = bool(pool_snapshots.subject_of(requested.name))
            if has_valid_name and len(known) < _RECORDED_MAX:
                newest = await self.cluster.newest_snapshot_number(self.image)
                known[requested.name] = self.record.snapshots.add(
                    name=requested.name, serial=requested.serial, after_number=newest
                )
        if self.record != records.parse_disk(self.text):
            await self._write({}, expected={})

    async def take(self, snapshot: messages.StorageSnapshot) -> None:
        """Take a snapshot, record its number, and record this disk as the number's owner."""
        snapshot.number = await self.cluster.create_snapshot(self.image, snapshot.name)
        if await self._has_plausible_number(snapshot):
            name = f"{_NUMBER_OWNERS}{snapshot.number}"
            owner = await self.cluster.read([name])
            is_free_or_own = owner[name] in ("", self.disk_id)
            await self._write({name: self.disk_id if is_free_or_own else _CONTESTED}, expected=owner)
        else:
            await self._write({}, expected={})  # a number without an owner is never removed from Ceph

    async def _has_plausible_number(self, snapshot: messages.StorageSnapshot) -> bool:
        """Return whether Ceph has assigned the snapshot's number since the snapshot was requested.

        The number comes from the image's header, which the host can forge. So only such a number gets an owner.
        """
        if snapshot.number <= snapshot.after_number:
            return False
        return snapshot.number <= await self.cluster.newest_snapshot_number(self.image)

    async def remove(self, snapshot: messages.StorageSnapshot) -> None:
        """Drop a snapshot from the record, and remove it from Ceph if this disk owns its number."""
        name = f"{_NUMBER_OWNERS}{snapshot.number}"
        is_own = (await self.cluster.read([name]))[name] == self.disk_id
        if is_own:
            try:
                await self.cluster.remove_snapshot(self.image, snapshot.number)
            except CephTimeout:
                raise
            except HandlerFailed as failure:
                # Ceph keeps a snapshot that an admin has protected for a clone. That must not hold up the later ones.
                log.warning("a snapshot could not be removed yet", image=self.image.name, why=failure.message)
                return
        else:
            log.warning("a snapshot stays, because its number may be another disk's", image=self.image.name)
        self.record.snapshots.remove(snapshot)
        await self._write({name: ""} if is_own else {}, expected={})

    async def _write(self, changes: dict[str, str], *, expected: dict[str, str]) -> None:
        """Store `self.record`, together with `changes` to other records. Raises `RecordConflict`."""
        name = SNAPSHOTS + self.disk_id
        text = records.serialize_disk(self.record)
        if not await self.cluster.commit(changes | {name: text}, expected=expected | {name: self.text}):
            raise RecordConflict
        self.text = text
