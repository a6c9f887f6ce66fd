"""Which proxy, and the way through it."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import AsyncIterator

import pytest

from bettercompute.protocol.addresses import authority_of
from bettercompute.system import system_world
from bettercompute.transport.proxy import Proxy, parse_proxy, proxy_for
from bettercompute.transport.streams import DialFailed, DialKind, DialTarget, ServerCall, dial, serve, server_context
from tests.contract.transport.authority import shared_pki

PROXY = {"https_proxy": "http://proxy.test:3128"}


@pytest.mark.parametrize(
    ("environment", "used"),
    [
        ({}, False),
        ({"http_proxy": "http://proxy.test:3128"}, False),
        (PROXY, True),
        ({"HTTPS_PROXY": "proxy.test:3128"}, True),
        ({"ALL_PROXY": "http://proxy.test:3128"}, True),
        ({"https_proxy": "", "all_proxy": ""}, False),
        ({"https_proxy": " http://proxy.test:3128/ "}, True),
    ],
)
def test_the_environment_names_the_proxy(environment: dict[str, str], used: bool):
    assert proxy_for("gw.example", 443, environment) == (Proxy("proxy.test", 3128) if used else None)


@pytest.mark.parametrize(
    ("no_proxy", "host", "exempt"),
    [
        ("*", "gw.example", True),
        ("gw.example", "gw.example", True),
        ("GW.Example", "gw.example.", True),
        ("example", "gw.example", True),
        (".example", "gw.example", True),
        ("*.example", "gw.example", True),
        ("ample", "gw.example", False),
        ("other, gw.example ,x", "gw.example", True),
        ("other gw.example", "gw.example", True),
        ("other\tgw.example\n", "gw.example", True),
        ("gw.example.", "gw.example", True),
        (".example.", "gw.example.", True),
        ("10.0.0.0/8 fe80::/10", "fe80::1%eth0", True),
        ("10.0.0.0/8", "::ffff:10.1.2.3", True),
        ("2001:DB8::1", "2001:db8::1", True),
        ("gw.example:443", "gw.example", True),
        ("gw.example:8443", "gw.example", False),
        ("10.0.0.0/8", "10.1.2.3", True),
        ("10.0.0.0/8", "11.1.2.3", False),
        ("10.1.2.3", "10.1.2.3", True),
        ("10.1.2.3:443", "10.1.2.3", True),
        ("10.1.2.3:80", "10.1.2.3", False),
        ("2001:db8::/32", "2001:db8::1", True),
        ("[2001:db8::1]:443", "2001:db8::1", True),
        ("[2001:db8::1]:80", "2001:db8::1", False),
        ("2001:db8::1", "2001:db8:0::1", True),
        ("example", "10.0.0.1", False),
        ("", "gw.example", False),
        (",,", "gw.example", False),
        ("10.0.0.0/99", "10.0.0.1", False),
    ],
)
def test_no_proxy(no_proxy: str, host: str, exempt: bool):
    assert (proxy_for(host, 443, {**PROXY, "NO_PROXY": no_proxy}) is None) == exempt


@pytest.mark.parametrize(
    "host", ["localhost", "LocalHost.", "gw.localhost", "127.0.0.1", "127.9.9.9", "::1", "::ffff:127.0.0.1"]
)
def test_this_machine_is_never_behind_a_proxy(host: str):
    assert proxy_for(host, 443, PROXY) is None
    assert proxy_for(f"{host.rstrip('.')}.example", 443, PROXY) is not None


def test_plain_http_has_a_proxy_of_its_own():
    """A web server turns a visitor's header into HTTP_PROXY, so that one counts in lower case only."""
    named = {"http_proxy": "http://plain.test:1", "HTTP_PROXY": "http://forged.test:1", **PROXY}
    assert proxy_for("api.example", 80, named, scheme="http") == Proxy("plain.test", 1)
    assert proxy_for("api.example", 80, {"HTTP_PROXY": "http://forged.test:1"}, scheme="http") is None


def test_a_proxy_url():
    assert parse_proxy("http://user:p%40ss@[::1]:8080") == Proxy("::1", 8080, "Basic dXNlcjpwQHNz")
    assert parse_proxy("proxy") == Proxy("proxy", 80)
    assert "p%40ss" not in repr(parse_proxy("http://user:p%40ss@proxy"))


@pytest.mark.parametrize(
    "url",
    [
        "https://user:secret@proxy:1",
        "socks5://user:secret@proxy:1",
        "secret secret://proxy",
        "http://",
        "http://proxy:99999",
        "http://proxy:0",
        "http://user:s\udcff@proxy:1",
        "http://user:#secret@proxy:1",
        "http://user:1/secret@proxy:1",
        "http://user:?secret@proxy:1",
        "http://user:[secret@proxy:1",
        "http://user:secret\u2100@proxy:1",
        "user:secret/@proxy",
    ],
)
def test_an_unusable_proxy_is_named_and_never_its_password(url: str):
    with pytest.raises(DialFailed, match="proxy") as failure:
        parse_proxy(url)
    assert failure.value.kind is DialKind.BAD_TARGET
    assert "udcff" not in repr(failure.value)
    assert "secret" not in "".join(traceback.format_exception(failure.value))


def test_authority():
    assert authority_of("::1", 1) == "[::1]:1"
    assert authority_of("gw", 443) == "gw:443"


class TinyProxy:
    """Answers one CONNECT per connection as it is told, and relays to `behind` when that was a 200."""

    def __init__(self) -> None:
        self.behind = ""
        self.answer = b"HTTP/1.1 200 Connection established\r\n\r\n"
        self.requests: list[str] = []
        self.port = 0

    async def __call__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request = (await reader.readuntil(b"\r\n\r\n")).decode()
        self.requests.append(request)
        writer.write(self.answer)
        if self.answer.startswith(b"HTTP/1.1 200") and self.answer.endswith(b"\r\n\r\n"):
            port = request.split()[1].rpartition(":")[2]
            there, back = await asyncio.open_connection(self.behind, int(port))
            await asyncio.gather(pump(reader, back), pump(there, writer))
        writer.close()


async def pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        while data := await reader.read(1 << 16):
            writer.write(data)
    except ConnectionError:
        pass
    writer.close()


@pytest.fixture
async def proxy() -> AsyncIterator[TinyProxy]:
    tiny = TinyProxy()
    server = await asyncio.start_server(tiny, "127.0.0.1", 0)
    tiny.port = server.sockets[0].getsockname()[1]
    async with server:
        yield tiny
        server.close()


async def who(call: ServerCall) -> None:
    call.send(call.peer.address.encode())


async def ask_through(
    proxy: TinyProxy, *, host: str = "127.0.0.1", environment: dict[str, str], dialed: str = "gateway.test"
) -> bytes:
    """Ask the server on `host` who we are; `dialed` is what it is called on this side of the proxy."""
    proxy.behind = host
    pki = shared_pki()
    world = system_world()
    context = server_context(pki.server_secrets)
    server = await serve(who, host=host, tls=lambda: context, world=world)
    try:
        target = DialTarget(
            f"https://{authority_of(dialed, server.port)}",
            pki.serving_ca.pin,
            server_name=host,
            identity=pki.node,
            environment=environment,
        )
        connection = await dial(target, world=world)
        answer = await connection.unary("/who", b"", timeout_s=10)
        connection.close()
        await connection.wait_closed()
    finally:
        await server.close(drain_ms=0)
    return answer


@pytest.mark.parametrize(("host", "dialed"), [("127.0.0.1", "gateway.test"), ("::1", "2001:db8::7")])
async def test_a_dial_goes_through_the_proxy(proxy: TinyProxy, host: str, dialed: str):
    environment = {"HTTPS_PROXY": f"http://user:pass@127.0.0.1:{proxy.port}"}
    assert await ask_through(proxy, host=host, environment=environment, dialed=dialed) == host.encode()
    # Once to look at the chain, once to stay.
    assert len(proxy.requests) == 2
    assert proxy.requests[0].startswith(f"CONNECT {authority_of(dialed, 1)[:-1]}")
    assert "Proxy-Authorization: Basic dXNlcjpwYXNz" in proxy.requests[0]


@pytest.mark.parametrize("dialed", ["127.0.0.1", "localhost"])
async def test_this_machine_is_dialed_directly(proxy: TinyProxy, dialed: str):
    environment = {"HTTPS_PROXY": f"http://127.0.0.1:{proxy.port}"}
    assert await ask_through(proxy, environment=environment, dialed=dialed) == b"127.0.0.1"
    assert proxy.requests == []


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        (
            b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n",
            "Authentication Required; it requires a name",
        ),
        (
            b"HTTP/1.1 407 No\r\nProxy-Authenticate: Negotiate\r\nproxy-authenticate: NTLM\r\n\r\n",
            "does not accept a name",
        ),
        (
            b"HTTP/1.1 407 No\r\nProxy-Authenticate: NTLM\r\nproxy-authenticate: basic realm=x\r\n\r\n",
            "it requires a name",
        ),
        (b"HTTP/1.1 403 Forbidden\r\n\r\n", "403 Forbidden; many proxies allow port 443 only"),
        (b"HTTP/1.1 200 OK\r\n", "incomplete reply"),
        (b"HTTP/1.1 200 OK\r\n" + b"x: y\r\n" * 3_000, "incomplete reply"),
        (b"HTTP/1.1 200 OK\r\n\r\nHello", "not a plain tunnel"),
        (b"SSH-2.0-OpenSSH\r\n\r\n", "SSH-2.0"),
    ],
)
async def test_a_proxy_that_says_no_is_quoted(proxy: TinyProxy, answer: bytes, words: str):
    proxy.answer = answer
    with pytest.raises(DialFailed, match=words) as failure:
        await ask_through(proxy, environment={"ALL_PROXY": f"127.0.0.1:{proxy.port}"})
    assert failure.value.kind is DialKind.PROXY


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 407 Proxy Authentication Required\r\nProxy-Authenticate: Basic\r\n\r\n",
        b"HTTP/1.0 401 Unauthorized\r\n\r\n",
    ],
)
async def test_a_wrong_password_for_the_proxy_is_said_and_not_shown(proxy: TinyProxy, answer: bytes):
    proxy.answer = answer
    with pytest.raises(DialFailed, match="check the name and password in the environment") as failure:
        await ask_through(proxy, environment={"HTTPS_PROXY": f"http://user:secret@127.0.0.1:{proxy.port}"})
    assert "secret" not in failure.value.message


async def test_a_proxy_that_is_not_there_is_named(proxy: TinyProxy):
    with pytest.raises(DialFailed, match="cannot connect to the proxy"):
        await ask_through(proxy, environment={"ALL_PROXY": "127.0.0.1:1"})
