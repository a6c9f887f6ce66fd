"""Audit log: actor, action, target, reason and outcome of every change."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from bettercompute.store import json_columns
from bettercompute.store.database import Queries

# Sorts after every id.
NEWEST = "\uffff"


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
    await queries.execute(
        "audit.insert_many",
        ids=[draw_id() for _ in details_by_target],
        targets=list(details_by_target),
        details=[json_columns.encode(details) for details in details_by_target.values()],
        actor=actor,
        action=action,
        why=why,
    )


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
    return [
        Entry(
            **{name: row[name] for name in Entry.__dataclass_fields__ if name != "details"},
            details=json_columns.decode(row["details"]),
        )
        for row in rows
    ]
