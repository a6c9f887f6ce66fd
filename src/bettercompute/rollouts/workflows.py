"""The workflow of one node in a rollout: decide its next step from its command's result or its report.

`next_step` is a pure function of the current state. The controller carries out what it returns, in the transaction that
stores the new state, so that a crash leaves no step half done.

A node's *spec* is its desired configuration. It consists of *sections*, such as `host`, and the node reports for each
whether it has *converged*, that is, been applied. The `host` section also reports on each of its fields, the *units*,
such as `host.huge_pages`. A command is *held* if it was created in advance so that approvers could sign it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from types import MappingProxyType
from typing import Final, TypeAlias

from bettercompute.delivery.commands import IN_FLIGHT, CommandState
from bettercompute.delivery.spec_parts import UNITS, section_of
from bettercompute.protocol import messages

SENT_WITHIN_MS: Final = 60_000
"""How long a command may wait to be sent. Only connected nodes start, so a longer wait means a disconnect."""
ANSWER_GRACE_MS: Final = 30 * 60_000
"""How long after a command's timeout its result may still come. Large machines take 20 minutes to boot."""
ATTEMPTS_MIN: Final = 3
"""A connected node gets at least this many attempts to accept its command, even after the rollout's deadline."""
CONVERGE_MS: Final = 15 * 60_000
"""How long a node may take to apply a section of its spec."""


class WorkflowState(StrEnum):
    """The state of the work on one node."""

    WAITING = "waiting"
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"
    SKIPPED = "skipped"
    """There was nothing to do."""


ENDED: Final = frozenset(WorkflowState) - {WorkflowState.WAITING, WorkflowState.RUNNING}


class WorkflowType(StrEnum):
    """What is done on each node, or with each machine."""

    COMMAND = "command"
    DRAIN = "drain"
    """A command, before which a host's guests are migrated away. An older worker cannot drain, and ignores it."""
    SPEC = "spec"
    FOLLOW = "follow"
    """A spec, also for the nodes that match later."""
    UPGRADE = "upgrade"
    INSPECT = "inspect"
    DEPLOY = "deploy"
    WIPE = "wipe"
    CHECK = "check"


ON_MACHINES: Final = frozenset({WorkflowType.INSPECT, WorkflowType.DEPLOY, WorkflowType.WIPE, WorkflowType.CHECK})
"""Their subjects are machines. They have several steps, so their rules are not in `RULES` but in `metal.steps`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandSnapshot:
    """The current state of the node's command."""

    state: CommandState
    reason: str = ""
    message: str = ""
    held: bool = False
    """The command was created up front and signed by approvers, so it cannot be replaced."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SectionSnapshot:
    """The node's report on the section that was published for it."""

    converged: bool = False
    failed: bool = False
    unchanged: bool = False
    """The node's spec already had this content before the rollout."""
    reason: str = ""
    message: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkflowSnapshot:
    """The current state of a running workflow."""

    now_ms: int
    started_at_ms: int
    timeout_ms: int
    """How long its command may run."""
    last_attempt: bool = False
    """This is the last attempt: if the node does not accept the command, the workflow fails."""
    command: CommandSnapshot | None = None
    section: SectionSnapshot | None = None
    superseded_by: str = ""
    """Describes the newer change that has superseded this work. Empty: there is none."""


@dataclass(frozen=True, slots=True)
class Wait:
    """Nothing has changed."""


@dataclass(frozen=True, slots=True)
class Requeue:
    """The node disconnected before anything ran: requeue it. A pre-approved command is held back for the retry."""


@dataclass(frozen=True, slots=True)
class EndWorkflow:
    """The work on the node is over."""

    state: WorkflowState
    reason: str = ""
    message: str = ""
    cancel: bool = False
    """Cancel the command, so that the node does not begin it when it returns."""


Step: TypeAlias = Wait | Requeue | EndWorkflow


@dataclass(frozen=True, slots=True, kw_only=True)
class Rules:
    """The pure half of a type of workflow. The other half is its file in `services/workflow_types`."""

    next_step: Callable[[WorkflowSnapshot], Step]
    reads_report: bool = False
    """Its result is in the node's status report. Otherwise it is that of its command."""
    installs_release: bool = False
    """It needs the node's architecture, and may start in a session that is good only for an upgrade."""


# The reason that a node gives if the command arrived too late to start.
TOO_LATE: Final = "rejected-expired"
# The reasons that a node gives if an operator has blocked its upgrade, or it cannot upgrade itself.
NOT_UPGRADED: Final = frozenset({"pinned", "unsupported", "rejected-unsupported"})
# The reason for skipping a node that already has the change. Only this reason lets a skipped canary count as a good
# one.
UNCHANGED: Final = "unchanged"
SPEC_UNCHANGED: Final = "the node's spec already had this change"
# The reasons for skipping a node for which a newer change replaces this one, or that an operator has taken out.
SUPERSEDED: Final = "superseded"
EXCLUDED: Final = "excluded"
# The reason for skipping a node that has lost a label that the rollout's token is limited to.
OUT_OF_SCOPE: Final = "out-of-scope"

_NOT_CONVERGING: Final = frozenset({messages.SECTION_CONVERGENCE_FAILED, messages.SECTION_CONVERGENCE_UNSUPPORTED})


def section_snapshot(report: messages.StatusReport, sections: Sequence[str], *, generation: int) -> SectionSnapshot:
    """Return a node's status for these sections, as of the generation published for it or a later one."""
    # Match by field number: a daemon does not know the name of a section that it does not support.
    by_field_number = {state.field_number: state for state in report.sections if state.generation >= generation}
    states = [_state_of_part(part, by_field_number.get(_field_number_of(part))) for part in sections]
    for state in states:
        if state is not None and state.convergence in _NOT_CONVERGING:
            # For an unsupported section, the node's `reason` is only a number.
            is_unsupported = state.convergence == messages.SECTION_CONVERGENCE_UNSUPPORTED
            reason = "unsupported" if is_unsupported else state.reason
            return SectionSnapshot(failed=True, reason=reason, message=state.message)
    return SectionSnapshot(
        converged=all(
            state is not None and state.convergence == messages.SECTION_CONVERGENCE_CONVERGED for state in states
        )
    )


def _field_number_of(part: str) -> int:
    """Return the `NodeSpec` field number of a section, or of the section that a unit belongs to."""
    number: int = messages.NodeSpec.DESCRIPTOR.fields_by_name[section_of(part)].number
    return number


def _state_of_part(part: str, state: messages.SectionState | None) -> messages.SectionState | None:
    """Return the state of `part`: for a unit, without the failures of the other units in its section."""
    if state is not None and state.units and part in UNITS:
        # The report lists only the units that have not converged.
        converged = messages.UnitState(convergence=messages.SECTION_CONVERGENCE_CONVERGED)
        unit = next((unit for unit in state.units if unit.unit == part), converged)
        return messages.SectionState(convergence=unit.convergence, reason=unit.reason, message=unit.message)
    # An older daemon reports no units. It reserves huge pages before it reports, and its message names a failure
    # of huge pages first. So if the message begins with another unit, the huge pages have converged.
    if part == "host.huge_pages" and state is not None and state.message.startswith(("telemetry: ", "k8s_join: ")):
        return messages.SectionState(convergence=messages.SECTION_CONVERGENCE_CONVERGED)
    return state


def overdue_after_ms(*, timeout_ms: int, held: bool) -> int:
    """Return how long a command may stay unfinished before the controller checks it.

    A pre-approved (`held`) command does not expire with its turn, so the controller checks early whether it was sent.
    """
    return SENT_WITHIN_MS if held else SENT_WITHIN_MS + timeout_ms + ANSWER_GRACE_MS


def next_step(workflow_type: WorkflowType, status: WorkflowSnapshot) -> Step:
    """Return what follows for a running workflow."""
    rules = RULES[workflow_type]
    step = rules.next_step(status)
    if status.superseded_by and _proves_nothing(rules, step):
        return EndWorkflow(WorkflowState.SKIPPED, SUPERSEDED, status.superseded_by)
    return step


def _proves_nothing(rules: Rules, step: Step) -> bool:
    """Return whether superseded work has ended without a result of its own. A real failure still counts."""
    if not isinstance(step, EndWorkflow):
        # Running work is waited for, but work that never started gets no further attempt.
        return isinstance(step, Requeue)
    # The node's report may be about the newer value, so it does not prove that this rollout's value was applied.
    return step.reason == "cancelled" or (rules.reads_report and step.state != WorkflowState.FAILED)


def _after_command(status: WorkflowSnapshot) -> Step:
    """Decide a workflow by the state of its command."""
    command = status.command
    if command is None:
        return EndWorkflow(WorkflowState.FAILED, "command-gone", "its command no longer exists")
    if command.state is CommandState.SUCCEEDED:
        return EndWorkflow(WorkflowState.SUCCEEDED)
    never_started = command.state is CommandState.EXPIRED or command.reason == TOO_LATE
    if never_started and not command.held:
        return _after_missed_turn(status, cancel=False)
    # A pre-approved command cannot be replaced by a new one, so its turn is missed if it is not sent in time.
    if command.state is CommandState.PENDING and command.held:
        if status.now_ms < status.started_at_ms + SENT_WITHIN_MS:
            return Wait()
        return _after_missed_turn(status, cancel=True)
    if command.state in IN_FLIGHT or command.state is CommandState.PENDING:
        return _wait_for_result(status)
    if command.state is CommandState.CANCELLED:
        return EndWorkflow(WorkflowState.FAILED, "cancelled", command.message)
    return EndWorkflow(WorkflowState.FAILED, command.reason or command.state.name.lower(), command.message)


def _after_missed_turn(status: WorkflowSnapshot, *, cancel: bool) -> Step:
    if not status.last_attempt:
        return Requeue()
    return EndWorkflow(WorkflowState.FAILED, "not-taken", "the node did not accept the command in any attempt", cancel)


def _wait_for_result(status: WorkflowSnapshot) -> Step:
    if status.now_ms < status.started_at_ms + overdue_after_ms(timeout_ms=status.timeout_ms, held=False):
        return Wait()
    return EndWorkflow(
        WorkflowState.FAILED, "no-answer", "the node has not answered for 30 minutes after the timeout", cancel=True
    )


def _after_upgrade(status: WorkflowSnapshot) -> Step:
    step = _after_command(status)
    if isinstance(step, EndWorkflow) and step.reason in NOT_UPGRADED:
        return EndWorkflow(WorkflowState.SKIPPED, step.reason, step.message)
    return step


def _after_section(status: WorkflowSnapshot) -> Step:
    section = status.section or SectionSnapshot()
    if section.converged and section.unchanged:
        return EndWorkflow(WorkflowState.SKIPPED, UNCHANGED, SPEC_UNCHANGED)
    if section.converged:
        return EndWorkflow(WorkflowState.SUCCEEDED)
    if section.failed:
        return EndWorkflow(WorkflowState.FAILED, section.reason or "failed", section.message)
    if status.now_ms < status.started_at_ms + CONVERGE_MS:
        return Wait()
    return EndWorkflow(WorkflowState.FAILED, "no-answer", "the node has not applied the section within 15 minutes")


RULES: Final[Mapping[str, Rules]] = MappingProxyType(
    {
        WorkflowType.COMMAND: Rules(next_step=_after_command),
        WorkflowType.DRAIN: Rules(next_step=_after_command),
        WorkflowType.SPEC: Rules(next_step=_after_section, reads_report=True),
        WorkflowType.FOLLOW: Rules(next_step=_after_section, reads_report=True),
        WorkflowType.UPGRADE: Rules(next_step=_after_upgrade, installs_release=True),
    }
)
READS_REPORT: Final = tuple(name for name, rules in RULES.items() if rules.reads_report)
INSTALLS_RELEASE: Final = tuple(name for name, rules in RULES.items() if rules.installs_release)
