"""The comparison with an earlier commit: its turns and its verdict, in which a mistake would flatter us unnoticed."""

import pytest

from bench.compare import Change
from bench.peers.against import Compared, take_turns


class Bench:
    """The connection to a bench with so many steps, which notes when it runs."""

    def __init__(self, name, log, *, steps):
        self.name, self.log, self.answers = name, log, iter([*[None] * steps, [{name: 1}]])

    def send(self, _):
        self.log.append((self.name, "goes on"))

    def recv(self):
        self.log.append((self.name, "waits"))
        return next(self.answers)


def test_one_bench_runs_at_a_time_and_either_may_go_first():
    log = []
    assert take_turns([Bench(name, log, steps=100) for name in "ab"]) == [[{"a": 1}], [{"b": 1}]]
    assert log[:2] == [("a", "waits"), ("b", "waits")]
    assert {tuple(log[start : start + 4]) for start in range(2, 402, 4)} == {
        ((first, "goes on"), (first, "waits"), (second, "goes on"), (second, "waits")) for first, second in ("ab", "ba")
    }
    assert log[402:] == [("a", "goes on"), ("b", "goes on")]


@pytest.mark.parametrize(
    ("name", "turns", "verdict"),
    [
        ("cp_s", [(1, 1.14)], "ok"),
        ("cp_s", [(1, 1.16)], "WORSE"),
        ("per_s", [(100, 200)], "ok"),
        ("per_s", [(100, 80)], "WORSE"),
        # The machine becomes twice as slow between the two halves of the second turn.
        ("cp_s", [(1, 1), (1, 2), (2, 2)], "ok"),
        ("cp_s", [(1, 1.2), (2, 1.2), (2, 2.4)], "WORSE"),
    ],
)
def test_a_figure_may_be_15_percent_worse_in_its_median_turn(name, turns, verdict):
    assert str(Compared([Change(name, *turn) for turn in turns])).split()[-1] == verdict
