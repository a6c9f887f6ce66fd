"""The way to an API: private authorities, proxies, silent addresses, and what is said when it is closed."""

from __future__ import annotations

import asyncio
import socket
import socketserver
import ssl
import threading
from collections.abc import Iterator
from contextlib import ExitStack, nullcontext
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import Encoding
from OpenSSL import crypto
from typer.testing import CliRunner

from bettercompute.api_access.connection import ApiEndpoint
from bettercompute.cli.application import app
from bettercompute.cli.better_compute import main
from bettercompute.cli.client import ApiClient
from bettercompute.errors import Refused, Unavailable
from bettercompute.pki.certificates import SERVING_COMMON_NAME
from bettercompute.transport import https
from bettercompute.transport.streams import TlsIdentity
from tests.contract.transport.authority import shared_pki
from tests.unit.cli.listeners import Listening, listening

CA = shared_pki().serving_ca
ENVIRONMENT = ("HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR", "BETTER_COMPUTE_API")


@pytest.fixture(autouse=True)
def _nothing_is_set(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in ENVIRONMENT:
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.lower(), raising=False)
    monkeypatch.delenv("http_proxy", raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))


@pytest.fixture
def ca_file(tmp_path: Path) -> Path:
    path = tmp_path / "company.pem"
    path.write_bytes("Unsere Behörde\n".encode() + CA.pem)
    return path


@pytest.fixture
def api(tmp_path: Path) -> Iterator[Listening]:
    with listening(tmp_path, shared_pki().serving) as server:
        yield server


def test_a_company_s_authority_is_named_by_option_profile_or_environment(
    api: Listening, ca_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    listing = ["nodes", "list", "--json", "--api", f"https://127.0.0.1:{api.server_port}/"]
    refused = CliRunner().invoke(app, listing)
    assert refused.exit_code == 2
    assert "an authority that this machine does not know: specify it with --ca-file, ca_file" in refused.stderr
    assert CliRunner().invoke(app, [*listing, "--ca-file", str(ca_file)]).exit_code == 0
    # The option of one command says nothing about the next.
    assert CliRunner().invoke(app, listing).exit_code == 2
    (tmp_path / "better-compute").mkdir()
    (tmp_path / "better-compute" / "profile.toml").write_text('ca_file = "../company.pem"\n')
    assert CliRunner().invoke(app, listing).exit_code == 0
    (tmp_path / "better-compute" / "profile.toml").unlink()
    monkeypatch.setenv("SSL_CERT_FILE", str(ca_file))
    assert CliRunner().invoke(app, listing).exit_code == 0


class Connected(asyncio.Protocol):
    def __init__(self):
        self.transports = []

    def connection_made(self, transport):
        self.transports.append(transport)


@pytest.mark.parametrize("for_tunnel", [False, True])
@pytest.mark.parametrize("place", ["folder", "bundle", "nowhere"])
async def test_the_bundle_is_read_only_for_a_ca_that_the_folder_lacks(api, tmp_path, monkeypatch, place, for_tunnel):
    name = f"{crypto.load_certificate(crypto.FILETYPE_PEM, CA.pem).subject_name_hash():08x}.0"
    (tmp_path / (name if place == "folder" else "00000000.0")).write_bytes(CA.pem)
    (tmp_path / "bundle.pem").write_bytes(CA.pem if place == "bundle" else b"")
    # Only OpenSSL sees these variables, so they stand in for the paths that are compiled into it.
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "bundle.pem"))
    reads, context_for = [], https.context_for
    monkeypatch.setattr(https, "context_for", lambda *given: reads.append(given) or context_for(*given))
    endpoint = ApiEndpoint("127.0.0.1", api.server_port, secure=True, ca_file=None, environment={})
    for _ in range(2):
        with pytest.raises(ssl.SSLCertVerificationError) if place == "nowhere" else nullcontext():
            if for_tunnel:
                await endpoint.connect_protocol(protocol := Connected())
                [transport] = protocol.transports
                transport.abort()
            else:
                endpoint.connect(30).close()
    assert len(reads) == (place != "folder")


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> dict[str, tuple[str, ...]]:
    """The addresses of names, for a test to fill."""
    known: dict[str, tuple[str, ...]] = {}
    look_up = socket.getaddrinfo

    def found(host: str, port: int, *rest: int, **options: int) -> list[tuple[object, ...]]:
        return [info for one in known.get(host, (host,)) for info in look_up(one, port, *rest, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", found)
    return known


@pytest.mark.parametrize(
    "saved",
    [
        CA.certificate.public_bytes(Encoding.DER),
        CA.pem.replace(b"\n", b"\r\n"),
        b"\xef\xbb\xbf" + CA.pem,
        CA.pem.decode().encode("utf-16"),
    ],
    ids=["DER", "CRLF", "BOM", "UTF-16"],
)
def test_a_file_of_authorities_is_read_as_it_was_saved(
    saved: bytes, api: Listening, tmp_path: Path, names: dict[str, tuple[str, ...]]
) -> None:
    path = tmp_path / "company.cer"
    path.write_bytes(saved)
    # A full name, whose dot is no part of the name in the certificate.
    names["gateway.test."] = ("127.0.0.1",)
    client = ApiClient(address=f"https://gateway.test.:{api.server_port}", token="", ca_file=path)
    assert client.get("/v1/nodes") == {"items": []}
    assert api.asked == [f"/v1/nodes gateway.test.:{api.server_port}"]


@pytest.mark.parametrize(
    ("content", "words"), [(None, "cannot be read"), (b"", "no certificate"), (b"x", "PEM or DER")]
)
def test_a_file_without_authorities_is_named(
    content: bytes | None, words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "wrong.pem"
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(Refused, match=rf"wrong\.pem.*{words}"):
        ApiClient(address="https://api.test", token="", ca_file=path)
    monkeypatch.setenv("SSL_CERT_FILE", str(path))
    with pytest.raises(Refused, match=rf"SSL_CERT_FILE.*wrong\.pem.*{words}"):
        ApiClient(address="https://api.test", token="")


@pytest.mark.parametrize(
    ("identity", "words"),
    [
        (CA.issue("api", names=("other.test",)), "for another name .*127.0.0.1"),
        (CA.issue("api", names=("127.0.0.1",), not_after=timedelta(hours=-1)), "has expired"),
        (CA.issue("api", names=("127.0.0.1",), not_before=timedelta(hours=1)), "not valid yet"),
        (None, "does not speak TLS on this port: write http://"),
    ],
    ids=["name", "expired", "early", "plain"],
)
def test_what_is_wrong_with_tls_is_said(
    identity: TlsIdentity | None, words: str, ca_file: Path, tmp_path: Path
) -> None:
    with listening(tmp_path, identity) as server:
        client = ApiClient(address=f"https://127.0.0.1:{server.server_port}", token="", ca_file=ca_file)
        with pytest.raises(Refused, match=words):
            client.get("/v1/nodes")


class _HangsUp(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        self.request.shutdown(socket.SHUT_WR)
        while self.request.recv(4096):  # unread bytes would turn the end into a reset
            pass


def test_a_load_balancer_without_servers_is_an_outage_and_no_mistake(ca_file: Path) -> None:
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), _HangsUp) as balancer:
        threading.Thread(target=balancer.serve_forever).start()
        address = f"https://127.0.0.1:{balancer.server_address[1]}"
        try:
            with pytest.raises(Unavailable, match="did not answer"):
                ApiClient(address=address, token="", ca_file=ca_file).get("/v1/nodes")
        finally:
            balancer.shutdown()


@pytest.mark.parametrize(("scheme", "more"), [("http", ""), ("https", r"\. If an API proxy .*--ca-file")])
def test_the_port_of_a_gateway_is_told_from_the_api_s(scheme: str, more: str, tmp_path: Path) -> None:
    with listening(tmp_path, CA.issue(SERVING_COMMON_NAME, names=("127.0.0.1",))) as server:
        client = ApiClient(address=f"{scheme}://127.0.0.1:{server.server_port}", token="")
        with pytest.raises(Refused, match=rf"a gateway's port.* http://127\.0\.0\.1:8420{more}"):
            client.get("/v1/nodes")


def test_the_way_leads_through_the_proxy_that_the_environment_names(
    api: Listening, ca_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with listening(tmp_path) as proxy:
        monkeypatch.setenv("HTTPS_PROXY", f"http://user:p%40ss@127.0.0.1:{proxy.server_port}")
        proxy.behind = ("127.0.0.1", api.server_port)
        client = ApiClient(address="https://Gateway.test.", token="", ca_file=ca_file)
        assert client.get("/v1/nodes") == {"items": []}
        client.close()
        assert proxy.asked == ["gateway.test.:443 Basic dXNlcjpwQHNz"]
        # This machine is reached without it.
        client = ApiClient(address=f"https://localhost:{api.server_port}", token="", ca_file=ca_file)
        assert client.get("/v1/nodes") == {"items": []}
        assert len(proxy.asked) == 1
        proxy.behind = None
        with pytest.raises(Unavailable, match="407") as caught:
            ApiClient(address="https://gateway.test", token="").get("/v1/nodes")
        assert "ss@" not in caught.value.message


def test_a_plain_api_is_asked_of_the_proxy_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with listening(tmp_path) as proxy:
        monkeypatch.setenv("http_proxy", f"127.0.0.1:{proxy.server_port}")
        assert ApiClient(address="http://[2001:db8::1]:81/api", token="").get("/v1/nodes") == {"items": []}
        assert proxy.asked == ["http://[2001:db8::1]:81/api/v1/nodes [2001:db8::1]:81"]


async def test_the_client_works_inside_a_running_event_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(Unavailable, match="did not answer"):
            ApiClient(address=f"http://127.0.0.1:{closed.getsockname()[1]}", token="").get("/v1/nodes")
    with listening(tmp_path) as proxy:
        monkeypatch.setenv("http_proxy", f"127.0.0.1:{proxy.server_port}")
        assert ApiClient(address="http://api.test", token="").get("/v1/nodes") == {"items": []}


def test_another_server_s_answer_ends_in_a_sentence(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with listening(tmp_path) as server:
        monkeypatch.setattr("sys.argv", ["better-compute", "doctor", "--api", f"http://127.0.0.1:{server.server_port}"])
        with pytest.raises(SystemExit) as ended:
            main()
    assert ended.value.code == 2
    assert "no 'checks': the address is wrong" in capsys.readouterr().err


def test_an_unusable_proxy_is_refused_without_its_password(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("all_proxy", "socks5://user:secret@127.0.0.1:1")
    with pytest.raises(Refused, match="socks5://; only proxies of the form http://host:port") as caught:
        ApiClient(address="https://gateway.test", token="")
    assert "secret" not in caught.value.message


def test_the_address_that_answers_is_asked(tmp_path: Path, names: dict[str, tuple[str, ...]]) -> None:
    with ExitStack() as held, listening(tmp_path) as server:
        # Its queue of connections to accept is full, so it never answers.
        silent = held.enter_context(socket.socket())
        silent.bind(("127.0.0.77", server.server_port))
        silent.listen(0)
        for _ in range(3):
            waiting = held.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(silent.getsockname())
        names["api.test"] = ("127.0.0.77", "127.0.0.1")
        client = ApiClient(address=f"http://api.test:{server.server_port}", token="")
        assert client.get("/v1/nodes") == {"items": []}
        assert server.asked == [f"/v1/nodes api.test:{server.server_port}"]
