"""Send a stream of messages no faster than the peer reads them."""

from __future__ import annotations

from typing import Final

from bettercompute.protocol.limits import KIB
from bettercompute.transport.calls import ClientCall, ServerCall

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
