"""The frames of the streams that share one tunnel. See docs/internals/protocol-tunnels.md, "Streams in a tunnel".

Only the standard library is imported, because the command line imports this module at startup.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from bettercompute.errors import Refused
from bettercompute.protocol.limits import KIB
from bettercompute.protocol.statuses import Reason, refuse

__all__ = [
    "HEADER_BYTES",
    "INITIAL_WINDOW_BYTES",
    "FrameKind",
    "StreamFrame",
    "decode_frames",
    "encode_header",
    "encode_reset",
    "encode_window",
    "invalid_frame",
]

INITIAL_WINDOW_BYTES: Final = 64 * KIB
"""How much each end may send on a new stream before it needs a `WINDOW` frame."""

_HEADER: Final = struct.Struct("!BQH")
HEADER_BYTES: Final = _HEADER.size
_WINDOW_BYTES: Final = 4
_RESET_BYTES_MAX: Final = KIB


class FrameKind(IntEnum):
    """The first byte of a frame."""

    OPEN = 1
    DATA = 2
    WINDOW = 3
    BLOCKED = 4
    END = 5
    RESET = 6


_PAYLOAD_BYTES: Final[Mapping[int, range]] = {
    FrameKind.OPEN: range(1),
    FrameKind.DATA: range(1, 1 << 16),
    FrameKind.WINDOW: range(_WINDOW_BYTES, _WINDOW_BYTES + 1),
    FrameKind.BLOCKED: range(1),
    FrameKind.END: range(1),
    FrameKind.RESET: range(_RESET_BYTES_MAX + 1),
}


@dataclass(frozen=True, slots=True)
class StreamFrame:
    """A decoded frame."""

    kind: FrameKind
    stream_id: int
    payload: memoryview

    @property
    def credit_bytes(self) -> int:
        """How much more a `WINDOW` frame allows."""
        return int.from_bytes(self.payload)

    @property
    def cause(self) -> tuple[str, str]:
        """The reason and the message of a `RESET` frame, safe to print. Both may be empty."""
        text = str(self.payload, "utf-8", "replace")
        reason, _, message = "".join(letter if letter.isprintable() else "?" for letter in text).partition(" ")
        return reason, message


def encode_header(kind: FrameKind, stream_id: int, payload_bytes: int = 0) -> bytes:
    """Return a frame without its payload."""
    return _HEADER.pack(kind, stream_id, payload_bytes)


def encode_window(stream_id: int, *, credit_bytes: int) -> bytes:
    """Return a frame that lets the other end send so much more."""
    return encode_header(FrameKind.WINDOW, stream_id, _WINDOW_BYTES) + credit_bytes.to_bytes(_WINDOW_BYTES)


def encode_reset(stream_id: int, *, reason: str, message: str) -> bytes:
    """Return a frame that aborts a stream. A long message is cut."""
    payload = f"{reason} {message}".rstrip().encode(errors="replace")[:_RESET_BYTES_MAX]
    return encode_header(FrameKind.RESET, stream_id, len(payload)) + payload


def decode_frames(message: bytes | memoryview) -> list[StreamFrame]:
    """Decode the data of one tunnel frame, which holds whole frames. Refuses anything else with INVALID_FRAME."""
    data, offset, frames = memoryview(message), 0, []
    while offset < len(data):
        start = offset + HEADER_BYTES
        if start > len(data):
            raise invalid_frame("its header is cut off")
        kind, stream_id, payload_bytes = _HEADER.unpack_from(data, offset)
        offset = start + payload_bytes
        if payload_bytes not in _PAYLOAD_BYTES.get(kind, ()):
            raise invalid_frame(f"there is no frame of kind {kind} with {payload_bytes} bytes")
        if offset > len(data):
            raise invalid_frame("its payload is cut off")
        frames.append(StreamFrame(FrameKind(kind), stream_id, data[start:offset]))
    return frames


def invalid_frame(why: str) -> Refused:
    """Return the error for a frame that breaks the protocol. It ends the whole tunnel."""
    return refuse(Reason.INVALID_FRAME, f"a frame of a shared tunnel is invalid: {why}")
