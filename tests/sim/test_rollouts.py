"""The scenario `rollouts` is sound, and its checks notice each rule that is broken on purpose."""

import asyncio
from dataclasses import replace

import pytest

from bettercompute.controllers import rollouts as controller
from bettercompute.delivery.commands import TERMINAL
from bettercompute.rollouts import pace, workflows
from bettercompute.services import rollouts
from bettercompute.services.commands.targets import Targets
from bettercompute.testing.sim import convergence, faults, simulation
from bettercompute.testing.sim import scenario as scenarios
from bettercompute.testing.sim.network import Direction
from bettercompute.testing.sim.scenario import Fleet, Scenario, Work
from tests.seeds import seeds
from tests.sim.conftest import explain, until_noticed
from tests.sim.sql_patches import rewrite_sql


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.mark.parametrize("seed", seeds(50, in_every_run=[1]))
def test_every_node_is_asked_once_whatever_is_lost(simulate, seed):
    outcome = simulate("rollouts", seed)
    assert not outcome.violations, explain(outcome)
    assert {"rollout-succeeded", "rollout-failed"} & outcome.met.keys()


def misread(patch, **wrong):
    decide = pace.decide
    patch.setattr(pace, "decide", lambda limits, progress, **now: decide(limits, replace(progress, **wrong), **now))


def nodes_at_work_not_counted(patch):
    rewrite_sql(patch, r"count\(\*\) FILTER \(WHERE w.state = 'running'\) AS running", "0 AS running")


def lost_journal_taken_for_unsent(patch):
    patch.setattr(workflows, "TOO_LATE", "journal-lost")


def waiting_nodes_overlooked(patch):
    misread(patch, waiting=0)


def failures_overlooked(patch):
    misread(patch, failed=0, canaries_failed=0)


def newer_decisions_overlooked(patch):
    rewrite_sql(patch, r"AND w.superseded_by = ''", "AND false")


def lost_nodes_free_their_places(patch):
    patch.setattr(pace.RolloutProgress, "places_taken", property(lambda progress: progress.running))


def ends_overlooked(patch):
    patch.setattr(controller, "next_step", lambda *_: workflows.Wait())


@pytest.mark.parametrize(
    ("breaking", "rule"),
    [
        (nodes_at_work_not_counted, "the concurrency limit is never exceeded"),
        (waiting_nodes_overlooked, "every node gets the command"),
        long(newer_decisions_overlooked, "no node ends on a withdrawn value"),
        long(lost_nodes_free_their_places, "no rollout loses more nodes than its limits allow"),
        long(lost_journal_taken_for_unsent, "no node gets the command twice"),
        long(failures_overlooked, "one failure too many halts a rollout"),
        long(ends_overlooked, "every rollout ends"),
    ],
)
def test_a_broken_rule_is_noticed(simulate, monkeypatch, breaking, rule):
    breaking(monkeypatch)
    assert until_noticed(simulate, scenarios.load("rollouts"), breaking.__name__, seeds=10).endswith(rule)


@pytest.mark.parametrize(("silent_s", "off_s"), [(3_600, 2_880), long(3_600, 3_480), long(3_600, 0), long(600, 0)])
def test_a_node_that_falls_silent_when_asked_does_not_begin_that_command_later(simulate, monkeypatch, silent_s, off_s):
    """The control plane is off for `off_s` of that time: its idle polls are what an hour costs to simulate."""

    async def story(context, _drill):
        await asyncio.sleep(15)
        ways = [Direction("d1", "gw1", up) for up in (True, False)]
        context.network.block(ways)
        request = rollouts.RolloutRequest(kind="gpu.reset", targets=Targets(node_ids=["d1"]), asked_by="anna")
        await rollouts.begin(context.services, request)
        await asyncio.sleep(60)
        if off_s:
            await asyncio.gather(faults.gateway_crash(context, off_s), faults.worker_crash(context, off_s))
        await asyncio.sleep(silent_s - off_s - 60)
        [asked] = context.ledger.rows["commands"].values()
        assert asked["session_id"] is not None, "it was sent"
        context.network.unblock(ways)
        await convergence.settle(context, after="its return")
        assert context.ledger.row("commands", asked["id"])["state"] in TERMINAL
        assert not context.frames.has_begun(asked["id"])
        [node] = context.ledger.rows["workflows"].values()
        # The node gets another turn while the rollout still waits for it, as for 10 minutes after an outage.
        is_given_up = silent_s - off_s > 600
        assert (node["state"], node["reason"]) == (("failed", "no-answer") if is_given_up else ("succeeded", ""))

    monkeypatch.setattr(simulation, "_phases", story)
    fleet = Fleet(nodes=0, daemons=1, gateways=1)
    outcome = simulate(Scenario(name="silence", fleet=fleet, work=Work(rollout_every_s=1)), 1)
    assert not outcome.violations, explain(outcome)
