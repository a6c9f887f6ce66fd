"""What follows from how a node's command ended."""

import pytest

from bettercompute.delivery.commands import CommandState
from bettercompute.rollouts.workflows import (
    ANSWER_GRACE_MS,
    CONVERGE_MS,
    SENT_WITHIN_MS,
    CommandSnapshot,
    EndWorkflow,
    Requeue,
    SectionSnapshot,
    Wait,
    WorkflowSnapshot,
    WorkflowState,
    WorkflowType,
    next_step,
)

START_MS = 1_000_000


def after(state, *, later_ms=0, kind=WorkflowType.COMMAND, timeout_ms=60_000, **command):
    seen = WorkflowSnapshot(
        now_ms=START_MS + later_ms,
        started_at_ms=START_MS,
        timeout_ms=timeout_ms,
        command=CommandSnapshot(state=state, **command),
    )
    return next_step(kind, seen)


@pytest.mark.parametrize("state", [CommandState.PENDING, CommandState.DISPATCHED, CommandState.RUNNING])
def test_a_command_without_an_answer_is_cancelled_half_an_hour_after_its_timeout(state):
    last_ms = SENT_WITHIN_MS + 60_000 + ANSWER_GRACE_MS
    assert after(state, later_ms=last_ms - 1) == Wait()
    step = after(state, later_ms=last_ms)
    assert (step.state, step.reason, step.cancel) == (WorkflowState.FAILED, "no-answer", True)


def test_a_node_that_went_away_before_anything_ran_gets_another_turn():
    assert after(CommandState.EXPIRED) == Requeue()
    assert after(CommandState.FAILED, reason="rejected-expired") == Requeue()
    assert after(CommandState.PENDING, held=True) == Wait()
    assert after(CommandState.PENDING, held=True, later_ms=SENT_WITHIN_MS) == Requeue()


def test_what_approvers_signed_is_not_asked_again_after_its_deadline():
    assert after(CommandState.EXPIRED, held=True).state is WorkflowState.FAILED


def test_ends_keep_their_reason():
    assert after(CommandState.SUCCEEDED) == EndWorkflow(WorkflowState.SUCCEEDED)
    assert after(CommandState.CANCELLED, message="by anna").reason == "cancelled"
    assert after(CommandState.FAILED, reason="exit-code", message="3") == EndWorkflow(
        WorkflowState.FAILED, "exit-code", "3"
    )


def test_nodes_that_must_not_upgrade_are_skipped():
    for reason in ("pinned", "unsupported"):
        upgrade = after(CommandState.FAILED, kind=WorkflowType.UPGRADE, reason=reason)
        assert upgrade.state is WorkflowState.SKIPPED
        assert after(CommandState.FAILED, reason=reason).state is WorkflowState.FAILED
    assert after(CommandState.FAILED, kind=WorkflowType.UPGRADE, reason="rolled-back").state is WorkflowState.FAILED


@pytest.mark.parametrize(
    ("section", "later_ms", "step"),
    [
        (None, CONVERGE_MS - 1, Wait()),
        (SectionSnapshot(converged=True), 0, EndWorkflow(WorkflowState.SUCCEEDED)),
        (
            SectionSnapshot(failed=True, reason="no-room", message="m"),
            0,
            EndWorkflow(WorkflowState.FAILED, "no-room", "m"),
        ),
    ],
)
def test_a_section_ends_by_the_nodes_report(section, later_ms, step):
    seen = WorkflowSnapshot(now_ms=START_MS + later_ms, started_at_ms=START_MS, timeout_ms=0, section=section)
    assert next_step(WorkflowType.SPEC, seen) == step


def test_a_section_has_a_deadline():
    seen = WorkflowSnapshot(now_ms=START_MS + CONVERGE_MS, started_at_ms=START_MS, timeout_ms=0)
    assert next_step(WorkflowType.SPEC, seen).reason == "no-answer"


def test_an_approved_command_that_misses_its_last_turn_is_cancelled():
    command = CommandSnapshot(state=CommandState.PENDING, held=True)
    seen = WorkflowSnapshot(now_ms=SENT_WITHIN_MS, started_at_ms=0, timeout_ms=1, last_attempt=True, command=command)
    step = next_step(WorkflowType.COMMAND, seen)
    assert (step.reason, step.cancel) == ("not-taken", True)
