"""Tell a slow transfer from one that has stalled. See docs/internals/sessions.md, "Slow links".

A limit in bytes beside a limit in seconds is a hidden least bandwidth. So a transfer gets more time for each step that
it makes. A step is large enough that a peer which only drips bytes makes none in time.
"""

from __future__ import annotations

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
