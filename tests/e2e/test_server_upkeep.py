"""What is done on the server itself: check a configuration, get back in, and note a backup."""

import os
import re
import shutil
import ssl
import subprocess
import time
import tomllib

import httpx
import pytest

from bettercompute.cli import better_compute, units
from bettercompute.daemon import config as daemon_config
from bettercompute.errors import Refused
from bettercompute.server import config as server_config
from bettercompute.services.webhooks.receiver import Egress
from tests.e2e.conftest import dev_stack, run_here
from tests.e2e.manual.pages import PAGES, ROOT, blocks
from tests.unit.client.scripted_api import serving

TOML = [(page, block) for page in PAGES for block in blocks(page) if block.language == "toml"]
PROFILE = "Where the command line finds address and token"


def run(*arguments):
    return run_here(better_compute.main, "better-compute", *map(str, arguments), check=False)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    folder = tmp_path_factory.mktemp("server")
    (config := folder / "config.toml").write_text(f'state_dir = "{folder}/fleet"\n')
    with dev_stack("--dir", f"{folder}/fleet") as stack:
        yield stack, config


def test_a_configuration_is_checked_beside_the_running_server(server, tmp_path):
    _, config = server
    assert run("serve", "--check", "--config", config).stdout == f"{config} is valid\n"
    for more, says in (
        ("[api]\nprot = 1", "did you mean port"),
        ('[api]\ncertificate = "/none.pem"\nkey = "/none.key"', "/none.pem: No such file"),
        ('[secrets.vault]\nca_file = "/none.pem"', "secrets.vault.ca_file: /none.pem cannot be read"),
        ('[install]\nrelease_keys = ["/none.pub"]', "install.release_keys"),
        ('[tpm]\nroots = "/none.pem"', "tpm.roots"),
        ("[api]\nport = 8443", "[api] and [gateway] both have the port 8443"),
        ('[gateway]\nadvertise_url = "localhost"', "gateway.advertise_url"),
    ):
        (wrong := tmp_path / "wrong.toml").write_text(config.read_text() + more)
        done = run("serve", "--check", "--config", wrong)
        assert (done.returncode, says in done.stderr) == (2, True), done.stderr


def test_doctor_warns_of_a_database_without_a_recent_backup(server, tmp_path):
    stack, config = server

    def finding(*, after_days=0):
        for path in (config.with_name("fleet") / name for name in ("postgres/cluster/PG_VERSION", "last-backup")):
            if path.exists():
                os.utime(path, (time.time() - after_days * 86_400,) * 2)
        [check] = (one for one in stack.client.get("/v1/doctor")["checks"] if one["name"] == "db.backup")
        return check["level"], check["sentence"]

    assert finding() == ("ok", "there is no backup yet")
    assert finding(after_days=3) == ("warning", "there is no backup yet")
    assert run("db", "backup", tmp_path / "backup", "--config", config).returncode == 0
    assert finding(after_days=1)[0] == "ok"
    assert finding(after_days=3.5) == ("warning", "the last backup is 3 days old")


def test_an_administrator_gets_back_in(server):
    stack, config = server
    assert "api-tokens recover" in stack.run("api-tokens", "revoke", "operator").stderr
    token = run("api-tokens", "recover", "--config", config).stdout.strip()
    assert "recover created api-token recovered-" in stack.run("audit", "--json", token=token).stdout
    assert stack.run("api-tokens", "create", "anna", "--role", "admin", token=token).stdout


@pytest.mark.parametrize(("page", "block"), TOML, ids=[f"{page}: {block.heading}" for page, block in TOML])
def test_a_block_of_the_manual_can_be_pasted_into_the_installed_file(page, block, tmp_path):
    if block.heading == PROFILE:
        assert tomllib.loads(block.text).keys() <= {"api", "token", "ca_file"}
        return
    problems = []
    for name, load in (("better-compute", server_config.load), ("bcd", daemon_config.load)):
        paths = units.service_paths(name, per_user=False, config=None, variables={})
        installed, path = units.initial_configuration(name, paths), tmp_path / name
        has_header = re.match(r"(#.*\n|\s)*\[", block.text)
        path.write_text(installed + block.text if has_header else block.text + installed)
        try:
            load(path)
        except Refused as refusal:
            problems.append(refusal.message)
    assert len(problems) < 2, f"{page}: neither program takes it: {problems}"


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
def test_every_client_of_the_server_trusts_what_curl_trusts(tmp_path):
    def issue(name, issuer, extension):
        line = (
            f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name} -addext {extension}"
        )
        by = f"-CA {issuer}.pem -CAkey {issuer}.key" if issuer else ""
        subprocess.run(f"{line} {by} -keyout {name}.key -out {name}.pem".split(), cwd=tmp_path, check=True)

    issue("root", None, "subjectKeyIdentifier=hash")
    issue("ca", "root", "subjectKeyIdentifier=hash")
    issue("panel", "ca", "subjectAltName=IP:127.0.0.1")
    served = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    served.load_cert_chain(tmp_path / "panel.pem", tmp_path / "panel.key")
    trusting = Egress(ca_der=ssl.PEM_cert_to_DER_cert((tmp_path / "ca.pem").read_text())).tls
    with serving(lambda _: (200, b"{}"), tls=served) as address:
        assert httpx.get(address, verify=trusting, trust_env=False).is_success
    sources = [path.read_text() for path in (ROOT / "src").rglob("*.py")]
    assert not [text for text in sources if re.search(r"(?<!as_lenient_as_curl\()ssl\.create_default_context", text)]
