"""Watch a rollout's nodes after their change: fail the harmed ones, and count those that still occupy a slot.

A *slot* is one unit of the rollout's concurrency limit. A changed node keeps its slot while it is offline, or *resting*
in the configured pause after its change. *Canaries* are the nodes that are changed first. During the *soak* that
follows, they must stay connected and develop no new faults.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace

from bettercompute.rollouts import soak
from bettercompute.rollouts.pace import RolloutProgress, return_within_ms
from bettercompute.rollouts.soak import CanaryMemory
from bettercompute.rollouts.workflows import EndWorkflow, WorkflowState
from bettercompute.store import rollout_watch, rollouts
from bettercompute.store.database import Transaction
from bettercompute.store.rollouts import EndedNode, ReadyNode, StoredRollout
from bettercompute.text.quantities import format_duration

__all__ = ["remember_faults", "watched_progress"]


async def remember_faults(transaction: Transaction, rollout: StoredRollout, canaries: Sequence[ReadyNode]) -> None:
    """Store the faults that canaries have before their change, so that the soak does not blame the change."""
    if rollout.soak_ms:
        workflow_ids = [node.workflow_id for node in canaries]
        found = await rollout_watch.canaries(
            transaction, rollout, state=WorkflowState.WAITING, workflow_ids=workflow_ids
        )
        await rollout_watch.remember(
            transaction, {workflow_id: CanaryMemory(faults=health.faults) for workflow_id, (_, health) in found.items()}
        )


async def watched_progress(
    transaction: Transaction,
    rollout: StoredRollout,
    *,
    after_harm: Callable[[Transaction, StoredRollout, Sequence[str]], Awaitable[Mapping[str, str]]] | None = None,
) -> RolloutProgress:
    """Record the failures of changed nodes, and return the progress of a locked rollout.

    A changed node fails if it stays offline for too long, or if it is a canary and fails its soak. `after_harm` gets
    the ids of these nodes, and returns what to append to their messages.
    """
    progress = await rollouts.progress(transaction, rollout_id=rollout.rollout_id)
    # `watch_ms` is the time after its change in which a node's disconnect counts against the rollout.
    return_ms = return_within_ms(rollout.watch_ms)
    message = f"it disconnected after its change, and did not come back within {format_duration(return_ms)}"
    failed: dict[str, EndedNode] = {}  # by node id
    offline_ids = []
    for node in await rollout_watch.offline(transaction, rollout):
        # `excused`: the outage has another cause, such as all gateways being down, or a reboot by another command.
        if node.excused or rollout.now_ms < node.since_ms + return_ms:
            offline_ids.append(node.workflow_id)
        else:
            failed[node.subject] = EndedNode(
                workflow_id=node.workflow_id, state=WorkflowState.FAILED, reason="lost", message=message
            )
    updated_memories: dict[str, CanaryMemory] = {}
    if rollout.soak_ms and not progress.past_canaries:
        canaries = await rollout_watch.canaries(transaction, rollout, state=WorkflowState.SUCCEEDED)
        for workflow_id, (memory, canary) in canaries.items():
            # The result is either the canary's failure, or what to remember about it for the next step.
            verdict = soak.judge(memory, canary, soak_ms=rollout.soak_ms)
            if isinstance(verdict, EndWorkflow):
                failed[canary.node_id] = EndedNode(
                    workflow_id=workflow_id, state=verdict.state, reason=verdict.reason, message=verdict.message
                )
            elif verdict != memory:
                updated_memories[workflow_id] = verdict
    await rollout_watch.remember(transaction, updated_memories)
    if failed:
        notes = await after_harm(transaction, rollout, list(failed)) if after_harm else {}
        ended = [replace(node, message=node.message + notes.get(node_id, "")) for node_id, node in failed.items()]
        await rollouts.end_workflows(transaction, rollout, ended)
        await rollouts.touch(transaction, rollout_id=rollout.rollout_id)
    if failed or updated_memories:
        progress = await rollouts.progress(transaction, rollout_id=rollout.rollout_id)
    resting, pause_ends_ms = await rollout_watch.resting(transaction, rollout, except_ids=offline_ids)
    return replace(progress, offline=len(offline_ids), resting=resting, pause_ends_ms=pause_ends_ms)
