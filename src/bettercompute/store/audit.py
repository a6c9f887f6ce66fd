"""Audit log: actor, action, target, reason and outcome of every change.

The *feed* lists entries in the order of their *positions*, which they get after their commit, so that a reader can
follow the log without missing one. A *run* is one command that is sent to many nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from bettercompute.protocol.limits import MAX_BIGINT
from bettercompute.store import json_columns
from bettercompute.store.database import Database, Queries, Row, Transaction

# Sorts after every id.
NEWEST = "\uffff"
# The most positions that one page of the feed scans.
_SPAN_POSITIONS = 20_000


@dataclass(frozen=True, slots=True, kw_only=True)
class NewEntry:
    """An action to record. `details` must not contain secrets or tokens."""

    id: str
    """UUIDv7. Lists are ordered by it."""
    actor: str
    action: str
    """For example `token.create`."""
    target: str
    """For example `node/n1`."""
    outcome: str
    """`done`, or the reason code of the refusal."""
    why: str = ""
    details: Mapping[str, Any] = field(default_factory=dict)
    node_ids: Sequence[str] = ()
    """The nodes of a run. A lookup by node finds the entry for each."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """A recorded action."""

    id: str
    at_ms: int
    actor: str
    action: str
    target: str
    why: str
    outcome: str
    details: Mapping[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class FeedPage:
    """Entries in the order of their positions."""

    entries: Sequence[Entry]
    last_id: str | None
    """The last entry that was looked at, whether or not it passed the filters."""
    more: bool


async def record(queries: Queries, entry: NewEntry) -> None:
    """Record an action. If the action has a transaction, pass that, so that both commit together."""
    await queries.execute(
        "audit.insert",
        id=entry.id,
        actor=entry.actor,
        action=entry.action,
        target=entry.target,
        why=entry.why,
        outcome=entry.outcome,
        details=json_columns.encode(entry.details),
        node_ids=list(entry.node_ids) or None,
    )
    queries.note_audited(entry.id)


async def record_each(
    queries: Queries,
    details_by_target: Mapping[str, Mapping[str, Any]],
    *,
    actor: str,
    action: str,
    why: str,
    draw_id: Callable[[], str],
) -> None:
    """Record one action that was done to many targets, with an entry for each."""
    ids = [draw_id() for _ in details_by_target]
    await queries.execute(
        "audit.insert_many",
        ids=ids,
        targets=list(details_by_target),
        details=[json_columns.encode(details) for details in details_by_target.values()],
        actor=actor,
        action=action,
        why=why,
    )
    if ids:
        queries.note_audited(ids[-1])


async def list_page(
    queries: Queries,
    *,
    before: str = NEWEST,
    page_size: int,
    target: str | None = None,
    actor: str | None = None,
    action: str | None = None,
    node_id: str | None = None,
    since_ms: int | None = None,
    until_ms: int | None = None,
) -> list[Entry]:
    """Return the next older entries before the id `before`, newest first.

    `node_id` takes the place of `target`, and also finds the runs that include the node. `until_ms` is exclusive.
    """
    filters: dict[str, Any] = {"actor": actor, "action": action, "before": before, "page_size": page_size}
    filters |= {"since_ms": since_ms, "until_ms": until_ms}
    if node_id is not None:
        rows = await queries.fetch("audit.list_of_node", node_id=node_id, **filters)
    elif target is not None:
        rows = await queries.fetch("audit.list_of_target", target=target, **filters)
    else:
        rows = await queries.fetch("audit.list", **filters)
    return _entries(rows)


async def of_instance(queries: Queries, instance_id: str, *, name: str, before: str, page_size: int) -> list[Entry]:
    """Return the next older entries about an instance before the id `before`, newest first."""
    arguments = {"instance_id": instance_id, "name": name, "before": before, "page_size": page_size}
    return _entries(await queries.fetch("audit.list_of_instance", **arguments))


async def has_had_another_cloud_init_id(queries: Queries, instance_id: str, *, name: str) -> bool:
    """Return whether a recovery or a restore has ever put one of the instance's disks under another instance id."""
    [row] = await queries.fetch("audit.any_new_cloud_init_id", instance_id=instance_id, name=name)
    return bool(row["found"])


async def assign_positions(database: Database, *, batch_size: int) -> int:
    """Give the next committed entries their positions in the feed, and return how many.

    Ids cannot order the feed, because they are generated before the commit.
    """
    [waiting] = await database.fetch("audit.any_unnumbered")
    if not waiting["found"]:
        return 0

    async def work(transaction: Transaction) -> int:
        await transaction.fetch("outbox.lock_publisher")  # only one process at a time may assign positions
        return len(await transaction.fetch("audit.assign", batch_size=batch_size))

    return await database.retrying(work)


async def last_id(queries: Queries) -> str | None:
    """Return the id of the entry with the highest position."""
    row = await queries.fetch_one("audit.last_up_to", position=MAX_BIGINT)
    return None if row is None else row["id"]


async def read_feed(
    queries: Queries,
    *,
    after: str | None,
    page_size: int,
    targets: Sequence[str] = (),
    actor: str | None = None,
    action: str | None = None,
    since_ms: int | None = None,
) -> FeedPage:
    """Return the entries that follow the one with the id `after`. A target `node/ID` also finds the node's runs.

    The cursor is an id because a restored database gives the same positions to other entries.
    """
    nothing_new = FeedPage(entries=(), last_id=after, more=False)
    position: int | None = 0
    if after is not None:
        [cursor] = await queries.fetch("audit.position_of", id=after)
        position = cursor["position"]
    if position is None:  # that entry has no position yet, or a restore has lost it and nothing follows
        return nothing_new
    # One page scans a limited span of positions, however few of its entries pass the filters.
    span_limit = position + _SPAN_POSITIONS
    last_in_span = await queries.fetch_one("audit.last_up_to", position=span_limit)
    if last_in_span is None or last_in_span["position"] <= position:
        return nothing_new
    rows = await queries.fetch(
        "audit.read_span",
        after_position=position,
        last_position=last_in_span["position"],
        targets=list(targets) or None,
        node_ids=[target.removeprefix("node/") for target in targets if target.startswith("node/")],
        actor=actor,
        action=action,
        since_ms=since_ms,
        page_size=page_size,
    )
    if len(rows) == page_size:
        return FeedPage(entries=_entries(rows), last_id=rows[-1]["id"], more=True)
    is_span_full = last_in_span["position"] == span_limit
    return FeedPage(entries=_entries(rows), last_id=last_in_span["id"], more=is_span_full)


def _entries(rows: Sequence[Row]) -> list[Entry]:
    return [
        Entry(
            **{name: row[name] for name in Entry.__dataclass_fields__ if name != "details"},
            details=json_columns.decode(row["details"]),
        )
        for row in rows
    ]
