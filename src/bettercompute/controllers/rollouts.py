"""The rollouts controller: records the results of each open rollout's nodes, and starts the next ones.

`rollouts.pace` and `rollouts.workflows` decide; this module reads the current state, and stores state and commands in
one transaction under the lock on the rollout's row. So a crash leaves no step half done, and two workers never start a
node twice. See docs/internals/fleet-design.md, "Rollouts".

A *workflow* is the rollout's work on one node, and `WORK` has the implementation of each type. *Canaries* are the nodes
that are changed first. `Clocks` says whether command dispatch is paused, which stops the rollout's timeouts. Its
`verdict` is why the rollout must wait or be cancelled, if it must. A *follower* is a rollout that also covers the nodes
that match its selector later.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import structlog

from bettercompute import telemetry
from bettercompute.controllers import rollout_drains, rollout_scope
from bettercompute.controllers.follower_sweep import FollowerSweep
from bettercompute.controllers.rollout_clocks import Clocks, keep_clocks, waiting_for_gateway
from bettercompute.controllers.rollout_watch import (
    AfterHarm,
    HostHealth,
    healthiest_first,
    judge_changed_hosts,
    remember_faults,
    watched_progress,
)
from bettercompute.controllers.subjects import SubjectLoop
from bettercompute.delivery.interruptions import Cancel
from bettercompute.delivery.pauses import Pause
from bettercompute.delivery.spec_parts import PARTS
from bettercompute.errors import Refused
from bettercompute.protocol.kinds import KINDS
from bettercompute.rollouts import pace as pacing
from bettercompute.rollouts import workflows
from bettercompute.rollouts.pace import (
    EndCanaries,
    FinishRollout,
    Halt,
    Pace,
    ReplaceCanaries,
    RolloutProgress,
    RolloutState,
    StartNodes,
    WaitsFor,
    WaitToStart,
)
from bettercompute.rollouts.windows import parse_window
from bettercompute.rollouts.workflows import (
    ON_MACHINES,
    READS_REPORT,
    RULES,
    EndWorkflow,
    Requeue,
    WorkflowState,
    WorkflowType,
    next_step,
)
from bettercompute.services import occupancy
from bettercompute.services import rollouts as services
from bettercompute.services.context import ServiceContext
from bettercompute.services.storage import brakes, reboots
from bettercompute.services.workflow_types import WORK, machine_failures, machine_steps, script_reboots
from bettercompute.services.workflow_types.work import ACTOR, cancel_commands
from bettercompute.store import approvers, capacity, followers, rollout_watch, rollouts
from bettercompute.store.database import Transaction
from bettercompute.store.rollouts import EndedNode, ReadyNode, RunningNode, StoredRollout

log = structlog.get_logger("bettercompute.controllers.rollouts")

NAME: Final = "rollouts"
# Also runs when a command ends or a node connects.
INTERVAL_MS: Final = 5_000
# The interval just after specs were published. Nodes usually report at once, but a report triggers no notification.
REPORTS_INTERVAL_MS: Final = 200
# The interval starts at this value and grows to `REPORTS_INTERVAL_MS`.
# Each wave of a rollout waits for it, and a node on a fast network reports within it.
_FIRST_REPORTS_INTERVAL_MS: Final = 25
# At its deadline, a rollout fails only the nodes that have been offline for at least this long.
RECONNECT_GRACE_MS: Final = 60_000
# The most nodes that one step starts, and the results on one page. A report may be a megabyte in size.
_STEP_NODES_MAX: Final = 200
# A step takes some twenty round trips however many specs it publishes, and `SpecWork` bounds their bytes.
_STEP_SPECS_MAX: Final = 500
_STEP_RESULT_PAGES_MAX: Final = 5
# A step looks past this many Ceph servers that must wait, for other nodes that can start.
_HELD_NODES_MAX: Final = 200
# The choice of canaries looks past this many nodes with faults.
_SPARE_CANARIES_MAX: Final = 200
# The search for offline nodes reads all waiting nodes, so a busy rollout does it only this often.
# This is less than `INTERVAL_MS`, so that every regular run searches.
_OFFLINE_CHECK_MS: Final = 4_000
# If that search is slow, the pause before the next one is this multiple of its duration.
_OFFLINE_CHECK_PAUSE_FACTOR: Final = 20

_WAITS_FOR_NODES: Final = frozenset({WaitsFor.NODES, WaitsFor.CANARIES})


class RolloutController:
    """Takes one step in each open rollout."""

    name = NAME

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._reports_due_until_ms = 0
        self._published_at_ms = -INTERVAL_MS
        self._loop = SubjectLoop(NAME, step=self._take_step, report=self._report, world=context.world)
        self._sweep = FollowerSweep(context, controller=NAME, report=self._report)
        self._last_read_node_ids: dict[str, str] = {}
        """For each rollout with more results than one step reads: the last node that was read."""
        self._offline_check_due_ms: dict[str, int] = {}
        """For each rollout past its deadline: when it next looks for offline nodes, on the database's clock."""

    @property
    def interval_ms(self) -> int:
        """Return the time between two runs. It is short after spec sections were published."""
        now_ms = self._context.world.clock.monotonic_ms()
        if now_ms >= self._reports_due_until_ms:
            return INTERVAL_MS
        return min(REPORTS_INTERVAL_MS, max(_FIRST_REPORTS_INTERVAL_MS, (now_ms - self._published_at_ms) // 4))

    async def reconcile(self) -> bool:
        """Take a step in each open rollout. Return whether any of them can take another step at once."""
        # Look for nodes that newly match a follower's selector.
        await self._sweep.run()
        open_ids = await rollouts.open_ids(self._context.database, paused_max_ms=pacing.PAUSED_MAX_MS)
        # Forget the rollouts that have ended.
        self._offline_check_due_ms = {open_id: self._offline_check_due_ms.get(open_id, 0) for open_id in open_ids}
        return await self._loop.run(open_ids)

    async def _take_step(self, rollout_id: str) -> bool:
        after = self._last_read_node_ids.pop(rollout_id, "")
        can_step_again, last_node_id = await self._context.database.retrying(
            partial(self._step, rollout_id=rollout_id, after=after)
        )
        if last_node_id:
            self._last_read_node_ids[rollout_id] = last_node_id
        return can_step_again

    async def _report(self, rollout_id: str, error: str) -> None:
        await rollouts.set_step_error(self._context.database, rollout_id=rollout_id, step_error=error)

    async def _step(self, transaction: Transaction, *, rollout_id: str, after: str) -> tuple[bool, str]:
        """Lock a rollout, record the results of its running nodes after the node `after`, and then `_act` on them.

        Return whether another step can follow at once, and that step's `after`, which is empty unless results are left.
        """
        rollout = await rollouts.lock(transaction, rollout_id=rollout_id)
        if rollout is None or not _is_supported(rollout):
            return False, ""
        if rollout.step_error:  # clear the last step's error; the rollback keeps it if this step fails too
            await rollouts.set_step_error(transaction, rollout_id=rollout_id, step_error="")
            rollout = replace(rollout, revision=rollout.revision + 1)
        clocks = await keep_clocks(self._context, transaction, rollout)
        # A pause has just ended and shifted the stored deadlines, so read the rollout again.
        if clocks.moved:
            return True, ""
        if rollout.type in ON_MACHINES:  # bare metal, such as a wipe or a deployment
            async with machine_failures.announced(self._context, transaction, rollout):
                return await self._step_machines(transaction, rollout, clocks), ""
        if rollout.type == WorkflowType.DRAIN:
            return await self._step_drains(transaction, rollout, clocks), ""
        # No node starts before all results are read: a failure on the next page may exceed the limit.
        for _ in range(_STEP_RESULT_PAGES_MAX):
            after, must_end_step = await self._record_results(transaction, rollout, clocks, after=after)
            if must_end_step:
                break
            if not after:  # that was the last page
                await script_reboots.end_waits(transaction, rollout)
                return await self._act(transaction, rollout, clocks), ""
        return True, after

    async def _step_machines(self, transaction: Transaction, rollout: StoredRollout, clocks: Clocks) -> bool:
        taken = await machine_steps.take(
            self._context, transaction, rollout, paused=clocks.pause is not None, verdict=clocks.verdict
        )
        # `due`: a change is expected within moments, and will not wake the controller.
        if taken.changed or taken.due:
            self._expect_reports()
        # Start no machine while others have a step to take, because that step may exceed the limit of failures.
        return taken.changed or await self._act(transaction, rollout, clocks)

    async def _step_drains(self, transaction: Transaction, rollout: StoredRollout, clocks: Clocks) -> bool:
        # Look for crashed hosts first, so that no further host gets its command in the step that finds a crash.
        health = HostHealth(failed={}, in_doubt={}, pool_faults={})
        if rollout.state in pacing.OPEN:
            health = await judge_changed_hosts(transaction, rollout, after_harm=self._after_harm(rollout))
        if health.failed:
            return True
        try:
            has_changed = await rollout_drains.take_steps(self._context, transaction, rollout, clocks, health)
        except Refused as refused:  # for example, the command needs approval now
            await self._halt(transaction, rollout, reason="refused", message=refused.message)
            return False
        if has_changed:
            self._expect_reports()
        return has_changed or await self._act(transaction, rollout, clocks)

    def _after_harm(self, rollout: StoredRollout) -> AfterHarm:
        return partial(WORK[rollout.type].after_harm, self._context)

    def _expect_reports(self) -> None:
        """Run at short intervals for a while, because status reports trigger no notification."""
        self._reports_due_until_ms = self._context.world.clock.monotonic_ms() + INTERVAL_MS

    async def _act(self, transaction: Transaction, rollout: StoredRollout, clocks: Clocks) -> bool:
        """Act on the recorded results: start nodes or change the state. Return whether a step can follow at once."""
        if rollout.state == RolloutState.PAUSED and rollout.type in ON_MACHINES:
            # With no machine left there is nothing to resume, and ending deletes the user data.
            progress = await rollouts.progress(transaction, rollout_id=rollout.rollout_id)
            if not progress.waiting and not progress.running:
                state = RolloutState.FAILED if progress.ever_failed else RolloutState.SUCCEEDED
                await self._finish(transaction, rollout, state)
                return False
        if rollout.state in {RolloutState.PAUSED, RolloutState.HALTED}:
            # Only the side effect is needed: it records the nodes that have failed since their change.
            await watched_progress(transaction, rollout, after_harm=self._after_harm(rollout))
        if rollout.state != RolloutState.RUNNING:
            return await self._end_stopped(transaction, rollout)
        if isinstance(clocks.verdict, Cancel):
            # The operator's token is no longer valid. Pause rather than cancel, so that a colleague can take over.
            message = f"the API token of {rollout.leader}, who last started or resumed it, was revoked or has expired"
            await self._set_state(transaction, rollout, RolloutState.PAUSED, reason="token-revoked", message=message)
            await services.publish_end(  # it publishes the event for any stop, and ends nothing
                self._context,
                transaction,
                telemetry.EVENT_ROLLOUT_PAUSED,
                rollout,
                reason="token-revoked",
                message=message,
            )
            return False
        # `restored`: the rollout comes from a restored database backup, and waits until an operator resumes it.
        is_waiting = clocks.pause is not None or rollout.restored
        # A follower has no deadline.
        is_overdue = not is_waiting and rollout.follows is None and rollout.now_ms >= rollout.not_after_ms
        if is_overdue and await self._give_up_on_offline(transaction, rollout):
            return True
        return await self._advance(transaction, rollout, clocks.pause)

    # Results of the nodes that were started

    async def _record_results(
        self, transaction: Transaction, rollout: StoredRollout, clocks: Clocks, *, after: str
    ) -> tuple[str, bool]:
        """Record a page of the results of running nodes.

        Return its last node if the page was full, and whether all further work must be left to the next step.
        """
        ended: list[EndedNode] = []
        requeued: list[RunningNode] = []
        unanswered_command_ids: list[str] = []
        if RULES[rollout.type].reads_report:
            overdue_after_ms = rollout.timeout_ms
        else:
            # `held`: all commands were created at the start, so that approvers could sign them together.
            overdue_after_ms = workflows.overdue_after_ms(timeout_ms=rollout.timeout_ms, held=rollout.held)
        page = await rollouts.running(
            transaction,
            rollout_id=rollout.rollout_id,
            overdue_after_ms=overdue_after_ms,
            after=after,
            at_most=_STEP_NODES_MAX,
        )
        for node in page:
            # `excusing` keeps the time spent in a pause from failing the node.
            step = next_step(WorkflowType(rollout.type), clocks.excusing(WORK[rollout.type].snapshot(rollout, node)))
            step = await waiting_for_gateway(transaction, rollout, step)
            if isinstance(step, EndWorkflow):
                ended.append(
                    EndedNode(workflow_id=node.workflow_id, state=step.state, reason=step.reason, message=step.message)
                )
                if step.cancel and node.command_id is not None:
                    unanswered_command_ids.append(node.command_id)
            elif isinstance(step, Requeue):
                requeued.append(node)
        ended_ids = {node.workflow_id for node in ended}
        finished = [node for node in page if node.workflow_id in ended_ids]
        rebooting = await script_reboots.record(transaction, rollout, finished)
        # A node that its script reboots keeps running until it is back. But a failure must count at once.
        rebooting_ids = {node.workflow_id for node in rebooting}
        ended = [node for node in ended if node.workflow_id not in rebooting_ids or node.state is WorkflowState.FAILED]
        await rollouts.end_workflows(transaction, rollout, ended)
        await rollout_watch.expect_reboots(transaction, rollout, ended)
        requeued_count = await rollouts.put_back(transaction, rollout, requeued)
        await cancel_commands(
            self._context, transaction, unanswered_command_ids, asked_by=ACTOR, why="the node did not answer in time"
        )
        if finished or requeued_count:
            await rollouts.touch(transaction, rollout_id=rollout.rollout_id)
        # Our copy of the row is stale after the first reboot. And a step must lock all its hosts at once.
        must_end_step = await script_reboots.note_first_reboot(transaction, rollout, rebooting)
        must_end_step |= await script_reboots.keep_hosts_empty(transaction, rollout, finished)
        return page[-1].subject if len(page) == _STEP_NODES_MAX else "", must_end_step

    async def _give_up_on_offline(self, transaction: Transaction, rollout: StoredRollout) -> bool:
        """Give up on a page of offline nodes, except recently disconnected ones. Return whether the page was full."""
        if rollout.now_ms < self._offline_check_due_ms.get(rollout.rollout_id, 0):
            return False
        # After an outage of the control plane every node has been offline for long, and is about to reconnect.
        # So give up only if some gateway has been up for the whole grace period.
        since_ms = max(rollout.created_at_ms + 1, rollout.now_ms - RECONNECT_GRACE_MS)
        if not await rollout_watch.has_steady_gateway(transaction, since_ms=since_ms):
            return False
        search_began_ms = self._context.world.clock.monotonic_ms()
        absent = "its site agent" if rollout.type in ON_MACHINES else "the node"
        command_ids = await rollouts.end_waiting_page(
            transaction,
            rollout,
            state=WorkflowState.FAILED,
            reason="away",
            message=f"{absent} was still unavailable at the rollout's deadline",
            offline_for_ms=RECONNECT_GRACE_MS,
            at_most=rollouts.PAGE_NODES,
        )
        await cancel_commands(
            self._context,
            transaction,
            list(filter(None, command_ids)),
            asked_by=ACTOR,
            why="the node was offline for too long",
        )
        if len(command_ids) < rollouts.PAGE_NODES:
            pause_ms = _OFFLINE_CHECK_PAUSE_FACTOR * (self._context.world.clock.monotonic_ms() - search_began_ms)
            self._offline_check_due_ms[rollout.rollout_id] = rollout.now_ms + max(_OFFLINE_CHECK_MS, pause_ms)
            return False
        await rollouts.touch(transaction, rollout_id=rollout.rollout_id)
        return True

    async def _end_stopped(self, transaction: Transaction, rollout: StoredRollout) -> bool:
        """End a cancelled rollout once no node is left. Cancel a paused or halted one after `PAUSED_MAX_MS`.

        Return whether another step can follow at once.
        """
        if rollout.state == RolloutState.CANCELLED:
            if await services.cancel_waiting(
                self._context, transaction, rollout, asked_by=ACTOR, message=rollout.message
            ):
                return True
            if not (await rollouts.progress(transaction, rollout_id=rollout.rollout_id)).running:
                reason, message = rollout.reason, rollout.message
                await self._set_state(
                    transaction, rollout, RolloutState.CANCELLED, ended=True, reason=reason, message=message
                )
        elif rollout.now_ms >= rollout.changed_at_ms + pacing.PAUSED_MAX_MS:
            message = f"nobody resumed it for {pacing.PAUSED_MAX_MS // 86_400_000} days"
            await services.cancel_remaining(self._context, transaction, rollout, asked_by=ACTOR, message=message)
        return False

    # The next nodes

    async def _advance(self, transaction: Transaction, rollout: StoredRollout, pause: Pause | None) -> bool:
        """Carry out what `pacing.decide` says about a running rollout. Return whether a step can follow at once."""
        approval = await services.approval_of(transaction, rollout)
        if approval not in {"", approvers.WAITING, approvers.APPROVED}:  # "": it needs no approval
            message = f"its approval is {approval}"
            await services.cancel_remaining(self._context, transaction, rollout, asked_by=ACTOR, message=message)
            return False
        progress = await watched_progress(transaction, rollout, after_harm=self._after_harm(rollout))
        progress = replace(progress, dispatch_paused=pause is not None, restored=rollout.restored)
        ready_limit = _ready_nodes_needed(rollout, progress)
        ready = (
            await rollouts.ready(transaction, rollout_id=rollout.rollout_id, at_most=ready_limit) if ready_limit else []
        )
        progress = with_ready(progress, ready, rollout, unapproved=approval == approvers.WAITING)
        match pacing.decide(pace_of(rollout), progress, now_ms=rollout.now_ms):
            case StartNodes(count, canaries_only):
                if canaries_only and not rollout.canaries_chosen:
                    ready = await healthiest_first(transaction, rollout, ready)
                    canary_ids = [node.workflow_id for node in ready[: rollout.canaries]]
                    await rollouts.choose_canaries(transaction, rollout_id=rollout.rollout_id, workflow_ids=canary_ids)
                candidates = ready[: progress.canaries_ready] if canaries_only else ready  # canaries sort first
                slots = min(count, _starts_max(rollout))
                if reboots.may_reboot(rollout) or rollout.skip_occupied:
                    # Hosts must be locked before pools, and the check for Ceph below locks pools.
                    await occupancy.lock_disturbed_hosts(transaction, [node.subject for node in candidates])
                spared = await self._spared_by_failover(transaction, rollout, candidates)
                nodes = await self._spared_by_ceph(transaction, rollout, spared, slots=slots) if spared else []
                if not nodes:
                    return False
                if canaries_only:
                    # Record the faults that the canaries have already, so that the change is not blamed for them.
                    await remember_faults(transaction, rollout, nodes)
                return await self._start_nodes(transaction, rollout, nodes)
            case ReplaceCanaries():
                await rollouts.reopen_canaries(transaction, rollout_id=rollout.rollout_id)
                return True
            case EndCanaries():
                await followers.end_canaries(transaction, rollout_id=rollout.rollout_id)
                return True
            case WaitToStart(WaitsFor.CHANGED_NODES) if progress.pool_fault:
                await self._wait(transaction, rollout, WaitsFor.CEPH, until_ms=None, message=progress.pool_fault)
            case WaitToStart(waits_for, until_ms):
                # Stop waiting for nodes that an operator has removed (`nodes forget`). This reads all waiting nodes.
                is_stuck = waits_for in _WAITS_FOR_NODES and not progress.running
                if is_stuck and await rollouts.end_forgotten(transaction, rollout):
                    await rollouts.touch(transaction, rollout_id=rollout.rollout_id)
                    return True
                message = pause.sentence if pause and waits_for is WaitsFor.DISPATCH else ""
                await self._wait(transaction, rollout, waits_for, until_ms=until_ms, message=message)
            case Halt(reason, message):
                await self._halt(transaction, rollout, reason=reason, message=message)
            case FinishRollout(state):
                await self._finish(transaction, rollout, state)
        return False

    async def _spared_by_failover(
        self, transaction: Transaction, rollout: StoredRollout, nodes: Sequence[ReadyNode]
    ) -> Sequence[ReadyNode]:
        """Return the nodes whose turn takes no capacity from a waiting failover. If there is none, store why."""
        if rollout.type != WorkflowType.DRAIN or not (needed := await brakes.hosts_needed_for_failover(transaction)):
            return nodes
        # A disabled host offers no capacity now, and its turn may bring it back into service.
        hosts = await capacity.hosts(transaction, node_ids=[node.subject for node in nodes])
        held_ids = {host.node_id for host in hosts if host.enabled and host.node_id in needed}
        if len(held_ids) == len(nodes):
            await self._wait(transaction, rollout, WaitsFor.FAILOVER, until_ms=None, message=needed[nodes[0].subject])
        return [node for node in nodes if node.subject not in held_ids]

    async def _spared_by_ceph(
        self, transaction: Transaction, rollout: StoredRollout, nodes: Sequence[ReadyNode], *, slots: int
    ) -> list[ReadyNode]:
        """Return up to `slots` nodes that need not wait for Ceph. If there is none, store why the rollout waits."""
        # A drain can take hours, so it checks Ceph again just before it sends its command.
        reboots_now = rollout.type != WorkflowType.DRAIN
        wait_reasons = await reboots.hold_back(transaction, rollout, nodes, reboots_now=reboots_now, slots=slots)
        if len(wait_reasons) == len(nodes):
            await self._wait(transaction, rollout, WaitsFor.CEPH, until_ms=None, message=wait_reasons[nodes[0].subject])
        return [node for node in nodes if node.subject not in wait_reasons][:slots]

    async def _wait(
        self,
        transaction: Transaction,
        rollout: StoredRollout,
        waits_for: WaitsFor,
        *,
        until_ms: int | None,
        message: str,
    ) -> None:
        """Store what a running rollout waits for, unless that is stored already."""
        if (rollout.waits_for, rollout.waits_until_ms, rollout.message) != (waits_for, until_ms, message):
            await self._set_state(
                transaction,
                rollout,
                RolloutState.RUNNING,
                waits_for=waits_for,
                waits_until_ms=until_ms,
                message=message,
            )

    async def _finish(self, transaction: Transaction, rollout: StoredRollout, state: RolloutState) -> None:
        """End a rollout in `state`. A success becomes a failure if its workflow type reports a shortfall."""
        reason = message = ""
        if state == RolloutState.SUCCEEDED and (shortfall := await WORK[rollout.type].shortfall(transaction, rollout)):
            state = RolloutState.FAILED
            reason, message = shortfall
        await self._set_state(transaction, rollout, state, ended=True, reason=reason, message=message)
        await services.publish_end(
            self._context, transaction, telemetry.EVENT_ROLLOUT_ENDED, rollout, state=state.value
        )
        log.info("rollout ended", rollout_id=rollout.rollout_id, state=state.value)

    async def _start_nodes(self, transaction: Transaction, rollout: StoredRollout, nodes: Sequence[ReadyNode]) -> bool:
        """Start work on these nodes. Return whether another step can follow at once."""
        has_fixed_nodes = rollout.type not in ON_MACHINES and rollout.follows is None
        if has_fixed_nodes and await rollout_scope.skip_nodes_outside(self._context, transaction, rollout, nodes):
            return True
        try:
            started = await WORK[rollout.type].start(self._context, transaction, rollout, nodes)
        except Refused as refused:
            # For example, the command needs approval now, but did not when the rollout began.
            await self._halt(transaction, rollout, reason="refused", message=refused.message)
            return False
        if rollout.type in READS_REPORT:  # it has published specs, and the nodes' status reports are its results
            self._expect_reports()
            self._published_at_ms = self._context.world.clock.monotonic_ms()
        if started:
            await rollouts.start(transaction, rollout, started)
            if rollout.type not in ON_MACHINES:
                await rollout_watch.remember_hosts_beside(transaction, rollout, [node.subject for node in nodes])
        # `begun` says that a command or spec has gone out. A drain sends its command later, once a host is empty.
        drains_first = rollout.type == WorkflowType.DRAIN
        await self._set_state(transaction, rollout, RolloutState.RUNNING, begun=bool(started) and not drains_first)
        more_ready = len(started) < len(nodes) or len(nodes) == _starts_max(rollout)
        # `unchanged`: the node already had this spec, so there is no report to wait for.
        return drains_first or more_ready or all(node.data.get("unchanged") for node in started)

    async def _halt(self, transaction: Transaction, rollout: StoredRollout, *, reason: str, message: str) -> None:
        await self._set_state(transaction, rollout, RolloutState.HALTED, reason=reason, message=message)
        await services.publish_end(
            self._context, transaction, telemetry.EVENT_ROLLOUT_HALTED, rollout, reason=reason, message=message
        )
        log.warning("rollout halted", rollout_id=rollout.rollout_id, reason=reason, why=message)

    async def _set_state(
        self,
        transaction: Transaction,
        rollout: StoredRollout,
        state: RolloutState,
        *,
        ended: bool = False,
        begun: bool = False,
        waits_for: str = "",
        waits_until_ms: int | None = None,
        reason: str = "",
        message: str = "",
    ) -> None:
        await rollouts.set_state(
            transaction,
            rollout_id=rollout.rollout_id,
            state=state,
            ended=ended,
            begun=begun,
            waits_for=waits_for,
            waits_until_ms=waits_until_ms,
            reason=reason,
            message=message,
        )
        if ended:
            await WORK[rollout.type].clean_up(self._context, transaction, rollout)


def _ready_nodes_needed(rollout: StoredRollout, progress: RolloutProgress) -> int:
    """Return how many ready nodes a step must read: enough to fill the free slots, and to choose the canaries."""
    free_slots = min(rollout.at_once - progress.places_taken, _starts_max(rollout))
    if not progress.waiting or free_slots <= 0:
        return 0
    needed = free_slots + (_HELD_NODES_MAX if reboots.waits_for_ceph(rollout) else 0)
    if rollout.canaries_chosen:
        return needed
    # All canaries are chosen at once, from the nodes that are connected when the first one starts.
    return max(needed, rollout.canaries + _SPARE_CANARIES_MAX) if rollout.canaries else needed


def _starts_max(rollout: StoredRollout) -> int:
    return _STEP_SPECS_MAX if rollout.type in READS_REPORT else _STEP_NODES_MAX


def _is_supported(rollout: StoredRollout) -> bool:
    """Return whether this release can drive the rollout. During an upgrade, a newer release may have begun it."""
    return (
        rollout.type in WORK
        and (not rollout.kind or rollout.kind in KINDS)
        and all(name in PARTS for name in rollout.sections)
    )


def pace_of(rollout: StoredRollout) -> Pace:
    """Return the limits of a rollout."""
    return Pace(
        at_once=rollout.at_once,
        failures_max=rollout.failures_max,
        canaries=rollout.canaries,
        canaries_named=rollout.canaries_named,
        soak_ms=rollout.soak_ms,
        not_before_ms=rollout.not_before_ms or 0,
        window=parse_window(rollout.hours) if rollout.hours else None,
        timeout_ms=rollout.timeout_ms,
        follows=rollout.follows is not None,
    )


def with_ready(
    progress: RolloutProgress, ready: Sequence[ReadyNode], rollout: StoredRollout, *, unapproved: bool
) -> RolloutProgress:
    """Return `progress` with the counts of nodes and canaries that can start now filled in."""
    updated = replace(progress, ready=len(ready), unapproved=unapproved)
    if rollout.canaries_chosen:
        return replace(updated, canaries_ready=sum(node.canary for node in ready))
    return replace(updated, canaries_ready=min(rollout.canaries, len(ready)), canaries_waiting=updated.waiting)
