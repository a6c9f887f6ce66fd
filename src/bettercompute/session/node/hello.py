"""Build a daemon's Hello from its journal and its state. See docs/internals/sessions.md, "Hello"."""

from __future__ import annotations

from operator import attrgetter

from bettercompute.protocol import messages
from bettercompute.protocol.limits import KIB, MAX_DONE_RESULTS, MAX_HELLO_BYTES
from bettercompute.session.node.state import DaemonSession

UPDATE_OVERHEAD_BYTES = 8
"""Field number and length of one result inside a Hello, rounded up."""
# Nothing else moves until Hello has arrived, and a refused one is sent again. Further results follow Welcome.
_RESULTS_BYTES_MAX = 16 * KIB


def new_hello(state: DaemonSession) -> tuple[messages.Hello, frozenset[str]]:
    """Return the Hello of a dial, and the ids of the results in it.

    It holds the oldest unacked results, as many as fit into 16 KiB, and the ids of all of them. A command counts as
    running only if this process runs it: after a restart there is none, and the gateway applies its resume rules.
    """
    facts, advertised = state.facts, state.advertised
    done, running = [], []
    for entry in state.entries.values():
        if entry.done:
            done.append(entry)
        elif entry.process_id == facts.process_id:
            running.append(entry.command_id)
    done.sort(key=attrgetter("done_mark_ms"))
    del done[MAX_DONE_RESULTS:]
    holds_events = state.last_event_seq > state.acked_event_seq
    hello = messages.Hello(
        node_id=facts.node_id,
        role=messages.AgentRole.ValueType(facts.role),
        boot_id=facts.boot_id,
        journal_id=state.journal_id,
        last_epoch=state.last_epoch,
        proto_min=facts.proto_min,
        proto_max=facts.proto_max,
        daemon_version=facts.daemon_version,
        capabilities=advertised.capabilities,
        drivers=advertised.drivers,
        inventory_hashes=advertised.inventory_hashes,
        observed_generation=advertised.observed_generation,
        applied_generation=advertised.applied_generation,
        spec_sha256=advertised.spec_sha256,
        running_command_ids=running,
        done_ids=map(attrgetter("command_id"), done),
        first_unacked_event_seq=state.acked_event_seq + 1 if holds_events else 0,
        last_event_seq=state.last_event_seq,
        hello_nonce=state.hello_nonce,
        previous_hello_nonce=state.previous_hello_nonce,
        trust_version=advertised.trust_version,
        approver_set_epoch=state.authority.approvers.epoch,
        approver_set_sha256=state.authority.approvers.sha256,
        process_id=facts.process_id,
        history_stamp=state.history_stamp,
    )
    bytes_left = min(_RESULTS_BYTES_MAX, MAX_HELLO_BYTES - hello.ByteSize())
    result_ids: set[str] = set()
    for entry in done:
        bytes_left -= len(entry.update) + UPDATE_OVERHEAD_BYTES
        if bytes_left < 0:
            break
        hello.done_results.add().MergeFromString(entry.update)
        result_ids.add(entry.command_id)
    return hello, frozenset(result_ids)
