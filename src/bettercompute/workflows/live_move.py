"""Follow the live migration of an instance. Its two hosts decide where the guest runs, and the database follows.

`next_step` only decides, and `services.migration.live_moves` carries out the step. The source is the old host, and the
target the new one. The instance has an allocation, its place on a host, on each. The phases are:

    PREPARING -> COPYING -> STARTING -> CLEANING
             Proceed     Switch      Clean       Finish

`Switch` gives the instance its new allocation. `Withdraw` and `GiveUp` lead to `RETURNING`, and after `GiveUp`,
`StartOver` begins another attempt. `Abandon` ends the migration; with `keep`, the other allocation becomes an instance.

During `COPYING`, each host reports a stage (`Words`). See docs/internals/live-handover.md.

    old host  SENDING, and then RELEASED (the guest is the new host's) or KEPT (it runs on here)
    new host  RECEIVING, RECEIVED (it has the whole guest, paused), and then TAKEN; or DROPPED instead

Within a storage pool, both hosts share the disks. So the paused guest on the new host resumes only if the old host
agrees; otherwise its memory may be older than the disks.

`Facts` holds the database's records (the rows). Its `verdict` is an interruption from outside, such as a restore. A
host `is_present` if it is connected and its report is accepted, and `is_outdated` if a restored database still lacks
that report. It `is_lost` if it is declared lost, removed or fenced, and `is_fenced` if Ceph refuses it. `State.LOST` is
about the allocation: its host has reported the disks gone, unless it only `is_declared_lost` and may still be alive.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final, TypeAlias

from bettercompute.delivery.interruptions import RESTORED, Wait
from bettercompute.protocol import messages
from bettercompute.vms.states import State, is_only_paused, is_paused
from bettercompute.workflows import move
from bettercompute.workflows.move import CANCELLED, OVERTAKEN, Abandon, Clean, Facts, Phase, Proceed, Switch

__all__ = ["GiveUp", "LeaveOld", "StartOver", "Step", "Undecided", "Withdraw", "Words", "next_step"]

_GONE: Final = (None, State.DELETING, State.DELETED)
_TARGET_AWAY_MS_MAX: Final = 60_000
WAIT_TIMEOUT_MS: Final = 300_000
"""How long a migration waits for a change to be confirmed, or for a host to come back."""
LONG_PAUSE_MS: Final = 15_000
"""A longer pause alerts an operator, and is an outage."""
# In these phases the instance's spec does not refer to the migration.
_PHASES_NOT_IN_SPEC: Final = (Phase.PREPARING, Phase.STARTING)
_HOST_AWAY: Final = "host-away"
# No other host is tried after these reasons, because there is no guest left to migrate.
_FINAL_REASONS: Final = (CANCELLED, "not-running")


@dataclass(frozen=True, slots=True, kw_only=True)
class Words:
    """What the hosts have confirmed about this migration. The status of one that has not begun is empty."""

    source: messages.LiveMoveStatus
    target: messages.LiveMoveStatus
    is_withdrawn: bool
    """The old host's spec says that the migration is cancelled."""
    source_knows: bool
    """The old host has received the spec that cancels the migration."""
    received_ms: int = 0
    """For how long the new host has been known to wait for the decision."""
    may_restart: bool = False
    """The request allows a cold migration instead. `live_migration_attempts` says when that happens."""
    is_refused: bool = False
    """It was withdrawn because the new host cannot take the guest."""
    has_given_up: bool = False
    """This attempt has ended with `GiveUp`."""
    is_overruled: bool = False
    """The new host got the guest only because the old one was declared lost."""
    is_named: bool = True
    """The old host's spec names the migration. If not, a restored database has forgotten how the migration ended."""
    is_deleted_there: bool = False
    """The new host has deleted the guest on request, which a restored database has forgotten."""

    @property
    def is_released(self) -> bool:
        """Whether either host has confirmed that the new host owns the guest."""
        return (
            self.source.stage == messages.LIVE_MOVE_STAGE_RELEASED
            or self.target.stage == messages.LIVE_MOVE_STAGE_TAKEN
        )


@dataclass(frozen=True, slots=True)
class Withdraw:
    """Ask the old host to keep the guest."""

    reason: str
    message: str
    is_refusal: bool = False
    """The new host is the only obstacle."""


@dataclass(frozen=True, slots=True)
class Undecided:
    """Alert an operator: the guest is paused on the new host, and the old one does not report."""


@dataclass(frozen=True, slots=True)
class GiveUp:
    """The guest has stayed. Free the capacity on the new host for another try, or end if there is none."""

    message: str
    reason: str = ""


@dataclass(frozen=True, slots=True)
class StartOver:
    """Go on with another host, or as a cold migration."""


@dataclass(frozen=True, slots=True)
class LeaveOld:
    """End the migration and keep the old disks, because the lost host may be alive and have kept running the guest."""


@dataclass(frozen=True, slots=True)
class DropCopy:
    """Delete the new host's allocation, because the old host will never report which host owns the guest."""


_OwnStep: TypeAlias = Withdraw | Undecided | GiveUp | LeaveOld | StartOver | DropCopy
Step: TypeAlias = _OwnStep | Proceed | Switch | Clean | move.Finish | Abandon | None
"""None: wait."""


def next_step(facts: Facts, words: Words) -> Step:
    """Return the next step."""
    if facts.phase is Phase.CLEANING:  # it ends as a cold migration does
        return move.Finish() if isinstance(move.next_step(facts), move.Finish) else None
    should_be_in_spec = not words.has_given_up and facts.phase not in _PHASES_NOT_IN_SPEC
    # `is_overtaken`: a restored database has learnt that the instance changed after this migration.
    if facts.is_overtaken or (should_be_in_spec and not words.is_named):
        return Abandon(OVERTAKEN, "the database was restored, and the hosts know how the migration went on", keep=True)
    side_with_instance = facts.target if facts.phase is Phase.STARTING else facts.source
    if side_with_instance.state in _GONE:
        return Abandon(CANCELLED, "the instance was deleted", keep=False)
    if isinstance(facts.verdict, Wait) and facts.verdict.reason == RESTORED:
        return None  # after a restore, the migration is on hold until it is resumed
    # Until a host has reported, the rows may be those of a restored database. A new spec would overrule both hosts.
    awaits_both_hosts = not any(side.is_present or side.is_lost for side in (facts.source, facts.target))
    if awaits_both_hosts and not facts.cancelled_by:
        return None
    step = _step_in_phase(facts, words)
    # After a database restore, a host that is outdated (not heard from since) may know that the guest has left after
    # all: by a cold migration, or because the old host was lost. So hold back any step that could overrule that host.
    awaits_target = facts.target.is_outdated and not (facts.target.is_lost or facts.is_target_off)
    may_overrule = not isinstance(step, Switch | Clean | LeaveOld | Undecided)
    return None if may_overrule and (facts.source.is_outdated or awaits_target) else step


def _step_in_phase(facts: Facts, reports: Words) -> Step:
    """Return the step for the case that the rows are up to date."""
    if facts.phase is Phase.PREPARING:
        return _step_while_preparing(facts)
    if reports.has_given_up:
        return _after_giving_up(facts)
    # After `Withdraw`, the rules of `COPYING` still apply, because the old host may have released the guest already.
    return (
        _step_while_starting(facts, reports) if facts.phase is Phase.STARTING else _step_while_copying(facts, reports)
    )


def _step_while_preparing(facts: Facts) -> Step:
    """Wait for the new host and its keys, and until the old host has confirmed the last change."""
    # The keys are the new host's Ceph credentials, which only shared disks need.
    keys_are_ready = facts.has_keys or not facts.shares_disks
    step = move.next_step_while_preparing(replace(facts, has_keys=keys_are_ready))
    source, target = facts.source, facts.target
    is_overdue = facts.preparing_ms > WAIT_TIMEOUT_MS
    if isinstance(step, Abandon):
        # If the new host is offline or oversold, another one may do.
        return GiveUp(step.message, step.reason) if step.reason in (_HOST_AWAY, "no-room") else step
    if source.state in (State.STOPPING, State.STOPPED) and source.is_present:
        return Abandon(CANCELLED, "the instance was stopped", keep=False)
    if step is None:  # a host or the keys are still missing
        if is_overdue and source.is_present and not target.is_present:
            return GiveUp(f"on {target.node_id}: it has not come back within 5 minutes", _HOST_AWAY)
        return None
    # From here on, `step` is `Proceed`.
    if source.state is State.STARTING:  # the state of a running instance until its host has confirmed any new spec
        why = f" ({source.reason})" if source.reason else ""
        problem = f"{source.node_id} has not confirmed the last change within 5 minutes{why}"
        return Abandon("unconfirmed", f"{problem}: try again, or use --no-live", keep=False) if is_overdue else None
    if source.state is State.RUNNING or _is_escaping_full_disk(facts):
        return step
    return Abandon("not-running", "the guest does not run any more", keep=False)


def _is_escaping_full_disk(facts: Facts) -> bool:
    """Return whether the guest is only paused because its host's local disk is full. It can still migrate live."""
    return is_only_paused(facts.source.state, reason=facts.source.reason) and not facts.shares_disks


def _step_while_copying(facts: Facts, reports: Words) -> Step:
    """Follow the hosts' decision: switch if the guest was released, and end the attempt if it was kept."""
    source, target = facts.source, facts.target
    has_received = reports.target.stage == messages.LIVE_MOVE_STAGE_RECEIVED
    if facts.shares_disks and target.state in _GONE:
        return _after_target_deleted(facts)
    if reports.is_released:
        # The instance may have arrived and been deleted since the backup of a restored database. The database relearns
        # that only from the old host's report, and a switch before then would undo the deletion.
        awaits_source = not (source.is_present or source.is_lost)
        return None if reports.is_deleted_there and awaits_source else Switch()
    has_source_reported_loss = source.state is State.LOST and not source.is_declared_lost
    if facts.shares_disks and (source.is_fenced or has_source_reported_loss):
        # The old host may have kept the guest and written on before it failed, so the paused copy must never resume.
        return DropCopy()
    if (step := _after_kept_or_dropped(facts, reports)) is not None:
        return step
    if (source.is_lost or source.state is State.LOST) and not facts.shares_disks:
        return _after_source_lost(facts, reports)
    if reports.is_withdrawn and reports.source_knows and reports.source.stage == messages.LIVE_MOVE_STAGE_UNSPECIFIED:
        # The withdrawal reached the old host before it began to send, so it will never report `KEPT`.
        problem = "the old host had not begun"
        return GiveUp(problem, CANCELLED) if reports.is_refused else Abandon(CANCELLED, problem, keep=False)
    if not reports.is_withdrawn and (withdrawal := _reason_to_withdraw(facts)):
        return withdrawal
    # If the old host goes silent just after the copy, the guest stays paused on the new host.
    return Undecided() if has_received and reports.received_ms > LONG_PAUSE_MS else None


def _after_kept_or_dropped(facts: Facts, reports: Words) -> GiveUp | Abandon | None:
    """Return the step if the old host has kept the guest, or the new one has dropped it. None: neither is certain."""
    source, target = facts.source, facts.target
    # A new host that has lost its record of the migration reports `DROPPED` even for a guest that was released to it.
    # So with shared disks, wait until the old host has decided.
    is_sending = facts.shares_disks and reports.source.stage == messages.LIVE_MOVE_STAGE_SENDING
    if is_sending:
        return None
    for side, status in ((source, reports.source), (target, reports.target)):
        if status.stage in (messages.LIVE_MOVE_STAGE_KEPT, messages.LIVE_MOVE_STAGE_DROPPED):
            message = f"on {side.node_id}: {status.message}"
            # Try another host after a failure such as a broken link, or a refusal by this one. Not so after a cancel.
            ends_migration = reports.is_withdrawn or status.reason in _FINAL_REASONS
            if reports.is_refused or not ends_migration:
                return GiveUp(message, status.reason)
            return Abandon(status.reason, message, keep=False)
    return None


def _after_source_lost(facts: Facts, reports: Words) -> Step:
    """The old host is lost with its local disks. The guest survives only if the new host has received all of it."""
    source, target = facts.source, facts.target
    if reports.target.stage == messages.LIVE_MOVE_STAGE_RECEIVED:
        return Switch()
    # The new host may have the only copy, and not have said so yet. So end only once it is lost, or has failed.
    has_stopped_receiving = target.is_present and reports.target.stage != messages.LIVE_MOVE_STAGE_RECEIVING
    if target.is_lost or has_stopped_receiving:
        return Abandon("lost", f"the old host {source.node_id} is lost", keep=True)
    return None


def _after_target_deleted(facts: Facts) -> Step:
    """Return the step after the new host's allocation was deleted, as by `DropCopy`.

    The new host may have taken the guest without reporting it yet, so a failover must wait for its report.
    """
    source, target = facts.source, facts.target
    is_deletion_unconfirmed = target.state is State.DELETING or target.is_declared_lost
    if is_deletion_unconfirmed and not target.is_fenced:
        return None
    if source.is_fenced:
        return move.abandon_for_fenced_host(source)
    return Abandon("lost", f"the old host {source.node_id} has lost the guest", keep=False)


def _after_giving_up(facts: Facts) -> Step:
    """After `GiveUp`, start over once the new host is freed. Abandon if another host would not help."""
    if facts.source.is_lost:
        return Abandon("lost", f"the old host {facts.source.node_id} is lost", keep=False)
    is_target_freed = facts.target.state in (None, State.DELETED)
    withdrawal = _reason_to_withdraw(facts)
    # Trouble with the host that was given up does not end the migration, unless that host is offline and so cannot
    # confirm that it has deleted its copy.
    if withdrawal:
        concerns_only_target = withdrawal.is_refusal or (is_target_freed and withdrawal.reason == _HOST_AWAY)
        if not concerns_only_target:
            return Abandon(withdrawal.reason, withdrawal.message, keep=False)
    # `STARTING`: the old host has yet to confirm the spec that ends this attempt.
    return StartOver() if is_target_freed and facts.source.state is not State.STARTING else None


def _reason_to_withdraw(facts: Facts) -> Withdraw | None:
    """Return the first reason to ask the old host to keep the guest. None: the migration may go on."""
    source, target = facts.source, facts.target
    if facts.cancelled_by:
        return Withdraw(CANCELLED, f"{facts.cancelled_by} has cancelled the migration")
    if facts.verdict is not None:
        return Withdraw(facts.verdict.reason, facts.verdict.message)
    if source.state in (State.STOPPING, State.STOPPED):
        return Withdraw(CANCELLED, "the instance was stopped")
    if source.state is State.FAILED and not _is_escaping_full_disk(facts):
        return Withdraw(source.reason, f"on {source.node_id}: {source.message}")
    if target.is_lost or target.away_ms > _TARGET_AWAY_MS_MAX:
        return Withdraw(_HOST_AWAY, f"the new host {target.node_id} went offline")
    if target.is_oversold and target.is_present:
        refusal = move.roll_back_for_oversold_target(target)
        return Withdraw(refusal.reason, refusal.message, is_refusal=True)
    if target.state is State.FAILED:
        return Withdraw(target.reason, f"on {target.node_id}: {target.message}", is_refusal=True)
    return None


def _step_while_starting(facts: Facts, reports: Words) -> Step:
    """After the switch, clean up once the new host has confirmed the guest. There is no way back to the old host."""
    target = facts.target
    if target.is_fenced:
        return move.abandon_for_fenced_host(target)
    is_guest_paused = is_paused(target.state, reason=target.reason)  # by a full disk, for example
    has_arrived = is_guest_paused or target.state in (State.RUNNING, State.OFF, State.STOPPED)
    if has_arrived and target.is_present:
        return LeaveOld() if reports.is_overruled else Clean()
    if reports.target.stage == messages.LIVE_MOVE_STAGE_DROPPED and not facts.shares_disks:
        # Happens only after a switch without the old host's release: that host was alive after all, and its
        # message reached the new host before the control plane's.
        problem = f"{facts.source.node_id} was declared lost, but has kept the guest"
        return Abandon("lost", f"{problem}; its disks are kept as another instance: start that one", keep=True)
    # The guest has not arrived. Wait, unless the new host has lost it or an operator cancels; then keep any old disks.
    keep = not facts.shares_disks
    if keep:
        fate_of_disks = (
            f"the disks on {facts.source.node_id} are kept as another instance, which can be backed up but not started"
        )
    else:
        fate_of_disks = "its disks are safe in their pool"
    if target.state is State.LOST and (target.is_present or target.is_lost):
        return Abandon("lost", f"the new host {target.node_id} has lost the guest; {fate_of_disks}", keep=keep)
    if facts.cancelled_by and (target.state is State.FAILED or not target.is_present):
        return Abandon(
            CANCELLED, f"the guest belongs to {target.node_id}, which does not run it; {fate_of_disks}", keep=keep
        )
    return None
