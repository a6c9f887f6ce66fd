"""Decide whether a rollout, machine workflow, backup, migration or drain may take its next step.

See docs/reference/interruptions.md.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from bettercompute.delivery.interruptions import Verdict, decide
from bettercompute.delivery.pauses import holding
from bettercompute.store import dispatch_pauses
from bettercompute.store.database import Queries

__all__ = ["may_continue"]


async def may_continue(
    queries: Queries,
    *,
    actor: str | None,
    kinds: Collection[str],
    restored: bool,
    node_ids: Sequence[str] = (),
    begun_at_ms: int = 0,
    outlives_expiry: bool = False,
) -> Verdict:
    """Return whether work goes on, waits or is cancelled.

    Args:
        queries: The connection or transaction to query.
        actor: The token or user that the work acts for. None: the work continues even if its caller is revoked.
        kinds: The kinds of commands that the work may still send.
        restored: The work was unfinished in a restored database backup, and nobody has resumed or cancelled it since.
        node_ids: The nodes that the work needs.
        begun_at_ms: When the work began. A node that has joined again since then may be another machine.
        outlives_expiry: The work continues after the actor's token expires. Only a revocation of the actor ends it.
    """
    [row] = await queries.fetch(
        "interruptions.standing",
        actor=actor,
        outlives_expiry=outlives_expiry,
        node_ids=list(node_ids),
        begun_at_ms=begun_at_ms,
    )
    pauses_of_kinds = holding(await dispatch_pauses.in_force(queries), kinds)
    # An "ended" node was revoked or has joined again. An "ended" caller was revoked or has expired.
    return decide(
        restored=restored, ended_node_id=row["ended_node_id"], ended_caller=row["ended_caller"], pauses=pauses_of_kinds
    )
