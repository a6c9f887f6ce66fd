"""Runs the effects of the session: each is one call to the part of the daemon that does it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

import structlog

from bettercompute.daemon.commands.executor import Executor
from bettercompute.daemon.identity.store import IdentityStore
from bettercompute.daemon.inventory.held import InventoryCache
from bettercompute.daemon.session.relayed import RelayedState
from bettercompute.daemon.session.secrets import SecretClient
from bettercompute.daemon.session.stream import SessionStream
from bettercompute.daemon.session.workload_tokens import WorkloadTokenClient
from bettercompute.daemon.status.conditions import Conditions
from bettercompute.daemon.tunnels.tunnels import Tunnels
from bettercompute.protocol import messages
from bettercompute.session.node import effects as node_effects
from bettercompute.session.node.effects import DaemonEffect
from bettercompute.session.node.inputs import DaemonTick
from bettercompute.world import Clock

log = structlog.get_logger("bcd.session")


@dataclass(frozen=True, slots=True, kw_only=True)
class EffectRunnerParts:
    """The parts of the daemon that effects reach."""

    clock: Clock
    stream: SessionStream
    executor: Executor
    relayed: RelayedState
    tunnels: Tunnels
    identities: IdentityStore
    inventory: InventoryCache
    conditions: Conditions
    secrets: SecretClient
    tokens: WorkloadTokenClient
    load: Callable[[], messages.NodeLoad]


class EffectRunner:
    """The `SessionEffects` of the daemon's `Driver`."""

    def __init__(self, parts: EffectRunnerParts) -> None:
        self._parts = parts
        self.send = parts.stream.send

    def tick(self) -> DaemonTick:
        """Return the host's time and load, and when the gateway was last heard."""
        parts = self._parts
        return DaemonTick(wall_ms=parts.clock.now_ms(), load=parts.load(), last_heard_ms=parts.stream.last_heard_ms)

    async def run(self, effect: DaemonEffect) -> None:
        """Run one effect."""
        parts = self._parts
        match effect:
            case node_effects.StartHandler(command_id, attempt, body):
                parts.executor.start(command_id, attempt=attempt, body=body)
            case node_effects.StopHandler(command_id, reason):
                parts.executor.stop(command_id, reason)
            case node_effects.SendInventory(sections):
                for frame in parts.inventory.frames(sections, now_ms=parts.clock.now_ms()):
                    self.send(frame)
            case node_effects.SetCondition(name, holds, reason, message):
                parts.conditions.set(name, holds=holds, reason=reason, message=message)
            case node_effects.StoreTime(mark_ms):
                await self._store_time(mark_ms)
            case node_effects.ApplyTrust(bundle):
                await parts.relayed.apply_trust(bundle)
            case node_effects.ApplyDesired(desired):
                request = await parts.relayed.apply_desired(desired)
                if request is not None:
                    self.send(messages.AgentFrame(spec_request=request))
            case node_effects.EndSession(reason, message):
                parts.stream.end(reason, message)
            case node_effects.WaitThenDial():
                parts.stream.dial(effect)
            case node_effects.OpenTunnel(request):
                if parts.stream.connection is not None:
                    parts.tunnels.open(request, parts.stream.connection)
            case node_effects.DeliverSecret(response):
                parts.secrets.deliver(response)
            case node_effects.DeliverWorkloadToken(response):
                parts.tokens.deliver(response)
            case _:
                raise AssertionError(f"the driver runs this effect itself: {effect!r}")

    async def _store_time(self, mark_ms: int) -> None:
        """Advance the time mark (a lower bound of server time) in identity.json, which outlives the journal."""
        try:
            await asyncio.to_thread(self._parts.identities.raise_marks, server_time_ms=mark_ms)
        except OSError as error:
            # The journal has the mark, too, and this write is repeated within a minute.
            log.warning("the time mark in identity.json could not be updated", error=error.strerror)
