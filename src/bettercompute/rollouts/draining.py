"""A node's turn in a rollout that drains it first. `next_step` is pure. See docs/vms/patching-hosts.md.

A rollout runs a command on many nodes, a limited number at a time: each node takes one *slot* for its *turn*. In this
kind of turn the host is disabled, its guests are migrated away, the command runs, and the host must then prove that it
can run guests again.

The node holds its slot from its first migration until it accepts guests again, so the rollout's limit also bounds
the capacity that is out of service.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final, TypeAlias

from bettercompute.protocol.kinds import OUTPUT_KIND
from bettercompute.rollouts.workflows import EndWorkflow, WorkflowState

__all__ = ["Drain", "Facts", "Hold", "Phase", "Send", "Step", "Stuck", "next_step"]

# How long a drain may be stuck before it fails. Some obstacles pass: a guest is `starting` for a moment after a
# migration, and a newly connected host has not reported its capacity yet.
_STUCK_MS: Final = 30_000
# The longer limit if the obstacle is memory: guests that have just arrived on an overcommitted host count with all
# their memory for 10 minutes.
_SETTLING_MS: Final = 12 * 60_000
# How long a node has after its command to prove that it can run guests.
_RETURN_MS: Final = 15 * 60_000
# Its first check gets this long even beyond that, because the controller may have been down and have sent it late.
_FIRST_CHECK_MS: Final = 5 * 60_000
# After the deadline, a node may still be absent for this long, because sessions also end for ordinary reasons.
_RECONNECT_MS: Final = 60_000
# Long enough for `shutdown -r +1` to take a node offline, and for the control plane to notice.
_UNSEEN_REBOOT_MS: Final = 4 * 60_000
HOST_HAS_TURN: Final = "it shares its machine with a host that has its own turn in this rollout"
HOST_IS_EXCLUDED: Final = "it shares its machine with a host that was excluded from this rollout"


class Phase(StrEnum):
    """How far a node's turn is."""

    DRAINING = "draining"
    COMMAND = "command"
    RETURNING = "returning"
    """Its command has succeeded, and it has yet to prove that it can run guests."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """The observed state of a node that is `DRAINING` or `RETURNING`."""

    phase: Phase
    waited_ms: int
    """For how long it has been stuck, absent, or returning."""
    cancelled: str = ""
    """Why the rollout was cancelled. Empty: it was not."""
    held: str = ""
    """Why the rollout may not start anything now. Empty: it may."""
    is_overdue: bool = False
    """The rollout waits no longer for offline nodes."""
    is_present: bool = True
    """It is connected and, if it is a host, has reported in this session."""
    offline_ms: int = 0
    """For how long it has been offline."""
    is_enabled: bool = False
    """The host accepts new guests."""
    unfit: str = ""
    """The requirements for guests that are missing now, and were not before its turn."""
    customers: str = ""
    """The customers that depend on it and cannot be migrated."""
    guests: int = 0
    is_moving: bool = False
    """A migration from or to it is running, or can begin."""
    obstacle: str = ""
    """Why its first guest cannot be migrated."""
    has_company: bool = False
    """Other nodes of the rollout are disabled too."""
    others_progress: bool = False
    """One of the rollout's other disabled nodes is going to offer capacity again."""
    awaits_memory: bool = False
    """The obstacle is memory that may only be reserved for guests which have just arrived."""
    reboot_wait_ms: int = 0
    """How long to wait for a reboot that its command may have scheduled. The node has that much longer to return."""
    unproven: str = ""
    """Why no check since the command has proved that the node can run guests. Empty: proved, or not needed."""
    shares_machine: bool = False
    """It is no host, but runs on the machine of one that was excluded, has customers or may get some."""
    host_has_turn: bool = False
    """The rollout covers that host too."""
    host_is_excluded: bool = False
    """An operator has taken that host out of the rollout."""
    is_lost: bool = False
    """An operator has declared the host lost."""
    must_give_way: bool = False
    """Only this turn keeps the host out of service, and a failover needs it, or `customers` do during a hold."""
    first_check_age_ms: int | None = None
    """How long its first check has been under way. None: it has none, or that has ended."""
    migrations_held: str = ""
    """Why no migration may begin although the rollout runs, such as a pause of snapshots. Empty: one may."""
    needs_retry: bool = False
    """Its drain has halted, or a guest's migration has failed. Free capacity would not help."""
    failed_on_target: str = ""
    """The message of an enabled host that has got the rollout's VMs, and then `ArrivalsFail`. Empty: there is none."""


@dataclass(frozen=True, slots=True)
class Drain:
    """Migrate the node's guests away."""

    message: str


@dataclass(frozen=True, slots=True)
class Stuck:
    """Keep draining, but count this time toward the limit for a drain in which no guest can be migrated."""

    message: str


@dataclass(frozen=True, slots=True)
class Hold:
    """Start no further migration."""

    message: str


@dataclass(frozen=True, slots=True)
class Send:
    """Send the command."""


@dataclass(frozen=True, slots=True)
class Release:
    """Enable the host again, and let it wait for another turn."""


Step: TypeAlias = Drain | Stuck | Hold | Send | Release | EndWorkflow


def next_step(facts: Facts) -> Step:
    """Return the next step of a node's turn."""
    if facts.phase is Phase.RETURNING:
        return _next_step_after_command(facts)
    # The node is draining. `cancelled`, `held` and `customers` are sentences, and empty if they do not apply.
    if facts.cancelled:
        return EndWorkflow(WorkflowState.CANCELLED, "cancelled", facts.cancelled, cancel=True)
    if facts.is_enabled:
        return _failed("enabled", "somebody has enabled the host while it was drained")
    if facts.is_lost and not facts.is_present:
        return _failed("away", "the host was declared lost before its command")
    if facts.must_give_way and facts.is_present:
        return Release()
    if facts.held:
        return Hold(f"the host is disabled, and {facts.held}")
    if not facts.is_present:
        absent_ms = max(facts.offline_ms, facts.waited_ms)  # a connected host that does not report is absent too
        if facts.is_overdue and absent_ms >= _RECONNECT_MS:
            return _failed("away", "the node was still unavailable at the rollout's deadline")
        return Hold("the node is offline, or has not reported its guests")
    if facts.shares_machine:
        return _leave_to_host(facts)
    if facts.customers:
        return _failed("in-use", f"{facts.customers}, which cannot be migrated: run the command without --drain")
    return _next_step_of_drain(facts)


def gateway_needed_ms(step: Step, facts: Facts) -> int:
    """Return how long a gateway must have been up before this step may blame a node for its delay. 0: it blames none.

    During an outage of the control plane, no node can connect, report or run a check.
    """
    if not isinstance(step, EndWorkflow) or facts.is_lost:
        return 0
    return {"unfit": _RETURN_MS, "away": _RECONNECT_MS}.get(step.reason, 0)


def reboot_wait_ms(kind: str, *, watch_ms: int) -> int:
    """Return how long after a command of this kind to wait for a reboot that has not happened yet.

    A check sees only the reboots that logind has scheduled. A script can also leave one to `at`, a timer or a process.
    """
    return watch_ms if _runs_program(kind) else 0


def scheduled_reboot_wait_ms(*, due_in_ms: int) -> int:
    """Return how long to wait for a scheduled reboot. A node is still connected at the time for which that is due."""
    return due_in_ms + _UNSEEN_REBOOT_MS


def back_from_reboot_ms(*, due_ms: int) -> int:
    """Return by when a node must be usable again after a reboot that is due at this time."""
    return due_ms + _RETURN_MS


def may_reboot_after_failure(kind: str, *, watch_ms: int, reason: str) -> bool:
    """Return whether a command that has failed for this reason may have scheduled a reboot before it ended."""
    if kind == "node.reboot":  # the request was made, and the shutdown may only be slow
        return watch_ms > 0 and reason == "timeout"
    never_began = reason in {"not-taken", "expired"} or reason.startswith("rejected-")
    return reboot_wait_ms(kind, watch_ms=watch_ms) > 0 and not never_began


def out_of_service_ms(kind: str, *, timeout_ms: int, watch_ms: int) -> int:
    """Return how long a node may be unusable once it gets a command. The timeout does not cover a reboot."""
    return timeout_ms + reboot_wait_ms(kind, watch_ms=watch_ms) + _RETURN_MS


def may_still_reboot(kind: str, *, waited_ms: int) -> bool:
    """Return whether a node that cannot be asked may still begin a reboot that a command of this kind has scheduled."""
    return _runs_program(kind) and waited_ms < _UNSEEN_REBOOT_MS


def fail_for_booking(ended: EndWorkflow, warning: str) -> EndWorkflow:
    """Return the end of a turn whose script has scheduled a reboot that hits a booking. A failure keeps its reason."""
    if ended.state is WorkflowState.FAILED:
        return replace(ended, message=f"{ended.message}; {warning}")
    return EndWorkflow(WorkflowState.FAILED, "in-use", warning)


def may_reboot_node(kind: str) -> bool:
    """Return whether a command of this kind can reboot its node."""
    return kind == "node.reboot" or (_runs_program(kind) and kind != OUTPUT_KIND)


def _runs_program(kind: str) -> bool:
    return kind.startswith(("script.", "driver.invoke"))


def _leave_to_host(facts: Facts) -> EndWorkflow:
    """End the turn of a node on a host's machine. Name no host, because restricted tokens can read the message."""
    if facts.host_has_turn:
        message = HOST_IS_EXCLUDED if facts.host_is_excluded else HOST_HAS_TURN
        return EndWorkflow(WorkflowState.SKIPPED, "in-use", message, cancel=True)
    return _failed(
        "in-use",
        "it shares its machine with a host that is occupied or in service: run the command on that host, "
        "or first empty the host with `better-compute capacity drain`",
    )


def _next_step_of_drain(facts: Facts) -> Step:
    if facts.failed_on_target:
        return _failed("not-drained", f"{facts.failed_on_target}; to continue, resume the rollout with --retry-failed")
    if facts.is_moving:
        if facts.migrations_held:
            return Drain(f"no further migration begins: {facts.migrations_held}")
        return Drain(f"its guests are migrating away: {facts.guests} left")
    if not facts.guests:
        return Send()
    # Guests are left, and none of them can be migrated now.
    if facts.others_progress and not facts.needs_retry:
        return Drain(f"it waits for the rollout's other hosts: {facts.obstacle}")
    stuck_limit_ms = _SETTLING_MS if facts.awaits_memory else _STUCK_MS
    if facts.waited_ms < stuck_limit_ms:
        return Stuck(facts.obstacle)
    other_hosts_hint = (
        "the rollout has disabled other hosts too, which `rollouts cancel` and --max-concurrency 1 avoid; "
    )
    may_lack_their_capacity = facts.has_company and not facts.needs_retry
    return _failed("not-drained", (other_hosts_hint if may_lack_their_capacity else "") + facts.obstacle)


def _next_step_after_command(facts: Facts) -> Step:
    problem = (facts.unfit or facts.unproven) if facts.is_present else "it is offline, or has not reported its capacity"
    if not problem:
        return EndWorkflow(WorkflowState.SUCCEEDED)
    is_check_due_soon = facts.first_check_age_ms is not None and facts.first_check_age_ms < _FIRST_CHECK_MS
    if is_check_due_soon or facts.waited_ms < facts.reboot_wait_ms + _RETURN_MS:
        return Hold(f"the command has succeeded, but {problem}")
    return EndWorkflow(WorkflowState.FAILED, "unfit", f"the command has succeeded, but {problem}")


def _failed(reason: str, message: str) -> EndWorkflow:
    """Fail the turn and cancel its command, so that the node does not begin it later."""
    return EndWorkflow(WorkflowState.FAILED, reason, message, cancel=True)
