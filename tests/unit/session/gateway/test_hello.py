"""What the Hello transaction decides, step by step of the page, and what a daemon says."""

from __future__ import annotations

from dataclasses import replace

import pytest

from bettercompute import telemetry
from bettercompute.delivery.commands import CommandState
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, Status
from bettercompute.session.gateway import hello as gateway_hello
from bettercompute.session.gateway.hello_records import (
    HelloFacts,
    HelloPlan,
    HelloRefusal,
    KnownBoot,
    NodeFacts,
)
from bettercompute.session.in_flight import CommandInFlight
from tests.stories.rows import empty_session
from tests.unit.session.session_pair import NODE_ID, START_MS, certificate_facts, gateway_facts

ROW = replace(
    empty_session(),
    session_epoch=7,
    boot_id="boot-1",
    journal_id="j-1",
    role=1,
    acked_event_seq=10,
    recent_boots=(KnownBoot(boot_id="boot-1", seen_at_ms=START_MS - 1_000),),
)
LIVE = replace(ROW, gateway_id="gw-1", session_id="s-0", last_seen_ms=START_MS - 1_000, peer_address="192.0.2.9")


def said(**changes):
    fields = {
        "node_id": NODE_ID,
        "role": messages.AGENT_ROLE_NODE,
        "boot_id": "boot-1",
        "journal_id": "j-1",
        "last_epoch": 7,
        "proto_min": 1,
        "proto_max": 1,
        "last_event_seq": 10,
    }
    return messages.Hello(**{**fields, **changes})


def facts(**changes):
    fields = {
        "now_ms": START_MS,
        "certificate": certificate_facts(),
        "gateway": gateway_facts(),
        "row": ROW,
        "node": NodeFacts(identity_generation=1, spec_generation=0),
    }
    return HelloFacts(**{**fields, **changes})


def plan(given=None, **changes):
    decided = gateway_hello.decide(given or facts(), said(**changes))
    assert isinstance(decided, HelloPlan), decided
    return decided


def refusal(given, **changes):
    decided = gateway_hello.decide(given, said(**changes))
    assert isinstance(decided, HelloRefusal), decided
    return decided


def in_flight(command_id, **changes):
    fields = {
        "command_id": command_id,
        "kind": "inventory.refresh",
        "lane": 1,
        "seq": int(command_id.split("-")[1]),
        "state": CommandState.DISPATCHED,
        "attempt": 1,
        "sent_boot_id": "boot-1",
        "cancel_requested": False,
        "body": b"body",
    }
    return CommandInFlight(**{**fields, **changes})


# 1 Certificate


@pytest.mark.parametrize(
    ("certificate", "reason"),
    [
        ({"revocation_reason": "operator"}, Reason.REVOKED),
        ({"revocation_reason": "duplicate-identity"}, Reason.QUARANTINED),
        ({"generation": 0}, Reason.OLD_GENERATION),
        ({"superseded": True}, Reason.SUPERSEDED_CERTIFICATE),
    ],
)
def test_a_recorded_certificate_may_be_void(certificate, reason):
    refused = refusal(facts(certificate=certificate_facts(**certificate)))
    assert refused.reason is reason
    assert refused.refused.status == Status.UNAUTHENTICATED
    if reason is Reason.SUPERSEDED_CERTIFICATE:
        assert refused.writes is not None
        assert [event.name for event in refused.writes.events] == [telemetry.EVENT_SUPERSEDED_CERTIFICATE]
    else:
        assert refused.writes is None


@pytest.mark.parametrize("recorded", [True, False])
def test_one_that_has_expired_by_the_databases_clock_opens_no_session(*, recorded):
    """TLS judges it by the clock of the gateway's host, which may be behind."""
    expired = certificate_facts(recorded=recorded, not_after_ms=START_MS)
    assert refusal(facts(certificate=expired)).reason is Reason.CERTIFICATE_EXPIRED
    plan(facts(certificate=certificate_facts(recorded=recorded, not_after_ms=START_MS + 1)))
    revoked = certificate_facts(revocation_reason="operator", not_after_ms=START_MS)
    assert refusal(facts(certificate=revoked)).reason is Reason.REVOKED


def test_an_unrecorded_certificate_is_let_through():
    unrecorded = certificate_facts(recorded=False, revocation_reason="x", generation=0, superseded=True)
    assert not plan(facts(certificate=unrecorded)).first_use


@pytest.mark.parametrize("used", [True, False])
def test_the_first_use_supersedes_the_older_serials(*, used):
    assert plan(facts(certificate=certificate_facts(used=used))).first_use is not used


# 2 Previous session


def test_a_node_without_a_row_has_not_joined():
    refused = refusal(facts(row=None))
    assert (refused.refused.status, refused.reason) == (Status.PERMISSION_DENIED, Reason.NOT_JOINED)


# 3 Epoch and routing


def test_the_row_after_hello():
    row = plan(
        daemon_version="1.2.3",
        proto_max=2**32 - 1,
        trust_version=4,
        capabilities=["nvml", "Bad Name", "cdi", "nvml"],
        approver_set_epoch=3,
        approver_set_sha256=b"s" * 32,
        hello_nonce=b"n" * 16,
    ).row
    assert row.session_epoch == 8
    assert (row.gateway_id, row.session_id, row.cert_serial) == ("gw-1", "s-1", "0a")
    assert row.capabilities == ("cdi", "nvml")
    assert row.proto_max == 2**31 - 1
    assert (row.approver_set_epoch, row.approver_set_sha256) == (3, b"s" * 32)
    assert (row.trust_version, row.hello_nonce, row.acked_event_seq) == (4, b"n" * 16, 10)


def test_an_empty_approver_set_is_stored_as_null():
    row = plan(approver_set_epoch=3).row
    assert (row.approver_set_epoch, row.approver_set_sha256) == (None, None)


def test_an_epoch_behind_is_published():
    ahead = plan(last_epoch=90)
    assert ahead.row.session_epoch == 91
    assert ahead.events[0].attributes["epochBehind"] is True


@pytest.mark.parametrize(("last_epoch", "forked"), [(0, True), (8, True), (9, False), (2_000_000, True)])
def test_a_restored_database_is_no_fork(last_epoch, *, forked):
    row = replace(ROW, session_epoch=8, hello_nonce=b"9" * 16)
    pair = {"hello_nonce": b"1" * 16, "previous_hello_nonce": b"2" * 16}
    assert plan(facts(row=row), last_epoch=last_epoch, **pair).new_journal is forked


def test_a_new_journal_restarts_the_event_ack():
    changed = plan(journal_id="j-2", last_event_seq=3, first_unacked_event_seq=1)
    assert changed.row.acked_event_seq == 0
    assert changed.next_event_seq == 1
    assert not changed.new_journal
    assert changed.events[0].attributes["journalChanged"] is True


def test_a_gap_at_hello_is_accepted_and_shown():
    gap = plan(last_event_seq=20, first_unacked_event_seq=15)
    assert gap.event_gap is not None
    assert (gap.event_gap.first_seq, gap.event_gap.last_seq) == (11, 14)
    assert gap.row.acked_event_seq == 14
    assert gap.events[0].attributes["eventGap"] == [11, 14]


# Rollback


@pytest.mark.parametrize(
    ("row", "changes"),
    [
        (replace(ROW, hello_nonce=b"9" * 16), {"hello_nonce": b"1" * 16, "previous_hello_nonce": b"2" * 16}),
        (ROW, {"last_event_seq": 9}),
        (replace(ROW, journal_id="rolled-back:j-1", acked_event_seq=0), {}),
    ],
)
def test_a_rolled_back_journal_is_told_so_and_gets_nothing(row, changes):
    commands = (
        in_flight("c-1"),
        in_flight("c-2", cancel_requested=True),
        in_flight("c-3", kind="gpu.reset"),
        in_flight("c-4", cancel_requested=True),
    )
    node = NodeFacts(identity_generation=1, spec_generation=3)
    rolled = plan(facts(row=row, commands=commands, node=node), running_command_ids=["c-4"], **changes)
    assert rolled.new_journal
    assert rolled.row.journal_id == "rolled-back:j-1"
    assert rolled.row.acked_event_seq == 0
    assert not rolled.replay.resent
    assert not rolled.replay.cancels, "not even of what runs: the next Hello is told"
    assert not rolled.send_spec
    assert [(end.command_id, end.reason) for end in rolled.replay.ends] == [
        ("c-2", "cancelled"),
        ("c-3", "journal-lost"),
    ]
    again = plan(facts(row=replace(ROW, journal_id="rolled-back:j-1")), journal_id="j-2", last_event_seq=0)
    assert not again.new_journal
    assert again.row.journal_id == "j-2"


# 5 Replay


def test_commands_go_out_in_order_within_credits_and_the_rest_is_held():
    commands = tuple(in_flight(f"c-{number}") for number in range(11, 0, -1))
    replayed = plan(facts(commands=commands), running_command_ids=["c-2", "unknown"]).replay
    assert [command.command_id for command in replayed.resent] == ["c-1", *(f"c-{n}" for n in range(3, 9))]
    assert all(command.attempt == 2 for command in replayed.resent)
    assert [command.command_id for command in replayed.held] == ["c-9", "c-10", "c-11"]
    assert replayed.running == {"c-2": 1}
    assert set(replayed.in_flight) == {command.command_id for command in commands}


@pytest.mark.parametrize(
    ("state", "seen"),
    [
        (CommandState.DISPATCHED, None),
        (CommandState.ACKED, CommandState.ACKED),
        (CommandState.RUNNING, CommandState.RUNNING),
    ],
)
def test_a_command_says_what_was_seen_of_it(state, seen):
    assert plan(facts(commands=(in_flight("c-1", state=state),))).replay.resent[0].seen is seen


def test_results_are_facts_and_named_ones_wait():
    commands = (in_flight("c-1"), in_flight("c-2"))
    done = messages.CommandUpdate(command_id="c-1", state=messages.COMMAND_STATE_SUCCEEDED)
    elsewhere = messages.CommandUpdate(command_id="c-99", state=messages.COMMAND_STATE_FAILED)
    nothing = messages.CommandUpdate(command_id="c-2", state=messages.COMMAND_STATE_ACKED)
    decided = plan(facts(commands=commands), done_results=[done, elsewhere, nothing], done_ids=["c-1", "c-2", "c-99"])
    assert [fact.command_id for fact in decided.results] == ["c-1", "c-99"]
    assert decided.replay.in_flight == ("c-2",)
    assert not decided.replay.resent
    assert not decided.replay.held


def test_an_upgrade_only_session_replays_only_the_upgrade():
    commands = (in_flight("c-1"), in_flight("c-2", kind="daemon.upgrade", lane=2))
    decided = plan(
        facts(commands=commands, node=NodeFacts(identity_generation=1, spec_generation=3)), proto_min=0, proto_max=0
    )
    assert decided.upgrade_required
    assert decided.row.upgrade_only
    assert decided.protocol_version == 1
    assert not decided.send_spec
    assert [command.command_id for command in decided.replay.resent] == ["c-2"]
    assert [command.command_id for command in decided.replay.held] == ["c-1"]


def test_a_signed_only_session_withholds_what_is_not_signed():
    commands = (in_flight("c-1"), in_flight("c-2", signature=b"signature"))
    decided = plan(facts(commands=commands, gateway=gateway_facts(signed_only=True)))
    assert [command.command_id for command in decided.replay.resent] == ["c-2"]
    assert [command.command_id for command in decided.replay.held] == ["c-1"]


def test_every_result_of_a_signed_only_session_is_stored_as_unauthenticated():
    results = [messages.CommandUpdate(command_id=name, state=messages.COMMAND_STATE_SUCCEEDED) for name in ("a", "b")]
    results[1].signature.value = b"signature"
    for signed_only, authenticated in ((True, [False, False]), (False, [True, True])):
        decided = plan(facts(gateway=gateway_facts(signed_only=signed_only)), done_results=results)
        assert [fact.authenticated for fact in decided.results] == authenticated


def test_kinds_that_the_certificate_does_not_allow_are_cancelled():
    certificate = certificate_facts(allowed_kinds=frozenset({"diag.nvml"}))
    decided = plan(facts(certificate=certificate, commands=(in_flight("c-1"),)))
    assert [(end.state, end.reason) for end in decided.replay.ends] == [(CommandState.CANCELLED, "kind-not-allowed")]
    assert decided.allowed_kinds == frozenset({"diag.nvml"})


def test_rules_five_and_six_end_commands_by_evidence():
    commands = (in_flight("c-1", kind="gpu.reset"), in_flight("c-2", kind="node.reboot", state=CommandState.ACKED))
    decided = plan(facts(commands=commands), journal_id="j-2", boot_id="boot-2", last_event_seq=0)
    assert {end.command_id: end.state for end in decided.replay.ends} == {
        "c-1": CommandState.FAILED,
        "c-2": CommandState.SUCCEEDED,
    }


# 6 Connectivity, duplicates


def test_the_connected_event_has_its_flags():
    event = plan(boot_id="boot-2").events[0]
    assert event.name == telemetry.EVENT_NODE_CONNECTED
    assert event.attributes["epoch"] == 8
    assert event.attributes["bootId"] == "boot-2"
    assert event.attributes["bootChanged"] is True
    assert event.attributes["journalChanged"] is False
    assert event.attributes["duplicateIdentity"] is False


def test_a_live_session_of_another_boot_is_a_duplicate():
    decided = plan(facts(row=LIVE), boot_id="boot-2")
    assert [event.name for event in decided.events] == [
        telemetry.EVENT_NODE_CONNECTED,
        telemetry.EVENT_DUPLICATE_SESSION,
    ]
    assert decided.events[1].attributes == {
        "nodeId": NODE_ID,
        "gatewayId": "gw-1",
        "previousBootId": "boot-1",
        "bootId": "boot-2",
        "alternations": 1,
        "windowSeconds": 600,
        "quarantined": False,
    }
    assert decided.row.duplicate_hellos == 1
    assert [change.type for change in decided.conditions if change.holds] == ["DuplicateIdentity"]


def test_the_quarantine_commits_its_writes_without_an_epoch():
    boots = ("boot-2", "boot-1", "boot-2", "boot-1")
    row = replace(
        LIVE,
        duplicate_hellos=3,
        duplicate_since_ms=START_MS - 60_000,
        recent_boots=tuple(KnownBoot(boot_id=boot, seen_at_ms=START_MS - 1_000) for boot in boots),
    )
    refused = refusal(facts(row=row), boot_id="boot-2")
    assert (refused.refused.status, refused.reason) == (Status.UNAUTHENTICATED, Reason.QUARANTINED)
    for told in ("boot-1", "boot-2", "192.0.2.1", "192.0.2.9", "bcd rejoin", "duplicate identity"):
        assert told in refused.refused.message
    writes = refused.writes
    assert writes is not None
    assert writes.revoke is not None
    assert (writes.revoke.generation, writes.revoke.reason) == (1, "duplicate-identity")
    assert writes.reset_duplicates
    assert [event.name for event in writes.events] == [
        telemetry.EVENT_DUPLICATE_SESSION,
        telemetry.EVENT_NODE_QUARANTINED,
    ]
    assert writes.events[0].attributes["quarantined"] is True
    assert writes.notice is not None
    assert {one.boot_id for one in writes.notice.claimants} == {"boot-1", "boot-2"}


def test_conditions_clear_after_a_quiet_window():
    node = NodeFacts(
        identity_generation=1, spec_generation=0, conditions=frozenset({"DuplicateIdentity", "RebootLoop"})
    )
    assert {(change.type, change.holds) for change in plan(facts(node=node)).conditions} == {
        ("DuplicateIdentity", False),
        ("RebootLoop", False),
    }
    counting = replace(ROW, duplicate_hellos=1, duplicate_since_ms=START_MS - 1_000)
    assert not plan(facts(node=node, row=counting)).conditions


def test_a_crash_loop_is_a_condition():
    row = replace(LIVE, duplicate_hellos=3, duplicate_since_ms=START_MS - 60_000)
    decided = plan(facts(row=row), boot_id="boot-9")
    assert {change.type for change in decided.conditions} == {"DuplicateIdentity", "RebootLoop"}


# 7 Inventory, labels, spec, trust


def test_sections_whose_hash_changed_or_was_never_seen_are_asked_for():
    given = facts(inventory_hashes={"cpu": b"1" * 32, "disks": b"2" * 32})
    decided = plan(given, inventory_hashes={"cpu": b"1" * 32, "disks": b"3" * 32, "pci": b"4" * 32})
    assert decided.request_sections == ("disks", "pci")
    assert set(decided.inventory_hashes) == {"cpu", "disks", "pci"}


def test_capabilities_are_system_labels():
    assert plan(capabilities=["nvml", "NOT"]).capability_labels == {"bc.dev/cap.nvml": "1"}


@pytest.mark.parametrize(
    ("generation", "applied", "sha256", "due"), [(0, 0, b"", False), (3, 2, b"x" * 32, True), (3, 3, b"", True)]
)
def test_the_spec_is_due(generation, applied, sha256, *, due):
    node = NodeFacts(identity_generation=1, spec_generation=generation)
    assert plan(facts(node=node), applied_generation=applied, spec_sha256=sha256).send_spec is due


def test_a_hello_above_the_nodes_own_generation_wakes_its_controllers():
    node = NodeFacts(identity_generation=1, spec_generation=3)
    assert plan(facts(node=node), applied_generation=4).wake_nodes
    assert not plan(facts(node=node), applied_generation=3).wake_nodes


def test_another_spec_under_the_nodes_own_generation_counts_as_the_next():
    given = facts(node=NodeFacts(identity_generation=1, spec_generation=3, spec_sha256=b"x" * 32))
    other = plan(given, observed_generation=3, applied_generation=3, spec_sha256=b"y" * 32)
    assert (other.observed_generation, other.applied_generation, other.wake_nodes) == (4, 3, True)
    for observed, sha256 in ((3, b"x" * 32), (3, b""), (2, b"y" * 32)):
        same = plan(given, observed_generation=observed, spec_sha256=sha256)
        assert (same.observed_generation, same.wake_nodes) == (observed, False)


@pytest.mark.parametrize(("held", "sent"), [(4, True), (5, False), (6, False)])
def test_only_a_newer_trust_bundle_is_sent(held, *, sent):
    assert plan(facts(gateway=gateway_facts(trust_version=5)), trust_version=held).send_trust is sent


def test_the_same_facts_give_the_same_plan():
    assert plan(facts(commands=(in_flight("c-1"),))) == plan(facts(commands=(in_flight("c-1"),)))
