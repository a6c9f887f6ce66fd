"""Webhooks, and how far each has got in the event stream. Their URLs and secrets are sealed in `secrets`.

Each event in the stream has a *position*. A webhook's *cursor* (`Webhook.position`) is the position up to which it has
handled the stream. *Retention* is the deletion of old events.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from bettercompute.store.database import Queries, Row, Transaction
from bettercompute.store.outbox import PublishedEvent, events_of, like_patterns

__all__ = [
    "Backlog",
    "Failure",
    "Gap",
    "Retry",
    "Webhook",
    "change",
    "delete",
    "get",
    "insert",
    "list_all",
    "lock",
    "move",
    "next_events",
    "note_new_secret",
    "pause_all",
    "pause_edited_by",
    "record_gap",
    "record_progress",
    "retry_now",
    "revise",
]

_PAGE_EVENTS: Final = 200
# One query searches at most this many positions, which limits its cost if few events match.
_SPAN_POSITIONS: Final = 20_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """The event that the receiver has not accepted."""

    position: int
    error: str
    attempts: int
    since_ms: int
    next_attempt_at_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Gap:
    """Retention removed the events between two positions before they were sent."""

    after: int
    """The position before the lost events."""
    first_position: int
    """The position after the lost events: the oldest one that the stream still had at `at_ms`."""
    at_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Webhook:
    """A row of `webhooks`, as it was at `now_ms` by the database's clock."""

    webhook_id: str
    name: str
    origin: str
    """The scheme, host and port of its URL: the part that may be shown."""
    events: Sequence[str]
    format: str
    paused_reason: str | None
    revision: int
    """Rises with each `revise`."""
    created_at_ms: int
    created_by: str
    secret_created_at_ms: int
    position: int
    waiting_since_ms: int | None
    """When the first event after the cursor was created. None: there is none."""
    delivered: int
    """The number of events delivered so far."""
    delivered_at_ms: int | None
    failure: Failure | None
    gap: Gap | None
    now_ms: int

    @property
    def delay_ms(self) -> int:
        """Return the age of the first event after the cursor, or 0."""
        return 0 if self.waiting_since_ms is None else max(0, self.now_ms - self.waiting_since_ms)


@dataclass(frozen=True, slots=True, kw_only=True)
class Backlog:
    """The next events of a webhook."""

    events: Sequence[PublishedEvent]
    searched_to: int
    """No other event up to this position matches."""
    first_position: int
    """The start of the whole stream. Retention has removed the events before it."""
    last_position: int
    """The end of the whole stream."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Retry:
    """An attempt that has failed, and the pause before the next one."""

    position: int
    error: str
    attempts: int
    pause_ms: int


async def lock(transaction: Transaction) -> None:
    """Serialize additions until the transaction ends."""
    await transaction.execute("webhooks.lock")


async def insert(
    transaction: Transaction,
    *,
    webhook_id: str,
    name: str,
    origin: str,
    events: Sequence[str],
    body_format: str,
    created_by: str,
) -> None:
    """Insert a webhook whose cursor is at the end of the stream."""
    await transaction.execute(
        "webhooks.insert",
        webhook_id=webhook_id,
        name=name,
        origin=origin,
        events=events,
        format=body_format,
        created_by=created_by,
    )


async def list_all(queries: Queries) -> list[Webhook]:
    """Return all webhooks by name."""
    return [_webhook(row) for row in await queries.fetch("webhooks.list", name=None)]


async def get(queries: Queries, *, name: str) -> Webhook | None:
    """Return one webhook."""
    row = await queries.fetch_one("webhooks.list", name=name)
    return None if row is None else _webhook(row)


async def revise(transaction: Transaction, *, name: str, editor: str) -> str | None:
    """Lock a webhook and raise its revision, which restarts its sender. Return its id. None: there is none."""
    row = await transaction.fetch_one("webhooks.revise", name=name, editor=editor)
    return None if row is None else str(row["webhook_id"])


async def change(
    transaction: Transaction,
    webhook_id: str,
    *,
    origin: str | None,
    events: Sequence[str] | None,
    body_format: str | None,
    paused: bool | None,
    paused_reason: str,
) -> None:
    """Set the values that are not None."""
    await transaction.execute(
        "webhooks.change",
        webhook_id=webhook_id,
        origin=origin,
        events=events,
        format=body_format,
        paused=paused,
        paused_reason=paused_reason,
    )


async def move(transaction: Transaction, webhook_id: str, *, position: int) -> None:
    """Set the cursor, and forget the failure."""
    await transaction.execute("webhooks.move", webhook_id=webhook_id, position=position)


async def note_new_secret(transaction: Transaction, webhook_id: str) -> None:
    """Record that the signing secret was replaced now."""
    await transaction.execute("webhooks.note_new_secret", webhook_id=webhook_id)


async def retry_now(queries: Queries, webhook_id: str) -> None:
    """End the pause after a failure, if there is one."""
    await queries.execute("webhooks.retry_now", webhook_id=webhook_id)


async def pause_all(queries: Queries, *, paused_reason: str) -> None:
    """Pause the webhooks that are not paused, in a database that no process uses."""
    await queries.execute("webhooks.pause_all", paused_reason=paused_reason)


async def pause_edited_by(transaction: Transaction, *, editor: str, paused_reason: str) -> list[str]:
    """Pause the webhooks that a token or user has added or changed. Return their names."""
    rows = await transaction.fetch("webhooks.pause_edited_by", editor=editor, paused_reason=paused_reason)
    return sorted(row["name"] for row in rows)


async def delete(transaction: Transaction, *, name: str) -> str | None:
    """Delete a webhook, and return its id. None: there was none."""
    row = await transaction.fetch_one("webhooks.delete", name=name)
    return None if row is None else str(row["webhook_id"])


async def next_events(queries: Queries, *, after: int, patterns: Sequence[str]) -> Backlog:
    """Return a page of the events after a position whose type matches a pattern. `*` stands for any text."""
    until = after + _SPAN_POSITIONS
    rows = await queries.fetch(
        "webhooks.next_events",
        after=after,
        until=until,
        patterns=like_patterns(patterns),
        page_size=_PAGE_EVENTS,
    )
    # Every row has the stream's bounds. If no event matches, there is one row, without an event id.
    events = events_of([row for row in rows if row["id"] is not None])
    last_position = rows[0]["last_position"]
    is_page_full = len(events) == _PAGE_EVENTS
    return Backlog(
        events=events,
        searched_to=events[-1].position if is_page_full else min(until, last_position),
        first_position=rows[0]["first_position"],
        last_position=last_position,
    )


async def record_progress(
    queries: Queries, webhook_id: str, *, stored_position: int, position: int, delivered: int, retry: Retry | None
) -> bool:
    """Move the cursor from `stored_position`, and add to `delivered`. False: it was moved or removed meanwhile."""
    row = await queries.fetch_one(
        "webhooks.record_progress",
        webhook_id=webhook_id,
        stored_position=stored_position,
        position=position,
        delivered=delivered,
        failed_position=None if retry is None else retry.position,
        error=None if retry is None else retry.error,
        attempts=0 if retry is None else retry.attempts,
        pause_ms=None if retry is None else retry.pause_ms,
    )
    return row is not None


async def record_gap(queries: Queries, webhook_id: str, *, after: int, first_position: int) -> None:
    """Record a gap of which the receiver was informed."""
    await queries.execute("webhooks.record_gap", webhook_id=webhook_id, after=after, first_position=first_position)


def _webhook(row: Row) -> Webhook:
    failure = gap = None
    if row["attempts"]:
        failure = Failure(
            position=row["failed_position"],
            error=row["error"],
            attempts=row["attempts"],
            since_ms=row["failing_since_ms"],
            next_attempt_at_ms=row["next_attempt_at_ms"],
        )
    if row["gap_at_ms"] is not None:
        gap = Gap(after=row["gap_after"], first_position=row["gap_first_position"], at_ms=row["gap_at_ms"])
    plain = {name: row[name] for name in Webhook.__dataclass_fields__ if name not in {"failure", "gap"}}
    return Webhook(**plain, failure=failure, gap=gap)
