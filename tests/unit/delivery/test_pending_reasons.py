"""Why a command waits: one row per reason, and what comes first of several."""

from __future__ import annotations

from dataclasses import replace

import pytest

from bettercompute.delivery.commands import TERMINAL, CommandState
from bettercompute.delivery.pending_reasons import Approvals, Holder, WaitingFacts, WaitingFor, decide

READY = WaitingFacts(
    command_id="c1",
    kind="inventory.refresh",
    lane=1,
    state=CommandState.PENDING,
    signed=False,
    held_back=False,
    busy_count=0,
    cancel_requested=False,
    not_before_ms=None,
    not_after_ms=10_000,
    now_ms=1_000,
    node_id="n1",
    node_state="connected",
    node_state_reason="",
    quarantine_reason=None,
    revoked_by=None,
    locked_by=None,
    locked_left_ms=None,
    gateway_id="gw-1",
    gateway_live=True,
    gateway_draining=False,
    upgrade_only=False,
    signed_only=False,
    capabilities=frozenset(),
    allowed_kinds=None,
    holders=(),
    ahead=0,
)
HOLDERS = tuple(
    Holder(command_id=f"h{number}", kind="inventory.refresh", state=CommandState.RUNNING) for number in range(8)
)
AWAY = {
    "gateway_id": None,
    "gateway_live": False,
    "node_state": "disconnected",
    "node_state_reason": "stale",
}


@pytest.mark.parametrize(
    ("changes", "wait", "says"),
    [
        ({}, WaitingFor.DISPATCH, "nothing blocks it"),
        ({"ahead": 3}, WaitingFor.TURN, "3 commands"),
        ({"now_ms": 10_000}, WaitingFor.EXPIRY, "deadline"),
        ({"not_before_ms": 3_000}, WaitingFor.NOT_BEFORE, "another 2 s"),
        (
            {"not_before_ms": 10_000, "approval": Approvals(batch_id="b1", approved_by=("alice",), required=2)},
            WaitingFor.APPROVALS,
            "waiting for approvals (1 of 2, by alice): better-compute approve b1",
        ),
        (
            {"not_before_ms": 29_000_000, "asked_not_before_ms": 29_000_000, "not_after_ms": 1 << 40},
            WaitingFor.NOT_BEFORE,
            "8 h 3 min",
        ),
        ({"not_before_ms": 61_000}, WaitingFor.NOT_BEFORE, "another 60 s"),
        (
            {"not_before_ms": 10_000, "asked_not_before_ms": 2_000, "led_by": "ops"},
            WaitingFor.NOT_BEFORE,
            "a rolling run driven by ops; and it will not be sent for another 1 s",
        ),
        ({"not_before_ms": 3_000, "busy_count": 2}, WaitingFor.BUSY, "as busy 2 times"),
        (AWAY, WaitingFor.NO_SESSION, "disconnected (stale)"),
        ({"gateway_live": False}, WaitingFor.NO_SESSION, "gw-1"),
        ({**AWAY, "node_state": "joined"}, WaitingFor.NO_SESSION, "never connected"),
        ({**AWAY, "quarantine_reason": "duplicate"}, WaitingFor.NO_SESSION, "quarantined"),
        ({**AWAY, "revoked_by": "ops"}, WaitingFor.NODE_REVOKED, "until it joins again"),
        ({**AWAY, "locked_by": "ops"}, WaitingFor.NODE_LOCKED, "by ops until it is unlocked"),
        ({**AWAY, "locked_by": "ops", "locked_left_ms": 1_500}, WaitingFor.NODE_LOCKED, "for another 2 s"),
        ({"gateway_draining": True}, WaitingFor.DRAINING, "gw-1"),
        ({"upgrade_only": True}, WaitingFor.UPGRADE_ONLY, "daemon.upgrade only"),
        ({"allowed_kinds": frozenset({"logs.collect"})}, WaitingFor.KIND_NOT_ALLOWED, "it allows: logs.collect"),
        ({"kind": "node.reboot"}, WaitingFor.CAPABILITY_MISSING, "capability reboot"),
        ({"signed_only": True}, WaitingFor.UNSIGNED, "not signed"),
        ({"holders": HOLDERS}, WaitingFor.NO_CREDIT, "h7 (inventory.refresh, running)"),
        ({"state": CommandState.DISPATCHED}, WaitingFor.NODE, "not confirmed"),
        ({"state": CommandState.RUNNING, "holders": HOLDERS}, WaitingFor.NODE, "is running"),
        ({"state": CommandState.RUNNING, "cancel_requested": True}, WaitingFor.CANCEL, "cancel"),
        ({"state": CommandState.RUNNING, **AWAY}, WaitingFor.NO_SESSION, "disconnected"),
        ({"state": CommandState.ACKED, "held_back": True, "holders": HOLDERS}, WaitingFor.HELD_BACK, "earlier session"),
        (
            {"state": CommandState.ACKED, "held_back": True, "busy_count": 3},
            WaitingFor.HELD_BACK,
            "n1 has refused it as busy 3",
        ),
    ],
)
def test_each_reason(changes, wait, says):
    first, *_ = decide(replace(READY, **changes))
    assert first.wait is wait
    assert says in first.sentence


def test_what_waits_for_approvers_and_for_its_time_says_both():
    approval = Approvals(batch_id="b1", approved_by=(), required=2)
    facts = replace(READY, not_before_ms=10_000, approval=approval)
    assert [reason.wait for reason in decide(facts)] == [WaitingFor.APPROVALS]
    facts = replace(facts, asked_not_before_ms=2_000)
    assert [reason.wait for reason in decide(facts)] == [WaitingFor.APPROVALS, WaitingFor.NOT_BEFORE]


def test_everything_that_stands_in_the_way_is_named():
    facts = replace(READY, kind="node.reboot", gateway_draining=True, holders=HOLDERS, not_before_ms=5_000)
    assert [reason.wait for reason in decide(facts)] == [
        WaitingFor.NOT_BEFORE,
        WaitingFor.DRAINING,
        WaitingFor.CAPABILITY_MISSING,
        WaitingFor.NO_CREDIT,
    ]


def test_the_last_session_says_nothing_of_the_next():
    assert [reason.wait for reason in decide(replace(READY, **AWAY, upgrade_only=True))] == [WaitingFor.NO_SESSION]


@pytest.mark.parametrize("state", sorted(TERMINAL))
def test_what_has_ended_waits_for_nothing(state):
    assert [reason.wait for reason in decide(replace(READY, state=state, **AWAY))] == [WaitingFor.NOTHING]
