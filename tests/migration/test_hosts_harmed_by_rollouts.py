"""What a draining rollout does about hosts that fail outside their command. The test plays the hosts."""

import pytest

from bettercompute.daemon.instances.migration.handover import RELEASED
from bettercompute.rollouts.pace import PAUSED_MAX_MS
from bettercompute.store import conditions, rollouts
from tests.instances.made_up_hosts import add_node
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


async def crash_h1_once_h2_is_empty(shop, hosts, patching):
    await patching.begin()
    await patching.finish_move("h1", "h2")
    await patching.end_command()
    await hosts.sign("h2", RELEASED)
    for node_id in ("h1", "h2"):
        await hosts.sign(node_id)
    await patching.set_state("h1", "disconnected")
    await patching.work()


async def test_the_next_host_gets_no_command_while_a_patched_one_is_down(shop, hosts, patching):
    await crash_h1_once_h2_is_empty(shop, hosts, patching)
    assert (await patching.sent(), "has disconnected" in await patching.node("h2")) == ([], True)
    await patching.set_state("h1", "connected")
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
        await patching.set_state("h1", "disconnected")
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


@pytest.mark.parametrize(("state", "reason"), [(6, "exit-code"), (6, "timeout"), (6, "interrupted"), (7, "")])
async def test_a_host_keeps_its_slot_while_its_failed_script_may_reboot_it(patching, state, reason):
    await patching.stop_web()
    await patching.begin_script(max_failures="1")
    await patching.end_script("h1", state, reason)
    await patching.work(after_s=299)
    assert ((await patching.node()).startswith("failed"), await patching.scripts()) == (True, [])
    await patching.work(after_s=2)
    assert await patching.scripts() == ["h2"]


@pytest.mark.parametrize(("reason", "fields"), [("rejected-kind-not-allowed", {}), ("exit-code", {"watch_ms": 0})])
async def test_no_reboot_is_awaited_of_a_script_that_never_began_or_is_not_watched(patching, reason, fields):
    await patching.stop_web()
    await patching.begin_script(max_failures="1", **fields)
    await patching.end_script("h1", 6, reason)
    assert await patching.scripts() == ["h2"]


async def test_a_retry_in_a_free_slot_waits_for_the_reboot_of_the_failed_script(shop, patching):
    await patching.stop_web()
    await patching.begin_script(max_concurrency="3")
    await patching.end_script("h1", 6, "exit-code")
    await shop.ask("POST", f"{patching.path}/resume", {"retry_failed": True, "max_concurrency": "3"})
    await patching.work(after_s=299)
    assert "may still reboot" in await patching.node()
    assert "h1" not in await patching.scripts()
    await patching.work(after_s=2)
    assert "h1" in await patching.scripts()


@pytest.mark.parametrize(
    ("drain", "retry", "returns"),
    [(True, False, False), (True, True, True), (False, False, True), (False, True, False)],
)
async def test_a_node_that_goes_down_after_its_failed_script_keeps_its_slot(shop, patching, drain, retry, returns):
    await patching.stop_web()
    await patching.begin_script(drain=drain, max_concurrency="1")
    await patching.end_script("h1", 6, "exit-code")
    assert await patching.state() == "halted"
    await patching.work(after_s=60)
    await patching.set_state("h1", "disconnected")
    await shop.ask("POST", f"{patching.path}/resume", {"retry_failed": retry})
    await patching.work(after_s=590)
    assert await patching.scripts() == []
    if returns:
        await patching.set_state("h1", "connected")
    await patching.work(after_s=0 if returns else 11)
    assert await patching.scripts() == ["h1" if drain and retry and returns else "h2"]
    assert retry or (await patching.node()).startswith("failed exit-code")


@pytest.mark.parametrize("how", ["paused", "halted"])
async def test_a_stopped_rollout_without_a_drain_watches_until_no_changed_node_can_fail(shop, patching, how):
    await add_node(shop.database, "h3")
    await patching.begin_script(["h1", "h2", "h3"], drain=False, max_concurrency="2")
    if how == "paused":
        await shop.ask("POST", f"{patching.path}/pause")
    await patching.end_script("h2", 5 if how == "paused" else 6)
    await patching.end_script("h1", 5)
    await patching.work(after_s=299)
    await patching.set_state("h1", "disconnected")
    await patching.work(after_s=601)
    assert (await patching.state(), (await patching.node()).startswith("failed lost")) == (how, True)
    await patching.work(after_s=2 * 3600)
    assert await rollouts.open_ids(shop.database, paused_max_ms=PAUSED_MAX_MS) == []
    await patching.set_state("h1", "connected")
    await shop.ask("POST", f"{patching.path}/resume", {})
    await patching.work()
    assert (await patching.state(), await patching.scripts()) == ("halted", [])
