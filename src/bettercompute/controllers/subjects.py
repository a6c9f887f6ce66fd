"""Take one step for each subject of a controller, so that a slow or failing subject cannot stop the others.

A subject is what a controller drives, such as a rollout. Each step has its own time limit and its own back-off.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import structlog

from bettercompute.controllers.loop import FIRST_BACKOFF_MS, LAST_BACKOFF_MS, RUN_TIMEOUT_MS
from bettercompute.errors import BetterComputeError
from bettercompute.world import World

__all__ = ["REPORTED_AFTER_FAILURES", "STEP_TIMEOUT_MS", "SubjectLoop"]

_log = structlog.get_logger("bettercompute.controllers")

STEP_TIMEOUT_MS: Final = 20_000
REPORTED_AFTER_FAILURES: Final = 3
"""Fewer failures in a row are usually a lost connection or a conflict, which need no operator."""
# No step begins later than this in a run, so that the run's own limit never cuts one short.
_RUN_BUDGET_MS: Final = RUN_TIMEOUT_MS // 2
assert _RUN_BUDGET_MS + STEP_TIMEOUT_MS < RUN_TIMEOUT_MS
# Steps overlap only if each task gets this many subjects. Two or three subjects are often related, such as the hosts of
# a migration, and would wait for each other's locks.
_SUBJECTS_PER_TASK: Final = 2


@dataclass(slots=True)
class _Schedule:
    due_ms: int = 0
    """The time of the last step on the monotonic clock, plus the back-off if it failed."""
    failures: int = 0


class SubjectLoop:
    """Steps through the subjects of one controller.

    `step(subject)` does a bounded amount of work, and returns whether more can follow at once. `report(subject, error)`
    stores why a step keeps failing, where operators see it. While many subjects wait, up to `at_once` steps overlap.
    """

    def __init__(
        self,
        controller: str,
        *,
        step: Callable[[str], Awaitable[bool]],
        report: Callable[[str, str], Awaitable[None]],
        world: World,
        at_once: int = 1,
    ) -> None:
        self._at_once = at_once
        self._controller = controller
        self._step = step
        self._report = report
        self._clock = world.clock
        self._schedules: dict[str, _Schedule] = {}

    async def run(self, subjects: Sequence[str]) -> bool:
        """Take a step for each subject, the longest waiting first. Return whether to run again at once."""
        self._schedules = {subject: self._schedules.get(subject, _Schedule()) for subject in subjects}
        waiting = iter(sorted(self._schedules.items(), key=lambda item: item[1].due_ms))
        began_ms = self._clock.monotonic_ms()
        task_count = min(self._at_once, len(subjects) // _SUBJECTS_PER_TASK)
        if task_count <= 1:
            return await self._step_waiting(waiting, began_ms=began_ms)
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(self._step_waiting(waiting, began_ms=began_ms)) for _ in range(task_count)]
        except ExceptionGroup as failures:
            # Only `report` can raise here. Unwrap the error, because the controller's loop handles errors by type.
            raise failures.exceptions[0] from None
        return any(task.result() for task in tasks)

    async def _step_waiting(self, waiting: Iterator[tuple[str, _Schedule]], *, began_ms: int) -> bool:
        """Take subjects from `waiting`, which all tasks share. Return whether to run again at once."""
        has_more_work = False
        for subject, schedule in waiting:
            now_ms = self._clock.monotonic_ms()
            if now_ms - began_ms >= _RUN_BUDGET_MS:
                return True
            if not schedule.failures or schedule.due_ms <= now_ms:
                has_more_work |= await self._step_subject(subject, schedule)
        return has_more_work

    async def _step_subject(self, subject: str, schedule: _Schedule) -> bool:
        try:
            async with asyncio.timeout(STEP_TIMEOUT_MS / 1000):
                has_more_work = await self._step(subject)
        except TimeoutError:
            error = f"it took longer than {STEP_TIMEOUT_MS / 1000:g} s"
        except (BetterComputeError, OSError) as failure:
            error = str(failure) or type(failure).__name__
        except Exception as failure:  # noqa: BLE001 - a bug in one subject's step must not stop the others
            _log.exception("controller failed", controller=self._controller, subject=subject)
            error = f"{type(failure).__name__}; see the worker's log"  # its text is not meant for every viewer
        else:
            schedule.due_ms, schedule.failures = self._clock.monotonic_ms(), 0
            return has_more_work
        backoff_ms = min(LAST_BACKOFF_MS, FIRST_BACKOFF_MS << schedule.failures)
        schedule.due_ms = self._clock.monotonic_ms() + backoff_ms
        schedule.failures += 1
        _log.warning(
            "controller step failed", controller=self._controller, subject=subject, error=error, backoff_ms=backoff_ms
        )
        if schedule.failures >= REPORTED_AFTER_FAILURES:
            await self._report(subject, error)
        return False
