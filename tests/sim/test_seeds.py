"""The simulator over seeds: no promise broken, and everything settled after the last fault.

See docs/internals/testing.md, "Simulator".
"""

from __future__ import annotations

from dataclasses import replace
from itertools import zip_longest
from pathlib import Path

import pytest

from bettercompute.testing.sim import scenario as scenarios
from bettercompute.testing.sim.bcd_parts import FillableDisk
from bettercompute.testing.sim.faults import FAULTS
from bettercompute.testing.sim.ledger import Ledger
from bettercompute.testing.sim.query_cache import QueryCache
from bettercompute.testing.sim.scenario import Scenario
from tests.seeds import regression_seeds, seeds
from tests.sim.conftest import Run, explain

ALL_SEEDS = 200
DAYS_SEEDS = 7
# Those of `all` that its own range runs are not run twice.
KEPT = [
    (scenario, int(seed))
    for line in (Path(__file__).parent / "seeds.txt").read_text().splitlines()
    if line.strip() and not line.startswith("#")
    for scenario, seed in [line.split()]
    if scenario != "all" or int(seed) not in regression_seeds(ALL_SEEDS)
]
TWICE = 2  # run and judged by the comparison of two runs
DAILY = (1, 3)
SAMPLE = [
    seed if seed in DAILY else pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 21) if seed != TWICE
]
SAMPLE_FAULTS_S = 40
HOURS_WANTED, FAULTS_WANTED = 200, 10_000


def sample() -> Scenario:
    """Every fault there is, within less than a minute: what a few seeds in each run of the tests can be."""
    short = scenarios.load("short")
    return replace(short, name="sample", phases=replace(short.phases, calm_s=10, faults_s=SAMPLE_FAULTS_S))


def faults_expected(scenario: Scenario) -> float:
    """Return how many faults befall a run on the average, if each is over at once."""
    return sum(scenario.phases.faults_s / plan.every_s for plan in scenario.faults)


def first_difference(first: list[str], again: list[str]) -> str:
    """Return where the traces of two runs part, with the lines before. Empty: they are equal."""
    for number, (one, other) in enumerate(zip_longest(first, again, fillvalue="(the end)")):
        if one != other:
            before = "\n".join(first[max(number - 5, 0) : number])
            return f"the runs part at line {number + 1}, after:\n{before}\nfirst: {one}\nagain: {other}"
    return ""


@pytest.mark.parametrize("seed", SAMPLE)
def test_a_sample_of_every_fault(simulate: Run, seed: int) -> None:
    outcome = simulate(sample(), seed)
    assert not outcome.violations, explain(outcome)
    assert outcome.faults_total > 10
    assert outcome.commands + outcome.events > 5


@pytest.mark.long
@pytest.mark.parametrize(("scenario", "seed"), KEPT, ids=[f"{scenario}-{seed}" for scenario, seed in KEPT])
def test_what_was_found_once_stays_fixed(simulate: Run, scenario: str, seed: int) -> None:
    outcome = simulate(scenario, seed)
    assert not outcome.violations, explain(outcome)


def test_equal_seeds_are_equal_runs(simulate: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also if PostgreSQL is asked each time, and reports the rows of each transaction in another order."""
    lines, lines_again, journaled, take, apply = [], [], [], Ledger.take, FillableDisk.apply

    def noting_writes(disk, writes):
        journaled.extend(map(repr, writes))
        apply(disk, writes)

    def in_another_order(ledger, heard):
        changes = take(ledger, heard)
        has_order = any(change.table == "node_events" for change in changes)  # their statement sorts them
        return changes if has_order else changes[::-1]

    monkeypatch.setattr(FillableDisk, "apply", noting_writes)
    first = simulate(sample(), TWICE, on_trace=lines.append)
    first_journaled, journaled = journaled, []
    monkeypatch.setattr(Ledger, "take", in_another_order)
    monkeypatch.setattr(QueryCache, "answer", lambda *_: None)
    again = simulate(sample(), TWICE, on_trace=lines_again.append)
    assert first.faults_total > 5
    assert first.commands + first.events > 5
    assert first.trace == again.trace, first_difference(lines, lines_again)
    assert first.story == again.story
    assert journaled
    assert not first_difference(first_journaled, journaled), "a journal's content decides what a flipped bit hits"
    assert not first.violations, explain(first)


@pytest.mark.parametrize("name", ["all", "short"])
def test_every_fault_there_is_befalls_the_shipped_scenarios(name: str) -> None:
    """But a worker that stands still, which says something only where another one goes on: `outages` has two."""
    needs_two_workers, needs_live_moves = {"worker-pause"}, {"gateway-lies", "handover-hit", "link-cut"}
    needs_a_pool = {"host-killed", "host-frozen", "host-cut-off", "plane-away", "ceph-outage", "agent-late"}
    elsewhere = needs_two_workers | needs_live_moves | needs_a_pool
    assert {plan.kind for plan in scenarios.load(name).faults} == set(FAULTS) - elsewhere
    assert {plan.kind for plan in scenarios.load("pools").faults} >= needs_a_pool
    assert {plan.kind for plan in scenarios.load("live-moves").faults} >= needs_live_moves
    assert {plan.kind for plan in scenarios.load("outages").faults} >= needs_two_workers


def test_the_search_lasts_as_long_as_promised() -> None:
    """What `make test-search` amounts to is printed at its end; this is what it is at least."""
    runs = [(scenarios.load("all"), ALL_SEEDS), (scenarios.load("days"), DAYS_SEEDS)]
    hours = sum(count * (run.phases.calm_s + run.phases.faults_s) / 3600 for run, count in runs)
    assert hours > HOURS_WANTED
    assert sum(count * faults_expected(run) for run, count in runs) > 2 * FAULTS_WANTED


@pytest.mark.parametrize("seed", seeds(ALL_SEEDS))
def test_every_fault_for_a_while(simulate: Run, seed: int) -> None:
    lines, lines_again = [], []
    outcome = simulate("all", seed, on_trace=lines.append)
    assert not outcome.violations, explain(outcome)
    if seed % 20 == 0:
        again = simulate("all", seed, on_trace=lines_again.append)
        assert again.trace == outcome.trace, first_difference(lines, lines_again)


@pytest.mark.parametrize("seed", seeds(DAYS_SEEDS))
def test_a_day_with_a_fault_now_and_then(simulate: Run, seed: int) -> None:
    outcome = simulate("days", seed)
    assert not outcome.violations, explain(outcome)
    assert outcome.virtual_s > 86_400
