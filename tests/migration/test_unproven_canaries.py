"""A canary that has not shown the change to be safe lets no other node start. The test plays the hosts."""

import pytest

from tests.instances.made_up_hosts import add_node
from tests.instances.migrating_hosts import hosts  # noqa: F401 - a fixture
from tests.instances.patching import Patching
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures


@pytest.fixture
async def patching(shop, hosts):
    await add_node(shop.database, "h3")
    await shop.database.query("UPDATE node_sessions SET capabilities = capabilities || '{reboot}', boot_id = node_id")
    made = Patching(shop, hosts)
    await made.start_gateway()
    await made.begin(["h1", "h2", "h3"], drain=False, canary="1", soak_ms=600_000, max_concurrency="100%")
    return made


async def change_gateway(patching, gateway_id, *, offline_s):
    await patching.shop.database.query("UPDATE node_sessions SET gateway_id = NULL WHERE node_id = 'h1'")
    await patching.set_state("h1", "disconnected")
    await patching.work(after_s=offline_s)
    await patching.shop.database.query(
        "UPDATE node_sessions SET session_epoch = session_epoch + 1, connected_at = compute_now(),"
        " last_seen = compute_now(), disconnected_at = NULL, gateway_id = $1 WHERE node_id = 'h1'",
        gateway_id,
    )
    await patching.set_state("h1", "connected")
    await patching.work()


@pytest.mark.parametrize(("offline_s", "started"), [(30, ["h2", "h3"]), (300, [])])
async def test_another_gateway_excuses_only_a_short_absence(patching, offline_s, started):
    await patching.end_command()
    await patching.work(after_s=60)
    await change_gateway(patching, "other", offline_s=offline_s)
    await patching.work(after_s=550 - offline_s)
    assert sorted(await patching.sent()) == started


async def test_a_long_absence_counts_once(patching):
    await patching.end_command()
    await patching.work(after_s=60)
    await change_gateway(patching, "other", offline_s=300)
    await change_gateway(patching, "gw", offline_s=30)
    await patching.work(after_s=600)
    assert sorted(await patching.sent()) == ["h2", "h3"]


async def fail_commands(patching, reason):
    await patching.shop.database.query(
        "UPDATE commands SET state = 6, reason = $1, finished_at = compute_now() WHERE state = 1", reason
    )
    await patching.work()


async def resume(patching, **options):
    assert await patching.state() == "halted"
    await patching.shop.ask("POST", f"{patching.path}/resume", options)
    await patching.work()


@pytest.mark.parametrize("reason", ["inhibited", "reboot-not-allowed", "reboot-failed", "interrupted", "no-answer"])
async def test_a_failed_canary_is_replaced_after_a_resume(patching, reason):
    await fail_commands(patching, reason)
    await resume(patching)
    assert await patching.sent() == ["h2"]
    await patching.end_command()
    assert await patching.sent() == []
    await patching.work(after_s=601)
    assert await patching.sent() == ["h3"]


async def test_a_canary_that_died_after_its_change_is_replaced_after_a_resume(patching):
    await patching.end_command()
    await patching.set_state("h1", "disconnected")
    await patching.work(after_s=601)
    await resume(patching)
    assert await patching.sent() == ["h2"]


async def begin_again_with_a_selector(shop, patching):
    await shop.ask("POST", f"{patching.path}/cancel", {})
    await fail_commands(patching, "cancelled")
    await add_node(shop.database, "h0", labels={"ring": "0"})
    await shop.database.query("UPDATE node_sessions SET capabilities = '{reboot}' WHERE node_id = 'h0'")
    await patching.begin(["h0", "h2", "h3"], drain=False, canary="ring=0", soak_ms=600_000, max_concurrency="100%")


async def test_a_resume_goes_on_without_the_failed_canary_of_a_selector(shop, patching):
    await begin_again_with_a_selector(shop, patching)
    await fail_commands(patching, "interrupted")
    await resume(patching)
    assert sorted(await patching.sent()) == ["h2", "h3"]


@pytest.mark.parametrize("how", ["cancelled", "excluded"])
async def test_a_retry_that_leaves_out_the_canary_of_a_selector_halts_again(shop, patching, how):
    await begin_again_with_a_selector(shop, patching)
    await fail_commands(patching, "cancelled" if how == "cancelled" else "interrupted")
    if how == "excluded":
        await shop.ask("POST", f"{patching.path}/exclude", {"node_id": "h0"})
    await resume(patching, retry_failed=True)
    assert ((await shop.ask("GET", patching.path))["reason"], await patching.sent()) == ("no-canary", [])
    await resume(patching)
    assert sorted(await patching.sent()) == ["h2", "h3"]


async def test_a_retry_replaces_a_canary_whose_command_was_cancelled(patching):
    await fail_commands(patching, "cancelled")
    await resume(patching, retry_failed=True)
    assert await patching.sent() == ["h2"]


@pytest.mark.parametrize("how", ["excluded", "forgotten"])
async def test_a_canary_that_is_taken_out_during_its_soak_proves_nothing(shop, patching, how):
    await begin_again_with_a_selector(shop, patching)
    await patching.end_command()
    await patching.set_state("h0", "disconnected")
    if how == "excluded":
        await shop.ask("POST", f"{patching.path}/exclude", {"node_id": "h0"})
    else:
        await shop.ask("DELETE", "nodes/h0")
    await patching.work(after_s=601)
    assert ((await shop.ask("GET", patching.path))["reason"], await patching.sent()) == ("no-canary", [])


async def test_an_excluded_canary_is_replaced(shop, patching):
    await patching.end_command()
    await shop.ask("POST", f"{patching.path}/exclude", {"node_id": "h1"})
    await patching.work(after_s=601)
    assert await patching.sent() == ["h2"]


async def restart_control_plane(patching, *, after_s):
    """The canary's session has ended, but after an outage the control plane stores that only minutes later."""
    await patching.end_command()
    await patching.shop.database.query("UPDATE node_sessions SET last_seen = compute_now()")
    patching.silent = ["h1"]
    await patching.shop.turn_to(patching.shop.now_ms + 1000 * after_s)
    await patching.start_gateway(minutes_ago=0)


async def test_a_canary_that_died_in_an_outage_of_the_control_plane_does_not_pass(patching):
    await restart_control_plane(patching, after_s=3_600)
    await patching.work(after_s=300)
    assert (await patching.state(), await patching.sent()) == ("running", [])
    await patching.set_state("h1", "disconnected")
    await patching.work(after_s=301)
    assert (await patching.state(), await patching.sent()) == ("halted", [])


@pytest.mark.parametrize("state", ["connected", "disconnected"])
async def test_a_healthy_canary_has_time_to_reconnect_after_such_an_outage(patching, state):
    await restart_control_plane(patching, after_s=3_600)
    await patching.set_state("h1", state)
    await patching.work(after_s=5)
    assert (await patching.state(), await patching.sent()) == ("running", [])
    await change_gateway(patching, "other", offline_s=5)
    assert sorted(await patching.sent()) == ["h2", "h3"]
