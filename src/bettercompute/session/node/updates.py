"""Command updates: how a daemon reports states and results, and keeps results until the gateway has acked them.

A result is in the journal before it is sent. After the ack, the journal keeps the command id for as long as a late
delivery could run the command again. See docs/internals/delivery.md, "On the node".
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from operator import attrgetter

from bettercompute.delivery import lanes
from bettercompute.delivery.commands import CommandState
from bettercompute.delivery.journal_rules import JournalEntry
from bettercompute.protocol import messages
from bettercompute.session import resume
from bettercompute.session.fast_replace import fast_replace
from bettercompute.session.node import clock
from bettercompute.session.node.effects import DaemonEffect, FinishCommand, ResendResult, SendAgentFrame
from bettercompute.session.node.state import DaemonSession, StreamPhase


def journal_end(
    state: DaemonSession, entry: JournalEntry, update: messages.CommandUpdate
) -> tuple[DaemonSession, FinishCommand]:
    """Mark a command as done. Return the new state, and the effect that writes its result to the journal."""
    serialized = update.SerializeToString()
    final_state = CommandState(update.state)
    mark_ms = state.clock.mark_ms
    done = replace(entry, state=final_state, update=serialized, done_mark_ms=mark_ms, command=b"")
    state = release_credit(fast_replace(state, entries={**state.entries, entry.command_id: done}), entry)
    return state, FinishCommand(entry.command_id, final_state, serialized, mark_ms)


def unsent_results(state: DaemonSession) -> tuple[SendAgentFrame, ...]:
    """Return the frames of results that this stream's Hello did not carry, oldest first."""
    unsent = [entry for entry in state.entries.values() if entry.done and entry.command_id not in state.hello_results]
    unsent.sort(key=attrgetter("done_mark_ms"))
    return tuple(map(_result_frame, unsent))


def _result_frame(entry: JournalEntry) -> SendAgentFrame:
    return SendAgentFrame(messages.AgentFrame(update=messages.CommandUpdate.FromString(entry.update)))


# Answers


def answer(state: DaemonSession, *updates: messages.CommandUpdate) -> tuple[DaemonEffect, ...]:
    """Return the frames of these updates: a single one if the gateway accepts batches. Empty without a session."""
    if state.phase is not StreamPhase.LIVE or not updates:
        return ()
    if len(updates) > 1 and state.update_batches:
        batch = messages.CommandUpdateBatch(updates=updates)
        return (SendAgentFrame(messages.AgentFrame(updates=batch)),)
    return tuple(SendAgentFrame(messages.AgentFrame(update=update)) for update in updates)


def stored_result(state: DaemonSession, entry: JournalEntry) -> tuple[DaemonEffect, ...]:
    """Answer a repeated delivery of a done command with its result, from memory or from the journal."""
    if entry.update:
        return answer(state, messages.CommandUpdate.FromString(entry.update))
    return (ResendResult(entry.command_id),)


def update_of(
    state: DaemonSession, command_id: str, attempt: int, reached: CommandState, *, now_ms: int
) -> messages.CommandUpdate:
    """Return an update of a command, dated by the confirmed server time if known, else by the session's time."""
    confirmed = clock.confirmed_time(state.clock, now_ms=now_ms)
    at_ms = clock.session_time(state.clock, now_ms=now_ms) if confirmed is None else confirmed
    return messages.CommandUpdate(
        command_id=command_id,
        state=messages.CommandState.ValueType(reached),
        attempt=attempt,
        at_ms=at_ms,
    )


def end_update(
    state: DaemonSession, entry: JournalEntry, reached: CommandState, *, reason: str, message: str, now_ms: int
) -> messages.CommandUpdate:
    """Return a terminal update for a command that the daemon ends itself, without a result from its handler."""
    update = update_of(state, entry.command_id, entry.attempt, reached, now_ms=now_ms)
    update.reason = reason
    update.message = message
    return update


def cancelled_update(
    state: DaemonSession, command_id: str, attempt: int, *, now_ms: int, started: bool = False
) -> messages.CommandUpdate:
    """Return the update of a cancelled command. `started`: an earlier daemon process had begun it."""
    update = update_of(state, command_id, attempt, CommandState.CANCELLED, now_ms=now_ms)
    update.reason = resume.CANCELLED
    update.message = "cancelled before it began"
    if started:
        update.message = "cancelled before it began again; its work before the daemon restarted is not undone"
    return update


# State


def on_ack(state: DaemonSession, command_ids: Iterable[str]) -> tuple[DaemonSession, tuple[str, ...]]:
    """Return the state after the gateway stored these results, and the ids that are newly acked."""
    acked_entries = {}
    for command_id in command_ids:
        entry = state.entries.get(command_id)
        if entry is not None and entry.done:
            acked_entries[command_id] = replace(entry, acked=True, update=b"")
    if not acked_entries:
        return state, ()
    entries = {name: entry for name, entry in state.entries.items() if name not in acked_entries}
    return fast_replace(state, entries=entries, settled={**state.settled, **acked_entries}), tuple(acked_entries)


def without_commands(state: DaemonSession, command_ids: Iterable[str]) -> DaemonSession:
    """Return the state without these ids."""
    removed_ids = frozenset(command_ids)

    def keep(entries: Mapping[str, JournalEntry]) -> Mapping[str, JournalEntry]:
        return {name: entry for name, entry in entries.items() if name not in removed_ids}

    cancelled_ids = {name: mark for name, mark in state.cancelled.items() if name not in removed_ids}
    return fast_replace(state, entries=keep(state.entries), settled=keep(state.settled), cancelled=cancelled_ids)


def release_credit(state: DaemonSession, entry: JournalEntry) -> DaemonSession:
    """Return the state in which the command holds no credit."""
    lane = state.lanes.get(entry.lane)
    return state if lane is None else with_lane(state, entry.lane, lanes.release_credit(lane, entry.command_id))


def with_lane(state: DaemonSession, key: int, lane: lanes.DaemonLane) -> DaemonSession:
    """Return the state with one lane changed."""
    return fast_replace(state, lanes={**state.lanes, key: lane})
