"""The Hello of a daemon: what it takes from the journal, and its size."""

from __future__ import annotations

from dataclasses import replace

from bettercompute.delivery.commands import CommandState
from bettercompute.delivery.journal_rules import JournalEntry
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_DONE_RESULTS, MAX_HELLO_BYTES
from bettercompute.protocol.validation import validate_for_store
from bettercompute.session.node import hello as node_hello
from bettercompute.session.node import state_machine as node_state_machine
from tests.unit.session.session_pair import NODE_ID, START_MS

# What a daemon says


def daemon(entries):
    state, _ = node_state_machine.start(
        node_state_machine.DaemonFacts(
            node_id=NODE_ID,
            role=1,
            boot_id="boot-1",
            process_id="p-1",
            daemon_version="1.0.0",
            proto_min=1,
            proto_max=1,
        ),
        node_state_machine.Advertised(capabilities=("nvml",), trust_version=3),
        node_state_machine.JournalFacts(
            journal_id="j-1",
            entries=entries,
            cancelled={},
            last_epoch=7,
            last_event_seq=12,
            acked_event_seq=10,
            hello_nonce=b"n" * 16,
            previous_hello_nonce=b"m" * 16,
            mark_ms=START_MS,
            confirmed_ms=START_MS,
        ),
        now_ms=0,
    )
    return state


def done(number, *, result=b"", acked=False):
    update = messages.CommandUpdate(
        command_id=f"c-{number}", state=messages.COMMAND_STATE_SUCCEEDED, attempt=1, result=result
    )
    return JournalEntry(
        command_id=f"c-{number}",
        kind="inventory.refresh",
        lane=1,
        attempt=1,
        state=CommandState.SUCCEEDED,
        not_after_ms=START_MS,
        process_id="p-0",
        started=True,
        update=update.SerializeToString(),
        done_mark_ms=number,
        acked=acked,
    )


def test_a_hello_is_built_from_the_journal():
    running = replace(done(3), state=CommandState.RUNNING, process_id="p-1", update=b"")
    left = replace(running, command_id="c-4", process_id="p-0")
    built, riding = node_hello.new_hello(
        daemon({"c-2": done(2), "c-1": done(1), "c-3": running, "c-4": left, "c-5": done(5, acked=True)})
    )
    assert [result.command_id for result in built.done_results] == ["c-1", "c-2"]
    assert list(built.done_ids) == ["c-1", "c-2"]
    assert riding == {"c-1", "c-2"}
    assert list(built.running_command_ids) == ["c-3"]
    assert (built.first_unacked_event_seq, built.last_event_seq, built.last_epoch) == (11, 12, 7)
    assert (built.hello_nonce, built.previous_hello_nonce) == (b"n" * 16, b"m" * 16)
    assert list(built.capabilities) == ["nvml"]
    assert built.trust_version == 3


def test_a_hello_never_passes_its_bound():
    entries = {f"c-{number}": done(number, result=bytes(1_550)) for number in range(30)}
    built, riding = node_hello.new_hello(daemon(entries))
    assert built.ByteSize() <= 17_000
    assert len(built.done_results) == 10
    assert riding == {f"c-{number}" for number in range(10)}, "the oldest that fit"
    assert len(built.done_ids) == 30
    validate_for_store(messages.AgentFrame(hello=built))


def test_ten_thousand_results_fit_by_their_ids():
    entries = {f"c-{number}": done(number, result=bytes(60)) for number in range(MAX_DONE_RESULTS + 5)}
    built, _ = node_hello.new_hello(daemon(entries))
    assert built.ByteSize() <= MAX_HELLO_BYTES
    assert len(built.done_ids) == MAX_DONE_RESULTS
