"""The time of a database session, protected against jumps of the server's clock.

The SQL function `compute_now()` normally returns the server's clock. Each client also reports its host's time to its
session every few seconds (`keep`). It takes that time from `SteadyTime`, which hides jumps of the host's own clock.

A gateway may write to the database only while it holds a *lease*, which it renews every few seconds. So the newest
renewal of any gateway is normally only seconds old, and a clock that is far from it has jumped. If the server's and the
host's clocks differ by more than 30 s, the session therefore uses the one that is closer to that renewal.

Between two reports, the time of a session advances by at most 20 s. So a clock that jumps expires nothing early and
dates nothing wrongly.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from bettercompute.errors import Unavailable
from bettercompute.protocol.statuses import Reason
from bettercompute.store.statements import statements
from bettercompute.world import Clock

# The interval between reports. Two limits that are set elsewhere bound it:
# - The database must refuse a hung gateway 12 s after its last renewal: the lease lasts 15 s (`LEASE_LIFETIME_MS` in
#   leases.py), and a write needs 3 s of it left (migration 0002).
# - A session's time stops 20 s after its last report (`compute_now()`, migration 0021).
# That time reaches the 12 s only if the report was less than 8 s old at the renewal. So keep the interval below 8 s.
REPORT_EVERY_MS = 5_000
# The longest round trip of a report. After a slower one, it is unclear when the server read its clock.
ANSWER_MS = 10_000
# A larger step of the wall clock is a jump. Routine NTP corrections are smaller.
JUMP_MS = 30_000
# A jump that persists for this long is accepted as a correction.
JUMP_DOUBTED_MS = 600_000


class SteadyTime:
    """This host's time. A jump of the clock counts only after it has lasted for `JUMP_DOUBTED_MS`."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # One tuple, so that the thread that renews the lease reads both values atomically.
        self._last_reading = (clock.now_ms(), clock.monotonic_ms())
        self._jumped_at_ms: int | None = None

    def monotonic_ms(self) -> int:
        """Return the host's monotonic clock."""
        return self._clock.monotonic_ms()

    def now_ms(self) -> int:
        """Return the time in Unix milliseconds."""
        wall_ms, monotonic_ms = self._clock.now_ms(), self._clock.monotonic_ms()
        last_wall_ms, last_monotonic_ms = self._last_reading
        expected_ms = last_wall_ms + monotonic_ms - last_monotonic_ms
        if abs(wall_ms - expected_ms) > JUMP_MS:
            since_ms = monotonic_ms if self._jumped_at_ms is None else self._jumped_at_ms
            self._jumped_at_ms = since_ms
            if monotonic_ms - since_ms < JUMP_DOUBTED_MS:
                return expected_ms
        self._jumped_at_ms = None
        self._last_reading = (wall_ms, monotonic_ms)
        return wall_ms


async def keep(fetch: Callable[..., Awaitable[object]], time: SteadyTime) -> int:
    """Report this host's time to the session. Return the monotonic time of the report."""
    statement = statements()["clock.keep"]
    sent_at_ms = time.monotonic_ms()
    await fetch(statement.sql, *statement.bind({"host_ms": time.now_ms()}))
    if time.monotonic_ms() - sent_at_ms > ANSWER_MS:
        raise Unavailable(f"the database took more than {ANSWER_MS} ms to return its time", reason=Reason.DATABASE)
    return sent_at_ms
