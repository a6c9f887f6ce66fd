"""`/v1/approvers`: the set of approvers of destructive batches, and its changes.

Approvers keep their private keys and send only signatures. The rules are in `services.approvals.approvers`. See
docs/operate/approvals.md.
"""

from __future__ import annotations

import base64
from typing import Annotated

from fastapi import APIRouter
from google.protobuf.message import DecodeError
from pydantic import Field

from bettercompute.api import callers
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.idempotent import OptionalOnce
from bettercompute.api.schemas import rfc3339
from bettercompute.models.fields import Body, Text
from bettercompute.models.model import Model, OneOf, Time
from bettercompute.pki import certificates, quorum
from bettercompute.pki.quorum import APPROVERS_MAX, UNBATCHED_PER_HOUR_MAX
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.approvals import approvers as service
from bettercompute.services.approvals.approvers import ProposedSet
from bettercompute.store import approvers as stored
from bettercompute.store.approvers import StoredSet
from bettercompute.store.database import Queries, Transaction

SIGNATURE_CHARACTERS_MAX = 1024

Base64 = Annotated[str, Field(max_length=SIGNATURE_CHARACTERS_MAX)]

router = APIRouter(prefix="/v1/approvers", tags=["approvers"])


class ApproverShape(Model):
    """An approver's name and public key."""

    name: Text = ""
    """What lists and the audit log call this approver."""
    public_key: Base64
    """SubjectPublicKeyInfo in DER, base64."""
    kid: str = ""
    """The SHA-256 of the public key, in hex. Only in responses."""


class SetShape(Model):
    """An approver set and its signers."""

    epoch: int
    """Grows with each set. Signatures name it."""
    state: Annotated[str, OneOf((stored.PROPOSED, stored.CURRENT, "replaced", "withdrawn"))]
    """Only the `current` set approves batches."""
    approvers: list[ApproverShape]
    """Those who may sign."""
    threshold: int
    """How many of them must sign a batch, or the next set."""
    tiers: list[int]
    """The classes of destructive commands that need approval: 1 node, 2 disk, 3 fleet."""
    unbatched_per_hour: int
    """How many destructive commands each node runs per hour without approval."""
    sha256: str
    """The digest of the set, in hex. Approvers compare it before they sign."""
    signed_by: list[str]
    """Key ids of the signers."""
    signatures_missing: int
    """How many approvers of the set in force must still sign this set."""
    proposed_by: str
    """The name of the API token or user that proposed it."""
    proposed_at: Time
    """When it was proposed."""
    why: str
    """The explanation given with the proposal. It may be empty."""


class ApproversShape(Model):
    """The set in force, the proposed set, and the replaced sets, newest first."""

    trust_domain: str
    """The name of this installation. Signatures cover it, so they are worthless in another one."""
    current: SetShape | None
    """The set in force. Null: there has never been one."""
    proposed: SetShape | None
    """The set that waits for signatures. Null: none does."""
    replaced: list[SetShape]
    """Earlier sets, newest first."""


class ProposeRequest(Body):
    """The complete new set. An empty set turns approvals off."""

    approvers: Annotated[list[ApproverShape], Field(max_length=APPROVERS_MAX)]
    """All who may sign from then on."""
    threshold: Annotated[int, Field(ge=0, le=APPROVERS_MAX)]
    """How many of them must sign a batch, or the next set."""
    tiers: Annotated[list[Annotated[int, Field(ge=1, le=100)]], Field(max_length=16)]
    """The classes of destructive commands that need approval: 1 node, 2 disk, 3 fleet."""
    unbatched_per_hour: Annotated[int, Field(ge=0, le=UNBATCHED_PER_HOUR_MAX)] = 0
    """How many destructive commands each node runs per hour without approval."""
    why: Text = ""
    """An explanation, for the approvers and the audit log."""


class SignRequest(Body):
    """An approver's signature of the set: a serialized Signature, made for the purpose `approver-set`, in base64."""

    epoch: Annotated[int, Field(ge=1)]
    """Which set is signed: the proposed one, or the one in force."""
    signature: Base64
    """A serialized `Signature` for the purpose `approver-set`, in base64."""


@router.get("")
async def get_approvers(context: Context, _: callers.Viewer) -> ApproversShape:
    """Return the approver sets."""
    return await _read_sets(context, context.database)


@router.post("/proposal", status_code=201)
async def propose(
    request: ProposeRequest,
    context: Context,
    caller: callers.Admin,
    once: OptionalOnce = None,
) -> ApproversShape:
    """Propose a set. The first set takes effect at once. The current approvers must sign any later one."""
    proposal = ProposedSet(
        approvers={_decode_base64(approver.public_key): approver.name for approver in request.approvers},
        threshold=request.threshold,
        tiers=request.tiers,
        unbatched_per_hour=request.unbatched_per_hour,
    )

    async def work(transaction: Transaction) -> ApproversShape:
        await service.propose(
            context, proposal, trust=context.trust, proposed_by=caller.name, why=request.why, transaction=transaction
        )
        return await _read_sets(context, transaction)

    # `once` handles the idempotency key. It is None only if Python code calls this function directly.
    return await (context.database.retrying(work) if once is None else once(ApproversShape, work))


@router.post("/signatures", status_code=201)
async def sign(
    request: SignRequest,
    context: Context,
    caller: callers.Operator,
    once: OptionalOnce = None,
) -> ApproversShape:
    """Add an approver's signature. A proposed set is in force once enough approvers of the current set have signed it.

    The current set also accepts signatures from approvers of earlier sets. A node that was offline during two changes
    knows only those approvers, and needs their signatures to verify the current set.
    """

    async def work(transaction: Transaction) -> ApproversShape:
        await service.sign(
            context,
            epoch=request.epoch,
            signature=read_signature(request.signature),
            trust=context.trust,
            sent_by=caller.name,
            transaction=transaction,
        )
        return await _read_sets(context, transaction)

    return await (context.database.retrying(work) if once is None else once(ApproversShape, work))


@router.delete("/proposal")
async def withdraw(context: Context, caller: callers.Admin) -> ApproversShape:
    """Withdraw the proposed set."""
    await service.withdraw(context, withdrawn_by=caller.name)
    return await _read_sets(context, context.database)


def read_signature(text: str) -> messages.Signature:
    """Decode a base64 Signature and drop its certificate chain. Refuses invalid input with BAD_REQUEST."""
    try:
        found = messages.Signature.FromString(_decode_base64(text))
    except DecodeError as error:
        raise refuse(Reason.BAD_REQUEST, "signature is not a serialized Signature message") from error
    return messages.Signature(value=found.value, kid=found.kid)


def _decode_base64(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except ValueError as error:
        raise refuse(Reason.BAD_REQUEST, "a public key or signature in this request is not base64") from error


async def _read_sets(context: ApiContext, queries: Queries) -> ApproversShape:
    sets = await stored.sets(queries)
    current = next((stored_set for stored_set in sets if stored_set.state == stored.CURRENT), None)
    proposed = next((stored_set for stored_set in sets if stored_set.state == stored.PROPOSED), None)
    domain = context.trust_domain
    return ApproversShape(
        trust_domain=domain,
        current=None if current is None else _shape(current, signatures_missing=0),
        proposed=None if proposed is None else _proposal_shape(proposed, current, domain),
        replaced=[
            _shape(stored_set, signatures_missing=0)
            for stored_set in sets
            if stored_set.state not in {stored.CURRENT, stored.PROPOSED}
        ],
    )


def _proposal_shape(proposed: StoredSet, current: StoredSet | None, trust_domain: str) -> SetShape:
    """Return a proposed set, with the number of signatures that it still needs from the current approvers."""
    if current is None:
        return _shape(proposed, signatures_missing=0)
    signatures = [messages.Signature.FromString(signature) for signature in proposed.signatures]
    signing_input = proposed.approvers.signing_input(trust_domain=trust_domain)
    signer_count = quorum.approvers_who_signed(current.approvers, signatures, signing_input)
    return _shape(proposed, signatures_missing=current.approvers.threshold - signer_count)


def _shape(stored_set: StoredSet, *, signatures_missing: int) -> SetShape:
    approvers = stored_set.approvers
    key_ids = {public_key: certificates.spki_sha256(quorum.approver_key(public_key)) for public_key in approvers.keys}
    return SetShape(
        epoch=approvers.epoch,
        state=stored_set.state,
        approvers=[
            ApproverShape(
                name=stored_set.names.get(key_id, ""), public_key=base64.b64encode(public_key).decode(), kid=key_id
            )
            for public_key, key_id in key_ids.items()
        ],
        threshold=approvers.threshold,
        tiers=list(approvers.tiers),
        unbatched_per_hour=approvers.unbatched_per_hour,
        sha256=approvers.sha256.hex(),
        signed_by=[messages.Signature.FromString(signature).kid for signature in stored_set.signatures],
        signatures_missing=max(0, signatures_missing),
        proposed_by=stored_set.proposed_by,
        proposed_at=rfc3339(stored_set.proposed_at_ms),
        why=stored_set.why,
    )
