"""The limits of a rollout, from the command line to the database and back."""

import json

from bettercompute.delivery.limits import BATCH_NODES_MAX
from bettercompute.store import rollouts

REFRESH = {"kind": "inventory.refresh", "all": True}


async def test_the_command_line_sets_pause_and_watch_and_excludes_a_node(bettercompute, four_nodes):
    begun = await bettercompute("run", "inventory.refresh", "--all", "--pause", "1m", "--watch", "2m", "--detach")
    assert begun.exit_code == 0, begun.output
    excluded = await bettercompute("rollouts", "exclude", begun.stdout.split()[0], "n4", "--json")
    rollout = json.loads(excluded.stdout)
    assert (rollout["pause_ms"], rollout["watch_ms"], rollout["max_concurrency"]) == (60_000, 120_000, 1)
    assert rollout["nodes"]["skipped"] == 1


async def test_a_rollout_takes_more_nodes_than_a_run(clients, database):
    total, api = BATCH_NODES_MAX + 1, clients["operator"]
    await database.query(
        "INSERT INTO nodes (node_id, site, role, attestor) "
        "SELECT 'n' || i, 'default', 'node', 'test' FROM generate_series(1, $1) i",
        total,
    )
    assert "make it a rollout with --max-concurrency" in (await api.post("/v1/commands", json=REFRESH)).text
    assert "more than 7 nodes" in (await api.post("/v1/rollouts", json=REFRESH | {"max_nodes": 7})).text
    path = "/v1/rollouts/" + (await api.post("/v1/rollouts", json=REFRESH)).json()["rollout_id"]
    counts = (await api.post(f"{path}/cancel")).json()["nodes"]
    assert (counts["total"], counts["cancelled"], counts["waiting"]) == (total, total, 0)
    [last] = (await api.get(f"{path}/nodes", params={"after": "n9998"})).json()["items"]
    assert (last["state"], last["message"]) == ("cancelled", "cancelled by a-operator")


async def test_show_prints_why_a_step_keeps_failing(bettercompute, clients, database, four_nodes):
    rollout_id = (await clients["operator"].post("/v1/rollouts", json=REFRESH)).json()["rollout_id"]
    await rollouts.set_step_error(database, rollout_id=rollout_id, step_error="no key")
    assert "its next step keeps failing: no key" in (await bettercompute("rollouts", "show", rollout_id)).stdout
