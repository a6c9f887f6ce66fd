"""Dispatch pending commands to sessions with free credits: mark the commands as dispatched, commit, then send them.

A node's commands are dispatched when a notification names the node or its session asks. Polls cover lost notifications.
Commands refused as BUSY are requeued first. Cancels, scheduled commands and newer specs have other notifications.
A separate loop reads those for many nodes at once, so dispatching a plain command takes only one statement. See
docs/internals/delivery.md, "Commands"; docs/internals/gateway.md, "Batches".
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine, Iterable, Sequence
from itertools import chain, islice
from typing import Any, TypeVar

import structlog

from bettercompute import telemetry
from bettercompute.delivery.commands import IN_FLIGHT, OutgoingCommand
from bettercompute.errors import BetterComputeError, Unavailable
from bettercompute.gateway.fence import LeaseFence
from bettercompute.gateway.metrics import GatewayMetrics
from bettercompute.gateway.registry import SessionRegistry
from bettercompute.gateway.session import LiveSession
from bettercompute.gateway.turns import in_turns
from bettercompute.protocol.statuses import Reason
from bettercompute.session.gateway import state_machine
from bettercompute.session.gateway.effects import PutBack
from bettercompute.session.gateway.inputs import (
    BackOffOver,
    CancelRequested,
    FactsRejected,
    MarkedCommandsFound,
    PutBackCommitted,
    SpecPublished,
)
from bettercompute.session.gateway.state import DispatchDemand
from bettercompute.store import delivery, dispatch_pauses, sessions
from bettercompute.store.database import Database
from bettercompute.store.delivery import BusyCommand
from bettercompute.store.errors import Conflict, StatementFailed
from bettercompute.store.sessions import FencingToken
from bettercompute.world import World

log = structlog.get_logger("bettercompute.gateway.dispatch")

# The most sessions in one transaction: at 10 credits each, at most 5,000 rows.
NODES_MAX = 500
POLL_S = 5.0
# A command that is due within two polls gets its own timer, so that one failed poll does not delay it.
AHEAD_MS = 10_000
# The time between two reads of cancels and specs, so that one statement reads them for many nodes.
CHECK_DELAY_S = 0.05
# How far back a poll looks for newly published specs.
SPEC_WINDOW_MS = 60_000
RETRY_S = 0.5
# If the connection breaks during a dispatch, the transaction may still commit. This is how long to keep looking for its
# commands: the statement timeout plus one second. Closing the sessions instead would cost up to 500 reconnects at each
# database restart.
UNKNOWN_OUTCOME_MS = 6_000

_Value = TypeVar("_Value")


class Dispatcher:
    """Dispatches commands, requeues those refused as BUSY, and hands cancels and newer specs to sessions."""

    def __init__(
        self,
        database: Database,
        *,
        lease: FencingToken,
        fence: LeaseFence,
        registry: SessionRegistry,
        world: World,
        metrics: GatewayMetrics,
    ) -> None:
        self._database = database
        self._lease = lease
        self._fence = fence
        self._registry = registry
        self._world = world
        self._metrics = metrics
        self._to_dispatch: dict[str, None] = {}
        self._to_check: dict[str, None] = {}
        """The nodes whose cancels and scheduled commands must be read (a dict used as an ordered set)."""
        self._new_specs: dict[str, None] = {}
        """The nodes that may have a newer spec."""
        self._requested_specs: dict[str, LiveSession] = {}
        self._to_requeue: list[tuple[LiveSession, BusyCommand]] = []
        self._unconfirmed_until_ms: dict[LiveSession, int] = {}
        """Sessions whose dispatch may or may not have committed, and until when to look for its commands."""
        self._paused: dict[str, None] = {}
        """The nodes whose held commands a pause may keep back. The poll's statement finds only pending ones."""
        self._due_timers: dict[str, asyncio.TimerHandle] = {}
        self._woken = asyncio.Event()
        self._check_woken = asyncio.Event()
        self._poll_now = asyncio.Event()

    def poke(self, node_id: str) -> None:
        """Include the node's session in the next dispatch transaction."""
        if self._registry.get(node_id) is not None:
            self._to_dispatch[node_id] = None
            self._woken.set()

    def credits_freed(self, session: LiveSession) -> None:
        """Dispatch again to a session that has commands waiting, after its credits or held commands changed."""
        if session.state.held or not session.nothing_pending:
            self.poke(session.node_id)

    def enqueued(self, node_ids: Iterable[str] | None) -> None:
        """Handle a notification that these nodes have commands to send now. None: any node may have some."""
        if node_ids is None:
            self._poll_now.set()
            return
        for node_id in node_ids:
            self.poke(node_id)

    def notified(self, node_ids: Iterable[str] | None) -> None:
        """Handle a notification that these nodes have any kind of work to send. None: any node may have some."""
        if node_ids is None:
            self._poll_now.set()
            return
        for node_id in node_ids:
            if self._registry.get(node_id) is not None:
                self._to_dispatch[node_id] = None
                self._woken.set()
                self._to_check[node_id] = self._new_specs[node_id] = None
                self._check_woken.set()

    def published(self, node_ids: Iterable[str] | None) -> None:
        """Handle a notification that these nodes have a newer spec. None: any node may have one."""
        if node_ids is None:
            self._poll_now.set()
            return
        for node_id in node_ids:
            if self._registry.get(node_id) is not None:
                self._new_specs[node_id] = None
                self._check_woken.set()

    def request_spec(self, session: LiveSession) -> None:
        """Schedule a read of the node's spec, even if the session was already offered that generation."""
        self._requested_specs[session.node_id] = session
        self._check_woken.set()

    def put_back(self, session: LiveSession, effect: PutBack) -> None:
        """Requeue a refused command, and dispatch again after its back-off."""
        self._metrics.busy.inc()
        command = BusyCommand(
            key=session.key,
            command_id=effect.command_id,
            attempt=effect.attempt,
            back_off_ms=effect.back_off_ms,
            outbox_id=self._world.ids.uuid7(),
        )
        self._to_requeue.append((session, command))
        self._woken.set()

    async def run(self) -> None:
        """Run the three loops until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._dispatch_loop(), name="dispatch")
            group.create_task(self._check_loop(), name="dispatch-check")
            group.create_task(self._poll_loop(), name="dispatch-poll")

    async def _dispatch_loop(self) -> None:
        while True:
            await self._woken.wait()
            self._woken.clear()
            while self._to_requeue or self._to_dispatch:
                if not self._fence.admitting():
                    # Without a lease the gateway drops its sessions, so their queued work can go too.
                    self._to_requeue.clear()
                    self._to_dispatch.clear()
                    break
                if not await self._run_guarded(self._dispatch()):
                    await asyncio.sleep(self._world.dice.uniform(RETRY_S / 2, RETRY_S))

    async def _put_back_all(self) -> None:
        """Requeue the commands refused as BUSY. If the database rejects one, bisect, and end only that session."""
        busy, self._to_requeue = self._to_requeue, []
        parts = [busy]
        while parts:
            part = parts.pop()
            try:
                await self._put_back(part)
            except StatementFailed as error:
                if len(part) > 1:
                    middle = len(part) // 2
                    parts += [part[middle:], part[:middle]]
                    continue
                session, _ = part[0]
                log.warning(
                    "the database refused to requeue a BUSY command: ending the node's session",
                    node_id=session.node_id,
                    error=error.message,
                )
                session.handle(FactsRejected(error.message))
            except BaseException:
                self._to_requeue = [*part, *chain.from_iterable(reversed(parts)), *self._to_requeue]
                raise

    async def _put_back(self, busy: Sequence[tuple[LiveSession, BusyCommand]]) -> None:
        requeued = await delivery.put_back(
            self._database,
            [command for _, command in busy],
            lease=self._lease,
            event_type=telemetry.EVENT_COMMAND_FINISHED,
        )
        # Start the timers after the commit. A timer that fired before the stored back-off ended would find nothing
        # due, and the command would wait for the next poll.
        loop = asyncio.get_running_loop()
        for session, command in busy:
            session.handle(PutBackCommitted(command.command_id))
            loop.call_later(command.back_off_ms / 1000, self.poke, session.node_id)
            row = requeued.get(command.command_id)
            if row is not None and row.state in IN_FLIGHT:
                loop.call_later(command.back_off_ms / 1000, session.handle, BackOffOver(row.command))

    async def _dispatch(self) -> None:
        """Requeue refused commands, then dispatch to the named nodes. A faulty row affects only its own node."""
        if self._to_requeue:
            await self._put_back_all()
        parts = [list(_take_batch(self._to_dispatch))]
        while parts:
            part = parts.pop()
            try:
                await self._dispatch_to(part)
            except StatementFailed:
                if len(part) > 1:
                    middle = len(part) // 2
                    parts += [part[middle:], part[:middle]]
                    continue
                # The next poll retries the node. By then the faulty command may be repaired or have ended.
                log.exception(
                    "the database refused to dispatch a node's commands: retrying at the next poll", node_id=part[0]
                )
            except BaseException:
                self._to_dispatch = {**dict.fromkeys(chain.from_iterable(reversed(parts))), **self._to_dispatch}
                raise

    async def _dispatch_to(self, node_ids: Sequence[str]) -> None:
        live = {node_id: session for node_id in node_ids if (session := self._registry.get(node_id)) is not None}
        # The statement leaves out paused pending commands itself. A held one that it left out would count as settled.
        holding = [node_id for node_id, session in live.items() if session.state.held]
        paused_kinds, restored_ids = await self._what_waits(live) if holding else (frozenset[str](), frozenset[str]())
        if paused_kinds or restored_ids:
            self._paused |= dict.fromkeys(holding)
        demands = []
        for session in live.values():
            demand = state_machine.dispatch_demand(session.state, paused_kinds=paused_kinds, restored_ids=restored_ids)
            if demand is not None:
                demands.append(demand)
            else:  # not queried, so commands may be pending
                session.nothing_pending = False
        if not demands:
            return
        try:
            marked = await delivery.dispatch(self._database, demands, lease=self._lease)
        except StatementFailed:
            raise
        except BaseException as error:
            self._to_dispatch = {**dict.fromkeys(node_ids), **self._to_dispatch}
            if isinstance(error, Unavailable) and not isinstance(error, Conflict):
                self._note_unknown_outcome([live[demand.node_id] for demand in demands])
            raise
        self._metrics.dispatched.inc(sum(map(len, marked.values())))
        async for demand in in_turns(demands):
            self._send(live[demand.node_id], demand, marked.get(demand.node_id, []))

    async def _what_waits(self, live: dict[str, LiveSession]) -> tuple[frozenset[str], frozenset[str]]:
        """Read the paused kinds and the restored commands. If the database is away, the dispatch is tried again."""
        held = [command.command_id for session in live.values() for command in session.state.held]
        try:
            kinds = await dispatch_pauses.kinds(self._database)
            return kinds, await dispatch_pauses.restored_among(self._database, held)
        except Unavailable:
            self._to_dispatch = {**dict.fromkeys(live), **self._to_dispatch}
            raise

    def _send(self, session: LiveSession, demand: DispatchDemand, marked: Sequence[OutgoingCommand]) -> None:
        """Hand a session the commands marked as dispatched. If the session has ended, the next Hello replays them."""
        answer = state_machine.dispatch_outcome(demand, marked)
        marked_lanes = [command.lane for command in marked]
        # More may be pending in a lane that used all its credits, or that had none and was not queried.
        session.nothing_pending = len(demand.lanes) == len(session.state.lanes) and all(
            marked_lanes.count(lane.lane) < lane.pending for lane in demand.lanes
        )
        if answer.commands or answer.settled:
            session.handle(answer)

    def _note_unknown_outcome(self, sessions: Iterable[LiveSession]) -> None:
        """Schedule a search for commands marked as dispatched to these sessions.

        The transaction that marks them may have committed, or may still commit.
        """
        until_ms = self._world.clock.monotonic_ms() + UNKNOWN_OUTCOME_MS
        self._unconfirmed_until_ms.update(dict.fromkeys(sessions, until_ms))
        asyncio.get_running_loop().call_later(RETRY_S, self._poll_now.set)

    async def _send_unconfirmed(self) -> None:
        """Send commands whose commit was not confirmed. Repeat until no such transaction can still be running."""
        unconfirmed = {
            session: until for session, until in self._unconfirmed_until_ms.items() if session.ending is None
        }
        found = await delivery.marked(self._database, [session.key for session in unconfirmed])
        now_ms = self._world.clock.monotonic_ms()
        for session in unconfirmed:
            session.handle(MarkedCommandsFound(tuple(found.get(session.node_id, ()))))
        self._unconfirmed_until_ms = {
            session: until
            for session, until in self._unconfirmed_until_ms.items()
            if session.ending is None and (until > now_ms or session not in unconfirmed)
        }

    async def _check_loop(self) -> None:
        while True:
            await self._check_woken.wait()
            self._check_woken.clear()
            # Nodes that are named meanwhile wait for the next delay, so that they too share statements.
            for _ in range(0, max(len(self._to_check), len(self._new_specs), len(self._requested_specs)), NODES_MAX):
                if not await self._run_guarded(self._check()):
                    await asyncio.sleep(self._world.dice.uniform(RETRY_S / 2, RETRY_S))
            await asyncio.sleep(CHECK_DELAY_S)

    async def _check(self) -> None:
        """Read the cancels, the due times and the newer specs of the nodes that have waited longest."""
        node_ids, new_specs = _take_batch(self._to_check), _take_batch(self._new_specs)
        requested = _take_batch(self._requested_specs)
        try:
            if node_ids:
                await self._check_commands(list(node_ids))
            await self._check_specs(new_specs, requested)
        except BaseException:
            # Retry after any error, even a conflict: a daemon asks for a spec only once.
            self._to_check = {**node_ids, **self._to_check}
            self._new_specs = {**new_specs, **self._new_specs}
            self._requested_specs = {**requested, **self._requested_specs}
            self._check_woken.set()
            raise

    async def _check_commands(self, node_ids: Sequence[str]) -> None:
        found = await delivery.pending_work(self._database, node_ids, ahead_ms=AHEAD_MS)
        async for node_id, command_id, reason in in_turns(found.cancels):
            session = self._registry.get(node_id)
            if session is not None:
                session.handle(CancelRequested(command_id, reason))
        for node_id, due_in_ms in found.due_in_ms.items():
            self._wait_until_due(node_id, due_in_ms)

    async def _check_specs(self, node_ids: Iterable[str], requested: dict[str, LiveSession]) -> None:
        generations = {
            node_id: session.state.offered_generation
            for node_id in node_ids
            if (session := self._registry.get(node_id)) is not None
        }
        generations |= dict.fromkeys(requested, 0)
        if not generations:
            return
        specs = await sessions.newer_specs(self._database, generations=generations)
        async for node_id, spec in in_turns(specs.items()):
            session = self._registry.get(node_id)
            if session is not None:
                session.handle(SpecPublished(spec, requested=requested.get(node_id) is session))

    def _wait_until_due(self, node_id: str, due_in_ms: int) -> None:
        """Dispatch to the node when its next command falls due, and check for the one after it."""
        loop = asyncio.get_running_loop()
        due_at_s = loop.time() + due_in_ms / 1000
        timer = self._due_timers.get(node_id)
        if timer is not None:
            if timer.when() <= due_at_s:
                return
            timer.cancel()
        self._due_timers[node_id] = loop.call_at(due_at_s, self._on_due, node_id)

    def _on_due(self, node_id: str) -> None:
        del self._due_timers[node_id]
        self.notified([node_id])

    async def _poll_loop(self) -> None:
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_S):
                    await self._poll_now.wait()
            self._poll_now.clear()
            if len(self._registry):
                await self._run_guarded(self._poll())

    async def _poll(self) -> None:
        if self._unconfirmed_until_ms:
            await self._send_unconfirmed()
        gateway_id = self._lease.gateway_id
        node_ids = await delivery.nodes_with_work(self._database, gateway_id=gateway_id, ahead_ms=AHEAD_MS)
        generations = await sessions.recently_published_specs(
            self._database, gateway_id=gateway_id, window_ms=SPEC_WINDOW_MS
        )
        behind = [
            node_id
            for node_id, generation in generations.items()
            if (session := self._registry.get(node_id)) is not None and session.state.offered_generation < generation
        ]
        self.published(behind)
        paused, self._paused = self._paused, {}
        self.notified([*node_ids, *paused])

    async def _run_guarded(self, work: Coroutine[Any, Any, None]) -> bool:
        """Await one iteration of a loop, and catch any `BetterComputeError`. False: pause before the next one."""
        try:
            await work
        except Conflict:
            return True
        except Unavailable as error:
            if error.reason != Reason.FENCED:
                log.warning("commands not dispatched: the database is unavailable; retrying", error=error.message)
            return False
        except BetterComputeError:
            log.exception("dispatch failed")
            return False
        return True


def _take_batch(waiting: dict[str, _Value]) -> dict[str, _Value]:
    """Remove and return the `NODES_MAX` nodes that have waited longest."""
    return {node_id: waiting.pop(node_id) for node_id in list(islice(waiting, NODES_MAX))}
