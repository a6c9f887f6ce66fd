"""The production `World`: the only module that reads the clock, the kernel's entropy and the environment."""

from __future__ import annotations

import os
import random
import time
from collections.abc import Mapping

from bettercompute.world import MonotonicClock, World


class SystemClock:
    """The host's clocks; `CLOCK_BOOTTIME` where there is one, because a suspended laptop's leases still expire."""

    _boottime = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)

    def __init__(self) -> None:
        self._monotonic = MonotonicClock()

    def now_ms(self) -> int:
        """Return the wall clock in Unix milliseconds."""
        return time.time_ns() // 1_000_000

    def monotonic_ms(self) -> int:
        """Return milliseconds since boot, suspended time included."""
        return self._monotonic.read(time.clock_gettime_ns(self._boottime) // 1_000_000)


class SystemRandomSource:
    """A private random number generator, seeded from the kernel."""

    def __init__(self) -> None:
        self._random = random.Random(os.urandom(32))  # noqa: S311 - jitter, not secrets

    def uniform(self, low: float, high: float) -> float:
        """Return a uniformly distributed number in [low, high]."""
        return self._random.uniform(low, high)

    def reseed(self) -> None:
        """Seed again from the kernel."""
        self._random.seed(os.urandom(32))


class SystemIds:
    """UUIDv7 (RFC 9562) from the wall clock and kernel randomness, strictly increasing within a process."""

    def __init__(self) -> None:
        self._last = 0

    def uuid7(self) -> str:
        """Return a new UUIDv7; a second one within a millisecond, or after a clock step back, still sorts later."""
        entropy = int.from_bytes(os.urandom(10), "big")
        now_ms = time.time_ns() // 1_000_000
        # A stamp is the milliseconds and a 12-bit counter, which starts at a random value in its lower half.
        first_counter = (entropy >> 64) & 0x7FF
        self._last = stamp = max((now_ms << 12) | first_counter, self._last + 1)
        milliseconds, counter = stamp >> 12, stamp & 0xFFF
        random_bits = entropy & ((1 << 62) - 1)
        # The fields of a UUIDv7: 48 bits of milliseconds, version 7, the counter, variant 0b10, and 62 random bits.
        value = milliseconds << 80 | 0x7 << 76 | counter << 64 | 0b10 << 62 | random_bits
        # Formatted by hand: `uuid.UUID` costs four times as much, and each event and command has an id.
        digits = f"{value:032x}"
        return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"

    def random_bytes(self, count: int) -> bytes:
        """Return `count` bytes from the kernel."""
        return os.urandom(count)


def system_world() -> World:
    """Return the world that production code is given."""
    return World(clock=SystemClock(), dice=SystemRandomSource(), ids=SystemIds())


def environment() -> Mapping[str, str]:
    """Return the process's environment: proxies, XDG folders, the command line's defaults."""
    return os.environ
