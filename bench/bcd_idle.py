"""An idle `bcd`: a real process with a real session, whose inventory has been sent and who has nothing to do.

What it holds and what share of one core it takes over a window of heartbeats: without a runtime, as the host of 200
running instances of the runtime `files`, and while it checks the health of 8 GPUs. A real runtime's own programs,
such as virsh, come on top. So does the time of NVIDIA's library: the child process loads the tests' stand-in.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench.measure import Figures, Meter, TreeMeter, options, report
from bench.stack import BenchStack, stack
from bettercompute.cli.client import ApiClient
from bettercompute.cli.provisioning import write_identity
from bettercompute.server.keys import OPERATOR_TOKEN_FILE
from bettercompute.store.database import Database
from tests.hosts.hgx import Hgx

NODE_ID = "idle"
CONNECT_S = 30.0
FILL_S = 120.0
CONNECTED = "SELECT FROM nodes JOIN inventory_sections USING (node_id) WHERE node_id = $1 AND state = 'connected'"
BCD = (sys.executable, "-m", "bettercompute.cli.bcd")
ON_HGX = """
import dataclasses, pathlib
from bettercompute.daemon.inventory import host, nvml_process
here = host.HostRoot.live()
calls = dataclasses.replace(here.calls, nvml=nvml_process.NvmlProcess)
host.HostRoot.live = classmethod(lambda cls: cls(folder=pathlib.Path({folder!r}), calls=calls))
"""


@dataclass(frozen=True, slots=True)
class Sizes:
    """How long is looked."""

    settle_s: float
    window_s: float
    repeats: int
    instances: int = 200
    host_window_s: float = 150.0
    """Two windows hold one round of storing usage, which comes every 5 minutes."""
    gpu_window_s: float = 60.0
    """It holds three rounds of health checks."""


FULL = Sizes(settle_s=8.0, window_s=12.0, repeats=2)
QUICK = Sizes(settle_s=0.2, window_s=0.5, repeats=1, instances=2, host_window_s=0.5, gpu_window_s=0.5)


async def connected(database: Database) -> None:
    """Wait until the node is connected and its inventory is stored."""
    async with asyncio.timeout(CONNECT_S):
        while True:
            if await database.query(CONNECTED, NODE_ID):
                return
            await asyncio.sleep(0.1)


async def measure(running: BenchStack, sizes: Sizes) -> None:
    """Measure the row."""
    async with running.database() as database:
        home = running.folder / "bcd"
        bcd = await asyncio.to_thread(start_bcd, running, home, url=running.url)
        try:
            await connected(database)
            await asyncio.sleep(sizes.settle_s)
            runs = [await _watch(Meter(bcd.pid), sizes) for _ in range(sizes.repeats)]
        except TimeoutError:
            raise SystemExit((home / "bcd.log").read_text(encoding="utf-8")[-2_000:]) from None
        finally:
            bcd.terminate()
            bcd.wait()
    report("bcd_idle", runs, window_s=sizes.window_s)


async def measure_host(running: BenchStack, sizes: Sizes) -> None:
    """Measure the row of a host with instances. The stack needs its controllers."""
    async with running.database() as database:
        home = running.folder / "bcd"
        bcd = await asyncio.to_thread(start_bcd, running, home, url=running.url, runtime="files")
        try:
            await connected(database)
            await asyncio.to_thread(_fill, running, count=sizes.instances)
            await asyncio.sleep(sizes.settle_s)
            window = replace(sizes, window_s=sizes.host_window_s)
            runs = [await _watch(Meter(bcd.pid), window) for _ in range(sizes.repeats)]
        finally:
            bcd.terminate()
            bcd.wait()
    report("bcd_instances", runs, instances=sizes.instances, window_s=sizes.host_window_s)


async def measure_gpus(running: BenchStack, sizes: Sizes) -> None:
    """Measure the row of a node with 8 GPUs, with the processes that read NVML. The stack needs its controllers."""
    home, machine = running.folder / "bcd", Hgx(running.folder / "hgx")
    machine.install(programs=machine.folder / "usr/bin", services=False)
    (machine.folder / "proc/sys").symlink_to("/proc/sys")  # for the boot id
    (machine.modules / "sitecustomize.py").write_text(ON_HGX.format(folder=str(machine.folder)), encoding="utf-8")
    environment = {"PYTHONPATH": str(machine.modules)}
    async with running.database() as database:
        bcd = await asyncio.to_thread(
            start_bcd, running, home, url=running.url, host_root=machine.folder, environment=environment
        )
        try:
            await connected(database)
            gpus = await asyncio.to_thread(_sell_gpus, running)
            await asyncio.sleep(sizes.settle_s)
            tree, runs = TreeMeter(bcd.pid), []
            for _ in range(sizes.repeats):
                before_s = tree.cpu_s()
                alone = await _watch(Meter(bcd.pid), replace(sizes, window_s=sizes.gpu_window_s))
                runs.append({**alone, "cpu_percent": 100 * (tree.cpu_s() - before_s) / sizes.gpu_window_s})
        finally:
            bcd.terminate()
            bcd.wait()
    report("bcd_gpus", runs, gpus=gpus, window_s=sizes.gpu_window_s)


def _sell_gpus(running: BenchStack) -> int:
    """Enable the node, and return the number of its sound GPUs."""
    with contextlib.closing(_client(running)) as client:

        def sound() -> int:
            return sum(bool(gpu["uuid"]) and not gpu["fault"] for gpu in client.get(f"/v1/capacity/{NODE_ID}")["gpus"])

        client.post("/v1/capacity/enable", {"node_ids": [NODE_ID]})
        _until(sound, what="the GPUs")
        return sound()


def _fill(running: BenchStack, *, count: int) -> None:
    """Create instances one by one, and wait until all run."""
    with contextlib.closing(_client(running)) as client:
        client.post("/v1/capacity/enable", {"node_ids": [NODE_ID], "vcpu_factor": 16})
        image = {"name": "bench", "url": "https://images.invalid/bench", "sha256": "ab" * 32, "format": "qcow2"}
        client.post("/v1/images", image)
        request = {"image": "bench", "memory_bytes": 128 << 20, "disk_bytes": 1 << 30, "allow": ["tcp/22", "tcp/80"]}
        _until(lambda: not client.get(f"/v1/capacity/{NODE_ID}")["reason"], what="the host's room")
        for number in range(count):
            client.post("/v1/instances", {"name": f"guest-{number}", **request})
        _until(lambda: len(client.get(f"/v1/instances?state=running&limit={count}")["items"]) == count, what="guests")


def _until(holds: Callable[[], object], *, what: str) -> None:
    deadline = time.monotonic() + FILL_S
    while not holds():
        if time.monotonic() > deadline:
            raise SystemExit(f"waited {FILL_S:g} s in vain for {what}")
        time.sleep(0.2)


def start_bcd(
    running: BenchStack,
    home: Path,
    *,
    url: str,
    runtime: str = "none",
    host_root: Path = Path("/"),
    environment: Mapping[str, str] | None = None,
) -> subprocess.Popen[bytes]:
    """Start the node, which dials `url`. Its first start gives it its identity."""
    if not home.exists():
        home.mkdir()
        _provision(running, home / "identity")
    config = home / "config.toml"
    config.write_text(
        f'state_dir = "{home / "state"}"\nidentity_import = "{home / "identity"}"\n'
        f'gateway_url = ["{url}"]\n\n[reboot]\nallowed = false\n\n[instances]\nruntime = "{runtime}"\n'
        f'\n[host]\nroot = "{host_root}"\n',
        encoding="utf-8",
    )
    with (home / "bcd.log").open("wb") as log:
        command = [*BCD, "node", "--config", str(config)]
        return subprocess.Popen(
            command, stdout=log, stderr=subprocess.STDOUT, env={**os.environ, **(environment or {})}
        )


def _client(running: BenchStack) -> ApiClient:
    token = (running.folder / OPERATOR_TOKEN_FILE).read_text(encoding="utf-8").strip()
    return ApiClient(address=running.api_url, token=token)


def _provision(running: BenchStack, out: Path) -> None:
    with contextlib.closing(_client(running)) as client:
        write_identity(client, node_id=NODE_ID, site=None, role="node", out=out)


async def _watch(meter: Meter, sizes: Sizes) -> Figures:
    before = meter.read()
    await asyncio.sleep(sizes.window_s)
    after = meter.read()
    return {"rss_mb": after.rss_kb / 1024, "cpu_percent": 100 * (after.cpu_s - before.cpu_s) / sizes.window_s}


def main() -> None:
    """Print the rows."""
    wanted = options(__doc__).parse_args()
    sizes = QUICK if wanted.quick else FULL
    sizes = replace(sizes, repeats=wanted.repeats or sizes.repeats)
    with stack(roles=("gateway", "api")) as running:
        uvloop.run(measure(running, sizes))
    for row in (measure_gpus, measure_host):
        with stack(roles=("gateway", "api", "worker")) as running:
            uvloop.run(row(running, sizes))


if __name__ == "__main__":
    main()
