"""Follow the pace of a link: send no faster than the peer reads, and wait longer while a transfer moves."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Final

from bettercompute.protocol.limits import KIB
from bettercompute.transport.calls import ClientCall, ServerCall
from bettercompute.transport.progress import Progress

__all__ = ["BURST_BYTES", "send_paced"]

BURST_BYTES: Final = 256 * KIB
"""How much bulk data moves in one turn of the event loop. Each turn wakes the next process, which costs more than
copying a message does."""
# Only large messages may gather: the queue of a call also limits their number.
_BULK_MESSAGE_BYTES_MIN: Final = 32 * KIB


async def send_paced(call: ClientCall | ServerCall, message: bytes) -> None:
    """Queue a message, and wait until it is sent, unless it is large and a burst has room for more."""
    call.send(message)
    if len(message) < _BULK_MESSAGE_BYTES_MIN or call.queued_bytes >= BURST_BYTES:
        await call.drained()


@contextlib.asynccontextmanager
async def transfer_timeout(progress: Progress, idle_s: float, *, longest_s: float) -> AsyncIterator[None]:
    """Raise `TimeoutError` after `idle_s`, or later if a transfer is under way, but after `longest_s` at most."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        if left_ms := progress.stalls_in_ms():
            timer = loop.call_later(left_ms / 1000, check)
        elif not bound.expired():
            bound.reschedule(loop.time())

    async with asyncio.timeout(longest_s) as bound:
        timer = loop.call_later(idle_s, check)
        try:
            yield
        finally:
            timer.cancel()
