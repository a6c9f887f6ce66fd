"""From `instances create` to `running`: one instance at a time, and 200 at once on 20 hosts.

Everything is real but the guests, which the runtime `files` pretends: `better-compute dev` runs PostgreSQL, the control
plane, and a `bcd` for each host. The bench asks through the API and polls it, as a panel would.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench.measure import Figures, options, percentile, report

DEV = (sys.executable, "-m", "bettercompute.cli.better_compute", "dev", "--json", "--runtime", "files")
CLIENTS = 8
WAIT_S = 120.0


@dataclass(frozen=True, slots=True)
class Sizes:
    """How many hosts there are, and how many instances are created singly and at once."""

    hosts: int
    singly: int
    at_once: int


FULL = Sizes(hosts=20, singly=20, at_once=200)
QUICK = Sizes(hosts=2, singly=2, at_once=6)


async def ask(api: httpx.AsyncClient, method: str, path: str, body: object = None) -> Any:
    """Return the answer to a request, or end the bench with its refusal."""
    answer = await api.request(method, f"/v1/{path}", json=body)
    if not answer.is_success:
        raise SystemExit(f"{method} {path}: {answer.text}")
    return answer.json()


async def until_none_is(api: httpx.AsyncClient, state: str, *, pause_s: float) -> None:
    """Wait until no instance has a state."""
    async with asyncio.timeout(WAIT_S):
        while (await ask(api, "GET", f"instances?state={state}&limit=1"))["items"]:  # noqa: ASYNC110 - as a panel does
            await asyncio.sleep(pause_s)


async def create_s(api: httpx.AsyncClient, names: list[str], *, pause_s: float) -> float:
    """Create instances, and return how long it takes until all run."""
    waiting, began = iter(names), time.perf_counter()

    async def client() -> None:
        for name in waiting:
            await ask(api, "POST", "instances", {"name": name, "image": "demo"})

    await asyncio.gather(*(client() for _ in range(CLIENTS)))
    await until_none_is(api, "starting", pause_s=pause_s)
    return time.perf_counter() - began


async def delete_all_s(api: httpx.AsyncClient, *, count: int) -> float:
    """Check that all instances run, delete them, and return how long it takes until all are gone."""
    running = (await ask(api, "GET", "instances?state=running&limit=500"))["items"]
    if len(running) != count:
        raise SystemExit(f"{len(running)} instances run, not {count}")
    began = time.perf_counter()
    for instance in running:
        await ask(api, "DELETE", f"instances/{instance['instance_id']}")
    await until_none_is(api, "deleting", pause_s=0.1)
    return time.perf_counter() - began


async def figures(ready: dict[str, Any], sizes: Sizes) -> Figures:
    """Measure once, and leave the hosts empty."""
    headers = {"authorization": f"Bearer {ready['operator_token']}"}
    async with httpx.AsyncClient(base_url=ready["api"], headers=headers, trust_env=False, timeout=WAIT_S) as api:
        singly = [1000 * await create_s(api, [f"one-{number}"], pause_s=0.01) for number in range(sizes.singly)]
        await delete_all_s(api, count=sizes.singly)
        at_once_s = await create_s(api, [f"many-{number}" for number in range(sizes.at_once)], pause_s=0.1)
        return {
            "create_to_running_ms": percentile(singly, 0.5),
            "create_to_running_max_ms": max(singly),
            "all_running_s": at_once_s,
            "all_deleted_s": await delete_all_s(api, count=sizes.at_once),
        }


def main() -> None:
    """Print the row."""
    wanted = options(__doc__).parse_args()
    sizes, repeats = (QUICK, 1) if wanted.quick else (FULL, 3)
    with subprocess.Popen([*DEV, "--nodes", str(sizes.hosts)], stdout=subprocess.PIPE, text=True) as stack:
        try:
            assert stack.stdout is not None
            ready = json.loads(stack.stdout.readline() or sys.exit("`better-compute dev` did not become ready"))
            runs = [uvloop.run(figures(ready, sizes)) for _ in range(wanted.repeats or repeats)]
        finally:
            stack.terminate()
    report("instances", runs, hosts=sizes.hosts, at_once=sizes.at_once)


if __name__ == "__main__":
    main()
