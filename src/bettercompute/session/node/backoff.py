"""When a daemon dials again, and whether it keeps the connection.

Attempt n waits a random time between 0 and min(60 s, 1 s x 2^n) ("full jitter"), so that many daemons spread over the
window. If the gateway names a delay (a pushback), the daemon waits exactly that long, and the doubling starts over. A
Welcome resets everything. See docs/internals/sessions.md, "The end".
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from bettercompute.protocol.statuses import Reason, Status
from bettercompute.session.node.effects import Redial

BASE_MS = 1_000
CAP_MS = 60_000
SUPERSEDED_MIN_MS = 5_000
"""The minimum wait after being superseded, so that cloned machines do not evict each other in a tight loop."""
KEEP_CONNECTION_MAX_MS = 30_000
"""The longest wait during which the connection stays open. Up to here, idling is cheaper than a new TLS handshake."""
ATTEMPT_MAX = 1_000_000

_KEEPS_CONNECTION = frozenset({Reason.HANDSHAKES, Reason.HELLOS})


@dataclass(frozen=True, slots=True)
class Backoff:
    """A daemon's back-off state. At process start, and after a Welcome, it is `Backoff()`."""

    attempt: int = 0
    """The exponent n of the back-off."""
    bucket_refusals: int = 0
    """Refusals by the handshake rate limit since the last Welcome: the next stream's `x-bc-attempt`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamEnd:
    """The end of a stream or a dial. `status` None: there was no gRPC status."""

    status: Status | None = None
    reason: str = ""
    pushback_ms: int | None = None


@dataclass(frozen=True, slots=True)
class RetryDelay:
    """The wait before the next attempt, and whether that attempt keeps the connection."""

    delay_ms: int
    redial: Redial


def window_ms(attempt: int) -> int:
    """Return the width of the window from which attempt n draws its delay."""
    return min(CAP_MS, BASE_MS << min(attempt, 16))


def next_wait(backoff: Backoff, ending: StreamEnd, *, jitter: float) -> tuple[Backoff, RetryDelay]:
    """Return the back-off state after a stream's end, and the next wait. `jitter` is a random number from [0, 1)."""
    refusals = backoff.bucket_refusals
    if ending.status is Status.RESOURCE_EXHAUSTED and ending.reason == Reason.HANDSHAKES:
        refusals = min(refusals + 1, ATTEMPT_MAX)
    redial = _redial(ending)
    if ending.pushback_ms is not None:
        return Backoff(bucket_refusals=refusals), RetryDelay(ending.pushback_ms, redial)
    delay_ms = int(jitter * window_ms(backoff.attempt))
    if ending.status is Status.ABORTED:
        delay_ms += SUPERSEDED_MIN_MS
    attempt = min(backoff.attempt + 1, ATTEMPT_MAX)
    return replace(backoff, attempt=attempt, bucket_refusals=refusals), RetryDelay(delay_ms, redial)


def _redial(ending: StreamEnd) -> Redial:
    """Keep the connection for a short wait in the gateway's queue; leave a gateway that is full or drains."""
    if ending.pushback_ms is None or ending.pushback_ms > KEEP_CONNECTION_MAX_MS:
        return Redial.NEW_CONNECTION
    return Redial.SAME_CONNECTION if ending.reason in _KEEPS_CONNECTION else Redial.NEW_CONNECTION
