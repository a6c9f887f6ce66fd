"""The client side of a `disk` tunnel: compare the source disk with the host's copy, and send the blocks that differ.

A pass is one run over the whole disk. The host describes its copy in block order with offers: each is the hash of one
block, or a count of zero blocks. The client answers each with `Same`, `Zeros` or the block's data.

Before the offers, the host sends its disk's `Size`, possibly a `Key` for the hashes, and a first `Stored` with the
block at which the pass starts or resumes. Each later `Stored` reports how far the host has flushed. The *last* pass is
the one after the source VM's shutdown. A `BlockRun` is one block of data, or several zero blocks with `data` None.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from bettercompute.cli.tunnel_client import ClientTunnel
from bettercompute.cli.tunnel_streams import both_ways
from bettercompute.protocol import disk_frames
from bettercompute.protocol.disk_frames import (
    BLOCK_BYTES,
    WINDOW_BLOCKS,
    Block,
    Hash,
    Key,
    Message,
    Same,
    Size,
    Stored,
    Zeros,
    blocks_in,
    unexpected_message_error,
)
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.tunnel_frames import Closed, Data
from bettercompute.text.quantities import format_size
from bettercompute.transport.disks.blocks import BlockRun, Blocks

__all__: list[str] = []


@dataclass(slots=True, kw_only=True)
class CopyState:
    """How far the copy of a disk has got. The counters include what was repeated after a lost connection."""

    size_bytes: int = 0
    """The size of the source disk."""
    done_bytes: int = 0
    """The host has flushed the disk up to here."""
    read_bytes: int = 0
    """The bytes read from the source. Holes are not read."""
    sent_bytes: int = 0
    verified_bytes: int = 0
    """The bytes of data blocks whose hashes matched on both sides, plus those that the last pass sent with a hash."""
    waiting: str = ""
    """The error after which the copy is waiting to reconnect. Empty: it is not waiting."""


class DiskPass:
    """One connection of a pass over a disk. It updates `state`, and then calls `changed`."""

    def __init__(
        self, tunnel: ClientTunnel, source: Blocks, *, last: bool, state: CopyState, changed: Callable[[], None]
    ) -> None:
        self.has_advanced = False
        """Whether the host has flushed anything on this connection."""
        self._tunnel = tunnel
        self._source = source
        self._is_last_pass = last
        self._key = b""
        """The key for the hashes. Empty: the host has sent none."""
        self._state = state
        self._changed = changed
        self._blocks: asyncio.Future[range] = asyncio.get_running_loop().create_future()
        """The blocks that this connection has to process."""
        self._offers: asyncio.Queue[Zeros | Hash] = asyncio.Queue()
        self._unanswered_zeros = 0
        """How many zero blocks of the host's latest offer are still unanswered."""
        self._host_blocks: int | None = None
        """The number of blocks in the host's disk. None until its `Size` has arrived."""
        self._stored_blocks = 0
        """How many blocks, from the start of the disk, the host has flushed."""
        self._read_before_bytes = state.read_bytes

    async def run(self) -> Closed:
        """Return the tunnel's last frame. Its `reason` is empty if the host has stored the whole disk.

        Raises `TunnelLost`, `Refused`, and `OSError` for the source.
        """
        closed = await both_ways(self._receive(), self._send())
        if not closed.reason and self._stored_blocks != self._host_blocks:
            raise unexpected_message_error("its end before that of the disk")
        return closed

    @property
    def _has_begun(self) -> bool:
        """Whether the first `Stored` has arrived. The `Key` must come before it, and the offers after it."""
        return self._blocks.done()

    async def _receive(self) -> Closed:
        """Receive frames until the tunnel closes. Never block on `_send`, or client and host could deadlock."""
        decoder = disk_frames.Decoder()
        while not isinstance(frame := await self._tunnel.receive(), Closed):
            for message in decoder.feed(frame.data) if isinstance(frame, Data) else ():
                self._handle_message(message)
        return frame

    def _handle_message(self, message: Message) -> None:
        match message:
            case Size(size_bytes) if self._host_blocks is None:
                if size_bytes < self._source.size_bytes:
                    sizes = f"{format_size(self._source.size_bytes)}, and the instance's only {format_size(size_bytes)}"
                    fix = "delete the instance, and import it with a larger disk"
                    raise refuse(Reason.BAD_REQUEST, f"the source's disk has {sizes}", fix=fix)
                self._host_blocks = blocks_in(size_bytes)
            case Key(key) if not self._has_begun:
                self._key = key
            case Stored(end) if self._host_blocks is not None and self._stored_blocks <= end <= self._host_blocks:
                if self._has_begun:
                    self.has_advanced = True
                else:  # the first `Stored` says where this connection starts, which lets `_send` begin
                    self._blocks.set_result(range(end, self._host_blocks))
                self._stored_blocks = end
                self._state.done_bytes = min(end * BLOCK_BYTES, self._source.size_bytes)
                self._state.waiting = ""
                self._changed()
            case Zeros() | Hash() if self._has_begun and self._offers.qsize() < WINDOW_BLOCKS:
                self._offers.put_nowait(message)
            case _:
                raise unexpected_message_error(f"a message `{type(message).__name__}` out of place")

    async def _send(self) -> None:
        blocks = await self._blocks  # known once the first `Stored` has arrived
        async with contextlib.aclosing(self._source.scan([blocks])) as batches:
            async for batch in batches:
                data = disk_frames.encode(*await self._answers(batch))
                await self._tunnel.send(data)
                self._state.sent_bytes += len(data)
                self._state.read_bytes = self._read_before_bytes + self._source.read_bytes
                self._changed()

    async def _answers(self, batch: Sequence[BlockRun]) -> list[Message]:
        """Return the answers to the host's offers for these runs of the source, and count the verified bytes."""
        pairs = [pair for run in batch for pair in await self._with_offers(run)]
        # If the host has zeros and the source has data, they differ, so no hash is needed to compare them.
        # The last pass hashes all data anyway, so that every block is verified.
        digests = await self._source.digests(
            (run for run, host_hash in pairs if host_hash or self._is_last_pass), key=self._key
        )
        answers: list[Message] = []
        for run, host_hash in pairs:
            digest = digests.get(run.blocks.start, b"")
            if run.data is None:
                # The source has zeros. Where the host has data, it must clear it.
                answers.append(Zeros(len(run.blocks)) if host_hash else Same(len(run.blocks)))
            elif host_hash and host_hash == digest:
                answers.append(Same(1))
            else:
                answers.append(Block.of(run.data, digest if self._is_last_pass else b""))
            is_verified = bool(digest) and (self._is_last_pass or digest == host_hash)
            if is_verified:
                self._state.verified_bytes += min(BLOCK_BYTES, self._source.size_bytes - run.blocks.start * BLOCK_BYTES)
        return answers

    async def _with_offers(self, run: BlockRun) -> list[tuple[BlockRun, bytes]]:
        """Split a run at the boundaries of the host's offers, and return each part with the host's hash of it.

        The hash is empty where the host has zeros.
        """
        parts = []
        rest = run.blocks
        while rest:
            # An offer of zeros may reach beyond a run. Its remainder then comes before the next offer.
            offer = Zeros(self._unanswered_zeros) if self._unanswered_zeros else await self._offers.get()
            if isinstance(offer, Hash):
                count, digest = 1, offer.digest
            else:
                count, digest = min(offer.count, len(rest)), b""
                self._unanswered_zeros = offer.count - count
            parts.append((BlockRun(rest[:count], run.data), digest))
            rest = rest[count:]
        return parts
