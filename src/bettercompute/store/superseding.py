"""Find and mark the work of older rollouts that a newer decision supersedes.

A *decision* is a rollout, or an operator's direct change of a node. An older rollout must not undo it, so the older
rollout's work on that node is skipped or narrowed to the other parts of the spec.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from bettercompute.protocol.versions import RELEASE_KINDS
from bettercompute.store import rollouts
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.rollouts import StoredRollout

__all__ = ["Superseded", "lock", "mark", "upgrade_commands"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Superseded:
    """A node's workflow that newer decisions have superseded entirely."""

    workflow_id: str
    state: str
    command_id: str | None


async def lock(transaction: Transaction, *, kind: str, node_id: str | None = None) -> list[StoredRollout]:
    """Lock the rollouts of a command kind that can still start a node. Spec rollouts have the empty kind."""
    rows = await transaction.fetch("superseding.lock", kinds=_superseded_kinds(kind), node_id=node_id)
    return await rollouts.get(transaction, rollout_ids=[row["rollout_id"] for row in rows]) if rows else []


async def mark(
    transaction: Transaction,
    *,
    rollout_id: str,
    node_ids: Sequence[str],
    states: Sequence[str],
    parts: Sequence[str],
    left_parts: Sequence[str],
    superseded_by: str,
    revision: int,
) -> list[Superseded]:
    """Record that a newer decision has set `parts` of the spec, and return the work that is now fully superseded.

    `left_parts` are the rollout's other parts. The work on a node is fully superseded if earlier decisions have set
    all of `left_parts`. Such work is skipped if it has not started. `revision` is the rollout's next revision.
    """
    rows = await transaction.fetch(
        "superseding.mark",
        rollout_id=rollout_id,
        node_ids=list(node_ids),
        states=list(states),
        parts=list(parts),
        left_parts=list(left_parts),
        superseded_by=superseded_by,
        revision=revision,
    )
    return [
        Superseded(workflow_id=row["workflow_id"], state=row["state"], command_id=row["command_id"])
        for row in rows
        if row["superseded_by"]  # empty while the rollout still has a part to set on this node
    ]


async def upgrade_commands(queries: Queries, *, kind: str, node_ids: Sequence[str], version: str) -> list[str]:
    """Return the unfinished commands that take these nodes to a version other than `version`."""
    rows = await queries.fetch(
        "superseding.upgrade_commands", kinds=_superseded_kinds(kind), node_ids=list(node_ids), version=version
    )
    return [row["command_id"] for row in rows]


def _superseded_kinds(kind: str) -> list[str]:
    """Return the kinds that a decision of this kind replaces. Upgrades and downgrades replace each other."""
    return sorted(RELEASE_KINDS) if kind in RELEASE_KINDS else [kind]
