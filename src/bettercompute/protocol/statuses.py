"""Status codes, reason codes and trailers of refusals (docs/internals/protocol.md, "Refusals").

A refusal has a gRPC status that any client understands, and a short stable reason (`x-bc-reason`) for the exact cause.
Some also say when to retry (`grpc-retry-pushback-ms`). Only this module decides which status belongs to which reason.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import IntEnum, StrEnum
from types import MappingProxyType

from bettercompute.errors import Refused
from bettercompute.protocol.limits import MAX_BIGINT, MAX_GRPC_MESSAGE_BYTES, MAX_PUSHBACK_MS

# Names of trailers and request metadata.
PUSHBACK_TRAILER = "grpc-retry-pushback-ms"
REASON_TRAILER = "x-bc-reason"
SERVER_TIME_TRAILER = "x-bc-server-time"
ATTEMPT_METADATA = "x-bc-attempt"


class Status(IntEnum):
    """The gRPC status codes."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class Reason(StrEnum):
    """The reason why a call was refused or a stream ended."""

    # The gateway is not available.
    STARTING = "starting"
    NO_LEASE = "no-lease"
    DRAINING = "draining"
    STOPPING = "stopping"
    FENCED = "fenced"
    OVERLOADED = "overloaded"
    DATABASE = "database"
    UNAVAILABLE = "unavailable"
    HEARTBEAT_TIMEOUT = "heartbeat-timeout"
    JOURNAL_ROLLED_BACK = "journal-rolled-back"
    # The gateway is full.
    STREAMS = "streams"
    HANDSHAKES = "handshakes"
    HELLOS = "hellos"
    RATE_LIMITED = "rate-limited"
    SLOW_CONSUMER = "slow-consumer"
    # The caller's identity is not accepted.
    NO_CERTIFICATE = "no-certificate"
    BAD_CERTIFICATE = "bad-certificate"
    CERTIFICATE_EXPIRED = "certificate-expired"
    REVOKED = "revoked"
    QUARANTINED = "quarantined"
    SUPERSEDED_CERTIFICATE = "superseded-certificate"
    OLD_GENERATION = "old-generation"
    BAD_PROOF = "bad-proof"
    UNAUTHENTICATED = "unauthenticated"
    # The caller lacks a permission.
    NODE_MISMATCH = "node-mismatch"
    ROLE_MISMATCH = "role-mismatch"
    NOT_JOINED = "not-joined"
    LOCKED = "locked"
    TOKEN_UNKNOWN = "token-unknown"  # noqa: S105 - a reason code, not a secret
    TOKEN_USED = "token-used"  # noqa: S105 - as above
    TOKEN_EXPIRED = "token-expired"  # noqa: S105 - as above
    TOKEN_REVOKED = "token-revoked"  # noqa: S105 - as above
    TOKEN_ROLE = "token-role"  # noqa: S105 - as above
    TOKEN_NODE = "token-node"  # noqa: S105 - as above
    ATTESTATION = "attestation"
    ACCESS_DENIED = "access-denied"
    # The request is invalid.
    NOT_HELLO = "not-hello"
    BAD_HELLO = "bad-hello"
    SECOND_HELLO = "second-hello"
    INVALID_FRAME = "invalid-frame"
    FRAME_TOO_LARGE = "frame-too-large"
    EVENT_GAP = "event-gap"
    TOKEN_MALFORMED = "token-malformed"  # noqa: S105 - as above
    BAD_REQUEST = "bad-request"
    BAD_CSR = "bad-csr"
    INVALID_NAME = "invalid-name"
    INVALID_CONFIG = "INVALID_CONFIG"
    ATTESTOR_UNKNOWN = "attestor-unknown"
    TPM_UNUSABLE = "tpm-unusable"
    COMPRESSED = "compressed"
    UNKNOWN_METHOD = "unknown-method"
    # The requested object does not exist, or has the wrong state.
    NOT_FOUND = "not-found"
    CONFLICT = "conflict"
    NO_ROOM = "no-room"
    SOLD_OUT = "sold-out"
    OVER_QUOTA = "over-quota"
    # The node has a newer session.
    SUPERSEDED = "superseded"
    # An error of the server.
    BUG = "bug"


_REASONS_BY_STATUS: Mapping[Status, tuple[Reason, ...]] = {
    Status.UNAVAILABLE: (
        Reason.STARTING,
        Reason.NO_LEASE,
        Reason.DRAINING,
        Reason.STOPPING,
        Reason.FENCED,
        Reason.OVERLOADED,
        Reason.DATABASE,
        Reason.UNAVAILABLE,
        Reason.HEARTBEAT_TIMEOUT,
        Reason.JOURNAL_ROLLED_BACK,
    ),
    Status.RESOURCE_EXHAUSTED: (
        Reason.STREAMS,
        Reason.HANDSHAKES,
        Reason.HELLOS,
        Reason.RATE_LIMITED,
        Reason.SLOW_CONSUMER,
    ),
    Status.UNAUTHENTICATED: (
        Reason.NO_CERTIFICATE,
        Reason.BAD_CERTIFICATE,
        Reason.CERTIFICATE_EXPIRED,
        Reason.REVOKED,
        Reason.QUARANTINED,
        Reason.SUPERSEDED_CERTIFICATE,
        Reason.OLD_GENERATION,
        Reason.BAD_PROOF,
        Reason.UNAUTHENTICATED,
    ),
    Status.PERMISSION_DENIED: (
        Reason.NODE_MISMATCH,
        Reason.ROLE_MISMATCH,
        Reason.NOT_JOINED,
        Reason.LOCKED,
        Reason.TOKEN_UNKNOWN,
        Reason.TOKEN_USED,
        Reason.TOKEN_EXPIRED,
        Reason.TOKEN_REVOKED,
        Reason.TOKEN_ROLE,
        Reason.TOKEN_NODE,
        Reason.ATTESTATION,
        Reason.ACCESS_DENIED,
    ),
    Status.INVALID_ARGUMENT: (
        Reason.NOT_HELLO,
        Reason.BAD_HELLO,
        Reason.SECOND_HELLO,
        Reason.INVALID_FRAME,
        Reason.FRAME_TOO_LARGE,
        Reason.EVENT_GAP,
        Reason.TOKEN_MALFORMED,
        Reason.BAD_REQUEST,
        Reason.BAD_CSR,
        Reason.INVALID_NAME,
        Reason.INVALID_CONFIG,
    ),
    Status.NOT_FOUND: (Reason.NOT_FOUND,),
    Status.FAILED_PRECONDITION: (
        Reason.CONFLICT,
        Reason.NO_ROOM,
        Reason.SOLD_OUT,
        Reason.OVER_QUOTA,
        Reason.TPM_UNUSABLE,
    ),
    Status.UNIMPLEMENTED: (Reason.ATTESTOR_UNKNOWN, Reason.COMPRESSED, Reason.UNKNOWN_METHOD),
    Status.ABORTED: (Reason.SUPERSEDED,),
    Status.INTERNAL: (Reason.BUG,),
}

STATUS_OF: Mapping[Reason, Status] = MappingProxyType(
    {reason: status for status, reasons in _REASONS_BY_STATUS.items() for reason in reasons}
)

assert set(STATUS_OF) == set(Reason), "every reason has a status"
assert sum(map(len, _REASONS_BY_STATUS.values())) == len(Reason), "and only one"


def refuse(reason: Reason, message: str, *, pushback_ms: int | None = None, for_customer: str = "") -> Refused:
    """Return the refusal for a reason, with the matching status. The caller raises it."""
    refusal = Refused(message, status=STATUS_OF[reason], reason=reason, pushback_ms=pushback_ms)
    refusal.for_customer = for_customer
    return refusal


def format_pushback(pushback_ms: int) -> str:
    """Return the trailer's value, clamped to 0..MAX_PUSHBACK_MS. In gRPC a negative value means "do not retry"."""
    return str(max(0, min(pushback_ms, MAX_PUSHBACK_MS)))


def parse_pushback(text: str | None) -> int | None:
    """Return the delay before the next dial, at most 15 minutes. None: the value is missing, invalid or negative."""
    number = parse_decimal(text)
    return None if number is None else min(number, MAX_PUSHBACK_MS)


def parse_decimal(text: str | None) -> int | None:
    """Return the number in a header, limited to a bigint. None: it is missing, or not all ASCII digits."""
    if text is None or not text.isascii() or not text.isdigit():
        return None
    significant = text.lstrip("0")
    return MAX_BIGINT if len(significant) > len(str(MAX_BIGINT)) else min(int(significant or "0"), MAX_BIGINT)


_PERCENT_ESCAPE = re.compile(rb"%([0-9A-Fa-f]{2})")
_NEEDS_NO_ESCAPE = re.compile(r"[ -$&-~]*")


def encode_grpc_message(message: str) -> str:
    """Encode a sentence as `grpc-message`: percent-encoded UTF-8, cut to its limit.

    The cut is between characters, so that the rest can be decoded.
    """
    if _NEEDS_NO_ESCAPE.fullmatch(message):
        return message[:MAX_GRPC_MESSAGE_BYTES]
    pieces: list[str] = []
    room = MAX_GRPC_MESSAGE_BYTES
    for character in message:
        if " " <= character <= "~" and character != "%":
            piece = character
        else:
            piece = "".join(f"%{byte:02X}" for byte in character.encode("utf-8", "replace"))
        room -= len(piece)
        if room < 0:
            break
        pieces.append(piece)
    return "".join(pieces)


def decode_grpc_message(value: str) -> str:
    """Decode a `grpc-message`. Never fails: malformed escapes are kept, and invalid UTF-8 becomes U+FFFD."""
    raw = _PERCENT_ESCAPE.sub(lambda match: bytes([int(match[1], 16)]), value.encode("utf-8", "replace"))
    return raw.decode("utf-8", "replace")
