"""What the end of a stream means for this node's identity, and how the log and `bcd status` describe it.

See docs/install/daemon.md, "When it is not connected".
"""

from __future__ import annotations

from bettercompute.protocol.statuses import Reason, Status
from bettercompute.transport.calls import FROM_PROXY
from bettercompute.transport.streams import DialKind

# Reasons after which the node joins again with its expired certificate.
EXPIRED = frozenset({Reason.CERTIFICATE_EXPIRED, DialKind.CERTIFICATE_EXPIRED})
# Reasons after which this identity is unusable.
IDENTITY_LOST = frozenset(
    {
        *(Reason.REVOKED, Reason.QUARANTINED, Reason.OLD_GENERATION),
        *(Reason.SUPERSEDED_CERTIFICATE, Reason.NOT_JOINED),
    }
)


def status_of(number: int | None) -> Status:
    """Return a gRPC status by its number; a missing or unknown one is UNKNOWN."""
    try:
        return Status(Status.UNKNOWN if number is None else number)
    except ValueError:
        return Status.UNKNOWN


def refusal_text(status: Status, message: str) -> str:
    """Return a summary of the refusal, followed by the gateway's own message."""
    if message.startswith(FROM_PROXY):
        return message
    summary = {
        Status.UNAUTHENTICATED: "the gateway refused this node's certificate",
        Status.PERMISSION_DENIED: "the gateway refused this node",
        Status.INVALID_ARGUMENT: "the gateway refused what this node sent",
        Status.ABORTED: "another session of this node took over",
    }.get(status, "the gateway ended the session")
    return f"{summary}: {message}" if message else summary
