"""Hosts whose instances are migrated away, one after another. Enabling a host ends its drain."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from bettercompute.store import channels, json_columns
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.notifications import notify_after_commit

__all__ = ["Drain", "begin", "count_moves", "due", "end", "end_of_caller", "get", "postpone"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Drain:
    """A request to empty a host."""

    since_ms: int
    asked_by: str
    selector: str
    """The hosts that its instances may go to, with the label scope of the caller's token."""
    restored: bool = False
    """The drain was unfinished in a restored database backup, and has not been resumed since."""
    live: bool | None = False
    """How running VMs migrate. True: live or not at all. False: cold. None: live if possible, otherwise cold."""
    leaves_stopped: bool = False
    """Stopped VMs stay on the host."""
    new_ports: bool = False
    """Instances with public ports migrate too, and get new ports."""
    restartable: Collection[str] | None = None
    """The only instances that the drain may restart, as listed in its plan. None: it may restart any."""
    obstacle: str = field(default="", compare=False)
    """Why no further instance could migrate at the last check."""
    skipped: Mapping[str, str] = field(default_factory=dict, compare=False)
    """Why instances could not move at the last plan, by id. An empty reason: its move was refused only for now."""


async def begin(
    transaction: Transaction,
    node_id: str,
    *,
    asked_by: str,
    selector: str,
    live: bool | None = False,
    leaves_stopped: bool = False,
    new_ports: bool = False,
    restartable: Collection[str] | None = None,
    since_ms: int | None = None,
) -> None:
    """Begin a drain, and wake the controller after the commit. The caller holds the host's lock.

    With `since_ms`, it continues the drain that began then, whose failures still count.
    """
    await transaction.execute(
        "drains.begin",
        node_id=node_id,
        since_ms=since_ms,
        asked_by=asked_by,
        selector=selector,
        live=live,
        leaves_stopped=leaves_stopped,
        new_ports=new_ports,
        restartable=None if restartable is None else sorted(restartable),
    )
    notify_after_commit(transaction, {channels.OUTBOX: [""]})  # wakes the controllers that wait for any event


async def get(queries: Queries, node_id: str) -> Drain | None:
    """Return a host's drain. None: it has none."""
    row = await queries.fetch_one("drains.get", node_id=node_id)
    return None if row is None else Drain(**dict[str, Any](row, skipped=json_columns.decode(row["skipped"])))


async def due(queries: Queries) -> list[str]:
    """Return the hosts whose drains the controller must look at."""
    return [row["node_id"] for row in await queries.fetch("drains.due")]


async def end(queries: Queries, node_id: str, drain: Drain) -> None:
    """End a drain, unless a new one has begun meanwhile. Its host stays disabled."""
    await queries.execute("drains.end", node_id=node_id, since_ms=drain.since_ms)


async def end_of_caller(transaction: Transaction, name: str) -> list[str]:
    """End the drains that a token or user has begun. Return the hosts that they had not emptied yet."""
    rows = await transaction.fetch("drains.end_of_caller", name=name)
    return sorted(row["node_id"] for row in rows if row["was_open"])


async def postpone(queries: Queries, node_id: str, drain: Drain, *, after_ms: int | None, obstacle: str = "") -> None:
    """Store what a drain has skipped, and make the drain due again after `after_ms`.

    With `after_ms=None` it is never due again, because the host is empty.
    """
    await queries.execute(
        "drains.postpone",
        node_id=node_id,
        since_ms=drain.since_ms,
        after_ms=after_ms,
        obstacle=obstacle,
        skipped=json_columns.encode(dict(drain.skipped)),
    )


async def count_moves(queries: Queries, node_id: str) -> int:
    """Return how many migrations from a host or onto it are running."""
    return len(await queries.fetch("drains.moves", node_id=node_id))


async def is_disabled_by_rollout(queries: Queries, node_id: str) -> bool:
    """Return whether a rollout was the last to disable a host, so that a rollout may enable it."""
    return await queries.fetch_one("drains.disabled_by_rollout", node_id=node_id) is not None


async def has_turn(queries: Queries, node_ids: Collection[str], *, rollout_id: str, as_canary: bool = False) -> bool:
    """Return whether a rollout covers one of these hosts. `as_canary`: only its canaries count."""
    row = await queries.fetch_one(
        "drains.has_turn", rollout_id=rollout_id, node_ids=list(node_ids), as_canary=as_canary
    )
    return row is not None


async def is_excluded(queries: Queries, node_ids: Collection[str], *, rollout_id: str) -> bool:
    """Return whether an operator has taken one of these hosts out of a rollout."""
    return await queries.fetch_one("drains.excluded", rollout_id=rollout_id, node_ids=list(node_ids)) is not None


async def has_rebooted_since(queries: Queries, *, command_id: str | None) -> bool:
    """Return whether a command's node is known to have rebooted since it was sent the command."""
    return await queries.fetch_one("drains.rebooted_since", command_id=command_id) is not None
