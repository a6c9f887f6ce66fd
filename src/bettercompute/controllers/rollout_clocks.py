"""Stop a rollout's clocks while it must wait, so that no node times out. See docs/operate/kill-switch.md.

The clocks are the rollout's stored deadlines and start times. After a pause of dispatch, they are moved forward.

A *pause of dispatch* is the kill switch: it stops the sending of all commands, or of one kind. A rollout also waits if
it is `restored`: it was open in a restored database backup, and nobody has resumed it since.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from bettercompute.delivery.commands import CommandState
from bettercompute.delivery.interruptions import RIGHTS_LOST, Cancel, Verdict
from bettercompute.delivery.pauses import Pause, holding
from bettercompute.protocol import kinds
from bettercompute.rollouts.pace import CANARY_RETURN_MS, RolloutState
from bettercompute.rollouts.workflows import ON_MACHINES, EndWorkflow, Step, Wait, WorkflowSnapshot, WorkflowType
from bettercompute.services.context import ServiceContext
from bettercompute.services.workflow_types import machine_steps
from bettercompute.services.workflow_types.machine_commands import REBOOT_KIND
from bettercompute.store import dispatch_pauses, rollout_watch
from bettercompute.store.database import Transaction
from bettercompute.store.interruptions import may_continue
from bettercompute.store.rollouts import StoredRollout

__all__ = ["Clocks", "keep_clocks"]

_BOOTING_KINDS: Final = (
    kinds.PREPARE_KIND,
    kinds.BMC_STATUS_KIND,
    kinds.BMC_POWER_KIND,
    REBOOT_KIND,
    kinds.CLEAN_UP_KIND,
    kinds.LEAVE_KIND,
)
# The command kinds that a rollout on machines may send. A spec rollout is held only by a pause of all kinds.
_KINDS_SENT: Final[Mapping[str, tuple[str, ...]]] = {
    WorkflowType.INSPECT: _BOOTING_KINDS,
    WorkflowType.CHECK: (*_BOOTING_KINDS, kinds.BMC_CONSOLE_KIND, kinds.MACHINE_CHECK_KIND),
    WorkflowType.WIPE: (*_BOOTING_KINDS, kinds.WIPE_KIND),
    WorkflowType.DEPLOY: (*_BOOTING_KINDS, kinds.WIPE_KIND, kinds.IMAGE_KIND),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Clocks:
    """What pauses of dispatch mean for one step of a rollout."""

    pause: Pause | None
    """The pause that holds the rollout now."""
    paused_until_ms: int
    """The last moment at which a pause held the rollout. 0: never."""
    moved: bool = False
    """A pause has just ended, and the stored times have changed. The next step reads them."""
    verdict: Verdict = None
    """None: the rollout may take its step. Otherwise, why it must wait or be cancelled."""

    def excusing(self, status: WorkflowSnapshot) -> WorkflowSnapshot:
        """Return the snapshot of a node's work, adjusted so that time spent in a pause cannot make it fail."""
        if status.started_at_ms > self.paused_until_ms:
            return status
        # An unsent command keeps its start time, so that it is cancelled on time and cannot start outside the rollout's
        # window.
        is_unsent = status.command is not None and status.command.state is CommandState.PENDING
        started_at_ms = status.started_at_ms if is_unsent else self.paused_until_ms
        return replace(status, started_at_ms=started_at_ms, last_attempt=False)


def _kinds_sent(rollout: StoredRollout) -> tuple[str, ...]:
    """Return the kinds of command whose pause holds a rollout."""
    if rollout.type == WorkflowType.DRAIN:
        return rollout.kind, kinds.CHECK_KIND
    return _KINDS_SENT.get(rollout.type, (rollout.kind,))


async def keep_clocks(context: ServiceContext, transaction: Transaction, rollout: StoredRollout) -> Clocks:
    """Ask whether a locked rollout may go on, and stop or start its clocks accordingly."""
    rollout_id = rollout.rollout_id
    command_kinds = _kinds_sent(rollout)
    # `leader` is the operator who last started, paused or resumed the rollout.
    verdict = await may_continue(transaction, actor=rollout.leader, kinds=command_kinds, restored=rollout.restored)
    if rollout.reason == RIGHTS_LOST and not rollout.restored:
        # The rollout was paused because its leader has lost the rights for it. A pause alone would let a machine that
        # waits to boot go on to its wipe.
        verdict = Cancel(RIGHTS_LOST, rollout.message)
    pauses = () if verdict is None else holding(await dispatch_pauses.in_force(transaction), command_kinds)
    # When the clocks were stopped (None: they are running), and when they were last started again.
    stopped_at_ms, started_at_ms = await dispatch_pauses.rollout_clocks(transaction, rollout_id=rollout_id)
    must_wait = bool(pauses) or (rollout.restored and rollout.state != RolloutState.CANCELLED)
    if must_wait:
        if stopped_at_ms is None:
            since_ms = min((pause.paused_at_ms for pause in pauses), default=rollout.now_ms)
            await dispatch_pauses.stop_clocks(transaction, rollout_id=rollout_id, since_ms=since_ms)
        return Clocks(pause=next(iter(pauses), None), paused_until_ms=rollout.now_ms, verdict=verdict)
    if stopped_at_ms is None:
        return Clocks(pause=None, paused_until_ms=started_at_ms, verdict=verdict)
    # The wait has just ended.
    await dispatch_pauses.start_clocks(transaction, rollout_id=rollout_id)
    if rollout.type in ON_MACHINES:
        await machine_steps.postpone(context, transaction, rollout, stopped_at_ms=stopped_at_ms)
    return Clocks(pause=None, paused_until_ms=rollout.now_ms, moved=True)


async def waiting_for_gateway(transaction: Transaction, rollout: StoredRollout, step: Step) -> Step:
    """Return this step, but wait for a silent node that has had no gateway to send its result to."""
    if not isinstance(step, EndWorkflow) or step.reason != "no-answer":
        return step
    has_had_gateway = await rollout_watch.has_steady_gateway(transaction, since_ms=rollout.now_ms - CANARY_RETURN_MS)
    return step if has_had_gateway else Wait()
