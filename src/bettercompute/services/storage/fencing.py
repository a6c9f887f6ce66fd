"""Carry out the steps of `workflows.fence`. See docs/storage/failover.md.

A *fence* makes Ceph refuse a host's IP address, so that the host's VMs can safely restart elsewhere.

The workflow sends four requests to a storage agent. *Look* fences the host only if it has had no disk open for the
pool's failover wait. *Force* fences it regardless, for an admin. *Withdraw* cancels a fence that is not yet in effect,
and *lift* removes one that is. A host has *cleared* a fence once it has confirmed that its pooled VMs are off.

A host has one fence in each of its pools. The fence is `LOOKING` until it takes effect or is withdrawn. `forced_by`
names the admin who has forced it, and is empty for an automatic fence.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final

from bettercompute import telemetry
from bettercompute.delivery.commands import CommandState
from bettercompute.delivery.interruptions import Cancel, Wait
from bettercompute.errors import Refused
from bettercompute.protocol import failover_times, kinds, messages
from bettercompute.protocol.limits import DEFAULT_NOT_AFTER_MS
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.services.approvals import approve
from bettercompute.services.capacity import hosts, room
from bettercompute.services.context import ServiceContext
from bettercompute.services.storage import agents, disks, failover
from bettercompute.services.storage.fences import ACTOR, create_in_pools, force_fence, pool_statuses
from bettercompute.session import liveness
from bettercompute.store import capacity, commands, controller_runs, fences, instance_workflows, pool_disks
from bettercompute.store import pools as stored_pools
from bettercompute.store.database import Transaction
from bettercompute.store.fences import Fence
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.interruptions import may_continue
from bettercompute.store.pools import Pool
from bettercompute.workflows import fence
from bettercompute.workflows.fence import Answer, Facts, FenceData, LastAgentRequest, Request, RestartBlocker, Stage

__all__: list[str] = []

_KINDS: Final = {
    Request.LOOK: kinds.STORAGE_FENCE_KIND,
    Request.FORCE: kinds.STORAGE_FORCED_FENCE_KIND,
    Request.WITHDRAW: kinds.STORAGE_FENCE_KIND,
    Request.LIFT: kinds.STORAGE_UNFENCE_KIND,
}
_REQUEST_NOT_AFTER_MS: Final = 60_000
# Hosts that went offline further apart than this have not been hit by one failure.
_SAME_FAILURE_MS: Final = 15 * 60_000
_MESSAGE_BY_LOOK_ANSWER: Final = {
    Answer.WATCHED: "the host is offline but still has disks open, so its VMs run on",
    Answer.WAITING: "the host has no disk open, and is fenced if that is still so after the pool's failover wait",
}


async def take_step(context: ServiceContext, transaction: Transaction, workflow: Workflow) -> bool:
    """Take a step of a host's fence. See `engine.TakeStep`."""
    rows = await fences.list_unlifted(transaction, node_id=workflow.node_ids[0])
    fencing = _Fencing(
        context=context,
        workflow=workflow,
        fences={row.pool: row for row in rows},
        pools={pool.name: pool for pool in await stored_pools.list_all(transaction)},
        now_ms=await controller_runs.now_ms(transaction),
    )
    await fencing.read_answers(transaction)
    has_next_step = True
    while has_next_step:
        step = fence.next_step(await fencing.facts(transaction))
        has_next_step = await fencing.carry_out(transaction, step)
    if fencing.workflow != workflow:
        await instance_workflows.update(transaction, fencing.workflow)
    data = fencing.data
    has_ended = fencing.workflow.state is not WorkflowState.RUNNING
    # An admin declared the host lost while this fence was being lifted. Begin a new, forced fence.
    if has_ended and data.next_forced_by and await capacity.is_lost(transaction, node_id=fencing.node_id):
        await force_fence(context, transaction, fencing.node_id, asked_by=data.next_forced_by, why=data.next_why)
    return False  # tells `engine` that no further step follows at once


def _last_request(data: FenceData) -> LastAgentRequest | None:
    if not data.request:
        return None
    return LastAgentRequest(data.pool, Request(data.request), Answer(data.answer) if data.answer else None)


def _is_wanted(data: FenceData, *, is_offline: bool, is_automatic: bool) -> bool:
    """Return whether the host should be fenced.

    An eviction fences even a connected host. Automatic failover and other forced fences need an offline host.
    """
    return bool(data.evicts and data.forced_by) or (is_offline and (is_automatic or bool(data.forced_by)))


@dataclass(slots=True, kw_only=True)
class _Fencing:
    """A host's fences and their workflow, under that host's lock."""

    context: ServiceContext
    workflow: Workflow
    fences: dict[str, Fence]
    pools: dict[str, Pool]
    now_ms: int

    @property
    def node_id(self) -> str:
        return self.workflow.node_ids[0]

    @property
    def data(self) -> FenceData:
        return FenceData.of(self.workflow.data)

    def note(self, **changes: Any) -> None:
        """Change fields of the workflow's data. `take_step` stores them."""
        self.workflow = self.workflow.with_data(replace(self.data, **changes))

    def show(self, reason: str, message: str) -> None:
        """Set the reason and message that operators see for the workflow."""
        self.workflow = replace(self.workflow, reason=reason, message=message)

    async def read_answers(self, transaction: Transaction) -> None:
        """Record the answers to pending requests that have finished.

        Two can be pending: a forced fence may wait hours for approvers, so looks continue beside it.
        """
        if self.data.command_id and not self.data.answer:
            answer, _ = await self._read_answer(transaction, self.data.command_id, self.data.pool)
            self.note(answer=answer or "")
        if self.data.forced_command_id and self.data.answer not in (Answer.FENCED, Answer.LIFTED):
            await self._record_forced_answer(transaction)

    async def _record_forced_answer(self, transaction: Transaction) -> None:
        command_id, pool = self.data.forced_command_id, self.data.forced_pool
        answer, is_declined = await self._read_answer(transaction, command_id, pool)
        if answer is None:
            # The forced fence is still pending, which matters more to an operator than the answer to a look.
            if self.workflow.reason in _MESSAGE_BY_LOOK_ANSWER:
                self.show(fence.WAIT_FOR_FORCED_FENCE.reason, fence.WAIT_FOR_FORCED_FENCE.message)
            return
        if answer is Answer.UNKNOWN:  # it has failed: the looks continue, and the host stays declared lost
            self.note(forced_command_id="", force_failed_at_ms=self.now_ms)
            if is_declined:  # do not keep asking approvers who have rejected the request
                self._stop_forcing()
            return
        # The forced request becomes the last request. Cancel the other one if it is still unanswered.
        if not self.data.answer:
            await self._cancel(transaction, self.data.command_id)
        self.note(pool=pool, request=Request.FORCE.value, command_id=command_id)
        self.note(forced_command_id="", asked_at_ms=self.now_ms, answer=answer.value)

    async def _read_answer(self, transaction: Transaction, command_id: str, pool: str) -> tuple[Answer | None, bool]:
        """Display a command's answer, and return it with whether a person has declined the command.

        The answer is None while the command is still running.
        """
        outcome = await agents.outcome(transaction, command_id, messages.StorageFenceResult)
        # A stranded command has not finished, and its agent is offline or overdue.
        if (row := self.fences.get(pool)) is None or not (outcome.ended or outcome.is_stranded):
            return None, False
        result = outcome.result
        if result is not None:
            is_for_this_fence = result.fence.node_id == self.node_id and result.fence.number == row.number
            is_known_answer = result.outcome in set(Answer) - {Answer.UNKNOWN}
            if is_for_this_fence and is_known_answer:
                answer = Answer(result.outcome)
                self.show(answer.value, _MESSAGE_BY_LOOK_ANSWER.get(answer, ""))
                return answer, False
        # There is no usable answer. If the agent is at fault, remember it, so that the next request avoids it.
        await self._cancel(transaction, command_id)
        self.show(outcome.reason or "no-answer", outcome.message or "the storage agent has not answered")
        if not outcome.is_declined and outcome.reason != RestartBlocker.FENCE_LIMIT:
            self.note(failed_agents={**self.data.failed_agents, pool: outcome.node_id})
        return Answer.UNKNOWN, outcome.is_declined

    def _stop_forcing(self) -> None:
        self.note(
            forced_by="", evicts=False, why=self.data.why if self.data.fenced_pools else fence.NO_OPEN_DISK_MESSAGE
        )

    async def facts(self, transaction: Transaction) -> Facts:
        """Return what decides the next step."""
        node_id = self.node_id
        host = next(iter(await capacity.hosts(transaction, node_ids=[node_id])), None)
        offline_since_ms = None if host is None else host.away_since_ms
        looking = [name for name, row in self.fences.items() if row.state is Stage.LOOKING]
        if self.fences and not looking and self.data.cleared_at_ms is None and await self._is_cleared(transaction):
            self.note(cleared_at_ms=self.now_ms)
        data = self.data
        is_automatic = bool(data.fenced_pools) or any(self.pools[name].failover for name in looking)
        is_offline = offline_since_ms is not None
        has_just_failed = bool(data.forced_by) and self.now_ms - data.force_failed_at_ms < fence.FORCE_RETRY_MS
        return Facts(
            stages=[(name, row.state) for name, row in self.fences.items()],
            asked=_last_request(data),
            asked_ms_ago=self.now_ms - data.asked_at_ms,
            age_ms=self.now_ms - (self.workflow.started_at_ms or 0),
            is_wanted=_is_wanted(data, is_offline=is_offline, is_automatic=is_automatic),
            is_automatic=is_automatic and is_offline,
            is_forced=bool(data.forced_by),
            is_forcing=bool(data.forced_command_id) or has_just_failed,
            has_withdrawn=bool(data.withdrawn_pools),
            # A doubt is a reason why the host may well be alive.
            doubt=await self._reason_to_wait(transaction, looking, offline_since_ms or 0) if looking else None,
            # A pool is `unscanned` after a database restore, until the agents' records of its disks are adopted.
            is_restored=any(self.pools[name].unscanned for name in self.fences),
            is_migrating=data.cleared_at_ms is not None and await failover.has_migration(transaction, node_id),
            cleared_ms_ago=None if data.cleared_at_ms is None else self.now_ms - data.cleared_at_ms,
        )

    async def carry_out(self, transaction: Transaction, step: fence.Step) -> bool:
        """Carry out a step. Return whether the next one follows in this transaction."""
        match step:
            case fence.SendAgentRequest(pool, request):
                await self._send_request(transaction, pool, request)
            case fence.SetFenced(pool):
                await self._set_fenced(transaction, pool)
                return True
            case fence.SetLifted(pool):
                await self._set_lifted(transaction, pool)
                return True
            case fence.Reopen():
                await self._reopen(transaction)
                return True
            case fence.Finish():
                await self._finish(transaction)
            case fence.WAIT_FOR_FORCED_FENCE if not self.data.forced_command_id:
                pass  # the failure of the last attempt stays visible
            case Wait(reason, message):
                self.show(reason, message)
            case None:
                pass
        return False

    async def _failover_wait_ms(self, transaction: Transaction) -> int:
        """Return the longest wait among the host's pools, because the first fence cuts it off from all of them."""
        # A host that `isolates` disconnects its guests by itself when it is cut off. Other hosts need a longer wait.
        isolating = {status.name for status in await pool_statuses(transaction, self.node_id) if status.isolates}
        waits_ms = (
            max(pool.failover_wait_ms, 0 if name in isolating else failover_times.OLDER_HOST_WAIT_MS)
            for name, pool in self.pools.items()
            if name in self.fences and pool.failover
        )
        return max(waits_ms, default=0)

    async def _is_cleared(self, transaction: Transaction) -> bool:
        cleared = {(status.name, status.cleared_fence) for status in await pool_statuses(transaction, self.node_id)}
        return all((row.pool, row.number) in cleared for row in self.fences.values())

    async def _reason_to_wait(
        self, transaction: Transaction, looking: Sequence[str], offline_since_ms: int
    ) -> Wait | None:
        run = await controller_runs.get(transaction, name="liveness")
        # After an outage of the control plane, hosts get a grace period to reconnect. The liveness controller starts
        # it, but may not have run yet, so a long gap since its last run counts as a grace period too.
        is_in_grace = run is not None and (
            (run.grace_until_ms or 0) > run.now_ms or run.now_ms - run.ran_at_ms > liveness.OUTAGE_MS
        )
        is_rebooting = await fences.is_rebooting(transaction, self.node_id)
        return fence.find_reason_to_delay_fence(
            is_in_grace=is_in_grace,
            rebooting_ms=self.now_ms - (self.workflow.started_at_ms or 0) if is_rebooting else None,
            pools=await fences.count_offline_hosts_by_pool(
                transaction, looking, since_ms=offline_since_ms - _SAME_FAILURE_MS
            ),
        )

    async def _send_request(self, transaction: Transaction, name: str, request: Request) -> None:
        pool, kind = self.pools[name], _KINDS[request]
        admin = self.data.forced_by if request is Request.FORCE else None
        # None: the request may be sent. Otherwise it must wait, or be cancelled.
        verdict = await may_continue(transaction, actor=admin, kinds=[kind], restored=False, outlives_expiry=True)
        if verdict is not None:
            if isinstance(verdict, Cancel):
                self._stop_forcing()
            self.show(verdict.reason, verdict.message)
            return
        wait_ms = await self._failover_wait_ms(transaction) if request is Request.LOOK else 0
        # An agent of 0.4.0 ignores a longer wait, so send no look while it could fence the host too early.
        if not failover_times.may_ask_agent_to_fence(
            wait_ms=wait_ms, offline_ms=self.now_ms - (self.workflow.started_at_ms or 0)
        ):
            return
        row = self.fences[name]
        payload = messages.StorageFencePayload(
            pool=pool.message,
            fence=messages.StorageFence(number=row.number, node_id=row.node_id, address=row.address),
            withdraws=request is Request.WITHDRAW,
            unwatched_ms=wait_ms,
        )
        command_id = await agents.send(
            self.context,
            transaction,
            pool,
            kind,
            payload,
            asked_by=admin or ACTOR,
            purpose=f"fence of {row.node_id}" + (f": {self.data.why}" if admin else ""),
            not_after_in_ms=DEFAULT_NOT_AFTER_MS if admin else _REQUEST_NOT_AFTER_MS,  # approvers need time
            avoid=self.data.failed_agents.get(name, ""),
        )
        if command_id is None:
            self.show(RestartBlocker.NO_AGENT, agents.describe_no_agent_connected(pool))
            return
        if request is Request.FORCE:  # it is recorded beside the last request, so that the looks continue
            self.show(fence.WAIT_FOR_FORCED_FENCE.reason, fence.WAIT_FOR_FORCED_FENCE.message)
            self.note(forced_pool=name, forced_command_id=command_id)
            return
        if not self.data.answer:  # the new request replaces an unanswered one
            await self._cancel(transaction, self.data.command_id)
        if request is not Request.LOOK:
            await self._drop_forced_command(transaction)
        if request is Request.LIFT:
            await self._set_stage(transaction, list(self.fences), Stage.LIFTING)
        self.note(pool=name, request=request.value, command_id=command_id, asked_at_ms=self.now_ms, answer="")

    async def _drop_forced_command(self, transaction: Transaction) -> None:
        await self._cancel(transaction, self.data.forced_command_id)
        self.note(forced_command_id="")

    async def _cancel(self, transaction: Transaction, command_id: str) -> None:
        """Cancel a request that is no longer needed. Safety does not depend on this."""
        command = await commands.get(transaction, command_id=command_id) if command_id else None
        if command is None:
            return
        reason = "it is not needed any more"
        if command.batch_id and command_id == self.data.forced_command_id:
            # Withdraw the approval request, so that no approver has to sign it.
            with suppress(Refused):
                await approve.refuse_run(
                    self.context, batch_id=command.batch_id, refused_by=ACTOR, reason=reason, transaction=transaction
                )
        await commands.request_cancel(
            transaction,
            command_ids=[command_id],
            requested_by=ACTOR,
            reason=reason,
            draw_id=self.context.world.ids.uuid7,
            event_type=telemetry.EVENT_COMMAND_FINISHED,
        )

    async def _set_fenced(self, transaction: Transaction, name: str) -> None:
        if self.data.forced_command_id:
            forced = await commands.get(transaction, command_id=self.data.forced_command_id)
            if forced is not None and forced.state is CommandState.PENDING:  # the automatic fence came first
                self._stop_forcing()
            await self._drop_forced_command(transaction)
        context, node_id, data = self.context, self.node_id, self.data
        await self._set_stage(transaction, [name], Stage.FENCED)
        await hosts.disable(context, transaction, [node_id], asked_by=ACTOR)
        attachments = disks.unreleased_attachments(await pool_disks.attachments(transaction, node_id=node_id))
        found = await pool_disks.get_many(transaction, [attachment.disk_id for attachment in attachments])
        in_pool = {disk.disk_id for disk in found if disk.pool == name}
        allocation_ids = {attachment.allocation_id for attachment in attachments if attachment.disk_id in in_pool}
        for allocation_id in sorted(allocation_ids):
            await disks.release_attachments(transaction, allocation_id)
        self.note(fenced_pools=sorted({*data.fenced_pools, name}), fenced_at_ms=data.fenced_at_ms or self.now_ms)
        details = {"pool": name, "address": self.fences[name].address}
        await context.record(
            transaction,
            actor=data.forced_by or ACTOR,
            action="pool.fence",
            target=f"node/{node_id}",
            why=data.why,
            details=details,
            node_ids=[node_id],
        )
        payload = details | {"nodeId": node_id, "reason": data.why, "by": data.forced_by}
        await context.announce(transaction, telemetry.EVENT_NODE_FENCED, payload, node_id=node_id)

    async def _set_lifted(self, transaction: Transaction, name: str) -> None:
        await self._drop_forced_command(transaction)
        if self.fences[name].state is Stage.LOOKING:
            self.note(withdrawn_pools=sorted({*self.data.withdrawn_pools, name}))
            # Once the host has returned, an earlier `capacity lost` must not force a fence at its next outage.
            is_declared = self.data.evicts or await capacity.is_lost(transaction, node_id=self.node_id)
            if not (self.data.fenced_pools or is_declared):
                self._stop_forcing()
        await self._set_stage(transaction, [name], Stage.LIFTED)
        lifted = self.fences.pop(name)
        if lifted.pool in self.data.fenced_pools:
            payload = {"nodeId": self.node_id, "pool": name, "address": lifted.address}
            await self.context.announce(transaction, telemetry.EVENT_NODE_UNFENCED, payload, node_id=self.node_id)

    async def _reopen(self, transaction: Transaction) -> None:
        """Begin new fences in the pools in which the fence was withdrawn, because the host is offline again."""
        await create_in_pools(transaction, self.data.withdrawn_pools, node_id=self.node_id)
        self.fences = {row.pool: row for row in await fences.list_unlifted(transaction, node_id=self.node_id)}
        self.note(withdrawn_pools=())
        # That answer was for the previous fence number.
        if self.data.answer == Answer.LIFTED:
            self.note(request="", command_id="", answer="")

    async def _finish(self, transaction: Transaction) -> None:
        state = WorkflowState.CANCELLED
        if self.data.fenced_pools:
            await failover.attach_again(self.context, transaction, self.node_id)
            state = WorkflowState.SUCCEEDED
        # Clear the failover's progress: what still waits to restart, why (`brakes`), and the reserved hosts.
        self.note(waiting={}, brakes={}, reserved_hosts=())
        self.workflow = replace(self.workflow, state=state, step=Stage.LIFTED, reason="", message="")

    async def _set_stage(self, transaction: Transaction, names: Sequence[str], stage: Stage) -> None:
        for name in names:
            self.fences[name] = replace(self.fences[name], state=stage)
            await fences.put(transaction, self.fences[name])
        if stage is not Stage.LIFTED:
            self.workflow = replace(self.workflow, step=stage, reason="", message="")
        await room.mark(transaction, [self.node_id])
