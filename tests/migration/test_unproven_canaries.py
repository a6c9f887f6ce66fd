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


@pytest.mark.parametrize("reason", ["inhibited", "reboot-not-allowed", "reboot-failed"])
async def test_a_canary_that_has_not_rebooted_is_replaced_after_a_resume(patching, reason):
    await patching.shop.database.query(
        "UPDATE commands SET state = 6, reason = $1, finished_at = compute_now() WHERE kind = 'node.reboot'", reason
    )
    await patching.work()
    assert await patching.state() == "halted"
    await patching.shop.ask("POST", f"{patching.path}/resume", {})
    await patching.work()
    assert len(await patching.sent()) == 1
