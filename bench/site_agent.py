"""A real `bcd site` that sends to 40 machines at once, on loopback: its memory, and how soon it answers a script.

Each machine fetches script, kernel, ramdisk, secret and image as fast as it can, and starts over once. Meanwhile one
more asks for its script again and again. The memory is the most that the process has ever held, so it includes the
download and the conversion.
"""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import multiprocessing
import random
import re
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench.measure import Figures, Meter, options, percentile, report
from bench.stack import BenchStack, stack
from bettercompute.cli.client import ApiClient
from bettercompute.cli.provisioning import write_identity
from bettercompute.delivery.commands import CommandState
from bettercompute.metal.boot_script import folder_of, ipxe_script
from bettercompute.pki.identity import DEFAULT_TRUST_DOMAIN, ROLE_SITE
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import PREPARE_KIND
from bettercompute.protocol.references import DISCOVERY_REF
from bettercompute.server.keys import OPERATOR_TOKEN_FILE, worker_signing
from bettercompute.services import site_section
from bettercompute.services.commands import planned
from bettercompute.services.context import ServiceContext
from bettercompute.store import commands, specs
from tests.hosts.image_server import serve_images
from tests.ports import free_port
from tests.unit.daemon.site.site_bench import FILES, archive, source

AGENT_ID = "agent"
WAIT_S = 300.0
BOOT = ("script", "kernel", "ramdisk", "secret", "image")
BOOTS = 2


@dataclass(frozen=True, slots=True)
class Sizes:
    """How many machines fetch how much."""

    machines: int
    ramdisk_mib: int
    image_mib: int


FULL = Sizes(machines=40, ramdisk_mib=128, image_mib=240)
QUICK = Sizes(machines=20, ramdisk_mib=2, image_mib=2)


class SiteAgent:
    """A process of `bcd site`. Its caller stands in for the workflows."""

    def __init__(self, home: Path, context: ServiceContext) -> None:
        self.home, self.context, self.port = home, context, free_port()
        (home / "config.toml").write_text(
            f'state_dir = "{home}/state"\nidentity_import = "{home}/identity"\n'
            '[reboot]\nallowed = false\n[instances]\nruntime = "none"\n'
            '[logs]\nallow_http = true\nallow_networks = ["127.0.0.1/32"]\n'
            f'[boot]\nlisten = "127.0.0.1:{self.port}"\n',
            encoding="utf-8",
        )
        self.start()

    def start(self) -> None:
        """Start the process."""
        command = [sys.executable, "-m", "bettercompute.cli.bcd", "site", "--config", str(self.home / "config.toml")]
        with (self.home / "bcd.log").open("ab") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=subprocess.STDOUT)

    def kill(self) -> None:
        """End the process by SIGKILL."""
        self.process.kill()
        self.process.wait()

    async def prepare(self, payload: messages.site.BootPrepareRamdiskPayload) -> None:
        """Run `boot.prepareRamdisk` until it has succeeded."""
        command = planned.PlannedCommand(node_id=AGENT_ID, kind=PREPARE_KIND, payload=payload)
        async with self.context.database.transaction() as transaction:
            command_id = await planned.send(self.context, transaction, command, asked_by="bench")
        async with asyncio.timeout(WAIT_S):
            while found := await commands.get(self.context.database, command_id=command_id):
                assert found.state is not CommandState.FAILED, found
                if found.state is CommandState.SUCCEEDED:
                    return
                await asyncio.sleep(0.05)

    async def lease(self, mac_addresses: list[str], payload: messages.site.BootPrepareRamdiskPayload) -> None:
        """Give these machines new leases, and wait until the agent has them."""
        world = self.context.world
        entries = [
            messages.site.BootEntry(
                mac_address=mac_address,
                workflow_id=world.ids.uuid7(),
                ipxe_script=ipxe_script(mac_address),
                not_after_ms=world.clock.now_ms() + 3_600_000,
                ramdisk_sha256=payload.ramdisk.sha256,
                image_sha256=payload.image.sha256,
                token_ref=DISCOVERY_REF,
            )
            for mac_address in mac_addresses
        ]
        async with self.context.database.transaction() as transaction:
            locked = await specs.lock(transaction, node_id=AGENT_ID)
            assert locked is not None, "the agent was provisioned"
            section = messages.site.SiteSpec(boot_entries=entries)
            await site_section.publish(self.context, transaction, locked, section, agent_id=AGENT_ID)
        await self.serves(mac_addresses[0], "image/manifest")

    async def serves(self, mac_address: str, name: str) -> None:
        """Wait until a file can be fetched."""
        async with asyncio.timeout(WAIT_S):
            while True:
                with contextlib.suppress(ConnectionError):
                    if self.fetch(mac_address, name)[0] == 200:
                        return
                await asyncio.sleep(0.05)

    def fetch(self, mac_address: str, name: str) -> tuple[int, int]:
        """Return the status of an answer, and the size of its body."""
        return _fetch(self.port, mac_address, name)


def _fetch(port: int, mac_address: str, name: str) -> tuple[int, int]:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as connection:
        connection.request("GET", f"{folder_of(mac_address)}/{name}")
        with connection.getresponse() as answer:
            piece = bytearray(1 << 18)
            return answer.status, sum(iter(lambda: answer.readinto(piece), 0))


@contextlib.asynccontextmanager
async def site_agent(running: BenchStack, home: Path) -> AsyncIterator[SiteAgent]:
    """Provision an agent, and run it until the block ends."""
    async with running.database() as database:
        token = (running.folder / OPERATOR_TOKEN_FILE).read_text(encoding="utf-8").strip()
        with contextlib.closing(ApiClient(address=running.api_url, token=token)) as client:
            write_identity(client, node_id=AGENT_ID, site=None, role=ROLE_SITE, out=home / "identity")
        signing = worker_signing(running.keys, world=running.world)
        agent = SiteAgent(
            home,
            ServiceContext(database=database, world=running.world, trust_domain=DEFAULT_TRUST_DOMAIN, signing=signing),
        )
        try:
            yield agent
        finally:
            agent.kill()


def _boot(port: int, mac_addresses: list[str]) -> int:
    def boot(mac_address: str) -> int:
        answers = [_fetch(port, mac_address, name) for name in BOOT * BOOTS]
        assert {status for status, _ in answers} == {200}, answers
        return sum(size for _, size in answers)

    with ThreadPoolExecutor(len(mac_addresses)) as threads:
        return sum(threads.map(boot, mac_addresses))


def _boot_all(agent: SiteAgent, mac_addresses: list[str], *, asker: str) -> Figures:
    meter, scripts_ms = Meter(agent.process.pid), list[float]()
    # The machines have a process of their own, or the script's time would be that of waiting for their threads.
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as rack:
        rack.submit(_fetch, agent.port, asker, "script").result()
        cpu_s, began = meter.read().cpu_s, time.perf_counter()
        booting = rack.submit(_boot, agent.port, mac_addresses)
        while not (scripts_ms and booting.done()):
            asked = time.perf_counter()
            assert agent.fetch(asker, "script")[0] == 200
            scripts_ms.append(1000 * (time.perf_counter() - asked))
            time.sleep(0.02)
        sent_mb, took_s = booting.result() / 1e6, time.perf_counter() - began
    [peak_kb] = re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{agent.process.pid}/status").read_text(encoding="utf-8"))
    return {
        "rss_mb": int(peak_kb) / 1024,
        "script_p50_ms": percentile(scripts_ms, 0.5),
        "script_p99_ms": percentile(scripts_ms, 0.99),
        "script_max_ms": max(scripts_ms),
        "mb_per_s": sent_mb / took_s,
        "cpu_ms_per_mb": 1000 * (meter.read().cpu_s - cpu_s) / sent_mb,
    }


async def measure(running: BenchStack, sizes: Sizes, *, repeats: int = 1) -> None:
    """Measure the row."""
    dice, runs = random.Random(1), []
    with serve_images(socket.socket(), "127.0.0.1") as images:
        payload = messages.site.BootPrepareRamdiskPayload(
            ramdisk=source(images, archive({**FILES, "ramdisk": dice.randbytes(sizes.ramdisk_mib << 20)}), "ramdisk"),
            image=source(images, dice.randbytes(sizes.image_mib << 20), "raw"),
        )
        async with site_agent(running, running.folder / AGENT_ID) as agent:
            await agent.prepare(payload)
            for run in range(repeats):
                asker, *machines = (f"02:bc:00:00:{run:02x}:{number:02x}" for number in range(sizes.machines + 1))
                await agent.lease([asker, *machines], payload)
                runs.append(await asyncio.to_thread(_boot_all, agent, machines, asker=asker))
    report("site_agent", runs, machines=sizes.machines)


def main() -> None:
    """Print the row."""
    wanted = options(__doc__).parse_args()
    with stack(roles=("gateway", "api")) as running:
        asyncio.run(measure(running, QUICK if wanted.quick else FULL, repeats=wanted.repeats or 3))


if __name__ == "__main__":
    main()
