"""The gateway with a daemon that sends neither `hsh` nor `received`, and ignores `new_journal`."""

from dataclasses import replace

import pytest

from bettercompute.delivery.commands import CommandState
from bettercompute.protocol import messages
from bettercompute.session.gateway import hello, inputs
from bettercompute.session.gateway.state_machine import dispatch_demand
from bettercompute.session.in_flight import CommandInFlight
from tests.stories.rows import empty_session
from tests.unit.session.gateway.driving import begin, facts, frames, marked, received, step
from tests.unit.session.session_pair import NODE_ID, gateway_facts

BULK = 2


@pytest.mark.parametrize(
    ("kind", "boot_id", "journal_id", "reason"),
    [("gpu.reset", "b", "new", "journal-lost"), ("node.reboot", "new", "j", "not-proven")],
)
def test_an_unproven_hello_causes_no_second_run_and_proves_no_success(kind, boot_id, journal_id, reason):
    running = CommandInFlight(
        command_id="c",
        kind=kind,
        lane=1,
        seq=1,
        state=CommandState.RUNNING,
        attempt=1,
        body=b"",
        sent_boot_id="b",
        cancel_requested=False,
    )
    given = facts(
        gateway=replace(gateway_facts(), hello_proven=False),
        row=replace(empty_session(), journal_id="j", boot_id="b"),
        commands=(running,),
    )
    said = messages.Hello(node_id=NODE_ID, role=1, boot_id=boot_id, journal_id=journal_id, proto_min=1, proto_max=1)
    replay = hello.decide(given, said).replay
    assert ([(end.state, end.reason) for end in replay.ends], replay.resent) == ([(CommandState.FAILED, reason)], ())


def test_credits_come_from_heartbeats_without_received():
    def free_after_heartbeat(free):
        nonlocal state
        state, _ = received(state, heartbeat=messages.Heartbeat(lanes=[messages.LaneState(lane=BULK, free=free)]))
        return sum(lane.free for lane in dispatch_demand(state).lanes if lane.lane == BULK)

    state, _ = begin()
    for number in range(5):
        state, effects = step(state, inputs.CommandsMarked((marked(number, lane=BULK),), ()))
        assert len(frames(effects)) == 1
        assert free_after_heartbeat(2) == 1, "the command is still on its way"
        for reported, free in ((messages.COMMAND_STATE_ACKED, 1), (messages.COMMAND_STATE_SUCCEEDED, 2)):
            state, _ = received(
                state, update=messages.CommandUpdate(command_id=f"c-{number}", state=reported, attempt=1)
            )
            assert free_after_heartbeat(free) == free


def test_a_session_with_a_restored_journal_ends_with_the_fix():
    state, _ = begin(facts(row=replace(empty_session(), journal_id="j", acked_event_seq=5)), last_event_seq=2)
    assert step(state, inputs.Tick(), 9_999)[1] == ()
    [close] = step(state, inputs.Tick(), 10_000)[1]
    assert (close.reason, "new journal_id" in close.message) == ("journal-rolled-back", True)
