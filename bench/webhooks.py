"""One webhook's backlog, from PostgreSQL to a receiver on loopback that answers at once.

The events are published first, and a new webhook is then set back to their start. The rate counts from the first
request to the last. Each is signed, and the next one leaves only after the answer.
"""

from __future__ import annotations

import asyncio
import json
import re
import sys
import time
from dataclasses import dataclass, replace
from pathlib import Path

import httpx
import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench.measure import Figures, options, report
from bench.stack import BenchStack, stack
from bettercompute import telemetry
from bettercompute.store import outbox
from bettercompute.store.database import Database

WAIT_S = 120.0
PAYLOAD = {"instanceId": "01990000-0000-7000-8000-000000000000", "name": "web-1", "owner": "acme", "state": "running"}


@dataclass(frozen=True, slots=True)
class Sizes:
    """How much is measured."""

    events: int
    repeats: int


FULL = Sizes(events=10_000, repeats=3)
QUICK = Sizes(events=300, repeats=1)


async def publish(running: BenchStack, database: Database, count: int) -> int:
    """Add events to the stream, and return the position before them."""
    before = (await outbox.bounds(database)).last_position
    events = [
        outbox.NewEvent(
            id=running.world.ids.uuid7(), type=telemetry.EVENT_INSTANCE_CHANGED, node_id="n", payload=PAYLOAD
        )
        for _ in range(count)
    ]
    async with database.transaction() as transaction:
        await outbox.publish(transaction, events)
    while await outbox.assign_positions(database):
        pass
    return before


async def run(running: BenchStack, database: Database, api: httpx.AsyncClient, *, count: int) -> Figures:
    """Send one backlog."""
    positions: list[int] = []
    times_s: list[float] = []
    shares, complete = running.shares(), asyncio.Event()

    async def receive(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while len(positions) < count:
            [length] = re.findall(rb"content-length: (\d+)", await reader.readuntil(b"\r\n\r\n"))
            positions.append(json.loads(await reader.readexactly(int(length)))["position"])
            times_s.append(time.perf_counter())
            writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        writer.close()
        complete.set()

    async with asyncio.timeout(WAIT_S), await asyncio.start_server(receive, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        before = await publish(running, database, count)
        webhook = {"name": "bench", "url": url, "events": ["instance.*"]}
        (await api.post("/v1/webhooks", json=webhook)).raise_for_status()
        shares.restart()
        (await api.patch("/v1/webhooks/bench", json={"position": before})).raise_for_status()
        await complete.wait()
        figures = {"per_s": (count - 1) / (times_s[-1] - times_s[0]), **shares.per(count)}
        await api.delete("/v1/webhooks/bench")
    if positions != sorted(set(positions)):
        raise SystemExit("the events did not arrive once each and in order")
    return figures


async def measure(running: BenchStack, sizes: Sizes) -> None:
    """Measure the row."""
    async with running.database() as database:
        headers = {"authorization": f"Bearer {(running.folder / 'operator-token').read_text().strip()}"}
        async with httpx.AsyncClient(base_url=running.api_url, headers=headers, trust_env=False, timeout=WAIT_S) as api:
            runs = [await run(running, database, api, count=sizes.events) for _ in range(sizes.repeats)]
    report("webhooks", runs, events=sizes.events)


def main() -> None:
    """Print the row."""
    wanted = options(__doc__).parse_args()
    sizes = QUICK if wanted.quick else FULL
    with stack(roles=("gateway", "api")) as running:
        uvloop.run(measure(running, replace(sizes, repeats=wanted.repeats or sizes.repeats)))


if __name__ == "__main__":
    main()
