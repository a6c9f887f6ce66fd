"""The graphs of an instance: which reports are kept, and the rates between them.

See docs/vms/usage.md, "Graphs".
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Final, NamedTuple

__all__ = ["FINEST_MS", "PERIODS", "Period", "Sample", "differences", "slot_of"]

FINEST_MS: Final = 300_000
"""Hosts report usage this often."""


class Period(NamedTuple):
    """The time span of one graph, in steps of equal length. Each period has a ring buffer of samples."""

    step_ms: int
    steps: int


PERIODS: Final = {"month": Period(72 * FINEST_MS, 120), "day": Period(6 * FINEST_MS, 48), "hour": Period(FINEST_MS, 12)}
# A ring also holds the sample before its period, and the one that is being replaced.
_SPARE: Final = 2


class Sample(NamedTuple):
    """The cumulative usage counters that a host has reported at one time."""

    at_ms: int
    running_ms: int
    cpu_ms: int
    received_bytes: int
    sent_bytes: int
    read_bytes: int
    written_bytes: int


def slot_of(at_ms: int) -> int:
    """Return the slot for a sample taken at this time.

    Each period has a ring buffer. The slots of all rings are numbered consecutively. The time is rounded down to
    `FINEST_MS`, and the sample goes into the longest period that has a step beginning at that time.
    """
    began_ms = at_ms - at_ms % FINEST_MS
    ring_offset = 0
    for step_ms, steps in PERIODS.values():
        if began_ms % step_ms == 0:
            return ring_offset + began_ms // step_ms % (steps + _SPARE)
        ring_offset += steps + _SPARE
    raise AssertionError("every time begins a step of the finest ring")


def differences(samples: Sequence[Sample], period: Period, *, now_ms: int) -> list[tuple[int, Sample]]:
    """Return when each step of a period began, and what was used until it ended. `samples` are in the order of time.

    In the result, a `Sample` holds the increase of each counter during the step, and `at_ms` is the step's end.
    """
    since_ms = now_ms - (period.steps + 1) * period.step_ms
    first_by_step: dict[int, Sample] = {}
    for sample in samples:
        if sample.at_ms >= since_ms:
            first_by_step.setdefault(sample.at_ms // period.step_ms, sample)
    if not first_by_step:
        return []
    # The newest sample ends the step that is still running.
    boundaries = sorted({*first_by_step.values(), samples[-1]})
    found = []
    for before, after in pairwise(boundaries):
        used = Sample(after.at_ms, *(now - then for then, now in zip(before[1:], after[1:], strict=True)))
        # The counters restart from zero on another host. Skip such a step, because its earlier usage is unknown.
        if min(used) >= 0:
            found.append((before.at_ms, used))
    return found
