"""Change the set of approvers: propose a set, sign it, put it in force.

Approvers are the people who must sign destructive commands before nodes run them. A set's threshold is the number of
signatures needed, and its epoch is its version number. Nodes get the current set in the trust bundle.

While there are no approvers, a set is in force as soon as it is proposed. Otherwise it needs as many signatures of the
current approvers as their threshold. See docs/operate/approvals.md.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from bettercompute import telemetry
from bettercompute.pki import certificates, quorum
from bettercompute.pki.quorum import APPROVERS_MAX, ApproverSet
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.approvals.signatures import check_approver
from bettercompute.services.context import ServiceContext
from bettercompute.services.rotation import RotationService
from bettercompute.store import approvers as stored
from bettercompute.store import outbox
from bettercompute.store import trust as stored_trust
from bettercompute.store.approvers import StoredSet
from bettercompute.store.database import Transaction


@dataclass(frozen=True, slots=True, kw_only=True)
class ProposedSet:
    """A complete new set. An empty set turns approvals off."""

    approvers: Mapping[bytes, str]
    """Public keys (SubjectPublicKeyInfo in DER) with the approvers' names, which may be empty."""
    threshold: int
    tiers: Sequence[int]
    """The DestructiveTier values whose commands need an approval."""
    unbatched_per_hour: int = 0
    """How many destructive commands a node may run per hour without an approval."""


async def propose(
    context: ServiceContext,
    proposal: ProposedSet,
    *,
    trust: RotationService,
    proposed_by: str,
    why: str = "",
    transaction: Transaction | None = None,
) -> None:
    """Propose a set. If there are no current approvers, it takes effect at once."""
    async with context.transaction(transaction) as transaction:
        await stored_trust.lock(transaction)
        if await stored.proposed(transaction) is not None:
            raise refuse(Reason.CONFLICT, "a set is proposed already: have it signed, or withdraw it")
        current = await stored.current(transaction)
        epoch = await stored.next_epoch(transaction)
        approvers = _approver_set(proposal, epoch=epoch)
        if current is None and not approvers.keys:
            raise refuse(Reason.CONFLICT, "there is no approver set to remove")
        names = {
            certificates.spki_sha256(quorum.approver_key(spki)): name
            for spki, name in proposal.approvers.items()
            if name
        }
        await stored.propose(transaction, approvers, names=names, proposed_by=proposed_by, why=why)
        if current is None or not current.approvers.keys:  # approvals are off, so nobody has to sign it
            await _put_in_force(transaction, trust, epoch=epoch)
        else:
            payload = {"epoch": epoch, "by": proposed_by, "reason": why}
            event = outbox.NewEvent(
                id=context.world.ids.uuid7(), type=telemetry.EVENT_APPROVAL_SET_PROPOSED, node_id=None, payload=payload
            )
            await outbox.publish(transaction, [event])
        await context.record(
            transaction,
            actor=proposed_by,
            action="approvers.propose",
            target=f"approvers/{epoch}",
            why=why,
            details={"approvers": sorted(names.values()), "threshold": approvers.threshold},
        )


async def sign(
    context: ServiceContext,
    *,
    epoch: int,
    signature: messages.Signature,
    trust: RotationService,
    sent_by: str,
    transaction: Transaction | None = None,
) -> None:
    """Add an approver's signature to a set. A proposed set is put in force once enough approvers have signed it.

    The current set also accepts signatures from approvers of earlier sets. A node that was offline during two changes
    knows only those approvers, and needs their signatures to verify the current set.
    """
    async with context.transaction(transaction) as transaction:
        await stored_trust.lock(transaction)
        sets = await stored.sets(transaction)
        target_set = next((stored_set for stored_set in sets if stored_set.approvers.epoch == epoch), None)
        if target_set is None or target_set.state not in {stored.PROPOSED, stored.CURRENT}:
            raise refuse(Reason.NOT_FOUND, f"no set of epoch {epoch} is proposed or in force")
        signing_sets = [stored_set for stored_set in sets if stored_set.approvers.epoch < epoch]
        if target_set.state == stored.PROPOSED:  # only the current approvers may sign a proposed set
            signing_sets = [stored_set for stored_set in signing_sets if stored_set.state == stored.CURRENT]
        signing_input = target_set.approvers.signing_input(trust_domain=context.trust_domain)
        _check_can_add_signature(signature, target_set)
        check_approver(
            signature,
            approver_keys=[spki for stored_set in signing_sets for spki in stored_set.approvers.keys],
            signing_input=signing_input,
        )
        await stored.sign(transaction, epoch=epoch, signature=signature.SerializeToString(deterministic=True))
        if target_set.state == stored.CURRENT:
            await trust.publish(transaction)  # the next trust bundle carries the further signature
        else:
            signatures = [*map(messages.Signature.FromString, target_set.signatures), signature]
            current = signing_sets[0].approvers
            if quorum.approvers_who_signed(current, signatures, signing_input) >= current.threshold:
                await _put_in_force(transaction, trust, epoch=epoch)
        await context.record(
            transaction,
            actor=sent_by,
            action="approvers.sign",
            target=f"approvers/{epoch}",
            details={"kid": signature.kid},
        )


async def withdraw(context: ServiceContext, *, withdrawn_by: str) -> None:
    """Withdraw the proposed set."""
    async with context.database.transaction() as transaction:
        await stored_trust.lock(transaction)
        proposed = await stored.proposed(transaction)
        if proposed is None:
            raise refuse(Reason.NOT_FOUND, "no approver set is proposed")
        epoch = proposed.approvers.epoch
        await stored.withdraw(transaction, epoch=epoch)
        await context.record(transaction, actor=withdrawn_by, action="approvers.withdraw", target=f"approvers/{epoch}")


async def _put_in_force(transaction: Transaction, trust: RotationService, *, epoch: int) -> None:
    await stored.put_in_force(transaction, epoch=epoch)
    await trust.publish(transaction)


def _approver_set(proposal: ProposedSet, *, epoch: int) -> ApproverSet:
    if proposal.approvers:
        return quorum.make_approver_set(
            list(proposal.approvers),
            epoch=epoch,
            threshold=proposal.threshold,
            tiers=proposal.tiers,
            unbatched_per_hour=proposal.unbatched_per_hour,
        )
    if proposal.threshold or proposal.tiers or proposal.unbatched_per_hour:
        raise refuse(Reason.BAD_REQUEST, "a threshold, tiers or an hourly limit have no effect without approvers")
    return ApproverSet(epoch=epoch, keys=(), threshold=0, tiers=())


def _check_can_add_signature(signature: messages.Signature, target: StoredSet) -> None:
    if any(messages.Signature.FromString(existing).kid == signature.kid for existing in target.signatures):
        raise refuse(Reason.CONFLICT, "this approver has signed it already")
    if len(target.signatures) >= APPROVERS_MAX:
        raise refuse(Reason.CONFLICT, f"a set carries at most {APPROVERS_MAX} signatures: send fewer")
