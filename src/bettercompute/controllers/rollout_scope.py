"""Keep a rollout within the label scopes of the tokens that began and last resumed it.

The API checks a scope at each request, but a node may wait days for its turn, and go to another team meanwhile.
See docs/operate/access.md.
"""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute.delivery.selectors import Requirement
from bettercompute.rollouts.workflows import OUT_OF_SCOPE
from bettercompute.services.context import ServiceContext
from bettercompute.services.workflow_types.command import skip_nodes
from bettercompute.store import nodes, rollouts
from bettercompute.store.database import Transaction
from bettercompute.store.rollouts import ReadyNode, StoredRollout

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
    if not outside_ids:
        return False
    messages = dict.fromkeys(outside_ids, "the node lacks a label that the rollout's token is limited to")
    await skip_nodes(context, transaction, rollout, ready, reason=OUT_OF_SCOPE, messages=messages)
    await rollouts.touch(transaction, rollout_id=rollout.rollout_id)
    return True
