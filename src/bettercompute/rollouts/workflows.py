"""The work on one node of a rollout: what follows from how its command ended, or from what the node reports.

`next_step` is a pure function of what is true now. The controller carries out what it returns, in the transaction that
stores the new state, so that a crash leaves no step half done.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from types import MappingProxyType
from typing import Final, TypeAlias

from bettercompute.delivery.commands import IN_FLIGHT, CommandState

SENT_WITHIN_MS: Final = 60_000
"""How long a command may wait to be sent. The node was connected when it was asked, so it has gone away since."""
ANSWER_GRACE_MS: Final = 30 * 60_000
"""How long after its timeout an answer may still come. Large machines take 20 minutes to boot."""
TURNS_MIN: Final = 3
"""So many turns a connected node gets to take its command, also after the rollout's deadline."""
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
    """What is done on each node."""

    COMMAND = "command"
    SPEC = "spec"
    UPGRADE = "upgrade"


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandSeen:
    """The node's command as it stands."""

    state: CommandState
    reason: str = ""
    message: str = ""
    held: bool = False
    """It was made for the whole rollout, because approvers signed it. No other can take its place."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SectionSeen:
    """The node's report on the section that was published for it."""

    converged: bool = False
    failed: bool = False
    unchanged: bool = False
    """The node's spec had the section before."""
    reason: str = ""
    message: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Seen:
    """What is true of a running workflow now."""

    now_ms: int
    started_at_ms: int
    timeout_ms: int
    """How long its command may run."""
    last_turn: bool = False
    """If the node does not take this command either, it has failed."""
    command: CommandSeen | None = None
    section: SectionSeen | None = None


@dataclass(frozen=True, slots=True)
class Wait:
    """Nothing has changed."""


@dataclass(frozen=True, slots=True)
class PutBack:
    """The node went away before anything ran: its turn comes again. A held command is held again."""


@dataclass(frozen=True, slots=True)
class End:
    """The work on the node is over."""

    state: WorkflowState
    reason: str = ""
    message: str = ""
    cancel: bool = False
    """Cancel the command, so that the node does not begin it when it returns."""


Step: TypeAlias = Wait | PutBack | End

# What a node answers that got the command too late to begin it.
TOO_LATE: Final = "rejected-expired"
# What a node answers that a person has kept from upgrading, or that cannot upgrade itself.
NOT_UPGRADED: Final = frozenset({"pinned", "unsupported", "rejected-unsupported"})
# Why a node is skipped that had the change already. Only this reason lets a skipped canary count as a good one.
UNCHANGED: Final = "unchanged"


def silent_ms(*, timeout_ms: int, held: bool) -> int:
    """Return after how long a command that has not ended asks for a step."""
    return SENT_WITHIN_MS if held else SENT_WITHIN_MS + timeout_ms + ANSWER_GRACE_MS


def next_step(workflow_type: WorkflowType, seen: Seen) -> Step:
    """Return what follows for a running workflow."""
    return _STEPS[workflow_type](seen)


def _after_command(seen: Seen) -> Step:
    command = seen.command
    if command is None:
        return End(WorkflowState.FAILED, "command-gone", "its command is not on record any more")
    if command.state is CommandState.SUCCEEDED:
        return End(WorkflowState.SUCCEEDED)
    # A command expires before a node has taken it. One that was sent and came too late was not begun either.
    if (command.state is CommandState.EXPIRED or command.reason == TOO_LATE) and not command.held:
        if seen.last_turn:
            return End(WorkflowState.FAILED, "not-taken", "the node did not take the command in any of its turns")
        return PutBack()
    if command.state is CommandState.PENDING and command.held:
        return PutBack() if seen.now_ms >= seen.started_at_ms + SENT_WITHIN_MS else Wait()
    if command.state in IN_FLIGHT or command.state is CommandState.PENDING:
        return _after_silence(seen)
    if command.state is CommandState.CANCELLED:
        return End(WorkflowState.FAILED, "cancelled", command.message)
    return End(WorkflowState.FAILED, command.reason or command.state.name.lower(), command.message)


def _after_silence(seen: Seen) -> Step:
    if seen.now_ms < seen.started_at_ms + silent_ms(timeout_ms=seen.timeout_ms, held=False):
        return Wait()
    return End(
        WorkflowState.FAILED, "no-answer", "the node has not answered for 30 minutes after the timeout", cancel=True
    )


def _after_upgrade(seen: Seen) -> Step:
    step = _after_command(seen)
    if isinstance(step, End) and step.reason in NOT_UPGRADED:
        return End(WorkflowState.SKIPPED, step.reason, step.message)
    return step


def _after_section(seen: Seen) -> Step:
    section = seen.section or SectionSeen()
    if section.converged and section.unchanged:
        return End(WorkflowState.SKIPPED, UNCHANGED, "the node's spec was like this already")
    if section.converged:
        return End(WorkflowState.SUCCEEDED)
    if section.failed:
        return End(WorkflowState.FAILED, section.reason or "failed", section.message)
    if seen.now_ms < seen.started_at_ms + CONVERGE_MS:
        return Wait()
    return End(WorkflowState.FAILED, "no-answer", "the node has not applied the section within 15 minutes")


_STEPS: Mapping[WorkflowType, Callable[[Seen], Step]] = MappingProxyType(
    {
        WorkflowType.COMMAND: _after_command,
        WorkflowType.SPEC: _after_section,
        WorkflowType.UPGRADE: _after_upgrade,
    }
)
