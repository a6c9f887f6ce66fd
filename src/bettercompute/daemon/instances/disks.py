"""The disks of guests as qcow2 files in the folders of their allocations.

A disk gets its name only when it is whole, and its name says all that must be remembered about it: `root-N` was made
for the rebuild N. So there is no record that a crash could leave at odds with the files.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import re
from collections.abc import Callable
from pathlib import Path

from bettercompute.capacity.image_header import HEADER_BYTES, Header, check_fits, read_header
from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances.cloud_init import cidata_disk
from bettercompute.daemon.instances.folders import (
    checked_id,
    disk_full,
    file_errors,
    folder_of,
    make_folder,
    move,
    partial_file,
)
from bettercompute.daemon.instances.images import ImageCache
from bettercompute.daemon.instances.ports import Seed
from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.daemon.instances.runtime import Disk, InstanceFailed
from bettercompute.daemon.instances.space import Space, size_of
from bettercompute.daemon.instances.trash import Trash
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.errors import Refused
from bettercompute.pki.durable_files import LocalFiles, remove_folder_with_files, replace_file
from bettercompute.protocol import messages
from bettercompute.system import SystemClock
from bettercompute.world import Clock

__all__ = ["FileDisks"]

# libvirt's AppArmor helper may read files outside its own folders only if they end in .qcow2, .iso and the like.
_CIDATA = "cidata.iso"
_ROOT = re.compile(r"root-([0-9]+)\.qcow2")
_COPY_TIMEOUT_S = 2 * 3600
_SECTOR_BYTES = 512
# A rescue disk is not counted in the instance's room. It has this much beyond its image, for tools that are installed.
_RESCUE_SPARE_BYTES = 2 << 30
_RESCUE_IMAGE_BYTES_MAX = 16 << 30


class FileDisks:
    """The images, disks and trash below `[instances] folder`. See `Disks`.

    `downloads` gives the address rules. While `keeps_trash` is true, the trash is guarded: see `Trash`.
    """

    def __init__(
        self,
        settings: InstancesSettings,
        *,
        downloads: Callable[[], LogsSettings],
        keeps_trash: Callable[[], bool],
        clock: Clock | None = None,
    ) -> None:
        clock = clock or SystemClock()
        self._settings = settings
        self._trash = Trash(settings.folder, clock)
        self._images = ImageCache(settings.folder, downloads=downloads, make_room=self._make_room, clock=clock)
        self._space = Space(settings.folder, images=self._images, trash=self._trash, keeps_trash=keeps_trash)

    async def rebuilds_of(self, allocation_id: str) -> int | None:
        """Return the rebuild of the newest root disk. None: there is no root disk."""
        with file_errors():
            return max(_root_disks(self._folder(allocation_id)), default=None)

    def attached(self, entry: messages.InstanceSpec) -> tuple[Disk, ...]:
        """Return the rescue disk if there is one, the root disk, the volumes and cloud-init's disk."""
        folder = self._folder(entry.allocation_id)
        with file_errors():
            disks = [Disk(path=_root_disk(folder, entry), format="qcow2", serial="root")]
        if entry.HasField("rescue_image"):
            disks.insert(0, Disk(path=_rescue_disk(folder, entry), format="qcow2", serial="rescue"))
        disks += [
            Disk(
                path=_volume(folder, volume), format="qcow2", serial=volume.volume_id[-20:], read_only=volume.read_only
            )
            for volume in entry.volumes
            if not volume.deleted
        ]
        return (*disks, Disk(path=folder / _CIDATA, format="raw", serial="cidata", read_only=True))

    async def fetch(self, entry: messages.InstanceSpec) -> None:
        """Download the images that `prepare` would copy, unless the cache has them."""
        folder = self._folder(entry.allocation_id)
        with file_errors():
            wanted = [] if _root_disk(folder, entry).exists() else [(entry.image, entry.root_disk_bytes)]
            if entry.HasField("rescue_image") and not _rescue_disk(folder, entry).exists():
                wanted.append((entry.rescue_image, _RESCUE_IMAGE_BYTES_MAX))
            for image, disk_bytes in wanted:
                async with self._images.use(image, file_bytes_max=_file_bytes_max(disk_bytes)):
                    pass

    async def prepare(self, entry: messages.InstanceSpec, seed: Seed) -> tuple[Disk, ...]:
        """Make the disks as the entry says, and return them in the order of booting."""
        folder = self._folder(entry.allocation_id)
        with file_errors():
            await asyncio.to_thread(make_folder, folder)
            root = _root_disk(folder, entry)
            if not root.exists():
                await self._copy(entry.image, root, disk_bytes=entry.root_disk_bytes)
            await asyncio.to_thread(self._clear_away, folder, entry)
            await self._grow(root, entry.root_disk_bytes)
            for volume in entry.volumes:
                if not volume.deleted:
                    await self._grow(_volume(folder, volume), volume.size_bytes)
            if entry.HasField("rescue_image") and not _rescue_disk(folder, entry).exists():
                await self._copy(entry.rescue_image, _rescue_disk(folder, entry), disk_bytes=None)
            await asyncio.to_thread(lambda: replace_file(LocalFiles(), folder / _CIDATA, cidata_disk(entry, seed)))
        return self.attached(entry)

    async def discard(self, allocation_id: str) -> None:
        """Move the root disk and the volumes to the trash, and remove all else of an allocation."""
        folder = self._folder(allocation_id)
        with file_errors():
            for disk in (*_root_disks(folder).values(), *folder.glob("volume-*.qcow2")):
                await asyncio.to_thread(self._trash.put, disk)
            await asyncio.to_thread(remove_folder_with_files, LocalFiles(), folder)

    async def tidy(self) -> None:
        """Remove what has been in the trash for long enough, and images that nobody has used for long."""
        with file_errors():
            await self._space.tidy(keep_deleted_s=self._settings.keep_deleted_s)

    async def storage(self) -> messages.VolumeStorage:
        """Return the space of the file system that holds the disks."""
        with file_errors():
            return await asyncio.to_thread(self._space.storage)

    def _folder(self, allocation_id: str) -> Path:
        return folder_of(self._settings.folder, allocation_id)

    def _clear_away(self, folder: Path, entry: messages.InstanceSpec) -> None:
        """Trash earlier root disks and deleted volumes. Remove an ended rescue, and what a killed daemon has left."""
        root = _root_disk(folder, entry)
        deleted = [_volume(folder, volume) for volume in entry.volumes if volume.deleted]
        for disk in (*_root_disks(folder).values(), *deleted):
            if disk != root and disk.exists():
                self._trash.put(disk)
        in_use = {disk.path.stem for disk in self.attached(entry)}
        for path in (*folder.glob("rescue-*"), *folder.glob("*.vars"), *folder.glob("*.part")):
            if path.stem not in in_use:
                path.unlink(missing_ok=True)

    async def _make_room(self, download_bytes: int) -> None:
        with file_errors():
            async with self._space.claim(write_bytes=download_bytes, disk_bytes=0):
                return

    async def _copy(self, image: messages.InstanceImage, disk: Path, *, disk_bytes: int | None) -> None:
        """Make a whole copy of an image, which needs no other file. Without `disk_bytes` it is a rescue disk."""
        image_bytes_max = _RESCUE_IMAGE_BYTES_MAX if disk_bytes is None else disk_bytes
        async with self._images.use(image, file_bytes_max=_file_bytes_max(image_bytes_max)) as source:
            header = await asyncio.to_thread(_checked_header, source, image.format, image_bytes_max)
            size_bytes = header.disk_bytes + _RESCUE_SPARE_BYTES if disk_bytes is None else disk_bytes
            formats = ("-f", header.format, "-O", "qcow2")
            if header.format == "qcow2":
                await _check_tables(source)
            required_bytes = json.loads(await _qemu_img("measure", "--output=json", *formats, source))["required"]
            async with self._space.claim(
                write_bytes=required_bytes, disk_bytes=size_bytes, counted=disk_bytes is not None
            ):
                with partial_file(disk) as partial:
                    await _qemu_img("convert", *formats, source, partial)
                    await _resize(partial, size_bytes)
                    await asyncio.to_thread(move, partial, disk)

    async def _grow(self, disk: Path, size_bytes: int) -> None:
        """Make a disk at least this large. A missing one is created empty."""
        present_bytes = size_of(disk)
        if present_bytes is not None and present_bytes >= size_bytes:
            return
        async with self._space.claim(write_bytes=0, disk_bytes=size_bytes - (present_bytes or 0)):
            if present_bytes is not None:
                await _resize(disk, size_bytes)
                return
            with partial_file(disk) as partial:
                await _qemu_img("create", "-f", "qcow2", partial, str(size_bytes))
                await asyncio.to_thread(move, partial, disk)


def _root_disks(folder: Path) -> dict[int, Path]:
    # Not by glob, which would take a folder that cannot be read for an empty one, and so a disk for lost.
    names = LocalFiles().names(folder)
    return {int(found[1]): folder / found[0] for found in map(_ROOT.fullmatch, names) if found}


def _root_disk(folder: Path, entry: messages.InstanceSpec) -> Path:
    """An entry with fewer rebuilds than the disk, as from a restored database, keeps the disk."""
    return folder / f"root-{max([entry.rebuilds, *_root_disks(folder)])}.qcow2"


def _rescue_disk(folder: Path, entry: messages.InstanceSpec) -> Path:
    """Each rescue has another password, and so gets a fresh copy. A restart within one keeps it."""
    digest = hashlib.sha256(entry.rescue_image.sha256 + entry.password_ref.encode())
    return folder / f"rescue-{digest.hexdigest()[:12]}.qcow2"


def _volume(folder: Path, volume: messages.InstanceVolume) -> Path:
    return folder / f"volume-{checked_id(volume.volume_id)}.qcow2"


def _file_bytes_max(disk_bytes: int) -> int:
    """A full qcow2 file is larger than its disk by its tables."""
    return disk_bytes + disk_bytes // 50 + HEADER_BYTES


def _checked_header(image: Path, stated_format: str, disk_bytes: int) -> Header:
    if not stated_format:
        raise InstanceFailed("image-unreadable", "the image has no format: add it again with `--format`")
    with image.open("rb") as file:
        try:
            header = read_header(file.read(HEADER_BYTES), file_bytes=image.stat().st_size, stated_format=stated_format)
            check_fits(header.disk_bytes, disk_bytes=disk_bytes)
        except Refused as refusal:
            raise InstanceFailed(refusal.reason, refusal.message) from None
    return header


async def _check_tables(image: Path) -> None:
    """`qemu-img convert` reads what is missing of a large truncated file as zeros, and succeeds."""
    try:
        await run_program("qemu-img", "check", "-f", "qcow2", image, timeout_s=600)
    except ProgramFailed as failure:
        if "ERROR" not in failure.problem and "Leaked cluster" in failure.problem:
            return  # They only waste space.
        if "not installed" in failure.problem:
            raise
        raise InstanceFailed(
            "image-unreadable", f"the image is damaged or truncated: build or copy it again ({failure.problem[-200:]})"
        ) from None


async def _resize(disk: Path, size_bytes: int) -> None:
    # QEMU has written the file's header, so no backing file that is named there is opened.
    options = {"driver": "qcow2", "backing": None, "file": {"driver": "file", "filename": str(disk)}}
    await _qemu_img("resize", f"json:{json.dumps(options)}", str(size_bytes + -size_bytes % _SECTOR_BYTES))


async def _qemu_img(*arguments: str | Path) -> str:
    try:
        return await run_program("qemu-img", *arguments, timeout_s=_COPY_TIMEOUT_S)
    except ProgramFailed as failure:
        if "No space left on device" in failure.problem:
            raise disk_full() from None
        raise
