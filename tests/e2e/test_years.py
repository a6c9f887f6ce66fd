"""An installation of 0.4.0 that nobody tends, with real processes whose clocks libfaketime moves."""

import asyncio
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from bettercompute.cli.client import ApiClient
from bettercompute.store.database import DedicatedConnection
from bettercompute.testing import postgres
from tests.e2e.conftest import BCD, BETTER_COMPUTE, READY_S, WAIT_S, until
from tests.e2e.earlier_stacks import earlier, rows
from tests.e2e.role_processes import refresh
from tests.ports import free_port

__all__ = ["earlier"]  # fixtures

LIBFAKETIME = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(LIBFAKETIME is None, reason="faketime is not installed"),
    pytest.mark.parametrize("earlier", ["cd43a1d5"], indirect=True),
]


class Installation:
    """A server and its nodes. `old` selects the programs of 0.4.0."""

    def __init__(self, folder, *, dsn, old_source):
        self.folder, self.dsn, self.old_source = folder, dsn, old_source
        self.processes, self.api, port = {}, None, free_port()
        self.address = f"http://127.0.0.1:{port}"
        (folder / "clock").write_text("+0d")
        (folder / "server.toml").write_text(
            f'state_dir = "{folder}/server"\n[database]\ndsn = "{dsn}"\n[api]\nport = {port}\n'
            f'[gateway]\nhost = "127.0.0.1"\nport = {free_port()}\nprocesses = 1\n'
        )

    def _options(self, *, old):
        variables = {
            "LD_PRELOAD": str(LIBFAKETIME),
            "FAKETIME_TIMESTAMP_FILE": str(self.folder / "clock"),
            "FAKETIME_CACHE_DURATION": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "FAKETIME_FORCE_MONOTONIC_FIX": "0",
            "NO_FAKE_STAT": "1",
        }
        return {"cwd": self.folder, "env": os.environ | variables | ({"PYTHONPATH": self.old_source} if old else {})}

    def on_server(self, *arguments, old=False, exits=0):
        return self._run(*BETTER_COMPUTE, *arguments, "--config", "server.toml", exits=exits, **self._options(old=old))

    def with_real_clock(self, *arguments):
        """PostgreSQL's bundled programs do not run under libfaketime."""
        self._run(*BETTER_COMPUTE, *arguments, "--config", "server.toml", cwd=self.folder)

    def operator(self, *arguments):
        variables = {"BETTER_COMPUTE_API": self.address, "BETTER_COMPUTE_TOKEN": self._token()}
        return self._run(*BETTER_COMPUTE, *arguments, env=os.environ | variables).stdout

    def _run(self, *command, exits=0, **options):
        done = subprocess.run(command, capture_output=True, text=True, timeout=READY_S + WAIT_S, check=False, **options)
        assert done.returncode == exits, done.stdout + done.stderr
        return done

    def _token(self):
        return (self.folder / "server" / "operator-token").read_text().strip()

    def _spawn(self, name, *command, old):
        with (self.folder / f"{name}.log").open("w") as log:
            self.processes[name] = subprocess.Popen(
                [*command, "--config", f"{name}.toml"], stdout=log, stderr=log, **self._options(old=old)
            )

    def await_log(self, name, words):
        def logged():
            text = (self.folder / f"{name}.log").read_text()
            assert self.processes[name].poll() is None, text
            return words in text

        until(logged, what=f"{words} in the log of {name}", timeout_s=READY_S + WAIT_S)

    def serve(self, *, old=False):
        self._spawn("server", *BETTER_COMPUTE, "serve", old=old)
        self.await_log("server", '"started"')
        self.api = ApiClient(address=self.address, token=self._token())

    def join(self, name):
        (self.folder / f"{name}.toml").write_text(f'state_dir = "{self.folder / name}"\n[reboot]\nallowed = false\n')
        (token,) = rows(self.operator("join-tokens", "create", "--node-id", name, "--json"))
        self._run(*BCD, "join", "--config", f"{name}.toml", token["token"], **self._options(old=True))

    def start(self, *names):
        for name in names:
            self._spawn(name, *BCD, "node", old=name == "old")

    def kill(self, *names):
        for name in names or list(self.processes):
            with self.processes.pop(name) as process:
                process.kill()
        if self.api is not None:
            self.api.close()

    def go_to(self, *, day):
        async def move():
            connection = await DedicatedConnection.open(self.dsn, application_name="tests")
            await postgres.move_clock(connection, offset_ms=day * 86_400_000)
            await connection.close()

        (self.folder / "next-clock").write_text(f"+{day}d")
        (self.folder / "next-clock").replace(self.folder / "clock")
        asyncio.run(move())


@pytest.fixture
def site(earlier, empty_dsn, tmp_path):
    site = Installation(tmp_path, dsn=empty_dsn, old_source=earlier.source)
    try:
        site.on_server("pki", "init", old=True)
        site.on_server("pki", "issue-gateway", "--san", "127.0.0.1", old=True)
        site.on_server("db", "migrate", old=True)
        yield site
    finally:
        site.kill()


@pytest.mark.timeout(1800)
def test_it_starts_after_its_certificate_expired_and_outlives_its_first_cas(site):
    site.go_to(day=360)
    site.serve(old=True)
    for name in ("old", "new", "revoked"):
        site.join(name)
    site.start("old", "new")
    site.operator("nodes", "revoke", "revoked")
    assert refresh(site.api, "old", "new") == {"succeeded"}

    # The server is down for 30 days, and the daemons keep running.
    site.kill("server")
    site.go_to(day=390)
    assert "the worker key cannot sign" in site.on_server("serve", old=True, exits=2).stderr
    site.on_server("db", "migrate")
    site.on_server("serve", "--check")
    site.serve()
    site.start("revoked")
    assert refresh(site.api, "old", "new") == {"succeeded"}
    site.await_log("revoked", "was revoked")

    for year in (3, 5, 7, 9, 12):
        site.kill()
        site.go_to(day=year * 365)
        site.serve()
        site.start("old", "new")
        assert refresh(site.api, "old", "new") == {"succeeded"}, year
    site.operator("specs", "set", "old", '{"daemon": {"log_level": "debug"}}', "--wait", "2m")
    site.operator("doctor", "pki.authorities", "gateways.certificates", "nodes.rejoin")
    site.start("revoked")
    site.await_log("revoked", "was revoked")


@pytest.mark.timeout(900)
def test_a_node_returns_to_a_server_that_is_restored_30_days_after_its_loss(site):
    site.on_server("db", "migrate")
    site.serve()
    site.join("old")
    site.start("old")
    assert refresh(site.api, "old") == {"succeeded"}
    site.with_real_clock("db", "backup", "fleet.backup")
    site.kill("server")
    shutil.rmtree(site.folder / "server")
    site.with_real_clock("db", "restore", "fleet.backup", "--replace")
    site.go_to(day=30)
    site.serve()
    assert refresh(site.api, "old") == {"succeeded"}
