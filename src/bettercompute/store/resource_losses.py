"""Find the hosts that have lost a resource while a rollout runs: typed wrappers of `resource_losses.sql`."""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute.rollouts.failing_vms import HUNG_MS
from bettercompute.rollouts.resource_losses import ResourceLoss, ResourceLosses
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.rollout_watch import REBOOTING_KINDS
from bettercompute.store.rollouts import StoredRollout

__all__: list[str] = []


async def during(queries: Queries, rollout: StoredRollout) -> ResourceLosses:
    """Return the losses that have begun since a rollout's creation, and still last, if it watches its nodes."""
    if not rollout.watches_hosts:
        return ResourceLosses()
    rows = await queries.fetch(
        "resource_losses.list",
        rollout_id=rollout.rollout_id,
        since_ms=rollout.created_at_ms,
        watch_ms=rollout.watch_ms,
        soak_ms=rollout.soak_ms,
        hung_ms=HUNG_MS,
        changing_kinds=REBOOTING_KINDS,
    )
    losses = [ResourceLoss(**dict(row)) for row in rows]
    pools = sorted({pool for loss in losses for pool in loss.pools})
    down = await queries.fetch("resource_losses.down_pools", pools=pools) if pools else []
    return ResourceLosses(losses=losses, down_pools={row["name"] for row in down})


async def excuse(transaction: Transaction, workflow_ids: Sequence[str], *, now_ms: int) -> None:
    """Record that a fault of the pool explains the losses of these workflows' hosts until now."""
    if workflow_ids:
        await transaction.execute("resource_losses.excuse", workflow_ids=list(workflow_ids), now_ms=now_ms)
