"""Recognize a disk whose logical sectors are not of 512 bytes, which is the only size that an instance's disks have.

A partition table counts in sectors, so the guest would not find the partitions of such a disk.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection
from typing import Final

from bettercompute.cli.disk_sources import SourceDisk, open_source_disk, refuse_unreadable_source
from bettercompute.transport.disks.devices import Extent

__all__: list[str] = []

_GPT_SIGNATURE: Final = b"EFI PART"
# The type of the first partition in an MBR, and the type that says that a GPT follows.
_MBR_TYPE_OFFSET: Final = 450
_PROTECTIVE_TYPE: Final = 0xEE
# Captures the device, which only `-set device.scsi1.logical_block_size=4096` names, and the size.
_ARGUMENT: Final = re.compile(r"(?:\bdevice\.(\w+)\.)?logical_block_size\D+(\w+)")


def is_set_by_arguments(arguments: str, *, skipped: Collection[str]) -> bool:
    """Return whether a VM's own arguments for QEMU may give another sector size to a disk that is not `skipped`."""
    return any(size != "512" and device not in skipped for device, size in _ARGUMENT.findall(arguments))


async def is_partitioned_for_4096(disk: SourceDisk) -> bool:
    """Return whether a disk's GPT, which begins in its second sector, begins at byte 4096.

    This finds a disk that has its sector size from a SCSI device of the host, which no configuration shows.
    """
    try:
        async with open_source_disk(disk) as device:
            start = b"".join(await asyncio.to_thread(device.read, [Extent(0, min(8192, device.size_bytes))]))
    except OSError as error:
        raise refuse_unreadable_source(disk, error.strerror or str(error)) from None
    is_at_4096_only = start.startswith(_GPT_SIGNATURE, 4096) and not start.startswith(_GPT_SIGNATURE, 512)
    return is_at_4096_only and start[_MBR_TYPE_OFFSET] == _PROTECTIVE_TYPE
