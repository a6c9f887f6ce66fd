"""BUSY: the back-off at the gateway, and the reasons of a daemon."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from bettercompute.delivery.lanes import DaemonLane
from bettercompute.protocol.limits import MAX_DONE_RESULTS
from bettercompute.session import busy
from bettercompute.session.busy import BusyReason


def test_a_command_waits_longer_each_time_it_is_refused():
    counts = {}
    waits = []
    for _ in range(7):
        refused, wait_ms = busy.on_refused(counts, "a")
        counts = dict(refused)
        waits.append(wait_ms)
    assert waits == [1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000]
    assert busy.on_refused(counts, "b")[1] == 1_000, "per command"
    assert busy.on_refused(busy.on_settled(counts, "a"), "a")[1] == 1_000
    assert busy.on_settled(counts, "unknown") == counts


@given(st.integers(1, 10**9))
def test_a_back_off_is_bounded(refusals):
    assert 1_000 <= busy.back_off_ms(refusals) <= 30_000


@pytest.mark.parametrize(
    ("not_before_ms", "early"),
    [
        (0, False),
        (1_000_000, False),
        (1_000_000 + busy.EARLY_ALLOWED_MS, False),
        (1_000_001 + busy.EARLY_ALLOWED_MS, True),
    ],
)
def test_how_early_is_too_early(not_before_ms, *, early):
    assert busy.too_early(not_before_ms=not_before_ms, time_ms=1_000_000) is early


@pytest.mark.parametrize(
    ("lane", "done", "full", "why"),
    [
        (DaemonLane(credits=1), 0, False, None),
        (DaemonLane(credits=1, holders=frozenset({"a"})), 0, False, BusyReason.NO_CREDIT),
        (DaemonLane(credits=0), 0, True, BusyReason.NO_CREDIT),
        (DaemonLane(credits=1), 0, True, BusyReason.JOURNAL_FULL),
        (DaemonLane(credits=1), MAX_DONE_RESULTS, False, BusyReason.JOURNAL_FULL),
    ],
)
def test_why_a_daemon_is_busy(lane, done, why, *, full):
    assert busy.why_busy(lane, done_unacked=done, ids=done, journal_full=full) is why


def test_what_is_kept_already_needs_a_credit_and_no_room():
    assert busy.why_busy(DaemonLane(credits=1), done_unacked=0, ids=0, journal_full=True, kept=True) is None
    no_credit = busy.why_busy(DaemonLane(credits=0), done_unacked=0, ids=0, journal_full=False, kept=True)
    assert no_credit is BusyReason.NO_CREDIT


STEPS = settings(max_examples=40, stateful_step_count=40)


class Busy(RuleBasedStateMachine):
    """Commands that a daemon refuses for now: each waits for itself, longer and longer, and starts over when taken."""

    def __init__(self):
        super().__init__()
        self.counts = dict[str, int]()
        self.expected = dict[str, int]()

    @rule(command_id=st.sampled_from("abc"))
    def refuse(self, command_id):
        others = {name: count for name, count in self.counts.items() if name != command_id}
        counts, wait_ms = busy.on_refused(self.counts, command_id)
        self.expected[command_id] = self.expected.get(command_id, 0) + 1
        assert wait_ms == min(30_000, 1_000 * 2 ** (self.expected[command_id] - 1))
        assert {name: count for name, count in counts.items() if name != command_id} == others
        self.counts = dict(counts)

    @rule(command_id=st.sampled_from("abcd"))
    def settle(self, command_id):
        self.counts = dict(busy.on_settled(self.counts, command_id))
        self.expected.pop(command_id, None)

    @rule(granted=st.integers(0, 3), holders=st.integers(0, 4), full=st.booleans(), kept=st.booleans())
    def ask(self, granted, holders, full, kept):
        lane = DaemonLane(credits=granted, holders=frozenset(str(number) for number in range(holders)))
        why = busy.why_busy(lane, done_unacked=0, ids=0, journal_full=full, kept=kept)
        if holders >= granted:
            assert why is BusyReason.NO_CREDIT
        else:
            assert why is (BusyReason.JOURNAL_FULL if full and not kept else None)

    @invariant()
    def counts_are_those_since_the_last_settling(self):
        assert self.counts == self.expected


TestBusy = Busy.TestCase
TestBusy.settings = STEPS
