"""Which seeds a generated test plays. Regression always plays the same few; the search plays many fresh ones."""

import os
from collections.abc import Collection

import pytest

# A round's seeds begin at a multiple of this, so that a seed names its round.
ROUND_SIZE = 1_000


def seeds(count: int, *, in_every_run: Collection[int] = ()) -> list[object]:
    """Return a test's parameters: `count` seeds for `make test-search`, or else the first tenth of round 0."""
    assert count < ROUND_SIZE
    if number := os.environ.get("BC_TEST_ROUND"):
        first = int(number) * ROUND_SIZE + 1
        marks = (pytest.mark.long, pytest.mark.search)
        return [pytest.param(seed, marks=marks) for seed in range(first, first + count)]
    fixed = sorted({*regression_seeds(count), *in_every_run})
    return [pytest.param(seed, marks=() if seed in in_every_run else pytest.mark.long) for seed in fixed]


def regression_seeds(count: int) -> range:
    """Return the seeds that `make test-long` plays of a search through `count`."""
    return range(1, max(1, count // 10) + 1)
