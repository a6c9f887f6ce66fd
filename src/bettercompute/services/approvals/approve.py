"""Approve or refuse a run that waits for approvers. The last approval that is needed releases its commands.

A run is a batch of commands. If the run is a rollout, the rollout has the same id as the batch. A `kid` is the id of an
approver's key. Nodes verify every approval themselves (`pki.quorum`). See docs/operate/approvals.md.
"""

from __future__ import annotations

from bettercompute import telemetry
from bettercompute.errors import Refused
from bettercompute.pki import quorum
from bettercompute.protocol import messages
from bettercompute.protocol.envelopes import batch_approval_input
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.approvals import pace
from bettercompute.services.approvals.signatures import check_approver
from bettercompute.services.context import ServiceContext
from bettercompute.store import approvers as stored
from bettercompute.store import commands, rollouts
from bettercompute.store.approvers import ApprovalBatch
from bettercompute.store.database import Transaction


async def approve(
    context: ServiceContext,
    *,
    batch_id: str,
    signature: messages.Signature,
    sent_by: str,
    transaction: Transaction | None = None,
) -> None:
    """Add an approver's signature to a waiting run, and release the run once enough approvers have signed.

    `sent_by` is the user of the API, who need not be the approver.
    """
    async with context.transaction(transaction) as transaction:
        # The rollout is locked before its batch, as the controller locks them.
        rollout = await rollouts.lock_waiting(transaction, rollout_id=batch_id)
        batch = await _lock_waiting(transaction, batch_id)
        if rollout is not None and rollout.now_ms >= rollout.not_after_ms:
            raise refuse(Reason.CONFLICT, f"batch {batch_id} is expired: there is nothing to approve")
        approver_set = await stored.current(transaction)
        if approver_set is None or not approver_set.approvers.keys:
            raise refuse(Reason.CONFLICT, "the approver set has since been removed: start the run again")
        approvers = approver_set.approvers
        approval = _approval(batch)
        signing_input = batch_approval_input(approval, trust_domain=batch.trust_domain)
        check_approver(signature, approver_keys=approvers.keys, signing_input=signing_input)
        # Signatures of approvers who have left the set no longer count, so they are dropped.
        other_kids = approver_set.kids - {signature.kid}
        signatures = [*(existing for existing in approval.signatures if existing.kid in other_kids), signature]
        is_approved = quorum.approvers_who_signed(approvers, signatures, signing_input) >= approvers.threshold
        # After the threshold was lowered, a waiting run may have enough signatures. An approver releases it by signing
        # again. Lowering alone releases nothing, because a node without the new set would reject the commands.
        if not is_approved and any(existing.kid == signature.kid for existing in approval.signatures):
            raise refuse(Reason.CONFLICT, "this approver has signed the batch already")
        del approval.signatures[:]
        approval.signatures.extend(signatures)
        await stored.sign_batch(
            transaction,
            batch_id=batch_id,
            signatures=[existing.SerializeToString(deterministic=True) for existing in signatures],
        )
        approver = approver_set.names.get(signature.kid) or signature.kid
        released = 0
        if is_approved:
            await stored.decide_batch(transaction, batch_id=batch_id, state=stored.APPROVED, decided_by=approver)
            released = await stored.release(
                transaction,
                batch_id=batch_id,
                approval=approval.SerializeToString(deterministic=True),
                # Whether the operator releases the commands in steps.
                stepwise=batch.stepwise,
            )
            if rollout is not None:
                await pace.start_offline_wait(transaction, rollout, signed_until_ms=batch.not_after_ms)
        await context.record(
            transaction,
            actor=sent_by,
            action="batch.approve",
            target=f"batch/{batch_id}",
            details={"approver": approver, "kid": signature.kid, "released": released},
        )


async def refuse_run(
    context: ServiceContext, *, batch_id: str, refused_by: str, reason: str, transaction: Transaction | None = None
) -> None:
    """End a run that waits for approvals: none of its commands is sent."""
    async with context.transaction(transaction) as transaction:
        await _lock_waiting(transaction, batch_id)
        await stored.decide_batch(
            transaction, batch_id=batch_id, state=stored.REFUSED, decided_by=refused_by, why=reason
        )
        await commands.request_cancel(
            transaction,
            command_ids=await stored.pending_of(transaction, batch_id=batch_id),
            requested_by=refused_by,
            reason=f"approval refused: {reason}",
            draw_id=context.world.ids.uuid7,
            event_type=telemetry.EVENT_COMMAND_FINISHED,
        )
        await context.record(
            transaction, actor=refused_by, action="batch.refuse", target=f"batch/{batch_id}", why=reason
        )


def no_approval(batch_id: str) -> Refused:
    """Return the error for a batch that does not exist or needs no approval."""
    return refuse(
        Reason.NOT_FOUND,
        f"no batch {batch_id} needs approval: `better-compute approve` lists those that do",
    )


async def _lock_waiting(transaction: Transaction, batch_id: str) -> ApprovalBatch:
    batch = await stored.lock_batch(transaction, batch_id=batch_id)
    if batch is None:
        raise no_approval(batch_id)
    # Unlike the stored `state`, `shown_state` also reflects expiry.
    if batch.shown_state != stored.WAITING:
        by = f" by {batch.decided_by}" if batch.decided_by else ""
        raise refuse(Reason.CONFLICT, f"batch {batch_id} is {batch.shown_state}{by}: there is nothing to approve")
    return batch


def _approval(batch: ApprovalBatch) -> messages.BatchApproval:
    return messages.BatchApproval(
        batch_id=batch.batch_id,
        # The root of the Merkle tree over the batch's commands.
        scope_root=batch.scope_root,
        scope_size=batch.scope_size,
        not_after_ms=batch.not_after_ms,
        signatures=[messages.Signature.FromString(signature) for signature in batch.signatures],
    )
