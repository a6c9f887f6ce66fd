"""The server time reported by the last refusal. It timestamps the next proof when this host's clock is wrong."""

from __future__ import annotations

from collections.abc import Mapping

from bettercompute.errors import BetterComputeError
from bettercompute.protocol.statuses import SERVER_TIME_TRAILER, parse_decimal
from bettercompute.transport.streams import CallRefused
from bettercompute.world import Clock


class ReportedServerTime:
    """The server time that a refusal has reported, advanced by the monotonic clock since then."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._reported: tuple[int, int] | None = None
        """The server time, and the monotonic time when it arrived."""

    def read(self, error: BetterComputeError) -> bool:
        """Take the time from a refusal of the server. Return whether it has one."""
        return isinstance(error, CallRefused) and self.read_trailers(error.trailers)

    def read_trailers(self, trailers: Mapping[str, str]) -> bool:
        """Take the time from the trailers of a refusal. Return whether they have one."""
        server_time_ms = parse_decimal(trailers.get(SERVER_TIME_TRAILER))
        self._reported = None if server_time_ms is None else (server_time_ms, self._clock.monotonic_ms())
        return server_time_ms is not None

    def now_ms(self) -> int | None:
        """Return the server time now, or None if no refusal has reported it."""
        if self._reported is None:
            return None
        server_time_ms, arrived_ms = self._reported
        return server_time_ms + self._clock.monotonic_ms() - arrived_ms
