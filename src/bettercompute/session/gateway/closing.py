"""The causes that end a session, in one table.

Each cause has the status that the daemon gets, the reason in node.disconnected, and whether the end is written to the
node's session row. Nothing is written if a newer session owns the row (superseded) or the gateway has lost its lease
(fenced). Commands in flight keep their state for the next session's replay. See docs/internals/sessions.md, "The end".
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from bettercompute.errors import BetterComputeError
from bettercompute.protocol.statuses import Reason, Status
from bettercompute.session.causes import Cause
from bettercompute.session.gateway.effects import Close

STREAM_ENDED = "stream-ended"
"""The one reason that never goes over the wire: there is no stream left to carry it."""


@dataclass(frozen=True, slots=True)
class Closing:
    """How a session is closed for one cause."""

    status: Status
    reason: str
    disconnect_write: bool


CLOSINGS: Mapping[Cause, Closing] = {
    Cause.STREAM_ENDED: Closing(Status.OK, STREAM_ENDED, disconnect_write=True),
    Cause.HEARTBEAT_TIMEOUT: Closing(Status.UNAVAILABLE, Reason.HEARTBEAT_TIMEOUT, disconnect_write=True),
    Cause.CERTIFICATE_EXPIRED: Closing(Status.UNAUTHENTICATED, Reason.CERTIFICATE_EXPIRED, disconnect_write=True),
    Cause.REVOKED: Closing(Status.UNAUTHENTICATED, Reason.REVOKED, disconnect_write=True),
    Cause.LOCKED: Closing(Status.PERMISSION_DENIED, Reason.LOCKED, disconnect_write=True),
    Cause.FACTS_FAILED: Closing(Status.UNAVAILABLE, Reason.DATABASE, disconnect_write=True),
    Cause.FACTS_POISONED: Closing(Status.INVALID_ARGUMENT, Reason.INVALID_FRAME, disconnect_write=True),
    Cause.SLOW_CONSUMER: Closing(Status.RESOURCE_EXHAUSTED, Reason.SLOW_CONSUMER, disconnect_write=True),
    Cause.DRAINED: Closing(Status.UNAVAILABLE, Reason.DRAINING, disconnect_write=True),
    Cause.STOPPING: Closing(Status.UNAVAILABLE, Reason.STOPPING, disconnect_write=True),
    Cause.SUPERSEDED_HERE: Closing(Status.ABORTED, Reason.SUPERSEDED, disconnect_write=False),
    Cause.SUPERSEDED_ELSEWHERE: Closing(Status.ABORTED, Reason.SUPERSEDED, disconnect_write=False),
    Cause.FENCED: Closing(Status.UNAVAILABLE, Reason.FENCED, disconnect_write=False),
}


def close(cause: Cause, message: str, *, pushback_ms: int | None = None) -> Close:
    """Return the closing effect of a cause. The message is for the daemon's log."""
    closing = CLOSINGS[cause]
    return Close(closing.status, closing.reason, message, closing.disconnect_write, pushback_ms=pushback_ms)


def close_refused(error: BetterComputeError) -> Close:
    """Return the closing effect of a protocol error, or of another refusal of a live session's frame."""
    return Close(
        Status(error.status), error.reason, error.message, disconnect_write=True, pushback_ms=error.pushback_ms
    )
