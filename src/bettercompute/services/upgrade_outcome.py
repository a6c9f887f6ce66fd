"""Decide whether an upgrade without failures has still missed its aim, because its nodes declined the release."""

from __future__ import annotations

from bettercompute.rollouts.workflows import NOT_UPGRADED, UNCHANGED, WorkflowState
from bettercompute.store import rollouts
from bettercompute.store.database import Queries
from bettercompute.store.rollouts import StoredRollout

__all__ = ["shortfall"]


async def shortfall(queries: Queries, rollout: StoredRollout) -> str:
    """Return why a finished upgrade has missed its aim: nodes declined the version, and no selected node runs it.

    Return "" otherwise.
    """
    # The number of nodes for each (state, reason).
    outcomes = await rollouts.outcomes(queries, rollout_id=rollout.rollout_id)
    declined = sum(count for (_, reason), count in outcomes.items() if reason in NOT_UPGRADED)
    some_node_runs_it = any(state == WorkflowState.SUCCEEDED or reason == UNCHANGED for state, reason in outcomes)
    if not declined or some_node_runs_it:
        return ""
    return (
        f"no selected node runs {rollout.version}: {declined} of {sum(outcomes.values())} are pinned or cannot take it"
    )
