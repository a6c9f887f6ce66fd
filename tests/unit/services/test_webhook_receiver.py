"""Where a webhook's requests may go, and what becomes of each kind of answer."""

import asyncio
import socket
import ssl
from dataclasses import replace

import pytest

from bettercompute.services.webhooks import receiver as posting
from bettercompute.services.webhooks.bodies import trial_event
from bettercompute.services.webhooks.credentials import Credentials, secret_of
from bettercompute.services.webhooks.destinations import why_refused
from bettercompute.services.webhooks.receiver import Egress
from bettercompute.system import system_world
from bettercompute.transport import tcp
from tests.contract.transport.authority import Authority
from tests.webhook_receiver import Receiver

LOOPBACK = Egress(allow_loopback=True)


async def post(url, egress=LOOPBACK, *, times=1):
    """Return the last outcome."""
    credentials = Credentials(url=url, secret=secret_of(bytes(32)))
    client = posting.Receiver(credentials, body_format="json", egress=egress, clock=system_world().clock)
    for _ in range(times):
        outcome = await client.post(trial_event(event_id="e", name="n", asked_by="a", now_ms=0))
    client.close()
    return outcome


@pytest.mark.parametrize(
    ("hosts", "says"),
    [
        ("169.254.169.254 fe80::1 fe80::1%eth0 ::ffff:169.254.0.1 64:ff9b::a9fe:a9fe fd00:ec2::254", "link-local"),
        ("0.0.0.0 :: ::ffff:0.0.0.0 224.0.0.1 ff02::1 255.255.255.255 ::169.254.0.1", "not the address of a host"),
        ("127.0.0.1 127.9.9.9 ::1 ::ffff:127.0.0.1 localhost a.localhost.", "allow_loopback"),
    ],
)
def test_refused_addresses(hosts, says):
    for host in hosts.split():
        assert says in why_refused(host, allow_loopback=False), host
        assert (why_refused(host, allow_loopback=True) is None) == (says == "allow_loopback")


def test_private_and_public_addresses_are_permitted():
    hosts = ("10.0.0.1", "192.168.1.1", "fd12::1", "2001:db8::1", "::ffff:10.0.0.1", "64:ff9b::a00:1", "chat.test")
    assert [why_refused(host, allow_loopback=False) for host in hosts] == [None] * len(hosts)


async def test_only_the_addresses_that_were_checked_are_dialled(monkeypatch):
    answers = [["169.254.1.1", "192.0.2.1", "127.0.0.1"], ["::ffff:169.254.1.1"]]
    dialled = []

    async def resolve(_, port):
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, port)) for address in answers.pop(0)]

    async def connect_nowhere(addresses):
        dialled.append([info[4][0] for info in addresses])
        raise tcp.AllAddressesFailed("a stand-in")

    monkeypatch.setattr(posting, "_resolve", resolve)
    monkeypatch.setattr(tcp, "connect_first", connect_nowhere)
    outcome = await post("http://changing.test", Egress(), times=2)
    assert dialled == [["192.0.2.1"]]
    assert outcome.error.startswith("changing.test resolves to ::ffff:169.254.1.1, which is link-local")


async def test_loopback_is_refused_at_each_connection_too():
    with Receiver() as receiver:
        assert "allow_loopback" in (await post(receiver.url, Egress())).error
    assert receiver.requests == []


@pytest.mark.parametrize(
    ("answer", "error", "retry_after_ms"),
    [
        (b"HTTP/1.1 100 X\r\n\r\nHTTP/1.1 202 X\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n", None, 0),
        (b"HTTP/1.0 200 X\r\n\r\nuntil the end", None, 0),
        (b"HTTP/1.1 429 X\r\nRetry-After: 7\r\n\r\n", "it answers 429", 7_000),
        (b"HTTP/1.1 503 X\r\nRetry-After: Fri, 1 Jan 2100 00:00:00 GMT\r\n\r\n", "it answers 503", 0),
        (b"SSH-2.0-a-private-banner\r\n\r\n", "its answer is not HTTP/1.1", 0),
        (b"HTTP/1.1 200 X\r\nx: " + b"x" * 200_000, "its answer is not HTTP/1.1", 0),
        (b"", "it has closed the connection without an answer", 0),
    ],
    ids=range(7),
)
async def test_answers_of_a_receiver_that_closes_each_connection(answer, error, retry_after_ms):
    def write(_, handler):
        handler.wfile.write(answer)

    with Receiver(write) as receiver:
        outcome = await post(receiver.url, times=2)
    assert (outcome.error, outcome.retry_after_ms, len(receiver.requests)) == (error, retry_after_ms, 2)


async def test_an_attempt_ends_at_its_deadline(monkeypatch):
    monkeypatch.setattr(posting, "_ATTEMPT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        outcome = await post(f"http://127.0.0.1:{silent.getsockname()[1]}")
    assert outcome.error == "it does not answer within 0.05 s"


async def test_https_with_a_private_ca_through_the_proxy_of_the_environment(tmp_path):
    authority = Authority.new("the company")
    issued = authority.issue("panel.test", names=("panel.test",))
    (tmp_path / "server.pem").write_bytes(issued.certificate_chain_pem + issued.private_key_pem)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "server.pem")
    asked, links = [], []

    async def copy(reader, writer):
        try:
            while data := await reader.read(65_536):
                writer.write(data)
        finally:
            writer.close()

    async def tunnel(reader, writer):
        links.append(asyncio.current_task())
        asked.append((await reader.readuntil(b"\r\n\r\n")).split()[1])
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", receiver.server_port)
        writer.write(b"HTTP/1.1 200 X\r\n\r\n")
        await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer), return_exceptions=True)

    with Receiver(tls=tls) as receiver:
        async with await asyncio.start_server(tunnel, "127.0.0.1", 0) as proxy:
            egress = Egress(environment={"HTTPS_PROXY": f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"})
            assert "ca_file" in (await post("https://panel.test", egress)).error
            trusting = replace(egress, ca_der=ssl.PEM_cert_to_DER_cert(authority.pem.decode()))
            assert "not trusted" in (await post("https://other.test", trusting)).error
            assert (await post("https://panel.test", trusting)).error is None
            await asyncio.gather(*links)
    assert asked == [b"panel.test:443", b"other.test:443", b"panel.test:443"]
    assert [request.headers["host"] for request in receiver.requests] == ["panel.test"]
