"""`site.httpProxy` against a switch on loopback."""

import asyncio

import pytest

from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.handlers import site_http_proxy
from bettercompute.daemon.http_proxy_settings import HttpProxySettings, is_entry
from bettercompute.protocol import messages
from tests.unit.daemon.handler_bench import handler_bench

SECRET = b"Bearer marked-switch-secret"


class Switch:
    def __init__(self, folder):
        self.folder, self.requests, self.answer, self.port = folder, [], (b"200 OK", b""), 0

    async def serve(self, reader, writer):
        self.requests.append(await reader.readuntil(b"\r\n\r\n"))
        status, body = self.answer
        writer.write(b"HTTP/1.1 %s\r\ncontent-length: %d\r\n\r\n%s" % (status, len(body), body))
        writer.close()

    async def ask(self, *, allow, url="http://127.0.0.1:{port}/ports/12?a=b", method="patch"):
        config = DaemonConfig(http_proxy=HttpProxySettings(allow=(allow.format(port=self.port),)))
        headers = [messages.site.HttpHeader(name="Authorization", value_ref="secret://login")]
        payload = messages.site.SiteHttpProxyPayload(method=method, url=url.format(port=self.port), headers=headers)
        async with handler_bench(self.folder, config, site_http_proxy.HANDLER) as bench:
            bench.secrets["secret://login"] = SECRET + b"\n"
            ended = await bench.run("site.httpProxy", payload)
        return ended.reason, messages.site.SiteHttpProxyResult.FromString(ended.result)


@pytest.fixture
async def switch(tmp_path):
    switch = Switch(tmp_path)
    async with await asyncio.start_server(switch.serve, "127.0.0.1", 0) as server:
        switch.port = server.sockets[0].getsockname()[1]
        yield switch


@pytest.mark.parametrize("allow", ["127.0.0.1", "127.0.0.1:{port}", "127.0.0.0/8"])
async def test_a_listed_host_gets_the_secret_and_the_result_does_not(switch, allow):
    switch.answer = (b"200 OK\r\nset-cookie: session=1\r\nx-seen: " + SECRET, b"hello " + SECRET)
    reason, result = await switch.ask(allow=allow)
    [request] = switch.requests
    assert request.startswith(b"PATCH /ports/12?a=b ")
    assert b"authorization: " + SECRET + b"\r\n" in request
    assert (reason, result.status, result.body) == ("", 200, "hello ***")
    assert {header.name: header.value for header in result.headers} == {"x-seen": "***", "content-length": "33"}


@pytest.mark.parametrize(
    ("asked", "reason"),
    [
        ({"allow": "127.0.0.2"}, "host-not-allowed"),
        ({"allow": "127.0.0.1:1"}, "host-not-allowed"),
        ({"allow": "127.0.0.0/8", "url": "http://localhost:{port}/"}, "host-not-allowed"),
        ({"allow": "127.0.0.2", "url": "http://127.0.0.2@127.0.0.1:{port}/"}, "bad-request"),
        ({"allow": "127.0.0.1", "method": "CONNECT"}, "bad-request"),
    ],
)
async def test_anything_else_gets_no_request(switch, asked, reason):
    assert ((await switch.ask(**asked))[0], switch.requests) == (reason, [])


async def test_the_credential_is_masked_without_its_scheme_too(switch):
    token = SECRET.split()[1]
    switch.answer = (b"401 No\r\nx-seen: " + token, b"bad token " + token)
    _, result = await switch.ask(allow="127.0.0.1")
    assert (result.body, result.headers[0].value) == ("bad token ***", "***")


async def test_a_redirect_is_returned_and_not_followed(switch):
    switch.answer = (b"307 Moved\r\nlocation: /elsewhere", b"")
    reason, result = await switch.ask(allow="127.0.0.1")
    assert (reason, result.status, result.headers[0].value, len(switch.requests)) == ("", 307, "/elsewhere", 1)


async def test_an_error_fails_the_command_and_a_long_answer_is_cut(switch):
    switch.answer = (b"500 Oops", b"x" * 300_000)
    reason, result = await switch.ask(allow="127.0.0.1")
    assert (reason, len(result.body), result.truncated) == ("http-status", 256 << 10, True)


def test_entries_are_hosts_or_networks():
    assert all(map(is_entry, ["sw1.example.net", "SW1:8443", "[2001:db8::1]:443", "10.0.9.0/24"]))
    assert not any(map(is_entry, ["", "https://sw1", "sw1/api", "sw1:0", "sw1:x", "a@sw1", "*", "10.0.9.1/24"]))
