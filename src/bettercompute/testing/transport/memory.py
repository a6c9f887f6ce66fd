"""Calls without sockets: the interface of `transport.calls` in memory, for tests and the simulator.

Limits, ordering and errors are the same as over TLS. Tests set network faults on the connection: latency, a cut, or a
partition. As with TCP, a partition loses nothing until the PINGs would time out. This module reads only the injected
clock (`World.clock`) and waits only on the event loop, so it also runs on virtual time.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Mapping

from bettercompute.testing.transport.calls import NETWORK, Line, MemoryClientCall, MemoryServerCall
from bettercompute.transport.calls import (
    NO_METADATA,
    CallEnded,
    EndKind,
    Handler,
    Peer,
    ServerCertificate,
)
from bettercompute.transport.client import unary_on
from bettercompute.transport.limits import DEFAULT_LIMITS, TransportLimits
from bettercompute.transport.server import run_handler
from bettercompute.world import Clock, World


class MemoryServer:
    """The in-memory counterpart of `Server`: `connect` takes the place of listening and dialing."""

    def __init__(self, handler: Handler, *, world: World, limits: TransportLimits = DEFAULT_LIMITS) -> None:
        self.accepting = True
        self._handler = handler
        self._world = world
        self._limits = limits
        # Dicts serve as ordered sets. The order of a real set depends on memory addresses, so runs would differ.
        self._connections: dict[MemoryConnection, None] = {}
        self._tasks: dict[asyncio.Task[None], None] = {}
        # Handlers run in the server's context, not in the client's.
        self._context = contextvars.copy_context()

    @property
    def connection_count(self) -> int:
        """Return how many connections are open."""
        return len(self._connections)

    @property
    def call_count(self) -> int:
        """Return how many handlers run."""
        return len(self._tasks)

    def connect(
        self,
        *,
        certificate_chain: tuple[bytes, ...] = (),
        address: str = "127.0.0.1",
        port: int = 0,
        server_certificate: ServerCertificate | None = None,
        latency_s: Callable[[], float] | None = None,
        clock: Clock | None = None,
    ) -> MemoryConnection:
        """Return a new connection to this server; raises `CallEnded` when it accepts none.

        `clock` is the client's clock, if it runs on another simulated host than the server.
        """
        if not self.accepting:
            raise CallEnded(EndKind.GOING_AWAY, "the server takes no connections")
        connection = MemoryConnection(
            self,
            peer=Peer(address, port, certificate_chain),
            server_certificate=server_certificate,
            latency_s=latency_s,
            clock=self._world.clock if clock is None else clock,
        )
        self._connections[connection] = None
        return connection

    def announce_close(self) -> None:
        """Refuse new connections and calls. Open calls continue."""
        self.accepting = False
        for connection in list(self._connections):
            connection.going_away()

    async def close(self, *, drain_ms: int | None = None) -> None:
        """Close as `Server.close` does."""
        self.announce_close()
        wait_s = (self._limits.drain_ms if drain_ms is None else drain_ms) / 1000
        if self._tasks and wait_s > 0:
            await asyncio.wait(self._tasks, timeout=wait_s)
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for connection in list(self._connections):
            connection.cut(EndKind.CLOSED_HERE, "the server is stopping")

    def start(self, call: MemoryServerCall) -> None:
        """Run the handler for a call."""
        running = run_handler(self._handler, call)
        task = asyncio.get_running_loop().create_task(running, context=self._context.copy())
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)

    def forget(self, connection: MemoryConnection) -> None:
        """Drop a connection that is gone."""
        self._connections.pop(connection, None)

    @property
    def world(self) -> World:
        """Return the server's `World`."""
        return self._world

    @property
    def limits(self) -> TransportLimits:
        """Return its limits."""
        return self._limits


class MemoryConnection:
    """A `Connection` in memory, seen by both ends, and the network between them."""

    def __init__(
        self,
        server: MemoryServer,
        *,
        peer: Peer,
        server_certificate: ServerCertificate | None,
        latency_s: Callable[[], float] | None,
        clock: Clock,
    ) -> None:
        self.server_certificate = server_certificate
        self.serving_ca_pem: bytes | None = None
        self.closed = asyncio.Event()
        self.end: CallEnded | None = None
        self.peer = peer
        self._server = server
        self._limits = server.limits
        self._calls: dict[MemoryClientCall, None] = {}
        self._going_away = False
        self._ping_timeout: asyncio.TimerHandle | None = None
        # A `Line` is one direction of the connection. Each times its arrivals by the clock of its receiver.
        self.to_server = Line(clock=server.world.clock, latency_s=latency_s, changed=self._on_line_changed)
        self.to_client = Line(clock=clock, latency_s=latency_s, changed=self._on_line_changed)

    @property
    def last_heard_ms(self) -> int:
        """Return when the client last heard the server. While both lines deliver, that is the current time."""
        return self.to_client.heard_ms(answering=self.to_server)

    @property
    def server_heard_ms(self) -> int:
        """Return when the server last heard the client."""
        return self.to_server.heard_ms(answering=self.to_client)

    async def call(self, path: str, metadata: Mapping[str, str] = NO_METADATA) -> MemoryClientCall:
        """Open a call."""
        if self.end is not None:
            raise CallEnded(self.end.kind, self.end.message)
        if self._going_away:
            raise CallEnded(EndKind.GOING_AWAY, "the server is going away")
        if len(self._calls) >= self._limits.streams_max:
            raise CallEnded(
                EndKind.REFUSED_STREAM,
                f"the server accepts no more calls on this connection: it has {len(self._calls)}",
            )
        call = MemoryClientCall(limits=self._limits, ended=self._on_call_ended)
        server_call = MemoryServerCall(
            path=path,
            metadata=dict(metadata),
            peer=self.peer,
            limits=self._limits,
            heard_ms=lambda: self.server_heard_ms,
        )
        call.join(server_call, to_server=self.to_server, to_client=self.to_client)
        self._calls[call] = None
        self.to_server.deliver(lambda: self._server.start(server_call))
        return call

    async def unary(
        self, path: str, request: bytes, *, metadata: Mapping[str, str] = NO_METADATA, timeout_s: float
    ) -> bytes:
        """Send one message and return the one answer."""
        return await unary_on(await self.call(path, metadata), request, timeout_s=timeout_s)

    def close(self) -> None:
        """End the connection."""
        self.cut(EndKind.CLOSED_HERE, "the connection was closed here")

    def close_when_unused(self) -> None:
        """Open no new calls, and end the connection after its last call."""
        self.going_away()

    async def wait_closed(self) -> None:
        """Wait until it is gone."""
        await self.closed.wait()

    # The network

    def cut(self, kind: EndKind = EndKind.CONNECTION_LOST, text: str = "the connection was lost") -> None:
        """Cut the connection at both ends and drop everything in transit."""
        if self.end is not None:
            return
        self.end = CallEnded(kind, text)
        self.to_server.close()
        self.to_client.close()
        if self._ping_timeout is not None:
            self._ping_timeout.cancel()
        for call in list(self._calls):
            call.cut(self.end)
        self._server.forget(self)
        self.closed.set()

    def going_away(self) -> None:
        """Send GOAWAY: refuse new calls, and close after the last one."""
        self._going_away = True
        self._close_if_going_away_and_idle()

    def _on_call_ended(self, call: MemoryClientCall) -> None:
        self._calls.pop(call, None)
        self._close_if_going_away_and_idle()

    def _close_if_going_away_and_idle(self) -> None:
        if self._going_away and not self._calls:
            self.cut(EndKind.GOING_AWAY, "the server is going away")

    def _on_line_changed(self) -> None:
        """Start the PING timeout when a partition holds either direction, and cancel it when both deliver again."""
        partitioned = self.to_server.held or self.to_client.held
        if partitioned and self._ping_timeout is None:
            wait_s = self._limits.ping_interval_ms * self._limits.pings_unanswered_max / 1000
            text = "no PING was answered"
            self._ping_timeout = asyncio.get_running_loop().call_later(
                wait_s, self.cut, EndKind.PING_TIMEOUT, text, context=NETWORK
            )
        elif not partitioned and self._ping_timeout is not None:
            self._ping_timeout.cancel()
            self._ping_timeout = None
