"""Handing over: counts of gateways come together, stay together, and nobody is sent in circles."""

from __future__ import annotations

import itertools
import random

import pytest

from bettercompute.session.gateway import handover
from bettercompute.session.gateway.handover import GatewayLoad, Rebalance, plan_rebalance


def load(sessions, sessions_max=5_000):
    return GatewayLoad(sessions=sessions, sessions_max=sessions_max)


class Gateways:
    """Gateways that look once a minute, each at the counts of the look before, and daemons that dial at random."""

    def __init__(self, *counts, sizes=(), seed=1, keeps_home=False):
        self.counts = list(counts)
        self.sizes = list(sizes) or [5_000] * len(counts)
        self.states = [Rebalance()] * len(counts)
        self.returned = [0] * len(counts)
        self.dice = random.Random(seed)
        self.keeps_home = keeps_home
        self.handed = 0

    def minute(self):
        told = list(self.counts)
        loads = [load(count, size) for count, size in zip(told, self.sizes, strict=True)]
        gave = []
        for index, own in enumerate(loads):
            others = [other for at, other in enumerate(loads) if at != index]
            self.states[index], count = plan_rebalance(
                self.states[index], own=own, others=others, returned=self.returned[index]
            )
            gave.append(count)
        self.returned = [0] * len(loads)
        for index, count in enumerate(gave):
            for _ in range(count):
                to = index if self.keeps_home else self.dice.randrange(len(loads))
                self.counts[index] -= 1
                self.counts[to] += 1
                self.returned[index] += to == index
        self.handed += sum(gave)
        return gave

    def churn(self, count):
        """Nodes that reboot, and dial whichever gateway they happen to."""
        for _ in range(count):
            [leaves] = self.dice.choices(range(len(self.counts)), weights=self.counts)
            self.counts[leaves] -= 1
            self.counts[self.dice.randrange(len(self.counts))] += 1

    @property
    def spread(self):
        fills = [count / size for count, size in zip(self.counts, self.sizes, strict=True)]
        return max(fills) / max(min(fills), 1e-9)


@pytest.mark.parametrize(
    "counts", [(5_000, 0), (3_000, 3_000, 0), (600, 400), (1_000, 10, 500, 4_000), (30, 0), (5_000,) * 9 + (0,)]
)
@pytest.mark.parametrize("seed", range(3))
def test_counts_come_within_a_fifth_of_each_other(counts, seed):
    gateways = Gateways(*counts, seed=seed)
    minutes = 0
    while gateways.spread > handover.TOLERANCE and minutes < 120:
        before = list(gateways.counts)
        for count, own in zip(gateways.minute(), before, strict=True):
            assert count <= max(1, min(handover.SHED_MAX, own * handover.SHED_SHARE_MAX + 1))
        minutes += 1
    few = sum(counts) < 100
    assert few or gateways.spread <= handover.TOLERANCE
    assert minutes <= 60 or few
    assert sum(gateways.counts) == sum(counts)


@pytest.mark.parametrize("seed", range(5))
def test_what_is_balanced_is_left_alone(seed):
    gateways = Gateways(5_000, 0, 2_000, seed=seed)
    for _ in range(120):
        gateways.minute()
    settled = gateways.handed
    for _ in range(1_000):
        assert gateways.minute() == [0, 0, 0]
    assert gateways.handed == settled


@pytest.mark.parametrize("seed", range(5))
def test_daemons_that_come_and_go_do_not_keep_it_busy(seed):
    gateways = Gateways(1_500, 1_500, seed=seed)
    for _ in range(1_000):
        gateways.churn(30)
        gateways.minute()
    # Chance alone seldom brings a fifth between them: one session in a hundred a day at most.
    assert gateways.handed <= 30
    assert gateways.spread <= 1.3


def test_a_gateway_never_gives_below_its_share():
    for own in range(0, 400, 7):
        for other in range(0, 400, 11):
            state = Rebalance(giving=True)
            _, count = plan_rebalance(state, own=load(own), others=[load(other)], returned=0)
            assert own - count >= (own + other) / 2 or count == 0


def test_larger_gateways_hold_more():
    gateways = Gateways(3_000, 0, sizes=(10_000, 2_500))
    for _ in range(100):
        gateways.minute()
    assert gateways.spread <= handover.TOLERANCE
    assert gateways.counts[0] > 3 * gateways.counts[1]


def test_one_look_beyond_the_tolerance_is_not_enough():
    state, count = plan_rebalance(Rebalance(), own=load(1_000), others=[load(0)], returned=0)
    assert count == 0
    again, count = plan_rebalance(state, own=load(1_000), others=[load(0)], returned=0)
    assert (count, again.giving) == (50, True)
    # The other one restarts: what was seen before counts no more.
    state, _ = plan_rebalance(Rebalance(), own=load(1_000), others=[load(0)], returned=0)
    state, _ = plan_rebalance(state, own=load(1_000), others=[], returned=0)
    state, count = plan_rebalance(state, own=load(1_000), others=[load(0)], returned=0)
    assert count == 0


@pytest.mark.parametrize("others", [[], [load(900)], [load(996)]])
def test_nobody_else_or_nearly_the_same_is_no_imbalance(others):
    state = Rebalance(looks_beyond=5)
    assert plan_rebalance(state, own=load(1_000), others=others, returned=0)[1] == 0


def test_a_handful_is_no_imbalance():
    state = Rebalance(looks_beyond=5)
    assert plan_rebalance(state, own=load(8), others=[load(0)], returned=0)[1] == 0
    assert plan_rebalance(state, own=load(10), others=[load(0)], returned=0)[1] == 1


def test_nodes_that_have_nowhere_else_to_go_are_asked_less_and_less():
    gateways = Gateways(1_000, 0, keeps_home=True)
    asked_at = [minute for minute in range(600) if gateways.minute()[0]]
    pauses = [after - before for before, after in itertools.pairwise(asked_at)]
    assert pauses == sorted(pauses)
    assert pauses[-1] > handover.PAUSE_CHECKS_MAX
    assert len(asked_at) <= 20
    gateways.keeps_home = False
    for _ in range(200):
        gateways.minute()
    assert gateways.spread <= handover.TOLERANCE


def test_a_drain_takes_half_of_what_another_gateway_admits():
    assert handover.drain_per_s(200) == 100
