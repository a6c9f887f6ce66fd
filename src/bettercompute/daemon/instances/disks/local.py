"""The disks of guests as qcow2 files in the folders of their allocations.

A disk gets its name only when it is complete, and its name says all that must be remembered about it: `root-N` was
made when the spec's `rebuilds` was N. That number rises each time the root disk is to be recreated, by a rebuild or a
restore. So there is no record that a crash could leave at odds with the files. A restore makes the
volumes first, as `volume-ID.for-root-N`, and they replace the old ones only when `root-N` is there too.
`root-N.erased` marks a disk that was erased to free space for the restore of its own backup.

An allocation is one placement of an instance on a host. A pooled disk lives in a Ceph pool instead of a file here. A
`Seed` is the data for cloud-init. A streamed backup is stored in parts and may be incremental, and
`backup_chains.id_in(url)` is empty for any other source. A plain copy is a backup of one disk as one file.

`Space` reserves disk space: `claim` for a disk, `borrow` for a temporary file, and `take` without any check. `expect`
only evicts files for a disk that grows.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import hashlib
import os
import re
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path

from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances.backups import restoring
from bettercompute.daemon.instances.backups.transfer import Chain, Transfer
from bettercompute.daemon.instances.checks import is_backup, starts_with_empty_disk
from bettercompute.daemon.instances.disks import reflinks
from bettercompute.daemon.instances.disks.disk_usage import DiskUsage
from bettercompute.daemon.instances.disks.image_disks import ImageDisks, check_image_and_get_format, download_bytes_max
from bettercompute.daemon.instances.disks.qcow2 import (
    check_tables,
    checked_header,
    drop_bitmaps,
    file_bytes_max,
    qemu_img,
    resize,
    without_backing,
)
from bettercompute.daemon.instances.disks.snapshot_names import check_has_all_snapshots
from bettercompute.daemon.instances.disks.space import Space, size_of
from bettercompute.daemon.instances.disks.trash import Trash
from bettercompute.daemon.instances.folders import (
    COPY_PREFIX,
    checked_id,
    file_errors,
    folder_of,
    make_folder,
    move,
    partial_file,
)
from bettercompute.daemon.instances.guest import firmware_state, seed_files, tpm_state, uefi_variables
from bettercompute.daemon.instances.guest.cloudbase_init import erase_passwords
from bettercompute.daemon.instances.images.cache import ImageCache
from bettercompute.daemon.instances.images.downloads import download
from bettercompute.daemon.instances.images.iso_files import IsoFiles
from bettercompute.daemon.instances.ports import Copy, Secret, Seed
from bettercompute.daemon.instances.programs import run_program
from bettercompute.daemon.instances.runtime import (
    Disk,
    InstanceFailed,
    NoRoomBeside,
    no_such_disk,
    tpm_not_encrypted_error,
)
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.daemon.tasks import run_with_background
from bettercompute.pki.durable_files import LocalFiles, remove_folder_with_files, replace_file
from bettercompute.protocol import messages
from bettercompute.system import SystemClock
from bettercompute.vms.backups import backup_chains
from bettercompute.world import Clock

__all__ = ["FileDisks", "checked_header", "convert_to_raw"]

_ROOT = re.compile(r"root-([0-9]+)\.qcow2")
_ERASED = re.compile(r"root-([0-9]+)\.erased")
_BACKUP_PREFIX = "backup-"
_GUARDED_COPY_TIMEOUT_S = 24 * 3600
# The longest serial number of a virtio disk.
_SERIAL_CHARS = 20

_DiskToMake = tuple[messages.InstanceImage, Path, int | None]
"""A source, the disk that is made from it, and that disk's size. The size is None for the rescue disk."""


class FileDisks:
    """Implements `ports.Disks` with the images, disks and trash below `[instances] folder`.

    `downloads` returns the settings that limit which addresses downloads may reach. `is_thin` says whether the host
    overcommits its disk space.

    While `keeps_trash` is true, the trash is guarded: no disk is evicted from it before its retention ends.
    """

    def __init__(
        self,
        settings: InstancesSettings,
        *,
        downloads: Callable[[], LogsSettings],
        keeps_trash: Callable[[], bool],
        clock: Clock | None = None,
        is_thin: Callable[[], bool] = lambda: False,
    ) -> None:
        clock = clock or SystemClock()
        self._settings = settings
        self._downloads = downloads
        self._keeps_trash = keeps_trash
        self._trash = Trash(settings.folder, clock)
        self._images = ImageCache(settings.folder, downloads=downloads, make_room=self._make_room, clock=clock)
        self.folder = settings.folder
        self.space = Space(
            settings.folder, images=self._images, trash=self._trash, keeps_trash=keeps_trash, is_thin=is_thin
        )
        self._image_disks = ImageDisks(self._images, self.space)
        self.isos = IsoFiles(settings.folder, self._images, self.space)

    async def rebuilds_of(self, allocation_id: str) -> int | None:
        """Return the number N of the newest root disk. None: there is no root disk."""
        with file_errors():
            folder = self._folder(allocation_id)
            return max([*_root_disks(folder), *_erased_marks(folder)], default=None)

    def attached(self, entry: messages.InstanceSpec) -> tuple[Disk, ...]:
        """Return the rescue disk if there is one, the root disk, the volumes and cloud-init's disk."""
        folder = self._folder(entry.allocation_id)
        with file_errors():
            disks = [Disk(path=_root_disk(folder, entry), format="qcow2", serial="root")]
        disks += [
            Disk(
                path=_volume_path(folder, volume),
                format="qcow2",
                serial=volume.volume_id[-_SERIAL_CHARS:],
                read_only=volume.read_only,
            )
            for volume in entry.volumes
            if not volume.deleted
        ]
        return self.around(entry, disks)

    def around(self, entry: messages.InstanceSpec, disks: Sequence[Disk]) -> tuple[Disk, ...]:
        """Return `disks`, with the rescue disk (if there is one) before them and cloud-init's disk after them."""
        folder = self._folder(entry.allocation_id)
        rescue = [Disk(path=_rescue_disk(folder, entry), format="qcow2", serial="rescue")]
        return (
            *(rescue if entry.HasField("rescue_image") else ()),
            *disks,
            *seed_files.list_attached_disks(folder, entry),
        )

    async def fetch(self, entry: messages.InstanceSpec, secret: Secret) -> None:
        """Download the images that `prepare` would copy, unless the host has them."""
        with file_errors():
            missing = _missing_disks(self._folder(entry.allocation_id), entry)
        await self.fetch_sources(entry, missing, secret)

    async def fetch_sources(self, entry: messages.InstanceSpec, wanted: Sequence[_DiskToMake], secret: Secret) -> None:
        """Download the sources of the `wanted` disks and the rescue disk. Remove downloaded backups of other disks."""
        folder = self._folder(entry.allocation_id)
        with file_errors():
            missing = [*wanted, *_missing_rescue(folder, entry)]
            still_needed = {_backup_file(image, disk) for image, disk, _ in missing}
            for path in set(folder.glob(f"{_BACKUP_PREFIX}*")) - still_needed:
                await asyncio.to_thread(path.unlink, missing_ok=True)
            streamed = [(image, disk) for image, disk, _ in missing if backup_chains.id_in(image.url)]
            if to_restore := [(image, disk) for image, disk in streamed if not _backup_file(image, disk).exists()]:
                await self._restore(entry, to_restore, Transfer(secret, self._downloads()))
            for image, disk, disk_bytes in missing:
                if not is_backup(image):
                    await self._image_disks.fetch(image, disk, disk_bytes=disk_bytes, secret=secret)
                elif not _backup_file(image, disk).exists():  # a plain copy; streamed backups were restored above
                    await asyncio.to_thread(make_folder, folder)
                    await download(
                        image,
                        _backup_file(image, disk),
                        settings=self._downloads(),
                        bytes_max=download_bytes_max(disk_bytes),
                        make_room=self._make_room,
                        authorization=await secret(image.authorization_ref),
                    )

    async def prepare(self, entry: messages.InstanceSpec, seed: Seed) -> tuple[Disk, ...]:
        """Create the disks that the spec lists, and return them in boot order."""
        folder = self._folder(entry.allocation_id)
        with file_errors():
            await asyncio.to_thread(make_folder, folder)
            await asyncio.to_thread(self._settle_volumes, folder)
            is_new = not _root_disk(folder, entry).exists()
            if _asks_for_erased_root(folder, entry):
                raise InstanceFailed("restore-failed", "the old disk was erased for a restore: rebuild the instance")
            if not backup_chains.id_in(entry.image.url):  # a streamed backup has brought its own firmware state
                await asyncio.to_thread(_create_firmware_state, _root_disk(folder, entry), entry)
            for image, disk, disk_bytes in (*_missing_disks(folder, entry), *_missing_rescue(folder, entry)):
                await self._make(image, disk, disk_bytes=disk_bytes)
            if starts_with_empty_disk(entry):  # create the empty root disk before the old one is trashed
                await self._grow(_root_disk(folder, entry), entry.root_disk_bytes)
            await asyncio.to_thread(self._remove_unused_disks, folder, entry)
            # Only a new root disk must fit. Refusing to grow existing disks would leave their guest stopped, and unable
            # to migrate or shrink.
            await self._grow_all(folder, entry, must_fit=is_new)
            await asyncio.to_thread(firmware_state.apply_reset_requests, _root_disk(folder, entry), entry, self._trash)
            await asyncio.to_thread(seed_files.write, _root_disk(folder, entry), entry, seed)
        return self.attached(entry)

    @contextlib.asynccontextmanager
    async def source(
        self, entry: messages.InstanceSpec, image: messages.InstanceImage, disk: Path, *, disk_bytes: int
    ) -> AsyncIterator[tuple[Path, str]]:
        """Yield the fetched file and its format for a pooled disk. For a root disk, create its firmware state."""
        if _is_root(disk) and not backup_chains.id_in(image.url):
            await asyncio.to_thread(make_folder, disk.parent)
            await asyncio.to_thread(_create_firmware_state, disk, entry)
        if is_backup(image):
            file = _backup_file(image, disk)
            yield file, await check_image_and_get_format(file, image.format, disk_bytes)
            await asyncio.to_thread(file.unlink)
        else:
            async with self._image_disks.use_cached_image(image, disk_bytes=disk_bytes) as cached:
                yield cached

    async def prepare_beside(self, root: Path, entry: messages.InstanceSpec, seed: Seed) -> None:
        """Prepare a pooled guest's local files: its rescue disk, firmware state and cloud-init disk."""
        with file_errors():
            for image, disk, disk_bytes in _missing_rescue(root.parent, entry):
                await self._make(image, disk, disk_bytes=disk_bytes)
            in_use = {root.stem, *(disk.path.stem for disk in self.around(entry, ()))}
            await asyncio.to_thread(_remove_leftovers, root, in_use)
            await asyncio.to_thread(firmware_state.apply_reset_requests, root, entry, self._trash)
            await asyncio.to_thread(seed_files.write, root, entry, seed)

    def follow_firmware(self, root: Path, entry: messages.InstanceSpec) -> None:
        """Reset the firmware's state if the spec requests that. It blocks, and raises `OSError`."""
        firmware_state.apply_reset_requests(root, entry, self._trash)

    async def make_empty(self, entry: messages.InstanceSpec, *, seed: bytes) -> tuple[Disk, ...]:
        """Make the disks into which a live migration copies."""
        folder = self._folder(entry.allocation_id)
        with file_errors():
            await asyncio.to_thread(make_folder, folder)
            if not (root := _root_disk(folder, entry)).exists():
                await asyncio.to_thread(firmware_state.initialize_for_new_disk, root, entry)
            await self._grow_all(folder, entry)
            await asyncio.to_thread(seed_files.import_from_migration, _root_disk(folder, entry), entry, seed)
        return self.attached(entry)

    async def seed_of(self, entry: messages.InstanceSpec) -> bytes:
        """Return the content of cloud-init's disk."""
        with file_errors():
            return await asyncio.to_thread(
                seed_files.export_for_migration, _root_disk(self._folder(entry.allocation_id), entry), entry
            )

    async def own(self, entry: messages.InstanceSpec, *, running: bool, missing_ok: bool = False) -> dict[str, Path]:
        """Return the root disk and the volumes by volume id. The root disk's id is the empty string."""
        folder = self._folder(entry.allocation_id)
        with file_errors():
            if not running:
                await asyncio.to_thread(self._settle_volumes, folder)
            disks = {"": _newest_root_disk(folder)}
            disks |= {volume.volume_id: _volume_path(folder, volume) for volume in entry.volumes if not volume.deleted}
            missing = [volume_id for volume_id, path in disks.items() if not path.exists()]
        if missing and not missing_ok:
            raise no_such_disk(missing[0])
        return {volume_id: path for volume_id, path in disks.items() if volume_id not in missing}

    async def keep_if_guarded(self, disks: Sequence[Path]) -> None:
        """Copy disks that are about to lose data into the trash, if the trash is guarded."""
        if not self._keeps_trash():
            return
        for disk in disks:
            copy = disk.with_name(f"{COPY_PREFIX}of-{disk.name}")
            with file_errors(), partial_file(copy) as partial:
                async with self.space.claim(write_bytes=disk.stat().st_blocks * 512, disk_bytes=0):
                    if not await asyncio.to_thread(reflinks.clone, disk, partial):
                        await run_program("cp", "--reflink=never", disk, partial, timeout_s=_GUARDED_COPY_TIMEOUT_S)
                    await asyncio.to_thread(move, partial, copy)
                    await asyncio.to_thread(self._trash.put, copy)

    async def snapshot(
        self, entry: messages.InstanceSpec, volume_id: str, *, write: Callable[[Disk, Path], Awaitable[None]] | None
    ) -> Copy:
        """Copy a volume or the root disk into a qcow2 file that leaves out what was never written.

        `write` makes the copy of a running guest's disk. It is None if the guest is stopped.
        """
        if entry.tpm:
            raise tpm_not_encrypted_error()
        folder = self._folder(entry.allocation_id)
        with file_errors():
            if write is None:
                await asyncio.to_thread(self._settle_volumes, folder)
            source = _newest_root_disk(folder)
            if volume_id:
                source = _volume_path(folder, messages.InstanceVolume(volume_id=volume_id))
            if (disk_bytes := size_of(source)) is None:
                raise no_such_disk(volume_id)
            target = folder / f"{COPY_PREFIX}{os.urandom(4).hex()}.qcow2"
            try:
                async with self.space.borrow_for_disk_copy(source.stat().st_blocks * 512):
                    disk = Disk(path=source, format="qcow2", serial=volume_id[-_SERIAL_CHARS:] or "root")
                    await (write or _copy_stopped)(disk, target)
            except InstanceFailed as failure:
                # Without space for a copy, the disk's own file can be uploaded instead. That is ruled out if the file
                # is longer than a full disk, as with snapshots.
                if failure.reason != "no-disk" or source.stat().st_size > file_bytes_max(disk_bytes):
                    raise
                if write is not None:
                    fix = "or stop the instance, because a stopped disk is uploaded without a copy"
                    raise InstanceFailed("no-disk", f"{failure.message}, {fix}") from None
                # Upload the stopped disk in place. Otherwise a full host could never be emptied.
                await self.remove_copies(entry.allocation_id)
                target = source
            file, size_bytes = uefi_variables.with_variables(target, disk=source)
        copy = Copy(file=file, size_bytes=size_bytes, format="qcow2", disk_bytes=disk_bytes, in_place=target == source)
        if not copy.in_place:
            with contextlib.suppress(OSError):  # if this fails, `remove_copies` removes it later
                target.unlink()  # `copy.file` is open, so the data stays readable
        return copy

    async def unfinished_copies(self) -> list[str]:
        """Return the allocations that have an unfinished copy of a disk."""
        paths = self._settings.folder.glob(f"*/{COPY_PREFIX}*")
        return await asyncio.to_thread(lambda: sorted({path.parent.name for path in paths}))

    async def remove_copies(self, allocation_id: str) -> None:
        """Remove an allocation's unfinished copies."""
        with file_errors():
            for path in list(self._folder(allocation_id).glob(f"{COPY_PREFIX}*")):
                await asyncio.to_thread(path.unlink, missing_ok=True)

    async def discard(self, allocation_id: str) -> None:
        """Move the root disk and the volumes to the trash, and remove all else of an allocation."""
        folder = self._folder(allocation_id)
        with file_errors():
            # Remove cloud-init's disk first: on a full file system, the trash needs space for its directory entries.
            await asyncio.to_thread((folder / seed_files.CIDATA).unlink, missing_ok=True)
            for disk in (*_root_disks(folder).values(), *folder.glob("volume-*.qcow2")):
                try:
                    await asyncio.to_thread(self._put_into_trash, disk)
                except OSError as error:
                    # On a full host, let the disk be deleted with its folder. An unguarded trash would evict it anyway.
                    if error.errno not in (errno.ENOSPC, errno.EDQUOT) or self._keeps_trash():
                        raise
            for disk in tpm_state.list_disks_with_libvirt_copy(folder):
                await asyncio.to_thread(tpm_state.discard_libvirt_copy, disk)
            await asyncio.to_thread(remove_folder_with_files, LocalFiles(), folder)

    async def tidy(self) -> None:
        """Remove expired trash and long-unused images, and erase old Windows passwords from cloud-init's disks."""
        with file_errors():
            await asyncio.to_thread(erase_passwords, self._settings.folder.glob(f"*/{seed_files.CIDATA}"))
            await self.space.tidy(keep_deleted_s=self._settings.keep_deleted_s)

    async def usage(self) -> DiskUsage:
        """Return what the disks really take."""
        with file_errors():
            return await self.space.usage()

    async def storage(self) -> messages.VolumeStorage:
        """Return the space of the file system that holds the disks."""
        with file_errors():
            return await asyncio.to_thread(self.space.storage)

    def _folder(self, allocation_id: str) -> Path:
        return folder_of(self._settings.folder, allocation_id)

    def _remove_unused_disks(self, folder: Path, spec: messages.InstanceSpec) -> None:
        """Trash earlier root disks and deleted volumes. Remove old rescue disks and a killed daemon's leftovers."""
        self._settle_volumes(folder)
        root = _root_disk(folder, spec)
        deleted = [_volume_path(folder, volume) for volume in spec.volumes if volume.deleted]
        for disk in (*_root_disks(folder).values(), *deleted):
            if disk != root and disk.exists():
                self._put_into_trash(disk)
        _remove_leftovers(root, {disk.path.stem for disk in self.attached(spec)})

    def _put_into_trash(self, disk: Path) -> None:
        """Move a disk and its firmware files to the trash. The disk goes last, so that a killed daemon retries both."""
        firmware_state.put_into_trash(disk, self._trash)
        self._trash.put(disk)

    def _settle_volumes(self, folder: Path) -> None:
        """Put restored volumes in their place if their root disk is there. Otherwise remove them."""
        for restored in list(folder.glob("volume-*.for-root-*")):
            volume = restored.with_suffix(".qcow2")
            root = folder / f"{restored.suffix.removeprefix('.for-')}.qcow2"  # `.for-root-3` names `root-3.qcow2`
            if not root.exists():
                restored.unlink(missing_ok=True)
                continue
            if volume.exists():
                self._trash.put(volume)
            move(restored, volume)

    async def _restore(
        self, spec: messages.InstanceSpec, wanted: Sequence[tuple[messages.InstanceImage, Path]], transfer: Transfer
    ) -> None:
        """Make a qcow2 file of each of these disks of one streamed backup."""
        folder = self._folder(spec.allocation_id)
        await asyncio.to_thread(make_folder, folder)
        try:
            first_image, _ = wanted[0]
            chain = await transfer.chain(backup_chains.id_in(first_image.url))
            volume_ids = [backup_chains.volume_in(image.url) for image, _ in wanted]
            needed_bytes = restoring.room_for(chain, volume_ids)
            async with contextlib.AsyncExitStack() as reservations:
                try:
                    await reservations.enter_async_context(self.space.borrow(needed_bytes))
                except InstanceFailed as no_space:
                    await self._erase_old_disks(spec, chain, transfer, needed_bytes=needed_bytes, no_space=no_space)
                    await reservations.enter_async_context(self.space.take(needed_bytes))
                # With extra space, the backups of the chain are downloaded in parallel, which is faster.
                at_once = await reservations.enter_async_context(
                    restoring.try_reserve_extra_space(self.space, chain, volume_ids)
                )
                work = _restore_files(spec, transfer, chain, wanted, at_once=at_once)
                # While the old disks exist, the instance's reserved space is theirs. So the restore is aborted if
                # guests need the space that it takes.
                if _root_disks(folder):
                    work = run_with_background(work, self.space.give_way(lambda: folder.glob(f"{_BACKUP_PREFIX}*")))
                await work
        except InstanceFailed as failure:
            # With any reason but `restore-failed`, the control plane would offer to go back to the erased disk.
            if _erased_marks(folder):
                raise InstanceFailed("restore-failed", f"the old disks are erased, and {failure.message}") from None
            if failure.reason == "no-disk":
                for path in folder.glob(f"{_BACKUP_PREFIX}*"):
                    path.unlink(missing_ok=True)
            raise

    async def _erase_old_disks(
        self,
        spec: messages.InstanceSpec,
        chain: Chain,
        transfer: Transfer,
        *,
        needed_bytes: int,
        no_space: InstanceFailed,
    ) -> None:
        """Erase the disks that a backup replaces, if that is requested, is allowed and frees enough space."""
        folder = self._folder(spec.allocation_id)
        if _erased_marks(folder) and not _root_disks(folder):
            return  # an earlier attempt has erased them
        roots = list(_root_disks(folder).values())
        volumes = [_volume_path(folder, volume) for volume in spec.volumes if volume.HasField("image")]
        old = [path for path in (*roots, *volumes) if path.exists()]

        def is_enough() -> bool:
            return self.space.spare_bytes() + sum(map(reflinks.private_bytes, old)) >= needed_bytes

        if not roots or self._keeps_trash() or not is_enough():
            raise no_space
        # `erases_for` is the rebuild for which the user has allowed erasing. `NoRoomBeside` reports that the backup
        # fits only in place of the old disks.
        if spec.erases_for != spec.rebuilds:
            raise NoRoomBeside
        await transfer.read_through(chain)  # erase nothing before the backup is known to be intact
        if not is_enough():  # other guests have gone on writing
            raise no_space
        replace_file(LocalFiles(), _newest_root_disk(folder).with_suffix(".erased"), b"")
        for path in old:
            await asyncio.to_thread(path.unlink)

    async def _make_room(self, download_bytes: int) -> None:
        """Evict files until a download fits, or fail with `no-disk`. Nothing stays reserved."""
        with file_errors():
            async with self.space.borrow(download_bytes):
                return

    async def _make(self, image: messages.InstanceImage, disk: Path, *, disk_bytes: int | None) -> None:
        """Make a disk from an image or a fetched backup. Without `disk_bytes` it is a rescue disk."""
        if not is_backup(image):
            await self._image_disks.from_image(image, disk, disk_bytes=disk_bytes)
            return
        source = _backup_file(image, disk)
        await self._image_disks.from_backup(source, image.format, disk, disk_bytes=disk_bytes)

    async def _grow_all(self, folder: Path, spec: messages.InstanceSpec, *, must_fit: bool = True) -> None:
        await self._grow(_root_disk(folder, spec), spec.root_disk_bytes, must_fit=must_fit)
        for volume in spec.volumes:
            if not volume.deleted:
                await self._grow(_volume_path(folder, volume), volume.size_bytes, must_fit=must_fit)

    async def _grow(self, disk: Path, size_bytes: int, *, must_fit: bool = True) -> None:
        """Make a disk at least this large. A missing one is created empty."""
        present_bytes = size_of(disk)
        if present_bytes is not None and present_bytes >= size_bytes:
            return
        async with contextlib.AsyncExitStack() as reservation:
            more_bytes = size_bytes - (present_bytes or 0)
            if must_fit:
                await reservation.enter_async_context(self.space.claim(write_bytes=0, disk_bytes=more_bytes))
            else:
                await self.space.expect(more_bytes)
            if present_bytes is not None:
                await drop_bitmaps(disk)
                await resize(disk, size_bytes)
                return
            with partial_file(disk) as partial:
                await qemu_img("create", "-f", "qcow2", partial, str(size_bytes))
                await asyncio.to_thread(move, partial, disk)


def _remove_leftovers(root: Path, stems_in_use: set[str]) -> None:
    firmware_state.remove_files_of_other_disks(root)
    for pattern in ("rescue-*", "*.seed", "*.saved", "*.part", "*.erased", f"{_BACKUP_PREFIX}*"):
        for path in list(root.parent.glob(pattern)):
            if path.stem not in stems_in_use:
                path.unlink(missing_ok=True)


def _is_root(disk: Path) -> bool:
    return disk.name.startswith("root-")


def _create_firmware_state(root: Path, spec: messages.InstanceSpec) -> None:
    """Create the firmware state of a root disk that is about to be made from an image or a plain copy."""
    if root.exists():
        return
    firmware_state.initialize_for_new_disk(root, spec)
    if is_backup(spec.image) and spec.image.format == "qcow2":
        # A plain copy has the UEFI variables at its end. With Secure Boot, install them even if they do not fit this
        # host's firmware, so that the keys are not silently lost.
        uefi_variables.restore(_backup_file(spec.image, root), disk=root, even_unfit=spec.secure_boot)


async def _restore_files(
    spec: messages.InstanceSpec,
    transfer: Transfer,
    chain: Chain,
    wanted: Sequence[tuple[messages.InstanceImage, Path]],
    *,
    at_once: bool,
) -> None:
    for image, disk in wanted:
        with partial_file(_backup_file(image, disk)) as partial:
            await restoring.make_disk(transfer, chain, backup_chains.volume_in(image.url), partial, at_once=at_once)
            if chain.manifests[-1].order.with_snapshots:
                await check_has_all_snapshots(partial, spec, backup_chains.volume_in(image.url))
            if _is_root(disk):
                await restoring.restore_firmware_state(transfer, chain, spec, root=disk)
                await asyncio.to_thread(
                    seed_files.store_packed_files, await restoring.seed_of(transfer, chain), disk=disk
                )
            await asyncio.to_thread(move, partial, _backup_file(image, disk))


def _missing_disks(folder: Path, spec: messages.InstanceSpec) -> list[_DiskToMake]:
    """Return the instance's own disks that must be made from images, in their order."""
    root = _root_disk(folder, spec)
    volumes = [
        (volume, _volume_path(folder, volume))
        for volume in spec.volumes
        if volume.HasField("image") and not volume.deleted
    ]
    restored_suffix = f".for-{root.stem}"
    if root.exists():
        return [
            (volume.image, path, volume.size_bytes)
            for volume, path in volumes
            if not (path.exists() or path.with_suffix(restored_suffix).exists())
        ]
    # With a new root disk, all these volumes are made again. They wait under another name for `_settle_volumes`.
    missing: list[_DiskToMake] = [
        (volume.image, path.with_suffix(restored_suffix), volume.size_bytes) for volume, path in volumes
    ]
    if not starts_with_empty_disk(spec):
        missing.append((spec.image, root, spec.root_disk_bytes))
    return missing


def _missing_rescue(folder: Path, spec: messages.InstanceSpec) -> list[_DiskToMake]:
    is_missing = spec.HasField("rescue_image") and not _rescue_disk(folder, spec).exists()
    return [(spec.rescue_image, _rescue_disk(folder, spec), None)] if is_missing else []


def _backup_file(image: messages.InstanceImage, disk: Path) -> Path:
    """Return where the backup for a disk is downloaded.

    A backup belongs to one customer, so it is not cached. The name includes the disk's, because two empty volumes have
    the same hash but must not share a file.
    """
    return disk.with_name(f"{_BACKUP_PREFIX}{disk.stem}-{image.sha256.hex()}")


def _root_disks(folder: Path, form: re.Pattern[str] = _ROOT) -> dict[int, Path]:
    """Return the files `root-N.qcow2`, or those of another `form`, by N."""
    # Do not use glob: it treats an unreadable folder as empty, so the disk would seem lost.
    names = LocalFiles().names(folder)
    return {int(found[1]): folder / found[0] for found in map(form.fullmatch, names) if found}


def _erased_marks(folder: Path) -> dict[int, Path]:
    return _root_disks(folder, _ERASED)


def _root_disk(folder: Path, spec: messages.InstanceSpec) -> Path:
    """Return the root disk's path.

    If a disk with a higher number than `spec.rebuilds` exists, as after a restore of the database, that disk is used.
    """
    return folder / f"root-{max([spec.rebuilds, *_root_disks(folder)])}.qcow2"


def _newest_root_disk(folder: Path) -> Path:
    """Return the newest root disk that exists, whatever the spec says: it may ask for a rebuild that has failed."""
    return _root_disk(folder, messages.InstanceSpec())


def _asks_for_erased_root(folder: Path, spec: messages.InstanceSpec) -> bool:
    """Return whether the root disk was erased for a restore, and the spec asks for no newer one."""
    return not _root_disks(folder) and max(_erased_marks(folder), default=-1) >= spec.rebuilds


def _rescue_disk(folder: Path, spec: messages.InstanceSpec) -> Path:
    """Return the rescue disk's path. It depends on the password, so each rescue gets a fresh disk."""
    digest = hashlib.sha256(spec.rescue_image.sha256 + spec.password_ref.encode())
    return folder / f"rescue-{digest.hexdigest()[:12]}.qcow2"


def _volume_path(folder: Path, volume: messages.InstanceVolume) -> Path:
    return folder / f"volume-{checked_id(volume.volume_id)}.qcow2"


async def convert_to_raw(image: Path, target: Path) -> None:
    """Write the disk of a qcow2 file that has passed `checked_header` as a sparse file."""
    await check_tables(image)
    await qemu_img("convert", "-O", "raw", without_backing(image), target)


async def _copy_stopped(disk: Disk, target: Path) -> None:
    target.touch(0o600, exist_ok=False)  # noqa: ASYNC240 - it is empty
    # Kill qemu-img with bcd. Otherwise its lock on the disk would keep the guest from starting.
    launcher = ("setpriv", "--pdeathsig", "KILL") if shutil.which("setpriv") else ()
    await qemu_img("convert", "-O", "qcow2", without_backing(disk.path), target, launcher=launcher)
