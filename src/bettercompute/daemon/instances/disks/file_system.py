"""The file system of the disks: how much space it really has, also on a pool of LVM or ZFS."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bettercompute.daemon.instances.disks.thin_pools import thin_space
from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.daemon.kernel_text import MOUNTINFO
from bettercompute.daemon.state_folder import file_system_of

__all__: list[str] = []

_BLKZNAME: Final = 0x8100127D  # from ZFS's sys/fs/zfs.h
_ZFS_S: Final = 10
_SIGNIFICANT_BITS: Final = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class FileSystemSpace:
    """One measurement. Blocks that are reserved for root are left out, because QEMU runs as another user."""

    total_bytes: int
    available_bytes: int
    unbacked_bytes: int = 0
    """The additional free space that `df` shows, but the thin pool does not have."""


def space_at(folder: Path) -> FileSystemSpace:
    """Return the space of the file system that holds a folder, or will hold it. It blocks."""
    folder = _nearest_existing(folder)
    status = os.statvfs(folder)
    reserved_blocks = status.f_bfree - status.f_bavail
    total_bytes = (status.f_blocks - reserved_blocks) * status.f_frsize
    shown_bytes = available_bytes = status.f_bavail * status.f_frsize
    if pool := thin_space(folder.stat().st_dev):
        total_bytes = min(total_bytes, _round_down(pool.total_bytes))
        available_bytes = min(available_bytes, pool.available_bytes)
    elif is_zfs(folder):
        total_bytes = _round_down(total_bytes)
    return FileSystemSpace(
        total_bytes=total_bytes,
        available_bytes=min(available_bytes, total_bytes),
        unbacked_bytes=shown_bytes - available_bytes,
    )


def is_zfs(path: Path) -> bool:
    """Return whether a file or a folder is in a ZFS dataset."""
    # ZFS has no block device, so its major number is 0, and a host with XFS or ext4 need not read its mounts.
    return not os.major(path.stat().st_dev) and file_system_of(path, Path("/", MOUNTINFO)) == "zfs"


def uncompressed_bytes(disk: Path) -> int:
    """Return the space that a qcow2 file would take on another host.

    On ZFS the file's length is used, because `st_blocks` counts compressed blocks and lags behind writes.
    """
    status = disk.stat()
    return status.st_size if is_zfs(disk) else status.st_blocks * 512


async def find_overcommitted_zvol(folder: Path) -> str:
    """Return the name of the zvol that holds a folder, if its pool lacks the space to fill it. Otherwise ""."""
    with contextlib.suppress(OSError, ProgramFailed, ValueError):
        if name := await asyncio.to_thread(_zvol_of, folder):
            argv = ("zfs", "get", "-Hpo", "value", "volsize,logicalreferenced,available", name)
            # `available` includes what is reserved for the zvol.
            output = await run_program(*argv, timeout_s=_ZFS_S)
            size_bytes, referenced_bytes, available_bytes = map(int, output.split())
            return name if referenced_bytes + available_bytes < size_bytes else ""
    return ""


def _zvol_of(folder: Path) -> str:
    number = _nearest_existing(folder).stat().st_dev
    device = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve().name
    if not device.startswith("zd"):
        return ""
    with Path("/dev", device).open("rb", buffering=0) as zvol:
        return os.fsdecode(fcntl.ioctl(zvol, _BLKZNAME, bytes(256)).partition(b"\0")[0])


def _nearest_existing(folder: Path) -> Path:
    return next(path for path in (folder, *folder.parents) if path.exists())


def _round_down(size_bytes: int) -> int:
    """Round a size down to its highest `_SIGNIFICANT_BITS` bits, which loses less than 1 %.

    A volume's share of a thin pool changes with every write, and each new size would make bcd send a new report.
    """
    dropped_bits = max(size_bytes.bit_length() - _SIGNIFICANT_BITS, 0)
    return size_bytes >> dropped_bits << dropped_bits
