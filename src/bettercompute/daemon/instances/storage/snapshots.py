"""The snapshots of images in a real cluster, and backups from them. See docs/internals/backup-format.md.

`entry` is an instance's spec. The *note* is a text in the root image's metadata that records the progress of a revert.
The *firmware files* hold the guest's UEFI variables and TPM state.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from bettercompute.daemon.instances.backups.file_chains import NO_SPACE, FileChains, read_non_disk_files
from bettercompute.daemon.instances.backups.freezing import frozen, paused
from bettercompute.daemon.instances.backups.transfer import Transfer
from bettercompute.daemon.instances.disks.local import FileDisks
from bettercompute.daemon.instances.disks.qcow2 import file_bytes_max, qemu_img
from bettercompute.daemon.instances.folders import COPY_PREFIX, disk_full, file_errors, folder_of
from bettercompute.daemon.instances.guest import firmware_state
from bettercompute.daemon.instances.ports import Progress, Secret
from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.daemon.instances.runtime import InstanceFailed, PoolImage
from bettercompute.daemon.instances.storage.ceph import DIES_WITH_BCD, Access, translate_program_failure
from bettercompute.daemon.instances.storage.disks import CephDisks
from bettercompute.daemon.instances.storage.pool_snapshot_ports import PoolBackupSource, QuiesceState
from bettercompute.daemon.tasks import run_with_background
from bettercompute.protocol import messages

__all__: list[str] = []

_REVERT_NOTE_KEY: Final = "bettercompute.revert"
_QCOW2_CLUSTER_BYTES: Final = 64 << 10
_RBD_OBJECT_BYTES: Final = 4 << 20
_WHOLE_IMAGE_TIMEOUT_S: Final = 12 * 3600


@dataclass(frozen=True, slots=True, kw_only=True)
class _Disk:
    """An image in a backup."""

    image: PoolImage
    size_bytes: int
    extents: Sequence[range]
    """What has changed since the parent, or all data of a full backup."""


class CephSnapshots:
    """Implements `PoolSnapshots` with Ceph's programs."""

    def __init__(self, disks: CephDisks, files: FileDisks, chains: FileChains) -> None:
        self._disks = disks
        self._files = files
        self._chains = chains

    async def listed(self, image: PoolImage) -> Mapping[str, int]:
        """Return the size of each snapshot by its name."""
        found = json.loads(await self._rbd(image, "snap", "ls", "--format=json", image.name))
        return {snapshot["name"]: snapshot["size"] for snapshot in found}

    @contextlib.asynccontextmanager
    async def hold(self, allocation_id: str, *, may_pause: bool) -> AsyncIterator[QuiesceState]:
        """Freeze the guest if its agent answers, and else pause it if that is allowed."""
        folder = folder_of(self._files.folder, allocation_id)
        async with contextlib.AsyncExitStack() as stack:
            outcome = await stack.enter_async_context(frozen(folder))
            hold = QuiesceState(is_frozen=outcome.has_begun, is_paused=may_pause and not outcome.has_begun)
            if hold.is_paused:
                outcome = await stack.enter_async_context(paused(folder))
            yield hold
        # Only now is it known whether the guest stayed frozen or paused for the whole block.
        hold.has_lasted = outcome.has_held

    async def roll_back(self, image: PoolImage, name: str) -> None:
        """Roll an image back to a snapshot. Ceph also restores the snapshot's size, so grow the image again."""
        await self._rbd(
            image, "snap", "rollback", "--no-progress", f"{image.name}@{name}", timeout_s=_WHOLE_IMAGE_TIMEOUT_S
        )
        await self._disks.ensure_size(image)

    async def note(self, root: PoolImage) -> str:
        """Return the note from the image's metadata. Empty: there is none."""
        found = json.loads(await self._rbd(root, "image-meta", "list", "--format=json", root.name) or "{}")
        return str(found.get(_REVERT_NOTE_KEY, ""))

    async def write_note(self, root: PoolImage, text: str) -> None:
        """Write the note into the image's metadata."""
        await self._rbd(root, "image-meta", "set", root.name, _REVERT_NOTE_KEY, text)

    async def load_firmware(self, entry: messages.InstanceSpec, root: PoolImage) -> None:
        """Fetch the firmware's files."""
        await self._disks.load_firmware(entry, root)

    async def keep_firmware(self, entry: messages.InstanceSpec, root: PoolImage, taken_at_ms: int) -> None:
        """Copy the firmware's files for a snapshot."""
        with file_errors():
            await asyncio.to_thread(firmware_state.take_snapshot, self._disks.path_of(entry, root), taken_at_ms)

    async def drop_firmware(self, entry: messages.InstanceSpec, root: PoolImage, taken_at_ms: int) -> None:
        """Remove a snapshot's copies of the firmware's files."""
        with file_errors():
            await asyncio.to_thread(firmware_state.remove_snapshot, self._disks.path_of(entry, root), taken_at_ms)

    async def revert_firmware(self, entry: messages.InstanceSpec, root: PoolImage) -> None:
        """Restore a snapshot's firmware files. If approvers guard the host's trash, copy the old files there first."""
        path = self._disks.path_of(entry, root)
        with file_errors():
            copies = await asyncio.to_thread(firmware_state.prepare_revert, path, entry.revert_to_ms)
            await self._files.keep_if_guarded(firmware_state.files_of(path))
            await asyncio.to_thread(firmware_state.finish_revert, copies)
            # Apply a request for a new TPM now. The next boot could not tell whether it came before the revert.
            await asyncio.to_thread(self._files.follow_firmware, path, entry)

    async def back_up(
        self,
        entry: messages.InstanceSpec,
        manifest: messages.BackupManifest,
        source: PoolBackupSource,
        *,
        secret: Secret,
        progress: Progress,
    ) -> None:
        """Stream a full backup straight from Ceph. An incremental one passes through a local file, disk by disk."""
        order = manifest.order
        # The root disk is in Ceph. Its local path only names the instance's other files, such as the firmware's.
        root = self._disks.path_of(entry, source.images[0])
        transfer = self._chains.transfer(order.plan, order.bits_per_second, secret, progress)
        scratch = root.with_name(f"{COPY_PREFIX}{order.backup_id}.qcow2")
        manifest.compressed = True
        with file_errors():
            small_files = await asyncio.to_thread(read_non_disk_files, root, entry, order)
            await progress("finding the data", None)
            disks = [await self._measure(image, source) for image in source.images]
            async with contextlib.AsyncExitStack() as stack:
                if manifest.incremental:
                    # The local file holds one disk's changes at a time. Without space for it, make a full backup.
                    largest_change_bytes = max(sum(map(len, disk.extents)) for disk in disks)
                    try:
                        await stack.enter_async_context(self._files.space.borrow(file_bytes_max(largest_change_bytes)))
                    except InstanceFailed:
                        manifest.incremental, manifest.why_whole = False, NO_SPACE
                        full_source = replace(source, parent="")
                        disks = [await self._measure(image, full_source) for image in source.images]
                for disk in disks:
                    async with self._disks.ceph.opened(disk.image) as access:
                        work = _upload(transfer, manifest, disk, access, snapshot=source.snapshot, copy=scratch)
                        # `give_way` aborts the upload if guests need the space that the local file takes.
                        await run_with_background(work, self._files.space.give_way(lambda: [scratch]))
        for kind, content in small_files.items():
            if content:
                await transfer.write(manifest, messages.BackupFile(format=kind, unpacked_bytes=len(content)), content)

    async def _measure(self, image: PoolImage, source: PoolBackupSource) -> _Disk:
        """Return an image's size and the extents to back up: its changes since the parent, or else all its data."""
        size_bytes = (await self.listed(image))[source.snapshot]
        since = [f"--from-snap={source.parent}"] if source.parent else []
        snapshot = f"{image.name}@{source.snapshot}"
        found = await self._rbd(image, "diff", "--format=json", *since, snapshot, timeout_s=_WHOLE_IMAGE_TIMEOUT_S)
        extents = await asyncio.to_thread(lambda: align_to_qcow2_clusters(json.loads(found), size_bytes=size_bytes))
        return _Disk(image=image, size_bytes=size_bytes, extents=extents)

    async def _rbd(self, image: PoolImage, *arguments: str, timeout_s: float = 30) -> str:
        async with self._disks.ceph.opened(image) as access:
            with translate_program_failure():
                return await access.run("rbd", *arguments, timeout_s=timeout_s)


def align_to_qcow2_clusters(extents: Iterable[Mapping[str, int]], *, size_bytes: int) -> list[range]:
    """Widen the extents from `rbd diff`, also discarded ones, to whole qcow2 clusters, sorted and without overlap."""
    found: list[range] = []
    for start, end in sorted((extent["offset"], extent["offset"] + extent["length"]) for extent in extents):
        rounded_down = start - start % _QCOW2_CLUSTER_BYTES
        rounded_up = end + -end % _QCOW2_CLUSTER_BYTES
        first = max(rounded_down, found[-1].stop if found else 0)
        stop = min(rounded_up, size_bytes)
        if first < stop:
            found.append(range(first, stop))
    return found


async def _upload(
    transfer: Transfer, manifest: messages.BackupManifest, disk: _Disk, access: Access, *, snapshot: str, copy: Path
) -> None:
    """Upload one disk: the whole snapshot, or for an incremental backup its changes by way of the local file `copy`."""
    # A restore reserves `used_bytes` of space. An incremental backup gives the disk's size as an upper bound, because
    # the exact number would take another scan of the whole image.
    used_bytes = disk.size_bytes if manifest.incremental else sum(map(len, disk.extents))
    file = messages.BackupFile(
        volume_id=disk.image.volume_id, format="raw", disk_bytes=disk.size_bytes, used_bytes=used_bytes
    )
    if not manifest.incremental:
        export = ("rbd", *access.arguments, "export", "--no-progress", f"{disk.image.name}@{snapshot}", "-")
        await transfer.upload(manifest, file, export)
        return
    await _copy_changes(disk, access, snapshot=snapshot, target=copy)
    file.format, file.unpacked_bytes = "qcow2", copy.stat().st_size  # noqa: ASYNC240 - it is quick
    with copy.open("rb") as opened:
        await transfer.upload(manifest, file, opened)
    await asyncio.to_thread(copy.unlink)


async def _copy_changes(disk: _Disk, access: Access, *, snapshot: str, target: Path) -> None:
    """Make a qcow2 file with exactly the changed clusters.

    The snapshot is the file's backing image. With `--copy-on-read`, reading a cluster copies it into the file.
    """
    target.touch(0o600)  # noqa: ASYNC240 - it is quick
    await qemu_img("create", "-f", "qcow2", f"-ocluster_size={_QCOW2_CLUSTER_BYTES}", target, str(disk.size_bytes))
    backing = {"driver": "raw", "file": access.qemu_options | {"snapshot": snapshot}}
    node = {"driver": "qcow2", "file": {"driver": "file", "filename": str(target)}, "backing": backing}
    # Unlike `aio_read`, a `read` that fails shows in the exit status.
    reads = "".join(
        f"read -q {start} {min(_RBD_OBJECT_BYTES, extent.stop - start)}\n"
        for extent in disk.extents
        for start in range(extent.start, extent.stop, _RBD_OBJECT_BYTES)
    )
    with translate_program_failure():
        try:
            program = (*DIES_WITH_BCD, "qemu-io", "--copy-on-read", "--cache=writeback", f"json:{json.dumps(node)}")
            await run_program(*program, stdin=f"{reads}flush\n".encode(), timeout_s=_WHOLE_IMAGE_TIMEOUT_S)
        except ProgramFailed as failure:
            if failure.is_disk_full:
                raise disk_full() from None
            raise
