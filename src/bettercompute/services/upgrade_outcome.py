"""Decide whether an upgrade without failures has still missed its aim, because its nodes declined the release."""

from __future__ import annotations

from bettercompute.delivery.limits import BATCH_NODES_MAX
from bettercompute.rollouts.workflows import NOT_UPGRADED, UNCHANGED, WorkflowState
from bettercompute.store import rollouts
from bettercompute.store.database import Queries
from bettercompute.store.rollouts import StoredRollout

__all__ = ["shortfall"]


async def shortfall(queries: Queries, rollout: StoredRollout) -> str:
    """Return why a finished upgrade is no success, or "" if a selected node runs the version."""
    nodes = await rollouts.nodes(queries, rollout_id=rollout.rollout_id, page_size=BATCH_NODES_MAX)
    declined = sum(node.reason in NOT_UPGRADED for node in nodes)
    if not declined or any(node.state == WorkflowState.SUCCEEDED or node.reason == UNCHANGED for node in nodes):
        return ""
    return f"no selected node runs {rollout.version}: {declined} of {len(nodes)} are pinned or cannot take it"
