"""One step of a deployment of 1,000 machines, with 100 of them running.

The production controller runs on a real PostgreSQL without fsync. The site agent and the machines are rows. Steps are
timed while all 100 write, and in the worst case: all 100 change their step at the same moment, again and again.
"""

from __future__ import annotations

import contextlib
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench.measure import Figures, options, percentile, report
from bettercompute.store.database import Database
from bettercompute.store.limits import SERVER_LIMITS
from bettercompute.system import system_world
from bettercompute.testing import postgres
from tests.unit.controllers.made_up_rack import MadeUpRack

COUNT = "SELECT count(*) AS machines FROM workflows WHERE state = $1"


@dataclass(frozen=True, slots=True)
class Sizes:
    """The rollout, and how many of its steps are timed while nothing changes."""

    machines: int
    at_once: int
    steps: int


FULL = Sizes(machines=1_000, at_once=100, steps=100)
QUICK = Sizes(machines=6, at_once=3, steps=3)


class TimedController:
    """Notes how long each step of a controller takes."""

    def __init__(self, rack: MadeUpRack) -> None:
        self._controller = rack.controller
        self.took_ms: list[float] = []

    async def reconcile(self) -> bool:
        """Take one step."""
        began = time.perf_counter()
        more: bool = await self._controller.reconcile()
        self.took_ms.append((time.perf_counter() - began) * 1000)
        return more


async def figures(rack: MadeUpRack, sizes: Sizes) -> Figures:
    """Return what the first wave of one deployment amounts to."""
    await rack.assume_inspected()
    await rack.database.query("ANALYZE")
    began = time.perf_counter()
    await rack.begin("deploy", max_concurrency=str(sizes.at_once))
    begin_ms = (time.perf_counter() - began) * 1000
    timed = rack.controller = TimedController(rack)
    rack.stalls = {"deploy.image"}
    await rack.play()
    await expect(rack, "running", sizes.at_once)
    changing, timed.took_ms = timed.took_ms, []
    for _ in range(sizes.steps):
        await timed.reconcile()
    writing, timed.took_ms = timed.took_ms, changing
    rack.stalls = {"boot.prepareRamdisk"}  # the next wave starts, and gets no further
    await rack.play()
    await expect(rack, "succeeded", sizes.at_once)
    return {
        "step_ms": percentile(writing, 0.5),
        "changing_step_ms": percentile(changing, 0.5),
        "step_p99_ms": percentile(writing + changing, 0.99),
        "begin_ms": begin_ms,
    }


async def expect(rack: MadeUpRack, state: str, machines: int) -> None:
    """Stop a run that has not measured what it says."""
    [row] = await rack.database.query(COUNT, state)
    if row["machines"] != machines:
        raise SystemExit(f"{row['machines']} machines are {state}, not {machines}")


async def run(dsn: str, sizes: Sizes) -> Figures:
    """Measure once on an empty database, connected as a worker is."""
    async with contextlib.AsyncExitStack() as stack:
        database = await Database.open(dsn, dice=system_world().dice, application_name="bench", limits=SERVER_LIMITS)
        stack.push_async_callback(database.close)
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bc-machines-")))
        return await figures(await MadeUpRack.build(database, folder, count=sizes.machines), sizes)


def measure(sizes: Sizes, *, repeats: int, server: postgres.TestServer) -> None:
    """Measure the row."""
    runs = []
    for _ in range(repeats):
        dsn = server.create_database()
        runs.append(uvloop.run(run(dsn, sizes)))
        server.drop_database(dsn)
    report("machine_rollout_step", runs, machines=sizes.machines, at_once=sizes.at_once)


def main() -> None:
    """Print the row."""
    wanted = options(__doc__).parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="bc-machines-") as fallback,
        postgres.scratch(Path(fallback)) as data_dir,
        postgres.serve(data_dir) as server,
    ):
        measure(QUICK if wanted.quick else FULL, repeats=wanted.repeats or (1 if wanted.quick else 3), server=server)


if __name__ == "__main__":
    main()
