"""Make and verify streamed backups of real disks. See `Chains`.

A chain is a full backup and the incremental backups on top of it. An `order` is the control plane's request for one
backup. Dirty bitmaps track the blocks that have changed since a backup. A backup's manifest lists its files, and
`why_whole` there says why it is a full backup. Dicts of disks are keyed by volume id, which is "" for the root disk.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bettercompute.daemon.instance_settings import LIBVIRT_KVM
from bettercompute.daemon.instances.backups import checkpoints, verification
from bettercompute.daemon.instances.backups.monitors import (
    PREFIX,
    GuestMonitor,
    Monitor,
    Node,
    keep_bitmaps,
    nodes_of,
    storage_daemon,
)
from bettercompute.daemon.instances.backups.pipes import Argv
from bettercompute.daemon.instances.backups.requests import Pace
from bettercompute.daemon.instances.backups.transfer import Transfer
from bettercompute.daemon.instances.disks.file_system import uncompressed_bytes
from bettercompute.daemon.instances.disks.local import FileDisks
from bettercompute.daemon.instances.disks.qcow2 import check_tables, file_bytes_max, qemu_img
from bettercompute.daemon.instances.disks.snapshot_names import check_has_all_snapshots
from bettercompute.daemon.instances.disks.space import Space, size_of
from bettercompute.daemon.instances.folders import COPY_PREFIX, file_errors
from bettercompute.daemon.instances.guest import firmware_state, seed_files
from bettercompute.daemon.instances.libvirt.copies import finish_job, guest_ended, interrupted, is_idle, require_idle
from bettercompute.daemon.instances.libvirt.domain import NAME_PREFIX
from bettercompute.daemon.instances.ports import Progress, Secret
from bettercompute.daemon.instances.programs import ProgramFailed
from bettercompute.daemon.instances.runtime import InstanceFailed, copies_only_stopped, tpm_not_encrypted_error
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.daemon.tasks import run_with_background
from bettercompute.protocol import messages
from bettercompute.vms.backups import snapshots
from bettercompute.vms.backups.backup_chains import SEED, SNAPSHOTS, TPM, UEFI
from bettercompute.vms.guest.kept_devices import KEPT_SEED

__all__ = ["FileChains"]

_NO_BITMAP: Final = "the host does not know what has changed, as after a crash, a restore, a revert or a migration"
NO_SPACE: Final = "the host had no space for the changes"
_NO_TRACKING: Final = "the instance's runtime does not track changes"


class FileChains:
    """Backs up the disks of `FileDisks`. `with_libvirt` is true if bcd's own code implements `libvirt-kvm`."""

    def __init__(self, disks: FileDisks, *, settings: Callable[[], LogsSettings], with_libvirt: bool) -> None:
        self._disks = disks
        self._settings = settings
        self._with_libvirt = with_libvirt
        self._paces: dict[str, Pace] = {}

    async def back_up(
        self,
        entry: messages.InstanceSpec,
        order: messages.BackupOrder,
        *,
        running: bool,
        secret: Secret,
        progress: Progress,
        tracked_ids: Sequence[str] = (),
    ) -> messages.BackupManifest:
        """Store all disks as they are at one moment."""
        uses_libvirt = self._with_libvirt and entry.runtime == LIBVIRT_KVM
        if running and not uses_libvirt:
            raise copies_only_stopped()
        disks = await self._disks.own(entry, running=running)  # the root disk and the volumes
        with file_errors():
            small_files = await asyncio.to_thread(read_non_disk_files, disks[""], entry, order)
        # Only the backup for a cold migration includes snapshots.
        if order.with_snapshots:
            await _check_can_migrate(disks, entry, running=running)
        backup = _Backup(
            manifest=messages.BackupManifest(order=order, why_whole=order.why_whole, compressed=True, quiesced=True),
            tracked=[PREFIX + backup_id for backup_id in tracked_ids],
            volume_ids=list(disks),
            disks=list(disks.values()),
            small_files=small_files,
            transfer=self.transfer(order.plan, order.bits_per_second, secret, progress),
            space=self._disks.space,
            progress=progress,
        )
        if running:
            work = backup.of_running()
        elif uses_libvirt:
            work = backup.of_stopped()
        else:
            work = backup.of_untracked()
        with file_errors():
            # `give_way` fails the backup if guests need the space that its temporary copies take.
            await run_with_background(work, self._disks.space.give_way(lambda: backup.copies))
        return backup.manifest

    async def verify(
        self, payload: messages.InstanceVerifyPayload, *, secret: Secret, progress: Progress
    ) -> messages.InstanceVerifyResult:
        """Restore each disk of a backup into scratch space. Without enough free space, only read the backup."""
        transfer = self.transfer(payload.plan, payload.bits_per_second, secret, progress)
        return await verification.verify(self._disks, transfer, payload.backup_id)

    def transfer(self, plan: str, bits_per_second: int, secret: Secret, progress: Progress) -> Transfer:
        """Return a transfer that shares its bandwidth with the other transfers of the same backup plan."""
        pace = self._paces.setdefault(plan, Pace())
        pace.bits_per_second = bits_per_second
        return Transfer(secret, self._settings(), pace=pace, progress=progress)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Backup:
    """One backup in progress. The caller of `back_up` ends the libvirt job and removes the temporary copies."""

    manifest: messages.BackupManifest
    tracked: Sequence[str]
    """The bitmaps to keep, because the next incremental backups to other backup storages need them."""
    volume_ids: Sequence[str]
    disks: Sequence[Path]
    small_files: Mapping[str, bytes]
    transfer: Transfer
    space: Space
    progress: Progress

    @property
    def copies(self) -> list[Path]:
        """Return a file beside each disk, for its changes or for the blocks that its guest overwrites meanwhile."""
        name = f"{COPY_PREFIX}{self.manifest.order.backup_id}"
        return [disk.with_name(f"{name}-{number}.qcow2") for number, disk in enumerate(self.disks)]

    async def of_running(self) -> None:
        """Back up a running guest with a libvirt job. See `checkpoints` for push and pull.

        An incremental backup is pushed into `copies`, which are then uploaded. A full backup is pulled straight into
        the upload, unless QEMU is too old for that: then it is pushed too.
        """
        manifest = self.manifest
        domain = NAME_PREFIX + self.disks[0].parent.name  # the disks' folder is named after the allocation
        sources: Sequence[Path | Argv] = self.copies
        with guest_ended():  # reports a guest that has stopped as such, not as a failed copy
            await require_idle(domain)
            monitor = GuestMonitor(domain)
            nodes = await nodes_of(monitor, self.disks)
            async with self._plan_incremental(monitor, nodes):  # it sets `manifest.incremental`
                if manifest.incremental:
                    await self._push(domain, parent=self._parent_bitmap)
                elif await checkpoints.survives_pull(monitor):
                    manifest.quiesced, sources = await checkpoints.begin_pull(
                        self.disks, self.copies, checkpoint=self._checkpoint
                    )
                else:
                    async with self._reserve_for_full_copies():
                        await self._push(domain, parent="")
        try:
            await self._upload(sources)
        except ProgramFailed:
            is_pull = not isinstance(sources[0], Path)  # only then are the sources commands
            if is_pull and await is_idle(domain):  # the libvirt job is gone, so the guest has stopped
                raise interrupted() from None
            raise

    async def of_stopped(self) -> None:
        """Copy the changes if the backup is incremental, upload, and then add the bitmaps for the next backup."""
        async with storage_daemon(self.disks) as daemon:
            nodes = await nodes_of(daemon, self.disks)
            async with self._plan_incremental(daemon, nodes):
                if self.manifest.incremental:
                    for node, disk, copy in zip(nodes, self.disks, self.copies, strict=True):
                        # With a backing file, QEMU records zeros and does not leave them out.
                        backing = ("-u", "-F", "qcow2", "-b", disk.name)
                        copy.touch(0o600)
                        await qemu_img("create", "-f", "qcow2", *backing, copy, str(size_of(disk)))
                        await daemon.copy_changes(node, bitmap=self._parent_bitmap, target=copy)
            nodes = await nodes_of(daemon, self.disks)  # with the bitmaps that are left
        if self.manifest.incremental:
            await self._upload(self.copies)
        elif self.manifest.order.with_snapshots:  # the snapshots are inside the qcow2 files
            await self._upload(self.disks)
        else:
            sources = [
                await _full_backup_source(disk, has_extras=bool(node.snapshots or node.bitmaps))
                for disk, node in zip(self.disks, nodes, strict=True)
            ]
            await self._upload(sources)
        is_for_migration = not self.manifest.order.image
        if not is_for_migration:  # a migration needs no bitmap, because its source disks are deleted
            async with storage_daemon(self.disks) as daemon:
                for node in await nodes_of(daemon, self.disks):
                    bitmap = {"node": node.name, "name": self._checkpoint, "persistent": True}
                    await daemon.ask("block-dirty-bitmap-add", bitmap)

    async def of_untracked(self) -> None:
        """Make a full backup, because runtimes other than libvirt write to the disks without updating the bitmaps."""
        self.manifest.why_whole = self.manifest.why_whole or _NO_TRACKING
        await self._upload([await _full_backup_source(disk, has_extras=False) for disk in self.disks])

    @property
    def _parent_bitmap(self) -> str:
        return PREFIX + self.manifest.order.parent_id

    @property
    def _checkpoint(self) -> str:
        """The name of the bitmap that tracks the changes after this backup."""
        return PREFIX + self.manifest.order.backup_id

    async def _push(self, domain: str, *, parent: str) -> None:
        self.manifest.quiesced = await checkpoints.begin_push(
            self.disks, self.copies, parent=parent, checkpoint=self._checkpoint
        )
        await finish_job(domain, lambda percent: self.progress("copying the disks", percent))

    @contextlib.asynccontextmanager
    async def _reserve_for_full_copies(self) -> AsyncIterator[None]:
        async with contextlib.AsyncExitStack() as stack:
            try:
                await stack.enter_async_context(self.space.borrow_for_disk_copy(sum(map(_used_bytes, self.disks))))
            except InstanceFailed as failure:
                fix = "or stop the instance, because only QEMU 9 streams a running guest without a copy"
                raise InstanceFailed(failure.reason, f"{failure.message}, {fix}") from None
            yield

    @contextlib.asynccontextmanager
    async def _plan_incremental(self, monitor: Monitor, nodes: Sequence[Node]) -> AsyncIterator[None]:
        """Decide whether the backup is incremental, reserve space for the changes, and remove unneeded bitmaps.

        An incremental backup keeps its parent's bitmap, so that it can be repeated if its result is lost.
        """
        manifest = self.manifest
        changed_bytes_per_disk = [node.bitmaps.get(self._parent_bitmap) for node in nodes]
        lacks_usable_bitmap = None in changed_bytes_per_disk
        async with contextlib.AsyncExitStack() as stack:
            if manifest.order.parent_id and lacks_usable_bitmap:
                manifest.why_whole = _NO_BITMAP
            elif manifest.order.parent_id:
                changed_bytes = sum(filter(None, changed_bytes_per_disk))
                try:
                    await stack.enter_async_context(self.space.borrow(file_bytes_max(changed_bytes)))
                    manifest.incremental = True
                except InstanceFailed:
                    manifest.why_whole = NO_SPACE
            await keep_bitmaps(
                monitor, nodes, only=self._parent_bitmap if manifest.incremental else "", also=self.tracked
            )
            yield

    async def _upload(self, sources: Sequence[Path | Argv]) -> None:
        """Store qcow2 files, or the raw disks that programs print."""
        manifest, transfer = self.manifest, self.transfer
        for volume_id, disk, source in zip(self.volume_ids, self.disks, sources, strict=True):
            disk_bytes, used_bytes = size_of(disk) or 0, _used_bytes(disk)
            if manifest.order.with_snapshots:  # the snapshots are stored too, so the disk's size is no cap
                used_bytes = uncompressed_bytes(disk)
            file = messages.BackupFile(volume_id=volume_id, format="raw", disk_bytes=disk_bytes, used_bytes=used_bytes)
            if isinstance(source, Path):
                file.format, file.unpacked_bytes = "qcow2", source.stat().st_size
            with source.open("rb") if isinstance(source, Path) else contextlib.nullcontext(source) as opened:
                await transfer.upload(manifest, file, opened)
        for kind, content in self.small_files.items():
            if content:
                await transfer.write(manifest, messages.BackupFile(format=kind, unpacked_bytes=len(content)), content)


def read_non_disk_files(root: Path, spec: messages.InstanceSpec, order: messages.BackupOrder) -> dict[str, bytes]:
    """Return the files stored after the disks, by format. They are read just before the disks are captured."""
    # `kept_guest` describes the guest's devices and platform where they differ from the defaults.
    guest = order.kept_guest
    local_snapshots = snapshots.list_local_snapshots(spec) if order.with_snapshots else []
    has_tpm = spec.tpm or guest.platform.tpm or any(snapshot.tpm for snapshot in local_snapshots)
    is_encrypted = bool(order.recovery_key)
    if has_tpm and not is_encrypted:
        raise tpm_not_encrypted_error()
    return {
        # KEPT_SEED: an imported guest still uses its former cloud-init drive.
        SEED: seed_files.read_packed_files(root) if guest.devices.seed == KEPT_SEED else b"",
        UEFI: firmware_state.variables_of(root, spec),
        TPM: firmware_state.tpm_of(root) if guest.platform.tpm else b"",
        SNAPSHOTS: firmware_state.pack_snapshots(root, local_snapshots) if order.with_snapshots else b"",
    }


async def _check_can_migrate(disks: Mapping[str, Path], spec: messages.InstanceSpec, *, running: bool) -> None:
    """Check before the upload for the problems that the destination host would find after it."""
    if running:
        raise copies_only_stopped()
    for volume_id, disk in disks.items():
        await check_has_all_snapshots(disk, spec, volume_id)
        try:
            await check_tables(disk)
        except InstanceFailed as failure:
            if failure.reason != "image-unreadable":
                raise
            problem = "a disk's file is damaged, so it cannot be copied with its snapshots"
            raise InstanceFailed("snapshot-failed", f"{problem}: migrate the VM with --drop-snapshots") from None


def _used_bytes(disk: Path) -> int:
    """Return a disk's used bytes, capped by its size, which a file with snapshots may exceed."""
    return min(uncompressed_bytes(disk), file_bytes_max(size_of(disk) or 0))


async def _full_backup_source(disk: Path, *, has_extras: bool) -> Path | Argv:
    """Return the source for a stopped disk's full backup: its file, or a command that prints it raw.

    The file is faster, because its holes are not read. It is used if it has no snapshots or bitmaps (`has_extras`).
    """
    if not has_extras and disk.stat().st_size <= file_bytes_max(size_of(disk) or 0):  # noqa: ASYNC240 - it is quick
        with contextlib.suppress(InstanceFailed):
            await check_tables(disk)
            return disk
    # nbdcopy starts the server that stands between the brackets, and writes its disk to stdout.
    return ("nbdcopy", "--", "[", "qemu-nbd", "--read-only", "--format=qcow2", disk, "]", "-")
