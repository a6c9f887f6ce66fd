"""Recreate an EFI system partition for another sector size. Firmware needs a FAT with the disk's sector size."""

from __future__ import annotations

import tempfile
from pathlib import Path

from bettercompute.daemon.blocking import run_blocking
from bettercompute.daemon.handlers import HandlerContext
from bettercompute.daemon.ramdisk.disk_writer import reading
from bettercompute.daemon.ramdisk.machine import FoundDisk
from bettercompute.daemon.ramdisk.tools import run_tool
from bettercompute.metal.partitions import Partition

__all__ = ["remake"]


async def remake(
    context: HandlerContext, disk: FoundDisk, partition: Partition, *, sector_bytes: int, to: Path
) -> None:
    """Copy a partition's FAT file system into the new file `to`. Keep its size, and the id and label for fstab."""
    with reading(disk) as read:
        boot_sector = await run_blocking(lambda: read(partition.start_bytes, 512))
    # The volume id (4 bytes, little-endian) is at byte 39 in FAT12 and FAT16, and at 67 in FAT32. The label (11 bytes)
    # follows it. FAT32 is recognized by a 0 in the 16-bit field for the FAT's size, at byte 22.
    id_offset = 39 if any(boot_sector[22:24]) else 67
    volume_id = boot_sector[id_offset : id_offset + 4][::-1].hex()
    label = boot_sector[id_offset + 4 : id_offset + 15].decode("latin-1").rstrip()
    label_options = ("-n", label) if label.isascii() and label.isprintable() and label not in {"", "NO NAME"} else ()
    size_kib = str(partition.size_bytes // 1024)
    await run_tool(context, "mkfs.vfat", "-S", str(sector_bytes), "-i", volume_id, *label_options, "-C", to, size_kib)
    # For mtools, `DISK@@OFFSET` is the volume at that byte, and `::` is its root folder.
    with tempfile.TemporaryDirectory(dir=to.parent) as folder:
        await run_tool(context, "mcopy", "-s", "-Q", "-i", f"{disk.path}@@{partition.start_bytes}", "::*", folder)
        await run_tool(context, "mcopy", "-s", "-Q", "-i", to, *await run_blocking(lambda: _files(folder)), "::")


def _files(folder: str) -> list[Path]:
    return sorted(Path(folder).iterdir())
