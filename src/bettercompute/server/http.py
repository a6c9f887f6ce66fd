"""Run an ASGI application on one port, in an event loop that it shares with other parts."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import uvicorn

from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, Status
from bettercompute.transport.listeners import bind

BACKLOG = 512
# How long open requests may run at shutdown. Only long polls need more, and clients repeat those.
GRACEFUL_STOP_S = 3
# Requests that are still open after that are cancelled. They get this long to respond, then their connections are cut.
CANCELLED_STOP_S = 1
# If a client reads nothing of an answer for this long, the connection is cut. Otherwise even a closed connection would
# stay until its client has read everything. The value is twice the limit that the API's event stream has for slow
# readers.
UNREAD_MS_MAX = 60_000


class _Server(uvicorn.Server):
    """uvicorn without signal handlers, because the process decides when to stop."""

    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self.stopping = asyncio.Event()

    async def main_loop(self) -> None:
        """Update the Date header each second. uvicorn's own loop wakes ten times as often, to look for a stop."""
        while not await self.on_tick(0):  # tick 0 always updates the header, and returns whether to exit
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(1):
                    await self.stopping.wait()

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Do not handle signals."""
        yield


class HttpServer:
    """A running application."""

    def __init__(
        self,
        app: Callable[[Any, Any, Any], Awaitable[None]],
        *,
        listener: socket.socket,
        tls: ssl.SSLContext | None = None,
        protocol: type[asyncio.Protocol] | None = None,
        connections_max: int | None = None,
        websocket_bytes_max: int | None = None,
        idle_s: int = 5,
    ) -> None:
        """Serve the ASGI application `app` at once.

        `protocol` is the class for connections. The default is uvicorn's own. `websocket_bytes_max` is the largest
        message of a WebSocket. None: the application has no WebSockets. `idle_s` is how long a connection stays open
        between two requests.
        """
        self._listener = listener
        self._scheme = "http" if tls is None else "https"
        config = uvicorn.Config(
            app,
            log_config=None,
            access_log=False,
            lifespan="off",
            server_header=False,
            timeout_graceful_shutdown=GRACEFUL_STOP_S,
            timeout_keep_alive=idle_s,
            headers=[("keep-alive", f"timeout={idle_s}")],  # so that a client can close first
            h11_max_incomplete_event_size=64 << 10,
            limit_concurrency=connections_max,
            ssl_context_factory=None if tls is None else lambda *_: tls,
            http=protocol or "auto",
            ws="none" if websocket_bytes_max is None else _websocket_protocol(),
            ws_max_size=websocket_bytes_max or 0,
            # Compression gains nothing: tunnels carry compressed or encrypted data, or keystrokes.
            ws_per_message_deflate=False,
            # A client that does not read for a while answers no ping. The application decides when it is gone.
            ws_ping_timeout=None,
        )
        self._server = _Server(config)
        self._task = asyncio.create_task(self._server.serve(sockets=[listener]), name="api")

    @property
    def url(self) -> str:
        """Return the address. A wildcard address is shown as loopback."""
        host, port = self._listener.getsockname()[:2]
        host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)  # noqa: S104 - compared, not bound
        return f"{self._scheme}://[{host}]:{port}" if ":" in host else f"{self._scheme}://{host}:{port}"

    async def stop(self) -> None:
        """Stop listening, let open requests finish for a moment, then close all connections."""
        self._server.should_exit = True
        self._server.stopping.set()
        await self._task
        self._listener.close()
        # uvicorn has cancelled the remaining requests, but waits neither for them nor for their connections.
        state = self._server.server_state
        if state.tasks:
            await asyncio.wait(state.tasks, timeout=CANCELLED_STOP_S)
        for connection in state.connections:
            # A normal close would wait until the client has read everything.
            connection.transport.abort()
        if state.tasks:
            await asyncio.wait(state.tasks)


def _websocket_protocol() -> type[asyncio.Protocol]:
    # Imported late, because a process without WebSockets does not need the library.
    from bettercompute.server.websocket import WebSocketProtocol

    return WebSocketProtocol


def listen(host: str, port: int, *, purpose: str, shared: bool = False) -> socket.socket:
    """Return a listening socket. Raises `Refused` if the address is not available.

    `purpose` names the configuration's table, for that error. Several processes may listen on a `shared` port.
    """
    try:
        family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        listener = _open_listener(family, address[:2], shared=shared)
    except OSError as error:
        raise Refused(
            f"{purpose}: cannot listen on {host} port {port}: {_reason(error)}; choose another address with "
            f"host and port under [{purpose}]",
            status=Status.FAILED_PRECONDITION,
            reason=Reason.INVALID_CONFIG,
        ) from None
    listener.setblocking(False)
    # Connections inherit this option. Otherwise a body after its headers waits 40 ms for the client's delayed ACK.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNREAD_MS_MAX)
    return listener


def _open_listener(family: socket.AddressFamily, address: tuple[Any, ...], *, shared: bool) -> socket.socket:
    listener = socket.socket(family)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        bind(listener, address, shared=shared)
        listener.listen(BACKLOG)
    except OSError:
        listener.close()
        raise
    return listener


def _reason(error: OSError) -> str:
    """Return the system's error text without the address, which asyncio and socket repeat."""
    return os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror or str(error)
