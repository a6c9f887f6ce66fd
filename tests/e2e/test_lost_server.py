"""A server dies with its disk under a stream of orders. A new one is made from MinIO and the recovery key."""

import contextlib
import json
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
import psutil
import pyrage
import pytest

from bettercompute.cli import better_compute
from bettercompute.cli.instances.dev import _DEMO_IMAGE
from bettercompute.server.config import load
from bettercompute.server.continuous import settings
from bettercompute.store import embedded
from tests.e2e.conftest import BCD, BETTER_COMPUTE, WAIT_S, run_here, until
from tests.minio_store import LOGIN, REGION, minio_store
from tests.ports import free_port


class Provider:
    """A server with the embedded database, and a host with simulated VMs."""

    def __init__(self, folder, stack):
        self.folder, self.stack, self.state, self.config = folder, stack, folder / "state", folder / "server.toml"
        port = free_port()
        gateway = f'[gateway]\nhost = "127.0.0.1"\nport = {free_port()}\nprocesses = 1\n'
        self.config.write_text(f'state_dir = "{self.state}"\n[api]\nport = {port}\n{gateway}')
        self.environment = {"BETTER_COMPUTE_API": f"http://127.0.0.1:{port}"}
        self.api = stack.enter_context(
            httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=WAIT_S)
        )
        self.acknowledged_ms = {}

    def run(self, *words, check=True):
        words = (*words, "--config", self.config) if words[0] in ("db", "pki") else words
        return run_here(
            better_compute.main, "better-compute", *map(str, words), environment=self.environment, check=check
        )

    def spawn(self, *command):
        process = self.stack.enter_context(subprocess.Popen(command, stdin=subprocess.DEVNULL))
        self.stack.callback(process.terminate)
        return psutil.Process(process.pid)

    def serve(self):
        def is_ready():
            with contextlib.suppress(httpx.TransportError):
                return self.api.get("/readyz").is_success

        process = self.spawn(*BETTER_COMPUTE, "serve", "--config", self.config)
        until(is_ready)
        token = self.environment.setdefault("BETTER_COMPUTE_TOKEN", (self.state / "operator-token").read_text().strip())
        self.api.headers["authorization"] = f"Bearer {token}"
        return process

    def add_host(self):
        (config := self.folder / "host.toml").write_text(
            f'state_dir = "{self.folder}/host"\nvolatile_state = true\n[reboot]\nallowed = false\n'
            '[instances]\nruntime = "files"\n'
        )
        token = self.api.post("/v1/tokens", json={"node_id": "host"}).json()["token"]
        subprocess.run([*BCD, "join", "--config", config], input=token, text=True, check=True)
        process = self.spawn(*BCD, "node", "--config", config)
        until(lambda: self.api.get("/v1/nodes/host").json()["state"] == "connected")
        self.run("capacity", "enable", "host", "--keep-memory", "1GiB", "--keep-disk", "1GiB", "--wait", "2m")
        return process

    def order(self, name):
        return self.api.post(
            "/v1/instances",
            json={
                "name": name,
                "image": "demo",
                "network": "public",
                "owner": "acme",
                "vcpus": 1,
                "memory_bytes": 1 << 29,
            },
        )

    def order_until_it_dies(self):
        with contextlib.suppress(httpx.TransportError):
            for name in (f"vm-{number}" for number in range(50)):
                self.order(name).raise_for_status()
                self.acknowledged_ms[name] = time.time() * 1000
                time.sleep(0.5)  # the pace of the customers

    def addresses(self):
        return {one["name"]: one["addresses"][0] for one in self.api.get("/v1/instances?limit=500").json()["items"]}

    def guests(self):
        """Each file has the time of its VM's boot."""
        return {path: path.read_text() for path in self.folder.glob("host/**/guest.json")}


@pytest.fixture
def provider(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Provider(tmp_path, stack)


@pytest.mark.parametrize("pace", [("--interval", 1), pytest.param((), marks=pytest.mark.long)], ids=["fast", "default"])
def test_a_new_server_has_the_saved_orders_and_sells_no_address_twice(provider, tmp_path, pace):
    bucket, key = provider.stack.enter_context(minio_store(tmp_path / "minio")), pyrage.x25519.Identity.generate()
    (tmp_path / "login").write_text(f"{LOGIN}\r\n", encoding="utf-16")
    (tmp_path / "recovery.key").write_text(f"# public key: {key.to_public()}\n{key}\n")
    target = (f"{bucket.url}/control-plane", "--region", REGION, "--login-file", tmp_path / "login")
    provider.run("pki", "init")
    provider.run("pki", "issue-gateway", "--san", "127.0.0.1")
    server = provider.serve()
    enabled = provider.run("db", "continuous", "enable", *target, "--recovery-key", key.to_public(), *pace)
    host = provider.add_host()
    provider.api.post("/v1/images", json=_DEMO_IMAGE).raise_for_status()
    provider.run("networks", "add", "public", "--range", "203.0.113.0/25")
    assert "saved until" in provider.run("doctor", "db.continuous-backup").stdout

    def saved_orders():
        saved_ms = settings.read_status(load(provider.config)).saved_ms
        return {name for name, at_ms in dict(provider.acknowledged_ms).items() if at_ms < saved_ms}

    with ThreadPoolExecutor(1) as thread:
        orders = thread.submit(provider.order_until_it_dies)
        until(lambda: len(saved_orders()) >= 3)
        # So that at least one running VM is in no backup.
        [receiver] = [child for child in server.children() if child.name() == "pg_receivewal"]
        receiver.suspend()
        provider.order("unsaved").raise_for_status()
        until(lambda: provider.api.get("/v1/instances/unsaved").json()["state"] == "running")
        sold = provider.addresses()
        for process in (server, *server.children(recursive=True)):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        orders.result()
    saved, guests = saved_orders(), provider.guests()
    until(lambda: embedded.is_free(provider.state / "postgres"))
    embedded.remove_socket_folder(provider.state / "postgres")
    shutil.rmtree(provider.state)
    host.suspend()
    provider.stack.callback(host.resume)

    [terms] = [name for name in bucket.files() if "/heads/" not in name and bucket.ask("GET", name)[:4] != b"age-"]
    assert json.loads(bucket.ask("GET", terms)).keys() == {"destination", "keep_days", "is_left"}
    assert "--signer needs" in provider.run("db", "continuous", "restore", *target, check=False).stderr
    target = (*target, *enabled.stdout.split()[-2:])
    assert "is encrypted" in provider.run("db", "continuous", "restore", *target, check=False).stderr
    restored = provider.run("db", "continuous", "restore", *target, "--recovery-key", tmp_path / "recovery.key")
    assert "may be lost" in restored.stderr
    provider.serve()
    assert saved <= provider.addresses().keys()
    assert "unsaved" not in provider.addresses()
    assert not provider.order("next").is_success
    host.resume()
    until(lambda: provider.order("next").is_success)
    until(lambda: provider.api.get("/v1/instances/next").json()["state"] == "running")
    now = provider.addresses()
    assert all(now[name] == sold[name] for name in (saved & sold.keys()) | {"unsaved"})
    assert len(set(now.values())) == len(now)
    assert guests
    assert guests.items() <= provider.guests().items()
    decisions = provider.api.get("/v1/recovery").json()["decisions"]
    assert [one["id"] for one in decisions if one["kind"] != "adopted"] == ["changes"]
