"""Tunnels to a TCP port that this node reaches, and to its SSH server."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Sequence
from typing import Final

from bettercompute.daemon.access import AccessSettings, check_tcp
from bettercompute.daemon.tunnels.stream import TunnelStream
from bettercompute.daemon.tunnels.tasks import run_with_background
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.addresses import authority_of
from bettercompute.protocol.tunnel_requests import SshRequest, TcpRequest
from bettercompute.session.tunnels import DATA_BYTES_MAX, TunnelReason, refuse_tunnel
from bettercompute.transport.multiplexer import reset_socket

# The connect timeout. A host that drops packets never answers.
CONNECT_S: Final = 10.0

# The family, and the socket address: (IP address, port).
_Address = tuple[socket.AddressFamily, tuple[str, int]]


async def tunnel_tcp(stream: TunnelStream, request: TcpRequest, *, settings: AccessSettings) -> messages.TunnelClosed:
    """Connect to the request's address, if the host allows it, and relay bytes until both ends have sent everything."""
    return await relay(stream, await connect_tcp(request, settings=settings))


async def connect_tcp(request: TcpRequest, *, settings: AccessSettings) -> socket.socket:
    """Return a connection to the request's address, if the host allows it."""
    addresses = await allowed_addresses(request, settings=settings)
    return await _connect(addresses, destination=authority_of(request.host, request.port))


async def allowed_addresses(request: TcpRequest, *, settings: AccessSettings) -> list[_Address]:
    """Return the addresses of a request that the host allows. Refuses if there is none.

    Names are resolved first, and then each address is checked. Otherwise the owner of a name could point the tunnel
    anywhere.
    """
    _refuse_instance(request.instance)
    destination = authority_of(request.host, request.port)
    allowed, refusals = [], []
    for resolved in await _resolve(request.host, request.port, destination=destination):
        _family, socket_address = resolved
        try:
            check_tcp(settings, socket_address[0], request.port)
        except Refused as refusal:
            refusals.append(refusal)
        else:
            allowed.append(resolved)
    if not allowed:
        raise refusals[0]
    return allowed


async def tunnel_ssh(stream: TunnelStream, request: SshRequest, *, server: str) -> messages.TunnelClosed:
    """Connect to the node's own SSH server at `server`, as `[access] ssh` names it."""
    _refuse_instance(request.instance)
    host, _, port = server.rpartition(":")
    addresses = await _resolve(host.strip("[]"), int(port), destination=server)
    return await relay(stream, await _connect(addresses, destination=f"the SSH server at {server}"))


def _refuse_instance(instance: str) -> None:
    """Refuse a request that names an instance. Tunnels into instances belong to the module `instances`."""
    if instance:
        raise refuse_tunnel(TunnelReason.NOT_ALLOWED, f"a tunnel into the instance {instance[:100]!a} cannot end here")


async def _resolve(host: str, port: int, *, destination: str) -> list[_Address]:
    if host == "localhost":  # many hosts list only 127.0.0.1 or only ::1, and a server may listen on either
        return [(socket.AF_INET, ("127.0.0.1", port)), (socket.AF_INET6, ("::1", port))]
    try:
        async with asyncio.timeout(CONNECT_S):
            found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError, TimeoutError) as error:
        why = getattr(error, "strerror", None) or "no answer from the name service"
        raise refuse_tunnel(
            TunnelReason.UNREACHABLE, f"{destination}: this node cannot resolve the name: {why}"
        ) from None
    return [(family, address) for family, _, _, _, address in found]  # type: ignore[misc]  # typeshed has no port here


async def _connect(addresses: Sequence[_Address], *, destination: str) -> socket.socket:
    """Return a connection to the first address that answers."""
    loop = asyncio.get_running_loop()
    errors: list[OSError] = []
    for family, address in addresses:
        try:
            connection = socket.socket(family, socket.SOCK_STREAM)
        except OSError as error:  # for example, IPv6 is disabled in the kernel
            errors.append(error)
            continue
        connection.setblocking(False)
        try:
            async with asyncio.timeout(CONNECT_S / len(addresses)):
                await loop.sock_connect(connection, address)
        except OSError as error:  # includes TimeoutError
            errors.append(error)
            connection.close()
        except BaseException:
            connection.close()
            raise
        else:
            # A keystroke must not wait for the acknowledgement of the one before.
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return connection
    # One refusal says more than the errors of the other addresses, such as ::1 on a host without IPv6.
    if any(isinstance(error, ConnectionRefusedError) for error in errors):
        raise refuse_tunnel(
            TunnelReason.CONNECT_REFUSED, f"{destination}: connection refused: the node finds nothing listening there"
        )
    why = errors[0].strerror or f"no answer within {CONNECT_S:.0f} s"
    raise refuse_tunnel(TunnelReason.UNREACHABLE, f"{destination}: this node cannot connect: {why}")


async def relay(stream: TunnelStream, connection: socket.socket, *, half_close: bool = True) -> messages.TunnelClosed:
    """Relay bytes until both ends have sent everything. Each direction closes independently, as in TCP.

    Without `half_close`, the tunnel ends with the server's output.
    """
    loop, input_ended = asyncio.get_running_loop(), asyncio.Event()

    async def client_to_server() -> None:
        while True:
            frame = await stream.receive()
            try:
                match frame.WhichOneof("frame"):
                    case "data" if not input_ended.is_set():  # later data is read and dropped
                        await loop.sock_sendall(connection, frame.data.data)
                    case "input_end":
                        connection.shutdown(socket.SHUT_WR)
                        input_ended.set()
            except OSError:
                # The server has stopped reading. Data that it has already sent is still relayed.
                input_ended.set()

    async def server_to_client() -> messages.TunnelClosed:
        try:
            while data := await loop.sock_recv(connection, DATA_BYTES_MAX):
                await stream.send(messages.TunnelFrame(data=messages.TunnelData(data=data)))
        except OSError as error:
            raise refuse_tunnel(TunnelReason.LOST, f"the server broke the connection: {error.strerror}") from None
        if half_close:
            await stream.send(messages.TunnelFrame(input_end=messages.TunnelInputEnd()))
            await input_ended.wait()
        return messages.TunnelClosed()

    try:
        closed = await run_with_background(server_to_client(), client_to_server())
    except BaseException:
        reset_socket(connection)  # after a normal close, the server would take its cut-off input for complete
        raise
    finally:
        connection.close()
    return closed
