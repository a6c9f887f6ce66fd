"""`/v1/events`: fleet events, as pages or as server-sent events that resume from any position.

An event's position is its sequence number. It is assigned after commit, so a late commit cannot put an event where a
reader has already passed. Each subscriber reads the table from its own position, and buffers at most one page. A client
that does not read a page in time is disconnected, and may resume.

`context.finished` is the process's notification listener. It wakes the streams, and keeps their count.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from fnmatch import fnmatchcase
from functools import partial
from http import HTTPStatus
from typing import Annotated, Any, NamedTuple

import structlog
from fastapi import APIRouter, Header, Query, Response
from fastapi.responses import StreamingResponse
from pydantic import AwareDatetime
from starlette.types import Send

from bettercompute.api import callers, label_scopes
from bettercompute.api.auth import Principal, refuse_customer
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.id_prefixes import FilteredNodeId
from bettercompute.api.paging import PAGE_ROWS, Limit
from bettercompute.api.problems import problem
from bettercompute.models.events import EventPage
from bettercompute.models.fields import LowerText
from bettercompute.protocol.limits import MAX_BIGINT
from bettercompute.protocol.statuses import Reason
from bettercompute.services.events import checked_patterns, event_shape
from bettercompute.store import api_tokens, channels, outbox
from bettercompute.store.outbox import PublishedEvent

# The most concurrent event streams per process. Each may buffer one page.
SUBSCRIBERS_MAX = 64
FOLLOW_ROWS = 200
# How long a client may take to read one page (a few hundred kilobytes) before it is considered stalled.
SEND_S = 20.0
# How long a stalled client then has to read the final error event.
END_S = 20.0
# The most positions that one page scans. This bounds the cost of filtering by node or type.
SPAN_POSITIONS = 20_000
# How often an idle stream sends a keep-alive. Proxies close connections that are idle for a minute.
KEEP_ALIVE_S = 15.0
# After this time the client must reconnect, which checks its token again.
FOLLOW_S = 3_600.0
EVENT_STREAM = "text/event-stream"
_TYPES_MAX = 100

_DROPPED_FRAME = (
    "event: dropped\ndata: "
    + json.dumps(
        {
            "reason": Reason.SLOW_CONSUMER.value,
            "message": f"nothing was read for {SEND_S:.0f} s: resume from the last id, and read promptly",
        }
    )
    + "\n\n"
)

_log = structlog.get_logger(__name__)

router = APIRouter(prefix="/v1", tags=["events"])

Position = Annotated[int, Query(ge=0, le=MAX_BIGINT)]
EventFilter = Callable[[Sequence[PublishedEvent]], Awaitable[list[PublishedEvent]]]


class _Span(NamedTuple):
    """The positions that one page scans, including both ends."""

    first: int
    last: int
    continue_after: int | None
    """The cursor of the next span. None: no positions are left."""


@router.get("/events", response_model=EventPage, responses={200: {"content": {EVENT_STREAM: {}}}})
async def list_events(
    context: Context,
    caller: callers.FilteredViewerOrCustomer,
    after: Annotated[Position | None, Query(description="Only events after this position: a page's `next`.")] = None,
    since: Annotated[AwareDatetime | None, Query(description="Only events since this time.")] = None,
    newest_first: Annotated[bool, Query(description="Newest first; `after` then pages to older events.")] = False,
    limit: Limit = PAGE_ROWS,
    node_id: FilteredNodeId = None,
    accept: Annotated[str, Header(description="`text/event-stream` asks for the stream.")] = "",
    last_event_id: Annotated[
        int | None, Header(ge=0, le=MAX_BIGINT, description="Resume the stream after this position. Wins over `after`.")
    ] = None,
    types: Annotated[
        list[LowerText] | None,
        Query(
            alias="type",
            max_length=_TYPES_MAX,
            description="Only events of this type; may be repeated. `*` stands for any text, as in `instance.*`.",
        ),
    ] = None,
) -> EventPage | Response:
    """List events after a position. As `text/event-stream`, keep streaming new events, by default from now."""
    patterns = checked_patterns(types or ())
    bounds = await outbox.bounds(context.database)
    event_filter = partial(_visible_events, context, caller, node_id, patterns)
    since_position = 0  # the first position that `since` allows
    if since is not None:
        first_since = await outbox.position_at(context.database, since_ms=int(since.timestamp() * 1000))
        since_position = bounds.last_position + 1 if first_since is None else first_since  # None: no event is so new
    if EVENT_STREAM in accept:
        # The stream starts after this position. Without one, it starts after the latest event.
        position = last_event_id if last_event_id is not None else after
        if position is not None and position > bounds.last_position:
            # Refuse a future position: the stream would silently skip every new event up to it.
            return problem(
                HTTPStatus.CONFLICT,
                f"there is no event {position}, as after a restore of the database: read the present state again, and "
                f"follow after the latest position, {bounds.last_position}",
                reason=Reason.CONFLICT,
            )
        if since is not None:
            position = max(position or 0, since_position - 1)
        return _subscribe(context, position if position is not None else bounds.last_position, event_filter, caller)
    oldest_kept = bounds.first_position or bounds.last_position + 1  # an empty span if no event is kept
    span = _span_to_scan(max(since_position, oldest_kept), bounds.last_position, after=after, newest_first=newest_first)
    page = await outbox.read_span(
        context.database,
        first_position=span.first,
        last_position=span.last,
        node_id=node_id,
        newest_first=newest_first,
        page_size=limit,
        types=patterns,
    )
    # A short page has exhausted only its span. The next span may hold more events.
    next_position = page[-1].position if len(page) == limit else span.continue_after
    return EventPage(
        items=[event_shape(event) for event in await event_filter(page)],
        next=next_position,
        last_position=bounds.last_position,
        first_position=bounds.first_position,
    )


def _span_to_scan(lowest: int, highest: int, *, after: int | None, newest_first: bool) -> _Span:
    """Return up to `SPAN_POSITIONS` positions from `lowest` to `highest` that follow the cursor in reading order."""
    if newest_first:
        last = highest if after is None else min(highest, after - 1)
        first = max(lowest, last - SPAN_POSITIONS + 1)
        return _Span(first, last, continue_after=first if first > lowest else None)
    first = max(lowest, (after or 0) + 1)
    last = min(highest, first + SPAN_POSITIONS - 1)
    return _Span(first, last, continue_after=last if last < highest else None)


async def _visible_events(
    context: ApiContext, caller: Principal, node_id: str | None, patterns: Sequence[str], page: Sequence[PublishedEvent]
) -> list[PublishedEvent]:
    """Filter a page by the requested node and types, if any, and by the caller's current scope."""
    matching = [event for event in page if node_id in {None, event.node_id}]
    if patterns:
        matching = [event for event in matching if any(fnmatchcase(event.type, pattern) for pattern in patterns)]
    node_ids = {event.node_id for event in matching if event.node_id is not None}
    in_scope = await label_scopes.within(context.database, caller, node_ids)
    if in_scope is None:  # the caller has no label scope
        return matching
    return [event for event in matching if event.node_id in in_scope]


def _subscribe(context: ApiContext, after: int, event_filter: EventFilter, caller: Principal) -> Response:
    if caller.owner is not None:
        raise refuse_customer(caller)  # a customer's stream would stay empty, yet take a subscriber slot
    if context.finished.subscribers >= SUBSCRIBERS_MAX:
        return problem(
            HTTPStatus.SERVICE_UNAVAILABLE,
            f"{SUBSCRIBERS_MAX} clients are following events, which is the limit: try again in a minute",
            reason=Reason.OVERLOADED,
            headers={"retry-after": "60"},
        )
    return EventStream(follow(context, after=after, wanted=event_filter, caller=caller))


class EventStream(StreamingResponse):
    """Sends as fast as the client reads, and disconnects a stalled client."""

    media_type = EVENT_STREAM

    def __init__(self, content: AsyncGenerator[str]) -> None:
        # Otherwise nginx buffers the response until it has 4 KiB, which may take hours.
        super().__init__(content, headers={"cache-control": "no-store", "x-accel-buffering": "no"})

    async def stream_response(self, send: Send) -> None:
        """Send the stream."""
        await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
        final_chunk = b""
        try:
            async for chunk in self.body_iterator:
                assert isinstance(chunk, str)
                async with asyncio.timeout(SEND_S):
                    await send({"type": "http.response.body", "body": chunk.encode(), "more_body": True})
        except TimeoutError:
            _log.warning(
                "disconnected an event stream client that stopped reading", reason=Reason.SLOW_CONSUMER, after_s=SEND_S
            )
            final_chunk = _DROPPED_FRAME.encode()
        finally:
            # Unsubscribe first, so that a stalled reader no longer counts against SUBSCRIBERS_MAX.
            assert isinstance(self.body_iterator, AsyncGenerator)
            await self.body_iterator.aclose()
        # A slow reader gets a final error event if it reads again in time. Otherwise the server closes the connection.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(END_S):
                await send({"type": "http.response.body", "body": final_chunk, "more_body": False})


async def _keep_all(page: Sequence[PublishedEvent]) -> list[PublishedEvent]:
    return list(page)


async def follow(
    context: ApiContext, *, after: int, wanted: EventFilter = _keep_all, caller: Principal | None = None
) -> AsyncGenerator[str]:
    """Yield server-sent events after a position, filtered by `wanted`, for up to an hour while `caller` has access."""
    context.finished.subscribers += 1
    try:
        oldest_kept = (await outbox.bounds(context.database)).first_position
        # Tell the client if events that it has not read were already deleted.
        if oldest_kept is not None and after + 1 < oldest_kept:
            yield _frame("gap", {"after": after, "first_position": oldest_kept}, position=oldest_kept - 1)
            after = oldest_kept - 1
        else:
            # Send the start position, so that a client that loses the connection before the first event can resume.
            yield _position_frame(after)
        idle_since_s = asyncio.get_running_loop().time()
        ends_at_s = idle_since_s + FOLLOW_S
        while asyncio.get_running_loop().time() < ends_at_s:
            page = await outbox.read_from(context.database, after_position=after, page_size=FOLLOW_ROWS)
            if page:
                after = page[-1].position
            shapes = [(event, event_shape(event).model_dump()) for event in await wanted(page)]
            now_s = asyncio.get_running_loop().time()
            if shapes:
                if caller is not None and not await api_tokens.still_allowed(
                    context.database, name=caller.name, session_id=caller.session_id
                ):
                    return  # the token or the session has ended since the stream began
                yield "".join(_frame(event.type, shape, position=event.position) for event, shape in shapes)
                idle_since_s = now_s
            elif now_s - idle_since_s > KEEP_ALIVE_S:
                # Include the position, so that a client with a narrow filter resumes after the events it skipped.
                yield _position_frame(after)
                idle_since_s = now_s
            has_caught_up = len(page) < FOLLOW_ROWS
            if has_caught_up:
                await context.finished.wait(timeout_s=KEEP_ALIVE_S, channel=channels.STREAM)
    finally:
        context.finished.subscribers -= 1


def _position_frame(position: int) -> str:
    """Return a frame without an event: a comment, and the id that the client resumes from."""
    return f": {position}\nid: {position}\n\n"


def _frame(name: str, data: dict[str, Any], *, position: int) -> str:
    return f"id: {position}\nevent: {name}\ndata: {json.dumps(data, separators=(',', ':'))}\n\n"
