"""`client.events`: list the fleet's events, or follow them as a stream of server-sent events (SSE).

Events are numbered in one sequence. An event's number is its *position*, and `after` takes such a position.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from datetime import datetime

from bettercompute.api_access.http_client import HttpResponse
from bettercompute.client.api_error import ApiError
from bettercompute.client.area import Area, listing
from bettercompute.client.session import Backoff, Transport, built, target_of
from bettercompute.errors import BetterComputeError, Unavailable
from bettercompute.models.events import EventShape

__all__ = ["Events"]


class Events(Area[Transport]):
    """What happens in the fleet, as one ordered sequence of events."""

    @listing
    def list(
        self,
        *,
        after: int | None = None,
        since: datetime | None = None,
        node_id: str | None = None,
        types: Sequence[str] = (),
    ) -> AsyncGenerator[EventShape]:
        """List the events that are kept, the oldest first. In `types`, `*` stands for any text."""
        return self._session.pages(
            EventShape, "/v1/events", after=after, since=since, node_id=node_id, type=_patterns(types)
        )

    @listing
    async def follow(
        self, *, after: int | None = None, node_id: str | None = None, types: Sequence[str] = ()
    ) -> AsyncGenerator[EventShape]:
        """Yield events for ever: from now, after a position, or with `after=0` from the oldest that is kept.

        A broken connection is resumed without a loss. If retention has removed events meanwhile, it raises an
        `ApiError` whose `reason` is `gap`.
        """
        session = self._session
        backoff: Backoff | None = None
        while True:
            # What to raise if the retries run out. A more specific error replaces it below.
            failure = ApiError("the API keeps ending the event stream", "unavailable")
            target = target_of("/v1/events", {"after": after, "node_id": node_id, "type": _patterns(types)})
            frame: dict[str, str] = {}
            try:
                async with aclosing(session.transport.lines(target, {"accept": "text/event-stream"})) as lines:
                    async for line in lines:
                        if isinstance(line, HttpResponse):  # the API refused the stream
                            failure = session.refusal(line)
                            is_transient = line.status_code >= 500 or line.status_code == 429
                            if not is_transient:
                                raise failure
                            break
                        # An SSE frame consists of `name: value` lines, and ends with an empty line.
                        if line:
                            name, _, value = line.partition(": ")
                            frame[name] = value
                        elif "id" in frame:
                            if event := _event(frame, after=after):
                                yield event
                            after = int(frame["id"])
                            frame = {}
                            backoff = None  # the stream works, so the next failure gets the full time for retries
            except BetterComputeError as error:
                failure = ApiError(error.message, error.reason)
                if not isinstance(error, Unavailable):
                    raise failure from None
            # The API ends every stream after an hour, so reconnect at least once, even if retries are off.
            backoff = backoff or Backoff(session.transport, within_ms=max(session.retry_ms, 10))
            had_time_to_pause = await backoff.pause()
            if not had_time_to_pause:
                raise failure


def _patterns(types: Sequence[str]) -> list[str]:
    # A single string is a sequence too, and would otherwise be split into letters.
    return [types] if isinstance(types, str) else list(types)


def _event(frame: Mapping[str, str], *, after: int | None) -> EventShape | None:
    """Return the event in an SSE frame, or None if the frame only advances the position."""
    if frame.get("event") != "gap":
        return built(EventShape).model_validate_json(frame["data"]) if "data" in frame else None
    # A gap is an error only when resuming from a position. With `after=0`, the caller wants whatever is still kept.
    if after:
        raise ApiError(
            f"retention has removed the events from {after + 1} to {frame['id']}: follow after {frame['id']}", "gap"
        )
    return None
