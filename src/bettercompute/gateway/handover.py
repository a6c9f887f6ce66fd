"""Move sessions to other gateways with Drain frames: all of them for a drain, some of them for a rebalance.

`session.gateway.handover` decides how many, and how fast. Here they are chosen at random and asked one after another. A
daemon that is asked closes its stream gracefully within seconds, and its disconnect is written, so the next gateway
does not mistake it for a clone. See docs/operate/operations.md, "Restart gateways without losing sessions".
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable

import structlog

from bettercompute.gateway.config import GatewayConfig
from bettercompute.gateway.metrics import GatewayMetrics
from bettercompute.gateway.peers import GatewayPeers
from bettercompute.gateway.registry import SessionRegistry
from bettercompute.gateway.session import LiveSession
from bettercompute.session.gateway import handover
from bettercompute.session.gateway.handover import GatewayLoad, Rebalance
from bettercompute.session.gateway.inputs import DrainRequested
from bettercompute.world import World

log = structlog.get_logger("bettercompute.gateway.handover")

# The interval between batches of Drain frames. A timer for each frame would cost more than the frame.
TURN_S = 0.05
IDLE_S = 0.5
DRAINING = "draining"
REBALANCE = "rebalance"


class Handover:
    """Hands over the sessions of one gateway id."""

    def __init__(
        self,
        registry: SessionRegistry,
        *,
        peers: GatewayPeers,
        admitting: Callable[[], bool],
        config: GatewayConfig,
        world: World,
        metrics: GatewayMetrics,
    ) -> None:
        self._registry = registry
        self._peers = peers
        self._admitting = admitting
        self._config = config
        self._world = world
        self._metrics = metrics
        self.draining = False
        """While True, all sessions are handed over and new ones are refused."""
        self._changed = asyncio.Event()
        self._rebalance = Rebalance()
        self._drained_session_ids: dict[str, str] = {}

    @property
    def giving(self) -> bool:
        """Return whether a rebalance is moving sessions away from this gateway."""
        return self._rebalance.giving

    def drain(self, wanted: bool) -> None:
        """Start or stop draining. Sessions that were already asked to leave still do."""
        if wanted != self.draining:
            self.draining = wanted
            log.info("drain started" if wanted else "drain cancelled", sessions=len(self._registry))
            self._changed.set()

    async def run(self) -> None:
        """Hand over until cancelled."""
        while True:
            if self.draining:
                await self._drain_turn()
            else:
                await self._rebalance_turn()

    async def _drain_turn(self) -> None:
        """Send Drain to every session that has not had one. A Hello that began before the drain may add a session."""
        if any(session.state.drain_at_ms is None for session in self._registry):
            # A gateway may have started since the last poll, and the nodes must have its address before they leave.
            await self._peers.refresh()
            if not self.draining:
                return
        sessions = self._pick_sessions(len(self._registry))
        rate_per_s = handover.drain_per_s(self._config.handshakes_per_s)
        batch_size = max(1, int(rate_per_s * TURN_S))
        for first in range(0, len(sessions), batch_size):
            self._send_drains(sessions[first : first + batch_size], reason=DRAINING)
            if not await self._pause(batch_size / rate_per_s):
                return
        await self._pause(IDLE_S)

    async def _rebalance_turn(self) -> None:
        """Decide how many sessions leave before the next check, and send them Drain at even intervals."""
        period_s = self._config.rebalance_every_ms / 1000
        chosen = self._pick_sessions(self._decide()) if self._admitting() else []
        self._drained_session_ids = {session.node_id: session.state.session_id for session in chosen}
        if chosen:
            log.info("handing sessions over", sessions=len(chosen), of=len(self._registry), seconds=period_s)
        for session in chosen:
            if not await self._pause(period_s / (len(chosen) + 1)):
                return
            self._send_drains([session], reason=REBALANCE)
        await self._pause(period_s / (len(chosen) + 1))

    def _decide(self) -> int:
        """Return how many sessions to send away before the next check."""
        staying = sum(session.state.drain_at_ms is None for session in self._registry)
        own_load = GatewayLoad(sessions=staying, sessions_max=self._config.streams_max)
        self._rebalance, count = handover.plan_rebalance(
            self._rebalance, own=own_load, others=self._peers.loads, returned=sum(1 for _ in self._reconnected_here())
        )
        return count

    def _reconnected_here(self) -> Iterable[str]:
        for node_id, session_id in self._drained_session_ids.items():
            session = self._registry.get(node_id)
            if session is not None and session.state.session_id != session_id:
                yield node_id

    def _pick_sessions(self, count: int) -> list[LiveSession]:
        """Return up to `count` random sessions that have not been sent a Drain."""
        if not count:
            return []
        candidates = [session for session in self._registry if session.state.drain_at_ms is None]
        candidates.sort(key=lambda _: self._world.dice.uniform(0, 1))
        return candidates[:count]

    def _send_drains(self, sessions: Iterable[LiveSession], *, reason: str) -> None:
        for session in sessions:
            if session.ending is None:
                delay_ms = round(self._world.dice.uniform(0, handover.RECONNECT_AFTER_MS))
                session.handle(DrainRequested(reconnect_after_ms=delay_ms, reason=reason))
                self._metrics.handed_over.labels(reason=reason).inc()

    async def _pause(self, seconds: float) -> bool:
        """Sleep and return True. Return False early if a drain starts or stops."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._changed.wait()
            self._changed.clear()
            return False
        return True
