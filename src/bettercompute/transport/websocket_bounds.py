"""The limit that the library `websockets` lacks: on frames that cause work and carry nothing."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from websockets.frames import Frame, Opcode
from websockets.protocol import Protocol

from bettercompute.protocol.limits import KIB
from bettercompute.transport.h2_bounds import AbuseBucket, EnhanceYourCalm
from bettercompute.transport.limits import DEFAULT_LIMITS

__all__ = ["FrameBudget", "slices"]

# The library parses all that it is given before a frame can be counted. This much holds 2,700 frames at most.
_SLICE_BYTES: Final = 16 * KIB
_POLICY_VIOLATION: Final = 1008


def slices(data: bytes) -> Iterator[bytes]:
    """Cut received data into pieces that are parsed quickly, whatever they hold."""
    return (data[start : start + _SLICE_BYTES] for start in range(0, len(data), _SLICE_BYTES))


class FrameBudget:
    """Counts the pings, pongs and empty frames of one WebSocket, with the limits of an HTTP/2 connection."""

    def __init__(self, *, now_ms: int) -> None:
        self._bucket = AbuseBucket.full(DEFAULT_LIMITS, now_ms=now_ms)

    def admits(self, protocol: Protocol, *, now_ms: int) -> bool:
        """Count the frames that were just parsed. Past the limit, drop them and fail the connection."""
        try:
            for event in protocol.events:
                if isinstance(event, Frame) and (event.opcode in (Opcode.PING, Opcode.PONG) or not event.data):
                    self._bucket.spend("pings or empty frames", now_ms=now_ms)
        except EnhanceYourCalm:
            protocol.events_received()
            protocol.data_to_send()  # the pongs
            protocol.fail(_POLICY_VIOLATION, "too many pings or empty frames")
            return False
        return True
