"""Snapshots within the qcow2 files of an instance, without its memory. See `DiskSnapshots`."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path

from bettercompute.daemon.instances.backups.freezing import frozen
from bettercompute.daemon.instances.backups.monitors import PREFIX, GuestMonitor, nodes_of, storage_daemon
from bettercompute.daemon.instances.disks import FileDisks
from bettercompute.daemon.instances.domain import NAME_PREFIX
from bettercompute.daemon.instances.programs import ProgramFailed
from bettercompute.daemon.instances.qcow2 import drop_bitmaps, qemu_img, without_backing
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.protocol import messages

__all__ = ["InternalSnapshots"]


class InternalSnapshots:
    """Takes and removes them through QEMU's monitor, because libvirt refuses both for a running guest."""

    def __init__(self, disks: FileDisks) -> None:
        self._disks = disks

    async def settle(self, entry: messages.InstanceSpec, *, running: bool) -> None:
        """Revert the disks, and remove and take snapshots, as far as the entry asks for that."""
        if not (disks := await self._disks.own(entry, running=running, missing_ok=True)):
            return
        try:
            if entry.revert_to_ms and not running:
                await self._revert(entry, disks)
            await _follow(entry, disks, running=running)
        except ProgramFailed as failure:
            cure = "it is tried again, until `instances snapshot --remove` gives the snapshot up"
            raise InstanceFailed("snapshot-failed", f"{failure.message}: {cure}") from None

    async def _revert(self, entry: messages.InstanceSpec, disks: Mapping[str, Path]) -> None:
        """It begins again with the first disk after a crash, and the guest boots only when it has returned."""
        snapshot = next(one for one in entry.snapshots if one.taken_at_ms == entry.revert_to_ms)
        paths = [path for volume_id, path in disks.items() if volume_id in ("", *snapshot.volume_ids)]
        await self._disks.keep_if_guarded(paths)
        for path in paths:
            await drop_bitmaps(path)
            await qemu_img("snapshot", "-a", _name(snapshot), without_backing(path))


async def _follow(entry: messages.InstanceSpec, disks: Mapping[str, Path], *, running: bool) -> None:
    paths = list(disks.values())
    guest = contextlib.nullcontext(GuestMonitor(NAME_PREFIX + entry.allocation_id))
    async with guest if running else storage_daemon(paths) as monitor:
        nodes = dict(zip(disks, await nodes_of(monitor, paths), strict=True))
        for snapshot in entry.snapshots:
            name = _name(snapshot)
            own = [node for volume_id, node in nodes.items() if volume_id in ("", *snapshot.volume_ids)]
            if snapshot.deleted:
                for node in own:
                    if name in node.snapshots:
                        await monitor.ask("blockdev-snapshot-delete-internal-sync", {"device": node.name, "name": name})
            elif not snapshot.taken and (lacking := [node for node in own if name not in node.snapshots]):
                kind = "blockdev-snapshot-internal-sync"
                actions = [{"type": kind, "data": {"device": node.name, "name": name}} for node in lacking]
                async with frozen(paths[0].parent) if running else contextlib.nullcontext():
                    await monitor.ask("transaction", {"actions": actions})


def _name(snapshot: messages.InstanceSnapshot) -> str:
    return f"{PREFIX}{snapshot.taken_at_ms}"
