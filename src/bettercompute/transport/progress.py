"""Tell a slow transfer from one that has stalled. See docs/internals/sessions.md, "Slow links".

A limit in bytes beside a limit in seconds is a hidden least bandwidth. So a transfer gets more time for each step that
it makes. A step is large enough that a peer which only drips bytes makes none in time.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Final

from bettercompute.protocol.limits import KIB
from bettercompute.world import Clock

__all__: list[str] = []

STEP_BYTES: Final = 16 * KIB
# A step takes 2 s on the slowest link that we support. TCP may add many more to repair a loss.
STALL_MS: Final = 30_000


@dataclass(slots=True)
class Progress:
    """The transfers of one connection."""

    clock: Clock
    last_step_ms: int | None = None
    """On the monotonic clock. None: there has been no step."""
    _bytes_since_step: int = 0

    def add(self, size_bytes: int) -> None:
        """Count bytes that have crossed the link."""
        self._bytes_since_step += size_bytes
        if self._bytes_since_step >= STEP_BYTES:
            self._bytes_since_step, self.last_step_ms = 0, self.clock.monotonic_ms()

    def stalls_in_ms(self) -> int:
        """Return how long the last step still counts. 0: no transfer is under way."""
        return 0 if self.last_step_ms is None else max(0, self.last_step_ms + STALL_MS - self.clock.monotonic_ms())

    @contextlib.asynccontextmanager
    async def timeout(self, idle_s: float, *, longest_s: float) -> AsyncIterator[None]:
        """Raise `TimeoutError` after `idle_s`, or later if a transfer is under way, but after `longest_s` at most."""
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal timer
            if left_ms := self.stalls_in_ms():
                timer = loop.call_later(left_ms / 1000, check)
            elif not bound.expired():
                bound.reschedule(loop.time())

        async with asyncio.timeout(longest_s) as bound:
            timer = loop.call_later(idle_s, check)
            try:
                yield
            finally:
                timer.cancel()
