"""Keep a rollout within the label scopes of the tokens that began and last resumed it.

The API checks a scope at each request, but a node may wait days for its turn, and go to another team meanwhile.
See docs/operate/access.md.
"""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute.delivery.selectors import Requirement
from bettercompute.rollouts.workflows import OUT_OF_SCOPE, WorkflowState
from bettercompute.services.context import ServiceContext
from bettercompute.services.workflow_types.work import ACTOR, cancel_commands
from bettercompute.store import nodes, rollouts
from bettercompute.store.database import Transaction
from bettercompute.store.rollouts import EndedNode, ReadyNode, StoredRollout

__all__: list[str] = []


async def skip_nodes_outside(
    context: ServiceContext, transaction: Transaction, rollout: StoredRollout, ready: Sequence[ReadyNode]
) -> bool:
    """Skip those of these nodes that have left one of the scopes. Return whether there were any."""
    labels = await rollouts.label_scopes(transaction, rollout)
    if not labels:
        return False
    node_ids = [node.subject for node in ready]
    outside_ids: set[str] = set()
    for key, value in labels:  # one by one, because the two scopes may have the same key
        outside_ids.update(await nodes.outside(transaction, [Requirement(key=key, values=(value,))], node_ids=node_ids))
    outside = [node for node in ready if node.subject in outside_ids]
    if not outside:
        return False
    message = "the node no longer has the labels that the rollout's token is limited to"
    skipped = [
        EndedNode(workflow_id=node.workflow_id, state=WorkflowState.SKIPPED, reason=OUT_OF_SCOPE, message=message)
        for node in outside
    ]
    await rollouts.end_workflows(transaction, rollout, skipped)
    held_command_ids = [node.command_id for node in outside if node.command_id is not None]
    await cancel_commands(context, transaction, held_command_ids, asked_by=ACTOR, why=message)
    await rollouts.touch(transaction, rollout_id=rollout.rollout_id)
    return True
