"""Drives the session: feeds inputs to the state machine one at a time, and runs the effects in order.

`session.node.state_machine` decides. The journal writes of a step are durable before its other effects are run, so that
nothing is sent or started that a crash could undo. Only bookkeeping is not awaited for long, so that a node with a
read-only disk stays connected and opens shells. See docs/internals/architecture.md, "Layers".
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Protocol

import structlog

from bettercompute.daemon.journal.journal import Journal
from bettercompute.daemon.journal.records import AppendEvents, EventEntry, JournalDamagedError, RenewJournal, Write
from bettercompute.errors import Unavailable
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_EVENT_BATCH_BYTES, MAX_EVENTS_PER_BATCH
from bettercompute.protocol.statuses import Reason
from bettercompute.session.node import clock
from bettercompute.session.node import effects as node_effects
from bettercompute.session.node import state_machine as node_state_machine
from bettercompute.session.node.authority import CommandAuthority
from bettercompute.session.node.effects import DaemonEffect, JournalWrite
from bettercompute.session.node.inputs import (
    DaemonInput,
    DaemonTick,
    EventsJournaled,
    EventsSent,
    JournalRefused,
    JournalRenewed,
    JournalRoom,
    ServerFrameReceived,
    StreamEnded,
)
from bettercompute.session.node.state import Advertised, DaemonSession
from bettercompute.world import World

log = structlog.get_logger("bcd.session")

# With more inputs than this in the queue, frames wait in the transport, whose flow control then holds the gateway back.
QUEUED_INPUTS_MAX = 256
# With more inputs than this, running commands do not report progress: one report may have 64 KiB.
BUSY_INPUTS = 32

# This event reports how many events were dropped while the journal was full. It is written once there is room.
EVENTS_DROPPED = "journal.events-dropped"

# If a crash loses these writes, no command runs twice and no result is lost: at worst something is reported again.
_BOOKKEEPING = (
    node_effects.StoreTime,
    node_effects.StoreNonces,
    node_effects.StoreEpoch,
    node_effects.StoreStamp,
    node_effects.AckCommands,
    node_effects.AckEvents,
    node_effects.ForgetCommands,
)
_BOOKKEEPING_WAIT_S = 2.0

# What seq, flags and framing add to each event of a batch, at most.
_EVENT_FRAMING_BYTES = 32


class SessionEffects(Protocol):
    """The effects outside the journal: the stream, handlers, inventory, trust, desired state, conditions, dialing."""

    async def run(self, effect: DaemonEffect) -> None:
        """Run one effect. The driver itself writes the journal and sends stored events and results."""
        ...

    def send(self, frame: messages.AgentFrame) -> None:
        """Queue a frame on the stream. Without a stream the frame is dropped."""
        ...

    def tick(self) -> DaemonTick:
        """Return the host's time and load, and when the gateway was last heard."""
        ...


@dataclass(frozen=True, slots=True)
class _NewEvent:
    type: str
    payload_json: str


class Driver:
    """The only writer of the session's state."""

    def __init__(self, state: DaemonSession, *, world: World, journal: Journal) -> None:
        self.state = state
        self.on_step: Callable[[DaemonInput], None] = lambda _: None
        """Called after each step, with its input."""
        self.dropped_events = 0
        """The number of events that were dropped because the journal was full."""
        self._dropped_reported = 0
        self._world = world
        self._journal = journal
        self._effects: SessionEffects
        self._inputs: asyncio.Queue[DaemonInput | _NewEvent | asyncio.Event] = asyncio.Queue()
        self._priority_inputs: deque[DaemonInput] = deque()
        self._queue_has_room = asyncio.Event()
        self._event_seq = state.last_event_seq

    def submit(self, item: DaemonInput) -> None:
        """Queue an input."""
        self._inputs.put_nowait(item)

    def submit_first(self, item: DaemonInput) -> None:
        """Queue an input ahead of all others, because it affects how they are handled."""
        self._priority_inputs.append(item)

    async def submit_when_room(self, item: DaemonInput) -> None:
        """Wait for room, then queue an input from the gateway. The wait applies backpressure to the stream."""
        while self._inputs.qsize() >= QUEUED_INPUTS_MAX:
            self._queue_has_room.clear()
            await self._queue_has_room.wait()
        self.submit(item)

    async def flush(self) -> None:
        """Return when the inputs that are queued now have been handled, and their journal writes are durable."""
        reached = asyncio.Event()
        self._inputs.put_nowait(reached)
        await reached.wait()

    def is_busy(self) -> bool:
        """Return whether so many inputs are queued that progress reports should wait."""
        return self._inputs.qsize() >= BUSY_INPUTS

    def advertise(self, advertised: Advertised, authority: CommandAuthority) -> None:
        """Replace what the next Hello claims and who may command the node. Call it only between streams.

        `authority` comes from the trust bundle, which a renewal or a re-join may have replaced since the last session.
        """
        self.state = replace(self.state, advertised=advertised, authority=authority)

    def confirm_time(self, server_time_ms: int) -> None:
        """Set the session's clock to the time that JoinService has signed for a join of this node."""
        now_ms = self._world.clock.monotonic_ms()
        self.state = replace(
            self.state, clock=clock.on_join(self.state.clock, server_time_ms=server_time_ms, now_ms=now_ms)
        )

    def record_event(self, event_type: str, payload_json: str = "") -> None:
        """Journal an event. It is sent after the events before it."""
        self._inputs.put_nowait(_NewEvent(event_type, payload_json))

    async def run(self, first: tuple[DaemonEffect, ...], effects: SessionEffects) -> None:
        """Run the effects of the start, then process inputs until cancelled."""
        self._effects = effects
        await self._run_all(first)
        while True:
            item = await self._next()
            if isinstance(item, asyncio.Event):  # from `flush`
                item.set()
                continue
            if isinstance(item, _NewEvent):
                await self._journal_event(item)
                continue
            await self._step(item)
            if isinstance(item, JournalRoom) and not item.full and self.dropped_events > self._dropped_reported:
                self.record_event(EVENTS_DROPPED, json.dumps({"dropped": self.dropped_events}))

    async def _next(self) -> DaemonInput | _NewEvent | asyncio.Event:
        if self._priority_inputs:
            return self._priority_inputs.popleft()
        now_ms = self._world.clock.monotonic_ms()
        try:
            async with asyncio.timeout(node_state_machine.next_tick_ms(self.state, now_ms=now_ms) / 1000):
                item = await self._inputs.get()
        except TimeoutError:
            return self._effects.tick()
        self._queue_has_room.set()
        return item

    async def _step(self, item: DaemonInput) -> None:
        try:
            self.state, effects = node_state_machine.step(self.state, item, self._world.clock.monotonic_ms())
        except Exception as error:
            if not isinstance(item, ServerFrameReceived):
                raise
            # A frame triggered a bug in the daemon. The frame had no effect, so end only the session.
            log.exception("unexpected error while handling a frame")
            effects = (node_effects.EndSession(Reason.BUG, f"{type(error).__name__}: {error}"),)
        if isinstance(item, StreamEnded):  # the stream has logged its end, with the gateway's address
            effects = tuple(effect for effect in effects if not isinstance(effect, node_effects.Warn))
        refused_command_id = await self._run_all(effects)
        self.on_step(item)
        if refused_command_id is not None:
            await self._step(JournalRefused(refused_command_id))

    async def _run_all(self, effects: tuple[DaemonEffect, ...]) -> str | None:
        """Run the effects of a step.

        If the journal has no room for the step's new command, run none and return the command's id.
        """
        writes = [effect for effect in effects if isinstance(effect, JournalWrite)]
        renewed = any(isinstance(write, node_effects.TakeNewJournalId) for write in writes)
        journal_id = self._world.ids.uuid7() if renewed else ""
        if writes:
            wait_s = _BOOKKEEPING_WAIT_S if all(isinstance(write, _BOOKKEEPING) for write in writes) else None
            try:
                with contextlib.suppress(TimeoutError):  # the journal keeps the writes, and retries them in order
                    async with asyncio.timeout(wait_s):
                        await self._journal.write(*(_journal_write(write, journal_id) for write in writes))
            except Unavailable:
                accepted = [write for write in writes if isinstance(write, node_effects.AcceptCommand)]
                if not accepted:
                    raise
                return accepted[0].entry.command_id
        for effect in effects:
            if not isinstance(effect, JournalWrite):
                await self._run(effect)
            elif isinstance(effect, node_effects.StoreTime):
                await self._effects.run(effect)  # this time is also stored in identity.json
        if renewed:
            await self._renumber(journal_id)
        return None

    async def _run(self, effect: DaemonEffect) -> None:
        match effect:
            case node_effects.SendAgentFrame(frame):
                self._effects.send(frame)
            case node_effects.SendEvents():
                await self._send_events(effect)
            case node_effects.ResendResult(command_id):
                update = await self._journal.update(command_id)
                if update:
                    frame = messages.AgentFrame()
                    frame.update.ParseFromString(update)
                    self._effects.send(frame)
            case node_effects.Warn(reason, message):
                log.warning(message, reason=reason)
            case node_effects.ApplyTrust() | node_effects.ApplyDesired():
                await self._run_relayed(effect)
            case _:
                await self._effects.run(effect)

    async def _run_relayed(self, effect: node_effects.ApplyTrust | node_effects.ApplyDesired) -> None:
        """Apply a relayed trust bundle or desired state. A bug or a full disk ends only the session."""
        try:
            await self._effects.run(effect)
        except JournalDamagedError:
            raise
        except Exception as error:
            log.exception("relayed state could not be applied", effect=type(effect).__name__)
            await self._effects.run(node_effects.EndSession(Reason.BUG, f"{type(error).__name__}: {error}"))

    async def _send_events(self, request: node_effects.SendEvents) -> None:
        limit_bytes = MAX_EVENT_BATCH_BYTES - MAX_EVENTS_PER_BATCH * _EVENT_FRAMING_BYTES
        entries = await self._journal.events_after(
            request.after_seq, limit=MAX_EVENTS_PER_BATCH, limit_bytes=limit_bytes
        )
        batch = messages.EventBatch(journal_id=request.journal_id)
        last_seq = request.after_seq
        for entry in entries:
            if entry.seq > request.through_seq:
                break
            event = batch.events.add()
            event.ParseFromString(entry.event)
            event.seq, event.event_id, event.recovered = entry.seq, entry.event_id, entry.recovered
            last_seq = entry.seq
        if batch.events:
            self._effects.send(messages.AgentFrame(events=batch))
        self.submit(EventsSent(session_id=request.session_id, last_seq=last_seq))

    async def _journal_event(self, new: _NewEvent) -> None:
        now_ms = self._world.clock.monotonic_ms()
        at_ms = clock.session_time(self.state.clock, now_ms=now_ms) or self._world.clock.now_ms()
        event = messages.Event(type=new.type, at_ms=at_ms, payload_json=new.payload_json)
        entry = EventEntry(
            seq=self._event_seq + 1,
            event_id=self._world.ids.uuid7(),
            event=event.SerializeToString(),
            recovered=False,
        )
        try:
            await self._journal.write(AppendEvents((entry,)))
        except Unavailable:
            if new.type == EVENTS_DROPPED:
                return  # written when there is room again
            self.dropped_events += 1
            log.warning("an event was dropped: the journal has no space", type=new.type, dropped=self.dropped_events)
            return
        self._event_seq = entry.seq
        if new.type == EVENTS_DROPPED:
            self._dropped_reported = self.dropped_events
        await self._step(EventsJournaled(self._event_seq))

    async def _renumber(self, journal_id: str) -> None:
        self._event_seq = await self._journal.last_event_seq()
        log.warning("the journal is behind the control plane's record of it: assigning a new journal id")
        await self._step(JournalRenewed(journal_id=journal_id, last_event_seq=self._event_seq))


def _journal_write(write: JournalWrite, journal_id: str) -> Write:
    return RenewJournal(journal_id) if isinstance(write, node_effects.TakeNewJournalId) else write
