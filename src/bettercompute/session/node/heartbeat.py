"""What a daemon does as time passes: it sends heartbeats, events and its status, and it ends silent or drained streams.

Ticks may come early or late: no rule depends on their timing. See docs/internals/sessions.md, "Liveness".
"""

from __future__ import annotations

from bettercompute.delivery import events, journal_rules
from bettercompute.protocol import messages
from bettercompute.session import liveness
from bettercompute.session.fast_replace import fast_replace
from bettercompute.session.node import clock, refusals, updates
from bettercompute.session.node.effects import (
    DaemonEffect,
    EndSession,
    ForgetCommands,
    SendAgentFrame,
    SendEvents,
    StoreTime,
)
from bettercompute.session.node.inputs import DaemonTick
from bettercompute.session.node.state import DaemonSession, Outcome, StreamPhase
from bettercompute.session.node.welcome import clock_condition, host_clock_change

WELCOME_WITHIN_MS = 60_000
"""How long a daemon waits for the answer to its Hello before it reconnects."""
TICK_MAX_MS = 5_000


def on_tick(state: DaemonSession, tick: DaemonTick, *, now_ms: int) -> Outcome:
    """Return the state and the effects after a tick."""
    state = fast_replace(state, last_heard_ms=max(state.last_heard_ms, tick.last_heard_ms))
    ending = _reason_to_end(state, now_ms=now_ms)
    if ending is not None:
        return fast_replace(state, phase=StreamPhase.ENDING), (ending,)
    if state.phase is not StreamPhase.LIVE or state.next_heartbeat_at_ms is None or now_ms < state.next_heartbeat_at_ms:
        return state, ()
    return _send_heartbeat(state, tick, now_ms=now_ms)


def next_tick_ms(state: DaemonSession, *, now_ms: int) -> int:
    """Return in how many milliseconds the next `DaemonTick` is due: heartbeat, drain, silence; at most 5 s."""
    due_ms = now_ms + TICK_MAX_MS
    if state.phase in (StreamPhase.LIVE, StreamPhase.AWAITING_WELCOME):
        due_ms = min(due_ms, state.last_heard_ms + liveness.SERVER_SILENCE_MS)
    if state.phase is StreamPhase.LIVE:
        if state.next_heartbeat_at_ms is not None:
            due_ms = min(due_ms, state.next_heartbeat_at_ms)
        if state.drain_at_ms is not None:
            due_ms = min(due_ms, state.drain_at_ms)
    return max(0, due_ms - now_ms)


def _reason_to_end(state: DaemonSession, *, now_ms: int) -> EndSession | None:
    if state.phase not in (StreamPhase.LIVE, StreamPhase.AWAITING_WELCOME):
        return None
    if liveness.server_silent(last_heard_ms=state.last_heard_ms, now_ms=now_ms):
        silence_ms = now_ms - state.last_heard_ms
        return EndSession("server-silent", f"no frame and no answered PING for {silence_ms} ms: reconnecting")
    if state.phase is StreamPhase.AWAITING_WELCOME and now_ms - state.dialed_at_ms >= WELCOME_WITHIN_MS:
        return EndSession("no-welcome", f"no Welcome within {WELCOME_WITHIN_MS} ms of Hello: reconnecting")
    if state.drain_at_ms is not None and now_ms >= state.drain_at_ms:
        return EndSession("drained", "the gateway asked to reconnect elsewhere")
    return None


def _send_heartbeat(state: DaemonSession, tick: DaemonTick, *, now_ms: int) -> Outcome:
    """Send a heartbeat and raise the lower bound of server time. Once a minute, store it and forget old commands."""
    with_hashes = liveness.carries_hashes(heartbeats_sent=state.heartbeats_sent, inventory_changed=state.hashes_due)
    beat = messages.Heartbeat(
        lanes=[
            messages.LaneState(lane=messages.Lane.ValueType(key), free=lane.free, received=lane.received)
            for key, lane in sorted(state.lanes.items())
        ],
        load=tick.load,
        applied_generation=state.advertised.applied_generation,
        inventory_hashes=state.advertised.inventory_hashes if with_hashes else {},
    )
    old_clock = state.clock
    new_clock = clock.on_tick(old_clock, wall_ms=tick.wall_ms, now_ms=now_ms)
    state = fast_replace(
        state,
        clock=new_clock,
        heartbeats_sent=state.heartbeats_sent + 1,
        hashes_due=False,
        next_heartbeat_at_ms=now_ms + state.heartbeat_interval_ms,
    )
    effects: list[DaemonEffect] = []
    if clock.store_due(new_clock, now_ms=now_ms):
        state, writes = _store_time(state, now_ms=now_ms)
        effects += writes
    effects.append(SendAgentFrame(messages.AgentFrame(heartbeat=beat)))
    if new_clock.unconfirmed != old_clock.unconfirmed:
        effects.append(clock_condition(new_clock))
    if (new_clock.host_off, new_clock.unconfirmed) != (old_clock.host_off, old_clock.unconfirmed):
        effects += host_clock_change(old_clock, new_clock)
    if not state.refused_reported:
        # Report with the heartbeat, not at each refusal, or a gateway could trigger endless reports.
        state, report = report_status(state)
        effects += report
    return state, tuple(effects)


def _store_time(state: DaemonSession, *, now_ms: int) -> Outcome:
    mark_ms = state.clock.mark_ms
    effects: list[DaemonEffect] = [StoreTime(mark_ms, clock.confirmed_time(state.clock, now_ms=now_ms))]
    expired_ids = journal_rules.forgettable(
        (*state.entries.values(), *state.settled.values()),
        state.cancelled,
        process_id=state.facts.process_id,
        mark_ms=mark_ms,
    )
    if expired_ids:
        effects.append(ForgetCommands(expired_ids))
        state = updates.without_commands(state, expired_ids)
    return fast_replace(state, clock=clock.on_stored(state.clock, now_ms=now_ms)), tuple(effects)


# Events


def events_due(state: DaemonSession) -> Outcome:
    """Send the next batch of events, one at a time, while the window of unacked events has room."""
    if state.phase is not StreamPhase.LIVE or state.sending_events:
        return state, ()
    due = events.batch_to_send(
        acked_seq=state.acked_event_seq, sent_seq=state.sent_event_seq, last_seq=state.last_event_seq
    )
    if due is None:
        return state, ()
    after_seq, through_seq = due
    return fast_replace(state, sending_events=True), (
        SendEvents(state.session_id, state.journal_id, after_seq, through_seq),
    )


def on_events_sent(state: DaemonSession, *, session_id: str, last_seq: int) -> Outcome:
    """Continue after a batch was queued. A batch of an earlier session is ignored."""
    if session_id != state.session_id:
        return state, ()
    return events_due(fast_replace(state, sent_event_seq=max(state.sent_event_seq, last_seq), sending_events=False))


# Status


def report_status(state: DaemonSession) -> Outcome:
    """Send the newest status. The first report after a change of trust carries its version and the approver set."""
    if state.phase is not StreamPhase.LIVE or state.status is None:
        return state, ()
    report = messages.StatusReport()
    report.CopyFrom(state.status)
    report.observed_generation = state.advertised.observed_generation
    report.applied_generation = state.advertised.applied_generation
    if not state.trust_reported:
        report.trust_version = state.advertised.trust_version
        report.approver_set_epoch = state.authority.approvers.epoch
        report.approver_set_sha256 = state.authority.approvers.sha256
    report.refusals.extend(refusals.reported(state.refused))
    state = fast_replace(state, trust_reported=True, refused_reported=True)
    return state, (SendAgentFrame(messages.AgentFrame(status=report)),)
