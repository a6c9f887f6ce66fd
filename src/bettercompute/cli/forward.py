"""`better-compute forward`: forward local ports to a node, or to hosts behind it.

The connections to one port share a tunnel. With an older daemon or control plane, each has a tunnel of its own.
"""

from __future__ import annotations

import argparse
import asyncio
import errno
import re
import socket
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.light_command import Argument, LightCommand, say
from bettercompute.cli.shared_tunnel import SharedTunnel
from bettercompute.cli.tunnel_client import ClientTunnel, open_tunnel
from bettercompute.cli.tunnel_ends import describe_close
from bettercompute.cli.tunnel_streams import both_ways
from bettercompute.errors import BetterComputeError
from bettercompute.protocol.addresses import authority_of
from bettercompute.protocol.capabilities import TUNNEL
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.tunnel_frames import Closed, Data, InputEnd
from bettercompute.protocol.tunnel_requests import PORT_MAX, ConsoleRequest, TcpRequest
from bettercompute.session.tunnels import (
    INPUT_BYTES_MAX,
    TUNNELS_PER_INSTANCE_MAX,
    TUNNELS_PER_NODE_MAX,
    TunnelReason,
    places_for,
    refuse_tunnel,
)
from bettercompute.transport.multiplexer import WindowReserve, reset_socket

LOOPBACK: Final = "127.0.0.1"

# The reasons with which a shared tunnel is refused by an older API (BAD_REQUEST), gateway (BAD_FRAME) or daemon
# (NO_TUNNELS). A customer gets NOT_CONNECTED instead, which hides the cause.
_CANNOT_SHARE: Final = (Reason.BAD_REQUEST, TunnelReason.BAD_FRAME, TunnelReason.NO_TUNNELS, TunnelReason.NOT_CONNECTED)
# How long to wait before trying a shared tunnel again, because the other end may have been upgraded.
_RETRY_SHARING_S: Final = 60.0
# How long a connection that needs a tunnel of its own waits for another one to close.
_SLOT_WAIT_S: Final = 30.0

# Matches [LOCAL_PORT:][HOST:]REMOTE_PORT. An IPv6 host is in brackets.
_PORTS: Final = re.compile(r"(?:(?P<local>\d+):)?(?:(?P<host>\[[^\]]+\]|[^:\[\]]+):)?(?P<remote>\d+)", re.ASCII)


@dataclass(frozen=True, slots=True)
class Forwarding:
    """A local port, and the address that the node connects to."""

    port: int
    host: str
    host_port: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Listener:
    """A local port, and the tunnel that its connections need."""

    port: int
    request: TcpRequest | ConsoleRequest
    target: str
    """The remote end, for messages."""
    other_port: str
    """The argument to suggest if the local port is in use."""


def parse_forwarding(text: str) -> Forwarding:
    """Parse `5432`, `8080:80`, `8080:10.0.0.5:80` or `8080:[fd00::1]:80`. Refuses everything else."""
    match = _PORTS.fullmatch(text.strip())
    if match is not None and (match["local"] or not match["host"]):  # a host needs a local port before it
        remote_port = int(match["remote"])
        local_port = int(match["local"] or remote_port)
        if local_port <= PORT_MAX and 0 < remote_port <= PORT_MAX:
            return Forwarding(local_port, (match["host"] or LOOPBACK).strip("[]"), remote_port)
    raise refuse(
        Reason.BAD_REQUEST,
        f"{text!a} is not a port to forward: write 5432, 8080:80 or 8080:10.0.0.5:80, from 1 to {PORT_MAX}",
    )


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options of `forward`."""
    parser.add_argument(
        "--listen",
        metavar="ADDRESS",
        default=LOOPBACK,
        help=f"The address to listen on: 0.0.0.0 admits anyone who can reach this machine. Default: {LOOPBACK}.",
    )
    parser.add_argument("--why", metavar="TEXT", default="", help="The reason, for the audit log.")


def run(options: argparse.Namespace) -> int:
    """Listen until the process is ended."""
    node, *ports = options.words
    forwardings = [_parse_with_localhost_default(port) for port in ports]
    api = ApiClient.from_environment(options.api)
    _check_node(api, node)
    listeners = [
        Listener(
            port=forwarding.port,
            request=TcpRequest(host=forwarding.host, port=forwarding.host_port, why=options.why),
            target=authority_of(forwarding.host, forwarding.host_port),
            # For port 80, suggest 10080.
            other_port=f"{10_000 + forwarding.port % 10_000}:{authority_of(forwarding.host, forwarding.host_port)}",
        )
        for forwarding in forwardings
    ]
    asyncio.run(listen(api, node, listeners, address=options.listen))
    return 0


def _parse_with_localhost_default(text: str) -> Forwarding:
    """Parse a forwarding with the default host `localhost`, for which the node tries both 127.0.0.1 and ::1."""
    forwarding = parse_forwarding(text)
    names_host = text.count(":") > 1
    return forwarding if names_host else replace(forwarding, host="localhost")


def _check_node(api: ApiClient, name: str) -> None:
    """Report a wrong name or a node without tunnels now, not at the first connection."""
    node = api.get(path_of("nodes", name))
    if node.get("state") == "connected" and TUNNEL not in node["session"]["capabilities"]:
        raise refuse_tunnel(
            TunnelReason.NO_TUNNELS,
            f"node {name} has no tunnels: connect it by gRPC if it uses a WebSocket, or else upgrade its bcd",
        )


async def listen(api: ApiClient, name: str, listeners: Sequence[Listener], *, address: str) -> None:
    """Forward connections to the node or instance with this name, until cancelled."""
    forwarder = _Forwarder(api, name, listeners[0].request)
    with ExitStack() as stack:
        servers = [(listener, server) for listener in listeners for server in _bind(address, listener, stack)]
        for listener, server in servers:
            sys.stdout.write(f"{authority_of(*server.getsockname()[:2])} -> {listener.target} of {name}\n")
        sys.stdout.flush()
        await asyncio.gather(*(forwarder.accept(server, listener) for listener, server in servers))


def _bind(address: str, listener: Listener, stack: ExitStack) -> list[socket.socket]:
    """Listen on each address of a name, except those of a family that this machine lacks."""
    servers, errors = [], []
    try:
        found = socket.getaddrinfo(address or None, listener.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except OSError as error:
        raise _cannot_listen(error, address, listener) from None
    except UnicodeError:  # a DNS label is empty or too long
        raise refuse(Reason.BAD_REQUEST, f"--listen {address!a} is not an address: write {LOOPBACK}") from None
    for family, _, _, _, local in dict.fromkeys(found):
        try:
            servers.append(stack.enter_context(socket.create_server(local, family=family, backlog=socket.SOMAXCONN)))
        except OSError as error:
            if error.errno not in {errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL}:
                raise _cannot_listen(error, address, listener) from None
            errors.append(error)
    if not servers:
        raise _cannot_listen(errors[0], address, listener)
    return servers


def _cannot_listen(error: OSError, address: str, listener: Listener) -> Exception:
    local_address = authority_of(address, listener.port)
    if error.errno in {errno.EADDRINUSE, errno.EACCES}:
        why = "another program listens there" if error.errno == errno.EADDRINUSE else "that port requires root"
        return refuse(Reason.BAD_REQUEST, f"{local_address}: {why}; use another port, as in {listener.other_port}")
    return refuse(Reason.BAD_REQUEST, f"{local_address}: {error.strerror or error}")


class _Forwarder:
    """Takes the connections of all listeners to one node or instance."""

    def __init__(self, api: ApiClient, name: str, request: TcpRequest | ConsoleRequest) -> None:
        self._api, self._name = api, name
        self._shared: dict[Listener, SharedTunnel] = {}
        self._reserve = WindowReserve()
        """The memory from which the streams of all shared tunnels enlarge their flow-control windows."""
        self._unshared_until_s = 0.0
        """Until this monotonic time, connections do not try a shared tunnel."""
        # A node or instance allows only so many tunnels, and some of these slots should stay free for shells. An older
        # control plane and daemon do not enforce that, so unshared tunnels are limited here.
        self._unshared_tunnels_max = places_for(
            request.op, TUNNELS_PER_INSTANCE_MAX if request.instance else TUNNELS_PER_NODE_MAX
        )
        self._unshared_slots = asyncio.Semaphore(self._unshared_tunnels_max)
        self._tasks: set[asyncio.Task[None]] = set()

    async def accept(self, server: socket.socket, listener: Listener) -> None:
        """Forward the connections of a listening socket, until cancelled."""
        server.setblocking(False)
        while True:
            try:
                connection, _ = await asyncio.get_running_loop().sock_accept(server)
            except ConnectionError:  # the client has given up
                continue
            except OSError as error:
                say(f"{listener.target}: cannot accept a connection: {error.strerror}; see `ulimit -n`")
                await asyncio.sleep(1)
                continue
            self._track_task(asyncio.create_task(self._forward(connection, listener)))

    def _track_task(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _forward(self, connection: socket.socket, listener: Listener) -> None:
        """Forward one connection. On failure, print a line and reset it."""
        try:
            was_handled = await self._through_shared_tunnel(connection, listener)
            if not was_handled:
                await self._forward_unshared(connection, listener)
        finally:
            reset_socket(connection)  # it is closed by now if all went well

    async def _through_shared_tunnel(self, connection: socket.socket, listener: Listener) -> bool:
        """Forward a connection through the listener's shared tunnel. Return False if it needs a tunnel of its own.

        True means that nothing is left to do: the connection was forwarded, or its failure was reported.
        """
        if not isinstance(listener.request, TcpRequest) or time.monotonic() < self._unshared_until_s:
            return False
        tunnel = self._shared.get(listener)
        if tunnel is None or not tunnel.usable:
            tunnel = self._shared[listener] = SharedTunnel(
                partial(self._open, replace(listener.request, multiplex=True)),
                reserve=self._reserve,
                report=partial(self._report, listener),
            )
            self._track_task(tunnel.task)
        refusal = await tunnel.refusal()  # waits for the tunnel to open; None means that it has
        if refusal is None:
            if tunnel.usable:  # otherwise the tunnel closed at once, and has reported why
                await tunnel.carry(connection)
        elif refusal.reason in _CANNOT_SHARE:
            return False
        else:
            self._report(listener, refusal)
        return True

    async def _forward_unshared(self, connection: socket.socket, listener: Listener) -> None:
        """Wait until another unshared tunnel is allowed, and forward the connection through one."""
        limit = f"{self._name} accepts {self._unshared_tunnels_max} connections at once"
        if self._unshared_slots.locked():
            say(f"{limit}: this one waits until another closes")
        try:
            async with asyncio.timeout(_SLOT_WAIT_S):
                await self._unshared_slots.acquire()
        except TimeoutError:
            say(f"{limit}, and none has closed in {_SLOT_WAIT_S:g} s: upgrade bcd and the control plane for more")
            return
        try:
            await self._through_own_tunnel(connection, listener)
        except BetterComputeError as error:
            self._report(listener, Closed(reason=error.reason, message=error.message))
        except OSError:
            pass  # the local client has gone
        finally:
            self._unshared_slots.release()

    async def _through_own_tunnel(self, connection: socket.socket, listener: Listener) -> None:
        tunnel = await self._open(listener.request)
        if isinstance(tunnel, Closed):
            self._report(listener, tunnel)
            return
        # An unshared tunnel has opened where a shared one was not possible, so stop trying to share for a while.
        if time.monotonic() >= self._unshared_until_s:
            self._unshared_until_s = time.monotonic() + _RETRY_SHARING_S
        with closing(tunnel):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            closed = await both_ways(_to_local(tunnel, connection), _to_node(tunnel, connection))
        if closed.reason:
            self._report(listener, closed)
        else:
            connection.close()

    async def _open(self, request: TcpRequest | ConsoleRequest) -> ClientTunnel | Closed:
        noun = "instances" if request.instance else "nodes"
        return await open_tunnel(self._api, request.instance or self._name, request, noun=noun)

    def _report(self, listener: Listener, closed: Closed) -> None:
        prefix = f"{listener.target}: "  # the node's own messages begin with it too
        say(prefix + describe_close(closed, node=self._name).removeprefix(prefix))


async def _to_node(tunnel: ClientTunnel, connection: socket.socket) -> None:
    while data := await asyncio.get_running_loop().sock_recv(connection, INPUT_BYTES_MAX):
        await tunnel.send(data)
        await asyncio.sleep(0)  # neither call yields while data is ready
    tunnel.end_input()


async def _to_local(tunnel: ClientTunnel, connection: socket.socket) -> Closed:
    while True:
        frame = await tunnel.receive()
        if isinstance(frame, Closed):
            return frame
        if isinstance(frame, Data):
            await asyncio.get_running_loop().sock_sendall(connection, frame.data)
        elif isinstance(frame, InputEnd):
            with suppress(OSError):
                connection.shutdown(socket.SHUT_WR)


def _suggest(words: Sequence[str]) -> str:
    """Suggest `NODE PORT` to a user who typed `NODE:PORT`."""
    node, _, port = "".join(words).partition(":")
    return f"{node} {port}" if port and not node.isdigit() else ""


COMMAND = LightCommand(
    name="forward",
    description="Forward local ports to a node.",
    arguments=(
        Argument("NODE", "The node's id."),
        Argument("PORT", "5432, 8080:80 (local:remote), or 8080:10.0.0.5:80 for a host behind the node.", several=True),
    ),
    add_options=add_options,
    run=run,
    suggest=_suggest,
)
