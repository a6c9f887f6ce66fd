"""The host's side of one `disk` tunnel: send the disk's block hashes, write the blocks that differ, and flush.

A pass compares the whole disk with its source once. The last pass runs while the source VM is off, and also reads back
what it has written. The host offers a hash for each block, and the CLI answers with `Same`, `Zeros` or the data.

The CLI is the import command, which runs on the source VM's host and reads the source disk.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Protocol

from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.tasks import run_all, wait_for_event
from bettercompute.protocol import disk_frames
from bettercompute.protocol.disk_frames import (
    BLOCK_BYTES,
    WINDOW_BLOCKS,
    Block,
    Hash,
    Key,
    Same,
    Size,
    Stored,
    Zeros,
    blocks_in,
    unexpected_message_error,
)
from bettercompute.transport.disks.blocks import BATCH_BLOCKS, Blocks
from bettercompute.transport.disks.devices import Change

__all__: list[str] = []

# A flush is due after so many changes, or after so long.
_FLUSH_CHANGES: Final = 64
_FLUSH_S: Final = 1.0


class Line(Protocol):
    """The bytes of a tunnel."""

    async def receive(self) -> bytes:
        """Return the next bytes from the CLI, which may be empty."""
        ...

    async def send(self, data: bytes) -> None:
        """Send a few messages."""
        ...


@dataclass(slots=True)
class _Written:
    """What was written since the last flush."""

    end: int = 0
    """The number of the block after the last one that was handled."""
    changed: list[range] = field(default_factory=list)
    digests: dict[int, bytes] = field(default_factory=dict)
    """The hashes of the changed blocks that are not zeros."""


class DiskPass:
    """One connection of a pass over a disk. Its four tasks work at the same time, with short queues between them.

    1. `_offer` hashes the disk's blocks and sends the hashes, at most `WINDOW_BLOCKS` ahead of the answers.
    2. `_receive` validates the CLI's answers, and puts them into `_answers`.
    3. `_write` writes the blocks that differ, and puts a summary into `_unflushed`.
    4. `_flush` flushes them, verifies them in a last pass, and tells the CLI how far the disk is stored.
    """

    def __init__(
        self,
        line: Line,
        disk: Blocks,
        *,
        first_block: int,
        is_last: bool,
        on_stored: Callable[[int], None],
        key: bytes = b"",
    ) -> None:
        """`on_stored` gets the number of the first block that is not flushed yet. With a `key`, hashes are GMACs."""
        self._line = line
        self._disk = disk
        self._blocks = range(first_block, blocks_in(disk.size_bytes))
        self._is_last_pass = is_last
        self._key = key
        self._on_stored = on_stored
        self._offered = first_block  # the first block whose hash is not sent yet
        self._answered = first_block  # the first block that the CLI has not answered yet
        self._has_answer = asyncio.Event()
        self._answers: asyncio.Queue[tuple[range, Same | Zeros | Block]] = asyncio.Queue(BATCH_BLOCKS)
        self._unflushed: asyncio.Queue[_Written] = asyncio.Queue(1)

    async def run(self) -> None:
        """Return when the disk matches the CLI's source. Raises `Refused`, `InstanceFailed` or `OSError`."""
        keys = [Key(self._key)] if self._key else []
        await self._line.send(disk_frames.encode(Size(self._disk.size_bytes), *keys, Stored(self._blocks.start)))
        if self._blocks:
            await run_all(self._offer(), self._receive(), self._write(), self._flush())

    async def _offer(self) -> None:
        async with contextlib.aclosing(self._disk.scan([self._blocks])) as batches:
            async for batch in batches:
                digests = await self._disk.digests(batch, key=self._key)
                end = batch[-1].blocks.stop
                while end > self._answered + WINDOW_BLOCKS:
                    await wait_for_event(self._has_answer, timeout_s=None)
                self._offered = end
                # A run is either one block with data, or consecutive blocks of zeros.
                offers: list[Hash | Zeros] = [
                    Hash(digests[run.blocks.start]) if run.data else Zeros(len(run.blocks)) for run in batch
                ]
                await self._line.send(disk_frames.encode(*offers))

    async def _receive(self) -> None:
        decoder = disk_frames.Decoder()
        while self._answered < self._blocks.stop:
            for message in decoder.feed(await self._line.receive()):
                if not isinstance(message, Same | Zeros | Block):
                    raise unexpected_message_error(f"a message `{type(message).__name__}` to the host")
                end = self._answered + (1 if isinstance(message, Block) else message.count)
                # This check ensures that no block is written before it was hashed, or beyond the disk's end.
                if end > self._offered:
                    raise unexpected_message_error("an answer about blocks that the host has not offered")
                if self._is_last_pass and isinstance(message, Block) and not message.digest:
                    raise unexpected_message_error("a block without a hash in a last pass")
                await self._answers.put((range(self._answered, end), message))
                self._answered = end
                self._has_answer.set()

    async def _write(self) -> None:
        clock = asyncio.get_running_loop().time
        written, flush_at = _Written(), clock() + _FLUSH_S
        while True:
            answers = [await self._answers.get()]
            answers += [self._answers.get_nowait() for _ in range(self._answers.qsize())]  # write them in one batch
            changes: list[Change] = []
            for blocks, answer in answers:
                written.end = blocks.stop
                if not isinstance(answer, Same):
                    changes += _changes(blocks, answer)
                    written.changed.append(blocks)
                if isinstance(answer, Block):
                    written.digests[blocks.start] = answer.digest
            if changes:
                await self._disk.write(changes)
            is_done = written.end == self._blocks.stop
            if is_done or len(written.changed) >= _FLUSH_CHANGES or clock() >= flush_at:
                await self._unflushed.put(written)
                written, flush_at = _Written(), clock() + _FLUSH_S
            if is_done:
                return

    async def _flush(self) -> None:
        end = self._blocks.start
        while end < self._blocks.stop:
            written = await self._unflushed.get()
            if written.changed:
                await self._disk.flush()
            # Only the last pass reads back. Its comparison of hashes also verifies what earlier passes wrote.
            if self._is_last_pass:
                await self._verify(written)
            end = written.end
            self._on_stored(end)
            await self._line.send(disk_frames.encode(Stored(end)))

    async def _verify(self, written: _Written) -> None:
        """Read the changed blocks back, and fail if their hashes are not those that the CLI has sent."""
        found: dict[int, bytes] = {}
        async with contextlib.aclosing(self._disk.scan(_joined(written.changed))) as batches:
            async for batch in batches:
                found |= await self._disk.digests(batch, key=self._key)
        # The symmetric difference has the (block number, hash) pairs that are on only one side.
        if wrong := found.items() ^ written.digests.items():
            first_wrong_block = min(wrong)[0]  # a block has 1 MiB
            problem = f"the host reads other data at MiB {first_wrong_block} of the disk than the source has"
            raise InstanceFailed("disk-differs", f"{problem}: try again, and if it recurs, test the host's storage")


def _changes(blocks: range, answer: Zeros | Block) -> list[Change]:
    offset = blocks.start * BLOCK_BYTES
    if isinstance(answer, Zeros):
        return [Change(offset, len(blocks) * BLOCK_BYTES, None)]
    return [Change(offset + within, length, data) for within, length, data in answer.iter_extents()]


def _joined(ranges: list[range]) -> list[range]:
    """Return ascending ranges with neighbours joined, so that their blocks are read and hashed in batches."""
    joined: list[range] = []
    for blocks in ranges:
        if joined and joined[-1].stop == blocks.start:
            joined[-1] = range(joined[-1].start, blocks.stop)
        else:
            joined.append(blocks)
    return joined
