"""The controllers' loop: runs when poked or when its time has come, backs off, and never ends by a failure."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from bettercompute.controllers.loop import LAST_BACKOFF_MS, ControllerLoop, ControllerSet
from bettercompute.errors import Unavailable
from bettercompute.system import SystemClock, SystemIds
from bettercompute.testing.sim.virtual_loop import VirtualLoop
from bettercompute.world import World


class LowDice:
    """Always the shortest wait."""

    def uniform(self, low: float, high: float) -> float:
        return min(0.0, low, high)

    def reseed(self) -> None:
        return


WORLD = World(clock=SystemClock(), dice=LowDice(), ids=SystemIds())


@dataclass
class Scripted:
    name: str = "scripted"
    interval_ms: int = 60_000
    outcomes: list[bool | BaseException] = field(default_factory=list)
    on_run: Callable[[int], object] = lambda _: None
    runs: int = 0

    async def reconcile(self) -> bool:
        self.runs += 1
        self.on_run(self.runs)
        outcome = self.outcomes.pop(0) if self.outcomes else False
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome


async def runs_of(controller: Scripted, *, count: int, loop: ControllerLoop, poke_until: int = 0) -> None:
    reached = asyncio.Event()

    def note(run: int) -> None:
        if run < poke_until:
            loop.poke()
        if run >= count:
            reached.set()

    controller.on_run = note
    task = asyncio.create_task(loop.run())
    await asyncio.wait_for(reached.wait(), 30)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_it_runs_at_once_and_again_when_poked():
    controller = Scripted()
    await runs_of(controller, count=3, loop=ControllerLoop(controller, world=WORLD), poke_until=3)
    assert controller.runs == 3


def starts_ms(pokes: dict[int, int], *, interval_ms: int = 60_000) -> list[int]:
    """Return when a controller runs in two virtual seconds. `pokes` has the gap of each poke by its time."""
    starts: list[int] = []

    async def play() -> None:
        clock = asyncio.get_running_loop()
        began_s = clock.time()
        controller = Scripted(interval_ms=interval_ms)
        controller.on_run = lambda _: starts.append(round((clock.time() - began_s) * 1000))
        controllers = ControllerSet([controller], world=WORLD)
        for at_ms, gap_ms in pokes.items():
            clock.call_later(at_ms / 1000, partial(controllers.poke, controller.name, gap_ms=gap_ms))
        controllers.start()
        await asyncio.sleep(2)
        await controllers.stop()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(play())
    return starts


def test_a_flood_of_pokes_starts_one_run_in_each_gap_and_one_after_its_end():
    assert starts_ms(dict.fromkeys(range(1, 1_100, 2), 500)) == [0, 500, 1_000, 1_500]


def test_a_poke_after_a_quiet_time_does_not_wait():
    assert starts_ms({700: 500}) == [0, 700]


def test_a_long_gap_delays_neither_an_urgent_poke_nor_the_interval():
    assert starts_ms({1: 500, 2: 10, 3: 500}) == [0, 10]
    assert starts_ms({1: 5_000}, interval_ms=900) == [0, 900, 1_800]


async def test_it_runs_again_when_its_interval_has_passed():
    controller = Scripted(interval_ms=1)
    await runs_of(controller, count=4, loop=ControllerLoop(controller, world=WORLD))


async def test_a_full_batch_is_followed_by_another():
    controller = Scripted(outcomes=[True, True, False])
    await runs_of(controller, count=3, loop=ControllerLoop(controller, world=WORLD))


async def test_a_failure_is_counted_and_forgotten_after_a_success():
    controller = Scripted(outcomes=[Unavailable("the database is away"), ValueError("a bug"), False])
    loop = ControllerLoop(controller, world=WORLD)
    assert not await loop.once()
    assert loop.last_error == "the database is away"
    assert not await loop.once()
    assert loop.failures == 2
    assert not await loop.once()
    assert loop.last_error is None


async def test_the_backoff_is_bounded():
    controller = Scripted(outcomes=[Unavailable("away") for _ in range(20)])
    loop = ControllerLoop(controller, world=WORLD)
    for _ in range(20):
        await loop.once()
    assert loop._backoff_ms == LAST_BACKOFF_MS


async def test_several_controllers_start_and_stop_together():
    ran = {"one": asyncio.Event(), "two": asyncio.Event()}

    def noting(event: asyncio.Event) -> Callable[[int], object]:
        return lambda _: event.set()

    controllers = ControllerSet([Scripted(name=n, on_run=noting(event)) for n, event in ran.items()], world=WORLD)
    controllers.start()
    await asyncio.wait_for(asyncio.gather(*(event.wait() for event in ran.values())), 30)
    controllers.poke("nobody")
    await asyncio.wait_for(controllers.stop(), 30)
