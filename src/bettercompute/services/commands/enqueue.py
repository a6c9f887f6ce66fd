"""Create a *run*: a batch of commands with one kind and payload, one signed command per node, in one transaction.

The API, controllers, the simulator and the benches all call it; `planned` builds on it for batches of several kinds.
See docs/internals/extending.md, "Commands from code".

A kind is a type of command, and a lane is a queue in which a node runs commands. Some kinds need the signatures of
approvers, who sign a whole batch at once.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any, TypeVar

from bettercompute.delivery.limits import BATCH_NODES_MAX
from bettercompute.pki.identity import ROLE_RAMDISK
from bettercompute.pki.intent import IntentSigner
from bettercompute.pki.quorum import ApproverSet
from bettercompute.protocol import messages
from bettercompute.protocol.frames import encode_message
from bettercompute.protocol.kinds import (
    KINDS,
    OUTPUT_KIND,
    PASSWORD_KIND,
    SNAPSHOT_KIND,
    VERIFY_KIND,
    CommandKind,
    pack_payload,
)
from bettercompute.protocol.limits import DEFAULT_NOT_AFTER_MS, MAX_COMMAND_BODY_BYTES
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.versions import UPGRADE_KIND
from bettercompute.services import audit_content, downgrades, scripts
from bettercompute.services.access import check_login
from bettercompute.services.approvals import quorum
from bettercompute.services.commands import old_daemons, payloads
from bettercompute.services.commands.targets import Targets as Targets  # noqa: PLC0414 - requests are made with it
from bettercompute.services.commands.targets import choose
from bettercompute.services.context import ServiceContext
from bettercompute.services.secrets.rules import check_references
from bettercompute.store import commands, controller_runs, idempotency
from bettercompute.store.api_tokens import Login
from bettercompute.store.commands import NewCommand
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.nodes import SelectedNode
from bettercompute.store.signing import signer_of
from bettercompute.store.slices import slices
from bettercompute.text.quantities import format_duration
from bettercompute.text.quoting import shown

# The limit for the payload's size times the number of nodes.
BATCH_BYTES_MAX = 256 << 20
CONNECTED = "connected"
# Commands are signed and inserted in slices, whose statements let other requests run. A slice takes about 25 ms.
INSERT_ROWS = 250
_SLICE_BYTES = 4 << 20

_T = TypeVar("_T")

_KINDS_IN_LOWER_CASE = {name.lower(): kind for name, kind in KINDS.items()}


@dataclass(frozen=True, slots=True, kw_only=True)
class EnqueueRequest:
    """What to run, where and when. With `batch_id` it adds to a batch that the same caller began."""

    kind: str
    payload: Mapping[str, Any] = field(default_factory=dict)
    targets: Targets
    asked_by: str
    """The name of a user or a controller. Only this caller may add to the batch, release its steps or stop it."""
    timeout_ms: int | None = None
    """None: the default of the kind."""
    not_before_in_ms: int = 0
    """The delay, counted from now, before the commands may be sent."""
    not_after_in_ms: int = DEFAULT_NOT_AFTER_MS
    """A command expires if it has not started within this time from now."""
    idempotency_key: str | None = None
    """A second request with this key makes nothing and returns the first result."""
    batch_id: str | None = None
    begins_batch: bool = False
    """The batch `batch_id` does not exist yet, and this request creates it."""
    unbatched: bool = False
    """Skip approval. The commands count against the approver set's hourly allowance of commands without approval."""
    login: Login = Login.NONE
    """The account on a node that `asked_by` may run programs as. Scripts need one."""
    stepwise: bool = False
    """Create all commands now, but hold each until `runs.release_step` releases it or `runs.stop_run` cancels it."""
    payloads_by_node: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """Payloads that replace `payload` for single nodes. Only for `bcd`, whose release depends on the node."""
    replaces_approved: bool = False
    """The commands take the place of approved ones in the batch `batch_id`. No route may set this."""
    internal: bool = False
    """A workflow has made the payload, so it may be of an internal kind and name any secret. No route may set this."""
    purpose: str = ""
    """What the run is for, such as `backup of instance web-1`. Lists show this in place of the kind."""
    is_step: bool = False
    """The run is an inner step of a rollout. Lists show the rollout instead of this run."""
    urgent: bool = False
    """The commands use the kind's urgent lane. No API route may set this."""

    @property
    def name(self) -> str:
        """Return `asked_by`, so that the request can serve as an `access.Caller`."""
        return self.asked_by


@dataclass(frozen=True, slots=True)
class EnqueuedCommand:
    """A command that was made."""

    id: str
    node_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class EnqueueResult:
    """The commands of a run. This result is also stored under the idempotency key."""

    batch_id: str
    kind: str
    gives_up_after_ms: int
    """The time from the request until every command of the run has expired or timed out."""
    commands: Sequence[EnqueuedCommand]
    without_session: Sequence[str]
    """Nodes that were not connected. Their commands wait for them."""
    approvals_required: int
    """How many approvers must sign before anything is sent."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunPlan:
    """A validated request whose commands do not exist yet."""

    kind: CommandKind
    payload: messages.ProtoMessage
    nodes: Sequence[SelectedNode]
    approvers: ApproverSet | None
    """The set that must approve the run; None: it needs no approval."""

    @property
    def approvals_required(self) -> int:
        """Return how many approvers must sign."""
        return self.approvers.threshold if self.approvers else 0


async def enqueue(context: ServiceContext, request: EnqueueRequest) -> EnqueueResult:
    """Make the commands of a run.

    Raises `Refused` for an unknown kind, a payload that the kind does not take, an unknown node, or a node whose role
    cannot run the kind.
    """
    async with context.database.transaction() as transaction:
        return await enqueue_in(context, transaction, request)


async def enqueue_in(context: ServiceContext, transaction: Transaction, request: EnqueueRequest) -> EnqueueResult:
    """Create the commands of a run in the caller's transaction, so that they commit with its other changes."""
    key = request.idempotency_key
    if key is None:
        return await _make_run(context, transaction, request)
    stored = await idempotency.claim(
        transaction, principal=request.asked_by, key=key, request_sha256=_request_sha256(request)
    )
    if stored is not None:
        return _from_json(stored)
    result = await _make_run(context, transaction, request)
    await idempotency.complete(transaction, principal=request.asked_by, key=key, response=_to_json(result))
    return result


async def plan_run(queries: Queries, request: EnqueueRequest) -> RunPlan:
    """Validate a request and choose its nodes, without creating commands. This is the first step of `enqueue`."""
    kind = kind_named(request.kind)
    if kind.internal and not request.internal:
        # Otherwise a token could wipe a disk, or send a customer's disk and the store's password to any address.
        senders, fix = _describe_internal_kind(kind)
        raise refuse(Reason.ACCESS_DENIED, f"only {senders} send {kind.name}: {fix}")
    scripts.check_script_access(kind, request)
    check_times(not_before_in_ms=request.not_before_in_ms, not_after_in_ms=request.not_after_in_ms)
    payload = payloads.read(kind, request.payload)
    nodes = await choose(queries, kind, request.targets)
    if scripts.is_script(kind) and any(node.role == ROLE_RAMDISK for node in nodes):
        check_login(request, root=True)  # a ramdisk has no other user
    # Only a rollout can exceed `BATCH_NODES_MAX` nodes, and it makes their commands in steps.
    _check_size(payload, nodes_count=min(len(nodes), BATCH_NODES_MAX))
    approvers = await quorum.approvers_for(queries, kind, unbatched=request.unbatched)
    # A request that adds further commands to an existing batch must fit that batch.
    if request.batch_id is not None and not request.begins_batch and not request.replaces_approved:
        await _check_batch(queries, kind, asked_by=request.asked_by, batch_id=request.batch_id)
        await quorum.refuse_adding(queries, batch_id=request.batch_id, approvers=approvers)
    if request.stepwise:
        quorum.check_stepwise(batch_id=None if request.begins_batch else request.batch_id)
    return RunPlan(kind=kind, payload=payload, nodes=nodes, approvers=approvers)


def kind_named(name: str) -> CommandKind:
    """Return the kind, or refuse a name that no kind has."""
    kind = _KINDS_IN_LOWER_CASE.get(re.sub(r"[\s_-]", ".", name.strip().lower()))
    if kind is None:
        offered = sorted(known.name for known in KINDS.values() if not known.internal)
        raise refuse(
            Reason.BAD_REQUEST,
            f"kind {shown(name)} is not known; there are {payloads.list_with_suggestion(name, offered)}",
        )
    return kind


def check_times(*, not_before_in_ms: int, not_after_in_ms: int) -> None:
    """Refuse a run that would expire before it may be sent."""
    if not_before_in_ms >= not_after_in_ms:
        before, after = (f"{time_ms} ({format_duration(time_ms)})" for time_ms in (not_before_in_ms, not_after_in_ms))
        raise refuse(
            Reason.BAD_REQUEST,
            f"not_before_ms {before} leaves no time before not_after_ms {after}: both count from now, so make "
            "not_after_ms the larger",
        )


def _describe_internal_kind(kind: CommandKind) -> tuple[str, str]:
    """Return, for a refusal, who sends commands of this internal kind and what the caller can do instead."""
    if kind.name == SNAPSHOT_KIND:
        return "backups and migrations", "run `better-compute instances backup INSTANCE`"
    if kind.name == VERIFY_KIND:
        return "verifications", "run `better-compute images verify BACKUP`"
    if kind.name == PASSWORD_KIND:
        return "requests for a password", "run `better-compute instances password INSTANCE`"
    if kind.name == OUTPUT_KIND:
        return "downloads of output", "run `better-compute commands output COMMAND`"
    if kind.name.startswith("storage."):
        return "storage pools", "see `better-compute pools --help`"
    if kind.name.startswith("bmc."):
        return "the routes of machines", "use `better-compute machines power`, `rotate` or `console`"
    return "the workflows of machines", "use `better-compute machines inspect`, `deploy` or `wipe`"


def _check_size(payload: messages.ProtoMessage, *, nodes_count: int) -> None:
    batch_bytes = payload.ByteSize() * nodes_count
    if batch_bytes > BATCH_BYTES_MAX:
        raise refuse(
            Reason.BAD_REQUEST,
            f"a payload of {payload.ByteSize()} bytes for {nodes_count} nodes is {batch_bytes} bytes, and one run "
            f"takes at most {BATCH_BYTES_MAX}: name the nodes in several runs",
        )


async def _check_batch(queries: Queries, kind: CommandKind, *, asked_by: str, batch_id: str) -> None:
    """Refuse to add to a batch that does not exist, is another caller's, or has another kind."""
    existing = await commands.list_batch(queries, batch_id=batch_id, page_size=1)
    if not existing:
        raise refuse(Reason.NOT_FOUND, f"no batch {shown(batch_id)} to add to: begin one without batch_id")
    if (existing[0].created_by, existing[0].kind) != (asked_by, kind.name):
        raise refuse(
            Reason.CONFLICT,
            f"batch {batch_id} is a {existing[0].kind} run by {existing[0].created_by}: only its creator can add to "
            "it, and only commands of that kind",
        )


async def _make_run(context: ServiceContext, transaction: Transaction, request: EnqueueRequest) -> EnqueueResult:
    plan = await plan_run(transaction, request)
    node_ids = [node.node_id for node in plan.nodes]
    if not request.internal:  # only a workflow's payload may name any secret
        await check_references(context, transaction, plan.payload, node_ids=node_ids, caller=request)
    # A stepwise run skips the version check, because a node may be upgraded before its step.
    if not (request.internal or request.stepwise):
        await old_daemons.check_versions(transaction, plan.kind, node_ids)
    if plan.kind.name == UPGRADE_KIND and not request.replaces_approved:
        await downgrades.check_upgrade(transaction, plan.payload, node_ids=node_ids)
    batch_id = request.batch_id or context.world.ids.uuid7()
    template = CommandTemplate(
        kind=plan.kind,
        payload=pack_payload(plan.payload),
        request=request,
        batch_id=batch_id,
        trust_domain=context.trust_domain,
        now_ms=await controller_runs.now_ms(transaction),
        signer=await signer_of(context.signing, transaction),
    )
    made: list[EnqueuedCommand] = []
    held: list[NewCommand] = []
    for part in _slices(plan.nodes, item_bytes=len(template.payload.value)):
        seqs = await commands.allocate_seqs(transaction, count=len(part))
        signed = [
            template.of_node(node.node_id).command(command_id=context.world.ids.uuid7(), node_id=node.node_id, seq=seq)
            for node, seq in zip(part, seqs, strict=True)
        ]
        made += [EnqueuedCommand(command.command_id, command.node_id) for command in signed]
        if plan.approvers is not None or request.stepwise:
            held += signed  # inserted later, because each command's approval proof depends on the whole batch
        else:
            await insert_commands(transaction, signed)
    if held:
        needs_approval = plan.approvers is not None
        await _insert_held(
            context, transaction, held, batch_id=batch_id, stepwise=request.stepwise, needs_approval=needs_approval
        )
    await context.record(
        transaction,
        actor=request.asked_by,
        action="command.run",
        target=f"batch/{batch_id}",
        details={
            "kind": plan.kind.name,
            "nodes": len(made),
            "approvals": plan.approvals_required,
            "node_ids": node_ids[: audit_content.NAMED_NODES_MAX],
            "payload": audit_content.of_payload(plan.payload),
            **({"purpose": request.purpose, "step": request.is_step} if request.purpose else {}),
        },
        node_ids=node_ids,
    )
    return EnqueueResult(
        batch_id=batch_id,
        kind=plan.kind.name,
        gives_up_after_ms=request.not_after_in_ms + (request.timeout_ms or plan.kind.timeout_ms),
        commands=made,
        without_session=[node.node_id for node in plan.nodes if node.state != CONNECTED],
        approvals_required=plan.approvals_required,
    )


async def _insert_held(
    context: ServiceContext,
    transaction: Transaction,
    held: Sequence[NewCommand],
    *,
    batch_id: str,
    stepwise: bool,
    needs_approval: bool,
) -> None:
    """Store commands that are not sent until their batch is approved, or their step is released."""
    # Approvers sign `root`, a hash over the batch. Each command carries a proof that it is part of that batch.
    with_proofs, root = quorum.hold_lazily(held)
    await quorum.open_batch(
        transaction,
        held,
        batch_id=batch_id,
        root=root,
        trust_domain=context.trust_domain,
        stepwise=stepwise,
        needs_approval=needs_approval,
    )
    await quorum.announce_waiting(context, transaction, batch_id=batch_id)
    while next_rows := list(islice(with_proofs, INSERT_ROWS)):
        await insert_commands(transaction, next_rows)


async def insert_commands(transaction: Transaction, new_commands: Sequence[NewCommand]) -> None:
    """Store signed commands, in statements of bounded size."""
    for part in _slices(new_commands, item_bytes=max((len(command.body) for command in new_commands), default=0)):
        await commands.enqueue(transaction, part)


def _slices(items: Sequence[_T], *, item_bytes: int) -> Iterator[Sequence[_T]]:
    return slices(items, min(INSERT_ROWS, _SLICE_BYTES // max(1, item_bytes)))


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandTemplate:
    """What all commands of a run have in common."""

    kind: CommandKind
    payload: messages.PackedMessage
    request: EnqueueRequest
    batch_id: str
    trust_domain: str
    now_ms: int
    signer: IntentSigner | None

    def of_node(self, node_id: str) -> CommandTemplate:
        """Return the template with this node's own payload, if it has one."""
        if (own := self.request.payloads_by_node.get(node_id)) is None:
            return self
        packed = pack_payload(payloads.read(self.kind, own))
        return replace(self, payload=packed, request=replace(self.request, payload=own))

    def command(self, *, command_id: str, node_id: str, seq: int) -> NewCommand:
        """Return the command for one node, signed."""
        request = self.request
        timeout_ms = request.timeout_ms or self.kind.timeout_ms
        not_before_ms = self.now_ms + request.not_before_in_ms if request.not_before_in_ms else None
        lane = self.kind.urgent_lane if request.urgent and self.kind.urgent_lane else self.kind.lane
        not_after_ms = self.now_ms + request.not_after_in_ms
        body = encode_message(
            messages.CommandBody(
                command_id=command_id,
                node_id=node_id,
                kind=self.kind.name,
                lane=lane,
                payload=self.payload,
                not_before_ms=not_before_ms or 0,
                not_after_ms=not_after_ms,
                timeout_ms=timeout_ms,
                seq=seq,
                issued_at_ms=self.now_ms,
                trust_domain=self.trust_domain,
                issued_by=request.asked_by,
                # A node names these two ids when it requests a secret for the command.
                workflow_id=self.batch_id,
                step_id=command_id,
            ),
            limit=MAX_COMMAND_BODY_BYTES,
        )
        return NewCommand(
            command_id=command_id,
            node_id=node_id,
            kind=self.kind.name,
            lane=int(lane),
            seq=seq,
            body=body,
            signature=self.signer.sign_command(body) if self.signer else None,
            signed_under=self.signer.root_sha256 if self.signer else None,
            created_by=request.asked_by,
            not_before_ms=not_before_ms,
            asked_not_before_ms=not_before_ms,  # as in the signed body
            not_after_ms=not_after_ms,
            timeout_ms=timeout_ms,
            payload=scripts.listed_payload(self.kind, request.payload),
            batch_id=self.batch_id,
            attested=self.kind.attested,  # the node must sign the result
        )


def _to_json(result: EnqueueResult) -> dict[str, Any]:
    entries = [{"id": command.id, "node_id": command.node_id} for command in result.commands]
    return {name: getattr(result, name) for name in EnqueueResult.__dataclass_fields__} | {"commands": entries}


def _from_json(stored: Mapping[str, Any]) -> EnqueueResult:
    return EnqueueResult(**{**stored, "commands": [EnqueuedCommand(**entry) for entry in stored["commands"]]})


def _request_sha256(request: EnqueueRequest) -> bytes:
    """Return the digest by which a repeated request is told from another one with the same idempotency key."""
    parts = [
        request.kind,
        dict(request.payload),
        None if request.targets.node_ids is None else sorted(set(request.targets.node_ids)),
        [repr(requirement) for requirement in request.targets.requirements],
        request.batch_id,
        request.timeout_ms,
        request.not_after_in_ms,
        request.unbatched,
        request.stepwise,
        # Left out at its default, so that the keys of requests made before this field existed still match.
        *([request.not_before_in_ms] if request.not_before_in_ms else ()),
    ]
    return hashlib.sha256(json.dumps(parts, sort_keys=True).encode()).digest()
