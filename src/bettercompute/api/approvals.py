"""`/v1/approvals`: list the batches that need approval, read their commands, approve or refuse them.

An approver reads the bodies of all commands, computes their Merkle root (the "scope root") and signs it, so the API
cannot show one thing and have another one signed. See docs/approvals.md.
"""

from __future__ import annotations

import base64
from typing import Annotated

from fastapi import APIRouter, Depends
from pydantic import BaseModel, Field

from bettercompute.api.approvers import Base64, read_signature
from bettercompute.api.auth import Principal, Role, require
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.id_prefixes import BatchId
from bettercompute.api.paging import PAGE_ROWS, AfterId, Limit, Page
from bettercompute.api.schemas import rfc3339
from bettercompute.models.fields import Body, Text
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS
from bettercompute.services import scripts
from bettercompute.services.approvals import approve as service
from bettercompute.store import approvers as stored
from bettercompute.store import rollouts
from bettercompute.store.approvers import ApprovalBatch, StoredSet
from bettercompute.store.database import Queries
from bettercompute.store.rollouts import StoredRollout

router = APIRouter(prefix="/v1/approvals", tags=["approvers"])


class PaceShape(BaseModel):
    """The limits of a rollout that needs approval. The control plane enforces them, and nobody can raise them."""

    max_concurrency: int
    max_failures: int
    canaries: int
    soak_ms: int
    window: str
    pause_ms: int = 0
    watch_ms: int = 0


class ApprovalShape(BaseModel):
    """A batch that needs approval."""

    batch_id: str
    kind: str
    """The batch of a deployment or a wipe has several kinds, separated by commas."""
    scope_root: str
    """The Merkle root of the batch's commands, in hex."""
    scope_size: int
    """The number of commands."""
    not_after: str | None
    not_after_ms: int
    trust_domain: str
    state: str
    """`waiting`, `approved`, `refused` or `expired`."""
    asked_by: str
    asked_at: str | None
    approved_by: list[str]
    """Names, or key ids, of the approvers who have signed."""
    approvals_required: int
    decided_at: str | None
    decided_by: str | None
    why: str
    stepwise: bool
    """The approved commands are released in steps: by a rollout, or else by the requester, without limits."""
    pace: PaceShape | None = None
    """Set for a rollout."""
    expires_at: str | None = None
    """While the batch is waiting: approvers must sign before this time."""


class ScopeShape(BaseModel):
    """One command of a batch. Its leaf in the Merkle tree is made of these fields."""

    command_id: str
    node_id: str
    kind: str
    body: str
    """The serialized CommandBody that the node will get, in base64."""
    machine: str = ""
    """The name of the machine, if the node is its ramdisk or the payload names its BMC. No signature covers it."""


class ApproveRequest(Body):
    """A serialized Signature over the batch, purpose `batch-approval`, in base64."""

    signature: Base64


class RefuseRequest(Body):
    """The reason why the batch must not run."""

    reason: Annotated[Text, Field(min_length=1)]


@router.get("")
async def list_waiting(context: Context, _: Annotated[Principal, Depends(require(Role.VIEWER))]) -> list[ApprovalShape]:
    """List the batches that wait for approval, the first to expire first."""
    current_set = await stored.current(context.database)
    batches = await stored.waiting_batches(context.database)
    found = await rollouts.get(context.database, rollout_ids=[batch.batch_id for batch in batches])
    by_id = {rollout.rollout_id: rollout for rollout in found}
    shapes = [_shape(batch, current_set, by_id.get(batch.batch_id)) for batch in batches]
    return sorted(shapes, key=lambda shape: shape.expires_at or "")


@router.get("/{batch_id}")
async def get_approval(
    batch_id: BatchId, context: Context, _: Annotated[Principal, Depends(require(Role.VIEWER))]
) -> ApprovalShape:
    """Return one batch."""
    return await _read_approval(context, batch_id)


@router.get("/{batch_id}/scope")
async def scope(
    batch_id: BatchId,
    context: Context,
    caller: Annotated[Principal, Depends(require(Role.VIEWER))],
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
) -> Page[ScopeShape]:
    """List the commands of a batch with their bodies, in the order of the leaves."""
    page = await stored.scope(context.database, batch_id=batch_id, after=after or "", page_size=limit)
    # Approvers must read what they sign, even if they may not run it themselves. Viewers cannot sign.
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
    return Page(items=items, next=page[-1].command_id if len(page) == limit else None)


@router.post("/{batch_id}/signatures", status_code=201)
async def approve(
    batch_id: BatchId,
    request: ApproveRequest,
    context: Context,
    caller: Annotated[Principal, Depends(require(Role.OPERATOR))],
) -> ApprovalShape:
    """Add an approver's signature. The last required signature releases the commands."""
    await service.approve(context, batch_id=batch_id, signature=read_signature(request.signature), sent_by=caller.name)
    return await _read_approval(context, batch_id)


@router.post("/{batch_id}/refusal", status_code=201)
async def refuse_batch(
    batch_id: BatchId,
    request: RefuseRequest,
    context: Context,
    caller: Annotated[Principal, Depends(require(Role.OPERATOR))],
) -> ApprovalShape:
    """Refuse a batch that waits for approval. None of its commands is sent."""
    await service.refuse_run(context, batch_id=batch_id, refused_by=caller.name, reason=request.reason)
    return await _read_approval(context, batch_id)


async def _read_approval(context: ApiContext, batch_id: str) -> ApprovalShape:
    queries: Queries = context.database
    batch = await stored.batch(queries, batch_id=batch_id)
    if batch is None:
        raise service.no_approval(batch_id)
    found = await rollouts.get(queries, rollout_ids=[batch_id])
    return _shape(batch, await stored.current(queries), found[0] if found else None)


def _shape(batch: ApprovalBatch, current_set: StoredSet | None, rollout: StoredRollout | None) -> ApprovalShape:
    names = {} if current_set is None else current_set.names
    kids = [messages.Signature.FromString(signature).kid for signature in batch.signatures]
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
        approved_by=[names.get(kid) or kid for kid in kids],
        approvals_required=0 if current_set is None else current_set.approvers.threshold,
        decided_at=rfc3339(batch.decided_at_ms),
        decided_by=batch.decided_by,
        why=batch.why,
        stepwise=batch.stepwise,
        pace=None if rollout is None else _pace(rollout),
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
