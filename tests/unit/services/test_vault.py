"""The client of Vault, against answers recorded from Vault 1.21.4, and against a real one if `vault` is in PATH."""

import asyncio
import contextlib
import json
import shutil
import subprocess
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import httpx
import pytest

from bettercompute.services.secrets.errors import NoSecret, SecretError
from bettercompute.services.secrets.references import VaultReference
from bettercompute.services.secrets.vault import Vault, VaultSettings
from tests.e2e.conftest import until
from tests.ports import free_port

RECORDED = json.loads((Path(__file__).parents[2] / "vectors" / "vault.json").read_text())
PROGRAM = shutil.which("vault")
PASSWORD = VaultReference("secret", "fleet/bmc", "password")
APPROLE = {"role_id": "role", "secret_id": "good"}
CASES = {"fleet/bmc": "read", "fleet/deleted": "read what was deleted", "other": "no right"}


class RecordedVault(BaseHTTPRequestHandler):
    """Gives the answers in `server.first`, and then those of the Vault that `real` sets up."""

    def do_POST(self):
        sent = json.loads(self.rfile.read(int(self.headers["content-length"])))
        good = (self.path, sent) == ("/v1/auth/approle/login", APPROLE)
        self._answer(*RECORDED["AppRole login" if good else "AppRole login, wrong secret id"])

    def do_GET(self):
        if self.server.first:
            self._answer(*self.server.first.pop(0))
        elif self.headers["X-Vault-Token"] != "fresh":
            self._answer(*RECORDED["unknown token"])
        else:
            self._answer(*RECORDED[CASES.get(self.path.removeprefix("/v1/secret/data/"), "no such path")])

    def _answer(self, status, body):
        data = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def recorded(*first):
    with ThreadingHTTPServer(("127.0.0.1", 0), RecordedVault) as server:
        server.first = list(first)
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()


@contextlib.contextmanager
def real(home):
    listen = f"127.0.0.1:{free_port()}"
    command = [PROGRAM, "server", "-dev", "-dev-root-token-id=root", f"-dev-listen-address={listen}"]
    with (
        subprocess.Popen(command, env={"HOME": str(home)}, stdout=subprocess.DEVNULL) as process,
        httpx.Client(
            base_url=f"http://{listen}/v1", headers={"X-Vault-Token": "root"}, trust_env=False, timeout=30
        ) as root,
    ):

        def written():
            assert process.poll() is None
            with contextlib.suppress(httpx.TransportError):
                fields = {"password": "s3cret", "n": 7, "o": {"a": 1}}
                return root.post("secret/data/fleet/bmc", json={"data": fields}).is_success

        try:
            until(written, what="Vault")
            for path, body in {
                "secret/data/fleet/deleted": {"data": {"a": "b"}},
                "secret/delete/fleet/deleted": {"versions": [1]},
                "sys/policy/fleet": {"policy": 'path "secret/data/fleet/*" { capabilities = ["read"] }'},
                "sys/auth/approle": {"type": "approle"},
                "auth/approle/role/fleet": {"token_policies": ["fleet"], "role_id": APPROLE["role_id"]},
                "auth/approle/role/fleet/custom-secret-id": {"secret_id": APPROLE["secret_id"]},
                "auth/token/create": {"id": "fresh", "policies": ["fleet"]},
            }.items():
                root.post(path, json=body).raise_for_status()
            yield f"http://{listen}"
        finally:
            process.kill()


@pytest.fixture(scope="module", params=["recorded", "real"])
def address(request, tmp_path_factory):
    if request.param == "real" and PROGRAM is None:
        pytest.skip("needs vault")
    with recorded() if request.param == "recorded" else real(tmp_path_factory.mktemp("vault")) as found:
        yield found


@pytest.fixture
async def client(tmp_path):
    """Makes clients with files of these contents."""
    async with contextlib.AsyncExitStack() as stack:

        def make(address, **files):
            for name, content in files.items():
                (tmp_path / name).write_text(f"\ufeff{content}\r\n")
            vault = Vault(VaultSettings(address=address, **{f"{name}_file": tmp_path / name for name in files}))
            stack.push_async_callback(vault.close)
            return vault

        yield make


async def refusal(vault, reference=PASSWORD):
    with pytest.raises(NoSecret) as refused:
        await vault.read(reference)
    return refused.value


async def test_a_field_is_text_or_json(address, client):
    vault = client(address, **APPROLE)
    read = [await vault.read(VaultReference("secret", "fleet/bmc", name)) for name in ("password", "n", "o")]
    assert read == [b"s3cret", b"7", b'{"a": 1}']


async def test_an_expired_token_is_replaced(address, client):
    vault = client(address, **APPROLE)
    vault._token = "stale"
    assert await asyncio.gather(*(vault.read(PASSWORD) for _ in range(3))) == [b"s3cret"] * 3


async def test_a_token_file_is_read_again(address, client, tmp_path):
    vault = client(address, token="stale")
    assert (await refusal(vault)).error is SecretError.ACCESS_DENIED
    (tmp_path / "token").write_text("fresh")
    assert await vault.read(PASSWORD) == b"s3cret"


@pytest.mark.parametrize(
    ("path", "error"),
    [
        ("fleet/none", "not-found"),
        ("fleet/deleted", "not-found"),
        ("fleet/bmc", "not-found"),
        ("other", "access-denied"),
    ],
)
async def test_what_vault_refuses(address, client, path, error):
    assert (await refusal(client(address, **APPROLE), VaultReference("secret", path, "a"))).error == error


async def test_a_wrong_approle(address, client):
    refused = await refusal(client(address, role_id="role", secret_id="bad"))
    assert refused.error is SecretError.ACCESS_DENIED
    assert "write a new secret id into" in refused.why


@pytest.mark.parametrize("content", ["", "fresh\nmore", "fresh\u00e4"])
async def test_a_bad_token_file_is_named_and_not_quoted(address, client, tmp_path, content):
    refused = await refusal(client(address, token=content))
    assert refused.why == f"{tmp_path}/token is not one line of ASCII: write only the token or id into it"


async def test_a_vault_that_is_sealed_busy_behind_or_away(client):
    with recorded(RECORDED["sealed"], (429, []), (412, {})) as address:
        vault = client(address, token="fresh")
        refused = [await refusal(vault), await refusal(vault)]
        assert await vault.read(PASSWORD) == b"s3cret"
    refused.append(await refusal(vault))
    assert {one.error for one in refused} == {SecretError.UNAVAILABLE}
    assert "Vault is sealed" in refused[0].why
    assert "does not answer" in refused[2].why
