"""The invariants hold where features meet: transfer, suspension, null route, migration, recovery, failover, backups."""

import pytest
from structlog.processors import format_exc_info
from structlog.testing import capture_logs

from tests.instances.greedy import parties
from tests.instances.greedy.fleet_game import FleetGame
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures
from tests.seeds import seeds

# ruff: noqa: F811 - fixtures

STEPS = 150


@pytest.fixture
async def game(shop, seed):
    made = FleetGame(shop, seed)
    yield made
    print(*made.log, sep="\n")  # noqa: T201 - pytest shows it after a failure


@pytest.mark.parametrize("seed", seeds(60, in_every_run=[2]))
async def test_no_order_of_events_breaks_an_invariant(game):
    with capture_logs([format_exc_info]) as logged:
        await game.open()
        await game.play(STEPS)
        await parties.return_host(game)
        await parties.night(game)
    errors = [one.get("exception", str(one)) for one in logged if one["log_level"] in ("warning", "error")]
    assert not errors, errors[0]  # a controller only logs a step that has failed
    assert not game.invariants.violations
