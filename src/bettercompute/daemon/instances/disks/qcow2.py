"""Check qcow2 files that others have written, and run qemu-img on them."""

from __future__ import annotations

import json
from pathlib import Path

from bettercompute.daemon.instances.folders import disk_full
from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.errors import Refused
from bettercompute.vms.images.image_header import HEADER_BYTES, Header, check_fits, read_header

__all__ = ["check_tables", "checked_header", "drop_bitmaps", "file_bytes_max", "qemu_img", "without_backing"]

_COPY_TIMEOUT_S = 2 * 3600
_SECTOR_BYTES = 512
# The exit statuses of `qemu-img check`. It also reports "incomplete" for a file that is too damaged to be opened.
_CHECK_INCOMPLETE, _CHECK_CORRUPT, _CHECK_LEAKS = 1, 2, 3


def checked_header(image: Path, stated_format: str, disk_bytes: int | None = None) -> Header:
    """Return the header of an image that QEMU may open, and that fits a disk. Raises `InstanceFailed`."""
    if not stated_format:
        raise InstanceFailed("image-unreadable", "the image has no format: add it again with `--format`")
    with image.open("rb") as file:
        try:
            header = read_header(file.read(HEADER_BYTES), file_bytes=image.stat().st_size, stated_format=stated_format)
            if disk_bytes is not None:
                check_fits(header.disk_bytes, disk_bytes=disk_bytes)
        except Refused as refusal:
            raise InstanceFailed(refusal.reason, refusal.message) from None
    return header


async def check_tables(image: Path) -> None:
    """Fail with `image-unreadable` for a damaged file, and with `ProgramFailed` if the host could not check it.

    `qemu-img convert` would read what is missing of a truncated file as zeros.
    """
    try:
        await run_program("qemu-img", "check", "-f", "qcow2", image, timeout_s=600)
    except ProgramFailed as failure:
        if failure.status == _CHECK_LEAKS:
            return  # Leaked clusters only waste space.
        if failure.is_hosts_fault or failure.status not in (_CHECK_INCOMPLETE, _CHECK_CORRUPT):
            raise
        raise InstanceFailed(
            "image-unreadable", f"the image is damaged or truncated: build or copy it again ({failure.problem[-200:]})"
        ) from None


async def drop_bitmaps(disk: Path) -> None:
    """Remove the dirty bitmaps of a stopped guest's disk.

    QEMU refuses to revert or grow a disk whose bitmap has missed writes, as after a crash.
    """
    facts = json.loads(await qemu_img("info", "--output=json", without_backing(disk)))
    for bitmap in facts["format-specific"]["data"].get("bitmaps", ()):
        await qemu_img("bitmap", "--remove", without_backing(disk), bitmap["name"])


async def resize(disk: Path, size_bytes: int) -> None:
    """Grow a disk to `size_bytes`, rounded up to whole sectors."""
    padding_bytes = -size_bytes % _SECTOR_BYTES
    await qemu_img("resize", without_backing(disk), str(size_bytes + padding_bytes))


def file_bytes_max(disk_bytes: int) -> int:
    """Return how large the file of a full disk is, with its tables."""
    return disk_bytes + disk_bytes // 50 + HEADER_BYTES


def without_backing(disk: Path) -> str:
    """Return a file name that makes QEMU open a qcow2 file and ignore any backing file in its header."""
    return "json:" + json.dumps({"driver": "qcow2", "backing": None, "file": {"driver": "file", "filename": str(disk)}})


async def qemu_img(*arguments: str | Path, launcher: tuple[str, ...] = ()) -> str:
    """Run qemu-img, and return its output. `launcher` is a command prefix to run it under."""
    try:
        return await run_program(*launcher, "qemu-img", *arguments, timeout_s=_COPY_TIMEOUT_S)
    except ProgramFailed as failure:
        if failure.is_disk_full:
            raise disk_full() from None
        raise
