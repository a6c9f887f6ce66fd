"""Events that nodes reported, in journal order, and the gaps where a node dropped events.

A *journal* is a node's local database, in which its events wait until a gateway acks them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from bettercompute.protocol.limits import MAX_BIGINT, MAX_NAME_CHARS
from bettercompute.store.database import Queries

# Sorts after every journal id.
_ABOVE_ALL = "\U0010ffff" * (MAX_NAME_CHARS + 1)


@dataclass(frozen=True, slots=True)
class EventPosition:
    """The position of an event: its journal, and its sequence number in that journal."""

    journal_id: str
    seq: int


NEWEST = EventPosition(_ABOVE_ALL, MAX_BIGINT)
"""A position after every event, for the first page."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeEvent:
    """An event as the node reported it."""

    place: EventPosition
    event_id: str
    type: str
    occurred_at_ms: int
    """By the node's clock."""
    received_at_ms: int
    recovered: bool
    """The node sent it again after its journal was restored to an earlier state."""
    payload_json: bytes
    """The node's JSON object. Empty if there is none."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EventGap:
    """Events that a node dropped from its journal before they were acked."""

    journal_id: str
    first_seq: int
    last_seq: int
    noticed_at_ms: int


async def page(queries: Queries, *, node_id: str, before: EventPosition, page_size: int) -> Sequence[NodeEvent]:
    """Return the events before a position, newest first."""
    rows = await queries.fetch(
        "node_events.page",
        node_id=node_id,
        before_journal_id=before.journal_id,
        before_seq=before.seq,
        page_size=page_size,
    )
    return [
        NodeEvent(
            place=EventPosition(row["journal_id"], row["seq"]),
            event_id=row["event_id"],
            type=row["type"],
            occurred_at_ms=row["occurred_at_ms"],
            received_at_ms=row["received_at_ms"],
            recovered=row["recovered"],
            payload_json=bytes(row["payload"]),
        )
        for row in rows
    ]


async def gaps(queries: Queries, *, node_id: str, page_size: int) -> Sequence[EventGap]:
    """Return the newest gaps of a node."""
    rows = await queries.fetch("node_events.gaps", node_id=node_id, page_size=page_size)
    return [
        EventGap(
            journal_id=row["journal_id"],
            first_seq=row["first_seq"],
            last_seq=row["last_seq"],
            noticed_at_ms=row["noticed_at_ms"],
        )
        for row in rows
    ]
