"""Close silent and expired sessions, and store when each node was last heard.

A heartbeat writes nothing. Every 15 s last-seen times are flushed, 500 nodes per transaction. If the flush matches no
row for a session, its node has connected to another gateway: its stream here ends ABORTED. See
docs/internals/sessions.md, "Liveness"; docs/internals/gateway.md, "Batches".
"""

from __future__ import annotations

import asyncio

import structlog

from bettercompute.errors import BetterComputeError, Unavailable
from bettercompute.gateway.fence import LeaseFence
from bettercompute.gateway.metrics import GatewayMetrics
from bettercompute.gateway.registry import SessionRegistry
from bettercompute.gateway.session import LiveSession
from bettercompute.gateway.turns import in_turns
from bettercompute.protocol.statuses import Reason
from bettercompute.session import epochs, liveness
from bettercompute.session.gateway.inputs import Tick, ZombieFound
from bettercompute.session.liveness import FlushRow
from bettercompute.store import sessions
from bettercompute.store.database import Database
from bettercompute.store.sessions import FencingToken
from bettercompute.world import World

log = structlog.get_logger("bettercompute.gateway.liveness")

# Yield to other tasks after this many sessions: checking 5,000 at once would block the loop for tens of milliseconds.
TICKS_PER_TURN = 200


class LivenessLoop:
    """Checks every session of a gateway every 5 s, which is half of the shortest heartbeat interval."""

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
        self._flushed_at_ms = world.clock.monotonic_ms()

    async def run(self) -> None:
        """Check until cancelled."""
        while True:
            await asyncio.sleep(liveness.check_period_ms(liveness.HEARTBEAT_INTERVAL_MS) / 1000)
            await self.check()

    async def check(self) -> None:
        """Hand every session a tick, and flush when it is time."""
        for number, session in enumerate(self._registry, start=1):
            session.handle(Tick(session.progress.last_step_ms))
            if number % TICKS_PER_TURN == 0:
                await asyncio.sleep(0)
        now_ms = self._world.clock.monotonic_ms()
        if now_ms - self._flushed_at_ms >= liveness.FLUSH_PERIOD_MS:
            self._flushed_at_ms = now_ms
            await self.flush()

    async def flush(self) -> None:
        """Write last-seen times, one transaction per sorted chunk. End sessions that another gateway has replaced."""
        for chunk in liveness.flush_chunks(self._registry):
            if not self._fence.trusted():
                return
            try:
                await self._flush_chunk(chunk)
            except Unavailable as error:
                if error.reason == Reason.FENCED:
                    return
                log.warning("last-seen times not flushed", nodes=len(chunk), error=error.message)
            except BetterComputeError:
                log.exception("last-seen times not flushed", nodes=len(chunk))

    async def _flush_chunk(self, chunk: tuple[LiveSession, ...]) -> None:
        now_ms = self._world.clock.monotonic_ms()
        live = {session.node_id: session for session in chunk if session.ending is None}
        rows = [
            FlushRow(
                node_id=session.node_id,
                epoch=session.state.epoch,
                session_id=session.state.session_id,
                age_ms=max(0, now_ms - session.state.last_heard_ms),
                load=None if session.state.load is None else session.state.load.SerializeToString(),
            )
            for session in live.values()
        ]
        matched = await sessions.flush_last_seen(self._database, lease=self._lease, rows=rows)
        async for node_id in in_turns(epochs.zombies(live, matched=matched)):
            self._metrics.zombies.inc()
            live[node_id].handle(ZombieFound())
