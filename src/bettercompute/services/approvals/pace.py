"""Hold a rollout to the pace that its approvers were shown. See docs/operate/approvals.md, "The pace".

A rollout runs a command on many nodes, a few at a time. Its pace is how many nodes run at once and how many may fail.
Signatures cover only the commands, and nodes know nothing of each other, so only the control plane can enforce a
pace.
"""

from __future__ import annotations

from typing import Final

from bettercompute.delivery.limits import BATCH_NODES_MAX
from bettercompute.protocol.limits import DEFAULT_NOT_AFTER_MS
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.rollouts.pace import RolloutState
from bettercompute.store import approvers, rollouts
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.rollouts import StoredRollout

__all__ = ["check_approvable", "check_resume", "is_binding", "start_approval_wait", "start_offline_wait"]

_APPROVAL_WAIT_MS: Final = DEFAULT_NOT_AFTER_MS


def check_approvable(nodes_count: int) -> None:
    """Refuse a rollout with more nodes than approvers can sign for: their commands are all made at once."""
    if nodes_count > BATCH_NODES_MAX:
        raise refuse(
            Reason.BAD_REQUEST,
            f"approvers must sign this rollout, and one approval covers at most {BATCH_NODES_MAX} nodes, not "
            f"{nodes_count}: begin several rollouts, each with a narrower selector",
        )


async def is_binding(queries: Queries, rollout: StoredRollout) -> bool:
    """Return whether a rollout's limits may not be raised, because approvers have signed it or are asked to.

    The limits bind before the first signature too, because an approver may be reading them at this moment.
    """
    # `held`: all its commands were created at the start, for approvers to sign. Only then does it have a batch.
    batch = await approvers.batch(queries, batch_id=rollout.rollout_id) if rollout.held else None
    return is_batch_under_approval(batch)


def is_batch_under_approval(batch: approvers.ApprovalBatch | None) -> bool:
    """Return whether approvers have signed this batch or are asked to. See `is_binding`."""
    return batch is not None and (batch.state == approvers.WAITING or bool(batch.signatures))


async def check_resume(transaction: Transaction, rollout: StoredRollout, *, at_once: int, failures_max: int) -> None:
    """Refuse to raise the limits of a rollout that needs approval, or to continue it after too many failures.

    The caller has locked the rollout's row.
    """
    fix = f"`better-compute rollouts cancel {rollout.rollout_id}`, then begin a new run and have it approved"
    for name, wanted, limit in (
        ("max_concurrency", at_once, rollout.at_once),
        ("max_failures", failures_max, rollout.failures_max),
    ):
        if wanted > limit:
            raise refuse(
                Reason.CONFLICT,
                f"{name} {wanted} is above {limit}, and the limits of a run that needs approval can only be lowered: "
                f"keep to {limit}, or {fix}",
            )
    if rollout.state == RolloutState.HALTED:
        progress = await rollouts.progress(transaction, rollout_id=rollout.rollout_id)
        if progress.canaries_failed or progress.failed > rollout.failures_max or rollout.reason == "no-canary":
            raise refuse(
                Reason.CONFLICT,
                f"the run has failed beyond what its approvers accepted ({rollout.message}), so the other nodes need a "
                f"new approval: {fix}",
            )


async def start_approval_wait(transaction: Transaction, rollout: StoredRollout) -> None:
    """Give the approvers of a new rollout at least a day, even if its own wait for offline nodes is shorter."""
    await _set_deadline(transaction, rollout, max(rollout.not_after_ms, rollout.now_ms + _APPROVAL_WAIT_MS))


async def start_offline_wait(transaction: Transaction, rollout: StoredRollout, *, signed_until_ms: int) -> None:
    """Restart a rollout's wait for offline nodes, now that it is approved. The caller has locked its row."""
    # The length of the wait that was originally requested.
    wait_ms = rollout.first_not_after_ms - rollout.created_at_ms
    await _set_deadline(transaction, rollout, min(rollout.now_ms + wait_ms, signed_until_ms))
    await rollouts.touch(transaction, rollout_id=rollout.rollout_id)  # notifies its watchers


async def _set_deadline(transaction: Transaction, rollout: StoredRollout, not_after_ms: int) -> None:
    await rollouts.set_limits(
        transaction,
        rollout_id=rollout.rollout_id,
        at_once=rollout.at_once,
        failures_max=rollout.failures_max,
        not_after_ms=not_after_ms,
    )
