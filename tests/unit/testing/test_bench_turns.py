"""How often the benches beside other tools repeat a turn."""

import itertools

import pytest

from bench.measure import UNTIL_STEADY, needs_more_turns


@pytest.mark.parametrize(
    ("ratios", "repeats", "expected"),
    [
        ([1.0, 1.02], UNTIL_STEADY, 7),
        ([3.0, *[1.0] * 30], UNTIL_STEADY, 8),
        ([3.0, 3.0, 3.0, *[1.0] * 30], UNTIL_STEADY, 13),
        ([0.5, 1.5], UNTIL_STEADY, 31),
        ([0.5, 1.5], 2, 2),
    ],
)
def test_turns_go_on_until_the_median_of_each_ratio_is_steady(ratios, repeats, expected):
    turns, values = [], itertools.cycle(ratios)
    while needs_more_turns(turns, repeats=repeats):
        turns.append({"cp_to_scp": next(values), "cp_s": len(turns)})
    assert len(turns) == expected
