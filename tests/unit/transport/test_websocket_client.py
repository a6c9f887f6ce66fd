"""The WebSocket client against a gateway whose bytes arrive in one read."""

import asyncio
import socket
import time
from dataclasses import replace
from email.utils import formatdate
from types import SimpleNamespace

import pytest
from websockets.server import ServerProtocol
from websockets.uri import parse_uri

from bettercompute.protocol import websocket
from bettercompute.protocol.statuses import PUSHBACK_TRAILER, REASON_TRAILER, Status, parse_pushback
from bettercompute.system import system_world
from bettercompute.transport.calls import CallEnded, ServerCertificate
from bettercompute.transport.grpc_call import prefix
from bettercompute.transport.limits import DEFAULT_LIMITS
from bettercompute.transport.websocket_client import WebSocketClientCall


async def test_a_close_that_arrives_with_the_upgrade_response_keeps_its_status():
    call = WebSocketClientCall(
        parse_uri("ws://localhost/"),
        {},
        handshake=SimpleNamespace(request_headers=lambda _: {}, check=lambda _: ServerCertificate(b"", 0, 0)),
        closed=asyncio.Event(),
        world=system_world(),
        limits=DEFAULT_LIMITS,
    )
    client_sock, gateway_sock = socket.socketpair()
    reader, writer = await asyncio.open_connection(sock=gateway_sock)
    await asyncio.get_running_loop().create_connection(lambda: call, sock=client_sock)
    try:
        call.send(b"hello")
        gateway = ServerProtocol(subprotocols=[websocket.SUBPROTOCOL])
        gateway.receive_data(await reader.readuntil(b"\r\n\r\n"))
        gateway.send_response(gateway.accept(*gateway.events_received()))
        gateway.send_close(*websocket.encode_close(Status.UNAVAILABLE, {REASON_TRAILER: "stopping"}))
        writer.write(b"".join(gateway.data_to_send()))

        assert await call.receive() is None
        assert (call.status, call.trailers[REASON_TRAILER]) == (Status.UNAVAILABLE, "stopping")
    finally:
        call.cancel()
        writer.close()
        await writer.wait_closed()


async def test_a_ping_interval_of_zero_turns_pings_off():
    call = WebSocketClientCall(
        parse_uri("ws://localhost/"),
        {},
        handshake=SimpleNamespace(request_headers=lambda _: {}, check=lambda _: ServerCertificate(b"", 0, 0)),
        closed=asyncio.Event(),
        world=system_world(),
        limits=replace(DEFAULT_LIMITS, ping_interval_ms=0),
    )
    client_sock, gateway_sock = socket.socketpair()
    reader, writer = await asyncio.open_connection(sock=gateway_sock)
    await asyncio.get_running_loop().create_connection(lambda: call, sock=client_sock)
    try:
        call.send(b"hello")
        gateway = ServerProtocol(subprotocols=[websocket.SUBPROTOCOL])
        gateway.receive_data(await reader.readuntil(b"\r\n\r\n"))
        gateway.send_response(gateway.accept(*gateway.events_received()))
        writer.write(b"".join(gateway.data_to_send()))
        await reader.readexactly(1)  # the first message: the client has accepted the upgrade
        gateway.send_binary(prefix(b"welcome") + b"welcome")
        writer.write(b"".join(gateway.data_to_send()))

        assert await call.receive() == b"welcome"
    finally:
        call.cancel()
        writer.close()
        await writer.wait_closed()


async def test_a_flood_of_pings_ends_the_call():
    call = WebSocketClientCall(
        parse_uri("ws://localhost/"),
        {},
        handshake=SimpleNamespace(request_headers=lambda _: {}, check=lambda _: ServerCertificate(b"", 0, 0)),
        closed=asyncio.Event(),
        world=system_world(),
        limits=DEFAULT_LIMITS,
    )
    client_sock, gateway_sock = socket.socketpair()
    reader, writer = await asyncio.open_connection(sock=gateway_sock)
    await asyncio.get_running_loop().create_connection(lambda: call, sock=client_sock)
    call.send(b"hello")
    gateway = ServerProtocol(subprotocols=[websocket.SUBPROTOCOL])
    gateway.receive_data(await reader.readuntil(b"\r\n\r\n"))
    gateway.send_response(gateway.accept(*gateway.events_received()))
    writer.write(b"".join(gateway.data_to_send()) + b"\x89\x00" * 1_000)
    async with asyncio.timeout(30):
        with pytest.raises(CallEnded, match="too many pings"):
            await call.receive()
    writer.close()


@pytest.mark.parametrize(
    ("headers", "bounds_ms"),
    [
        ("Retry-After: 120", (120_000, 150_000)),
        ("Retry-After: {in_ten_minutes}", (500_000, 750_000)),
        ("Retry-After: 999999999999", (900_000, 900_000)),
        (f"Retry-After: 120\r\n{PUSHBACK_TRAILER}: 1500", (1_500, 1_500)),
        ("Retry-After: 0", None),
        ("Retry-After: -5", None),
        ("Retry-After: soon", None),
        ("Retry-After: Thu, 01 Jan 2015 00:00:00 GMT", None),
        ("Server: proxy", None),
    ],
)
async def test_retry_after_steers_the_redial_where_the_pushback_is_missing(headers, bounds_ms):
    call = WebSocketClientCall(
        parse_uri("ws://localhost/"),
        {},
        handshake=SimpleNamespace(request_headers=lambda _: {}),
        closed=asyncio.Event(),
        world=system_world(),
        limits=DEFAULT_LIMITS,
    )
    client_sock, proxy_sock = socket.socketpair()
    reader, writer = await asyncio.open_connection(sock=proxy_sock)
    await asyncio.get_running_loop().create_connection(lambda: call, sock=client_sock)
    call.send(b"hello")
    await reader.readuntil(b"\r\n\r\n")
    headers = headers.format(in_ten_minutes=formatdate(time.time() + 600, usegmt=True))
    writer.write(f"HTTP/1.1 503 Service Unavailable\r\n{headers}\r\nContent-Length: 0\r\n\r\n".encode())
    assert await call.receive() is None
    writer.close()
    pushback_ms = parse_pushback(call.trailers.get(PUSHBACK_TRAILER))
    assert pushback_ms is None if bounds_ms is None else bounds_ms[0] <= pushback_ms <= bounds_ms[1]
