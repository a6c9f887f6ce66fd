"""Begin, pause, resume and cancel rollouts. The controller `rollouts` drives them.

See docs/fleet/rollouts.md.

A *follower* is a rollout that keeps applying to new nodes that match its selector. A rollout is *held* if its commands
were all created up front, for approvers to sign. Its pace is *binding* if approvers rely on its limits, which then can
only be lowered.

A rollout applies one change to many nodes, a few at a time, with one *workflow* for each node. *Canaries* are the nodes
that go first. A node that has succeeded is *watched* for a while, in case it fails afterwards. `WORK` has the code for
each type of rollout.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from bettercompute import telemetry
from bettercompute.delivery import selectors
from bettercompute.delivery.commands import TERMINAL, CommandState
from bettercompute.delivery.interruptions import RIGHTS_LOST
from bettercompute.protocol.kinds import ALLOW_KIND, KINDS
from bettercompute.protocol.limits import DEFAULT_NOT_AFTER_MS, MAX_NOT_AFTER_MS
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.rollouts.draining import Phase
from bettercompute.rollouts.following import selector_of, stays_within
from bettercompute.rollouts.pace import OPEN, WATCH_MS, RolloutState
from bettercompute.rollouts.superseding import parts_left
from bettercompute.rollouts.windows import earliest_start, parse_window
from bettercompute.rollouts.workflows import (
    EXCLUDED,
    ON_MACHINES,
    WorkflowState,
    WorkflowType,
)
from bettercompute.services.approvals import pace as approved_pace
from bettercompute.services.capacity import hosts
from bettercompute.services.commands import cancel as cancelling
from bettercompute.services.commands.enqueue import check_times, enqueue_in
from bettercompute.services.commands.targets import Targets
from bettercompute.services.context import ServiceContext
from bettercompute.services.workflow_types import WORK
from bettercompute.services.workflow_types.work import Operator, Plan, RolloutRequest, cancel_commands
from bettercompute.store import (
    approvers,
    capacity,
    commands,
    controller_runs,
    drains,
    followers,
    idempotency,
    outbox,
    recovery,
    rollout_watch,
    rollouts,
)
from bettercompute.store.api_tokens import Login, running_rollouts
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.rollouts import EndedNode, NewWorkflow, RolloutInsert, StartedNode, StoredRollout
from bettercompute.text.quantities import format_duration
from bettercompute.text.quoting import shown

RUNNING_MAX: Final = 100
FOLLOWERS_MAX: Final = 50
CANARIES_MAX: Final = 20_000
"""Each step of a rollout reads all its canaries."""

_NO_CANARY: Final = frozenset({"", "0", "0%"})
_COUNT_OR_PERCENT = re.compile(r"(?P<number>\d{1,6})\s*(?P<percent>%?)", re.ASCII)
_NAMED_IN_AUDIT_MAX: Final = 3


async def begin(context: ServiceContext, request: RolloutRequest) -> str:
    """Begin a rollout and return its id, which is also that of its batch of commands."""
    async with context.database.transaction() as transaction:
        key = request.idempotency_key
        if key is None:
            return await begin_within(context, transaction, request)
        stored_response = await idempotency.claim(
            transaction, principal=request.asked_by, key=key, request_sha256=_request_sha256(request)
        )
        if stored_response is not None:
            return str(stored_response["rollout_id"])
        rollout_id = await begin_within(context, transaction, request)
        await idempotency.complete(
            transaction, principal=request.asked_by, key=key, response={"rollout_id": rollout_id}
        )
        return rollout_id


async def pause(context: ServiceContext, *, rollout_id: str, asked_by: str) -> None:
    """Start no more nodes until the rollout is resumed. Work in progress continues."""
    async with context.database.transaction() as transaction:
        rollout = await _lock(transaction, rollout_id)
        if rollout.state != RolloutState.RUNNING:
            raise refuse(
                Reason.CONFLICT,
                f"rollout {rollout.rollout_id} is {rollout.state}, and only a running one can be paused",
            )
        await rollouts.set_state(
            transaction,
            rollout_id=rollout_id,
            state=RolloutState.PAUSED,
            reason="paused",
            message=f"paused by {asked_by}",
            changed_by=asked_by,
        )
        await _audit(context, transaction, "rollout.pause", rollout_id, asked_by)
        await _publish(context, transaction, telemetry.EVENT_ROLLOUT_PAUSED, rollout, {"by": asked_by})


async def pause_for_lost_rights(context: ServiceContext, transaction: Transaction, *, leader: str) -> list[str]:
    """Pause the rollouts that run in a user's name, and return their ids. Resuming one checks the rights again."""
    message = f"{leader}, who last started or resumed it, has lost rights"
    paused = []
    for rollout_id in await running_rollouts(transaction, name=leader):
        rollout = await rollouts.lock_waiting(transaction, rollout_id=rollout_id)
        # It may have ended or been taken over before the lock was granted.
        if rollout is None or rollout.state != RolloutState.RUNNING or rollout.leader != leader:
            continue
        await rollouts.set_state(
            transaction, rollout_id=rollout_id, state=RolloutState.PAUSED, reason=RIGHTS_LOST, message=message
        )
        await publish_end(
            context, transaction, telemetry.EVENT_ROLLOUT_PAUSED, rollout, reason=RIGHTS_LOST, message=message
        )
        paused.append(rollout_id)
    return paused


async def resume(
    context: ServiceContext,
    *,
    rollout_id: str,
    asked_by: str,
    login: Login = Login.NONE,
    retry_failed: bool = False,
    max_concurrency: str | None = None,
    max_failures: str | None = None,
    admin: bool = False,
    ignore_ceph: bool = False,
) -> None:
    """Resume a paused rollout, or a halted one despite its failures. A running one only gets the new limits.

    If it needs approval, its limits can only be lowered, and its failures keep counting.
    If the id names a batch that an older CLI left with unreleased commands, that batch becomes a rollout.
    `admin`: the caller has the role admin. `ignore_ceph`: from now on, reboot Ceph servers whatever its health.
    """
    async with context.database.transaction() as transaction:
        rollout = await rollouts.lock_waiting(transaction, rollout_id=rollout_id)
        is_converted_batch = rollout is None
        if rollout is None:
            rollout = await _convert_batch(context, transaction, batch_id=rollout_id)
        if rollout.type not in WORK:
            raise refuse(Reason.CONFLICT, f"a newer release has begun rollout {rollout_id}: resume it through that one")
        operator = Operator(name=asked_by, login=login, admin=admin)
        await WORK[rollout.type].check_may_resume(transaction, rollout, operator)
        reopens_failed_rollout = retry_failed and rollout.state == RolloutState.FAILED
        if rollout.state not in OPEN and not reopens_failed_rollout:
            fix = "; --retry-failed retries the failed nodes" if rollout.state == RolloutState.FAILED else ""
            raise refuse(Reason.CONFLICT, f"rollout {rollout_id} is over: it is {rollout.state}{fix}")
        if retry_failed and rollout.held:
            raise refuse(
                Reason.CONFLICT,
                f"approvers have signed the commands of {rollout_id}, and a node runs each once: begin a new run for "
                "the nodes that failed",
            )
        if rollout.state != RolloutState.RUNNING and rollout.follows is None:  # followers have their own limit
            await _check_running_limit(transaction)
        # The creator of a batch may still raise the limits, because its approvers were shown that the creator sets
        # the pace.
        is_converted_by_creator = is_converted_batch and asked_by == rollout.created_by
        binding = await approved_pace.is_binding(transaction, rollout) and not is_converted_by_creator
        limits = await _set_limits_and_deadline(
            transaction, rollout, max_concurrency=max_concurrency, max_failures=max_failures, binding=binding
        )
        if reopens_failed_rollout:
            await rollout_watch.mark_reopened(transaction, rollout_id=rollout_id)
        if retry_failed:
            await rollouts.retry_failed(transaction, rollout)
        if not binding and (is_converted_batch or _has_reported_failures(rollout)):
            # The failures so far no longer count towards halting the rollout.
            await rollouts.forgive(transaction, rollout_id=rollout_id)
        if rollout.restored:  # it has been on hold since a database restore
            await recovery.release_rollout(transaction, rollout_id)
        await rollouts.set_state(transaction, rollout_id=rollout_id, state=RolloutState.RUNNING, changed_by=asked_by)
        details = {"retry_failed": retry_failed, **limits}
        if ignore_ceph:
            await rollouts.ignore_ceph(transaction, rollout_id=rollout_id)
            details["ignore_ceph"] = True
        await _audit(context, transaction, "rollout.resume", rollout_id, asked_by, details)
        event = {"by": asked_by, "resumed": True}
        await _publish(context, transaction, telemetry.EVENT_ROLLOUT_STARTED, rollout, event)


def _has_reported_failures(rollout: StoredRollout) -> bool:
    """Return whether the rollout has stopped for its failures. Those of a paused one may be news to the operator."""
    return rollout.state in {RolloutState.HALTED, RolloutState.FAILED}


async def cancel(context: ServiceContext, *, rollout_id: str, asked_by: str) -> None:
    """Stop the rollout permanently. Work in progress continues."""
    async with context.database.transaction() as transaction:
        rollout = await _lock(transaction, rollout_id)
        if rollout.state not in OPEN:
            raise refuse(Reason.CONFLICT, f"rollout {rollout_id} is over: it is {rollout.state}")
        await _cancel(context, transaction, rollout, asked_by=asked_by)


async def exclude(context: ServiceContext, *, rollout_id: str, node_id: str, asked_by: str) -> None:
    """Take a node out of a rollout: skip it before its command, stop watching it after a success, retry no failure."""
    async with context.database.transaction() as transaction:
        rollout = await _lock(transaction, rollout_id)
        if rollout.state not in OPEN:
            raise refuse(Reason.CONFLICT, f"rollout {rollout_id} is over: it is {rollout.state}")
        work = await rollouts.work_on(transaction, rollout_id=rollout_id, node_id=node_id)
        if work is None:
            raise refuse(
                Reason.NOT_FOUND,
                f"node {shown(node_id)} is not in this rollout: see `better-compute rollouts nodes {rollout_id}`",
            )
        workflow_id, state, command_id = work
        is_draining = state == WorkflowState.RUNNING and await _stop_draining(transaction, rollout, node_id)
        if state == WorkflowState.WAITING or is_draining:
            message = f"excluded by {asked_by}"
            if is_draining:  # the operator may be about to reboot it, so it must get no VMs
                await hosts.disable(context, transaction, [node_id], asked_by=asked_by)  # no later rollout enables it
                message += f"; the host stays disabled until `better-compute capacity enable {node_id}`"
            ended = EndedNode(workflow_id=workflow_id, state=WorkflowState.SKIPPED, reason=EXCLUDED, message=message)
            await rollouts.end_workflows(transaction, rollout, [ended])
            held_ids = [] if command_id is None else [command_id]
            await cancel_commands(context, transaction, held_ids, asked_by=asked_by, why=message)
        elif state == WorkflowState.FAILED:
            await rollouts.stop_retrying(transaction, workflow_id=workflow_id)
        elif state == WorkflowState.SUCCEEDED:
            await _stop_watching(transaction, rollout, node_id=node_id, workflow_id=workflow_id)
        else:
            fix = ""
            if state == WorkflowState.RUNNING and rollout.type in ON_MACHINES:
                fix = f": `better-compute machines cancel {node_id}` stops it"
            elif state == WorkflowState.RUNNING and command_id:
                fix = await _advice_on_command(transaction, command_id)
            raise refuse(Reason.CONFLICT, f"node {node_id} cannot be excluded, because its state is {state}{fix}")
        await rollouts.touch(transaction, rollout_id=rollout_id)
        await _audit(context, transaction, "rollout.exclude", rollout_id, asked_by, {"node": node_id})


async def _advice_on_command(queries: Queries, command_id: str) -> str:
    command = await commands.get(queries, command_id=command_id)
    if command is None or command.state in TERMINAL:  # a drained host still awaits its reboot and its check
        return ": its command has ended, so exclude it once `better-compute rollouts nodes` shows its result"
    return f": `better-compute commands cancel {command_id}` stops it"


async def _stop_watching(transaction: Transaction, rollout: StoredRollout, *, node_id: str, workflow_id: str) -> None:
    if await approved_pace.is_binding(transaction, rollout):
        raise refuse(
            Reason.CONFLICT,
            f"approvers rely on the watch of node {node_id}: cancel the rollout, and begin one for the other nodes",
        )
    await rollouts.stop_watching(transaction, workflow_id=workflow_id)


async def _stop_draining(transaction: Transaction, rollout: StoredRollout, node_id: str) -> bool:
    """End a rollout's own drain of a running node. Return False, and do nothing, if the node is past that phase."""
    if rollout.type != WorkflowType.DRAIN:
        return False
    running = await rollouts.running(transaction, rollout_id=rollout.rollout_id, overdue_after_ms=0)
    data = next((node.data for node in running if node.subject == node_id), {})
    if data.get("phase") != Phase.DRAINING:
        return False
    await capacity.lock(transaction, node_ids=[node_id])
    drain = await drains.get(transaction, node_id)
    # A drain with another start time is not this rollout's, and goes on.
    if drain is not None and drain.since_ms == data.get("drain_since_ms"):
        await drains.end(transaction, node_id, drain)
    return True


async def cancel_batch(
    context: ServiceContext, *, batch_id: str, cancelled_by: str, reason: str = ""
) -> tuple[list[str], list[str]]:
    """Cancel the rollout that makes the commands of a batch, if there is one, and then all of these commands.

    Returns two lists of ids: commands that had not been sent, and commands that their nodes are asked to stop.
    """
    async with context.database.transaction() as transaction:
        rollout = await rollouts.lock_waiting(transaction, rollout_id=batch_id)
        if rollout is not None and rollout.state in OPEN:
            await _cancel(context, transaction, rollout, asked_by=cancelled_by)
    if rollout is not None and not await commands.list_batch(context.database, batch_id=batch_id, page_size=1):
        return [], []  # no node was started
    return await cancelling.cancel_batch(context, batch_id=batch_id, cancelled_by=cancelled_by, reason=reason)


async def refuse_rollout_batch(queries: Queries, *, batch_id: str) -> None:
    """Refuse to add or release commands in a batch that belongs to a rollout."""
    if await rollouts.get(queries, rollout_ids=[batch_id]):
        raise refuse(
            Reason.CONFLICT,
            f"this run is managed as a rollout: see `better-compute rollouts show {batch_id}`, and pause, resume or "
            "cancel it there",
        )


async def is_open(queries: Queries, rollout_id: str) -> bool:
    """Return whether there is such a rollout that is not over."""
    return any(rollout.state in OPEN for rollout in await rollouts.get(queries, rollout_ids=[rollout_id]))


async def cancel_if_resumable(
    context: ServiceContext, transaction: Transaction, rollout_id: str, *, asked_by: str
) -> None:
    """Like `cancel`, as a part of another request. A failed rollout is cancelled too, so that nobody can retry it."""
    rollout = await rollouts.lock_waiting(transaction, rollout_id=rollout_id)
    if rollout is not None and rollout.state in {*OPEN, RolloutState.FAILED}:
        await _cancel(context, transaction, rollout, asked_by=asked_by)


async def _cancel(context: ServiceContext, transaction: Transaction, rollout: StoredRollout, *, asked_by: str) -> None:
    await cancel_remaining(context, transaction, rollout, asked_by=asked_by, message=f"cancelled by {asked_by}")
    await _audit(context, transaction, "rollout.cancel", rollout.rollout_id, asked_by)


async def cancel_remaining(
    context: ServiceContext, transaction: Transaction, rollout: StoredRollout, *, asked_by: str, message: str
) -> None:
    """Cancel a locked rollout and the first page of its waiting nodes.

    The controller cancels the remaining pages, and closes the rollout after its last running node.
    """
    await cancelling.withdraw_approval(transaction, batch_id=rollout.rollout_id, cancelled_by=asked_by, why=message)
    await cancel_waiting(context, transaction, rollout, asked_by=asked_by, message=message)
    if rollout.restored:
        command_ids = await recovery.commands_of(transaction, rollout.rollout_id)
        await cancel_commands(context, transaction, command_ids, asked_by=asked_by, why=message)
    await rollouts.set_state(
        transaction,
        rollout_id=rollout.rollout_id,
        state=RolloutState.CANCELLED,
        reason="cancelled",
        message=message,
    )
    await _publish(context, transaction, telemetry.EVENT_ROLLOUT_ENDED, rollout, {"state": RolloutState.CANCELLED})


async def cancel_waiting(
    context: ServiceContext, transaction: Transaction, rollout: StoredRollout, *, asked_by: str, message: str
) -> bool:
    """Cancel a page of a locked rollout's waiting nodes, and their commands. Return whether the page was full."""
    # Cancel all commands of a held rollout at once, because approvers may have signed them. They need no paging,
    # because they form one batch, whose size is limited.
    at_most = None if rollout.held else rollouts.PAGE_NODES
    page = await rollouts.end_waiting_page(
        transaction, rollout, state=WorkflowState.CANCELLED, reason="cancelled", message=message, at_most=at_most
    )
    # The page has each node's command id, if the node has a command.
    await cancel_commands(context, transaction, list(filter(None, page)), asked_by=asked_by, why=message)
    return len(page) == at_most


def parse_count_or_percent(text: str, total: int, *, name: str) -> int:
    """Parse a count such as `10`, or a percentage of `total` such as `25%`, rounded down."""
    match = _COUNT_OR_PERCENT.fullmatch(text.strip())
    if match is None or (match["percent"] and int(match["number"]) > 100):
        raise refuse(
            Reason.BAD_REQUEST, f"{name} {shown(text)}: write a number, such as 10, or a percentage, such as 25%"
        )
    number = int(match["number"])
    return number * total // 100 if match["percent"] else number


async def _check_running_limit(transaction: Transaction) -> None:
    if await rollouts.count_running(transaction) >= RUNNING_MAX:
        raise refuse(
            Reason.CONFLICT,
            f"{RUNNING_MAX} rollouts are running, which is the limit: `better-compute rollouts list` shows them; "
            "cancel one, or pause it",
        )


async def _replace_followers(
    context: ServiceContext, transaction: Transaction, request: RolloutRequest, plan: Plan, *, message: str
) -> None:
    """Cancel the locked followers that a new one fully supersedes, and refuse the new one if too many remain."""
    remaining = 0
    for older in await followers.list_open(transaction):
        # Fully superseded: the new selector covers all of the older one's nodes, and the new rollout sets every part of
        # the spec that the older one sets.
        if stays_within(older.follows, request.targets.requirements) and not parts_left(older.sections, plan.parts):
            await cancel_remaining(context, transaction, older, asked_by=request.asked_by, message=message)
        else:
            remaining += 1
    if remaining >= FOLLOWERS_MAX:
        raise refuse(
            Reason.CONFLICT,
            f"{FOLLOWERS_MAX} rollouts follow a selector, which is the limit: `better-compute rollouts list "
            "--following` shows them; cancel one",
        )


async def begin_within(context: ServiceContext, transaction: Transaction, request: RolloutRequest) -> str:
    """Like `begin`, as a part of another request."""
    if not request.follow:
        await _check_running_limit(transaction)
    if request.soak_ms and request.canary.strip() in _NO_CANARY:
        raise refuse(Reason.BAD_REQUEST, "soak_ms needs canaries: set canary, for example to 1 or 10%")
    rollout_id = context.world.ids.uuid7()
    work = WORK[request.type]
    older = await work.lock_older(transaction, request)
    plan = await work.plan(context, transaction, request)
    if plan.needs_approval:
        skipped_count = len(plan.unchanged) + len(plan.occupied)
        approved_pace.check_approvable(len(plan.nodes) - skipped_count)
    now_ms = await controller_runs.now_ms(transaction)
    not_after_in_ms = _offline_wait_ms(request)
    _check_window(request, timeout_ms=plan.timeout_ms, now_ms=now_ms)
    canaries, canary_ids = await _canaries(transaction, request, plan)
    if min(canaries, len(plan.nodes)) > CANARIES_MAX:
        raise refuse(Reason.BAD_REQUEST, f"{canaries} canaries, and a rollout has at most {CANARIES_MAX}: choose fewer")
    superseded = f"superseded by rollout {rollout_id}"
    await work.supersede(context, transaction, request, plan, older=older, message=superseded)
    if request.follow:
        await _replace_followers(context, transaction, request, plan, message=superseded)
    held_commands = await _create_held_commands(context, transaction, request, plan, rollout_id=rollout_id)
    total = len(plan.nodes)
    rollout = RolloutInsert(
        rollout_id=rollout_id,
        type=request.type,
        kind=plan.kind,
        payload=request.payload,
        spec=None if request.spec is None else request.spec.SerializeToString(deterministic=True),
        sections=plan.parts,
        version=request.version,
        at_once=max(1, parse_count_or_percent(request.max_concurrency, total, name="max_concurrency")),
        failures_max=parse_count_or_percent(request.max_failures, total, name="max_failures"),
        canaries=canaries,
        canaries_chosen=bool(canary_ids),
        canaries_named=bool(canary_ids),
        soak_ms=request.soak_ms,
        watch_ms=_watch_ms(request, plan),
        pause_ms=request.pause_ms,
        skip_occupied=request.skip_occupied,
        drain_selector=request.drain_selector,
        hours=str(parse_window(request.window)) if request.window else "",
        timeout_ms=plan.timeout_ms,
        not_before_ms=now_ms + request.not_before_in_ms if request.not_before_in_ms else None,
        not_after_ms=now_ms + not_after_in_ms,
        held=plan.needs_approval,
        unbatched=request.unbatched,
        why=request.why,
        created_by=request.asked_by,
    )
    # Store the rollout with its first page of workflows, and then the other pages.
    node_pages = [plan.nodes] if plan.machines else rollouts.pages_of(plan.nodes)  # machines need a single page
    pages = (
        [
            NewWorkflow(
                workflow_id=context.world.ids.uuid7(),
                subject=node.node_id,
                canary=node.node_id in canary_ids,
                command_id=held_commands.get(node.node_id),
            )
            for node in nodes
        ]
        for nodes in node_pages
    )
    first_page = next(pages, [])
    await work.insert(context, transaction, request, plan, rollout=rollout, workflows=first_page)
    await _skip_immediately(transaction, rollout, first_page, plan)
    for page in pages:
        await rollouts.insert_workflows(transaction, rollout, page)
        await _skip_immediately(transaction, rollout, page, plan)
    if total > rollouts.PAGE_NODES:
        await rollouts.update_statistics(transaction)
    if rollout.held:
        await approved_pace.start_approval_wait(transaction, await find(transaction, rollout_id))
    details = {"type": request.type.value, "kind": plan.kind, "sections": list(rollout.sections), "nodes": total}
    if total <= _NAMED_IN_AUDIT_MAX:
        details["names"] = [workflow.subject for workflow in first_page]
    if request.version:
        details["version"] = request.version
    if request.follow:
        details["follows"] = selector_of(request.targets.requirements)
    await _audit(context, transaction, "rollout.begin", rollout_id, request.asked_by, details, why=request.why)
    event = {"rolloutId": rollout_id, "by": request.asked_by, "kind": plan.kind or request.type.value, "nodes": total}
    await _publish_event(context, transaction, telemetry.EVENT_ROLLOUT_STARTED, event)
    return rollout_id


def _watch_ms(request: RolloutRequest, plan: Plan) -> int:
    if request.watch_ms is not None:
        return request.watch_ms
    kind = KINDS.get(plan.kind)
    only_reads = kind is not None and kind.retry_safe and not kind.self_terminating and not kind.destructive
    return 0 if only_reads else WATCH_MS


async def _skip_immediately(
    transaction: Transaction, rollout: RolloutInsert, workflows: Sequence[NewWorkflow], plan: Plan
) -> None:
    ended = []
    for workflow in workflows:
        if why := plan.why_skipped(workflow.subject):
            reason, message = why
            ended.append(
                EndedNode(workflow_id=workflow.workflow_id, state=WorkflowState.SKIPPED, reason=reason, message=message)
            )
    if ended:
        await rollouts.end_workflows(transaction, await find(transaction, rollout.rollout_id), ended)


async def _create_held_commands(
    context: ServiceContext,
    transaction: Transaction,
    request: RolloutRequest,
    plan: Plan,
    *,
    rollout_id: str,
) -> dict[str, str]:
    """Create all commands up front if approvers must sign them as a whole. Return the command of each node."""
    # A rollout on machines gets none here: each machine has several commands, which refer to the machine's workflow.
    if not plan.needs_approval or plan.machines:
        return {}
    run = replace(
        request.as_command(),
        # A rollout of a spec has no kind of command. Approvers then sign a `spec.allow` command for each node.
        kind=plan.kind or ALLOW_KIND,
        payload=plan.allow or request.payload,
        payloads_by_node=plan.payloads,
        unbatched=False,  # an unbatched command would skip the approval
        targets=Targets(node_ids=[node.node_id for node in plan.nodes if not plan.why_skipped(node.node_id)]),
        not_before_in_ms=request.not_before_in_ms,
        # Sign the latest possible deadline: it cannot be extended later, and connected nodes must still get their turn.
        # The controller cancels the commands of offline nodes, and unapproved ones, at the rollout's own deadline.
        not_after_in_ms=MAX_NOT_AFTER_MS,
        batch_id=rollout_id,
        begins_batch=True,
        stepwise=True,
    )
    result = await enqueue_in(context, transaction, run)
    return {command.node_id: command.id for command in result.commands}


async def _convert_batch(context: ServiceContext, transaction: Transaction, *, batch_id: str) -> StoredRollout:
    """Convert a run that the CLI left with unreleased commands into a rollout."""
    batch = await approvers.lock_batch(transaction, batch_id=batch_id)
    unreleased_ids: set[str] = set()
    if batch is not None and batch.stepwise:
        unreleased_ids = set(await approvers.held_of(transaction, batch_id=batch_id))
    if batch is None or not unreleased_ids:
        raise refuse(
            Reason.NOT_FOUND,
            f"there is no rollout {shown(batch_id)}, and no batch with this id has held commands: `better-compute "
            "rollouts list` shows all rollouts",
        )
    statuses = await commands.states_of_batch(transaction, batch_id=batch_id)
    [first] = await commands.get_many(transaction, command_ids=[statuses[0].command_id])
    rollout = RolloutInsert(
        rollout_id=batch_id,
        type=WorkflowType.COMMAND,
        kind=batch.kind,
        at_once=1,
        failures_max=0,
        timeout_ms=first.timeout_ms,
        not_after_ms=batch.not_after_ms,
        held=True,
        created_by=batch.asked_by,
    )
    workflow_ids = {command.command_id: context.world.ids.uuid7() for command in statuses}
    workflows = [
        NewWorkflow(
            workflow_id=workflow_ids[command.command_id], subject=command.node_id, command_id=command.command_id
        )
        for command in statuses
    ]
    await rollouts.insert(transaction, rollout, workflows)
    stored = await _lock(transaction, batch_id)
    sent = [
        command for command in statuses if command.state not in TERMINAL and command.command_id not in unreleased_ids
    ]
    started = [
        StartedNode(workflow_id=workflow_ids[command.command_id], command_id=command.command_id) for command in sent
    ]
    await rollouts.start(transaction, stored, started)
    ended = [
        EndedNode(
            workflow_id=workflow_ids[command.command_id],
            state=WorkflowState.SUCCEEDED if command.state is CommandState.SUCCEEDED else WorkflowState.FAILED,
            reason=command.reason,
            message=command.message,
        )
        for command in statuses
        if command.state in TERMINAL
    ]
    await rollouts.end_workflows(transaction, stored, ended)
    return stored


def _offline_wait_ms(request: RolloutRequest) -> int:
    """Return the time until the rollout's deadline (`not_after`), up to which it waits for offline nodes."""
    default_ms = MAX_NOT_AFTER_MS if request.window else DEFAULT_NOT_AFTER_MS
    wait_ms = default_ms if request.not_after_in_ms is None else request.not_after_in_ms
    check_times(not_before_in_ms=request.not_before_in_ms, not_after_in_ms=wait_ms)
    return wait_ms


def _check_window(request: RolloutRequest, *, timeout_ms: int, now_ms: int) -> None:
    if request.window and earliest_start(parse_window(request.window), now_ms, duration_ms=timeout_ms) is None:
        raise refuse(
            Reason.BAD_REQUEST,
            f"window {shown(request.window)} is shorter than the timeout of {format_duration(timeout_ms)}: widen it, "
            "or set a shorter timeout",
        )


async def _canaries(transaction: Transaction, request: RolloutRequest, plan: Plan) -> tuple[int, frozenset[str]]:
    """Return the number of canaries, and their node ids if the request gives a selector."""
    text = request.canary.strip()
    if text in _NO_CANARY:
        return 0, frozenset()
    if _COUNT_OR_PERCENT.fullmatch(text):
        return max(1, parse_count_or_percent(text, len(plan.nodes), name="canary")), frozenset()
    canary_ids = await WORK[request.type].select(transaction, plan, selectors.parse(text))
    if not canary_ids:
        raise refuse(
            Reason.NOT_FOUND,
            f"canary {shown(text)} matches no node of the rollout: use labels of its nodes, or a number",
        )
    return len(canary_ids), canary_ids


async def _set_limits_and_deadline(
    transaction: Transaction,
    rollout: StoredRollout,
    *,
    max_concurrency: str | None,
    max_failures: str | None,
    binding: bool,
) -> dict[str, int]:
    """Store the new limits and return them. `binding`: approvers rely on the present ones."""
    counts = await rollouts.counts(transaction, rollout_ids=[rollout.rollout_id])
    total = sum(counts[rollout.rollout_id].values())
    at_once, failures_max = rollout.at_once, rollout.failures_max
    if max_concurrency is not None:
        at_once = max(1, parse_count_or_percent(max_concurrency, total, name="max_concurrency"))
    if max_failures is not None:
        failures_max = parse_count_or_percent(max_failures, total, name="max_failures")
    if binding:
        await approved_pace.check_resume(transaction, rollout, at_once=at_once, failures_max=failures_max)
    # Restart the wait for offline nodes at its original length, but never past the deadline that approvers sign.
    offline_wait_ms = min(rollout.first_not_after_ms - rollout.created_at_ms, MAX_NOT_AFTER_MS)
    not_after_ms = max(rollout.not_after_ms, rollout.now_ms + offline_wait_ms)
    if (batch := await approvers.batch(transaction, batch_id=rollout.rollout_id)) is not None:
        not_after_ms = min(not_after_ms, batch.not_after_ms)
    await rollouts.set_limits(
        transaction,
        rollout_id=rollout.rollout_id,
        at_once=at_once,
        failures_max=failures_max,
        not_after_ms=not_after_ms,
    )
    return {"max_concurrency": at_once, "max_failures": failures_max}


async def _lock(transaction: Transaction, rollout_id: str) -> StoredRollout:
    """Wait for a rollout's lock and return the rollout. Refuse an unknown id."""
    await rollouts.lock_waiting(transaction, rollout_id=rollout_id)
    return await find(transaction, rollout_id)


async def find(queries: Queries, rollout_id: str) -> StoredRollout:
    """Return a rollout. Refuses with NOT_FOUND if the id is unknown."""
    found = await rollouts.get(queries, rollout_ids=[rollout_id])
    if not found:
        raise refuse(Reason.NOT_FOUND, f"no rollout {shown(rollout_id)}: `better-compute rollouts list` shows them")
    return found[0]


async def approval_of(queries: Queries, rollout: StoredRollout) -> str:
    """Return the approval state of a rollout, or "" if it needs no approval."""
    batch = await approvers.batch(queries, batch_id=rollout.rollout_id) if rollout.held else None
    return approval_in(batch, rollout)


def approval_in(batch: approvers.ApprovalBatch | None, rollout: StoredRollout) -> str:
    """Like `approval_of`, for a caller that has already read the rollout's batch."""
    if batch is None:
        return ""
    overdue = batch.state == approvers.WAITING and rollout.now_ms >= rollout.not_after_ms
    return approvers.EXPIRED if overdue else batch.shown_state


async def publish_end(
    context: ServiceContext, transaction: Transaction, event_type: str, rollout: StoredRollout, **details: str
) -> None:
    """Announce that a locked rollout has paused, halted or ended."""
    await _publish(context, transaction, event_type, rollout, details)


async def _publish(
    context: ServiceContext,
    transaction: Transaction,
    event_type: str,
    rollout: StoredRollout,
    details: Mapping[str, Any],
) -> None:
    event = {"rolloutId": rollout.rollout_id, "kind": rollout.kind or rollout.type, **details}
    await _publish_event(context, transaction, event_type, event)


async def _publish_event(
    context: ServiceContext, transaction: Transaction, event_type: str, payload: Mapping[str, Any]
) -> None:
    event = outbox.NewEvent(id=context.world.ids.uuid7(), type=event_type, node_id=None, payload=payload)
    await outbox.publish(transaction, [event])


async def _audit(
    context: ServiceContext,
    transaction: Transaction,
    action: str,
    rollout_id: str,
    actor: str,
    details: Mapping[str, Any] | None = None,
    *,
    why: str = "",
) -> None:
    await context.record(
        transaction, actor=actor, action=action, target=f"rollout/{rollout_id}", why=why, details=details
    )


def _request_sha256(request: RolloutRequest) -> bytes:
    fields = [
        request.kind,
        dict(request.payload),
        "" if request.spec is None else request.spec.SerializeToString(deterministic=True).hex(),
        None if request.targets.node_ids is None else sorted(set(request.targets.node_ids)),
        [repr(requirement) for requirement in request.targets.requirements],
        request.max_concurrency,
        request.max_failures,
        request.canary,
        request.soak_ms,
        request.window,
        request.timeout_ms,
        request.not_before_in_ms,
        request.not_after_in_ms,
        request.unbatched,
        request.version,
        *sorted(request.parts),
        # These newer fields count only when set, so that a request that an older release has stored keeps its hash.
        *([request.watch_ms, request.pause_ms] if request.watch_ms is not None or request.pause_ms else []),
        *([repr(request.machines), request.machines.user_data.hex()] if request.machines is not None else []),
        *(["follow"] if request.follow else []),
        *(["skip_occupied"] if request.skip_occupied else []),
        *(["drain"] if request.drain else []),
    ]
    return hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).digest()
