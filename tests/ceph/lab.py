"""A storage agent on a real Ceph cluster, with two hosts."""

import contextlib
import json
import subprocess

import pytest

from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.storage.agent import StorageAgent
from bettercompute.daemon.storage_settings import StorageSettings
from bettercompute.protocol import messages
from tests.ceph.cluster import ceph_cluster
from tests.hosts import namespaces
from tests.hosts.namespaces import HOST, SECOND_HOST
from tests.manual_clock import ManualClock
from tests.unit.daemon.storage.agents import IMAGE, POOL, holder

CHECK = ("storage.check", messages.StorageCheckPayload(pool=POOL))


class Lab:
    def __init__(self, ceph, hosts):
        self.ceph, self.hosts, self.clock = ceph, hosts, ManualClock()
        self.agent = StorageAgent(clock=self.clock, settings=StorageSettings, keeps_trash=lambda: True)

    async def run(self, command, cluster=None):
        async with self.ceph.connected(cluster) as connected:
            return await self.agent.run(*command, connected)

    async def refusal(self, command):
        with pytest.raises(HandlerFailed) as failure:
            await self.run(command)
        return failure.value.reason

    async def failed_checks(self, cluster=None):
        checks = (await self.run(CHECK, cluster)).checks
        return {check.name: check.reason for check in checks if check.outcome != "ok"}

    def known_gaps(self):
        """Return what the manual says that this release of Ceph allows to a host's key."""
        return {} if "version 16." in self.ceph.run("rbd", "--version") else {"key-snapshot": "snapshots-exposed"}

    def objects(self):
        return set(self.ceph.run("rados", "-p", self.ceph.pool, "ls").split()) - {
            "rbd_directory",
            "rbd_info",
            "rbd_trash",
        }

    def users(self):
        entries = json.loads(self.ceph.run("ceph", "auth", "ls", "--format", "json"))["auth_dump"]
        return {entry["entity"]: entry["caps"] for entry in entries if ".bc-" in entry["entity"]}

    @contextlib.contextmanager
    def guest(self, address, key):
        """Yield a function that returns whether a command of `qemu-io` has succeeded."""
        (key_file := self.ceph.folder / f"{address}.key").write_text(key)
        url = f"rbd:{self.ceph.pool}/{IMAGE}:id={holder(address).user}:keyfile={key_file}:conf={self.ceph.config}"
        argv = self.hosts[address].command("timeout", "-s", "KILL", "600", "qemu-io", "-f", "raw", "-n", url)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        with subprocess.Popen(argv, bufsize=0, **pipes) as process:

            def does(command):
                with contextlib.suppress(BrokenPipeError):
                    process.stdin.write(f"{command} 0 4k\n".encode())
                lines = (line for line in process.stdout if b"failed" in line or b"4096/4096" in line)
                return b"failed" not in next(lines, b"failed")

            yield does


@pytest.fixture
def lab(tmp_path):
    with (
        namespaces.site() as site,
        namespaces.second_host(site) as second,
        ceph_cluster(site.router, tmp_path / "ceph") as ceph,
    ):
        yield Lab(ceph, {HOST: site.host, SECOND_HOST: second})
