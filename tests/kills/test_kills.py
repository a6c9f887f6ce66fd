"""kill -9 of everything, everywhere: seeded runs, a few in `make test-system` and over a thousand in `make test-long`.

A failing seed is named by its assertion; a part of the seeds is run alone by `pytest -m long -k daemons-0`.
"""

from __future__ import annotations

import asyncio
import random
import signal
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import pytest

from bettercompute.delivery.commands import CommandState
from tests.kills import victims
from tests.kills.checks import Asked, check_node
from tests.kills.nodes import Node, ended
from tests.kills.plan import JOURNAL_BOUNDARIES, SWEEP, DaemonRun, GatewayRun, daemon_run, gateway_run
from tests.kills.plane import BOUND_S, Plane, Served, hurry, open_plane, stop

# Over 1,000 together. Each is one kill at least; many of the daemons' are several.
DAEMON_SEEDS = SWEEP + 300
GATEWAY_SEEDS = 180
POSTGRES_SEEDS = 100

AT_ONCE = 6
NODES = 4
"""Of each gateway that is killed."""


def told(text: str) -> None:
    """Tell how a long run goes."""
    sys.stderr.write(f"{text}\n")


async def one_daemon(plane: Plane, gateway: Served, run: DaemonRun) -> int:
    """Do a run of one daemon to its end; return how often it died."""
    node = await plane.add_node(f"d{run.seed}", gateway=gateway)
    name = f"gpu-{run.seed}"
    command_id = await plane.run(node, run.kind, name=name)
    living = asyncio.create_task(node.live(list(run.lives)))
    settling = asyncio.create_task(settle(plane, [node], [command_id], cancel=run.cancelled))
    try:
        async with asyncio.timeout(BOUND_S):
            await asyncio.wait({living, settling}, return_when=asyncio.FIRST_COMPLETED)
        if living.done():
            await living
        await settling
    except TimeoutError:
        raise AssertionError(f"seed {run.seed} did not end: {run}\n{node.log()}") from None
    finally:
        for task in (living, settling):
            task.cancel()
        await asyncio.gather(living, settling, return_exceptions=True)
    await stop(node)
    if run.lives[0].boundary == JOURNAL_BOUNDARIES and run.seed < SWEEP:
        # The sweep's last: were it not past the end of a life, the sweep would not have been whole.
        assert node.deaths == (run.kind == "node.reboot"), f"a life of {run.kind} has more than {JOURNAL_BOUNDARIES}"
    asked = Asked(seed=run.seed, command_id=command_id, kind=run.kind, name=name, cancelled=run.cancelled)
    await check_node(plane, node, [asked])
    return node.deaths


async def settle(plane: Plane, nodes: Sequence[Node], command_ids: Sequence[str], *, cancel: bool = False) -> None:
    """Wait until the commands have ended and nothing is owed on either side."""
    if cancel:
        for command_id in command_ids:
            await plane.cancel(command_id)
    await plane.until_ended(command_ids)
    for node in nodes:
        await node.until_settled()


async def daemons(plane: Plane, seeds: Sequence[int]) -> None:
    """Do the daemons' runs, some at a time."""
    gateway = await plane.add_gateway("steady")
    waiting, deaths, done = list(reversed(seeds)), 0, 0
    failures: list[str] = []

    async def work() -> None:
        nonlocal deaths, done
        while waiting:
            try:
                died = await one_daemon(plane, gateway, daemon_run(waiting.pop()))
            except AssertionError as error:
                # The others are done all the same: one fault seldom shows in one seed alone.
                told(f"FAILED: {error}")
                failures.append(str(error))
                died = 0
            deaths, done = deaths + died, done + 1
            if done % 50 == 0:
                told(f"{done} of {len(seeds)} daemon runs, {deaths} deaths")

    async with asyncio.TaskGroup() as group:
        for _ in range(AT_ONCE):
            group.create_task(work())
    await gateway.stop()
    told(f"{done} daemon runs, {deaths} deaths")
    assert not failures, f"{len(failures)} of {done} failed: {failures}"


class Lane:
    """A gateway with nodes of its own, on which one kill comes after the other."""

    def __init__(self, plane: Plane, gateway: Served, nodes: Sequence[Node]) -> None:
        self.plane, self.gateway, self.nodes = plane, gateway, nodes
        self.asked: dict[str, list[Asked]] = {node.node_id: [] for node in nodes}

    async def run_all(self, runs: Sequence[GatewayRun]) -> None:
        """Do one run after the other beside the nodes, then stop those and check them."""
        living = [asyncio.create_task(node.live([])) for node in self.nodes]
        living.append(asyncio.create_task(self._keep_gateway()))
        running = asyncio.create_task(self._run_each(runs))
        try:
            await asyncio.wait({running, *living}, return_when=asyncio.FIRST_COMPLETED)
            for task in living:
                if task.done():
                    await task
            await running
        finally:
            for task in (running, *living):
                task.cancel()
            await asyncio.gather(running, *living, return_exceptions=True)
        for node in self.nodes:
            await stop(node)
            await check_node(self.plane, node, self.asked[node.node_id])
        await self.gateway.stop()
        path = victims.struck(self.gateway.arms)
        came = Counter(line.split()[0] for line in path.read_text().splitlines()) if path.exists() else Counter()
        told(f"{self.gateway.name}: {len(runs)} runs, killed: {dict(came)}")
        # A point that a run does not pass so often leaves it without a kill; most do.
        assert came.total() >= len(runs) // 2

    async def _run_each(self, runs: Sequence[GatewayRun]) -> None:
        for run in runs:
            try:
                async with asyncio.timeout(BOUND_S):
                    await self._run(run)
            except TimeoutError:
                rows = await self.plane.rows([one.command_id for asked in self.asked.values() for one in asked])
                left = [dict(row.items()) for row in rows.values() if row["state"] < CommandState.SUCCEEDED]  # type: ignore[attr-defined]
                raise AssertionError(f"seed {run.seed} did not end: {run}\n{left}") from None

    async def _run(self, run: GatewayRun) -> None:
        """Lay down a kill, ask for the commands, and see that all of them end."""
        victims.arm(self.gateway.arms, run.kill, postmaster=self.plane.postgres.process_id)
        command_ids = []
        for node, kinds in zip(self.nodes, run.kinds, strict=True):
            for kind in kinds:
                name = f"gpu-{run.seed}"
                command_id = await self.plane.run(node, kind, name=name)
                command_ids.append(command_id)
                self.asked[node.node_id].append(Asked(seed=run.seed, command_id=command_id, kind=kind, name=name))
        await settle(self.plane, self.nodes, command_ids)

    async def _keep_gateway(self) -> None:
        while True:
            assert self.gateway.process is not None
            code = await ended(self.gateway.process)
            assert code == -signal.SIGKILL, f"{self.gateway.name}: {code}: {self.gateway.log.read_text()[-3_000:]}"
            self.gateway.start()
            await self.gateway.until_ready()
            hurry(self.nodes)


async def gateways(plane: Plane, seeds: Sequence[int], *, lanes: int, victims: tuple[str, ...]) -> None:
    """Do the gateways' runs, dealt to lanes that go on beside each other."""
    async with asyncio.TaskGroup() as group:
        for number in range(lanes):
            mine = [gateway_run(seed, nodes=NODES, victims=victims) for seed in seeds[number::lanes]]
            group.create_task(one_lane(plane, f"{victims[0]}-{seeds[number]}", mine))


async def one_lane(plane: Plane, name: str, runs: Sequence[GatewayRun]) -> None:
    """Make a gateway and its nodes, and do the runs."""
    gateway = await plane.add_gateway(name)
    nodes = [await plane.add_node(f"{name}-{number}", gateway=gateway) for number in range(NODES)]
    await Lane(plane, gateway, nodes).run_all(runs)


def chosen(count: int, *, of: int, seed: int) -> list[int]:
    """Return some of the seeds below `of`, the same ones in every run."""
    return sorted(random.Random(seed).sample(range(of), count))


async def test_a_sample_of_kills(tmp_path: Path) -> None:
    async with open_plane(tmp_path) as plane:
        await daemons(plane, [*chosen(4, of=SWEEP, seed=1), SWEEP])
        await gateways(plane, (2, 5, 7), lanes=1, victims=("gateway", "backend", "postgres"))


LONG = [pytest.mark.long, pytest.mark.timeout(3_600)]


def parts(first: int, count: int, *, size: int = 150) -> list[object]:
    """Return the seeds in parts that can be run beside each other, or alone."""
    ends = range(first, first + count, size)
    seeds = [range(start, min(start + size, first + count)) for start in ends]
    return [pytest.param(part, id=f"{part.start}-{part.stop - 1}", marks=LONG) for part in seeds]


@pytest.mark.parametrize("seeds", parts(0, DAEMON_SEEDS))
async def test_kills_of_daemons(tmp_path: Path, seeds: range) -> None:
    async with open_plane(tmp_path) as plane:
        await daemons(plane, seeds)


@pytest.mark.parametrize("seeds", parts(0, GATEWAY_SEEDS))
async def test_kills_of_gateways(tmp_path: Path, seeds: range) -> None:
    async with open_plane(tmp_path) as plane:
        await gateways(plane, seeds, lanes=3, victims=("gateway",))


@pytest.mark.parametrize("seeds", parts(1_000, POSTGRES_SEEDS))
async def test_kills_of_postgresql(tmp_path: Path, seeds: range) -> None:
    async with open_plane(tmp_path) as plane:
        await gateways(plane, seeds, lanes=2, victims=("backend", "postgres"))
