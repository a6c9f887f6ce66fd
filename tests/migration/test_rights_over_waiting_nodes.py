"""A node that waits for its turn in a rollout gives nobody more than their token allows. The test plays the hosts."""

import asyncio
from functools import partial

import pytest

from bettercompute.errors import Refused
from bettercompute.protocol.capabilities import SCRIPT
from bettercompute.services import identities
from tests.instances.made_up_hosts import add_node
from tests.instances.migrating_hosts import hosts  # noqa: F401 - a fixture
from tests.instances.patching import Patching
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures

TELEMETRY = {"otlp_endpoint": "https://collector.test"}
WITH_SECRET = {
    "script": {
        "kind": "script.root",
        "payload": {"argv": ["patch"], "variables": [{"name": "KEY", "value_ref": "secret://key"}]},
    },
    "setting": {"sections": {"host": {"telemetry": TELEMETRY | {"headers_ref": "secret://key"}}}},
}


@pytest.fixture
async def patching(shop, hosts):
    """The node n1 is offline, and is no host."""
    await add_node(shop.database, "n1")
    await shop.database.query("UPDATE node_sessions SET capabilities = capabilities || '{reboot}'")
    await shop.ask("PUT", "secrets/key", {"value": "bWFkZS11cA=="})
    made = Patching(shop, hosts)
    await made.set_state("n1", "disconnected")
    return made


async def replace_n1(shop):
    await shop.database.retrying(partial(identities.check_replacement, node_id="n1", granted_by="token/no-login"))


@pytest.mark.parametrize("change", WITH_SECRET)
async def test_no_other_machine_takes_the_place_of_a_node_that_awaits_a_secret(shop, patching, change):
    rollout = await shop.ask("POST", "rollouts", {"nodes": ["n1"], **WITH_SECRET[change]})
    with pytest.raises(Refused, match="gets a secret through a rollout"):
        await replace_n1(shop)
    await shop.ask("POST", f"rollouts/{rollout['rollout_id']}/cancel")
    await replace_n1(shop)


async def fail_script_on_n1(shop, patching):
    await patching.start_gateway()
    rollout = await shop.ask("POST", "rollouts", {"nodes": ["n1"], "not_after_ms": 60_000, **WITH_SECRET["script"]})
    patching.path = f"rollouts/{rollout['rollout_id']}"
    await patching.work(after_s=600)
    assert await patching.state() == "failed"


async def test_nor_that_of_a_node_whose_failed_turn_can_be_retried(shop, patching):
    await fail_script_on_n1(shop, patching)
    with pytest.raises(Refused, match="gets a secret through a rollout"):
        await replace_n1(shop)


@pytest.mark.parametrize("change", ["rollouts SET held = true", "workflows SET reason = 'lost'"])
async def test_a_failed_turn_that_no_retry_repeats_protects_no_node_id(shop, patching, change):
    await fail_script_on_n1(shop, patching)
    await shop.database.query(f"UPDATE {change} WHERE rollout_id IS NOT NULL")
    await replace_n1(shop)


async def test_a_node_is_forgotten_while_a_step_gives_up_on_it(shop, patching):
    """A step locks the turn and then its command, and the removal does so in the other order."""
    await fail_script_on_n1(shop, patching)
    await shop.ask("POST", "commands", {"kind": "node.reboot", "nodes": ["n1"]})
    is_waiting = "SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))"
    async with shop.database.transaction() as step:
        await step.query("SELECT FROM workflows WHERE subject = 'n1' FOR NO KEY UPDATE")
        removal = asyncio.create_task(shop.ask("DELETE", "nodes/n1"))
        while not removal.done() and not await step.query(is_waiting):  # noqa: ASYNC110 - polls the database
            await asyncio.sleep(0.01)
        await step.query("SELECT FROM commands WHERE node_id = 'n1' FOR NO KEY UPDATE")
    await removal
    assert not await shop.database.query("SELECT FROM nodes WHERE node_id = 'n1'")


@pytest.mark.parametrize(("is_forgotten", "scripts"), [(False, ["n1"]), (True, [])])
async def test_a_retry_does_not_reach_the_next_machine_with_a_forgotten_id(shop, patching, is_forgotten, scripts):
    await fail_script_on_n1(shop, patching)
    if is_forgotten:
        await shop.ask("DELETE", "nodes/n1")
        await add_node(shop.database, "n1")
    await shop.database.query("UPDATE node_sessions SET capabilities = capabilities || $1::text[]", [SCRIPT])
    await patching.set_state("n1", "connected")
    await shop.ask("POST", f"{patching.path}/resume", {"retry_failed": True})
    await patching.work()
    assert await patching.scripts() == scripts


@pytest.mark.parametrize("change", [{"kind": "node.reboot"}, {"sections": {"host": {"telemetry": TELEMETRY}}}])
async def test_a_rollout_without_a_secret_protects_no_node_id(shop, patching, change):
    await shop.ask("POST", "rollouts", {"nodes": ["n1"], **change})
    await replace_n1(shop)


@pytest.mark.parametrize(("drain", "resumed_by"), [(False, "team-a"), (True, "team-a"), (False, "admin")])
async def test_a_node_that_has_gone_to_another_team_is_skipped(shop, patching, drain, resumed_by):
    for node_id in ("h1", "h2"):
        await shop.ask("PATCH", f"nodes/{node_id}/labels", {"set": {"team": "a"}})
    await shop.add_token("team-a", labels={"team": "a"}, login="root")
    await patching.begin(who="team-a", drain=drain, window="22:00-23:00")
    await shop.ask("POST", f"{patching.path}/resume", {"max_concurrency": "1"}, who=resumed_by)
    await shop.ask("PATCH", "nodes/h1/labels", {"set": {"team": "b"}})
    await patching.work(after_s=22 * 3600)
    assert (await patching.node()).startswith("skipped out-of-scope")
    assert (await patching.sent(), await patching.moves()) == (["h2"], 0)
