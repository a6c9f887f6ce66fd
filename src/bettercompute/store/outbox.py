"""The event stream. Events are inserted with the change that they announce, and numbered later by one publisher.

An event's number is its *position*.
Numbering at insert would lose events: a transaction with a lower number may commit after a reader has passed it.
The publisher numbers the waiting events in the order of their inserts. It does not order them by id, because an id
contains the time of its writer's clock, and clocks differ.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from bettercompute.store import channels, json_columns
from bettercompute.store.database import Database, Queries, Row, Transaction

PUBLISH_BATCH = 1_000
# Sorts after every id.
NEWEST = "\uffff"


@dataclass(frozen=True, slots=True, kw_only=True)
class NewEvent:
    """An event to publish. `type` is one of telemetry's event names."""

    id: str
    """UUIDv7. A second event with the same id is dropped."""
    type: str
    node_id: str | None
    payload: Mapping[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class PublishedEvent:
    """An event in the stream. Readers resume after its `position`."""

    position: int
    id: str
    type: str
    node_id: str | None
    payload: Mapping[str, Any]
    created_at_ms: int


@dataclass(frozen=True, slots=True)
class StreamBounds:
    """The range of positions in the stream. Retention removes old ones. `first_position` None: the stream is empty."""

    first_position: int | None
    last_position: int


async def publish(transaction: Transaction, events: Sequence[NewEvent]) -> None:
    """Insert events in the transaction of the change that they announce."""
    if not events:
        return
    await transaction.execute(
        "outbox.insert",
        ids=[event.id for event in events],
        types=[event.type for event in events],
        node_ids=[event.node_id for event in events],
        payloads=[json_columns.encode(event.payload) for event in events],
        channel=channels.OUTBOX,
        hints=list(channels.payloads(event.type for event in events)),  # NOTIFY payloads, which wake the publisher
    )


async def assign_positions(database: Database, *, batch_size: int = PUBLISH_BATCH) -> int:
    """Number the next committed events. Return how many. Several publishers take turns.

    If no event is waiting, the publisher's row lock is not taken, because that costs a write and an fsync. The next
    call finds events that are committed after the check.
    """
    [waiting] = await database.fetch("outbox.any_waiting")
    if not waiting["found"]:
        return 0

    async def work(transaction: Transaction) -> int:
        [publisher] = await transaction.fetch("outbox.lock_publisher")
        rows = await transaction.fetch("outbox.assign", last_position=publisher["last_position"], batch_size=batch_size)
        if rows:
            last_position = max(row["position"] for row in rows)
            await transaction.execute("outbox.advance", last_position=last_position)
            await transaction.execute("outbox.notify", channel=channels.STREAM, payload=str(last_position))
        return len(rows)

    return await database.retrying(work)


async def read_from(queries: Queries, *, after_position: int, page_size: int = 500) -> list[PublishedEvent]:
    """Return the next events of the stream."""
    return events_of(await queries.fetch("outbox.read_from", after_position=after_position, page_size=page_size))


async def read_span(
    queries: Queries,
    *,
    first_position: int,
    last_position: int,
    node_id: str | None = None,
    newest_first: bool = False,
    page_size: int = 500,
    types: Sequence[str] = (),
) -> list[PublishedEvent]:
    """Return events between two positions, both included. `node_id`: only the events of that node.

    `types`: only those whose type matches one of these patterns.
    """
    rows = await queries.fetch(
        "outbox.read_span_newest" if newest_first else "outbox.read_span",
        first_position=first_position,
        last_position=last_position,
        node_id=node_id,
        patterns=like_patterns(types) or None,
        page_size=page_size,
    )
    return events_of(rows)


def like_patterns(patterns: Sequence[str]) -> list[str]:
    """Return patterns of types, in which `*` stands for any text, as SQL's LIKE takes them."""
    return [pattern.replace("_", r"\_").replace("*", "%") for pattern in patterns]


async def of_node(queries: Queries, *, node_id: str, before: str = NEWEST, page_size: int) -> list[PublishedEvent]:
    """Return the next older events of a node before the event with the id `before`, newest first."""
    rows = await queries.fetch("outbox.of_node", node_id=node_id, before=before, newest=NEWEST, page_size=page_size)
    return events_of(rows)


async def position_at(queries: Queries, *, since_ms: int) -> int | None:
    """Return the position of the first event since a time, or None."""
    [row] = await queries.fetch("outbox.position_at", since_ms=since_ms)
    position: int | None = row["position"]
    return position


def events_of(rows: Sequence[Row]) -> list[PublishedEvent]:
    """Return the events in rows of the published stream."""
    return [
        PublishedEvent(
            position=row["position"],
            id=row["id"],
            type=row["type"],
            node_id=row["node_id"],
            payload=json_columns.decode(row["payload"]),
            created_at_ms=row["created_at_ms"],
        )
        for row in rows
    ]


async def bounds(queries: Queries) -> StreamBounds:
    """Return the first and the last position of the stream."""
    [row] = await queries.fetch("outbox.bounds")
    return StreamBounds(row["first_position"], row["last_position"])
