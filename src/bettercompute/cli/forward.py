"""`better-compute forward`: forward local ports to a node, or to hosts behind it. Each connection has a tunnel."""

from __future__ import annotations

import argparse
import asyncio
import errno
import re
import socket
import struct
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.light_command import Argument, LightCommand, say
from bettercompute.cli.tunnel_client import ClientTunnel, open_tunnel
from bettercompute.cli.tunnel_ends import describe_close
from bettercompute.cli.tunnel_streams import both_ways
from bettercompute.errors import BetterComputeError
from bettercompute.protocol.addresses import authority_of
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.tunnel_frames import Closed, Data, InputEnd
from bettercompute.protocol.tunnel_requests import PORT_MAX, ConsoleRequest, TcpRequest
from bettercompute.session.tunnels import DATA_BYTES_MAX, TUNNELS_PER_INSTANCE_MAX, TUNNELS_PER_NODE_MAX

LOOPBACK: Final = "127.0.0.1"

_PORTS: Final = re.compile(r"(?:(?P<local>\d+):)?(?:(?P<host>\[[^\]]+\]|[^:\[\]]+):)?(?P<remote>\d+)", re.ASCII)


@dataclass(frozen=True, slots=True)
class Forwarding:
    """A local port, and the address that the node connects to."""

    port: int
    host: str
    host_port: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Listener:
    """A local port, and the tunnel that each of its connections gets."""

    port: int
    request: TcpRequest | ConsoleRequest
    target: str
    """Where it leads, for messages."""
    other_port: str
    """What to type if the port is taken."""


def parse_forwarding(text: str) -> Forwarding:
    """Parse `5432`, `8080:80`, `8080:10.0.0.5:80` or `8080:[fd00::1]:80`. Refuses everything else."""
    match = _PORTS.fullmatch(text.strip())
    if match is not None and (match["local"] or not match["host"]):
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
    forwardings = [parse_forwarding(port) for port in ports]
    api = ApiClient.from_environment(options.api)
    api.get(path_of("nodes", node))  # report a wrong name now, not at the first connection
    listeners = [
        Listener(
            port=one.port,
            request=TcpRequest(host=one.host, port=one.host_port, why=options.why),
            target=authority_of(one.host, one.host_port),
            other_port=f"{10_000 + one.port % 10_000}:{authority_of(one.host, one.host_port)}",
        )
        for one in forwardings
    ]
    asyncio.run(listen(api, node, listeners, address=options.listen))
    return 0


async def listen(api: ApiClient, name: str, listeners: Sequence[Listener], *, address: str) -> None:
    """Forward connections to the node or instance with this name, until cancelled."""
    servers = []
    to_instance = listeners[0].request.instance
    kind, limit = ("an instance", TUNNELS_PER_INSTANCE_MAX) if to_instance else ("a node", TUNNELS_PER_NODE_MAX)
    # Connections beyond the limit wait until another one closes.
    slots = asyncio.Semaphore(limit)
    for listener in listeners:

        async def serve(
            reader: asyncio.StreamReader, writer: asyncio.StreamWriter, listener: Listener = listener
        ) -> None:
            if slots.locked():
                say(f"{kind} accepts {limit} connections at once: this one waits until another closes")
            async with slots:
                await _forward_connection(api, name, listener, reader, writer)

        try:
            server = await asyncio.start_server(serve, address, listener.port, limit=DATA_BYTES_MAX)
        except OSError as error:
            raise _cannot_listen(error, address, listener) from None
        except UnicodeError:  # a DNS label is empty or too long
            raise refuse(Reason.BAD_REQUEST, f"--listen {address!a} is not an address: write {LOOPBACK}") from None
        servers.append(server)
        for sock in server.sockets:
            local_address = authority_of(*sock.getsockname()[:2])
            sys.stdout.write(f"{local_address} -> {listener.target} of {name}\n")
    sys.stdout.flush()
    await asyncio.gather(*(server.serve_forever() for server in servers))


def _cannot_listen(error: OSError, address: str, listener: Listener) -> Exception:
    local_address = authority_of(address, listener.port)
    if error.errno in {errno.EADDRINUSE, errno.EACCES}:
        why = "another program listens there" if error.errno == errno.EADDRINUSE else "that port requires root"
        return refuse(Reason.BAD_REQUEST, f"{local_address}: {why}; use another port, as in {listener.other_port}")
    return refuse(Reason.BAD_REQUEST, f"{local_address}: {error.strerror or error}")


async def _forward_connection(
    api: ApiClient, name: str, listener: Listener, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Forward one connection. On failure, print a line and reset the client's connection."""
    tunnel: ClientTunnel | Closed | None = None
    request = listener.request
    prefix = f"{listener.target}: "  # the node's own messages begin with it too
    try:
        tunnel = await open_tunnel(
            api, request.instance or name, request, noun="instances" if request.instance else "nodes"
        )
        if isinstance(tunnel, ClientTunnel):
            closed = await both_ways(_to_local(tunnel, writer), _to_node(tunnel, reader))
        else:
            closed = tunnel
        if not closed.reason:
            writer.close()
            return
        say(prefix + describe_close(closed, node=name).removeprefix(prefix))
    except BetterComputeError as error:
        say(prefix + error.message.removeprefix(prefix))
    except OSError:
        pass  # the local client has gone
    finally:
        if isinstance(tunnel, ClientTunnel):
            tunnel.close()
        if not writer.is_closing():
            _reset(writer)


def _reset(writer: asyncio.StreamWriter) -> None:
    """Reset a connection, so that the client cannot mistake the failure for the end of the data."""
    sock: socket.socket = writer.get_extra_info("socket")
    with suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()


async def _to_node(tunnel: ClientTunnel, reader: asyncio.StreamReader) -> None:
    while data := await reader.read(DATA_BYTES_MAX):
        await tunnel.send(data)
    tunnel.end_input()


async def _to_local(tunnel: ClientTunnel, writer: asyncio.StreamWriter) -> Closed:
    while True:
        frame = await tunnel.receive()
        if isinstance(frame, Closed):
            return frame
        if isinstance(frame, Data):
            writer.write(frame.data)
            await writer.drain()
        elif isinstance(frame, InputEnd):
            with suppress(OSError):
                writer.write_eof()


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
