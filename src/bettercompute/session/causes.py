"""Why a gateway ends a session: `gateway.closing` maps each cause to a status and a reason."""

from __future__ import annotations

from enum import Enum, auto


class Cause(Enum):
    """The cause of a session's end."""

    STREAM_ENDED = auto()
    HEARTBEAT_TIMEOUT = auto()
    CERTIFICATE_EXPIRED = auto()
    REVOKED = auto()
    LOCKED = auto()
    FACTS_FAILED = auto()
    FACTS_POISONED = auto()
    """The database rejects the content of this session's reports, so retrying would not help."""
    SLOW_CONSUMER = auto()
    DRAINED = auto()
    STOPPING = auto()
    SUPERSEDED_HERE = auto()
    SUPERSEDED_ELSEWHERE = auto()
    FENCED = auto()
