"""The control plane's time at a gateway: the database's clock, extrapolated between readings by a monotonic one."""

from __future__ import annotations

from bettercompute.world import Clock


class ServerTime:
    """Estimates the SQL function `compute_now()` without a query each time."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._database_time_ms = clock.now_ms()
        self._read_at_ms = clock.monotonic_ms()

    def read(self, server_time_ms: int) -> None:
        """Record a value that `compute_now()` has just returned."""
        self._database_time_ms = server_time_ms
        self._read_at_ms = self._clock.monotonic_ms()

    def now_ms(self) -> int:
        """Return the control plane's time in Unix milliseconds. Until `read` is called, return the host's time."""
        return self._database_time_ms + self._clock.monotonic_ms() - self._read_at_ms
