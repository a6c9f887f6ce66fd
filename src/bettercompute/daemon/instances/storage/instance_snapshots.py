"""The snapshots, reverts and backups of one pooled instance. See docs/internals/storage-design.md, "Snapshots".

A guest is *held* while it is frozen or paused for a snapshot. A snapshot's *subject* is the part of its name that
says what it is for. The rest of the name counts the attempts to take it.

A *pooled* instance has its disks in Ceph, and `entry` is its spec. Its host cannot take RBD snapshots itself: the
*storage agent* takes them on request. The first of `images` is always the root disk, whose `volume_id` is empty.
*Firmware* means the guest's UEFI variables and the state of its TPM.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

from bettercompute.daemon.instances.rules import SNAPSHOT_LATE, Situation
from bettercompute.daemon.instances.runtime import InstanceFailed, PoolImage, PoolPending, no_such_disk
from bettercompute.daemon.instances.storage import pool_choice
from bettercompute.daemon.instances.storage.instance_disks import InstanceDisks
from bettercompute.daemon.instances.storage.pool_snapshot_ports import PoolBackupSource, PoolSnapshots, QuiesceState
from bettercompute.daemon.instances.surroundings import Surroundings
from bettercompute.protocol import messages
from bettercompute.vms.storage import pool_snapshots
from bettercompute.vms.storage.pool_snapshots import BACKUP, REVERT, SNAPSHOT

__all__: list[str] = []

# How long the host waits for the storage agent's snapshot: while the guest is held, and otherwise.
_HELD_S_MAX: Final = 10
_UNHELD_S_MAX: Final = 120
_POLL_S: Final = 0.2
_NO_PARENT: Final = "the storage pool has no snapshot of the last backup, as after a restore or a reinstall"


class InstanceSnapshots:
    """Asks for snapshots in the host's signed report, and sees in Ceph that the storage agent has taken them."""

    def __init__(self, situation: Situation, disks: InstanceDisks, around: Surroundings) -> None:
        self._situation = situation
        self._disks = disks
        self._around = around
        self._snapshot_lock = asyncio.Lock()

    async def back_up(
        self,
        entry: messages.InstanceSpec,
        order: messages.BackupOrder,
        *,
        running: bool,
        secret: Callable[[str], Awaitable[bytes]],
        progress: Callable[[str, int | None], Awaitable[None]],
        tracked_ids: Sequence[str] = (),  # noqa: ARG002 - the control plane keeps these backups' snapshots in Ceph
    ) -> messages.BackupManifest:
        """Take a snapshot and upload it as a backup, incrementally if possible. Return its manifest."""
        images = await self._disks.images()
        if pool_choice.disks_not_confirmed_filled(entry):  # as after a rebuild that has failed
            raise no_such_disk("")
        await self._disks.check_cluster_reachable()
        if entry.reverted_at_ms and any([await self._undo_snapshot_of(image) for image in images]):
            raise InstanceFailed("snapshot-failed", "a revert has left a disk half rolled back: see `instances show`")
        if not running:
            await self._pool_snapshots.load_firmware(entry, images[0])
        await progress("taking a snapshot", None)
        name, is_quiesced = await self._take(BACKUP + order.backup_id, images, running=running)
        backed_up = images[:1] if order.root_only else images  # the agent takes a snapshot of all disks anyway
        sizes_per_disk = await self._snapshot_sizes(backed_up)
        parent = pool_snapshots.last_attempt_on_all_disks(BACKUP + order.parent_id, sizes_per_disk)
        # An incremental backup needs the parent backup's snapshot on every disk, with an unchanged size.
        if any(sizes.get(parent) != sizes.get(name) for sizes in sizes_per_disk):
            parent = ""
        manifest = messages.BackupManifest(order=order, incremental=bool(parent), quiesced=is_quiesced)
        full_backup_reason = order.why_whole or (_NO_PARENT if order.parent_id else "")
        manifest.why_whole = "" if parent else full_backup_reason
        source = PoolBackupSource(images=backed_up, snapshot=name, parent=parent)
        await self._pool_snapshots.back_up(entry, manifest, source, secret=secret, progress=progress)
        return manifest

    async def settle(self, entry: messages.InstanceSpec, *, running: bool) -> None:
        """Carry out the spec's revert and take its new snapshots. The storage agent removes deleted ones by itself."""
        images = await self._disks.images()
        try:
            await self._disks.check_cluster_reachable()
            if not running:
                await self._pool_snapshots.load_firmware(entry, images[0])
                if entry.reverted_at_ms:
                    await self._revert_unless_done(entry, images)
            elif entry.reverted_at_ms:
                await self._undo_abandoned(await self._disks.unplugged(images[1:]))
            for snapshot in entry.snapshots:
                if snapshot.deleted:
                    await self._pool_snapshots.drop_firmware(entry, images[0], snapshot.taken_at_ms)
                elif not snapshot.taken:
                    await self._pool_snapshots.keep_firmware(entry, images[0], snapshot.taken_at_ms)
                    await self._take(f"{SNAPSHOT}{snapshot.taken_at_ms}", _images_in(snapshot, images), running=running)
            await self._disks.save_firmware()
        except PoolPending:
            raise
        except InstanceFailed as failure:
            cancel_command = "revert --cancel" if entry.revert_to_ms else "snapshot --remove"
            fix = f"it is tried again, until `instances {cancel_command}` gives it up"
            if entry.reverted_at_ms and not entry.revert_to_ms:
                fix = "it is tried again, because an interrupted revert must be undone"
            reason = SNAPSHOT_LATE if failure.reason == SNAPSHOT_LATE else "snapshot-failed"
            raise InstanceFailed(reason, f"{failure.message}: {fix}") from None

    @property
    def _pool_snapshots(self) -> PoolSnapshots:
        if (pools := self._around.ports.pools) is None or pools.snapshots is None:
            raise InstanceFailed("unsupported", "the host lacks the packages for snapshots and backups")
        return pools.snapshots

    async def _snapshot_sizes(self, images: Sequence[PoolImage]) -> list[Mapping[str, int]]:
        """Return, for each image, the sizes of its snapshots by their names."""
        return await asyncio.gather(*map(self._pool_snapshots.listed, images))

    async def _take(self, subject: str, images: Sequence[PoolImage], *, running: bool) -> tuple[str, bool]:
        """Return the name of a snapshot of all images at one moment, and whether its file systems are clean."""
        allocation_id = self._situation.entry.allocation_id
        # The agent takes the disks one by one, so several disks show one moment only if the guest writes nothing.
        has_several_disks = len(images) > 1
        holding = (
            self._pool_snapshots.hold(allocation_id, may_pause=has_several_disks)
            if running
            else contextlib.nullcontext(QuiesceState())
        )
        async with self._snapshot_lock, holding as hold:
            is_held = hold.is_frozen or hold.is_paused
            # Each further disk is one more command for the agent, and gets a tenth more time.
            held_limit_s = _HELD_S_MAX + _HELD_S_MAX * (len(images) - 1) // 10
            limit_s = held_limit_s if is_held else _UNHELD_S_MAX
            try:
                async with asyncio.timeout(limit_s):
                    name = await self._request_and_wait(subject, images)
            except TimeoutError:
                problem = f"the storage agent has not taken a snapshot within {limit_s} seconds"
                raise InstanceFailed(SNAPSHOT_LATE if is_held else "snapshot-failed", problem) from None
        was_held_throughout = hold.has_lasted
        if running and has_several_disks and not was_held_throughout:
            raise InstanceFailed("interrupted", "the guest has not stood still for the snapshot of its disks")
        is_clean = not running or (hold.is_frozen and was_held_throughout)
        return name, is_clean

    async def _request_and_wait(self, subject: str, images: Sequence[PoolImage]) -> str:
        """Request a snapshot under a new name, and wait until all images have it.

        No image had that name before, so the snapshot was taken during this call.
        """
        sizes_per_disk = await self._snapshot_sizes(images)
        name = pool_snapshots.next_attempt_name(subject, (used for sizes in sizes_per_disk for used in sizes))
        self._situation.wants_snapshot = name
        self._around.report_soon()
        try:
            # Poll in the order in which the agent usually takes the snapshots, so that few polls follow its last one.
            for image in sorted(images, key=lambda image: image.disk_id):
                while name not in await self._pool_snapshots.listed(image):
                    if _is_withdrawn(subject, self._situation):
                        raise InstanceFailed("interrupted", "the snapshot is no longer wanted")
                    await asyncio.sleep(_POLL_S)  # Ceph announces nothing
        finally:
            self._situation.wants_snapshot = ""
            self._around.report_soon()
        return name

    async def _revert_unless_done(self, spec: messages.InstanceSpec, images: Sequence[PoolImage]) -> None:
        """Revert all disks or none. If the revert was cancelled, only undo what an earlier attempt has done.

        `reverted_at_ms` identifies the request. `revert_to_ms` identifies the target snapshot, and is 0 after a cancel.

        A note in the root image's metadata records the progress. During the revert, it names the snapshot that
        undoes the revert. Afterwards it contains `reverted_at_ms`. So after a failover, no host boots half-reverted
        disks, or repeats a revert after the guest has run. A volume may outlive the root image, so it has its own note
        while it may be half reverted.
        """
        root = images[0]
        done_note = str(spec.reverted_at_ms)
        if (note := await self._pool_snapshots.note(root)) == done_note:
            return
        undo_subject = REVERT + done_note
        # Only a snapshot's name has a subject, so this is empty unless a revert was left unfinished.
        unfinished_subject = pool_snapshots.subject_of(note)
        is_resuming = spec.revert_to_ms and unfinished_subject == undo_subject
        if unfinished_subject and not is_resuming:
            # A boot volume may bring the note from a deleted VM, whose other volumes may have been used since.
            own_ids = {"", *(volume_id for snapshot in spec.snapshots for volume_id in snapshot.volume_ids)}
            await self._undo(note, [image for image in images if image.volume_id in own_ids])
        await self._undo_abandoned(images[1:], resumed=note if is_resuming else "")
        if not spec.revert_to_ms:  # the revert was cancelled
            return
        snapshot = next(snapshot for snapshot in spec.snapshots if snapshot.taken_at_ms == spec.revert_to_ms)
        reverted_images = _images_in(snapshot, images)
        listed = await self._snapshot_sizes(reverted_images)
        if not (target := pool_snapshots.last_attempt_on_all_disks(f"{SNAPSHOT}{spec.revert_to_ms}", listed)):
            raise InstanceFailed("snapshot-failed", "the storage pool does not have the snapshot of every disk")
        # A resumed revert reuses its undo snapshot, because the disks may be half reverted by now.
        if not (undo_snapshot := pool_snapshots.last_attempt_on_all_disks(undo_subject, listed)):
            undo_snapshot, _ = await self._take(undo_subject, reverted_images, running=False)
        for image in reverted_images:
            await self._pool_snapshots.write_note(image, undo_snapshot)
            await self._pool_snapshots.roll_back(image, target)
        await self._pool_snapshots.revert_firmware(spec, root)
        await self._disks.save_firmware()
        for image in reversed(reverted_images):  # the root's note ends the revert, so it comes last
            await self._pool_snapshots.write_note(image, done_note)

    async def _undo_abandoned(self, volumes: Sequence[PoolImage], *, resumed: str = "") -> None:
        """Put back each volume that a revert has left unfinished, unless its undo snapshot is `resumed`."""
        for image in volumes:
            if (name := await self._undo_snapshot_of(image)) and name != resumed:
                await self._undo(name, [image])

    async def _undo_snapshot_of(self, image: PoolImage) -> str:
        """Return the snapshot that undoes an image's unfinished revert. Empty: it has no such revert."""
        note = await self._pool_snapshots.note(image)
        return note if pool_snapshots.subject_of(note) else ""

    async def _undo(self, name: str, images: Sequence[PoolImage]) -> None:
        for image, names in zip(images, await self._snapshot_sizes(images), strict=True):
            if name in names:
                await self._pool_snapshots.write_note(image, name)  # this rollback can be interrupted too
                await self._pool_snapshots.roll_back(image, name)
        for image in reversed(images):
            await self._pool_snapshots.write_note(image, "0")  # no revert is under way


def _is_withdrawn(subject: str, situation: Situation) -> bool:
    """Return whether a newer spec removes the snapshot, cancels the revert or deletes the instance."""
    spec, record = situation.entry, situation.record
    if subject.startswith(BACKUP):  # a command asks for it, not a spec
        return False
    if record is None or spec.changed_at_ms <= record.entry.changed_at_ms:
        return False
    is_deleted = spec.state == messages.INSTANCE_STATE_DELETED
    return is_deleted or subject not in pool_snapshots.pending_snapshot_subjects(spec)


def _images_in(snapshot: messages.InstanceSnapshot, images: Sequence[PoolImage]) -> list[PoolImage]:
    return [image for image in images if image.volume_id in ("", *snapshot.volume_ids)]
