"""Interfaces for clocks, random numbers and ids. All nondeterminism enters through them.

`system.py` is the one implementation that touches the machine; tests and the simulator bring their own. Pure code takes
plain values (`now_ms`, a random number) and never a `World`; I/O code holds one and passes the values in.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol


class Clock(Protocol):
    """A wall clock, which may jump, and a monotonic clock, which includes suspended time."""

    def now_ms(self) -> int:
        """Return the host's wall clock in Unix milliseconds: for timestamps, never for durations."""
        ...

    def monotonic_ms(self) -> int:
        """Return milliseconds that never step back, counting time spent suspended: for every duration and deadline."""
        ...


STEP_BACK_MS = 1_000
"""The smallest backward step that counts as a clock jump. Smaller ones come from concurrent reads by two threads."""


class MonotonicClock:
    """Keeps a monotonic clock from stepping back: after a step, readings continue from the last value.

    The kernel's clock never steps back, but a checkpointed process may resume under another kernel. Without this
    correction a lease would be trusted too long, by the size of the step. The time between the last reading and the
    step is lost.
    """

    def __init__(self) -> None:
        self._last_ms = 0
        self._added_ms = 0

    def read(self, raw_ms: int) -> int:
        """Return the corrected time for the clock reading `raw_ms`."""
        now_ms = raw_ms + self._added_ms
        if now_ms >= self._last_ms:
            self._last_ms = now_ms
            return now_ms
        if self._last_ms - now_ms >= STEP_BACK_MS:
            self._added_ms = self._last_ms - raw_ms  # assign, do not add: another thread may see the same step
        return self._last_ms


class RandomSource(Protocol):
    """Random numbers for jitter. Not suitable for secrets."""

    def uniform(self, low: float, high: float) -> float:
        """Return a uniformly distributed number in [low, high]."""
        ...

    def reseed(self) -> None:
        """Reseed from the kernel, so that clones of a virtual machine do not produce the same numbers."""
        ...


class Ids(Protocol):
    """Unique ids, and random bytes that are suitable for secrets."""

    def uuid7(self) -> str:
        """Return a new UUIDv7 in its canonical lower-case form; later ones sort later."""
        ...

    def random_bytes(self, count: int) -> bytes:
        """Return `count` bytes from the kernel's generator: nonces, secrets, keys' seeds."""
        ...


@dataclass(frozen=True, slots=True)
class World:
    """The clock, random numbers and ids that an I/O component is given at its start."""

    clock: Clock
    dice: RandomSource
    """Random numbers for jitter."""
    ids: Ids
