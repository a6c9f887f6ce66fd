"""The nodes of followers (rollouts that follow a selector), and the spec parts that newer decisions override.

A follower keeps applying its change to every node that comes to match its selector. It sets *parts* of a node's spec.
When a *newer decision*, such as a later follower, sets the same part, that *overrides* the follower on that node.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from bettercompute.delivery.selectors import Requirement
from bettercompute.store import rollouts
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.label_matching import selector_arguments
from bettercompute.store.rollouts import StoredRollout

__all__ = [
    "Differences",
    "Override",
    "add",
    "differences",
    "end_canaries",
    "fleet_page",
    "forget_node",
    "list_open",
    "override",
    "overrides",
    "release",
    "remove",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Differences:
    """The nodes that a follower must add (`arriving`), and the nodes that it must remove (`leaving`)."""

    arriving: Sequence[str]
    leaving: Sequence[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class Override:
    """A newer decision that has set a part of these nodes' specs."""

    part: str
    message: str
    node_ids: Sequence[str]


async def list_open(queries: Queries) -> list[StoredRollout]:
    """Return the followers that are running, paused or halted, the newest first."""
    rows = await queries.fetch("followers.open_ids")
    return await rollouts.get(queries, rollout_ids=[row["rollout_id"] for row in rows]) if rows else []


async def fleet_page(queries: Queries, *, after: str, page_size: int) -> list[str]:
    """Return the ids of the next nodes of the whole fleet."""
    return [row["node_id"] for row in await queries.fetch("followers.fleet_page", after=after, page_size=page_size)]


async def differences(
    queries: Queries, requirements: Sequence[Requirement], *, rollout_id: str, node_ids: Sequence[str]
) -> Differences:
    """Compare these nodes with a follower's requirements. Ramdisks and tenants' nodes never match."""
    rows = await queries.fetch(
        "followers.differences",
        rollout_id=rollout_id,
        node_ids=list(node_ids),
        **selector_arguments(requirements),
    )
    return Differences(
        arriving=[row["node_id"] for row in rows if row["arrives"]],
        leaving=[row["node_id"] for row in rows if not row["arrives"]],
    )


async def add(transaction: Transaction, follower: StoredRollout, workflow_ids: Mapping[str, str]) -> None:
    """Add nodes to a follower's queue. `workflow_ids` maps each node id to a new workflow id."""
    await transaction.execute(
        "followers.add",
        rollout_id=follower.rollout_id,
        subjects=list(workflow_ids),
        workflow_ids=list(workflow_ids.values()),
        revision=follower.revision + 1,
    )


async def remove(transaction: Transaction, *, rollout_id: str, node_ids: Sequence[str]) -> None:
    """Delete a follower's record of these nodes, so that each is queued again if it matches again."""
    await transaction.execute("followers.remove", rollout_id=rollout_id, node_ids=list(node_ids))


async def forget_node(transaction: Transaction, *, node_id: str) -> None:
    """Take a node that this transaction has removed out of all followers. Another machine may join under its name."""
    for follower in reversed(await list_open(transaction)):  # the oldest first, the order in which rollouts are locked
        # `work_on` only reads: it returns the node's workflow, if the follower has one.
        if await rollouts.work_on(transaction, rollout_id=follower.rollout_id, node_id=node_id):
            await rollouts.touch(transaction, rollout_id=follower.rollout_id)  # which also takes its lock
            await remove(transaction, rollout_id=follower.rollout_id, node_ids=[node_id])


async def override(
    transaction: Transaction,
    *,
    rollout_id: str,
    node_ids: Sequence[str],
    parts: Sequence[str],
    follower_id: str,
    message: str,
) -> None:
    """Record that a newer decision has set these parts. `follower_id` is empty unless that decision is a follower."""
    await transaction.execute(
        "followers.override",
        rollout_id=rollout_id,
        node_ids=list(node_ids),
        parts=list(parts),
        follower_id=follower_id,
        message=message,
    )


async def overrides(queries: Queries, *, rollout_id: str, node_ids: Sequence[str]) -> list[Override]:
    """Return what a follower must leave alone on these nodes."""
    rows = await queries.fetch("followers.overrides", rollout_id=rollout_id, node_ids=list(node_ids))
    return [Override(**dict(row)) for row in rows]


async def release(transaction: Transaction, *, follower_id: str, node_ids: Sequence[str]) -> None:
    """Give nodes that have left a follower back to the older followers that it had overridden."""
    await transaction.execute("followers.release", follower_id=follower_id, node_ids=list(node_ids))


async def end_canaries(transaction: Transaction, *, rollout_id: str) -> None:
    """Make a follower's canaries, the nodes that try its change before the others, ordinary nodes."""
    await transaction.execute("followers.end_canaries", rollout_id=rollout_id)
