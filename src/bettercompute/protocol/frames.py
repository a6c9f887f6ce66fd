"""Encode and decode messages within size limits (docs/internals/protocol.md, "Limits").

The size is checked before parsing and after serializing. Decoding keeps unknown fields, enum values and oneof cases,
so a gateway that re-encodes a newer peer's message loses nothing.
"""

from __future__ import annotations

from enum import StrEnum
from typing import TypeVar

from google.protobuf.message import DecodeError, EncodeError
from google.protobuf.unknown_fields import UnknownFieldSet

from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_FRAME_BYTES
from bettercompute.protocol.statuses import STATUS_OF, Reason

M = TypeVar("M", bound=messages.ProtoMessage)


class ProtocolCode(StrEnum):
    """The kind of protocol error."""

    FRAME_TOO_LARGE = "FRAME_TOO_LARGE"
    INVALID_FRAME = "INVALID_FRAME"


_REASON_OF = {
    ProtocolCode.FRAME_TOO_LARGE: Reason.FRAME_TOO_LARGE,
    ProtocolCode.INVALID_FRAME: Reason.INVALID_FRAME,
}


class ProtocolError(Refused):
    """A message that violates the protocol. It ends the stream with INVALID_ARGUMENT."""

    def __init__(self, message: str, *, code: ProtocolCode = ProtocolCode.INVALID_FRAME) -> None:
        reason = _REASON_OF[code]
        super().__init__(message, status=STATUS_OF[reason], reason=reason)
        self.code = code


def encode_message(message: messages.ProtoMessage, *, limit: int = MAX_FRAME_BYTES) -> bytes:
    """Return the bytes of a message.

    Raises:
        ProtocolError: FRAME_TOO_LARGE above `limit` bytes; INVALID_FRAME if protobuf cannot serialize it.
    """
    try:
        data = message.SerializeToString()
    except (EncodeError, ValueError) as error:
        raise ProtocolError(f"{message.DESCRIPTOR.name} cannot be serialized: {error}") from error
    # Asking `ByteSize` first would save nothing: protobuf serializes the message to answer it.
    if len(data) > limit:
        raise _too_large(message.DESCRIPTOR.name, size_bytes=len(data), limit=limit)
    return data


def decode_message(cls: type[M], data: bytes, *, limit: int = MAX_FRAME_BYTES) -> M:
    """Return the message in `data`. Unknown fields are kept.

    Raises:
        ProtocolError: FRAME_TOO_LARGE above `limit` bytes, without parsing; INVALID_FRAME if the bytes are invalid.
    """
    if len(data) > limit:
        raise _too_large(cls.DESCRIPTOR.name, size_bytes=len(data), limit=limit)
    try:
        return cls.FromString(data)
    except (DecodeError, ValueError) as error:
        raise ProtocolError(f"{len(data)} bytes are not a valid {cls.DESCRIPTOR.name}: {error}") from error


def refuse_oversize(name: str, *, size_bytes: int, limit: int) -> None:
    """Refuse a message by its size, for example by the size in a gRPC prefix.

    Raises:
        ProtocolError: FRAME_TOO_LARGE.
    """
    if size_bytes > limit:
        raise _too_large(name, size_bytes=size_bytes, limit=limit)


def _too_large(name: str, *, size_bytes: int, limit: int) -> ProtocolError:
    return ProtocolError(
        f"{name} of {size_bytes} bytes exceeds the limit of {limit}: send less, or split it",
        code=ProtocolCode.FRAME_TOO_LARGE,
    )


def canonical_bytes(message: messages.ProtoMessage) -> bytes:
    """Return the deterministic serialization. The same content gives the same bytes and the same SHA-256."""
    return message.SerializeToString(deterministic=True)


def has_unknown_fields(message: messages.ProtoMessage) -> bool:
    """Return whether this message, or a message inside it, has fields that this release does not know."""
    stripped = type(message)()
    stripped.CopyFrom(message)
    stripped.DiscardUnknownFields()
    return stripped.ByteSize() != message.ByteSize()


def unknown_field_numbers(message: messages.ProtoMessage) -> tuple[int, ...]:
    """Return the numbers of unknown top-level fields, sorted and distinct."""
    unknown = UnknownFieldSet(message)
    return tuple(sorted({unknown[index].field_number for index in range(len(unknown))}))
