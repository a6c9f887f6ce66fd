"""One step of a rollout over 20,000 nodes: take up the nodes that have ended, choose the next, sign their commands.

The production controller runs on a real PostgreSQL without fsync. Nodes are rows, and the bench ends their commands.
Steps are timed at the start of the rollout and half way, with every hundredth node away.
"""

from __future__ import annotations

import contextlib
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench.measure import Figures, options, percentile, report
from bettercompute.controllers.rollouts import RolloutController
from bettercompute.delivery.commands import CommandState
from bettercompute.pki.identity import DEFAULT_TRUST_DOMAIN
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.server.keys import worker_signing
from bettercompute.services import pki_setup, rollouts
from bettercompute.services.commands.targets import Targets
from bettercompute.services.context import ServiceContext
from bettercompute.services.installation import Installation, publish_trust
from bettercompute.services.keys import load_service_keys
from bettercompute.store.database import Database
from bettercompute.store.limits import SERVER_LIMITS
from bettercompute.system import system_world
from bettercompute.testing import postgres

NODES = """
INSERT INTO nodes (node_id, site, role, attestor, state)
SELECT 'n' || i, 'default', 'node', 'bench', CASE WHEN i % 100 = 0 THEN 'disconnected' ELSE 'connected' END
  FROM generate_series(1, $1) i
"""
SKIP_AHEAD = """
UPDATE workflows SET state = 'succeeded', tries = 1, ended_at = compute_now()
 WHERE state = 'waiting' AND subject IN (SELECT node_id FROM nodes WHERE state = 'connected' ORDER BY node_id LIMIT $1)
"""
ANSWER = "UPDATE commands SET state = $1, finished_at = compute_now() WHERE finished_at IS NULL RETURNING id"


@dataclass(frozen=True, slots=True)
class Sizes:
    """The rollout, and how many of its steps are timed at each of the two points."""

    nodes: int
    at_once: int
    steps: int


FULL = Sizes(nodes=20_000, at_once=10, steps=100)
QUICK = Sizes(nodes=200, at_once=10, steps=3)


async def steps_ms(context: ServiceContext, sizes: Sizes) -> list[float]:
    """Return how long each of the next steps takes."""
    controller, took = RolloutController(context), []
    for _ in range(sizes.steps):
        began = time.perf_counter()
        await controller.reconcile()
        took.append((time.perf_counter() - began) * 1000)
        asked = await context.database.query(ANSWER, CommandState.SUCCEEDED)
        if len(asked) != sizes.at_once:
            raise SystemExit(f"a step asked {len(asked)} nodes, not {sizes.at_once}")
    return took


async def figures(context: ServiceContext, sizes: Sizes) -> Figures:
    """Return what one rollout over a new fleet amounts to."""
    database = context.database
    await database.query(NODES, sizes.nodes)
    await database.query("INSERT INTO node_sessions (node_id) SELECT node_id FROM nodes")
    # A fleet is older than its rollout, whose own rows the planner has not seen at first.
    await database.query("ANALYZE nodes, node_sessions")
    request = rollouts.RolloutRequest(
        kind="inventory.refresh", targets=Targets(node_ids=None), asked_by="bench", max_concurrency=str(sizes.at_once)
    )
    began = time.perf_counter()
    await rollouts.begin(context, request)
    begin_ms = (time.perf_counter() - began) * 1000
    first = await steps_ms(context, sizes)
    await database.query(SKIP_AHEAD, sizes.nodes // 2)
    await database.query("ANALYZE")
    half_way = await steps_ms(context, sizes)
    return {
        "step_ms": percentile(first, 0.5),
        "half_way_step_ms": percentile(half_way, 0.5),
        "step_p99_ms": percentile(first + half_way, 0.99),
        "begin_ms": begin_ms,
    }


async def run(dsn: str, sizes: Sizes) -> Figures:
    """Measure once on an empty database, connected as a worker is."""
    world = system_world()
    async with contextlib.AsyncExitStack() as stack:
        database = await Database.open(dsn, dice=world.dice, application_name="bench", limits=SERVER_LIMITS)
        stack.push_async_callback(database.close)
        keys = KeyFolder(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bc-rollouts-"))) / "pki")
        pki_setup.initialise(keys, world=world)
        installation = Installation(trust_domain=DEFAULT_TRUST_DOMAIN, gateway_urls=(), command_signing=True)
        await publish_trust(database, keys=load_service_keys(keys), installation=installation, world=world)
        signing = worker_signing(keys, world=world)
        context = ServiceContext(database=database, world=world, trust_domain=DEFAULT_TRUST_DOMAIN, signing=signing)
        return await figures(context, sizes)


def measure(sizes: Sizes, *, repeats: int, server: postgres.TestServer) -> None:
    """Measure the row."""
    runs = []
    for _ in range(repeats):
        dsn = server.create_database()
        runs.append(uvloop.run(run(dsn, sizes)))
        server.drop_database(dsn)
    report("rollout_step", runs, nodes=sizes.nodes, at_once=sizes.at_once)


def main() -> None:
    """Print the row."""
    wanted = options(__doc__).parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="bc-rollouts-") as fallback,
        postgres.scratch(Path(fallback)) as data_dir,
        postgres.serve(data_dir) as server,
    ):
        measure(QUICK if wanted.quick else FULL, repeats=wanted.repeats or (1 if wanted.quick else 3), server=server)


if __name__ == "__main__":
    main()
