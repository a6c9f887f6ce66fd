"""Convert stored events for API pages, the event stream and webhooks, and validate filters on event types."""

from __future__ import annotations

import re
from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Final

from bettercompute import telemetry
from bettercompute.delivery.event_sentences import describe_event
from bettercompute.models.events import EventShape
from bettercompute.models.times import rfc3339
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store.outbox import PublishedEvent
from bettercompute.text.quoting import shown

__all__ = ["checked_patterns", "event_shape"]

_PATTERN: Final = re.compile(r"[a-z0-9.*-]{1,64}")
_EVENT_TYPES: Final = sorted(value for name, value in vars(telemetry).items() if name.startswith("EVENT_"))


def checked_patterns(patterns: Sequence[str]) -> list[str]:
    """Return glob patterns without duplicates. Refuses one that matches no event type, so that typos are noticed."""
    for pattern in patterns:
        if _PATTERN.fullmatch(pattern) is None or not any(fnmatchcase(known, pattern) for known in _EVENT_TYPES):
            # Suggest the types with the same first part, such as `node.`, or else a pattern for each first part.
            family = [known for known in _EVENT_TYPES if known.partition(".")[0] == pattern.partition(".")[0]]
            choices = family or sorted({f"{known.partition('.')[0]}.*" for known in _EVENT_TYPES})
            raise refuse(Reason.BAD_REQUEST, f"no event has the type {shown(pattern)}: there are {', '.join(choices)}")
    return list(dict.fromkeys(patterns))


def event_shape(event: PublishedEvent) -> EventShape:
    """Return a stored event as the API's model."""
    return EventShape(
        position=event.position,
        id=event.id,
        type=event.type,
        node_id=event.node_id,
        at=rfc3339(event.created_at_ms),
        text=describe_event({"type": event.type, "node_id": event.node_id, "payload": event.payload}),
        payload=dict(event.payload),
    )
