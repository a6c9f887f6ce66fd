"""Make two whole disks a Linux RAID 1.

Metadata 1.0 lies at the end, so each disk also reads as an ordinary one. That lets firmware boot from either, and lets
a deployment write both disks directly while the array is stopped.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from bettercompute.daemon.handlers import HandlerContext, HandlerFailed
from bettercompute.daemon.ramdisk.machine import FoundDisk, Machine
from bettercompute.daemon.ramdisk.tools import run_tool
from bettercompute.metal.partitions import MIB

__all__ = ["make_mirror", "usable_bytes"]

# More than the superblock, the bitmap and the list of bad blocks take.
_METADATA_BYTES: Final = 16 * MIB


def usable_bytes(disks: Sequence[FoundDisk]) -> int:
    """Return the size of one disk, or of the mirror over two."""
    smallest = min(disk.facts.size_bytes for disk in disks)
    return smallest if len(disks) == 1 else smallest // MIB * MIB - _METADATA_BYTES


async def make_mirror(context: HandlerContext, machine: Machine, disks: Sequence[FoundDisk]) -> None:
    """Write the array's metadata, stop the array, and read the metadata back. Raises `HandlerFailed`."""
    if machine.pretend:
        return
    paths = [disk.path for disk in disks]
    await run_tool(
        context,
        *("mdadm", "--create", "/dev/md0", "--run", "--level=1", f"--raid-devices={len(disks)}", "--metadata=1.0"),
        *(f"--size={usable_bytes(disks) // 1024}K", "--bitmap=internal", "--name=root", "--homehost=any"),
        # Both disks get the same writes, and nothing reads the rest before it has written it.
        "--assume-clean",
        *paths,
    )
    await run_tool(context, "mdadm", "--stop", "/dev/md0")
    reports = [(await run_tool(context, "mdadm", "--examine", "--export", path)).splitlines() for path in paths]
    arrays = {line for report in reports for line in report if line.startswith("MD_UUID=")}
    if len(arrays) != 1 or not all("MD_LEVEL=raid1" in report for report in reports):
        raise HandlerFailed("program-failed", "mdadm reported success, but the disks are not members of one RAID 1")
