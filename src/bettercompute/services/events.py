"""Stored events in the form that every reader gets: pages, the stream and webhooks."""

from __future__ import annotations

from bettercompute.delivery.event_sentences import describe_event
from bettercompute.models.events import EventShape
from bettercompute.models.times import rfc3339
from bettercompute.store.outbox import PublishedEvent

__all__ = ["event_shape"]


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
