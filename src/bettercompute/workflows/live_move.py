"""Follow the live migration of an instance. Its two hosts decide where the guest runs, and the rows come after them.

Within a storage pool, a paused copy is resumed only on the old host's word: its memory may be older than the disks.
See docs/internals/live-handover.md.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, TypeAlias

from bettercompute.delivery.interruptions import RESTORED, Wait
from bettercompute.protocol import messages
from bettercompute.vms.states import State, is_paused
from bettercompute.workflows import move
from bettercompute.workflows.move import CANCELLED, OVERTAKEN, Abandon, Clean, Facts, Phase, Proceed, Switch

__all__ = ["GiveUp", "LeaveOld", "StartOver", "Step", "Undecided", "Withdraw", "Words", "next_step"]

_GONE: Final = (None, State.DELETING, State.DELETED)
_TARGET_AWAY_MS_MAX: Final = 60_000
_UNDECIDED_MS: Final = 15_000
# In these phases the instance's spec does not name the move.
_UNNAMED: Final = (Phase.PREPARING, Phase.STARTING)


@dataclass(frozen=True, slots=True, kw_only=True)
class Words:
    """What the hosts have signed about this move. The status of one that has not begun is empty."""

    source: messages.LiveMoveStatus
    target: messages.LiveMoveStatus
    is_withdrawn: bool
    """The old host's entry says that the move is cancelled."""
    source_knows: bool
    """The old host has that entry."""
    received_ms: int = 0
    """For how long the new host has been known to wait for the decision."""
    may_restart: bool = False
    """The move was not asked to be live, so it goes through the store if it fails."""
    has_given_up: bool = False
    is_overruled: bool = False
    """The new host got the guest only because the old one was declared lost."""
    is_named: bool = True
    """The old host's entry names the move. If not, a restored database has forgotten how the move ended."""
    is_deleted_there: bool = False
    """The new host has deleted the guest on request, which a restored database has forgotten."""

    @property
    def is_released(self) -> bool:
        """Whether either host has signed that the guest is the new one's."""
        return (
            self.source.stage == messages.LIVE_MOVE_STAGE_RELEASED
            or self.target.stage == messages.LIVE_MOVE_STAGE_TAKEN
        )


@dataclass(frozen=True, slots=True)
class Withdraw:
    """Ask the old host to keep the guest."""

    reason: str
    message: str


@dataclass(frozen=True, slots=True)
class Undecided:
    """Call a person: the guest is paused on the new host, and the old one says nothing."""


@dataclass(frozen=True, slots=True)
class GiveUp:
    """The guest has stayed. Free the room on the new host, for a move with a restart."""

    message: str


@dataclass(frozen=True, slots=True)
class StartOver:
    """Go on as a move with a restart."""


@dataclass(frozen=True, slots=True)
class LeaveOld:
    """End the move, and keep the old disks. If their host lives after all, it may have run the guest on."""


@dataclass(frozen=True, slots=True)
class DropCopy:
    """Delete the new host's allocation, because the old host will never say whose the guest is."""


_OwnStep: TypeAlias = Withdraw | Undecided | GiveUp | LeaveOld | StartOver | DropCopy
Step: TypeAlias = _OwnStep | Proceed | Switch | Clean | move.Finish | Abandon | None
"""None: wait."""


def next_step(facts: Facts, words: Words) -> Step:
    """Return what follows."""
    if facts.phase is Phase.CLEANING:
        return move.Finish() if isinstance(move.next_step(facts), move.Finish) else None
    if facts.is_overtaken or not (words.is_named or words.has_given_up or facts.phase in _UNNAMED):
        return Abandon(OVERTAKEN, "the database was restored, and the hosts know how the migration went on", keep=True)
    if (facts.target if facts.phase is Phase.STARTING else facts.source).state in _GONE:
        return Abandon(CANCELLED, "the instance was deleted", keep=False)
    if isinstance(facts.verdict, Wait) and facts.verdict.reason == RESTORED:
        return None
    # Until a host has reported, the rows may be those of a restored database. A new entry would overrule both hosts.
    if not (facts.cancelled_by or any(side.is_present or side.is_lost for side in (facts.source, facts.target))):
        return None
    step = _step_in_phase(facts, words)
    # Either host may know that the guest has gone after all: by a cold migration, or when the old one was lost.
    awaits_target = facts.target.is_outdated and not (facts.target.is_lost or facts.is_target_off)
    may_overrule = not isinstance(step, Switch | Clean | LeaveOld | Undecided)
    return None if may_overrule and (facts.source.is_outdated or awaits_target) else step


def _step_in_phase(facts: Facts, words: Words) -> Step:
    if facts.phase is Phase.PREPARING:
        return _preparing(facts)
    if words.has_given_up:
        return _given_up(facts)
    return _starting(facts, words) if facts.phase is Phase.STARTING else _copying(facts, words)


def _preparing(facts: Facts) -> Step:
    step, state = move.preparing(facts), facts.source.state
    if not isinstance(step, Proceed) or state is State.RUNNING:
        return step
    if state in (State.STOPPING, State.STOPPED):
        return Abandon(CANCELLED, "the instance was stopped", keep=False)
    return None if state is State.STARTING else Abandon("not-running", "the guest does not run any more", keep=False)


def _copying(facts: Facts, words: Words) -> Step:
    source, target = facts.source, facts.target
    has_received = words.target.stage == messages.LIVE_MOVE_STAGE_RECEIVED
    if facts.shares_disks and target.state in _GONE:
        return _dropped(facts)
    if words.is_released:
        # The rows take a forgotten deletion only once the old host has reported. A switch would overrule it.
        return None if words.is_deleted_there and not (source.is_present or source.is_lost) else Switch()
    if facts.shares_disks and (source.is_fenced or (source.state is State.LOST and not source.is_declared_lost)):
        return DropCopy()
    # A new host that has lost its record drops even a guest that was released to it. The old host knows better.
    is_open = facts.shares_disks and words.source.stage == messages.LIVE_MOVE_STAGE_SENDING
    for side, said in () if is_open else ((source, words.source), (target, words.target)):
        if said.stage in (messages.LIVE_MOVE_STAGE_KEPT, messages.LIVE_MOVE_STAGE_DROPPED):
            message = f"on {side.node_id}: {said.message}"
            if words.may_restart and not words.is_withdrawn and said.reason != CANCELLED:
                return GiveUp(message)
            return Abandon(said.reason, message, keep=False)
    if (source.is_lost or source.state is State.LOST) and not facts.shares_disks:
        if has_received:
            return Switch()
        # The new host may have the only copy, and not have said so yet.
        is_known = target.is_lost or (target.is_present and words.target.stage != messages.LIVE_MOVE_STAGE_RECEIVING)
        return Abandon("lost", f"the old host {source.node_id} is lost", keep=True) if is_known else None
    if words.is_withdrawn and words.source_knows and words.source.stage == messages.LIVE_MOVE_STAGE_UNSPECIFIED:
        return Abandon(CANCELLED, "the old host had not begun", keep=False)
    if not words.is_withdrawn and (trouble := _trouble(facts)):
        return trouble
    return Undecided() if has_received and words.received_ms > _UNDECIDED_MS else None


def _dropped(facts: Facts) -> Step:
    """The new host may have taken the guest unreported. So the instance is not free for a failover before its word."""
    source, target = facts.source, facts.target
    if not target.is_fenced and (target.state is State.DELETING or target.is_declared_lost):
        return None
    if source.is_fenced:
        return move.fenced(source)
    return Abandon("lost", f"the old host {source.node_id} has lost the guest", keep=False)


def _given_up(facts: Facts) -> Step:
    if facts.source.is_lost:
        return Abandon("lost", f"the old host {facts.source.node_id} is lost", keep=False)
    if trouble := _trouble(facts):
        return Abandon(trouble.reason, trouble.message, keep=False)
    is_clear = facts.target.state in (None, State.DELETED) and facts.source.state is not State.STARTING
    return StartOver() if is_clear else None


def _trouble(facts: Facts) -> Withdraw | None:
    source, target = facts.source, facts.target
    if facts.cancelled_by:
        return Withdraw(CANCELLED, f"{facts.cancelled_by} has cancelled the migration")
    if facts.verdict is not None:
        return Withdraw(facts.verdict.reason, facts.verdict.message)
    if target.is_lost or target.away_ms > _TARGET_AWAY_MS_MAX:
        return Withdraw("host-away", f"the new host {target.node_id} went offline")
    if target.is_oversold and target.is_present:
        refusal = move.oversold(target)
        return Withdraw(refusal.reason, refusal.message)
    if source.state in (State.STOPPING, State.STOPPED):
        return Withdraw(CANCELLED, "the instance was stopped")
    leaves_full_host = is_paused(source.state, reason=source.reason) and not facts.shares_disks
    for side in (target,) if leaves_full_host else (source, target):
        if side.state is State.FAILED:
            return Withdraw(side.reason, f"on {side.node_id}: {side.message}")
    return None


def _starting(facts: Facts, words: Words) -> Step:
    """There is no way back: the old host has released the guest."""
    target = facts.target
    if target.is_fenced:
        return move.fenced(target)
    is_there = is_paused(target.state, reason=target.reason) or target.state in (
        State.RUNNING,
        State.OFF,
        State.STOPPED,
    )
    if is_there and target.is_present:
        return LeaveOld() if words.is_overruled else Clean()
    if words.target.stage == messages.LIVE_MOVE_STAGE_DROPPED and not facts.shares_disks:
        # Only after an overruling: the old host was alive, and its word reached the new one before ours.
        problem = f"{facts.source.node_id} was declared lost, but has kept the guest"
        return Abandon("lost", f"{problem}; its disks are kept as another instance: start that one", keep=True)
    kept = f"the disks on {facts.source.node_id} are kept as another instance, which can be backed up but not started"
    keep = not facts.shares_disks
    if not keep:
        kept = "its disks are safe in their pool"
    if target.state is State.LOST and (target.is_present or target.is_lost):
        return Abandon("lost", f"the new host {target.node_id} has lost the guest; {kept}", keep=keep)
    if facts.cancelled_by and (target.state is State.FAILED or not target.is_present):
        return Abandon(CANCELLED, f"the guest belongs to {target.node_id}, which does not run it; {kept}", keep=keep)
    return None
