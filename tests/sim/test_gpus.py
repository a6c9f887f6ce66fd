"""With failing GPUs, the usage of bookings equals a count from the machines' side."""

import pytest

from bettercompute.daemon.devices import rules
from bettercompute.daemon.devices.health import Health
from bettercompute.testing.sim import scenario as scenarios
from tests.seeds import seeds
from tests.sim.conftest import explain, until_noticed


@pytest.mark.parametrize("seed", seeds(100, in_every_run=[1]))
def test_delivered_seconds_are_those_that_customers_had(simulate, seed):
    outcome = simulate("gpus", seed)
    assert not outcome.violations, explain(outcome)
    assert outcome.met["gpu-fault"]
    assert seed > 1 or (outcome.met["booking-handed-over"] and outcome.met["gpu-seconds-undelivered"])


def outages_not_counted(patch):
    patch.setattr(rules, "outages_now", lambda *_, **__: ())


def faults_overlooked(patch):
    patch.setattr(Health, "fault_of", lambda *_: None)


@pytest.mark.long
@pytest.mark.parametrize(
    ("breaks", "rule"),
    [(outages_not_counted, "what customers had"), (faults_overlooked, "what customers had|a GPU with a fault")],
)
def test_a_broken_rule_is_noticed(simulate, monkeypatch, breaks, rule):
    breaks(monkeypatch)
    noticed = until_noticed(simulate, scenarios.load("gpus"), breaks.__name__, seeds=10)
    assert noticed.endswith(tuple(rule.split("|")))
