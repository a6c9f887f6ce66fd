"""The scenario `live-moves` is sound, and its checks notice a handover that is broken on purpose."""

import pytest

from bettercompute.daemon.instances.migration import handover
from bettercompute.testing.sim import scenario as scenarios
from tests.seeds import seeds
from tests.sim.conftest import explain, until_noticed


@pytest.mark.parametrize("seed", seeds(300, in_every_run=[149]))
def test_no_guest_runs_twice_loses_a_write_or_stays_off_unnoticed(simulate, seed):
    outcome = simulate("live-moves", seed)
    assert not outcome.violations, explain(outcome)


@pytest.mark.long
def test_the_scenario_hits_a_handover_and_completes_a_migration(simulate):
    # Any new statement of the product shifts a seed's schedule, so no single seed does both for long.
    for seed in range(1, 9):
        outcome = simulate("live-moves", seed)
        assert not outcome.violations, explain(outcome)
        if {"live-move-succeeded", "handover-hit"} <= outcome.met.keys():
            return
    pytest.fail("no seed did both")


def new_host_resumes_unasked(own, stage, troubled):
    return handover.TAKEN if stage == handover.RECEIVED else stage


def new_host_gives_up_its_copy(own, stage, troubled):
    return handover.DROPPED if own == handover.RECEIVED and troubled else stage


def old_host_releases_in_trouble(own, stage, troubled):
    return handover.RELEASED if stage == handover.KEPT else stage


@pytest.mark.long
@pytest.mark.parametrize("breaks", [new_host_resumes_unasked, new_host_gives_up_its_copy, old_host_releases_in_trouble])
def test_a_broken_handover_is_noticed(simulate, monkeypatch, breaks):
    next_stage = handover.next_stage

    def broken(own, **facts):
        return breaks(own, next_stage(own, **facts), facts.get("troubled"))

    monkeypatch.setattr(handover, "next_stage", broken)
    noticed = until_noticed(simulate, scenarios.load("live-moves"), breaks.__name__, seeds=40)
    assert noticed.endswith(
        ("no guest twice", "one host keeps the guest", "no wanted disk is destroyed", "rows and hosts agree")
    )
