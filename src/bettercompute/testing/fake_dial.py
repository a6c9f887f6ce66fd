"""How a FakeDaemon reaches a gateway: real HTTP/2 over TLS, a WebSocket, or a stream pair in memory."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace

from bettercompute.daemon.config import WebSocketSettings
from bettercompute.daemon.identity.store import LoadedIdentity
from bettercompute.daemon.identity.websocket import NodeHandshake, by_websocket
from bettercompute.testing.transport.memory import MemoryServer
from bettercompute.transport import streams
from bettercompute.transport.limits import HOST_LIMITS
from bettercompute.transport.streams import Connection, DialTarget, TransportLimits
from bettercompute.world import World

Dial = Callable[[], Awaitable[Connection]]


def over_tls(target: DialTarget, *, world: World, limits: TransportLimits = HOST_LIMITS) -> Dial:
    """Return a dial function for a real gateway. The first dial fetches the pinned CA, and later ones reuse it.

    The keys are read once and not at each dial, because a thousand FakeDaemons share one CPU.
    """
    current_target = target
    prepared = streams.prepare(target)

    async def dial() -> Connection:
        nonlocal current_target, prepared
        connection = await streams.dial(current_target, world=world, limits=limits, prepared=prepared)
        if current_target.serving_ca_pem is None:
            current_target = replace(current_target, serving_ca_pem=connection.serving_ca_pem)
            prepared = streams.prepare(current_target)
        return connection

    return dial


def over_websocket(settings: WebSocketSettings, identity: LoadedIdentity, *, world: World) -> Dial:
    """Return a dial function for a gateway's WebSocket listener. It uses no proxy."""

    async def dial() -> Connection:
        handshake = NodeHandshake(identity, url=settings.url, server_time_ms=world.clock.now_ms, world=world)
        pins = identity.trust.content.serving_ca_pins
        return by_websocket(settings, serving_ca_pins=pins, environment={}, handshake=handshake, world=world)

    return dial


def in_memory(
    server: Callable[[], MemoryServer], *, certificate_chain: tuple[bytes, ...], address: str = "127.0.0.1"
) -> Dial:
    """Return a dial function that connects to the current in-memory server."""

    async def dial() -> Connection:
        return server().connect(certificate_chain=certificate_chain, address=address)

    return dial
