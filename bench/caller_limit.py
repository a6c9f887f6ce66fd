"""How fast the API answers one caller while another has 200 requests waiting, of which it may hold 128.

The greedy caller waits for a command of an offline node, and repeats each refused request after `retry-after`, as the
command line does. The other lists nodes, one request after the other, first alone and then beside it.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections import Counter
from dataclasses import dataclass, replace
from pathlib import Path

import httpx
import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench.made_up_fleet import operator_token
from bench.measure import Figures, options, percentile, report
from bench.stack import BenchStack, add_nodes, stack
from bettercompute.api.batches import WAIT_MS_MAX
from bettercompute.api.bounds import CALLER_REQUESTS_MAX

WAITING = 200
WAIT_S = 60.0


@dataclass(frozen=True, slots=True)
class Sizes:
    """How much is measured."""

    requests: int
    repeats: int


FULL = Sizes(requests=1_000, repeats=3)
QUICK = Sizes(requests=30, repeats=1)


async def measure(running: BenchStack, sizes: Sizes) -> None:
    """Measure the row."""
    async with running.database() as database:
        [node] = await add_nodes(running, database, prefix="caller-limit", count=1)
    async with _client(running, operator_token(running)) as other:
        created = await other.post("/v1/api-tokens", json={"name": "greedy", "role": "viewer"})
        run = await other.post("/v1/commands", json={"kind": "inventory.refresh", "nodes": [node.node_id]})
        path = f"/v1/batches/{run.raise_for_status().json()['batch_id']}"
        waiting = f"{path}?wait_ms={WAIT_MS_MAX}&since={(await other.get(path)).json()['cursor']}"
        await _latencies(other, sizes)
        alone = [await _latencies(other, sizes) for _ in range(sizes.repeats)]
        refused = Counter[int]()
        token = created.raise_for_status().json()["token"]
        greedy = [asyncio.create_task(_wait(running, token, waiting, number, refused)) for number in range(WAITING)]
        try:
            async with asyncio.timeout(WAIT_S):
                while len(refused) < WAITING - CALLER_REQUESTS_MAX:  # noqa: ASYNC110 - no event tells of a count
                    await asyncio.sleep(0.05)
            beside = [await _latencies(other, sizes) for _ in range(sizes.repeats)]
        finally:
            for task in greedy:
                task.cancel()
            await asyncio.gather(*greedy, return_exceptions=True)
    runs = [
        {**with_greedy, **{f"alone_{name}": value for name, value in without.items()}}
        for without, with_greedy in zip(alone, beside, strict=True)
    ]
    report("caller_limit", runs, waiting=WAITING, refused=len(refused))


def _client(running: BenchStack, token: str) -> httpx.AsyncClient:
    headers = {"authorization": f"Bearer {token}"}
    return httpx.AsyncClient(base_url=running.api_url, headers=headers, timeout=WAIT_S, trust_env=False)


async def _wait(running: BenchStack, token: str, path: str, number: int, refused: Counter[int]) -> None:
    """Keep one request waiting. This is not httpx, whose own work would delay the caller that is measured."""
    reader, writer = await asyncio.open_connection("127.0.0.1", running.api_port)
    try:
        while True:
            writer.write(f"GET {path} HTTP/1.1\r\nhost: api\r\nauthorization: Bearer {token}\r\n\r\n".encode())
            head = await reader.readuntil(b"\r\n\r\n")
            await reader.readexactly(int(head.partition(b"content-length: ")[2].split()[0]))
            if head.startswith(b"HTTP/1.1 429"):
                refused[number] += 1
                await asyncio.sleep(1)
    finally:
        writer.close()


async def _latencies(client: httpx.AsyncClient, sizes: Sizes) -> Figures:
    took_ms = []
    for _ in range(sizes.requests):
        began = time.perf_counter()
        (await client.get("/v1/nodes?limit=1")).raise_for_status()
        took_ms.append(1000 * (time.perf_counter() - began))
    return {"p50_ms": percentile(took_ms, 0.5), "p99_ms": percentile(took_ms, 0.99)}


def main() -> None:
    """Print the row."""
    wanted = options(__doc__).parse_args()
    sizes = QUICK if wanted.quick else FULL
    with stack(roles=("gateway", "api")) as running:
        uvloop.run(measure(running, replace(sizes, repeats=wanted.repeats or sizes.repeats)))


if __name__ == "__main__":
    main()
