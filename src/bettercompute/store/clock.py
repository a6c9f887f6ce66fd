"""The time of a database session, protected against jumps of the server's clock.

`compute_now()` normally returns the server's clock. Each session also reports the time of its own host every few
seconds (`clock.keep`). If the two clocks differ, the one closer to the last lease renewal of a gateway is used. Between
two reports, the time of a session can move only by a few seconds more than real time. So a clock that jumps expires
nothing early and dates nothing wrongly.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from bettercompute.errors import Unavailable
from bettercompute.protocol.statuses import Reason
from bettercompute.store.statements import statements
from bettercompute.world import Clock

# How long a session relies on one report. This plus the 15 s of a lease must stay below 23 s: the 20 s by which session
# time may run ahead of a report, and the 3 s that a lease keeps in reserve. Otherwise a gateway that hung would not see
# that its lease has expired.
KEPT_MS = 5_000
# After a longer round trip, the answer does not show when the server read its clock.
ANSWER_MS = 10_000
# Time services correct a clock in smaller steps, unless the clock was wrong.
JUMP_MS = 30_000
# After this time a jump counts as a correction.
JUMP_DOUBTED_MS = 600_000


class SteadyTime:
    """This host's time. A jump of the clock counts only after it has lasted for `JUMP_DOUBTED_MS`."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # One tuple, because the lease's thread reads it too.
        self._read = (clock.now_ms(), clock.monotonic_ms())
        self._doubted_since_ms: int | None = None

    def monotonic_ms(self) -> int:
        """Return the host's monotonic clock."""
        return self._clock.monotonic_ms()

    def now_ms(self) -> int:
        """Return the time in Unix milliseconds."""
        wall_ms, monotonic_ms = self._clock.now_ms(), self._clock.monotonic_ms()
        read_ms, read_at_ms = self._read
        expected_ms = read_ms + monotonic_ms - read_at_ms
        if abs(wall_ms - expected_ms) > JUMP_MS:
            since_ms = self._doubted_since_ms = (
                monotonic_ms if self._doubted_since_ms is None else self._doubted_since_ms
            )
            if monotonic_ms - since_ms < JUMP_DOUBTED_MS:
                return expected_ms
        self._doubted_since_ms = None
        self._read = (wall_ms, monotonic_ms)
        return wall_ms


async def keep(fetch: Callable[..., Awaitable[object]], time: SteadyTime) -> int:
    """Report this host's time to the session. Return the monotonic time of the report."""
    statement = statements()["clock.keep"]
    sent_at_ms = time.monotonic_ms()
    await fetch(statement.sql, *statement.bind({"host_ms": time.now_ms()}))
    if time.monotonic_ms() - sent_at_ms > ANSWER_MS:
        raise Unavailable(f"the database took more than {ANSWER_MS} ms to return its time", reason=Reason.DATABASE)
    return sent_at_ms
