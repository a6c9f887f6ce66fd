"""What the checker excuses, and nothing more than that."""

from __future__ import annotations

import pytest

from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason
from bettercompute.testing.sim.interceptors import FrameRules
from bettercompute.testing.sim.invariants import Violations
from bettercompute.testing.sim.ledger import Ledger

START_MS = 1_000_000


@pytest.mark.parametrize(
    ("stepped_by_ms", "heard_after_ms", "reason", "excused"),
    [
        pytest.param(177_000, 0, Reason.CERTIFICATE_EXPIRED, 1, id="a clock that was ahead and was put back"),
        pytest.param(0, 0, Reason.CERTIFICATE_EXPIRED, 0, id="a clock that was right"),
        pytest.param(0, 2_000, Reason.CERTIFICATE_EXPIRED, 0, id="a Welcome that was heard late"),
        pytest.param(-177_000, 0, Reason.CERTIFICATE_EXPIRED, 0, id="a clock that was behind"),
        pytest.param(177_000, 0, Reason.HEARTBEAT_TIMEOUT, 0, id="another reason"),
    ],
)
def test_a_certificate_may_end_by_the_clock_that_its_session_began_with(
    stepped_by_ms: int, heard_after_ms: int, reason: str, excused: int
) -> None:
    monotonic_ms = 0
    ledger = Ledger()
    ledger.rows["node_sessions"]["n",] = {"session_epoch": 1}
    rules = FrameRules(ledger, Violations(lambda: START_MS + monotonic_ms), monotonic_ms=lambda: monotonic_ms)
    welcome = messages.Welcome(epoch=1, server_time_ms=START_MS + stepped_by_ms)
    monotonic_ms = heard_after_ms
    rules.received("n", messages.ServerFrame(welcome=welcome), stream=1, machine="n")
    monotonic_ms += 50_000
    rules.ended("n", reason=reason, stream=1)
    assert rules.ends_with_a_reason["n"] == excused


@pytest.mark.parametrize(("copied", "excused"), [(True, True), (False, False)])
def test_a_command_is_sent_again_to_a_machine_whose_copy_was_busy(copied: bool, excused: bool) -> None:
    violations = Violations(lambda: START_MS)
    rules = FrameRules(Ledger(), violations, monotonic_ms=lambda: 0)
    if copied:
        rules.copied_disk("n")
    busy = messages.CommandUpdate(
        command_id="c",
        state=messages.COMMAND_STATE_REJECTED,
        reject_reason=messages.COMMAND_REJECT_REASON_BUSY,
    )
    rules.busy_expected.add("n")
    rules.sent("n", messages.AgentFrame(update=busy), stream=1, machine="n-copy")
    rules.sent("n", messages.AgentFrame(hello=messages.Hello(running_command_ids=["c"])), stream=2, machine="n")
    command = messages.Command(body=messages.CommandBody(command_id="c").SerializeToString())
    rules.received("n", messages.ServerFrame(command=command), stream=2, machine="n")
    assert (not violations.found) == excused
    rules.received("n", messages.ServerFrame(command=command), stream=2, machine="n")
    assert violations.found  # once, and no more


@pytest.mark.parametrize(("stored_epoch", "excused"), [(19, True), (18, False)])
def test_a_welcome_may_arrive_after_its_node_was_forgotten(stored_epoch: int, excused: bool) -> None:
    violations = Violations(lambda: START_MS)
    ledger = Ledger(ended_sessions={"n": {"session_epoch": stored_epoch}})
    rules = FrameRules(ledger, violations, monotonic_ms=lambda: 0)
    rules.received("n", messages.ServerFrame(welcome=messages.Welcome(epoch=19)), stream=1, machine="n")
    assert (not violations.found) == excused
