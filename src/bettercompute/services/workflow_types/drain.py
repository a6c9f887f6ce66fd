"""The workflow `drain`: move a host's running guests away, run a command on it, and enable it again.

`rollouts.draining` decides each step, and this module carries it out. To migrate the guests, it begins and ends an
ordinary drain of the host.

Each host goes through three phases: draining, command and returning. A host is *fit* if it has a runtime for guests and
no missing requirement that blocks it. A returning host is *unproven* until it passes the check in
`capacity_recheck`. `host.room` is the host's capacity report, and its `lacks` are the missing requirements.
`node.subject` is the host's node id.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from bettercompute.capacity import placement
from bettercompute.capacity.occupancy import Occupancy
from bettercompute.capacity.room import Host
from bettercompute.delivery.interruptions import Cancel
from bettercompute.rollouts import draining
from bettercompute.rollouts.draining import Facts, Phase
from bettercompute.rollouts.pace import RolloutState
from bettercompute.rollouts.waiting import describe_moment
from bettercompute.rollouts.workflows import EndWorkflow, Requeue, Step, WorkflowState
from bettercompute.services import occupancy
from bettercompute.services.capacity import hosts
from bettercompute.services.context import ServiceContext
from bettercompute.services.migration import drains
from bettercompute.services.storage import reboots
from bettercompute.services.workflow_types import capacity_recheck, script_reboots
from bettercompute.services.workflow_types.command import CommandWork, fail_incapable, send
from bettercompute.services.workflow_types.work import ACTOR, cancel_commands
from bettercompute.store import bookings, capacity, rollout_watch, rollouts
from bettercompute.store import drains as stored_drains
from bettercompute.store.database import Transaction
from bettercompute.store.occupancy import hosts_beside
from bettercompute.store.rollouts import EndedNode, ReadyNode, RunningNode, StartedNode, StoredRollout
from bettercompute.text.quantities import format_duration
from bettercompute.vms import lacks

__all__ = ["DrainWork", "Turn"]

# A workflow's stored data. `since_ms` is when the host became stuck or absent, or began to return.
_INITIAL_DATA: Final[dict[str, Any]] = {"phase": Phase.DRAINING, "since_ms": None, "is_stuck": False}
_NO_CHECK_DATA: Final[dict[str, Any]] = {"check_id": None, "check_problem": ""}
_CHECK_UNDER_WAY: Final = "its check has not ended"


class DrainWork(CommandWork):
    """Drains each host before the command. `Turn` takes the later steps."""

    async def start(
        self, context: ServiceContext, transaction: Transaction, rollout: StoredRollout, nodes: Sequence[ReadyNode]
    ) -> list[StartedNode]:
        """Disable the hosts, all before the first migration, so that no guest migrates from one of them to another."""
        if await fail_incapable(context, transaction, rollout, nodes):
            return []  # the next step decides whether these failures halt the rollout
        node_ids = [node.subject for node in nodes]
        rows = await capacity.lock(transaction, node_ids=node_ids)
        disabled = {row.node_id for row in rows if not row.enabled}
        for row in rows:
            await hosts.disable_for_rollout(
                context, transaction, row.node_id, rollout_id=rollout.rollout_id, asked_by=rollout.leader
            )
        found = await capacity.hosts(transaction, node_ids=node_ids)
        fit = {host.node_id for host in found if not _why_unfit(host)}
        missed = {host.node_id: _missed_requirements(host) for host in found}
        return [
            StartedNode(
                workflow_id=node.workflow_id,
                command_id=node.command_id,
                # Never store False: on a retry, the failed attempt may have made the host unfit, and the earlier
                # `was_fit` must survive.
                data=_INITIAL_DATA
                | {"was_disabled": node.subject in disabled, "missed_before": missed.get(node.subject)}
                | ({"was_fit": True} if node.subject in fit else {}),
            )
            for node in nodes
        ]

    async def after_harm(
        self, context: ServiceContext, transaction: Transaction, rollout: StoredRollout, node_ids: Sequence[str]
    ) -> dict[str, str]:
        """Disable hosts that broke after their turn had succeeded, and return a note for each.

        They are the emptiest, so new guests and those of the next drain would go there.
        """
        notes = {}
        for row in await capacity.lock(transaction, node_ids=node_ids):
            if row.enabled or await stored_drains.is_disabled_by_rollout(transaction, row.node_id):
                await hosts.disable_for_rollout(
                    context, transaction, row.node_id, rollout_id=rollout.rollout_id, asked_by=rollout.leader
                )
                notes[row.node_id] = f"; the host is disabled until `better-compute capacity enable {row.node_id}`"
        # Disable them as an operator does, so that no later turn of any rollout enables them.
        await hosts.disable(context, transaction, list(notes), asked_by=rollout.leader)
        return notes


@dataclass(frozen=True, slots=True)
class Turn:
    """The steps of one running node, under the locks of its rollout and its host.

    Each step returns whether it has changed the node's workflow.
    """

    context: ServiceContext
    rollout: StoredRollout
    node: RunningNode

    @property
    def phase(self) -> Phase:
        """The current phase."""
        return Phase(self.node.data["phase"])

    @property
    def is_stuck(self) -> bool:
        """Whether none of its guests could migrate at the last step."""
        return self.phase is Phase.DRAINING and bool(self.node.data.get("is_stuck"))

    @property
    def _why_retry_waits(self) -> str:
        """Why a reboot could interrupt the next attempt. Empty: none is expected."""
        may_reboot = self.rollout.now_ms < self.node.data.get("may_reboot_until_ms", 0)
        what = "command" if self.rollout.kind == "node.reboot" else "script"
        return f"its failed {what} may still reboot it" if may_reboot else ""

    async def after_command(self, transaction: Transaction, step: Step) -> bool:
        """Carry out the step that was decided from the state of the node's command."""
        if isinstance(step, EndWorkflow):
            step = await self._record_reboot(transaction, step)
        if isinstance(step, Requeue):
            # Requeue the node and start it again at once: it keeps its concurrency slot, as its host is still disabled.
            if await rollouts.put_back(transaction, self.rollout, [self.node]):
                # `rollout.held`: approvers have signed its commands in advance, so reuse the same command.
                command_id = self.node.command_id if self.rollout.held else None
                again = StartedNode(workflow_id=self.node.workflow_id, command_id=command_id, data=_INITIAL_DATA)
                await rollouts.start(transaction, self.rollout, [again])
                return True
        elif isinstance(step, EndWorkflow) and step.state is WorkflowState.SUCCEEDED:
            return await self._store_progress(
                transaction, "", phase=Phase.RETURNING, since_ms=self.rollout.now_ms, **_NO_CHECK_DATA
            )
        elif isinstance(step, EndWorkflow):
            return await self._end(transaction, step)
        return False

    async def _record_reboot(self, transaction: Transaction, step: EndWorkflow) -> EndWorkflow:
        """Store when the finished script reboots the node. Return the step, or a failure if that hits a booking."""
        for node in await script_reboots.record(transaction, self.rollout, [self.node]):
            if warning := await self._warn_of_bookings(transaction, due_ms=node.data["reboot_due_ms"]):
                return draining.fail_for_booking(step, warning)
        return step

    async def take_step(
        self,
        transaction: Transaction,
        *,
        held: str,
        others: Sequence[Turn],
        paused_until_ms: int,
        failover_waits: bool = False,
        failed_on_target: str = "",
    ) -> bool:
        """Take a step in the phase draining or returning.

        `held` says why the rollout may not start anything now, or is empty. `others` are the rollout's other running
        nodes. Time before `paused_until_ms`, when dispatch was last paused, does not count as waiting.
        `failover_waits`: a VM waits for capacity to fail over in one of the host's pools.
        `failed_on_target` is the result of `store.failing_vms.describe_broken_target`.
        """
        is_rollout_held = bool(held)
        held = held or self._why_retry_waits
        facts = await self._facts(transaction, why_held=held, paused_until_ms=paused_until_ms)
        no_guest_can_migrate = facts.guests > 0 and not facts.is_moving
        # `has_company`: the rollout has disabled other hosts too. `others_progress`: one of them is not stuck.
        facts = replace(facts, has_company=bool(others), others_progress=not all(other.is_stuck for other in others))
        # A rollout that is not held would begin a released turn again at once.
        is_needed = failover_waits or (is_rollout_held and bool(facts.customers))
        facts = replace(facts, must_give_way=is_needed and await self._may_release(transaction))
        facts = replace(facts, failed_on_target=failed_on_target if facts.guests else "")
        check_data = dict(_NO_CHECK_DATA)  # a check from before an outage or a missing requirement proves nothing
        # `facts.phase` differs from `self.phase` only if the node was forgotten (removed from the fleet).
        is_returning = self.phase is Phase.RETURNING and facts.phase is Phase.RETURNING
        if is_returning and facts.is_present and not facts.unfit:
            unproven, check_data = await self._check_return(transaction, facts)
            check_age_ms = self.rollout.now_ms - check_data["check_sent_ms"] if unproven == _CHECK_UNDER_WAY else None
            facts = replace(facts, unproven=unproven, first_check_age_ms=check_age_ms)
        decided = await self._wait_for_steady_gateway(transaction, draining.next_step(facts), facts)
        match await self._wait_for_ceph_before_sending(transaction, decided):
            case draining.Drain(message):
                drain_data = await self._keep_draining(transaction)
                return await self._store_progress(
                    transaction, message, **drain_data, since_ms=None, is_stuck=no_guest_can_migrate
                )
            case draining.Stuck(message):
                since_ms = self.node.data.get("since_ms") or self.rollout.now_ms
                drain_data = await self._keep_draining(transaction)
                return await self._store_progress(transaction, message, **drain_data, since_ms=since_ms, is_stuck=True)
            case draining.Hold(message) if self.phase is Phase.DRAINING:
                await self._stop_draining(transaction)
                is_absent = not (held or facts.is_present)
                since_ms = (self.node.data.get("since_ms") or self.rollout.now_ms) if is_absent else None
                return await self._store_progress(transaction, message, since_ms=since_ms, is_stuck=True)
            case draining.Hold(message):
                return await self._store_progress(transaction, message, **check_data)
            case draining.Send():
                await self._stop_draining(transaction)
                node = self.node
                ready = ReadyNode(
                    workflow_id=node.workflow_id,
                    subject=node.subject,
                    canary=False,
                    command_id=node.command_id,
                    capabilities=(),
                )
                [sent] = await send(self.context, transaction, self.rollout, [ready])
                return await self._store_progress(transaction, "", sent=sent, phase=Phase.COMMAND)
            case draining.Release():
                return await self._release(transaction)
            case EndWorkflow() as step:
                return await self._end(transaction, step)

    async def _wait_for_steady_gateway(
        self, transaction: Transaction, step: draining.Step, facts: Facts
    ) -> draining.Step:
        """Keep waiting for a late node until it has had its full time with a gateway to connect to."""
        needed_ms = draining.gateway_needed_ms(step, facts)
        if needed_ms and not await rollout_watch.has_steady_gateway(
            transaction, since_ms=self.rollout.now_ms - needed_ms
        ):
            problem = facts.unfit or facts.unproven or "the node is offline, or has not reported"
            return draining.Hold(f"{problem}; it gets more time, because no gateway has been up for long enough")
        return step

    async def _may_release(self, transaction: Transaction) -> bool:
        """Return whether the host was in service before its turn, and would be again if the turn were undone."""
        return self._is_untouched and await stored_drains.is_disabled_by_rollout(transaction, self.node.subject)

    async def _release(self, transaction: Transaction) -> bool:
        """Requeue the turn, and enable the host, which also ends its drain."""
        rollout, node = self.rollout, self.node
        if not await rollouts.put_back(transaction, rollout, [node]):
            return False
        await hosts.enable_after_rollout(
            self.context, transaction, node.subject, rollout_id=rollout.rollout_id, asked_by=rollout.leader
        )
        return True

    async def _wait_for_ceph_before_sending(self, transaction: Transaction, step: draining.Step) -> draining.Step:
        """Keep the host drained, and send no command, while its Ceph cluster cannot spare it."""
        if not isinstance(step, draining.Send):
            return step
        if objections := await reboots.hold_back(transaction, self.rollout, [self.node], reboots_now=True):
            return draining.Drain(f"the host is empty, and waits for Ceph: {objections[self.node.subject]}")
        return step

    async def _facts(self, transaction: Transaction, *, why_held: str, paused_until_ms: int) -> Facts:
        rollout, node_id = self.rollout, self.node.subject
        host = next(iter(await capacity.hosts(transaction, node_ids=[node_id])), None)
        if host is None:
            return Facts(phase=Phase.DRAINING, waited_ms=0, cancelled="the node was forgotten")
        # A node that has never sent a capacity report hosts no guests.
        is_host = bool(host.room.ByteSize())
        since_ms = self.node.data.get("since_ms") or rollout.now_ms
        facts = Facts(
            phase=self.phase,
            waited_ms=rollout.now_ms - max(since_ms, paused_until_ms),
            cancelled=rollout.message if rollout.state == RolloutState.CANCELLED else "",
            held=why_held,
            is_overdue=rollout.now_ms >= rollout.not_after_ms,
            is_present=host.away_since_ms is None and (host.is_reported or not is_host),
            offline_ms=0 if host.away_since_ms is None else rollout.now_ms - host.away_since_ms,
            is_enabled=host.enabled,
            is_lost=host.is_lost,
            unfit=self._why_newly_unfit(host),
            reboot_wait_ms=self._reboot_wait_ms(since_ms=since_ms),
        )
        if self.phase is Phase.RETURNING or not facts.is_present:
            return facts
        facts = replace(facts, customers=await self._describe_customer_use(transaction, host))
        if why_held:
            return facts
        # A node that is no host, such as a storage agent, may run on a host's machine, and would reboot that host too.
        if host_ids := await _protected_hosts_beside(transaction, node_id, rollout_id=rollout.rollout_id):
            rollout_covers_host = await stored_drains.has_turn(transaction, host_ids, rollout_id=rollout.rollout_id)
            is_excluded = await stored_drains.is_excluded(transaction, host_ids, rollout_id=rollout.rollout_id)
            return replace(facts, shares_machine=True, host_has_turn=rollout_covers_host, host_is_excluded=is_excluded)
        drain = await stored_drains.get(transaction, node_id)
        guests = len(await drains.residents_of(transaction, node_id, leaves_stopped=True))
        obstacle = "" if drain is None else drain.obstacle
        verdict = await drains.ask(transaction, node_id, drain) if guests else None
        return replace(
            facts,
            guests=guests,
            is_moving=bool(guests and not obstacle) or await stored_drains.count_moves(transaction, node_id) > 0,
            obstacle=obstacle,
            awaits_memory=placement.MEMORY_IN_USE in obstacle,
            migrations_held="" if verdict is None else verdict.message,
            needs_retry=drain is not None and bool(obstacle) and await drains.needs_retry(transaction, node_id, drain),
        )

    def _why_newly_unfit(self, host: Host) -> str:
        """Return what the host misses since its turn. It need not meet the requirements that it missed before."""
        if self.node.data.get("was_fit"):
            return _why_unfit(host)
        missed_before = self.node.data.get("missed_before")
        return "" if missed_before is None else _why_unfit(host, ignoring=missed_before)

    def _reboot_wait_ms(self, *, since_ms: int) -> int:
        """Return how long after `since_ms` a reboot by the node's script is awaited.

        A cancelled rollout does not wait for one that is not due yet, because the operator may have cancelled that too.
        If not, the node fails its check.
        """
        rollout = self.rollout
        wait_ms = draining.reboot_wait_ms(rollout.kind, watch_ms=rollout.watch_ms)
        due_ms = self.node.data.get("reboot_due_ms", 0)
        if rollout.state == RolloutState.CANCELLED and rollout.now_ms < due_ms:
            return wait_ms
        return max(wait_ms, draining.scheduled_reboot_wait_ms(due_in_ms=due_ms - since_ms))

    async def _is_reboot_ahead(self, transaction: Transaction) -> bool:
        """Return whether the reboot that the node's script has scheduled is still to come, unless it was cancelled."""
        is_ahead = self.rollout.now_ms < self.node.data.get("reboot_due_ms", 0)
        return is_ahead and not await stored_drains.has_rebooted_since(transaction, command_id=self.node.command_id)

    async def _check_return(self, transaction: Transaction, facts: Facts) -> tuple[str, dict[str, Any]]:
        """Check that the node has finished any reboot and, if it is going to get guests, that it can run them.

        Return why the node is still unproven, and the data to store. Both are empty if it has passed.
        """
        if await self._awaits_reboot(transaction, facts):
            wait = format_duration(facts.reboot_wait_ms)
            return f"the script may have scheduled a reboot, which is awaited for up to {wait} (--watch)", {}
        node_id = self.node.subject
        data = self.node.data
        check_id = data.get("check_id")
        runtime = await _runtime_for_guests(transaction, node_id)
        only_reboot = runtime is None  # a node that gets no guests need only show that its reboot is over
        if await capacity_recheck.is_possible(transaction, node_id, only_reboot=only_reboot):
            found = await capacity_recheck.outcome(transaction, check_id, runtime=runtime, now_ms=self.rollout.now_ms)
        else:
            found = capacity_recheck.Outcome(has_passed=True, is_impossible=True)
        if found.is_impossible and (
            draining.may_still_reboot(self.rollout.kind, waited_ms=facts.waited_ms)
            or await self._is_reboot_ahead(transaction)
        ):
            return "it cannot be checked, and the script may have scheduled a reboot", {}
        if found.has_passed:
            return "", {}
        if found.is_due:
            check_id = await capacity_recheck.send(self.context, transaction, node_id, only_reboot=only_reboot)
        problem = found.problem or data.get("check_problem", "")
        sent_ms = self.rollout.now_ms if found.is_due else data.get("check_sent_ms", 0)
        return problem or _CHECK_UNDER_WAY, {"check_id": check_id, "check_problem": problem, "check_sent_ms": sent_ms}

    async def _awaits_reboot(self, transaction: Transaction, facts: Facts) -> bool:
        """Return whether the node's script may yet reboot it, so that a check would come too early."""
        return facts.waited_ms < facts.reboot_wait_ms and not await stored_drains.has_rebooted_since(
            transaction, command_id=self.node.command_id
        )

    async def _describe_customer_use(self, transaction: Transaction, host: Host) -> str:
        """Return how customers depend on the host. Omit customer names, because restricted tokens can read this."""
        node_id, rollout = host.node_id, self.rollout
        if (await occupancy.of_nodes(transaction, [node_id])).get(node_id, Occupancy()).rented:
            return "it is rented to a customer"
        booked = (await bookings.of_node(transaction, node_id)).allocations if host.bookings else ()
        busy_ms = draining.out_of_service_ms(rollout.kind, timeout_ms=rollout.timeout_ms, watch_ms=rollout.watch_ms)
        due = [allocation for allocation in booked if allocation.starts_at_ms < rollout.now_ms + busy_ms]
        return "it has a booking" if due else ""

    async def _warn_of_bookings(self, transaction: Transaction, *, due_ms: int) -> str:
        """Return a warning if a booking begins before the host is back from the reboot that its script has scheduled.

        Only a command could cancel that reboot, so the operator must act. One look is enough, because the host gets no
        booking until its turn ends.
        """
        node_id = self.node.subject
        if not any(host.bookings for host in await capacity.hosts(transaction, node_ids=[node_id])):
            return ""
        booked = (await bookings.of_node(transaction, node_id, all_ahead=True)).allocations
        back_ms = draining.back_from_reboot_ms(due_ms=due_ms)
        due = sorted((one.starts_at_ms, one.booking_id) for one in booked if one.starts_at_ms < back_ms)
        if not due or await stored_drains.has_rebooted_since(transaction, command_id=self.node.command_id):
            return ""
        (_, booking_id), *later = due
        others = f", as do {len(later)} more" if later else ""
        return (
            f"its script has scheduled a reboot for {describe_moment(due_ms)}, and the booking {booking_id} begins "
            f"before the host is back{others}: run `shutdown -c` on the host, or "
            f"`better-compute bookings repair {booking_id} --replace {node_id}`"
        )

    async def _keep_draining(self, transaction: Transaction) -> dict[str, Any]:
        """Begin a drain, unless the host has one. Return the data to store, which identifies the new drain.

        After a hold, the earlier drain continues with its failures, unless the rollout was retried since it began.
        """
        node_id = self.node.subject
        if await stored_drains.get(transaction, node_id) is not None:
            return {}
        since_ms = self.node.data.get("drain_since_ms")
        if since_ms is not None and since_ms <= self.node.data.get("retried_ms", 0):
            since_ms = None
        drain = await self._begin_drain(transaction, since_ms=since_ms)
        if isinstance(await drains.ask(transaction, node_id, drain), Cancel):
            # The host may have joined again, which would end the earlier drain each time.
            drain = await self._begin_drain(transaction, since_ms=None)
        return {"drain_since_ms": None if drain is None else drain.since_ms}

    async def _begin_drain(self, transaction: Transaction, *, since_ms: int | None) -> stored_drains.Drain | None:
        rollout, node_id = self.rollout, self.node.subject
        await stored_drains.begin(
            transaction,
            node_id,
            asked_by=rollout.leader,
            selector=rollout.drain_selector,
            live=True,
            leaves_stopped=True,
            since_ms=since_ms,
        )
        return await stored_drains.get(transaction, node_id)

    async def _stop_draining(self, transaction: Transaction) -> None:
        """End the drain that this workflow has begun, but not one that an operator has begun."""
        drain = await stored_drains.get(transaction, self.node.subject)
        if drain is not None and drain.since_ms == self.node.data.get("drain_since_ms"):
            await stored_drains.end(transaction, self.node.subject, drain)

    async def _store_progress(
        self, transaction: Transaction, message: str, *, sent: StartedNode | None = None, **data: Any
    ) -> bool:
        """Store the workflow's message, `data` and newly sent command. Return whether the message or data changed."""
        node = self.node
        if message == node.message and all(node.data.get(name) == value for name, value in data.items()):
            return False
        command_id = None if sent is None else sent.command_id
        await rollouts.note(
            transaction, self.rollout, node.workflow_id, message=message, data=data, sent_command_id=command_id
        )
        return True

    @property
    def _is_untouched(self) -> bool:
        """Whether the host was enabled before its turn, and has got no command.

        A host that was disabled already may have been broken by an earlier attempt, or by another rollout.
        """
        return self.phase is Phase.DRAINING and not self.node.data.get("was_disabled")

    async def _end(self, transaction: Transaction, step: EndWorkflow) -> bool:
        """End the workflow, and enable the host again if that is safe."""
        context, rollout, node = self.context, self.rollout, self.node
        await self._stop_draining(transaction)
        message = step.message
        may_reboot = self.phase is Phase.COMMAND and draining.may_reboot_after_failure(
            rollout.kind, watch_ms=rollout.watch_ms, reason=step.reason
        )
        if may_reboot:
            message += _describe_awaited_reboot(rollout)
        if self._is_untouched or step.state is WorkflowState.SUCCEEDED:
            await hosts.enable_after_rollout(
                context, transaction, node.subject, rollout_id=rollout.rollout_id, asked_by=rollout.leader
            )
        elif await stored_drains.is_disabled_by_rollout(transaction, node.subject):
            message += (
                "; the host stays disabled until a retry or another rollout with --drain succeeds on it, "
                f"or `better-compute capacity enable {node.subject}`"
            )
        ended = EndedNode(workflow_id=node.workflow_id, state=step.state, reason=step.reason, message=message)
        await rollouts.end_workflows(transaction, rollout, [ended])
        if may_reboot:
            await rollout_watch.expect_reboots(transaction, rollout, [ended])
        elif step.reason == "unfit" and await self._is_reboot_ahead(
            transaction
        ):  # other rollouts must still spare Ceph
            await rollout_watch.allow_for_reboots(transaction, rollout, [node.workflow_id])
        if step.cancel and node.command_id is not None:
            await cancel_commands(context, transaction, [node.command_id], asked_by=ACTOR, why=step.message)
        return True


def _describe_awaited_reboot(rollout: StoredRollout) -> str:
    """Return the note for a failed command that may yet reboot its node."""
    watch = format_duration(rollout.watch_ms)
    if rollout.kind == "node.reboot":
        return f"; the reboot is still awaited for {watch} (--watch)"
    return f"; a reboot by the script is awaited for {watch} (--watch), from its due time if it has one"


async def _protected_hosts_beside(transaction: Transaction, node_id: str, *, rollout_id: str) -> list[str]:
    """Return the hosts on a node's machine that were excluded, have customers, or may get some without an operator."""
    host_ids = (await hosts_beside(transaction, [node_id])).get(node_id, [])
    if host_ids and await stored_drains.is_excluded(transaction, host_ids, rollout_id=rollout_id):
        return host_ids
    occupied_or_enabled = await occupancy.of_nodes(transaction, host_ids)
    return [
        host_id
        for host_id in host_ids
        if host_id in occupied_or_enabled or await stored_drains.is_disabled_by_rollout(transaction, host_id)
    ]


async def _runtime_for_guests(transaction: Transaction, node_id: str) -> str | None:
    """Return the runtime that gets guests after a host's turn. None: it stays disabled or unusable, or is no host."""
    [host] = await capacity.hosts(transaction, node_ids=[node_id])
    gets_guests = host.enabled or await stored_drains.is_disabled_by_rollout(transaction, node_id)
    return host.room.runtimes[0] if gets_guests and not _stays_unusable(host) else None


def _stays_unusable(host: Host) -> bool:
    """Return whether a requirement that was missing before the rollout keeps guests off the host, even if enabled."""
    examined = [missing for missing in host.room.lacks if missing.reason != lacks.NOT_EXAMINED]
    return not host.room.runtimes or lacks.in_the_way(examined, runtime=host.room.runtimes[0]) is not None


def _missed_requirements(host: Host) -> list[str] | None:
    """Return the reasons of a host's missing requirements. None: it has no runtime, or has not been examined yet."""
    reasons = [missing.reason for missing in host.room.lacks]
    return reasons if host.room.runtimes and lacks.NOT_EXAMINED not in reasons else None


def _why_unfit(host: Host, *, ignoring: Sequence[str] = ()) -> str:
    if not host.room.runtimes:
        return "it has no runtime for guests"
    relevant = [missing for missing in host.room.lacks if missing.reason not in ignoring]
    missing_requirement = lacks.in_the_way(relevant, runtime=host.room.runtimes[0])
    return "" if missing_requirement is None else missing_requirement.message
