"""`/v1/batches/ID/steps`, `/stop` and `/cancel`: send a run a few nodes at a time, and end it.

The rules are in `services.commands.runs` and `services.commands.cancel`.

A run is one command for each of many nodes, and its commands form a batch. A stepwise run holds its commands back until
the caller releases them, one step at a time. A rollout has a batch too, but releases the steps itself, so `/steps` and
`/stop` refuse it.
"""

from __future__ import annotations

from fastapi import APIRouter

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.id_prefixes import BatchId
from bettercompute.models.commands import CancelBatchAnswer, CancelBatchRequest, StepAnswer, StepRequest, StopAnswer
from bettercompute.rollouts.pace import OPEN
from bettercompute.services import rollouts
from bettercompute.services.commands import cancel as cancelling
from bettercompute.services.commands import runs
from bettercompute.store import rollouts as stored_rollouts

router = APIRouter(prefix="/v1/batches", tags=["commands"])


@router.post("/{batch_id}/steps")
async def step(
    batch_id: BatchId,
    request: StepRequest,
    context: Context,
    caller: callers.ScopedOperator,
) -> StepAnswer:
    """Send the next commands of a stepwise run. A step may be repeated."""
    await rollouts.refuse_rollout_batch(context.database, batch_id=batch_id)
    result = await runs.release_step(context, batch_id=batch_id, command_ids=request.commands, released_by=caller.name)
    return StepAnswer(batch_id=batch_id, state=result.state, released=result.released)


@router.post("/{batch_id}/stop")
async def stop(batch_id: BatchId, context: Context, caller: callers.ScopedOperator) -> StopAnswer:
    """Cancel the commands that were not released yet. Released commands continue."""
    await rollouts.refuse_rollout_batch(context.database, batch_id=batch_id)
    return StopAnswer(
        batch_id=batch_id, cancelled=await runs.stop_run(context, batch_id=batch_id, stopped_by=caller.name)
    )


@router.post("/{batch_id}/cancel")
async def cancel(
    batch_id: BatchId,
    request: CancelBatchRequest,
    context: Context,
    caller: callers.ScopedOperator,
) -> CancelBatchAnswer:
    """Cancel the commands of a batch, and its rollout. A batch that awaits approval is marked as refused."""
    rollout_was_open = False
    # `only_unacked` spares the commands that their nodes have acknowledged, and leaves a rollout open.
    if request.only_unacked:
        cancelled, stop_requested = await cancelling.cancel_batch(
            context, batch_id=batch_id, cancelled_by=caller.name, reason=request.reason, only_unacked=True
        )
    else:
        found = await stored_rollouts.get(context.database, rollout_ids=[batch_id])
        rollout_was_open = any(rollout.state in OPEN for rollout in found)
        cancelled, stop_requested = await rollouts.cancel_batch(
            context, batch_id=batch_id, cancelled_by=caller.name, reason=request.reason
        )
    return CancelBatchAnswer(
        batch_id=batch_id, cancelled=cancelled, requested=stop_requested, rollout_cancelled=rollout_was_open
    )
