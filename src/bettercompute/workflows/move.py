"""Cold migration to another host: stop an instance, copy its disks through backup storage, and start it there.

`next_step` only decides: `services.migration.moves` reads the `Facts` and carries out the step. The source is the old
host, and the target the new one. The instance has an allocation, its place on a host, on each. The phases are:

    PREPARING -> STOPPING -> COPYING -> ARRIVING -> STARTING -> CLEANING
             Proceed     CopyDisks               Switch      Clean       Finish

Only disks that go to a storage pool need `PREPARING`, which makes the target's keys (its Ceph credentials). Disks that
stay in their pool skip `COPYING` and `ARRIVING`. `Switch` gives the instance its new allocation. From `STOPPING` to
`STARTING`, `TurnBack` begins the rollback, `RETURNING`, which `Resume` ends. `Abandon` ends without a rollback.

Three rules hold at every step. A guest is started only after the other host has confirmed that its guest is off, or has
never been told to run one. Disks are deleted only after the other host has confirmed that it has its own.
A guest that has run on its new disks stays with them, unless they are lost or a person gives their host up.
Within a storage pool nothing is copied, and only a fence can replace a host's signed confirmation.
See docs/vms/moves.md.

A `Side` can be lost in these ways:

    state is LOST      The allocation's disks count as gone: its host has reported that, or was declared lost.
    is_declared_lost   That state comes only from the declaration, so the host may still have the disks and the guest.
    is_lost            Nobody waits for the host any more: an admin has declared it lost, or it is removed or fenced.
    is_fenced          Ceph refuses the host. Of all these, only this proves that it writes no more to shared disks.

And a host can be silent in these ways:

    away_ms > 0        It is offline.
    not is_present     It is offline, or it is connected and its report has not been fully accepted yet.
    is_outdated        The database was restored, and has not learnt from this host what became of the allocation.
    Facts.silent_host  It is a third host, which has not reported since the restore.

The last two matter because "the rows", the database's records, may lag behind the hosts after a restore. The newer spec
always wins, so a step that wrote a spec then would overrule what the hosts know.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final, TypeAlias

from bettercompute.delivery.interruptions import RESTORED, Cancel, Verdict, Wait
from bettercompute.vms.states import HOST_LOST, State, is_paused

__all__ = [
    "BEFORE_SWITCH",
    "CANCELLED",
    "Abandon",
    "Clean",
    "CopyDisks",
    "Facts",
    "Finish",
    "Phase",
    "Resume",
    "Side",
    "Step",
    "Switch",
    "TurnBack",
    "next_step",
]

CANCELLED: Final = "cancelled"
FENCED: Final = "host-fenced"
HOST_UNREPORTED: Final = "host-unreported"
OVERTAKEN: Final = "overtaken"
# Roll back if the new host is offline for longer, because the guest is stopped and could run on its old host.
_TARGET_AWAY_MS_MAX: Final = 300_000
_CONFIRMATION_MS_MAX: Final = 60_000
_PREPARING_MS_MAX: Final = 300_000
_GONE: Final = (None, State.DELETING, State.DELETED)


class Phase(StrEnum):
    """What a migration waits for."""

    PREPARING = "preparing"
    """Within a pool: the new host's keys are made. The guest is untouched."""
    STOPPING = "stopping"
    COPYING = "copying"
    """The old host uploads the disks."""
    ARRIVING = "arriving"
    """The new host makes its disks from the copies."""
    STARTING = "starting"
    """The instance has the new allocation."""
    CLEANING = "cleaning"
    """The old host deletes its disks."""
    RETURNING = "returning"
    """The migration has failed or was cancelled, and the instance has its old allocation."""


BEFORE_SWITCH: Final = (Phase.PREPARING, Phase.STOPPING, Phase.COPYING, Phase.ARRIVING)
"""The phases that can be interrupted. Later, a rollback would lose what the guest has written on its new host."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Side:
    """One of the two hosts, and the row of its allocation."""

    node_id: str
    state: State | None
    """None: the allocation has no row."""
    made: bool = False
    """The host has confirmed that it has created the allocation's disks."""
    reason: str = ""
    message: str = ""
    is_present: bool = True
    """The host is connected, and the rows account for its report. So a restored database has caught up with it."""
    is_lost: bool = False
    """The host is declared lost, removed or fenced. That alone does not prove that its guest is off."""
    away_ms: int = 0
    """For how long the host has been offline."""
    is_fenced: bool = False
    """Ceph refuses the host, so this allocation writes no more. It implies `is_lost`."""
    is_oversold: bool = False
    """The host is oversold. A restored database may bring back a reservation that was sold again."""
    is_outdated: bool = False
    """The database was restored, and has not learnt from the host what became of this allocation."""
    has_run: bool | None = None
    """Whether a guest has ever run in this allocation, as far as its host has signed. None: it has not said."""

    @property
    def is_declared_lost(self) -> bool:
        """Whether `state` comes only from an admin's declaration. The host may be cut off, and still run the guest."""
        return self.state in (State.LOST, State.DELETED) and self.reason == HOST_LOST


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """All inputs that decide the next step."""

    phase: Phase
    source: Side
    target: Side
    is_overtaken: bool = False
    """The instance is not as the migration left it, because a restored database has learnt what happened later."""
    is_switch_forgotten: bool = False
    """The new host's report shows that the switch has happened, but the restored rows are from before it."""
    cancelled_by: str = ""
    host_is_off: bool = False
    """The operator who cancelled the migration confirms that the new host runs nothing."""
    may_have_run: bool = False
    """The new host was told to run the guest."""
    was_switched: bool = False
    """The switch has happened, even if the migration has turned back since."""
    returning_ms: int = 0
    """For how long the migration has been in `Phase.RETURNING`."""
    verdict: Verdict = None
    """An interruption from outside, such as a pause or a database restore. None: the migration may go on."""
    shares_disks: bool = False
    """Both allocations have the same disks, in a storage pool."""
    has_keys: bool = False
    """The new host's keys to those disks exist."""
    preparing_ms: int = 0
    """For how long the migration has been in `Phase.PREPARING`."""
    silent_host: str = ""
    """A host that has not reported since a restore. The instance may have migrated on to it, unknown to these two."""

    @property
    def is_target_off(self) -> bool:
        """Whether a fence or a person vouches that the new host runs nothing."""
        return self.target.is_fenced or (self.host_is_off and not self.shares_disks)

    @property
    def has_newer_disks(self) -> bool:
        """Whether the new host has disks with writes that the old host's disks may lack."""
        target = self.target
        has_disks = not (target.is_lost or self.is_target_off or target.state in (*_GONE, State.LOST))
        return bool(target.has_run) and has_disks and not self.shares_disks


@dataclass(frozen=True, slots=True)
class Proceed:
    """The keys are ready: stop the guest, or begin the live copy."""


@dataclass(frozen=True, slots=True)
class CopyDisks:
    """Go on with the copies. When all are in the store and `may_deliver`, let the new host make its disks."""

    may_deliver: bool


@dataclass(frozen=True, slots=True)
class Switch:
    """Give the instance its new allocation, and keep the old one aside."""

    is_repeated: bool = False
    """The new host has the instance already, so its version of the spec must not be overruled."""


@dataclass(frozen=True, slots=True)
class Clean:
    """Delete the old allocation."""


@dataclass(frozen=True, slots=True)
class Finish:
    """The migration has succeeded."""


@dataclass(frozen=True, slots=True)
class TurnBack:
    """Give the instance its old allocation again, with both guests stopped."""

    reason: str
    message: str


@dataclass(frozen=True, slots=True)
class AlertGuestMayRunOnTarget:
    """Alert an operator: the new host may run the guest, and is not expected to report again."""


@dataclass(frozen=True, slots=True)
class AwaitHost:
    """Alert an operator: continuing or rolling back could boot a stale disk until `Facts.silent_host` has reported."""


@dataclass(frozen=True, slots=True)
class Resume:
    """Start the guest on its old host, and end. `keep`: the new host's disks become an instance of their own."""

    keep: bool


@dataclass(frozen=True, slots=True)
class Abandon:
    """End the migration, and leave the instance as it is. `keep`: its other allocation becomes a separate instance."""

    reason: str
    message: str
    keep: bool


Step: TypeAlias = (
    Proceed
    | CopyDisks
    | Switch
    | Clean
    | Finish
    | TurnBack
    | AlertGuestMayRunOnTarget
    | AwaitHost
    | Resume
    | Abandon
    | None
)
"""None: wait."""


def next_step(facts: Facts) -> Step:
    """Return the next step."""
    phase = facts.phase
    if phase is Phase.CLEANING:
        # The delete is in the old host's spec, so a host that is offline now carries it out when it returns.
        is_source_deleted = facts.source.state in (None, State.DELETED)
        return Finish() if is_source_deleted or not facts.source.is_present or facts.cancelled_by else None
    if facts.is_overtaken:
        return Abandon(OVERTAKEN, "the database was restored, and the hosts know how the migration went on", keep=True)
    side_with_instance = facts.target if phase is Phase.STARTING else facts.source
    if side_with_instance.state in _GONE:
        return Abandon(CANCELLED, "the instance was deleted", keep=False)
    if isinstance(facts.verdict, Wait) and facts.verdict.reason == RESTORED:
        return None  # after a restore, the migration is on hold until it is resumed
    if facts.is_switch_forgotten:
        # The backup is from before the switch, and the guest may run on the new host by now. Turning back would start
        # a second guest from a stale disk, so repeat the switch as soon as the old guest counts as off.
        source = facts.source
        is_source_off = source.is_lost or (source.is_present and source.state in (State.STOPPED, State.LOST))
        return Switch(is_repeated=True) if is_source_off and not source.is_outdated else None
    return _hold_back_after_restore(_step_in_phase(facts), facts)


def _hold_back_after_restore(step: Step, facts: Facts) -> Step:
    """Return `step`, unless a host that has not reported since a database restore may know more than the rows."""
    if facts.target.is_outdated and not facts.is_target_off and facts.phase is not Phase.RETURNING:
        # The rows may say `ARRIVING` although the new host has long run the guest, so wait for its report. If the
        # migration should end and that host is offline or lost, only an operator can say that it runs nothing.
        is_unreachable = facts.target.is_lost or facts.target.away_ms > 0
        return AlertGuestMayRunOnTarget() if is_unreachable and isinstance(step, TurnBack | Abandon) else None
    if facts.silent_host:  # a later migration, forgotten too, may have taken the instance to that host
        return AwaitHost()
    # The old host may know more too. Only `Clean` need not wait, because the new host has confirmed the instance.
    return None if facts.source.is_outdated and not isinstance(step, Clean) else step


def _step_in_phase(facts: Facts) -> Step:
    """Return the step for the case that the rows are up to date."""
    match facts.phase:
        case Phase.PREPARING:
            return next_step_while_preparing(facts)
        case Phase.RETURNING:
            return _step_while_returning(facts)
        case Phase.STARTING:
            return _step_while_starting(facts)
        case _:  # STOPPING, COPYING and ARRIVING
            return _reason_to_turn_back(facts) or _step_before_switch(facts)


def next_step_while_preparing(facts: Facts) -> Proceed | Abandon | None:
    """Proceed once the keys exist and both hosts are present. Live migrations use this too.

    The guest is still untouched, so a reason to turn back simply ends the migration.
    """
    if rollback := _reason_to_turn_back(facts):
        return Abandon(rollback.reason, rollback.message, keep=False)
    if facts.source.is_lost:
        return Abandon("lost", f"the old host {facts.source.node_id} is lost", keep=False)
    if not facts.source.is_present:
        return None
    if facts.has_keys:
        return Proceed() if facts.target.is_present else None
    if facts.preparing_ms > _PREPARING_MS_MAX:
        problem = f"no storage agent has made keys for {facts.target.node_id} within 5 minutes"
        return Abandon("no-keys", f"{problem}: look at `better-compute pools list`", keep=False)
    return None


def abandon_for_fenced_host(side: Side) -> Abandon:
    """Return the end of a migration whose instance is on a fenced host. The failover then restarts it."""
    return Abandon(FENCED, f"{side.node_id} was fenced, so the VM boots on another host", keep=False)


def roll_back_for_oversold_target(target: Side) -> TurnBack:
    """Return the end of a migration whose reservation was sold again."""
    problem = f"more is sold on the new host {target.node_id} than it has"
    return TurnBack("no-room", f"{problem}: see `better-compute capacity show {target.node_id}`")


def _reason_to_turn_back(facts: Facts) -> TurnBack | None:
    """Return the first reason to give up a migration before its switch. None: go on, or wait."""
    source, target = facts.source, facts.target
    if facts.cancelled_by:
        return _roll_back_for_cancel(facts)
    if source.is_fenced:
        return TurnBack(FENCED, abandon_for_fenced_host(source).message)
    verdict = facts.verdict
    is_source_revoked = isinstance(verdict, Cancel) and verdict.node_id == source.node_id  # or replaced
    is_source_given_up = source.is_lost or is_source_revoked
    # Turning back writes a new spec for the old host. If the rows were restored, that host may know that the instance
    # has left it. So the reasons below wait until it has answered the stop, unless no answer is to be expected.
    has_source_reported = source.is_present and source.state is not State.STOPPING
    if not (is_source_given_up or has_source_reported):
        return None
    if verdict is not None:  # roll back even for a `Wait`, because the guest is off meanwhile
        return TurnBack(verdict.reason, verdict.message)
    if target.is_lost or target.away_ms > _TARGET_AWAY_MS_MAX:
        return TurnBack("host-away", f"the new host {target.node_id} went offline")
    # Without the old disks, the new host may have the only copy, so the migration goes on even if that is oversold.
    has_old_disks = not (is_source_given_up or source.state is State.LOST)
    if target.is_oversold and target.is_present and has_old_disks:
        return roll_back_for_oversold_target(target)
    # The old host does the work until `ARRIVING`, and then the new one. Only that host's failure counts.
    if facts.phase is not Phase.ARRIVING:
        # `FAILED` in `PREPARING` is from before the migration, and such a guest may well run on the new host.
        has_failed = source.state is State.LOST or (source.state is State.FAILED and facts.phase is not Phase.PREPARING)
        return _roll_back_for_failure(source, "the old host") if has_failed else None
    if target.state in (*_GONE, State.FAILED, State.LOST):
        return _roll_back_for_failure(target, "the new host")
    if target.state is State.STOPPED and not target.made:  # it has confirmed the stopped copy, but made no disks
        return TurnBack(
            "unsupported", f"the bcd of {target.node_id} is too old to take a migrated instance: upgrade it"
        )
    return None


def _step_before_switch(facts: Facts) -> Step:
    """Once the old host has confirmed that the guest is off, copy the disks. Switch when the new host has them."""
    source, target = facts.source, facts.target
    is_source_off = source.state is State.STOPPED and source.is_present
    if facts.phase is Phase.ARRIVING:
        # If the old host has lost its disks since, those that have arrived are all that is left.
        has_lost_disks = source.state is State.LOST and (source.is_present or source.is_lost)
        has_arrived = target.state is State.STOPPED and target.is_present
        return Switch() if (is_source_off or has_lost_disks) and has_arrived else None
    if not is_source_off:
        return None
    if source.made and not facts.shares_disks:
        return CopyDisks(may_deliver=target.is_present)
    # There is nothing to copy: the disks are shared, or were never made.
    return Switch() if target.is_present else None


def _step_while_starting(facts: Facts) -> Step:
    """After the switch, clean up once the new host has confirmed the instance. Turn back if it cannot start there."""
    source, target = facts.source, facts.target
    if target.is_fenced:  # the guest may have written there, so do not return to old local disks; only keep them
        return replace(abandon_for_fenced_host(target), keep=not facts.shares_disks)
    # A guest that is paused by a full disk, or has turned itself off, has started too. `STOPPED`: it was not to start.
    has_started = is_paused(target.state, reason=target.reason) or target.state in (State.RUNNING, State.OFF)
    if (has_started or target.state is State.STOPPED) and target.is_present:
        return Clean()
    if has_started and not (target.away_ms or facts.is_target_off):
        # The new host is connected and has started the guest, but the rest of its report is not accepted yet.
        return None  # it is too late to cancel
    if facts.has_newer_disks:
        # The guest has run there, and has crashed since or its host is offline. A rollback would lose its writes.
        return _stay_on_target(target) if target.state is State.FAILED else None
    # As far as is known, a rollback loses no writes. It follows a failure on the new host, or a cancel.
    if target.state in (State.FAILED, State.LOST) and (target.is_present or target.is_lost):
        step = _roll_back_for_failure(target, "the new host")
    elif facts.cancelled_by:
        step = _roll_back_for_cancel(facts)
    else:
        return None
    if source.state in (*_GONE, State.LOST) or source.is_fenced:  # there is nothing to turn back to
        message = f"{step.message}, and {source.node_id} has its disks no more"
        return Abandon(step.reason, message, keep=not facts.shares_disks)
    return step


def _step_while_returning(facts: Facts) -> Step:
    """Resume on the old host once the new one cannot run the guest, and decide whether to keep the new disks."""
    source, target = facts.source, facts.target
    is_target_stopped = target.state in (None, State.STOPPED, State.LOST, State.DELETED) and not target.is_declared_lost
    if facts.was_switched and facts.has_newer_disks:
        # A cancel came too late: the guest ran on the new host before that host learnt of the rollback. The old disks
        # are stale, so switch forward again once the new host has answered the stop.
        return Switch() if target.state in (State.STOPPED, State.FAILED) else None
    if facts.was_switched and not (is_target_stopped or facts.is_target_off):
        # The new host got the instance and has not confirmed the stop, as when it went offline just after the switch.
        # It may run the guest, so wait. If it stays away, shared disks need a fence, and local ones an operator's
        # --host-is-off, because declaring the host lost does not prove that it is off.
        is_overdue = target.away_ms > _CONFIRMATION_MS_MAX
        needs_operator = is_overdue if facts.shares_disks else target.is_declared_lost
        return AlertGuestMayRunOnTarget() if needs_operator else None
    if facts.shares_disks:  # the new allocation has no disks of its own to keep
        return Resume(keep=False)
    # By confirming the stop, the old host shows that it still has its disks. Until then the new host's copy may be the
    # only one. So wait a minute for that confirmation, and without it keep the copy.
    has_source_confirmed = source.state is State.STOPPED
    source_may_yet_confirm = (
        source.state is State.STOPPING and source.is_present and facts.returning_ms < _CONFIRMATION_MS_MAX
    )
    if target.state not in _GONE and source_may_yet_confirm:
        return None
    # Also keep the copy if the guest may have written to it. The new host may keep trying to start the guest until it
    # has confirmed the stop, so its "never run" counts only from then.
    has_never_run = target.state is State.STOPPED and target.has_run is False
    target_may_have_writes = facts.may_have_run and not has_never_run
    return Resume(keep=target_may_have_writes or not has_source_confirmed)


def _stay_on_target(target: Side) -> Abandon:
    """End the migration of a guest that has failed after it ran on the new host, and keep its old disks."""
    failure = _roll_back_for_failure(target, "the new host")
    why = f"the VM stays on {target.node_id}, because it has run there, and its old disks lack what it has written"
    return Abandon(failure.reason, f"{failure.message}; {why}", keep=True)


def _roll_back_for_cancel(facts: Facts) -> TurnBack:
    return TurnBack(CANCELLED, f"{facts.cancelled_by} has cancelled the migration")


def _roll_back_for_failure(side: Side, role: str) -> TurnBack:
    """Return the rollback for a failed or lost allocation. `role` is "the old host" or "the new host"."""
    why = side.message or side.reason or "its disks are gone"
    return TurnBack(side.reason or "lost", f"on {role} {side.node_id}: {why}")
