"""gRPC on a Unix socket, without TLS: for two programs on one host.

The owner and the mode of the socket file decide who may connect.
"""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

from bettercompute.transport.calls import CallEnded, DialFailed, DialKind, EndKind, Handler, Peer
from bettercompute.transport.client import SocketConnection
from bettercompute.transport.client_protocol import ClientProtocol
from bettercompute.transport.h2_connection import MemoryBudget
from bettercompute.transport.h2_protocol import read_buffer
from bettercompute.transport.limits import LOCAL_LIMITS, TransportLimits
from bettercompute.transport.server import Listener
from bettercompute.transport.server_protocol import ServerProtocol
from bettercompute.world import World

# What gRPC clients send as `:authority` on a Unix socket.
AUTHORITY = "localhost"


async def dial_socket(
    path: Path, *, world: World, limits: TransportLimits = LOCAL_LIMITS, timeout_s: float
) -> SocketConnection:
    """Connect to the server that listens on `path`. Raises `DialFailed`."""
    link = ClientProtocol(world=world, limits=limits, buffer=read_buffer(), authority=AUTHORITY, scheme="http")
    try:
        async with asyncio.timeout(timeout_s):
            await asyncio.get_running_loop().create_unix_connection(lambda: link, str(path))
            await link.first_frame
    except TimeoutError:
        link.lose(EndKind.CLOSED_HERE, "the dial was abandoned")
        raise DialFailed(DialKind.TIMEOUT, f"{path}: no HTTP/2 within {timeout_s} s") from None
    except OSError as error:
        raise DialFailed(DialKind.CONNECT, f"{path}: {error.strerror or error}") from None
    except CallEnded as end:
        raise DialFailed(DialKind.NOT_HTTP2, f"{path}: no HTTP/2: {end.message}") from None
    except BaseException:
        link.lose(EndKind.CLOSED_HERE, "the dial was abandoned")
        raise
    return SocketConnection(link, server_certificate=None, serving_ca_pem=None)


class SocketServer(Listener):
    """A running listener on a Unix socket."""

    def __init__(self, handler: Handler, *, world: World, limits: TransportLimits) -> None:
        super().__init__(handler, limits=limits)
        self._world = world
        self._buffer = read_buffer()
        self._server: asyncio.AbstractServer | None = None

    async def start(self, path: Path) -> None:
        """Listen. A socket file that an earlier process has left is replaced. Raises OSError."""
        self._server = await self._loop.create_unix_server(self._new_link, sock=_bind(path))

    def _new_link(self) -> ServerProtocol:
        return ServerProtocol(
            world=self._world,
            limits=self._limits,
            buffer=self._buffer,
            allowance=MemoryBudget(self._limits.anonymous_held_bytes_max),
            peer=Peer(AUTHORITY, 0),
            opened=self._links.add,
            closed=self._links.discard,
            start_call=self._start_call,
        )

    def _stop_accepting(self) -> None:
        self.accepting = False
        if self._server is not None:
            self._server.close()


async def serve_socket(
    handler: Handler, path: Path, *, world: World, limits: TransportLimits = LOCAL_LIMITS
) -> SocketServer:
    """Start a listener on `path`, which only its owner can reach. Raises OSError if it cannot be made."""
    server = SocketServer(handler, world=world, limits=limits)
    await server.start(path)
    return server


def _bind(path: Path) -> socket.socket:
    """Return a socket that is bound to a new file. Its mode is set to 0600 before a client can connect."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    try:
        if path.is_socket():
            path.unlink()
        sock.bind(str(path))
        path.chmod(0o600)
    except BaseException:
        sock.close()
        raise
    return sock
