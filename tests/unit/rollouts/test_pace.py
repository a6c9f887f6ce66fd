"""When a rollout asks more nodes, waits, halts and ends."""

import pytest

from bettercompute.rollouts.pace import (
    CANARY_RETURN_MS,
    FinishRollout,
    Halt,
    Pace,
    RolloutProgress,
    RolloutState,
    StartNodes,
    WaitsFor,
    WaitToStart,
    decide,
)
from bettercompute.rollouts.windows import parse_window

NOW_MS = 1_800_000_000_000  # a Friday, 08:00 UTC
PACE = Pace(at_once=3, failures_max=1)
CANARY = Pace(at_once=3, failures_max=1, canaries=2, soak_ms=60_000)


def step(pace=PACE, *, now_ms=NOW_MS, **progress):
    return decide(pace, RolloutProgress(**progress), now_ms=now_ms)


def test_it_asks_as_many_as_there_is_room_for():
    assert step(ready=9, waiting=9) == StartNodes(3)
    assert step(ready=9, waiting=9, running=2) == StartNodes(1)
    assert step(ready=1, waiting=9, running=1) == StartNodes(1)
    assert step(ready=9, waiting=9, running=3) == WaitToStart(WaitsFor.ROOM)


def test_nodes_that_are_away_take_no_place():
    assert step(ready=0, waiting=4) == WaitToStart(WaitsFor.NODES)


def test_it_halts_at_one_failure_more_than_allowed():
    assert step(ready=9, waiting=9, failed=1, ever_failed=1) == StartNodes(3)
    assert step(ready=9, waiting=9, failed=2, ever_failed=2) == Halt("failures", "2 nodes failed, the limit is 1")


def test_it_ends_when_nothing_waits_or_runs():
    assert step() == FinishRollout(RolloutState.SUCCEEDED)
    assert step(failed=9, ever_failed=9) == FinishRollout(RolloutState.FAILED)
    assert step(ever_failed=3) == FinishRollout(RolloutState.FAILED)
    assert step(running=1) != FinishRollout(RolloutState.SUCCEEDED)


def test_canaries_go_first_and_one_failure_halts():
    assert step(CANARY, ready=9, waiting=9, canaries_ready=2) == StartNodes(2, canaries_only=True)
    assert step(CANARY, ready=7, waiting=7, canaries_running=2, running=2) == WaitToStart(WaitsFor.CANARIES)
    assert step(CANARY, ready=7, waiting=7, canaries_good=1, canaries_failed=1, failed=1) == Halt(
        "canary-failed", "1 canary failed"
    )


def test_canaries_that_are_all_away_do_not_let_the_others_begin():
    assert step(CANARY, ready=7, waiting=9, canaries_waiting=2) == WaitToStart(WaitsFor.CANARIES)
    assert step(CANARY, ready=7, waiting=7) == Halt("no-canary", "no canary has applied the change")


def test_the_others_follow_after_the_soak_time_if_the_canaries_are_still_there():
    ended = {"ready": 7, "waiting": 7, "canaries_good": 2, "last_canary_ended_at_ms": NOW_MS}
    assert step(CANARY, **ended) == WaitToStart(WaitsFor.SOAK, NOW_MS + 60_000)
    assert step(CANARY, now_ms=NOW_MS + 60_000, **ended) == StartNodes(3)
    lost = {**ended, "canaries_lost": 1}
    assert step(CANARY, now_ms=NOW_MS + 60_000, **lost).waits_for is WaitsFor.CANARIES
    assert step(CANARY, now_ms=NOW_MS + 60_000 + CANARY_RETURN_MS, **lost) == Halt(
        "canary-lost", "1 canary disconnected after the change and did not come back"
    )


def test_a_person_who_resumes_has_seen_the_canaries():
    assert step(CANARY, ready=7, waiting=7, canaries_forgiven=2, ever_failed=2) == StartNodes(3)


def test_time_and_approvers_are_waited_for():
    assert step(Pace(at_once=1, failures_max=0, not_before_ms=NOW_MS + 1), ready=1, waiting=1) == WaitToStart(
        WaitsFor.NOT_BEFORE, NOW_MS + 1
    )
    assert step(ready=1, waiting=1, unapproved=True) == WaitToStart(WaitsFor.APPROVAL)


@pytest.mark.parametrize(("hours", "timeout_min", "asks"), [("08:00-09:00", 60, True), ("08:00-09:00", 61, False)])
def test_a_node_is_asked_only_if_its_timeout_fits_into_the_window(hours, timeout_min, asks):
    pace = Pace(at_once=1, failures_max=0, window=parse_window(hours), timeout_ms=timeout_min * 60_000)
    decision = step(pace, ready=1, waiting=1)
    assert isinstance(decision, StartNodes) == asks
    assert asks or decision.waits_for is WaitsFor.WINDOW
