"""`storage.disk`: bring a disk's image, keys and record to the state that a command names.

The record is written first, and claims the command's serial. The work on Ceph follows, and can be repeated from its
start. A last write confirms that no other command has come in between.

A *holder* is a host with a key to the disk. It is *live* until it is *released*, which deletes its key. The *claim*
is the record that the first write stores.

The *record* is the disk's state, stored in the Ceph pool. The *serial* orders the commands for a disk, so that a late
one is refused. A *fenced* host is cut off from Ceph. A *watcher* is a client that has the image open. A *deleted* disk
waits in the trash until its image is *removed*.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.storage import records, snapshots
from bettercompute.daemon.storage.cluster import Cluster, Grant
from bettercompute.daemon.storage.records import DISKS, FENCES, SNAPSHOTS, FenceState, RecordConflict
from bettercompute.pki import pool_keys
from bettercompute.protocol import messages
from bettercompute.text.uuids import is_uuid

__all__: list[str] = []

# A holder's Ceph user. The excluded prefixes belong to the users of agents, checks and probes.
_USER: Final = re.compile(r"bc-(?!agent-|check-|probe-)[a-z0-9-]{1,100}")
# A disk has a second holder only during a migration: the new host.
_HOLDERS_MAX: Final = 2
# A record keeps the last released holders, to recognize a key that a late command has made for one of them.
_RELEASED_KEPT: Final = 8


async def converge(
    cluster: Cluster, payload: messages.StorageDiskPayload, *, now_ms: int, keeps_trash: bool
) -> messages.StorageDiskResult:
    """Carry out the command; raises `HandlerFailed` or `RecordConflict`.

    `keeps_trash`: destroying a disk needs an approval, so the snapshots that can undo a revert are kept for a while.
    """
    wanted = payload.disk
    _validate_payload(payload)
    fence_names = (FENCES + holder.address for holder in wanted.holders)
    stored = await cluster.read({DISKS + wanted.disk_id, SNAPSHOTS + wanted.disk_id, *fence_names})
    snapshots_record = stored.pop(SNAPSHOTS + wanted.disk_id)
    change = _DiskUpdate(cluster, payload.pool, wanted, stored)
    record = records.parse_disk(stored[change.record_name])
    _check_against_record(record, wanted)
    is_deleted_before_creation = wanted.deleted and not record.disk_id and not _live(wanted.holders)
    if record.removed or is_deleted_before_creation:
        return await change.confirm_removed(record, now_ms=now_ms)
    current_snapshots: list[messages.StorageSnapshot] = []
    snapshot_problem = ""
    if record.image_id:  # first, because a guest may be frozen until the snapshots exist
        image = records.image_of(payload.pool, record)
        current_snapshots, snapshot_problem = await snapshots.converge(
            cluster, image, wanted, snapshots_record, now_ms=now_ms, keeps_trash=keeps_trash
        )
    change.check_not_fenced()
    await change.check_leaving_holders_closed(record)
    leftover_users = await change.check_for_unknown_keys(record)

    claim = _new_claim(record, wanted, now_ms=now_ms)
    if not await change.write(claim):
        raise RecordConflict
    released_users = {holder.user for holder in wanted.holders if holder.released}
    for user in sorted(leftover_users | released_users):
        await cluster.revoke(user)
    # After a migration, replace the agents' key too, so that no key of the disk predates the migration.
    ends_migration = 0 < len(_live(wanted.holders)) < len(_live(record.holders))
    if record.image_id and ends_migration:
        await cluster.revoke(records.image_of(payload.pool, record).agents_user)
    await change.create_or_grow_image(claim)
    image = records.image_of(payload.pool, claim)
    keys = {}
    for holder in _live(wanted.holders):
        keys[holder.user] = await cluster.grant(Grant(user=holder.user, image=image, address=holder.address))
    if not await change.write(claim):  # the last write, which finds out whether another command has come in between
        await change.revoke_late_keys()
        raise RecordConflict

    result = _with_holders(claim, wanted.holders)
    result.snapshots.extend(current_snapshots)
    for holder in _live(result.holders):
        seal_to = pool_keys.parse_recipient(payload.seal_to)
        holder.sealed_key = pool_keys.seal(seal_to, keys[holder.user], user=holder.user)
    return messages.StorageDiskResult(disk=result, snapshot_problem=snapshot_problem)


def to_reported_disk(record: messages.StorageDisk) -> messages.StorageDisk:
    """Return a record as the control plane is shown it."""
    return _with_holders(record, _live(record.holders))


@dataclass(slots=True)
class _DiskUpdate:
    """One attempt at a command."""

    cluster: Cluster
    pool: messages.StoragePool
    wanted: messages.StorageDisk
    stored: dict[str, str]
    """The records of the disk and of its holders' fences, as this attempt has read or written them."""

    @property
    def record_name(self) -> str:
        return DISKS + self.wanted.disk_id

    async def write(self, disk: messages.StorageDisk) -> bool:
        """Store the disk's record and update the trash index. Return False if a record in `stored` has changed."""
        before = records.parse_disk(self.stored[self.record_name])
        changes = {self.record_name: records.serialize_disk(disk)}
        if before.deleted_at_ms != disk.deleted_at_ms and not disk.removed:
            if before.deleted_at_ms:
                changes[records.trash_name(before)] = ""  # an empty text deletes a record
            if disk.deleted_at_ms:
                changes[records.trash_name(disk)] = disk.disk_id
        is_written = await self.cluster.commit(changes, expected=self.stored)
        if is_written:
            self.stored[self.record_name] = changes[self.record_name]
        return is_written

    async def confirm_removed(self, record: messages.StorageDisk, *, now_ms: int) -> messages.StorageDiskResult:
        """Answer for a disk whose image is gone, or was never made."""
        gone = _with_holders(record if record.removed else _new_claim(record, self.wanted, now_ms=now_ms), ())
        gone.serial = self.wanted.serial
        gone.removed = True
        if not await self.write(gone):
            raise RecordConflict
        return messages.StorageDiskResult(disk=_with_holders(gone, self.wanted.holders))

    def check_not_fenced(self) -> None:
        for holder in _live(self.wanted.holders):
            if _fence_state(self.stored, holder) is not FenceState.LIFTED:
                raise HandlerFailed("fenced", f"{holder.node_id} is fenced, so it gets no key until that is lifted")

    async def check_leaving_holders_closed(self, record: messages.StorageDisk) -> None:
        """Refuse to release a holder that may still write. Deleting its key would not stop that."""
        already_released = {holder.user for holder in record.holders if holder.released}
        # Ceph knows watchers by address, so it cannot tell a leaving holder from one that stays on the same host.
        staying_users = {holder.user for holder in _live(self.wanted.holders)}
        staying_addresses = {holder.address for holder in record.holders if holder.user in staying_users}
        # A fenced host cannot write any more, so it needs no check.
        leaving = [
            holder
            for holder in self.wanted.holders
            if holder.released and holder.user not in already_released and holder.address not in staying_addresses
            if _fence_state(self.stored, holder) is not FenceState.FENCED
        ]
        if leaving and record.image_id:
            watchers = await self.cluster.watchers(records.image_of(self.pool, record))
            for holder in leaving:
                if holder.address in watchers:
                    raise HandlerFailed("still-open", f"Ceph shows that {holder.node_id} still has the disk open")

    async def check_for_unknown_keys(self, record: messages.StorageDisk) -> set[str]:
        """Refuse a new holder while Ceph has a key to the disk that neither the record nor the command lists.

        Return the users whose keys must be deleted: they were released, but a late command has made their keys again.
        """
        recorded = {holder.user for holder in record.holders}
        if all(holder.user in recorded for holder in _live(self.wanted.holders)):
            return set()
        image = (self.pool.ceph_pool, records.image_name(self.wanted))
        users = {grant.user for grant in await self.cluster.grants() if (grant.image.pool, grant.image.name) == image}
        users -= {holder.user for holder in self.wanted.holders}
        if unknown := users - recorded:
            why = f"Ceph has the unknown key client.{min(unknown)} for this disk: delete it once no guest uses it"
            raise _refusal("unexpected-holder", why, record)
        return users

    async def create_or_grow_image(self, claim: messages.StorageDisk) -> None:
        """Make or grow the image, and note its id and size in `claim`."""
        size_bytes = self.wanted.size_bytes
        if not claim.image_id:
            # An earlier attempt may have made it already, with the size that was recorded then.
            image = await self.cluster.create_image(records.image_name(claim), size_bytes=claim.size_bytes)
            claim.image_id = image.id
        if size_bytes > claim.size_bytes and not self.wanted.deleted:
            await self.cluster.grow_image(records.image_of(self.pool, claim), size_bytes=size_bytes)
            claim.size_bytes = size_bytes

    async def revoke_late_keys(self) -> None:
        """Delete the keys that a release or a fence has missed, because this attempt made them too late."""
        stored = await self.cluster.read(self.stored)  # reads the same records again
        holders = {holder.user for holder in _live(records.parse_disk(stored[self.record_name]).holders)}
        for holder in _live(self.wanted.holders):
            if holder.user not in holders or _fence_state(stored, holder) is not FenceState.LIFTED:
                await self.cluster.revoke(holder.user)


def _validate_payload(payload: messages.StorageDiskPayload) -> None:
    disk = payload.disk
    live = _live(disk.holders)
    if not is_uuid(disk.disk_id) or not disk.serial or not (disk.size_bytes or disk.deleted):
        raise HandlerFailed("bad-request", "a disk needs a UUID, a serial and a size")
    distinct_valid_users = {holder.user for holder in disk.holders if _USER.fullmatch(holder.user)}
    if len(distinct_valid_users) != len(disk.holders):
        raise HandlerFailed("bad-request", "each holder needs a user of its own, whose name begins with bc-")
    if len(live) > _HOLDERS_MAX:
        raise HandlerFailed("bad-request", f"a disk has at most {_HOLDERS_MAX} holders, not {len(live)}")
    for holder in disk.holders:
        records.check_address(holder.address)
    try:
        if live:
            pool_keys.parse_recipient(payload.seal_to)
    except ValueError:
        raise HandlerFailed("bad-request", "`seal_to` is not a point of P-256") from None


def _check_against_record(record: messages.StorageDisk, wanted: messages.StorageDisk) -> None:
    if wanted.serial < record.serial:
        raise _refusal("stale", "a newer command has changed the disk", record)
    if record.removed and (not wanted.deleted or _live(wanted.holders)):
        raise _refusal("removed", "the disk was deleted, and its image is gone", record)
    wanted_by_user = {holder.user: holder for holder in wanted.holders}
    for holder in record.holders:
        wanted_holder = wanted_by_user.get(holder.user)
        if holder.released and wanted_holder is not None and not wanted_holder.released:
            raise _refusal("stale", f"{holder.node_id} has released the disk: run `pools scan`", record)
        if not holder.released and (wanted_holder is None or wanted_holder.address != holder.address):
            why = f"{holder.node_id} has a key to the disk, which the database does not know: run `pools scan`"
            raise _refusal("unexpected-holder", why, record)


def _new_claim(record: messages.StorageDisk, wanted: messages.StorageDisk, *, now_ms: int) -> messages.StorageDisk:
    """Return the record of the wanted state, keeping the current values of the fields that the agent owns."""
    named = {holder.user for holder in wanted.holders}
    # A recorded holder that the command does not name is released: `_check_against_record` has refused any other.
    released = [holder for holder in record.holders if holder.user not in named]
    released += [holder for holder in wanted.holders if holder.released]
    claim = _with_holders(wanted, [*released[-_RELEASED_KEPT:], *_live(wanted.holders)])
    del claim.snapshots[:]  # they have a record of their own
    claim.image_id = record.image_id
    claim.removed = False
    claim.size_bytes = record.size_bytes or wanted.size_bytes
    is_in_trash = wanted.deleted and not _live(wanted.holders)
    claim.deleted_at_ms = (record.deleted_at_ms or now_ms) if is_in_trash else 0
    return claim


def _fence_state(stored: Mapping[str, str], holder: messages.StorageHolder) -> FenceState:
    return records.parse_fence(stored[FENCES + holder.address]).state


def _live(holders: Iterable[messages.StorageHolder]) -> list[messages.StorageHolder]:
    return [holder for holder in holders if not holder.released]


def _with_holders(disk: messages.StorageDisk, holders: Iterable[messages.StorageHolder]) -> messages.StorageDisk:
    copy = messages.StorageDisk()
    copy.CopyFrom(disk)
    del copy.holders[:]
    copy.holders.extend(holders)
    return copy


def _refusal(reason: str, message: str, record: messages.StorageDisk) -> HandlerFailed:
    return HandlerFailed(
        reason, message, result=messages.StorageDiskResult(disk=to_reported_disk(record)).SerializeToString()
    )
