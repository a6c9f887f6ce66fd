"""The pause, the watch time and the exclusion of a node, from the command line to the database and back."""

import json


async def test_the_command_line_sets_pause_and_watch_and_excludes_a_node(bettercompute, four_nodes):
    begun = await bettercompute("run", "inventory.refresh", "--all", "--pause", "1m", "--watch", "2m", "--detach")
    assert begun.exit_code == 0, begun.output
    excluded = await bettercompute("rollouts", "exclude", begun.stdout.split()[0], "n4", "--json")
    rollout = json.loads(excluded.stdout)
    assert (rollout["pause_ms"], rollout["watch_ms"], rollout["max_concurrency"]) == (60_000, 120_000, 1)
    assert rollout["nodes"]["skipped"] == 1
