"""Published events, as `/v1/events` lists and streams them and as webhooks receive them."""

from __future__ import annotations

from typing import Any

from bettercompute.models.model import Model, Time

__all__ = ["EventPage", "EventShape"]


class EventShape(Model):
    """A fleet event."""

    position: int
    """Its place in the stream, from 1 and without holes. A reader resumes after the last position that it has."""
    id: str
    """A UUID. An event that is delivered twice has the same id both times."""
    type: str
    """What happened, such as `instance.changed`. A newer server may send types that a client does not know."""
    node_id: str | None
    """The node that it is about. Null if it is about none, or about several."""
    at: Time | None
    """When it happened, by the database's clock."""
    text: str
    """The event as one sentence for people. The wording may change, and it may quote what users typed."""
    payload: dict[str, Any]
    """The facts for programs. Each `type` has a schema, such as `InstanceChangedPayload` for `instance.changed`."""


class EventPage(Model):
    """A page of events, ordered by position."""

    items: list[EventShape]
    """The events. With a filter, a page may be empty although more pages follow."""
    next: int | None
    """Pass it as `after` for the next page. Null on the last page."""
    last_position: int
    """The position of the newest event of the whole stream; 0 before the first."""
    first_position: int | None
    """Retention has removed the events before this position. Null if none is kept."""
