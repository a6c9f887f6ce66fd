"""Validate and apply the gateway's Welcome frame.

It is a barrier: the daemon handles no other frame of a session before it has accepted Welcome.

The main check is that of `server_time`, which is not signed. See docs/internals/sessions.md, "Welcome".
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace

from bettercompute.delivery.lanes import open_daemon_lane
from bettercompute.protocol import capabilities, messages
from bettercompute.session import epochs, liveness
from bettercompute.session.node import clock, refusals
from bettercompute.session.node.backoff import Backoff
from bettercompute.session.node.effects import (
    AckEvents,
    ApplyTrust,
    EndSession,
    SetCondition,
    StoreEpoch,
    StoreNonces,
    StoreTime,
    TakeNewJournalId,
    Warn,
)
from bettercompute.session.node.refusals import Relayed
from bettercompute.session.node.state import DaemonSession, Outcome, StreamPhase

CLOCK_UNCONFIRMED = "ClockUnconfirmed"
HOST_CLOCK_OFF = "HostClockOff"
NEW_JOURNAL = "new-journal"


def apply_welcome(state: DaemonSession, welcome: messages.Welcome, *, wall_ms: int, now_ms: int) -> Outcome:
    """Return the state after a Welcome: live, or ending if the server time is refused or the journal was rolled back.

    If the session is live, the caller then sends inventory sections, command results, events and a status report.
    """
    old_clock = state.clock
    new_clock = clock.on_welcome(
        old_clock,
        server_time_ms=welcome.server_time_ms,
        wall_ms=wall_ms,
        now_ms=now_ms,
        leaf_not_before_ms=state.serving_not_before_ms,
        leaf_not_after_ms=state.serving_not_after_ms,
    )
    if isinstance(new_clock, clock.TimeRefused):
        ended = replace(refusals.count_refusal(state, Relayed.WELCOME, new_clock.reason), phase=StreamPhase.ENDING)
        return ended, (Warn(new_clock.reason, new_clock.message), EndSession(new_clock.reason, new_clock.message))
    if not epochs.is_possible(welcome.epoch):
        state = refusals.count_refusal(state, Relayed.WELCOME, "epoch-out-of-range")
    state = replace(
        state,
        clock=clock.on_stored(new_clock, now_ms=now_ms),
        last_epoch=epochs.epoch_after_welcome(state.last_epoch, told=welcome.epoch),
        hello_nonce=b"",
        previous_hello_nonce=state.hello_nonce,
        backoff=Backoff(),
    )
    # Record that the nonce is used up. Otherwise a daemon that restarts between sessions would send the same nonces in
    # every Hello, and the gateway could not detect a disk restored from that period.
    writes = (
        StoreNonces(state.hello_nonce, state.previous_hello_nonce),
        StoreEpoch(state.last_epoch),
        StoreTime(new_clock.mark_ms, clock.confirmed_time(new_clock, now_ms=now_ms)),
    )
    if welcome.new_journal:
        message = (
            "this journal is behind the control plane: the disk was restored, or the machine was cloned. "
            "Reconnecting with a new journal id"
        )
        ended = replace(state, phase=StreamPhase.ENDING)
        return ended, (*writes, TakeNewJournalId(), Warn(NEW_JOURNAL, message), EndSession(NEW_JOURNAL, message))
    # An ack past the end of the journal must not count events that were never written.
    acked = max(state.acked_event_seq, min(welcome.acked_event_seq, state.last_event_seq))
    acks = (AckEvents(acked),) if acked > state.acked_event_seq else ()
    trust = (ApplyTrust(welcome.trust),) if welcome.HasField("trust") else ()
    live = _live_state(state, welcome, acked_event_seq=acked, now_ms=now_ms)
    return live, (*writes, *acks, clock_condition(new_clock), *host_clock_change(old_clock, new_clock), *trust)


def _live_state(state: DaemonSession, welcome: messages.Welcome, *, acked_event_seq: int, now_ms: int) -> DaemonSession:
    """Return the state at the beginning of a live session."""
    interval_ms = liveness.clamp_heartbeat_interval(welcome.heartbeat_interval_ms)
    running: defaultdict[int, list[str]] = defaultdict(list)
    for entry in state.entries.values():
        if not entry.done and entry.process_id == state.facts.process_id:
            running[entry.lane].append(entry.command_id)
    return replace(
        state,
        phase=StreamPhase.LIVE,
        session_id=welcome.session_id,
        epoch=welcome.epoch,
        upgrade_only=welcome.upgrade_required,
        update_batches=capabilities.UPDATE_BATCH in welcome.gateway_capabilities,
        acked_event_seq=acked_event_seq,
        sent_event_seq=acked_event_seq,
        sending_events=False,
        heartbeat_interval_ms=interval_ms,
        next_heartbeat_at_ms=now_ms + interval_ms,
        heartbeats_sent=0,
        hashes_due=False,
        drain_at_ms=None,
        last_heard_ms=now_ms,
        lanes={
            lane.lane: open_daemon_lane(granted=lane.credits, holders=running[lane.lane])
            for lane in welcome.lane_credits
        },
    )


def clock_condition(new_clock: clock.NodeClock) -> SetCondition:
    """Return the condition `ClockUnconfirmed`: the server's time is so far ahead that only this session uses it."""
    return SetCondition(
        CLOCK_UNCONFIRMED,
        holds=new_clock.unconfirmed,
        reason="server-time-ahead" if new_clock.unconfirmed else "",
        message=(
            "the server's time is more than 1 h ahead of any confirmed time and this host's clock does not agree: "
            "it is used for this session only. Set the host's clock, or run `bcd clock reset`"
        )
        if new_clock.unconfirmed
        else "",
    )


def host_clock_change(before: clock.NodeClock, new_clock: clock.NodeClock) -> tuple[SetCondition, ...]:
    """Return the effect that sets `HostClockOff` (the host's clock is wrong) or clears it; none if it stays clear."""
    off = new_clock.host_off and not new_clock.unconfirmed
    if not off:
        return (SetCondition(HOST_CLOCK_OFF, holds=False),) if before.host_off else ()
    message = (
        "this host's clock is more than 1 h from the control plane's time: run a time service (chrony, "
        "systemd-timesyncd). Until then, a gateway that reports the same wrong time would be trusted. If that has "
        "happened, correct the clock and run `bcd clock reset`"
    )
    return (SetCondition(HOST_CLOCK_OFF, holds=True, reason="host-clock-off", message=message),)
