"""Snapshots within the qcow2 files of an instance, without its memory. See `DiskSnapshots`.

The instance's UEFI variables and TPM state are copied to separate files for each snapshot. Dicts of disks are keyed by
volume id. The root disk comes first, and has the id "".
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from pathlib import Path

from bettercompute.daemon.instances.backups.freezing import frozen
from bettercompute.daemon.instances.backups.monitors import PREFIX, GuestMonitor, nodes_of, storage_daemon
from bettercompute.daemon.instances.disks.local import FileDisks
from bettercompute.daemon.instances.disks.qcow2 import drop_bitmaps, qemu_img, without_backing
from bettercompute.daemon.instances.disks.snapshot_names import name_of, read_snapshot_names
from bettercompute.daemon.instances.folders import file_errors
from bettercompute.daemon.instances.guest import firmware_state
from bettercompute.daemon.instances.libvirt.domain import NAME_PREFIX
from bettercompute.daemon.instances.programs import ProgramFailed
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.protocol import messages

__all__ = ["InternalSnapshots"]

# The name prefix of the undo snapshot, which keeps the previous state until a revert has changed all disks.
_UNDO = f"{PREFIX}before-revert-"


class InternalSnapshots:
    """Takes and removes snapshots through QEMU's monitor, because libvirt refuses both for a running guest."""

    def __init__(self, disks: FileDisks) -> None:
        self._disks = disks

    async def settle(self, entry: messages.InstanceSpec, *, running: bool) -> None:
        """Revert the disks, and remove and take snapshots, as the spec requires."""
        if not (disks := await self._disks.own(entry, running=running, missing_ok=True)):
            return
        try:
            # `revert_to_ms` identifies the snapshot to revert to, and `reverted_at_ms` is when that was requested. If
            # only the latter is set, the revert was cancelled, so whatever it has changed is undone.
            if entry.revert_to_ms and not running:
                await self._revert(entry, disks)
            elif entry.reverted_at_ms and not running:
                await _undo_revert(entry, list(disks.values()))
            await _take_and_remove_snapshots(entry, disks, running=running)
        except InstanceFailed as failure:
            # Any failure during a revert, and any error from QEMU, gets the advice on how to stop the retries.
            if not (entry.revert_to_ms or isinstance(failure, ProgramFailed)):
                raise
            cancel_command = "revert --cancel" if entry.revert_to_ms else "snapshot --remove"
            fix = f"it is tried again, until `instances {cancel_command}` gives it up"
            raise InstanceFailed("snapshot-failed", f"{failure.message}: {fix}") from None

    async def _revert(self, spec: messages.InstanceSpec, disks: Mapping[str, Path]) -> None:
        """Revert all disks or none. After a crash the revert starts over. The guest boots only once it is done."""
        snapshot = next(snapshot for snapshot in spec.snapshots if snapshot.taken_at_ms == spec.revert_to_ms)
        paths = [path for volume_id, path in disks.items() if volume_id in ("", *snapshot.volume_ids)]
        with file_errors():
            firmware = await asyncio.to_thread(firmware_state.prepare_revert, paths[0], snapshot.taken_at_ms)
        # A revert destroys the present state. If the host must retain deleted disks, copy that state to its trash.
        await self._disks.keep_if_guarded([*paths, *firmware_state.files_of(paths[0])])
        undo = f"{_UNDO}{spec.reverted_at_ms}"
        # A single disk reverts in one step, and needs no undo snapshot.
        # The root disk gets the undo snapshot last and loses it first. So if the root disk has it, all disks have it.
        if len(paths) > 1 and undo not in await read_snapshot_names(paths[0]):
            await _remove_undo(paths)
            for path in reversed(paths):
                await qemu_img("snapshot", "-c", undo, without_backing(path))
        try:
            for path in paths:
                await _apply(name_of(snapshot), path)
            with file_errors():
                await asyncio.to_thread(firmware_state.finish_revert, firmware)
        except InstanceFailed:
            await _undo_revert(spec, paths)
            raise
        await _remove_undo(paths)


async def _undo_revert(spec: messages.InstanceSpec, paths: Sequence[Path]) -> None:
    """Put back the disks that an unfinished revert has changed. The root disk is the first."""
    undo = f"{_UNDO}{spec.reverted_at_ms}"
    if undo in await read_snapshot_names(paths[0]):
        for path in paths:
            if undo in await read_snapshot_names(path):
                await _apply(undo, path)
    await _remove_undo(paths)


async def _remove_undo(paths: Sequence[Path]) -> None:
    for path in paths:
        for name in await read_snapshot_names(path):
            if name.startswith(_UNDO):
                await qemu_img("snapshot", "-d", name, without_backing(path))


async def _apply(name: str, path: Path) -> None:
    """Revert a disk to a snapshot. Its dirty bitmaps are dropped, so its next backup is a full one."""
    await drop_bitmaps(path)
    await qemu_img("snapshot", "-a", name, without_backing(path))


async def _take_and_remove_snapshots(spec: messages.InstanceSpec, disks: Mapping[str, Path], *, running: bool) -> None:
    paths = list(disks.values())
    guest_monitor = contextlib.nullcontext(GuestMonitor(NAME_PREFIX + spec.allocation_id))
    async with guest_monitor if running else storage_daemon(paths) as monitor:
        block_nodes = dict(zip(disks, await nodes_of(monitor, paths), strict=True))
        for snapshot in spec.snapshots:
            name = name_of(snapshot)
            included = [node for volume_id, node in block_nodes.items() if volume_id in ("", *snapshot.volume_ids)]
            if snapshot.deleted:
                for node in included:
                    if name in node.snapshots:
                        # This pauses a running guest while QEMU frees the snapshot's clusters in the file. The option
                        # `pass-discard-snapshot=off` would avoid the pause, but the host would never regain the space.
                        await monitor.ask("blockdev-snapshot-delete-internal-sync", {"device": node.name, "name": name})
                with file_errors():
                    await asyncio.to_thread(firmware_state.remove_snapshot, paths[0], snapshot.taken_at_ms)
            # `taken`: the host has already confirmed this snapshot.
            elif not snapshot.taken and (missing := [node for node in included if name not in node.snapshots]):
                kind = "blockdev-snapshot-internal-sync"
                actions = [{"type": kind, "data": {"device": node.name, "name": name}} for node in missing]
                async with frozen(paths[0].parent) if running else contextlib.nullcontext():
                    with file_errors():  # first, so that a snapshot of the disks never lacks its firmware files
                        await asyncio.to_thread(firmware_state.take_snapshot, paths[0], snapshot.taken_at_ms)
                    await monitor.ask("transaction", {"actions": actions})
