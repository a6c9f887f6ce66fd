"""What a draining rollout does about hosts that fail outside their command. The test plays the hosts."""

import pytest

from bettercompute.daemon.instances.migration.handover import RELEASED
from bettercompute.store import conditions
from tests.instances.migrating_hosts import hosts  # noqa: F401 - a fixture
from tests.instances.patching import Patching
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures


@pytest.fixture
async def patching(shop, hosts):
    await shop.database.query("UPDATE node_sessions SET capabilities = capabilities || '{reboot}'")
    made = Patching(shop, hosts)
    await made.start_gateway()
    return made


async def set_state(shop, node_id, state):
    await shop.database.query(
        "UPDATE nodes SET state = $2, state_changed_at = compute_now() WHERE node_id = $1", node_id, state
    )
    if state != "connected":
        await shop.database.query(
            "UPDATE node_sessions SET disconnected_at = compute_now() WHERE node_id = $1", node_id
        )


async def crash_h1_once_h2_is_empty(shop, hosts, patching):
    await patching.begin()
    await patching.finish_move("h1", "h2")
    await patching.end_command()
    await hosts.sign("h2", RELEASED)
    for node_id in ("h1", "h2"):
        await hosts.sign(node_id)
    await set_state(shop, "h1", "disconnected")
    await patching.work()


async def test_the_next_host_gets_no_command_while_a_patched_one_is_down(shop, hosts, patching):
    await crash_h1_once_h2_is_empty(shop, hosts, patching)
    assert (await patching.sent(), "has disconnected" in await patching.node("h2")) == ([], True)
    await set_state(shop, "h1", "connected")
    await patching.work()
    assert await patching.sent() == ["h2"]


async def test_a_patched_host_that_stays_down_is_disabled_and_halts_it(shop, hosts, patching):
    await crash_h1_once_h2_is_empty(shop, hosts, patching)
    await shop.turn_to(shop.now_ms + 601_000)
    await patching.work()
    assert (await patching.node()).startswith("failed lost")
    assert (await patching.state(), await patching.sent(), await patching.enabled()) == ("halted", [], [])


@pytest.mark.parametrize("reason", ["unstable", "unhealthy"])
async def test_a_canary_that_fails_its_soak_gets_no_guests(shop, patching, reason):
    await patching.begin(canary="1", soak_ms=600_000)
    await patching.finish_move("h1", "h2")
    await patching.end_command()
    if reason == "unhealthy":
        fault = conditions.NewCondition(
            node_id="h1", type="DriverUnhealthy", source="daemon", status="true", reason="", message=""
        )
        await conditions.set_all(shop.database, [fault])
    for boot_id in ("second", "third"):
        if reason == "unstable":
            await shop.database.query(
                "UPDATE node_sessions SET boot_id = $1, session_epoch = session_epoch + 1 WHERE node_id = 'h1'", boot_id
            )
        await patching.work(after_s=60)
    node = await patching.node()
    assert (node.startswith(f"failed {reason}"), "capacity enable h1" in node) == (True, True)
    assert await patching.enabled() == ["h2"]
    await shop.ask("POST", f"{patching.path}/resume", {"retry_failed": True})
    await patching.work()
    assert await patching.moves() == 0


@pytest.mark.parametrize("how", ["offline", "unreported"])
async def test_a_draining_host_has_time_to_reconnect_after_the_deadline(shop, patching, how):
    await patching.begin(["h1"], not_after_ms=600_000)
    await patching.work(after_s=601)
    if how == "offline":
        await set_state(shop, "h1", "disconnected")
    else:
        await shop.database.query("UPDATE capacity SET reported_session_id = NULL WHERE node_id = 'h1'")
    for after_s in (0, 50):
        await patching.work(after_s=after_s)
        assert (await patching.node()).startswith("running")
    await patching.work(after_s=11)
    assert (await patching.node()).startswith("failed away")


async def test_no_later_rollout_enables_a_canary_that_failed_its_soak(shop, hosts, patching):
    await patching.begin(canary="1", soak_ms=600_000)
    await patching.finish_move("h1", "h2")
    await patching.end_command()
    fault = conditions.NewCondition(
        node_id="h1", type="DriverUnhealthy", source="daemon", status="true", reason="", message=""
    )
    await conditions.set_all(shop.database, [fault])
    for _ in range(2):
        await patching.work(after_s=60)
    await shop.ask("POST", f"{patching.path}/cancel")
    later = Patching(shop, hosts)
    await later.begin(["h1"])
    await later.end_command()
    assert (await later.state(), await later.enabled()) == ("succeeded", ["h2"])
