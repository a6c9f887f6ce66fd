"""The daemon's end of its sessions: `step` routes one input to its rule and returns the new state and the effects.

`start` makes the state of a new process, and the state outlives each stream. The rules themselves are in `hello`,
`welcome`, `clock`, `commands`, `updates`, `heartbeat`, `backoff`, in `session.resume` and in `delivery`.
"""

from __future__ import annotations

from dataclasses import replace

from bettercompute.delivery import inventory
from bettercompute.delivery.commands import CommandState
from bettercompute.pki.quorum import UnbatchedRuns
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_SENTENCE_CHARS, MAX_STAMP_BYTES, MIN_LINK_BYTES_PER_S
from bettercompute.protocol.statuses import Status
from bettercompute.protocol.versions import UPGRADE_KIND
from bettercompute.session import resume
from bettercompute.session.fast_replace import fast_replace
from bettercompute.session.node import clock, commands, heartbeat, inputs, refusals, updates
from bettercompute.session.node.authority import UNRESTRICTED, CommandAuthority
from bettercompute.session.node.backoff import Backoff, StreamEnd, next_wait
from bettercompute.session.node.effects import (
    AckCommands,
    AckEvents,
    AdoptCommand,
    ApplyDesired,
    DaemonEffect,
    DeliverSecret,
    DeliverWorkloadToken,
    EndSession,
    OpenTunnel,
    Redial,
    SendAgentFrame,
    SendInventory,
    SetCondition,
    StoreNonces,
    StoreStamp,
    WaitThenDial,
    Warn,
)
from bettercompute.session.node.hello import new_hello
from bettercompute.session.node.refusals import Relayed
from bettercompute.session.node.state import (
    Advertised,
    DaemonFacts,
    DaemonSession,
    JournalFacts,
    Outcome,
    PendingUpgrade,
    StreamPhase,
)
from bettercompute.session.node.welcome import apply_welcome
from bettercompute.session.resume import AtStart
from bettercompute.session.revocation_notices import notice_text

__all__ = ["Advertised", "DaemonFacts", "DaemonSession", "JournalFacts", "StreamPhase", "next_tick_ms", "start", "step"]

IDENTITY_REVOKED = "IdentityRevoked"

next_tick_ms = heartbeat.next_tick_ms


def start(
    facts: DaemonFacts,
    advertised: Advertised,
    journal: JournalFacts,
    *,
    authority: CommandAuthority = UNRESTRICTED,
    upgrade: PendingUpgrade | None = None,
    now_ms: int,
) -> Outcome:
    """Return the state of a new process, and the first effects.

    The caller has already ended the processes that the previous daemon left running. The resume rules settle that
    daemon's unfinished commands, and then this one dials. After an `upgrade`, the new version adopts the upgrade
    command.
    """
    state = DaemonSession(
        facts=facts,
        advertised=advertised,
        clock=clock.restore(mark_ms=journal.mark_ms, confirmed_ms=journal.confirmed_ms, now_ms=now_ms),
        authority=authority,
        unbatched=(journal.unbatched or UnbatchedRuns(facts.boot_id)).after_boot(facts.boot_id),
        journal_id=journal.journal_id,
        journal_full=journal.full,
        entries={name: entry for name, entry in journal.entries.items() if not (entry.done and entry.acked)},
        settled={name: entry for name, entry in journal.entries.items() if entry.done and entry.acked},
        cancelled=journal.cancelled,
        last_epoch=journal.last_epoch,
        last_event_seq=journal.last_event_seq,
        acked_event_seq=journal.acked_event_seq,
        hello_nonce=journal.hello_nonce,
        previous_hello_nonce=journal.previous_hello_nonce,
        history_stamp=journal.history_stamp,
        phase=StreamPhase.OFFLINE,
        backoff=Backoff(),
    )
    effects: list[DaemonEffect] = []
    for entry in tuple(state.entries.values()):
        if entry.done or entry.process_id == facts.process_id:
            continue
        verdict = resume.at_start(entry, boot_id=facts.boot_id, role=facts.role, daemon_version=facts.daemon_version)
        if verdict not in _ENDS_AT_START:
            continue
        final_state, reason, message = _ENDS_AT_START[verdict]
        if upgrade is not None and upgrade.command_id == entry.command_id:
            if verdict is AtStart.SUCCEEDED and not upgrade.failure:
                adopted = replace(entry, process_id=facts.process_id)
                state = fast_replace(state, entries={**state.entries, entry.command_id: adopted})
                effects.append(AdoptCommand(entry.command_id, entry.attempt, facts.process_id, entry.command))
                continue
            if verdict is AtStart.NO_EFFECT and upgrade.failure:
                reason, message = resume.ROLLED_BACK, upgrade.failure
        elif verdict is AtStart.NO_EFFECT and entry.kind == UPGRADE_KIND:
            continue  # it had not switched yet, so it runs when it is delivered again
        update = updates.end_update(state, entry, final_state, reason=reason, message=message, now_ms=now_ms)
        state, write = updates.journal_end(state, entry, update)
        effects.append(write)
    effects.append(WaitThenDial(0, Redial.NEW_CONNECTION, 0))
    return state, tuple(effects)


_ENDS_AT_START = {
    AtStart.SUCCEEDED: (CommandState.SUCCEEDED, "", ""),
    AtStart.NO_EFFECT: (
        CommandState.FAILED,
        resume.NO_EFFECT,
        "it was started, but had no visible effect after the daemon restarted; it is not run again",
    ),
    AtStart.INTERRUPTED: (
        CommandState.FAILED,
        resume.INTERRUPTED,
        "the daemon stopped while it was running, and it is not safe to run twice",
    ),
}


def step(state: DaemonSession, given: inputs.DaemonInput, now_ms: int) -> Outcome:
    """Return the state and the effects after one input. The clock is checked first, because the rules depend on it."""
    state, ending = _check_clock(state, now_ms=now_ms)
    state, effects = _route(state, given, now_ms=now_ms)
    return state, (*ending, *effects) if ending else effects


def _check_clock(state: DaemonSession, *, now_ms: int) -> Outcome:
    """End a session when this process has not run for a while: it has lost track of server time.

    Frames that arrived meanwhile may be stale. The next Welcome brings the server time again.
    """
    new_clock, gap_ms = clock.record_reading(state.clock, now_ms=now_ms)
    if new_clock is not state.clock:
        state = fast_replace(state, clock=new_clock)
    if not gap_ms or state.phase not in (StreamPhase.AWAITING_WELCOME, StreamPhase.LIVE):
        return state, ()
    message = (
        f"{gap_ms} ms passed between two clock readings: the process was paused, the host was suspended, or its "
        "clock jumped. Reconnecting to get the server time"
    )
    return fast_replace(state, phase=StreamPhase.ENDING), (EndSession("time-unseen", message),)


def _route(state: DaemonSession, event: inputs.DaemonInput, *, now_ms: int) -> Outcome:
    match event:
        case inputs.ServerFrameReceived():
            return _on_frame(state, event, now_ms=now_ms)
        case inputs.Dialed():
            return _on_dialed(state, event, now_ms=now_ms)
        case inputs.GatewayProven(not_before_ms, not_after_ms):
            return fast_replace(state, serving_not_before_ms=not_before_ms, serving_not_after_ms=not_after_ms), ()
        case inputs.StreamEnded():
            return _on_stream_end(state, event)
        case inputs.DaemonTick():
            return heartbeat.on_tick(state, event, now_ms=now_ms)
        case inputs.RelayRefused(what, reason):
            return refusals.count_refusal(state, what, reason), ()
        case inputs.HandlerProgressed():
            return commands.on_progress(state, event, now_ms=now_ms)
        case inputs.HandlerFinished():
            return commands.on_handler_finished(state, event, now_ms=now_ms)
        case inputs.JournalRefused(command_id):
            return commands.on_journal_refusal(state, command_id, now_ms=now_ms)
        case inputs.JournalRoom(full):
            return fast_replace(state, journal_full=full), ()
        case inputs.JournalRenewed(journal_id, last_event_seq):
            return fast_replace(state, journal_id=journal_id, last_event_seq=last_event_seq, acked_event_seq=0), ()
        case inputs.EventsJournaled(last_event_seq):
            return heartbeat.events_due(fast_replace(state, last_event_seq=max(state.last_event_seq, last_event_seq)))
        case inputs.EventsSent(session_id, last_seq):
            return heartbeat.on_events_sent(state, session_id=session_id, last_seq=last_seq)
        case inputs.InventoryCollected(hashes):
            return _on_inventory(state, hashes)
        case inputs.StatusChanged(report):
            return heartbeat.report_status(fast_replace(state, status=report))
        case inputs.SpecHeld(observed_generation, applied_generation, spec_sha256):
            advertised = replace(
                state.advertised,
                observed_generation=observed_generation,
                applied_generation=applied_generation,
                spec_sha256=spec_sha256,
            )
            return fast_replace(state, advertised=advertised), ()
        case inputs.TrustHeld(trust_version, authority):
            advertised = replace(state.advertised, trust_version=trust_version)
            return heartbeat.report_status(
                fast_replace(state, advertised=advertised, authority=authority, trust_reported=False)
            )


# The stream


def _on_dialed(state: DaemonSession, event: inputs.Dialed, *, now_ms: int) -> Outcome:
    """Send Hello: with a fresh nonce if the last Welcome was applied, otherwise with the last Hello's nonces."""
    effects: tuple[DaemonEffect, ...] = ()
    if not state.hello_nonce:
        state = fast_replace(state, hello_nonce=event.fresh_nonce)
        effects = (StoreNonces(state.hello_nonce, state.previous_hello_nonce),)
    hello, result_ids = new_hello(state)
    state = replace(
        state,
        phase=StreamPhase.AWAITING_WELCOME,
        serving_not_before_ms=event.serving_not_before_ms,
        serving_not_after_ms=event.serving_not_after_ms,
        # The wait for Welcome begins when the slowest link has carried Hello.
        dialed_at_ms=now_ms + hello.ByteSize() // MIN_LINK_BYTES_PER_S * 1000,
        last_heard_ms=now_ms,
        hello_results=result_ids,
        hello_hashes=state.advertised.inventory_hashes,
        trust_reported=True,
        lanes={},
        session_id="",
        drain_at_ms=None,
        next_heartbeat_at_ms=None,
    )
    return state, (*effects, SendAgentFrame(messages.AgentFrame(hello=hello)))


def _on_stream_end(state: DaemonSession, event: inputs.StreamEnded) -> Outcome:
    """Wait as `backoff` says, then dial again. A daemon never gives up, whatever ended the stream."""
    backoff, wait = next_wait(
        state.backoff,
        StreamEnd(status=event.status, reason=event.reason, pushback_ms=event.pushback_ms),
        jitter=event.jitter,
    )
    state = replace(
        state, phase=StreamPhase.OFFLINE, backoff=backoff, lanes={}, next_heartbeat_at_ms=None, sending_events=False
    )
    effects: list[DaemonEffect] = []
    if event.status not in (None, Status.OK):
        effects.append(Warn(event.reason or event.status.name.lower(), event.message))
    effects.append(WaitThenDial(wait.delay_ms, wait.redial, backoff.bucket_refusals))
    return state, tuple(effects)


def _on_frame(state: DaemonSession, event: inputs.ServerFrameReceived, *, now_ms: int) -> Outcome:
    """Route one frame. Before Welcome no other frame is handled, except the revocation of this identity."""
    frame = event.frame
    case = frame.WhichOneof("frame")
    state = fast_replace(state, last_heard_ms=now_ms)
    if state.phase is StreamPhase.AWAITING_WELCOME:
        if case == "welcome":
            return _on_welcome(state, frame.welcome, wall_ms=event.wall_ms, now_ms=now_ms)
        if case == "revoked":
            return _on_revoked(state, frame.revoked)
        message = f"the gateway's first frame is {case or 'unknown'}, it must be welcome; the frame was ignored"
        state = refusals.count_refusal(state, Relayed.WELCOME, "not-welcome")
        return fast_replace(state, phase=StreamPhase.ENDING), (EndSession("not-welcome", message),)
    if state.phase is not StreamPhase.LIVE:
        return state, ()
    match case:
        case "command":
            return commands.on_delivery(state, frame.command, now_ms=now_ms, wall_ms=event.wall_ms)
        case "cancel":
            return commands.on_cancel(state, frame.cancel, now_ms=now_ms)
        case "ack":
            return _on_ack(state, frame.ack)
        case "desired":
            return state, () if state.upgrade_only else (ApplyDesired(frame.desired),)
        case "drain":
            return fast_replace(state, drain_at_ms=now_ms + frame.drain.reconnect_after_ms), ()
        case "revoked":
            return _on_revoked(state, frame.revoked)
        case "open_tunnel":
            return state, () if state.upgrade_only else (OpenTunnel(frame.open_tunnel),)
        case "secret":
            return state, (DeliverSecret(frame.secret),)
        case "workload_token":
            return state, (DeliverWorkloadToken(frame.workload_token),)
        case "stamp":
            return _on_stamp(state, frame.stamp.value)
        case "welcome":
            return refusals.count_refusal(state, Relayed.WELCOME, "second-welcome"), ()
        case _:
            return state, ()


def _on_stamp(state: DaemonSession, stamp: bytes) -> Outcome:
    """Keep a new stamp. An oversized one would make every later Hello invalid."""
    if stamp == state.history_stamp or not 0 < len(stamp) <= MAX_STAMP_BYTES:
        return state, ()
    return fast_replace(state, history_stamp=stamp), (StoreStamp(stamp),)


def _on_welcome(state: DaemonSession, welcome: messages.Welcome, *, wall_ms: int, now_ms: int) -> Outcome:
    """Apply Welcome. On a live session send the requested sections, results, events and the status."""
    state, effects = apply_welcome(state, welcome, wall_ms=wall_ms, now_ms=now_ms)
    if state.phase is not StreamPhase.LIVE:
        return state, effects
    # The gateway has requested by Hello's hashes, so it cannot know of a collection that has ended since.
    newer = inventory.changed_sections(before=state.hello_hashes, after=state.advertised.inventory_hashes)
    if newer:
        state = fast_replace(state, hashes_due=True)
    # Each section once: it is up to a MiB, and a gateway could repeat its name a thousand times.
    sections = tuple(dict.fromkeys((*welcome.request_sections, *newer)))
    requested: tuple[DaemonEffect, ...] = (SendInventory(sections),) if sections else ()
    results = updates.unsent_results(state)
    state, batch = heartbeat.events_due(state)
    state, status = heartbeat.report_status(state)
    return state, (*effects, *requested, *results, *batch, *status)


def _on_ack(state: DaemonSession, ack: messages.Ack) -> Outcome:
    """Mark results and events as stored by the control plane. An ack for another journal's events is ignored."""
    effects: list[DaemonEffect] = []
    state, acked_ids = updates.on_ack(state, ack.command_ids)
    if acked_ids:
        effects.append(AckCommands(acked_ids))
    seq = min(ack.acked_event_seq, state.last_event_seq)
    if ack.journal_id == state.journal_id and seq > state.acked_event_seq:
        state = fast_replace(state, acked_event_seq=seq, sent_event_seq=max(seq, state.sent_event_seq))
        effects.append(AckEvents(seq))
    state, batch = heartbeat.events_due(state)
    return state, (*effects, *batch)


def _on_revoked(state: DaemonSession, notice: messages.RevocationNotice) -> Outcome:
    """Show the reason and the cure on this host. The gateway ends the session."""
    message = notice_text(notice)[:MAX_SENTENCE_CHARS]
    return state, (
        SetCondition(IDENTITY_REVOKED, holds=True, reason=notice.reason, message=message),
        Warn(notice.reason or "revoked", message),
    )


def _on_inventory(state: DaemonSession, hashes: inputs.Hashes) -> Outcome:
    """Send changed sections, and the hashes with the next heartbeat: the inventory is complete when both match."""
    sections = inventory.changed_sections(before=state.advertised.inventory_hashes, after=hashes)
    state = fast_replace(state, advertised=replace(state.advertised, inventory_hashes=dict(hashes)))
    if not sections or state.phase is not StreamPhase.LIVE:
        return state, ()
    return fast_replace(state, hashes_due=True), (SendInventory(sections),)
