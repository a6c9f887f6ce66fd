"""`/v1/approvals`: list the batches that need approval, read their commands, approve or refuse them.

An approver reads the bodies of all commands, computes their Merkle root (the "scope root") and signs it, so the API
cannot show one thing and have another one signed. See docs/operate/approvals.md.

A batch is the set of commands of one run or rollout. An approver set lists the public keys that may approve, and how
many of them must sign.
"""

from __future__ import annotations

import base64
from typing import Annotated

from fastapi import APIRouter, Query
from pydantic import Field

from bettercompute.api import callers
from bettercompute.api.approvers import Base64, read_signature
from bettercompute.api.auth import Role
from bettercompute.api.context import Context
from bettercompute.api.id_prefixes import BatchId
from bettercompute.api.idempotent import OptionalOnce
from bettercompute.api.paging import PAGE_ROWS, AfterId, IdCursor, Limit, Page, next_cursor
from bettercompute.api.schemas import rfc3339
from bettercompute.capacity.occupancy import summarize
from bettercompute.models.commands import ApprovalState
from bettercompute.models.fields import Body, Text
from bettercompute.models.model import Model, Time
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS
from bettercompute.services import occupancy, scripts
from bettercompute.services.approvals import approve as service
from bettercompute.store import approvers as stored
from bettercompute.store import rollouts
from bettercompute.store.approvers import ApprovalBatch, StoredSet
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.rollouts import StoredRollout

router = APIRouter(prefix="/v1/approvals", tags=["approvers"])


class PaceShape(Model):
    """The limits of a rollout that needs approval. The control plane enforces them, and nobody can raise them."""

    max_concurrency: int
    """The most nodes in progress at once."""
    max_failures: int
    """The rollout halts when more nodes than this have failed."""
    canaries: int
    """How many nodes go first."""
    soak_ms: int
    """The delay between the canaries and the remaining nodes."""
    window: str
    """The hours in which nodes are started. Empty: any."""
    pause_ms: int = 0
    """The delay between the end of a node and the start of the next one in its place."""
    watch_ms: int = 0
    """A node that disconnects within this time of its change keeps its place."""


class ApprovalShape(Model):
    """A batch that needs approval."""

    batch_id: str
    """The id of the run or rollout."""
    kind: str
    """The kind of its commands. The batch of a deployment or a wipe has several, separated by commas."""
    scope_root: str
    """The Merkle root of the batch's commands, in hex."""
    scope_size: int
    """The number of commands."""
    not_after: Time
    """Nodes accept the approval until this time."""
    not_after_ms: int
    """`not_after` in Unix milliseconds, as approvers sign it."""
    trust_domain: str
    """The name of this installation. Signatures cover it, so they are worthless in another one."""
    state: ApprovalState
    """Its commands are sent only while it is `approved`."""
    asked_by: str
    """The name of the API token or user that made the batch."""
    asked_at: Time
    """When the batch was made."""
    approved_by: list[str]
    """Names, or key ids, of the approvers who have signed."""
    approvals_required: int
    """How many approvers must sign in all."""
    decided_at: Time | None
    """When it was approved or refused. Null: it was neither."""
    decided_by: str | None
    """The approver who signed last, or the API token or user that refused it. Null: it is undecided."""
    why: str
    """The explanation that was recorded with the batch or its refusal. It may be empty."""
    stepwise: bool
    """The approved commands are released in steps: by a rollout, or else by the requester, without limits."""
    pace: PaceShape | None = None
    """The limits of its rollout. Null: it is a plain run."""
    expires_at: Time | None = None
    """Approvers must sign before this time. Null: it is decided."""
    affects: str = ""
    """The instances, bookings and rentals that it would disturb now. No signature covers this line.

    Only `GET /v1/approvals/ID` has it, while the batch waits.
    """


class ScopeShape(Model):
    """One command of a batch. Its leaf in the Merkle tree is made of these fields."""

    command_id: str
    """The id of the command. Leaves are in the order of these ids."""
    node_id: str
    """The node that will run it."""
    kind: str
    """What it does, such as `node.reboot`."""
    body: str
    """The serialized CommandBody that the node will get, in base64."""
    machine: str = ""
    """The name of the machine, if the node is its ramdisk or the payload names its BMC. No signature covers it."""


class ApproveRequest(Body):
    """A serialized Signature over the batch, purpose `batch-approval`, in base64."""

    signature: Base64
    """A serialized `Signature` for the purpose `batch-approval`, in base64."""


class RefuseRequest(Body):
    """The reason why the batch must not run."""

    reason: Annotated[Text, Field(min_length=1)]
    """An explanation, for the requester and the audit log."""


@router.get("")
async def list_waiting(
    context: Context,
    _: callers.Viewer,
    after: Annotated[IdCursor | None, Query(description="The `batch_id` of the previous page's last entry.")] = None,
    limit: Annotated[
        int | None,
        Query(ge=1, le=stored.BATCHES_SHOWN_MAX, description="Rows per page. A shorter page is the last one."),
    ] = None,
) -> list[ApprovalShape]:
    """List the batches that wait for approval: up to 500, the first to expire first.

    With `limit` or `after`, they are in the order of `not_after`, so that pages follow each other.
    """
    current_set = await stored.current(context.database)
    batches = await stored.waiting_batches(context.database, after=after, page_size=limit or stored.BATCHES_SHOWN_MAX)
    # A rollout has the id of its batch. The other batches are plain runs.
    found = await rollouts.get(context.database, rollout_ids=[batch.batch_id for batch in batches])
    rollout_by_id = {rollout.rollout_id: rollout for rollout in found}
    shapes = [_shape(batch, current_set, rollout_by_id.get(batch.batch_id)) for batch in batches]
    is_paged = bool(after or limit)
    return shapes if is_paged else sorted(shapes, key=lambda shape: shape.expires_at or "")


@router.get("/{batch_id}")
async def get_approval(batch_id: BatchId, context: Context, _: callers.Viewer) -> ApprovalShape:
    """Return one batch."""
    shape = await _read_approval(context.database, batch_id)
    if shape.state == stored.WAITING:
        shape.affects = summarize(await occupancy.of_batch(context.database, batch_id))
    return shape


@router.get("/{batch_id}/scope")
async def scope(
    batch_id: BatchId,
    context: Context,
    caller: callers.Viewer,
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
) -> Page[ScopeShape]:
    """List the commands of a batch with their bodies, in the order of the leaves."""
    page = await stored.scope(context.database, batch_id=batch_id, after=after or "", page_size=limit)
    # An operator may be an approver, and must read a script to sign it, even if it may not run scripts itself.
    # A viewer cannot sign, so it sees only the scripts that its token's login allows.
    if caller.role < Role.OPERATOR:
        for kind in {item.kind for item in page}:
            scripts.check_script_access(KINDS.get(kind), caller)
    items = [
        ScopeShape(
            command_id=item.command_id,
            node_id=item.node_id,
            kind=item.kind,
            body=base64.b64encode(item.body).decode(),
            machine=item.machine,
        )
        for item in page
    ]
    return Page(items=items, next=next_cursor(page, limit, lambda last: last.command_id))


@router.post("/{batch_id}/signatures", status_code=201)
async def approve(
    batch_id: BatchId,
    request: ApproveRequest,
    context: Context,
    caller: callers.Operator,
    once: OptionalOnce = None,
) -> ApprovalShape:
    """Add an approver's signature. The last required signature releases the commands."""

    async def work(transaction: Transaction) -> ApprovalShape:
        await service.approve(
            context,
            batch_id=batch_id,
            signature=read_signature(request.signature),
            sent_by=caller.name,
            transaction=transaction,
        )
        return await _read_approval(transaction, batch_id)

    # `once` handles the idempotency key. It is None only if Python code calls this function directly.
    return await (context.database.retrying(work) if once is None else once(ApprovalShape, work))


@router.post("/{batch_id}/refusal", status_code=201)
async def refuse_batch(
    batch_id: BatchId,
    request: RefuseRequest,
    context: Context,
    caller: callers.Operator,
    once: OptionalOnce = None,
) -> ApprovalShape:
    """Refuse a batch that waits for approval. None of its commands is sent."""

    async def work(transaction: Transaction) -> ApprovalShape:
        await service.refuse_run(
            context, batch_id=batch_id, refused_by=caller.name, reason=request.reason, transaction=transaction
        )
        return await _read_approval(transaction, batch_id)

    return await (context.database.retrying(work) if once is None else once(ApprovalShape, work))


async def _read_approval(queries: Queries, batch_id: str) -> ApprovalShape:
    batch = await stored.batch(queries, batch_id=batch_id)
    if batch is None:
        raise service.no_approval(batch_id)
    found = await rollouts.get(queries, rollout_ids=[batch_id])
    return _shape(batch, await stored.current(queries), found[0] if found else None)


def _shape(batch: ApprovalBatch, current_set: StoredSet | None, rollout: StoredRollout | None) -> ApprovalShape:
    names = {} if current_set is None else current_set.names
    key_ids = [messages.Signature.FromString(signature).kid for signature in batch.signatures]
    # While a batch waits, the signature of a removed approver no longer counts. A decided batch shows all its signers.
    if batch.state == stored.WAITING:
        current_key_ids = frozenset() if current_set is None else current_set.kids
        key_ids = [key_id for key_id in key_ids if key_id in current_key_ids]
    return ApprovalShape(
        batch_id=batch.batch_id,
        kind=batch.kind,
        scope_root=batch.scope_root.hex(),
        scope_size=batch.scope_size,
        not_after=rfc3339(batch.not_after_ms),
        not_after_ms=batch.not_after_ms,
        trust_domain=batch.trust_domain,
        state=batch.shown_state,
        asked_by=batch.asked_by,
        asked_at=rfc3339(batch.asked_at_ms),
        approved_by=[names.get(key_id) or key_id for key_id in key_ids],
        approvals_required=0 if current_set is None else current_set.approvers.threshold,
        decided_at=rfc3339(batch.decided_at_ms),
        decided_by=batch.decided_by,
        why=batch.why,
        stepwise=batch.stepwise,
        pace=None if rollout is None else _pace(rollout),
        # A rollout has its own deadline, which applies instead of the batch's.
        expires_at=rfc3339((rollout or batch).not_after_ms) if batch.state == stored.WAITING else None,
    )


def _pace(rollout: StoredRollout) -> PaceShape:
    return PaceShape(
        max_concurrency=rollout.at_once,
        max_failures=rollout.failures_max,
        canaries=rollout.canaries,
        soak_ms=rollout.soak_ms,
        pause_ms=rollout.pause_ms,
        watch_ms=rollout.watch_ms,
        window=rollout.hours,
    )
