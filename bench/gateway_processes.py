"""Four gateway processes behind one port against one: how evenly sessions spread, and what each costs.

A session connects and is then idle for a while. Processor time is that of `serve` with all its processes,
and neither PostgreSQL's nor the load's. `imbalance` is the fullest process over the emptiest.
"""

from __future__ import annotations

import asyncio
import sys
from dataclasses import dataclass, replace
from pathlib import Path

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench.fakes import connected_fleet
from bench.measure import Figures, TreeMeter, allow_many_files, options, report
from bench.stack import BenchStack, add_nodes, stack

PROCESSES = 4


@dataclass(frozen=True, slots=True)
class Sizes:
    """The fleet, and how long it is idle."""

    nodes: int
    idle_s: float
    repeats: int


FULL = Sizes(nodes=2_000, idle_s=10, repeats=7)
QUICK = Sizes(nodes=60, idle_s=0.5, repeats=1)


async def costs(running: BenchStack, sizes: Sizes) -> Figures:
    """Return the milliseconds of processor time for a session, by what it does."""
    async with running.database() as database:
        while len(await database.query("SELECT FROM leases")) < running.processes:  # noqa: ASYNC110 - other processes
            await asyncio.sleep(0.1)
        nodes = await add_nodes(running, database, prefix="node", count=sizes.nodes)
        meter = TreeMeter(running.process_id)
        at_start = meter.cpu_s()
        async with connected_fleet(nodes, world=running.world):
            connected = meter.cpu_s()
            await asyncio.sleep(sizes.idle_s)
            idled = meter.cpu_s()
            rows = await database.query("SELECT count(*) AS sessions FROM node_sessions GROUP BY gateway_id")
    sessions = [row["sessions"] for row in rows]
    return {
        "connect_ms": (connected - at_start) * 1000 / sizes.nodes,
        "idle_ms": (idled - connected) * 1000 / sizes.nodes,
        "session_ms": (idled - at_start) * 1000 / sizes.nodes,
        "imbalance": max(sessions) / min(sessions),
    }


def turn(sizes: Sizes) -> Figures:
    """Measure one process, then several."""
    figures = []
    for processes in (1, PROCESSES):
        with stack(processes=processes) as running:
            figures.append(uvloop.run(costs(running, sizes)))
    one, several = figures
    ratios = {
        f"{name}_ratio": several[f"{name}_ms"] / max(one[f"{name}_ms"], 1e-3) for name in ("connect", "idle", "session")
    }
    return {
        "one_ms": one["session_ms"],
        "several_ms": several["session_ms"],
        **ratios,
        "imbalance": several["imbalance"],
    }


def measure(sizes: Sizes) -> None:
    """Measure the row."""
    runs = [turn(sizes) for _ in range(sizes.repeats)]
    report("gateway_processes", runs, nodes=sizes.nodes, processes=PROCESSES, idle_s=sizes.idle_s)


def main() -> None:
    """Print the row."""
    wanted = options(__doc__).parse_args()
    sizes = QUICK if wanted.quick else FULL
    allow_many_files()
    measure(replace(sizes, repeats=wanted.repeats or sizes.repeats))


if __name__ == "__main__":
    main()
