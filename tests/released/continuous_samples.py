"""A continuous backup that an earlier commit has written, across a restart, while it gained three customers.

`python -m tests.released.continuous_samples COMMIT` writes `continuous/COMMIT.tar.xz`: the whole target, and what an
operator keeps beside it. The base backups restore only on x86-64. What `samples.py` says about keys applies here too.
"""

import contextlib
import io
import json
import lzma
import os
import subprocess
import sys
import tarfile
import tempfile
from datetime import UTC, datetime
from pathlib import Path

import httpx

from tests.e2e.conftest import BETTER_COMPUTE, WAIT_S, until
from tests.ports import free_port
from tests.released import history

FOLDER = history.HERE / "continuous"
COMMITS = sorted(path.name.removesuffix(".tar.xz") for path in FOLDER.glob("*.tar.xz"))
CUSTOMERS = ["a-in-the-base", "b-in-the-log", "c-after-the-restart"]
# Level 0 is valid gzip too. It lets xz find what the databases and the base backups share, which saves nine tenths.
UNCOMPRESSED = """
import gzip
from bettercompute.cli.better_compute import main
gzip.compress = lambda data, compresslevel=0, compress=gzip.compress: compress(data, 0)
main()
"""


class Server:
    """A control plane with the embedded database. It runs the programs of `source`, or else today's."""

    def __init__(self, folder, *, source=None, program=BETTER_COMPUTE, token=""):
        self.folder, self.program, self.token = folder, program, token
        self.config, port = folder.with_suffix(".toml"), free_port()
        gateway = f'[gateway]\nhost = "127.0.0.1"\nport = {free_port()}\nprocesses = 1\n'
        self.config.write_text(f'state_dir = "{folder}"\n[api]\nport = {port}\n{gateway}')
        self.api = f"http://127.0.0.1:{port}"
        self.environment = os.environ | ({"PYTHONPATH": str(source)} if source else {})

    def continuous(self, *arguments, check=True):
        return self.run("db", "continuous", *arguments, "--json", check=check)

    def run(self, *arguments, check=True):
        command = [*self.program, *map(str, arguments), "--config", self.config]
        done = subprocess.run(
            command, env=self.environment, capture_output=True, text=True, timeout=2 * WAIT_S, check=False
        )
        assert not check or done.returncode == 0, done.stdout + done.stderr
        return done

    @contextlib.contextmanager
    def serving(self):
        def is_ready():
            assert process.poll() is None, "`serve` has exited"
            with contextlib.suppress(httpx.TransportError):
                return httpx.get(f"{self.api}/readyz", trust_env=False, timeout=WAIT_S).is_success

        command = [*self.program, "serve", "--config", self.config]
        with subprocess.Popen(command, env=self.environment, stdin=subprocess.DEVNULL) as process:
            try:
                until(is_ready, what="the API")
                self.token = self.token or (self.folder / "operator-token").read_text().strip()
                yield self
            finally:
                process.terminate()

    def add_customer(self, name):
        """Return a time at which it is the newest one."""
        self._request("POST", json={"name": name})
        return datetime.now(UTC).isoformat()

    def customers(self):
        return sorted(customer["name"] for customer in self._request("GET")["items"])

    def await_saved(self, time):
        def is_saved():
            spans = json.loads(self.continuous("status", check=False).stdout)["restorable"]
            return any(datetime.fromisoformat(span["to"]) > datetime.fromisoformat(time) for span in spans)

        until(is_saved, what=f"a backup of {time}")

    def _request(self, method, **options):
        headers = {"authorization": f"Bearer {self.token}"}
        url = f"{self.api}/v1/customers"
        return (
            httpx.request(method, url, headers=headers, trust_env=False, timeout=WAIT_S, **options)
            .raise_for_status()
            .json()
        )


def back_up(server, target, *options):
    """Write the first series, and return what an operator keeps. Format 1 has no signer."""
    server.run("pki", "init")
    server.run("pki", "issue-gateway", "--san", "127.0.0.1")
    with server.serving():
        server.add_customer(CUSTOMERS[0])
        enabled = json.loads(server.continuous("enable", target, "--interval", 1, *options).stdout)
        assert enabled["saved"]
        times = [datetime.now(UTC).isoformat()]
        server.await_saved(times[0])
        times.append(server.add_customer(CUSTOMERS[1]))
        server.await_saved(times[1])
    return {"signer": enabled.get("signer", "any"), "token": server.token, "times": times}


def authority_of(server):
    """Return the certificates that nodes trust. Each start may issue another one for the gateway."""
    return {path.name: path.read_text() for path in server.folder.glob("pki/*.pem") if "gateway" not in path.name}


def write_sample(commit, folder):
    source, target = history.unpack(commit, folder / "source"), folder / "target"
    server = Server(folder / "state", source=source, program=(sys.executable, "-c", UNCOMPRESSED))
    kept = back_up(server, target)
    with server.serving():
        until(lambda: len(list(target.glob("*/*/base-*"))) == 2, what="the second base backup")
        server.await_saved(server.add_customer(CUSTOMERS[2]))
    files = {str(path.relative_to(folder)): path.read_bytes() for path in target.rglob("*") if path.is_file()}
    files["kept.json"] = json.dumps(kept | {"authority": authority_of(server)}, indent=1).encode()
    FOLDER.mkdir(exist_ok=True)
    with (
        lzma.open(FOLDER / f"{commit}.tar.xz", "wb", preset=9 | lzma.PRESET_EXTREME) as packed,
        tarfile.open(fileobj=packed, mode="w") as sample,
    ):
        for name, content in sorted(files.items()):
            member = tarfile.TarInfo(name)
            member.size = len(content)
            sample.addfile(member, io.BytesIO(content))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary, contextlib.chdir(temporary):
        write_sample(sys.argv[1], Path(temporary))
