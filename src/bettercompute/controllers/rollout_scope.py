"""Keep a rollout within the label scope of the token that leads it. See docs/operate/access.md.

The scope is checked when the rollout begins, but a node may wait days for its turn, and go to another team meanwhile.
"""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute.delivery.selectors import Requirement
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.services.context import ServiceContext
from bettercompute.services.workflow_types.work import ACTOR, cancel_commands
from bettercompute.store import nodes, rollouts
from bettercompute.store.database import Transaction
from bettercompute.store.rollouts import EndedNode, ReadyNode, StoredRollout

__all__: list[str] = []


async def skip_nodes_outside(
    context: ServiceContext, transaction: Transaction, rollout: StoredRollout, ready: Sequence[ReadyNode]
) -> bool:
    """Skip those of these nodes that have left the leader's scope. Return whether there were any."""
    labels = await rollouts.label_scope_of(transaction, leader=rollout.leader)
    if not labels:
        return False
    scope = [Requirement(key=key, values=(value,)) for key, value in sorted(labels.items())]
    outside_ids = set(await nodes.outside(transaction, scope, node_ids=[node.subject for node in ready]))
    outside = [node for node in ready if node.subject in outside_ids]
    if not outside:
        return False
    message = f"the node no longer has the labels that the token of {rollout.leader} is limited to"
    skipped = [
        EndedNode(workflow_id=node.workflow_id, state=WorkflowState.SKIPPED, reason="out-of-scope", message=message)
        for node in outside
    ]
    await rollouts.end_workflows(transaction, rollout, skipped)
    held_command_ids = [node.command_id for node in outside if node.command_id is not None]
    await cancel_commands(context, transaction, held_command_ids, asked_by=ACTOR, why=message)
    await rollouts.touch(transaction, rollout_id=rollout.rollout_id)
    return True
