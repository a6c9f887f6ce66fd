"""`/v1/rollouts`: apply a change to many nodes, a few at a time. See docs/fleet/rollouts.md.

The change is a command, sections of the node spec, or a version of `bcd`. A rollout's subjects are its nodes or
machines, and its canaries are the subjects that go first. A rollout that follows a selector also reaches the nodes that
match later. `away` means offline.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Annotated, Any

from fastapi import APIRouter, Header, Query

from bettercompute.api import callers, finished, label_scopes
from bettercompute.api.auth import Role
from bettercompute.api.batches import WAIT_MS_MAX
from bettercompute.api.commands import IdempotencyKey
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.id_prefixes import RolloutId
from bettercompute.api.occupancy import visible_occupancy
from bettercompute.api.paging import PAGE_ROWS, AfterId, AfterNode, Limit, Page, next_cursor
from bettercompute.api.programs import program_of
from bettercompute.api.schemas import rfc3339
from bettercompute.api.spec_json import read_parts
from bettercompute.capacity.occupancy import summarize
from bettercompute.models.fields import Text
from bettercompute.models.model import OneOf
from bettercompute.models.rollouts import ExcludeNode, NewRollout, NodeCounts, ResumeRollout, RolloutNode, RolloutShape
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS
from bettercompute.protocol.limits import MAX_BIGINT
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.rollouts.pace import OPEN, RolloutState
from bettercompute.rollouts.waiting import NodeSnapshot, NodeWaitsFor, RolloutSnapshot, why_waits
from bettercompute.rollouts.workflows import INSTALLS_RELEASE, WorkflowState, WorkflowType
from bettercompute.services import rollouts as services
from bettercompute.services import selector_keys
from bettercompute.services.approvals import pace as approved_pace
from bettercompute.services.commands.targets import Targets, check_one_choice
from bettercompute.services.migration import drains
from bettercompute.services.specs import with_sections
from bettercompute.services.workflow_types.work import RolloutRequest
from bettercompute.store import approvers, channels, followers, machine_workflows, rollout_watch, rollouts, run_groups
from bettercompute.store.rollouts import NEWEST, NodeOfRollout, StoredRollout

# Reasons for waiting that concern a daemon's connection. For a machine, that daemon is its site agent.
_CONNECTION_REASONS = frozenset({NodeWaitsFor.AWAY, NodeWaitsFor.LOCKED, NodeWaitsFor.UPGRADE_ONLY})
# The API shows these internal types as a plain spec or command rollout, with `follows` or `drain` set.
_SHOWN_AS: dict[str, str] = {WorkflowType.FOLLOW: WorkflowType.SPEC, WorkflowType.DRAIN: WorkflowType.COMMAND}

router = APIRouter(prefix="/v1/rollouts", tags=["rollouts"])


@router.post("", status_code=201)
async def begin(
    request: NewRollout,
    context: Context,
    caller: callers.FilteredOperator,
    idempotency_key: Annotated[IdempotencyKey | None, Header()] = None,
) -> RolloutShape:
    """Start a rollout. The control plane drives it from then on."""
    changes_named = sum(change is not None for change in (request.kind, request.sections, request.version or None))
    if changes_named != 1:
        raise refuse(
            Reason.BAD_REQUEST,
            "name what to do: a command by `kind`, `sections` of the spec, or a `version` of bcd; one of the three",
        )
    check_one_choice(node_ids=request.nodes, selector=request.selector, all_nodes=request.all)
    if request.skip_occupied and request.kind is None:
        raise refuse(Reason.BAD_REQUEST, "`skip_occupied` is for a command by `kind`: leave it out")
    if request.drain and (request.kind is None or request.skip_occupied):
        raise refuse(Reason.BAD_REQUEST, "--drain is for a command by `kind`, without --skip-occupied: leave one out")
    await label_scopes.check_nodes(context.database, caller, request.nodes or ())
    requirements = await selector_keys.parse_for_nodes(context.database, request.selector)
    rollout_id = await services.begin(
        context,
        RolloutRequest(
            kind=request.kind or "",
            payload=request.payload,
            spec=None if request.sections is None else _spec_of_sections(request.sections),
            parts=tuple(request.sections or ()),
            version=request.version or "",
            targets=Targets(
                node_ids=request.nodes or None,
                requirements=(*label_scopes.requirements(caller), *requirements),
                nodes_max=request.max_nodes,
            ),
            asked_by=caller.name,
            login=caller.login,
            max_concurrency=request.max_concurrency,
            max_failures=request.max_failures,
            canary=request.canary,
            soak_ms=request.soak_ms,
            pause_ms=request.pause_ms,
            watch_ms=request.watch_ms,
            window=request.window,
            timeout_ms=request.timeout_ms,
            not_before_in_ms=request.not_before_ms,
            not_after_in_ms=request.not_after_ms,
            unbatched=request.unbatched,
            why=request.why,
            idempotency_key=idempotency_key,
            follow=request.follow,
            skip_occupied=request.skip_occupied,
            drain=request.drain,
            # The drained instances may go to any host within the caller's label scope.
            drain_selector=drains.selector_within("", label_scopes.requirements(caller)) if request.drain else "",
        ),
    )
    shape = await read(context, rollout_id)
    # If the command disturbs customers, and the rollout neither skips nor drains their hosts, say who is affected.
    if shape.kind in KINDS and KINDS[shape.kind].disturbs and not (shape.skip_occupied or shape.drain):
        node_ids = await rollouts.subjects(context.database, rollout_id=rollout_id)
        shape.affects = summarize(await visible_occupancy(context.database, caller, node_ids))
    return shape


def _spec_of_sections(sections: dict[str, Any]) -> messages.NodeSpec:
    removed = [name for name, section in sections.items() if section is None]
    if removed:
        raise refuse(
            Reason.BAD_REQUEST,
            f"spec: {removed[0]} is null: a rollout sets sections; `better-compute specs set` removes one from a node",
        )
    return with_sections(messages.NodeSpec(), read_parts(sections))


@router.get("")
async def list_rollouts(
    context: Context,
    caller: callers.FilteredViewerOrCustomer,
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
    following: Annotated[bool, Query(description="Only the open rollouts that follow a selector.")] = False,
) -> Page[RolloutShape]:
    """List rollouts, newest first. Rollouts with a node outside the caller's scope are omitted."""
    if caller.owner is not None:
        return Page(items=[], next=None)  # a cursor in `next` would reveal a rollout's id
    if following:
        open_followers = await followers.list_open(context.database)
        # Ids sort by time, so the rollouts after the cursor are those with smaller ids.
        after_cursor = [rollout for rollout in open_followers if rollout.rollout_id < (after or NEWEST)]
        page = after_cursor[:limit]
    else:
        page = await rollouts.page(context.database, before=after or NEWEST, page_size=limit)
    visible = await label_scopes.rollouts_within(context.database, caller, page)
    counts = await rollouts.counts(context.database, rollout_ids=[rollout.rollout_id for rollout in visible])
    shapes = await _shapes(context, visible, counts)
    for rollout_id, outline in (await run_groups.outlines(context.database, run_ids=list(shapes))).items():
        shapes[rollout_id].program = program_of(outline.kind, outline.payload, login=caller.login)
        shapes[rollout_id].first_nodes = list(outline.first_nodes)
    return Page(items=list(shapes.values()), next=next_cursor(page, limit, lambda last: last.rollout_id))


@router.get("/{rollout_id}")
async def get_rollout(
    rollout_id: RolloutId,
    context: Context,
    caller: callers.ScopedViewer,
    wait_ms: Annotated[int, Query(ge=0, le=WAIT_MS_MAX, description="Wait this long for a change.")] = 0,
    since: Annotated[
        int | None, Query(ge=0, le=MAX_BIGINT, description="The last `revision` seen. Waits until it changes.")
    ] = None,
) -> RolloutShape:
    """Return the status of a rollout. With `since`, wait until it has changed."""
    deadline_ms = context.world.clock.monotonic_ms() + wait_ms
    while since is not None:
        # Subscribe before the query, so that a change during it is not missed.
        changed = context.finished.next_notification(channels.ROLLOUTS)
        left_ms = deadline_ms - context.world.clock.monotonic_ms()
        if await rollouts.has_changed(context.database, rollout_id=rollout_id, since=since) or left_ms <= 0:
            break
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(min(left_ms / 1000, finished.POLL_S)):
                await changed.wait()
    return await read(context, rollout_id)


@router.get("/{rollout_id}/nodes")
async def list_nodes(
    rollout_id: RolloutId,
    context: Context,
    caller: callers.ScopedViewer,
    after: AfterNode = None,
    limit: Limit = PAGE_ROWS,
    state: Annotated[
        Annotated[Text, OneOf(WorkflowState)] | None, Query(description="Only nodes in this state, such as failed.")
    ] = None,
    since: Annotated[
        int, Query(ge=0, le=MAX_BIGINT, description="Only nodes that have changed after this revision.")
    ] = 0,
) -> Page[RolloutNode]:
    """List the nodes of a rollout by id, with the reason why each waits."""
    if state is not None and state.lower() not in set(WorkflowState):
        raise refuse(Reason.BAD_REQUEST, f"state {state!a}: one of {', '.join(WorkflowState)}")
    rollout = await services.find(context.database, rollout_id)
    page = await rollouts.nodes(
        context.database,
        rollout_id=rollout_id,
        after=after or "",
        page_size=limit,
        state=None if state is None else state.lower(),
        since=since,
    )
    return Page(
        items=[_node_shape(node, rollout) for node in page], next=next_cursor(page, limit, lambda last: last.subject)
    )


@router.post("/{rollout_id}/pause")
async def pause(
    rollout_id: RolloutId,
    context: Context,
    caller: callers.ScopedOperator,
) -> RolloutShape:
    """Start no more nodes until the rollout is resumed. Work in progress continues."""
    await services.pause(context, rollout_id=rollout_id, asked_by=caller.name)
    return await read(context, rollout_id)


@router.post("/{rollout_id}/resume")
async def resume(
    rollout_id: RolloutId,
    request: ResumeRollout,
    context: Context,
    caller: callers.ScopedOperator,
) -> RolloutShape:
    """Resume a paused or halted rollout despite earlier failures. A running rollout only gets the new limits."""
    await services.resume(
        context,
        rollout_id=rollout_id,
        asked_by=caller.name,
        login=caller.login,
        retry_failed=request.retry_failed,
        max_concurrency=request.max_concurrency,
        max_failures=request.max_failures,
        admin=caller.role is Role.ADMIN,
        ignore_ceph=request.ignore_ceph,
    )
    return await read(context, rollout_id)


@router.post("/{rollout_id}/cancel")
async def cancel(
    rollout_id: RolloutId,
    context: Context,
    caller: callers.ScopedOperator,
) -> RolloutShape:
    """Stop the rollout permanently. Work in progress continues."""
    await services.cancel(context, rollout_id=rollout_id, asked_by=caller.name)
    return await read(context, rollout_id)


@router.post("/{rollout_id}/exclude", operation_id="exclude_from_rollout")
async def exclude(
    rollout_id: RolloutId,
    request: ExcludeNode,
    context: Context,
    caller: callers.ScopedOperator,
) -> RolloutShape:
    """Take a node out of the rollout. It is skipped if it waits, not retried if it failed, and no longer watched."""
    await services.exclude(context, rollout_id=rollout_id, node_id=request.node_id, asked_by=caller.name)
    return await read(context, rollout_id)


async def read(context: ApiContext, rollout_id: str) -> RolloutShape:
    """Return the status of one rollout, with the fields that lists omit."""
    found = await services.find(context.database, rollout_id)
    counts = await rollouts.counts(context.database, rollout_ids=[rollout_id])
    may_have_offline = counts[rollout_id].get("waiting") and found.state in OPEN
    offline_count = await rollouts.count_away(context.database, rollout_id=rollout_id) if may_have_offline else 0
    counts_with_offline = {rollout_id: {**counts[rollout_id], "away": offline_count}}
    shape = (await _shapes(context, [found], counts_with_offline))[rollout_id]
    progress = await rollouts.progress(context.database, rollout_id=rollout_id)
    shape.failures_left = found.failures_max - progress.failed
    # Until the canary nodes have been picked, all of them are still to run.
    if found.canaries_chosen:
        shape.canaries_left = bool(progress.canaries_waiting + progress.canaries_running)
    else:
        shape.canaries_left = bool(found.canaries)
    offline = await rollout_watch.offline(context.database, found) if found.state in OPEN else []
    shape.offline_after_change = [node.subject for node in offline]
    return shape


async def _shapes(
    context: ApiContext, found: Sequence[StoredRollout], counts: Mapping[str, dict[str, int]]
) -> dict[str, RolloutShape]:
    # All commands of a `held` rollout were created at its start, as one batch that approvers must sign.
    held_ids = [rollout.rollout_id for rollout in found if rollout.held]
    batches = await approvers.batches_by_id(context.database, held_ids)
    approver_list = await approvers.current(context.database) if batches else None
    threshold = 0 if approver_list is None else approver_list.approvers.threshold
    return {
        rollout.rollout_id: _shape(rollout, counts[rollout.rollout_id], batches.get(rollout.rollout_id), threshold)
        for rollout in found
    }


def _shape(
    rollout: StoredRollout, counts: dict[str, int], batch: approvers.ApprovalBatch | None, threshold: int
) -> RolloutShape:
    awaits_approval = (
        rollout.state == RolloutState.RUNNING and services.approval_in(batch, rollout) == approvers.WAITING
    )
    # `away` is not a state: it counts the waiting nodes that are offline.
    total = sum(count for state, count in counts.items() if state != "away")
    if rollout.state == RolloutState.CANCELLED and counts.get("waiting"):  # the controller is still cancelling nodes
        counts = counts | {"waiting": 0, "cancelled": counts.get("cancelled", 0) + counts["waiting"]}
    return RolloutShape(
        rollout_id=rollout.rollout_id,
        type=_SHOWN_AS.get(rollout.type, rollout.type),
        follows=rollout.follows,
        kind=rollout.kind,
        sections=list(rollout.sections),
        version=rollout.version,
        image=rollout.image,
        state=rollout.state,
        waits_for=rollout.waits_for,
        waits_until=rfc3339(rollout.waits_until_ms),
        reason=rollout.reason,
        message=rollout.message,
        nodes=NodeCounts(total=total, **counts),
        max_concurrency=rollout.at_once,
        max_failures=rollout.failures_max,
        pace_binding=approved_pace.is_batch_under_approval(batch),
        canaries=rollout.canaries,
        soak_ms=rollout.soak_ms,
        pause_ms=rollout.pause_ms,
        watch_ms=rollout.watch_ms,
        step_error=rollout.step_error,
        window=rollout.hours,
        timeout_ms=rollout.timeout_ms,
        not_before=rfc3339(rollout.not_before_ms),
        not_after=rfc3339(snapshot_of(rollout).not_after_ms),
        approvals_required=threshold if awaits_approval else 0,
        why=rollout.why,
        created_by=rollout.created_by,
        created_at=rfc3339(rollout.created_at_ms),
        leader=rollout.leader,
        changed_at=rfc3339(rollout.changed_at_ms),
        ended_at=rfc3339(rollout.ended_at_ms),
        revision=rollout.revision,
        skip_occupied=rollout.skip_occupied,
        drain=rollout.type == WorkflowType.DRAIN,
    )


def snapshot_of(rollout: StoredRollout) -> RolloutSnapshot:
    """Return what `why_waits` needs to know of a rollout."""
    return RolloutSnapshot(
        rollout_id=rollout.rollout_id,
        state=RolloutState(rollout.state),
        waits_for=rollout.waits_for,
        waits_until_ms=rollout.waits_until_ms,
        message=rollout.message,
        at_once=rollout.at_once,
        # A rollout that follows a selector has no deadline.
        not_after_ms=rollout.not_after_ms if rollout.follows is None else None,
        now_ms=rollout.now_ms,
    )


def _node_shape(node: NodeOfRollout, rollout: StoredRollout) -> RolloutNode:
    # The controller cancels the waiting nodes of a cancelled rollout only later. Show them as cancelled already.
    if node.state == WorkflowState.WAITING and rollout.state == RolloutState.CANCELLED:
        node = replace(node, state=WorkflowState.CANCELLED, reason=rollout.reason, message=rollout.message)
    reason, message = node.reason, node.message
    if node.state == WorkflowState.WAITING:
        reason, message = why_waits(
            snapshot_of(rollout),
            NodeSnapshot(
                canary=node.canary,
                connected=bool(node.connected),
                away_since_ms=node.away_since_ms,
                locked=node.locked,
                # A daemon that is too old gets no command but an upgrade, so it waits unless this rollout is one.
                upgrade_only=node.upgrade_only and rollout.type not in INSTALLS_RELEASE,
                other_work=node.other_work,
            ),
        )
        if node.agent_id is not None and reason in _CONNECTION_REASONS:
            message = f"site agent {node.agent_id}: {message}"
    shape = RolloutNode(
        node_id=node.subject,
        state=node.state,
        reason=reason,
        message=message,
        command_id=node.command_id,
        canary=node.canary,
        tries=node.tries,
        wipes=node.wipes,
        started_at=rfc3339(node.started_at_ms),
        ended_at=rfc3339(node.ended_at_ms),
    )
    if node.state != WorkflowState.WAITING and (progress := machine_workflows.progress_in(node.progress)):
        shape.step, shape.boot_step, shape.boots = progress.step, progress.boot_step, progress.boots
        shape.differences = list(progress.differences)
    return shape
