"""`/v1/commands`: run commands on nodes, list them and read their output. `/v1/batches` waits for them."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Annotated

from fastapi import APIRouter, Header, Query
from pydantic import StringConstraints

from bettercompute.api import callers, label_scopes
from bettercompute.api.auth import Principal, Role
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.id_prefixes import CommandId, FilteredBatchId, FilteredNodeId
from bettercompute.api.occupancy import occupancy_shape, visible_occupancy
from bettercompute.api.paging import PAGE_ROWS, AfterId, Limit, Page, SelectorQuery, command_state
from bettercompute.api.schemas import command_shape, message_json, next_offset, output_shapes
from bettercompute.capacity.occupancy import summarize
from bettercompute.delivery.limits import ROLLOUT_NODES_MAX
from bettercompute.models.commands import (
    Asked,
    CancelAnswer,
    CancelRequest,
    CommandShape,
    Output,
    Preview,
    RunAnswer,
    RunRequest,
)
from bettercompute.models.fields import Id, LowerText, Text
from bettercompute.protocol.kinds import BMC_CONSOLE_KIND, KINDS
from bettercompute.protocol.limits import MAX_BIGINT
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import rollouts, scripts, selector_keys
from bettercompute.services.commands import cancel as cancelling
from bettercompute.services.commands.enqueue import EnqueueRequest, enqueue, plan_run
from bettercompute.services.commands.targets import Targets, check_one_choice
from bettercompute.services.commands.unknown import no_batch, no_command
from bettercompute.services.unknown_node import no_node
from bettercompute.store import commands, controller_runs, nodes
from bettercompute.store import rollouts as stored_rollouts

# The most nodes that a selector may match when listing commands: each node costs one lookup.
SELECTED_NODES_MAX = 500

IdempotencyKey = Annotated[Id, StringConstraints(max_length=255)]

router = APIRouter(prefix="/v1", tags=["commands"])


@router.post("/commands", status_code=201)
async def run(
    request: RunRequest,
    context: Context,
    caller: callers.FilteredOperator,
    idempotency_key: Annotated[IdempotencyKey | None, Header()] = None,
) -> RunAnswer:
    """Enqueue a command for each node."""
    enqueue_request = await _enqueue_request(request, context, caller, idempotency_key=idempotency_key)
    answer = RunAnswer.model_validate(await enqueue(context, enqueue_request), from_attributes=True)
    # `disturbs`: the kind interrupts workloads, as a reboot does. A node's occupancy is its instances, bookings and
    # rentals.
    if KINDS[answer.kind].disturbs:
        node_ids = [command.node_id for command in answer.commands]
        answer.affects = summarize(await visible_occupancy(context.database, caller, node_ids))
    return answer


@router.post("/commands/preview", response_model_exclude_unset=True)
async def preview(
    request: RunRequest,
    context: Context,
    caller: callers.FilteredOperator,
    with_occupancy: Annotated[bool, Query(description="Fill `occupancy` whatever the kind.")] = False,
) -> Preview:
    """Check a run or a rollout and return its nodes, without making commands. A run takes at most 20,000 of them."""
    enqueue_request = await _enqueue_request(request, context, caller)
    # The preview may be of a rollout, which takes more nodes than a run.
    rollout_targets = replace(enqueue_request.targets, nodes_max=ROLLOUT_NODES_MAX)
    plan = await plan_run(context.database, replace(enqueue_request, targets=rollout_targets))
    needs_occupancy = plan.kind.disturbs or with_occupancy
    node_shapes: list[Asked] = []
    occupancy_by_node, occupancy_shapes = {}, {}
    for page in stored_rollouts.pages_of(plan.nodes):
        node_shapes += [Asked(node_id=node.node_id, state=node.state) for node in page]
        if needs_occupancy:
            page_occupancy = await visible_occupancy(context.database, caller, [node.node_id for node in page])
            occupancy_by_node.update(page_occupancy)
            occupancy_shapes.update(
                {node_id: occupancy_shape(node_occupancy) for node_id, node_occupancy in page_occupancy.items()}
            )
        await asyncio.sleep(0)  # let other requests run
    answer = Preview(
        kind=plan.kind.name,
        nodes=node_shapes,
        approvals_required=plan.approvals_required,
        destructive=plan.kind.destructive,
    )
    if needs_occupancy:
        answer.affects = summarize(occupancy_by_node) if plan.kind.disturbs else ""
        answer.occupancy = occupancy_shapes
    return answer


async def _enqueue_request(
    request: RunRequest, context: ApiContext, caller: Principal, *, idempotency_key: str | None = None
) -> EnqueueRequest:
    """Convert the request for the service layer, restricted to the caller's scope."""
    await label_scopes.check_nodes(context.database, caller, request.nodes or ())
    if request.batch_id is not None:
        await label_scopes.check_batch(context.database, caller, request.batch_id)
        await rollouts.refuse_rollout_batch(context.database, batch_id=request.batch_id)
    return EnqueueRequest(
        kind=request.kind,
        payload=request.payload,
        targets=await _targets(request, context, caller),
        timeout_ms=request.timeout_ms,
        not_before_in_ms=request.not_before_ms,
        not_after_in_ms=request.not_after_ms,
        asked_by=caller.name,
        idempotency_key=idempotency_key,
        batch_id=request.batch_id,
        # `unbatched` skips approval. `stepwise` holds each command until it is released.
        unbatched=request.unbatched,
        stepwise=request.stepwise,
        # The account on a node that the caller may run programs as.
        login=caller.login,
    )


async def _targets(request: RunRequest, context: ApiContext, caller: Principal) -> Targets:
    check_one_choice(node_ids=request.nodes, selector=request.selector, all_nodes=request.all)
    return Targets(
        node_ids=request.nodes or None,
        requirements=(
            *label_scopes.requirements(caller),
            *await selector_keys.parse_for_nodes(context.database, request.selector),
        ),
    )


@router.get("/commands")
async def list_commands(
    context: Context,
    caller: callers.FilteredViewerOrCustomer,
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
    node_id: FilteredNodeId = None,
    kind: Annotated[LowerText | None, Query(description="Only commands of this kind.")] = None,
    state: Annotated[
        Text | None, Query(description="Only commands in one of these states, separated by commas.")
    ] = None,
    batch_id: FilteredBatchId = None,
    selector: SelectorQuery = None,
) -> Page[CommandShape]:
    """List commands, newest first. Commands of one batch come in the order in which they were made."""
    if selector is not None and (node_id is not None or batch_id is not None):
        raise refuse(
            Reason.BAD_REQUEST, "a selector cannot be combined with node_id or batch_id: leave one of them out"
        )
    if node_id is not None and await nodes.get(context.database, node_id=node_id) is None:
        raise await no_node(context.database, [node_id])
    states = None if state is None else [command_state(name.strip()) for name in state.split(",")]
    if batch_id is not None:
        has_commands = bool(await commands.list_batch(context.database, batch_id=batch_id, page_size=1))
        if not has_commands:
            if await stored_rollouts.get(context.database, rollout_ids=[batch_id]):
                return Page(items=[], next=None)  # the batch of a rollout that has not started any node yet
            raise no_batch(batch_id)
        page = await commands.list_batch(
            context.database,
            batch_id=batch_id,
            after=after or "",
            page_size=limit,
            node_id=node_id,
            kind=kind,
            states=states,
        )
    else:
        page = await commands.list_page(
            context.database,
            before=after or commands.NEWEST,
            page_size=limit,
            node_ids=[node_id] if node_id is not None else await _selected_node_ids(context, selector, caller),
            kind=kind,
            states=states,
        )
    now_ms = await controller_runs.now_ms(context.database)
    return Page(
        items=[command_shape(command, now_ms=now_ms, login=caller.login) for command in page],
        next=page[-1].command_id if commands.may_have_next(page, page_size=limit) else None,
    )


async def _selected_node_ids(context: ApiContext, selector: str | None, caller: Principal) -> list[str] | None:
    """Return the nodes that match the selector and the caller's scope. None: neither restricts them."""
    requirements = (
        *label_scopes.requirements(caller),
        *await selector_keys.parse_for_commands(context.database, selector),
    )
    if not requirements:
        return None
    selected = await nodes.choose(context.database, requirements, page_size=SELECTED_NODES_MAX + 1)
    if len(selected) > SELECTED_NODES_MAX:
        raise refuse(
            Reason.BAD_REQUEST,
            f"the selector matches more than {SELECTED_NODES_MAX} nodes: select fewer, or list the commands of a batch",
        )
    return [node.node_id for node in selected]


@router.get("/commands/{command_id}")
async def get_command(
    command_id: CommandId,
    context: Context,
    caller: callers.ScopedViewer,
) -> CommandShape:
    """Return one command with its result."""
    command = await commands.get(context.database, command_id=command_id)
    if command is None:
        raise no_command(command_id)
    shape = command_shape(command, now_ms=await controller_runs.now_ms(context.database), login=caller.login)
    if shape.payload and scripts.is_script(KINDS.get(command.kind)):
        # The payload that listings show has its long strings truncated. The signed body has the whole script.
        signed = await commands.signed_body(context.database, command_id=command_id)
        if signed is not None:
            shape.payload = message_json(scripts.payload_of(signed.body))
    return shape


@router.get("/commands/{command_id}/output")
async def get_output(
    command_id: CommandId,
    context: Context,
    caller: callers.ScopedViewer,
    from_offset: Annotated[int, Query(ge=0, le=MAX_BIGINT, description="The previous answer's `next_offset`.")] = 0,
) -> Output:
    """Return the next pieces of a command's output. About the last 64 KiB are kept.

    A node that restarts may run the command again. The output, and this response, then start at offset 0.
    """
    command = await commands.get(context.database, command_id=command_id)
    if command is None:
        raise no_command(command_id)
    check_output_access(command.kind, caller)
    chunks = await commands.output(context.database, command_id=command_id, from_offset=from_offset)
    return Output(
        items=output_shapes(chunks, from_offset=from_offset),
        next_offset=next_offset(chunks, from_offset=from_offset),
    )


def check_output_access(kind: str, caller: Principal) -> None:
    """Refuse a caller who may not read what commands of this kind write."""
    scripts.check_script_access(KINDS.get(kind), caller)
    if kind == BMC_CONSOLE_KIND and caller.role is not Role.ADMIN:
        raise refuse(Reason.ACCESS_DENIED, "a serial console may show a customer's data, so only admins read it")


@router.post("/commands/{command_id}/cancel")
async def cancel(
    command_id: CommandId,
    request: CancelRequest,
    context: Context,
    caller: callers.ScopedOperator,
) -> CancelAnswer:
    """Cancel a command. The request is stored until the node receives it. If a result arrives first, it stands."""
    result = await cancelling.cancel(context, command_id=command_id, cancelled_by=caller.name, reason=request.reason)
    return CancelAnswer(id=command_id, outcome=result.outcome.value, state=result.state.name.lower())
