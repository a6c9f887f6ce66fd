"""`/v1/nodes/ID/events`: events that a node reported, and the gaps between them.

See docs/internals/delivery.md, "Events".
"""

from __future__ import annotations

import json
import re
from typing import Annotated, Any

from fastapi import APIRouter, Query
from pydantic import StringConstraints

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.id_prefixes import ScopedNodeId
from bettercompute.api.paging import PAGE_ROWS, Limit, next_cursor
from bettercompute.api.schemas import rfc3339
from bettercompute.models.fields import Storable
from bettercompute.models.model import Model, Time
from bettercompute.protocol.limits import MAX_BIGINT, MAX_NAME_CHARS
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.unknown_node import no_node
from bettercompute.store import node_events, nodes
from bettercompute.store.node_events import EventPosition, NodeEvent

GAPS_SHOWN_MAX = 100

# SEQ:JOURNAL_ID of the previous page's last event.
_CURSOR = re.compile(r"([0-9]{1,19}):(.*)", re.ASCII | re.DOTALL)

Before = Annotated[
    Annotated[str, StringConstraints(max_length=MAX_NAME_CHARS + 20), Storable] | None,
    Query(description="The previous page's `next`."),
]

router = APIRouter(prefix="/v1/nodes", tags=["nodes"])


class NodeEventShape(Model):
    """A node's event. `at` uses the node's clock. `recovered`: resent after the node's journal was rolled back."""

    journal_id: str
    """The journal of the daemon that recorded it."""
    seq: int
    """Its position in that journal."""
    id: str
    """A UUID that the node gave it."""
    type: str
    """What happened, such as `daemon.started`."""
    at: Time
    """When it happened, by the node's clock."""
    received_at: Time
    """When the control plane stored it."""
    recovered: bool
    """It was sent again after the node's journal had been rolled back."""
    payload: dict[str, Any]
    """The details. Their keys depend on `type`."""


class EventGapShape(Model):
    """Events that the node's journal dropped before they could be sent."""

    journal_id: str
    """The journal that dropped them."""
    first_seq: int
    """The position of the first lost event."""
    last_seq: int
    """The position of the last lost event."""
    noticed_at: Time
    """When the control plane learned of the loss."""


class NodeEventPage(Model):
    """Events, newest first, and the newest gaps. `next` is the cursor for older events, or None if none are kept."""

    items: list[NodeEventShape]
    """The events of this page, newest first."""
    gaps: list[EventGapShape]
    """The newest 100 ranges of lost events, the same on every page."""
    next: str | None
    """Pass it as `before` for older events. Null: no more are kept."""


@router.get("/{node_id}/events")
async def list_node_events(
    node_id: ScopedNodeId,
    context: Context,
    caller: callers.ScopedViewer,
    before: Before = None,
    limit: Limit = PAGE_ROWS,
) -> NodeEventPage:
    """List the events that a node reported."""
    position = node_events.NEWEST if before is None else _parse_cursor(before)
    if await nodes.get(context.database, node_id=node_id) is None:
        raise await no_node(context.database, [node_id])
    page = await node_events.page(context.database, node_id=node_id, before=position, page_size=limit)
    gaps = await node_events.gaps(context.database, node_id=node_id, page_size=GAPS_SHOWN_MAX)
    return NodeEventPage(
        items=[_shape(event) for event in page],
        gaps=[
            EventGapShape(
                journal_id=gap.journal_id,
                first_seq=gap.first_seq,
                last_seq=gap.last_seq,
                noticed_at=rfc3339(gap.noticed_at_ms),
            )
            for gap in gaps
        ],
        next=next_cursor(page, limit, lambda last: f"{last.place.seq}:{last.place.journal_id}"),
    )


def _parse_cursor(text: str) -> EventPosition:
    match = _CURSOR.fullmatch(text)
    if match is None or int(match[1]) > MAX_BIGINT:
        raise refuse(Reason.BAD_REQUEST, "before: invalid cursor; pass the previous page's `next`")
    return EventPosition(journal_id=match[2], seq=int(match[1]))


def _shape(event: NodeEvent) -> NodeEventShape:
    return NodeEventShape(
        journal_id=event.place.journal_id,
        seq=event.place.seq,
        id=event.event_id,
        type=event.type,
        at=rfc3339(event.occurred_at_ms),
        received_at=rfc3339(event.received_at_ms),
        recovered=event.recovered,
        payload=json.loads(event.payload_json or b"{}"),
    )
