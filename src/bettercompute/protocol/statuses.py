"""Status codes, reason codes and trailers of refusals (docs/internals/protocol.md, "Refusals").

A refusal has a gRPC status that any client understands, and a short stable reason (`x-bc-reason`) for the exact cause.
Some also say when to retry (`grpc-retry-pushback-ms`). Only this module decides which status belongs to which reason.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import IntEnum, StrEnum
from types import MappingProxyType
from typing import Self

from bettercompute.errors import Refused, StaleRead
from bettercompute.protocol.limits import MAX_BIGINT, MAX_GRPC_MESSAGE_BYTES, MAX_PUSHBACK_MS

# Names of trailers and request metadata.
PUSHBACK_TRAILER = "grpc-retry-pushback-ms"
REASON_TRAILER = "x-bc-reason"
SERVER_TIME_TRAILER = "x-bc-server-time"
ATTEMPT_METADATA = "x-bc-attempt"

# The reason of the API's 503 while a script's output is still crossing a slow link. Clients ask again at once.
OUTPUT_IN_TRANSIT = "output-in-transit"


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


class Code(StrEnum):
    """The cause of a refusal, where its reason covers many. Programs branch on these, so none is ever renamed."""

    meaning: str

    def __new__(cls, value: str, meaning: str = "") -> Self:
        """Keep the meaning beside the value, for the reference."""
        code = str.__new__(cls, value)
        code._value_, code.meaning = value, meaning
        return code

    NAME_TAKEN = "name-taken", "Something else has this name, or had it and keeps it."
    NAME_AMBIGUOUS = "name-ambiguous", "Several things have this name. Give an id or the owner."
    IN_USE = "in-use", "Something else uses this, and must be removed or changed first."
    LIMIT_REACHED = "limit-reached", "A fixed limit would be exceeded. A customer's quota is `over-quota` instead."
    NOTHING_TO_DO = "nothing-to-do", "What the request would bring about is already the case."
    CHANGED_MEANWHILE = "changed-meanwhile", "Another request changed this at the same time. Read it and try again."
    WRONG_STATE = "wrong-state", "Its state does not allow this, and waiting will not help."
    INSTANCE_BUSY = "instance-busy", "Other work on the instance is under way. Try again when that has finished."
    INSTANCE_RUNNING = "instance-running", "The change needs a boot. Stop the instance, or allow a restart."
    INSTANCE_PROTECTED = "instance-protected", "The instance is protected against deletion and loss of data."
    INSTANCE_SUSPENDED = "instance-suspended", "The provider has suspended the instance."
    CUSTOMER_SUSPENDED = "customer-suspended", "The provider has suspended the customer's account."
    SPENDING_LIMIT_REACHED = "spending-limit-reached", "The customer has reached its spending limit for this month."
    PROVIDER_ONLY = "provider-only", "The request sets something that only the provider may set."
    SHOP_ONLY = "shop-only", "A shop bills this, so only the shop or the provider changes what it costs."
    PLAN_MISMATCH = "plan-mismatch", "The change does not fit the instance's plan, or the plan does not fit it."
    DISK_LARGER_THAN_SOLD = "disk-larger-than-sold", "A downgrade has left a disk larger than its order says."
    NETWORK_MISMATCH = "network-mismatch", "The network or the IP address does not fit the instance or the request."
    ADDRESS_TAKEN = "address-taken", "The IP address, range or port is reserved or belongs to something else."
    ADDRESS_BLOCKED = "address-blocked", "The provider has blocked the IP address."
    IMAGE_UNUSABLE = "image-unusable", "The image or backup is gone or does not fit. Name another."
    BOOKING_UNUSABLE = "booking-unusable", "The booking has ended, has lost a node, or cannot hold an instance."
    CANNOT_MIGRATE = "cannot-migrate", "The instance cannot be migrated in the way that was requested."
    HOST_OFFLINE = "host-offline", "The host is offline. Try again when it is connected."
    HOST_UNSUITABLE = "host-unsuitable", "The host is not enabled, is too old, or misses a requirement."
    BACKUP_STORAGE_UNUSABLE = "backup-storage-unusable", "Backup storage is missing, unreachable or unfit for this."
    DATABASE_RESTORED = "database-restored", "This waits until hosts or an admin confirm a restore of the database."
    NO_FREE_CAPACITY = "no-free-capacity", "No host has enough free capacity."
    NO_FREE_ADDRESS = "no-free-address", "The network has no free IP address or public port."


ASK_PROVIDER = "contact support"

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


def refuse(
    reason: Reason,
    message: str,
    *,
    pushback_ms: int | None = None,
    for_customer: str = "",
    code: Code | None = None,
    fix: str = "",
    customer_fix: str = "",
) -> Refused:
    """Return the refusal for a reason, with the matching status. The caller raises it. `fix` is added to the text."""
    if code is None and reason in {Reason.NO_ROOM, Reason.SOLD_OUT}:
        code = Code.NO_FREE_CAPACITY
    text = f"{message}: {fix}" if fix else message
    refusal = Refused(text, status=STATUS_OF[reason], reason=reason, pushback_ms=pushback_ms, code=code or "", fix=fix)
    refusal.for_customer, refusal.customer_fix = for_customer, customer_fix
    return refusal


def conflict(code: Code, problem: str, fix: str = "", *, for_customer: str = "", customer_fix: str = "") -> Refused:
    """Return the refusal of a valid request that the present state forbids. The caller raises it."""
    return refuse(Reason.CONFLICT, problem, code=code, fix=fix, for_customer=for_customer, customer_fix=customer_fix)


def stale_read(problem: str, *, for_customer: str = "") -> StaleRead:
    """Return the `changed-meanwhile` conflict that a new transaction can resolve. The caller raises it."""
    reason, fix = Reason.CONFLICT, "try again"
    refusal = StaleRead(
        f"{problem}: {fix}", status=STATUS_OF[reason], reason=reason, code=Code.CHANGED_MEANWHILE, fix=fix
    )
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
    chunks: list[str] = []
    room = MAX_GRPC_MESSAGE_BYTES
    for character in message:
        if " " <= character <= "~" and character != "%":
            chunk = character
        else:
            chunk = "".join(f"%{byte:02X}" for byte in character.encode("utf-8", "replace"))
        room -= len(chunk)
        if room < 0:
            break
        chunks.append(chunk)
    return "".join(chunks)


def decode_grpc_message(value: str) -> str:
    """Decode a `grpc-message`. Never fails: malformed escapes are kept, and invalid UTF-8 becomes U+FFFD."""
    raw = _PERCENT_ESCAPE.sub(lambda match: bytes([int(match[1], 16)]), value.encode("utf-8", "replace"))
    return raw.decode("utf-8", "replace")
