"""Predict how long an imported VM will be down while its disks are copied for the last time.

An import copies a disk in passes, each of which sends only the changed blocks. The VM is off during the last pass.
That pass reads every block that may hold data. It skips the holes of a file, but reads a block device in full.
"""

from __future__ import annotations

import contextlib
import time
from dataclasses import dataclass
from typing import Final

from bettercompute.cli.disk_sources import SourceDisk, open_source_disk
from bettercompute.protocol.disk_frames import BLOCK_BYTES, KEY_BYTES
from bettercompute.transport.disks.blocks import BATCH_BLOCKS, open_blocks

__all__: list[str] = []

_SAMPLES: Final = 16
_SENT_PERCENT_MAX: Final = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class LastPass:
    """The bytes that the last pass reads, and its duration."""

    read_bytes: int
    duration_ms: int


def is_like_last_pass(*, read_bytes: int, sent_bytes: int) -> bool:
    """Return whether a pass sent so little that its duration predicts that of the last pass."""
    return 100 * sent_bytes <= _SENT_PERCENT_MAX * read_bytes


async def predict(disk: SourceDisk) -> LastPass:
    """Predict the last pass by timing how long it takes to read and hash a sample of the disk. Raises `OSError`."""
    async with open_blocks(open_source_disk(disk)) as blocks:
        allocated = await blocks.allocated()  # the numbers of the blocks that may hold data
        # Sample the whole disk, because the unused parts of a thin volume are read much faster than its data.
        stride = max(BATCH_BLOCKS, len(allocated) // _SAMPLES)
        samples = (range(first, first + BATCH_BLOCKS) for first in allocated[::stride])
        began_s = time.monotonic()
        async with contextlib.aclosing(blocks.scan(samples)) as batches:
            async for batch in batches:
                await blocks.digests(batch, key=bytes(KEY_BYTES))
        read_bytes = min(len(allocated) * BLOCK_BYTES, blocks.size_bytes)
        sampled_bytes = max(blocks.read_bytes, 1)
        duration_s = (time.monotonic() - began_s) * read_bytes / sampled_bytes
    return LastPass(read_bytes=read_bytes, duration_ms=round(duration_s * 1000))
