"""The step that finds thousands of patched hosts offline must end well within the timeout of a statement."""

import time

import pytest

from bettercompute.store import rollout_watch, rollouts
from tests.instances.migrating_hosts import hosts  # noqa: F401 - a fixture
from tests.instances.patching import Patching
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures

NODES, DOWN = 20_000, 5_000


@pytest.mark.parametrize(
    ("patched", "minutes_ago", "spared"),
    [(NODES, 60, DOWN), (DOWN, 1, 0)],
    ids=["an outage", "a bad patch"],
)
async def test_the_site_is_not_read_again_for_each_host(shop, hosts, patched, minutes_ago, spared):
    patching = Patching(shop, hosts)
    await shop.database.query("UPDATE node_sessions SET capabilities = capabilities || '{reboot}'")
    await patching.begin()
    rollout_id = patching.path.removeprefix("rollouts/")
    query = shop.database.query
    await query(
        "WITH added AS (INSERT INTO nodes (node_id, site, role, attestor, state)"
        " SELECT 'big' || i, 'large', 'node', 'test', CASE WHEN i > $2 THEN 'connected' ELSE 'disconnected' END"
        " FROM generate_series(1, $1::int) i RETURNING node_id, state)"
        " INSERT INTO node_sessions (node_id, boot_id, disconnected_at)"
        " SELECT node_id, node_id, CASE WHEN state <> 'connected' THEN compute_now() END FROM added",
        NODES,
        DOWN,
    )
    await query(
        "INSERT INTO workflows (workflow_id, type, subject, rollout_id, state, ended_at, data)"
        " SELECT gen_random_uuid()::text, 'drain', 'big' || i, $1, 'succeeded', compute_now(),"
        " jsonb_build_object('phase', 'returning', 'since_ms', to_ms(compute_now()) - $3::bigint)"
        " FROM generate_series(1, $2::int) i",
        rollout_id,
        patched,
        minutes_ago * 60_000,
    )
    await query("ANALYZE nodes, node_sessions, workflows")
    [rollout] = await rollouts.get(shop.database, rollout_ids=[rollout_id])
    began_s = time.monotonic()
    found = await rollout_watch.in_site_outage(shop.database, rollout, [f"big{i + 1}" for i in range(DOWN)])
    assert time.monotonic() - began_s < 10
    assert len(found) == spared
