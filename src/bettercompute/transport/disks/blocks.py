"""A disk as numbered blocks, for an event loop. Threads read and write, so the loop never waits for the disk.

Both ends of a disk import use it. The host sends an *offer* for each block, which is the hash of what it has, and the
command line answers with the blocks that differ. The *window* is how many blocks the offers may be ahead of the
answers. A *stretch* is a range of blocks that is searched for holes at once. No batch crosses the end of a stretch.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
from array import array
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Final

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from bettercompute.protocol.disk_frames import BLOCK_BYTES, WINDOW_BLOCKS, blocks_in
from bettercompute.transport.disks.devices import Change, Device, Extent

__all__: list[str] = []

BATCH_BLOCKS: Final = 4
"""How many blocks are read, hashed or written at once."""
# With its holes, a batch can span a whole stretch. Each end may hold one batch back while it waits for the other end,
# so the window must span two stretches, or both could wait for ever. Four leave a margin.
_STRETCH_BLOCKS: Final = WINDOW_BLOCKS // 4
_THREADS: Final = BATCH_BLOCKS + 2
_ZERO_BLOCK: Final = bytes(BLOCK_BYTES)


@dataclass(frozen=True, slots=True)
class BlockRun:
    """One block with data, or any number of blocks of zeros."""

    blocks: range
    data: bytearray | None = None


class Blocks:
    """The blocks of a device. Behind its end are zeros. The methods raise `OSError`."""

    def __init__(self, device: Device, threads: ThreadPoolExecutor) -> None:
        self.size_bytes = device.size_bytes
        self.read_bytes = 0
        self._device = device
        self._threads = threads
        self._loop = asyncio.get_running_loop()

    async def scan(self, ranges: Iterable[range]) -> AsyncGenerator[list[BlockRun]]:
        """Yield the content of these blocks in batches. The next one is read meanwhile, and holes are never read.

        The data of a batch is overwritten once the caller asks for the next one.
        """
        batches = self._batches(ranges)

        def read() -> list[BlockRun]:
            return next(batches, [])

        ahead = self._loop.run_in_executor(self._threads, read)
        try:
            while batch := await ahead:
                ahead = self._loop.run_in_executor(self._threads, read)
                yield batch
        finally:
            ahead.cancel()
            await asyncio.gather(ahead, return_exceptions=True)

    async def allocated(self) -> Sequence[int]:
        """Return the numbers of the blocks that a scan of the whole device would read."""
        numbers = array("I")
        for first in range(0, blocks_in(self.size_bytes), _STRETCH_BLOCKS):
            stretch = range(first, first + _STRETCH_BLOCKS)
            numbers.extend(await self._loop.run_in_executor(self._threads, self._allocated, stretch))
        return numbers

    async def digests(self, runs: Iterable[BlockRun], *, key: bytes = b"") -> dict[int, bytes]:
        """Return the hash of each block that has data, by its number: its SHA-256, or with a key its `_gmac`."""
        blocks = {run.blocks.start: run.data for run in runs if run.data is not None}
        if key:  # 15 times as fast, so a thread would cost more than it saves
            return {number: _gmac(key, number, data) for number, data in blocks.items()}
        hashing = (self._loop.run_in_executor(self._threads, _sha256, data) for data in blocks.values())
        return dict(zip(blocks, await asyncio.gather(*hashing), strict=True))

    async def write(self, changes: Sequence[Change]) -> None:
        """Make changes, but not those parts that lie behind the device's end."""
        within = [
            Change(offset, kept_bytes, None if data is None else data[:kept_bytes])
            for offset, length, data in changes
            if (kept_bytes := min(length, self.size_bytes - offset)) > 0
        ]
        await self._loop.run_in_executor(self._threads, self._device.write, within)

    async def flush(self) -> None:
        """Return when all changes so far would outlast a power cut."""
        await self._loop.run_in_executor(self._threads, self._device.flush)

    def _batches(self, ranges: Iterable[range]) -> Iterator[list[BlockRun]]:
        # One set is read while the caller has the other. New buffers would double the CPU time, by their page faults.
        buffers = itertools.cycle([bytearray(BLOCK_BYTES) for _ in range(BATCH_BLOCKS)] for _ in range(2))
        for blocks in ranges:
            for first in blocks[::_STRETCH_BLOCKS]:
                end = min(first + _STRETCH_BLOCKS, blocks.stop)
                numbers, position = self._allocated(range(first, end)), first
                for index in range(0, len(numbers), BATCH_BLOCKS):
                    runs = self._read(numbers[index : index + BATCH_BLOCKS], next(buffers), after=position)
                    position = runs[-1].blocks.stop
                    yield runs
                if position < end:
                    yield [BlockRun(range(position, end))]

    def _allocated(self, blocks: range) -> list[int]:
        extent = self._extent(blocks)
        found = self._device.data_in(extent) if extent.length > 0 else []
        return sorted({n for offset, length in found for n in range(offset // BLOCK_BYTES, blocks_in(offset + length))})

    def _read(self, numbers: Sequence[int], buffers: Sequence[bytearray], *, after: int) -> list[BlockRun]:
        """Return these blocks, and the holes before each from the block `after` on."""
        runs = []
        contents = self._device.read([self._extent(range(number, number + 1)) for number in numbers], buffers)
        for number, data in zip(numbers, contents, strict=True):
            self.read_bytes += len(data)
            data.extend(_ZERO_BLOCK[len(data) :])
            if after < number:
                runs.append(BlockRun(range(after, number)))
            after = number + 1
            runs.append(BlockRun(range(number, after), None if data == _ZERO_BLOCK else data))
        return runs

    def _extent(self, blocks: range) -> Extent:
        offset = blocks.start * BLOCK_BYTES
        return Extent(offset, min(blocks.stop * BLOCK_BYTES, self.size_bytes) - offset)


@contextlib.asynccontextmanager
async def open_blocks(opening: AbstractAsyncContextManager[Device]) -> AsyncIterator[Blocks]:
    """Open a device, and yield its blocks. After the block, no thread touches it any more."""
    threads = ThreadPoolExecutor(_THREADS, thread_name_prefix="disk")
    try:
        async with opening as device:
            yield Blocks(device, threads)
    finally:
        await asyncio.to_thread(threads.shutdown, cancel_futures=True)


def _gmac(key: bytes, number: int, data: bytearray) -> bytes:
    """Return the SHA-256 of a block's AES-GMAC tag. The block's number is the nonce.

    Anybody who knows the key can make two blocks with the same tag, so only the two ends of one tunnel know it.

    The SHA-256 hides the tag from a client that may write the disk but not read it. That client knows each tunnel's
    key, so a bare tag would give it one linear equation in the block's content. By opening many tunnels, it could
    collect enough equations to compute that content.
    """
    return hashlib.sha256(AESGCM(key).encrypt(number.to_bytes(12), b"", data)).digest()


def _sha256(data: bytearray) -> bytes:
    return hashlib.sha256(data).digest()
