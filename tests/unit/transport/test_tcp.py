"""A name with several addresses, of which some are silent or refuse."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from bettercompute.system import system_world
from bettercompute.transport.streams import DialTarget, ServerCall, dial, serve, server_context
from bettercompute.transport.tcp import AddressInfo, AllAddressesFailed, _interleave_families, connect_first
from tests.contract.transport.authority import shared_pki


def info_of(address: tuple[str, int]) -> AddressInfo:
    return (socket.AF_INET, socket.SOCK_STREAM, 6, "", address)


@pytest.fixture
def silent() -> Iterator[AddressInfo]:
    """An address that never answers: its queue of connections to accept is full."""
    with ExitStack() as open_sockets:
        listener = open_sockets.enter_context(socket.socket())
        listener.bind(("127.0.0.1", 0))
        listener.listen(0)
        for _ in range(3):
            waiting = open_sockets.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(listener.getsockname())
        yield info_of(listener.getsockname())


@pytest.fixture
def refusing() -> Iterator[AddressInfo]:
    """An address that is bound, so that nobody else gets it, and not listened on."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield info_of(bound.getsockname())


async def test_the_next_address_is_tried_while_one_is_silent(silent: AddressInfo, refusing: AddressInfo):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        async with asyncio.timeout(30):
            connected = await connect_first([silent, refusing, silent, info_of(listener.getsockname())])
        with connected:
            assert connected.getpeername() == listener.getsockname()
        assert len(asyncio.all_tasks()) == 1


async def test_what_each_address_said_is_told(refusing: AddressInfo):
    with pytest.raises(AllAddressesFailed, match=r"127\.0\.0\.1: Connection refused; nowhere: "):
        await connect_first([refusing, (999, socket.SOCK_STREAM, 6, "", ("nowhere", 1))])


async def test_who_gives_up_leaves_nothing_behind(silent: AddressInfo):
    dialing = asyncio.create_task(connect_first([silent, silent]))
    await asyncio.sleep(0)
    dialing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await dialing
    assert len(asyncio.all_tasks()) == 1


def test_families_take_turns():
    def of(*families: int) -> list[AddressInfo]:
        return [(family, 1, 6, "", (str(place),)) for place, family in enumerate(families)]

    assert [info[4][0] for info in _interleave_families(of(10, 10, 10, 2, 2))] == ["0", "3", "1", "4", "2"]
    assert _interleave_families(of(2, 2)) == of(2, 2)
    assert _interleave_families([]) == []


async def test_a_gateway_is_reached_by_its_second_address(silent: AddressInfo, monkeypatch: pytest.MonkeyPatch):
    async def who(call: ServerCall) -> None:
        call.send(b"here")

    pki = shared_pki()
    world = system_world()
    context = server_context(pki.server_secrets)
    server = await serve(who, tls=lambda: context, world=world)

    loop_class = asyncio.get_running_loop().__class__
    look_up = loop_class.getaddrinfo

    async def two_addresses(loop: asyncio.AbstractEventLoop, host: str, port: int, **options: int) -> list[AddressInfo]:
        if not host.startswith("localhost"):
            return await look_up(loop, host, port, **options)
        return [silent, info_of(("127.0.0.1", port))]

    # A full name, whose dot is no part of the name in the certificate.
    target = DialTarget(f"https://localhost.:{server.port}", pki.serving_ca.pin, identity=pki.node)
    monkeypatch.setattr(loop_class, "getaddrinfo", two_addresses)
    try:
        connection = await dial(target, world=world)
        assert await connection.unary("/who", b"", timeout_s=30) == b"here"
        connection.close()
        await connection.wait_closed()
    finally:
        await server.close(drain_ms=0)
