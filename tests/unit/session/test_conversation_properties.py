"""Random histories of one node: whatever is cut, lost or restarted, credits are exact and every command ends."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bettercompute.delivery.commands import TERMINAL, CommandState
from bettercompute.protocol.kinds import KINDS
from bettercompute.session.node import inputs as node_inputs
from bettercompute.session.node.state_machine import StreamPhase
from tests.unit.session.session_pair import SessionPair

KINDS_TRIED = ("inventory.refresh", "gpu.reset", "node.reboot", "logs.collect", "diag.nvml")

STEPS = st.one_of(
    st.tuples(st.just("enqueue"), st.sampled_from(KINDS_TRIED)),
    st.tuples(st.just("enqueue"), st.just("inventory.refresh")),
    st.tuples(
        st.sampled_from(
            [
                *("up", "up", "up", "down", "down", "down", "commit", "put_back", "dispatch", "dispatch"),
                *("cut", "dial", "connect", "settle", "restart", "reboot", "lose_journal", "tick", "event"),
            ]
        ),
        st.none(),
    ),
    st.tuples(st.sampled_from(["finish", "cancel"]), st.integers(0, 30)),
)


def act(pair, name, value):
    """Do one thing, when it can be done."""
    offline = pair.daemon.phase is StreamPhase.OFFLINE and not pair.stream_open
    if name == "enqueue":
        pair.enqueue(str(value))
    elif name == "up" and pair.up:
        pair.move_up()
    elif name == "down" and pair.down:
        pair.move_down()
    elif name == "commit" and pair.uncommitted:
        pair.commit()
    elif name == "put_back" and pair.put_backs:
        pair.put_back()
    elif name == "dispatch":
        pair.dispatch()
    elif name == "cut":
        pair.cut()
    elif name == "dial" and offline:
        pair.dial()
    elif name == "connect" and offline:
        pair.connect()
    elif name == "settle":
        pair.settle()
    elif name == "restart":
        pair.restart_daemon()
    elif name == "reboot":
        pair.restart_daemon(reboot=True)
    elif name == "lose_journal":
        pair.restart_daemon(lose_journal=True)
    elif name == "tick":
        pair.tick(passed_ms=10_000)
    elif name == "event":
        pair.add_event()
    elif name == "finish" and pair.handlers and isinstance(value, int):
        pair.finish(sorted(pair.handlers)[value % len(pair.handlers)])
    elif name == "cancel" and pair.rows and isinstance(value, int):
        pair.cancel(sorted(pair.rows)[value % len(pair.rows)])


def check(pair, *, exact, most_by_lane=None):
    """What holds after every step."""
    for command_id, runs in pair.runs.items():
        row = pair.rows[command_id]
        assert runs == 1 or KINDS[row.kind].retry_safe, f"{row.kind} ran {runs} times"
    if not exact:
        return
    for lane, most in (most_by_lane or pair.credits_by_lane).items():
        running = [one for one in pair.handlers if pair.rows[one].lane == lane]
        assert len(running) <= most, "credits are never exceeded"
    assert not pair.put_backs, "exact credits never meet BUSY"
    gateway = pair.gateway
    if gateway is not None and pair.daemon.phase is StreamPhase.LIVE and not pair.up and not pair.down:
        for lane, counted in gateway.lanes.items():
            assert counted.available == pair.daemon.lanes[lane].free, "both ends count the same"


def bring_to_an_end(pair):
    """After the faults: connect, let everything end, and look at what is left."""
    pair.disk.full = False
    for _ in range(40 + len(pair.rows)):  # with one credit, a round ends only one command
        if pair.daemon.phase is not StreamPhase.LIVE or pair.gateway is None:
            pair.cut()
            pair.connect()
        pair.settle()
        for command_id in sorted(pair.handlers):
            if pair.rows[command_id].kind == "node.reboot":
                pair.restart_daemon(reboot=True)
                break
            pair.finish(command_id)
        for _ in range(6):
            pair.tick(passed_ms=5_000)
            pair.settle()
        if all(row.state in TERMINAL for row in pair.rows.values()) and pair.daemon.phase is StreamPhase.LIVE:
            break
    stuck = {name: row for name, row in pair.rows.items() if row.state not in TERMINAL}
    assert not stuck, f"every command ends: {stuck}"
    assert all(entry.acked for entry in pair.disk.entries.values() if entry.done)
    assert pair.disk.acked_event_seq == pair.disk.last_event_seq


@given(st.lists(STEPS, min_size=15, max_size=80))
@settings(max_examples=120)
def test_credits_are_exact_and_every_command_ends(steps):
    pair = SessionPair(credits_by_lane={1: 2, 2: 1})
    for name, value in steps:
        act(pair, name, value)
        check(pair, exact=True)
    bring_to_an_end(pair)
    check(pair, exact=True)


@given(st.lists(st.one_of(STEPS, st.just(("full", None)), st.just(("room", None))), min_size=10, max_size=60))
@settings(max_examples=120)
def test_a_journal_that_fills_up_loses_nothing(steps):
    pair = SessionPair()
    for name, value in steps:
        if name in ("full", "room"):
            fill(pair, full=name == "full")
        else:
            act(pair, name, value)
        check(pair, exact=False)
    fill(pair, full=False)
    bring_to_an_end(pair)


@given(
    st.lists(STEPS, min_size=8, max_size=40),
    st.integers(1, 8),
    st.integers(1, 8),
    st.lists(STEPS, min_size=8, max_size=40),
)
@settings(max_examples=120)
def test_credits_may_shrink_and_grow_at_a_welcome(before, first, then, after):
    pair = SessionPair(credits_by_lane={1: first, 2: first})
    for name, value in before:
        act(pair, name, value)
    pair.cut()
    pair.credits_by_lane = {1: then, 2: then}
    for name, value in after:
        act(pair, name, value)
        check(pair, exact=True, most_by_lane={1: max(first, then), 2: max(first, then)})
    bring_to_an_end(pair)


def fill(pair, *, full):
    """The journal is full, or has room again, and its shell says so."""
    pair.disk.full = full
    pair.tell_daemon(node_inputs.JournalRoom(full))


@pytest.mark.long
@given(st.lists(STEPS, min_size=50, max_size=200))
@settings(max_examples=3_000)
def test_long_histories(steps):
    pair = SessionPair(credits_by_lane={1: 2, 2: 1})
    for name, value in steps:
        act(pair, name, value)
        check(pair, exact=True)
    bring_to_an_end(pair)


def test_the_end_of_the_histories_is_not_vacuous():
    pair = SessionPair()
    for kind in KINDS_TRIED:
        pair.enqueue(kind)
    bring_to_an_end(pair)
    assert {row.state for row in pair.rows.values()} == {CommandState.SUCCEEDED}
