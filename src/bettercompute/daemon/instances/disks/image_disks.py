"""Make disks from images and downloaded backups. No disk has a backing file.

An image is checked and unpacked once, into a qcow2 file that this host's qemu-img has written. Only that file is ever
cloned, so no table, snapshot or bitmap of the image's author reaches a guest's QEMU.

`disk_bytes` is the size of the disk to make. None means a rescue disk, the temporary boot disk of a rescue system,
whose size follows from its image.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from bettercompute.daemon.instances.disks import reflinks
from bettercompute.daemon.instances.disks.qcow2 import check_tables, checked_header, file_bytes_max, qemu_img, resize
from bettercompute.daemon.instances.disks.space import Space
from bettercompute.daemon.instances.folders import move, partial_file, run_writeback_loop
from bettercompute.daemon.instances.images.cache import ImageCache, is_unpacked
from bettercompute.daemon.instances.ports import Secret
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.tasks import run_with_background
from bettercompute.protocol import messages
from bettercompute.vms.images.image_header import Header

__all__: list[str] = []

# A rescue disk does not count toward the instance's capacity. It is this much larger than its image, so that
# tools can be installed.
_RESCUE_SPARE_BYTES: Final = 2 << 30
_RESCUE_IMAGE_BYTES_MAX: Final = 16 << 30


def download_bytes_max(disk_bytes: int | None) -> int:
    """Return how large the file of an image for such a disk may be. Without `disk_bytes` it is a rescue disk."""
    return file_bytes_max(disk_bytes or _RESCUE_IMAGE_BYTES_MAX)


@dataclass(frozen=True, slots=True, kw_only=True)
class _NewDisk:
    path: Path
    size_bytes: int
    counted: bool
    """The disk counts toward its instance's capacity. False for a rescue disk. See `Space.claim`."""


class ImageDisks:
    """Makes disks. A disk's file gets its final name only when it is complete."""

    def __init__(self, images: ImageCache, space: Space) -> None:
        self._images = images
        self._space = space

    async def fetch(self, image: messages.InstanceImage, disk: Path, *, disk_bytes: int | None, secret: Secret) -> None:
        """Download an image, unless the host has it.

        For a rescue disk, also check the free space, so that the rescue fails before the guest is stopped for it.
        """
        async with self._images.use(image, file_bytes_max=download_bytes_max(disk_bytes), secret=secret) as source:
            if disk_bytes is None:
                _, new = await _plan(source, _format_of(source, image), disk, disk_bytes)
                async with self._claim(new, write_bytes=0):  # only to fail now if there is no space
                    return

    async def from_image(self, image: messages.InstanceImage, disk: Path, *, disk_bytes: int | None) -> None:
        """Make a disk from the cache."""
        async with self._images.use(image, file_bytes_max=download_bytes_max(disk_bytes)) as source:
            header, new = await _plan(source, _format_of(source, image), disk, disk_bytes)
            if is_unpacked(source):
                await self._from_unpacked(source, new)
                return
            required_bytes = await _check_and_measure(source, header)
            unpack = partial(self._unpack_if_worthwhile, source, header, required_bytes)
            cached_copy = await self._images.unpacked(image, unpack)
            if cached_copy is None:
                await self._convert(source, header, new, required_bytes=required_bytes)
            else:
                await self._from_unpacked(cached_copy, new)

    async def from_backup(self, source: Path, stated_format: str, disk: Path, *, disk_bytes: int | None) -> None:
        """Make a disk from a downloaded backup. A qcow2 file becomes the disk itself, because a copy may not fit."""
        header, new = await _plan(source, stated_format, disk, disk_bytes)
        if header.format != "qcow2":
            await self._convert(source, header, new, required_bytes=await _check_and_measure(source, header))
            return
        await check_tables(source)
        async with self._claim(new, write_bytes=0, present_bytes=reflinks.private_bytes(source)):
            await _finish(source, new)

    @contextlib.asynccontextmanager
    async def use_cached_image(
        self, image: messages.InstanceImage, *, disk_bytes: int
    ) -> AsyncIterator[tuple[Path, str]]:
        """Yield the checked file of an image, and its format, to fill a disk in a Ceph pool."""
        async with self._images.use(image, file_bytes_max=download_bytes_max(disk_bytes)) as source:
            yield source, await check_image_and_get_format(source, _format_of(source, image), disk_bytes)

    async def _unpack_if_worthwhile(self, source: Path, header: Header, required_bytes: int, target: Path) -> None:
        """Unpack an image into the cache as `target`, unless that would save no time or leave no space for the disk."""
        has_reflinks = await asyncio.to_thread(reflinks.can_clone, target.parent)
        if _is_uncompressed_qcow2(source, header, required_bytes) and not has_reflinks:
            return  # each disk is a full copy, which is as fast from the download as from an unpacked file
        cache_and_disk_bytes = 2 * required_bytes
        async with self._space.borrow_if_free(cache_and_disk_bytes) as is_free:
            if not is_free:
                return
            with partial_file(target) as file:
                await qemu_img("convert", "-f", header.format, "-O", "qcow2", source, file)
                if has_reflinks:
                    reflinks.mark_blocks_shared(file)
                await asyncio.to_thread(move, file, target)

    async def _from_unpacked(self, source: Path, new: _NewDisk) -> None:
        """Clone or copy an unpacked image. If the host has no space for that, use the cached file itself."""
        try:
            async with self._making(new, write_bytes=source.stat().st_size) as file:  # noqa: ASYNC240 - it is quick
                if not await asyncio.to_thread(reflinks.clone, source, file):
                    await _copy(source, "qcow2", file)
        except InstanceFailed as failure:
            if failure.reason != "no-disk":
                raise
            await self._take_from_cache(source, new, no_space=failure)

    async def _take_from_cache(self, source: Path, new: _NewDisk, *, no_space: InstanceFailed) -> None:
        """Turn the cached file itself into the disk, because a customer's disk matters more than the cache.

        Raise `no_space` if another instance is using the file.
        """
        async with self._making(new, write_bytes=0, present_bytes=reflinks.private_bytes(source)) as file:
            was_moved = self._images.give_up(source, to=file)
            if not was_moved:
                raise no_space

    async def _convert(self, source: Path, header: Header, new: _NewDisk, *, required_bytes: int) -> None:
        async with self._making(new, write_bytes=required_bytes) as file:
            await _copy(source, header.format, file)

    @contextlib.asynccontextmanager
    async def _making(self, new: _NewDisk, *, write_bytes: int, present_bytes: int = 0) -> AsyncIterator[Path]:
        """Yield an empty file, which becomes the disk when the caller has filled it."""
        async with self._claim(new, write_bytes=write_bytes, present_bytes=present_bytes):
            with partial_file(new.path) as file:
                yield file
                await _finish(file, new)

    def _claim(self, new: _NewDisk, *, write_bytes: int, present_bytes: int = 0) -> AbstractAsyncContextManager[None]:
        """Reserve space for a disk. `write_bytes` are written now, and `present_bytes` are already on the host."""
        unallocated_bytes = max(new.size_bytes - present_bytes, 0)  # what the file may still grow by
        return self._space.claim(write_bytes=write_bytes, disk_bytes=unallocated_bytes, counted=new.counted)


async def check_image_and_get_format(source: Path, stated_format: str, disk_bytes: int) -> str:
    """Return the format of a file that QEMU may open, that is intact, and that fits a disk."""
    header = await asyncio.to_thread(checked_header, source, stated_format, disk_bytes)
    if header.format == "qcow2":
        await check_tables(source)
    return header.format


def _is_uncompressed_qcow2(source: Path, header: Header, content_bytes: int) -> bool:
    """Return whether a file is qcow2, and its content is no larger than the file plus a margin for qcow2's tables."""
    return header.format == "qcow2" and content_bytes <= file_bytes_max(source.stat().st_size)


def _format_of(cached: Path, image: messages.InstanceImage) -> str:
    return "qcow2" if is_unpacked(cached) else image.format


async def _plan(source: Path, stated_format: str, disk: Path, disk_bytes: int | None) -> tuple[Header, _NewDisk]:
    """Check that QEMU may open a file and that it fits the disk. Return its header, and the disk to make of it."""
    bytes_max = _RESCUE_IMAGE_BYTES_MAX if disk_bytes is None else disk_bytes
    header = await asyncio.to_thread(checked_header, source, stated_format, bytes_max)
    size_bytes = header.disk_bytes + _RESCUE_SPARE_BYTES if disk_bytes is None else disk_bytes
    return header, _NewDisk(path=disk, size_bytes=size_bytes, counted=disk_bytes is not None)


async def _check_and_measure(source: Path, header: Header) -> int:
    """Fail for a damaged file. Return the bytes that its content takes as a qcow2 file without compression."""
    if header.format == "qcow2":
        await check_tables(source)
    measured = await qemu_img("measure", "--output=json", "-f", header.format, "-O", "qcow2", source)
    return int(json.loads(measured)["required"])


async def _copy(source: Path, source_format: str, target: Path) -> None:
    copying = qemu_img("convert", "-f", source_format, "-O", "qcow2", source, target)
    await run_with_background(copying, run_writeback_loop(target))


async def _finish(file: Path, new: _NewDisk) -> None:
    await resize(file, new.size_bytes)
    await asyncio.to_thread(move, file, new.path)
