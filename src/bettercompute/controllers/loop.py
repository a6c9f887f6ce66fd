"""The loop that runs a controller periodically and on request.

A controller has no input. It reads the current state, decides with a pure function, and writes only if that state is
unchanged. So an extra run changes nothing, and a lost request delays the work by one interval at most. Several workers
may run the same controller at the same time.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Sequence
from typing import Protocol

import structlog

from bettercompute.errors import BetterComputeError
from bettercompute.world import World

log = structlog.get_logger("bettercompute.controllers")

FIRST_BACKOFF_MS = 500
# The delay after a failed run doubles up to this limit.
LAST_BACKOFF_MS = 30_000
# Gives other clients of the database a chance while a controller has many batches.
PAUSE_BETWEEN_BATCHES_MS = 10
# A run consists of a few short statements. A longer run is blocked by a lock or by a dead connection.
RUN_TIMEOUT_MS = 60_000
# The least time between the starts of two runs. It is short because each wave of a rollout may wait for it.
POKE_GAP_MS = 10
_NOT_POKED = math.inf


class Controller(Protocol):
    """Brings one part of the stored state in line with what is intended."""

    @property
    def name(self) -> str:
        """Return the controller's name for logs and metrics."""
        ...

    @property
    def interval_ms(self) -> int:
        """Return the time between two runs."""
        ...

    async def reconcile(self) -> bool:
        """Run once. Return whether a full batch was processed, so that more work may be waiting."""
        ...


class ControllerLoop:
    """Runs one controller until it is cancelled. `poke` requests a run."""

    def __init__(self, controller: Controller, *, world: World) -> None:
        self.controller = controller
        self.runs = 0
        self.failures = 0
        self.last_error: str | None = None
        self._world = world
        self._poked = asyncio.Event()
        self._poke_gap_ms = _NOT_POKED
        """The smallest `gap_ms` that was passed to `poke` since the last run began."""
        self._backoff_ms = 0

    def poke(self, *, gap_ms: int = POKE_GAP_MS) -> None:
        """Request a run, no sooner than `gap_ms` after the last one began. All requests until then share that run."""
        if gap_ms < self._poke_gap_ms:
            self._poke_gap_ms = gap_ms
            self._poked.set()

    async def run(self) -> None:
        """Run for ever. After an error, log it and wait before the next run."""
        while True:
            self._poke_gap_ms = _NOT_POKED
            began_s = asyncio.get_running_loop().time()
            more = await self.once()
            await self._pause(more=more, began_s=began_s)

    async def once(self) -> bool:
        """Run the controller once. Return whether to run again at once."""
        self.runs += 1
        try:
            async with asyncio.timeout(RUN_TIMEOUT_MS / 1000):
                more = await self.controller.reconcile()
        except (BetterComputeError, OSError, TimeoutError) as error:
            self._fail(str(error) or type(error).__name__)
            return False
        except Exception as error:
            log.exception("controller failed", controller=self.controller.name)
            self._fail(repr(error))
            return False
        self.last_error = None
        self._backoff_ms = 0
        return more

    def _fail(self, error: str) -> None:
        self.failures += 1
        self.last_error = error
        self._backoff_ms = min(LAST_BACKOFF_MS, max(FIRST_BACKOFF_MS, self._backoff_ms * 2))
        log.warning("controller run failed", controller=self.controller.name, error=error, backoff_ms=self._backoff_ms)

    async def _pause(self, *, more: bool, began_s: float) -> None:
        if self._backoff_ms:
            # Jitter keeps the workers of a cluster from retrying at the same time. A poke does not shorten this delay.
            await asyncio.sleep(self._world.dice.uniform(self._backoff_ms / 2, self._backoff_ms) / 1000)
            return
        pause_ms = PAUSE_BETWEEN_BATCHES_MS if more else self.controller.interval_ms
        due_s = asyncio.get_running_loop().time() + pause_ms / 1000
        with contextlib.suppress(TimeoutError):
            while True:  # only the timeout ends the pause, and each poke may bring it forward
                self._poked.clear()
                async with asyncio.timeout_at(min(due_s, began_s + self._poke_gap_ms / 1000)):
                    await self._poked.wait()


class ControllerSet:
    """The controllers of a worker, each in its own task."""

    def __init__(self, controllers: Sequence[Controller], *, world: World) -> None:
        self.loops = {controller.name: ControllerLoop(controller, world=world) for controller in controllers}
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        """Start every loop."""
        self._tasks = [asyncio.create_task(loop.run(), name=f"controller-{name}") for name, loop in self.loops.items()]

    async def stop(self) -> None:
        """Stop every loop. A current run is cancelled, and its transaction is rolled back."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._tasks = []

    def poke(self, name: str, *, gap_ms: int = POKE_GAP_MS) -> None:
        """Request a run of one controller. An unknown name is ignored."""
        loop = self.loops.get(name)
        if loop is not None:
            loop.poke(gap_ms=gap_ms)
