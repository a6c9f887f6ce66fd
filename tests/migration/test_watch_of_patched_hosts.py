"""A draining rollout watches its patched hosts for as long as it is open. The test plays the hosts."""

import pytest

from bettercompute.daemon.instances.migration.handover import RELEASED
from bettercompute.protocol import messages
from bettercompute.protocol.capabilities import SCRIPT
from bettercompute.store import conditions
from tests.instances.migrating_hosts import hosts  # noqa: F401 - a fixture
from tests.instances.patching import Patching
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures
from tests.migration.played_reboots import has_run, reboot

# ruff: noqa: F811 - fixtures


@pytest.fixture
async def patching(shop, hosts):
    await shop.database.query("UPDATE node_sessions SET capabilities = capabilities || '{reboot}', boot_id = node_id")
    made = Patching(shop, hosts)
    await made.start_gateway()
    return made


async def patch_h1_and_move_the_guest_back(patching):
    """Stop just before the step that would send h2 its command."""
    await patching.begin(canary="1", soak_ms=600_000)
    await patching.finish_move("h1", "h2")
    await patching.end_command()
    await patching.work(after_s=1_000)
    await patching.hosts.sign("h2", RELEASED)
    for node_id in ("h1", "h2"):
        await patching.hosts.sign(node_id)
    await patching.shop.work()


async def disconnect(shop, node_id):
    await shop.database.query(
        "UPDATE nodes SET state = 'disconnected', state_changed_at = compute_now() WHERE node_id = $1", node_id
    )
    await shop.database.query("UPDATE node_sessions SET disconnected_at = compute_now() WHERE node_id = $1", node_id)


async def power_cut(shop, node_id):
    await reboot(shop, node_id, f"second of {node_id}")


async def break_driver(shop, node_id):
    fault = conditions.NewCondition(
        node_id=node_id, type="DriverUnhealthy", source="daemon", status="true", reason="", message=""
    )
    await conditions.set_all(shop.database, [fault])


@pytest.mark.parametrize("reason", ["unstable", "lost"])
async def test_a_host_that_crashes_after_its_soak_halts_the_rollout(shop, patching, reason):
    await patch_h1_and_move_the_guest_back(patching)
    await (reboot(shop, "h1", "second") if reason == "unstable" else disconnect(shop, "h1"))
    await patching.work(after_s=601)
    assert (await patching.node()).startswith(f"failed {reason}")
    assert (await patching.state(), await patching.sent(), await patching.enabled()) == ("halted", [], [])


@pytest.mark.parametrize("cause", ["node.reboot", "script.root", "agent on its machine"])
async def test_a_command_explains_one_reboot(shop, patching, cause):
    await patch_h1_and_move_the_guest_back(patching)
    if cause == "agent on its machine":
        await reboot(shop, "old", "second")
        await has_run(shop, "old", "node.reboot", minutes_ago=0)
    else:
        await has_run(shop, "h1", cause, minutes_ago=2)
    await reboot(shop, "h1", "second")
    await patching.work()
    assert ((await patching.node()).startswith("succeeded"), await patching.sent()) == (True, ["h2"])
    await reboot(shop, "h1", "third")
    await patching.work()
    assert (await patching.node()).startswith("failed unstable")


async def test_a_reboot_that_its_turn_has_missed_halts_the_rollout(shop, patching):
    await shop.database.query("UPDATE node_sessions SET capabilities = capabilities || $1::text[]", [SCRIPT])
    await patching.begin(["h2", "old"], kind="script.root", payload={"argv": ["patch"]}, pause_ms=3_600_000)
    await shop.database.query(
        "UPDATE commands SET state = 5, finished_at = compute_now(), sent_boot_id = 'h2' WHERE kind = 'script.root'"
    )
    for after_s in (0, 301):
        await patching.work(after_s=after_s)
    await patching.end_check()
    await reboot(shop, "h2", "second")
    await patching.work()
    assert (await patching.node("h2")).startswith("failed unstable: it rebooted after its turn; if the script")
    assert await patching.state() == "halted"


@pytest.mark.parametrize(("kind", "minutes_ago"), [("script.root", 10), ("daemon.upgrade", 0)])
async def test_an_old_or_harmless_command_explains_no_reboot(shop, patching, kind, minutes_ago):
    await patch_h1_and_move_the_guest_back(patching)
    await has_run(shop, "h1", kind, minutes_ago=minutes_ago)
    await reboot(shop, "h1", "second")
    await patching.work()
    assert (await patching.node()).startswith("failed unstable")


@pytest.mark.parametrize("harm", ["fault", "reboot"])
async def test_a_paused_rollout_disables_a_broken_host_and_halts_when_resumed(shop, patching, harm):
    await patching.begin(canary="1", soak_ms=600_000)
    await patching.finish_move("h1", "h2")
    await patching.end_command()
    await shop.ask("POST", f"{patching.path}/pause")
    await (break_driver(shop, "h1") if harm == "fault" else reboot(shop, "h1", "second"))
    await patching.work(after_s=3_600)
    assert (await patching.state(), await patching.enabled()) == ("paused", ["h2"])
    await shop.ask("POST", f"{patching.path}/resume", {})
    await patching.work()
    assert (await patching.state(), await patching.moves()) == ("halted", 0)


async def test_no_later_rollout_enables_an_excluded_host(shop, patching):
    await patching.begin(["h1"])
    await shop.ask("POST", f"{patching.path}/exclude", {"node_id": "h1"})
    await patching.finish_move("h1", "h2")
    await patching.begin(["h1"])
    await patching.end_command()
    assert (await patching.state(), await patching.enabled()) == ("succeeded", ["h2"])


async def test_a_retry_does_not_reopen_the_soak(shop, patching):
    await patch_h1_and_move_the_guest_back(patching)
    await patching.work()
    await patching.end_command(6)
    await break_driver(shop, "h1")
    await shop.ask("POST", f"{patching.path}/resume", {"retry_failed": True})
    await patching.work()
    assert ((await patching.node()).startswith("succeeded"), await patching.sent()) == (True, ["h2"])


@pytest.mark.parametrize("is_paused", [False, True])
async def test_a_draining_host_that_is_declared_lost_frees_its_slot(shop, patching, is_paused):
    await patching.begin()
    if is_paused:
        await shop.ask("POST", f"{patching.path}/pause")
    await disconnect(shop, "h1")
    await patching.work(after_s=3_600)
    await shop.ask("POST", "capacity/h1/lost", {"why": "burnt"})
    await patching.work()
    assert (await patching.node()).startswith("failed away")
    assert "h1" not in await patching.enabled()
    assert (await patching.node("h2")).startswith("waiting" if is_paused else "running")


@pytest.mark.parametrize("meanwhile", ["rebooted", "offline"])
async def test_a_reopened_rollout_blames_only_what_happens_from_then_on(shop, patching, meanwhile):
    await patch_h1_and_move_the_guest_back(patching)
    await patching.work()
    await patching.end_command(6)
    assert await patching.state() == "failed"
    await (reboot(shop, "h1", "by-ssh") if meanwhile == "rebooted" else disconnect(shop, "h1"))
    await shop.turn_to(shop.now_ms + 86_400_000)
    await shop.ask("POST", f"{patching.path}/resume", {"retry_failed": True})
    await patching.work()
    assert ((await patching.node()).startswith("succeeded"), await patching.enabled()) == (True, ["h1"])
    await reboot(shop, "h1", "crashed")
    await patching.work()
    assert (await patching.node()).startswith("failed unstable")


@pytest.mark.parametrize("was_down", ["everything", "the worker"])
async def test_an_outage_of_the_control_plane_fails_no_returning_host(shop, patching, was_down):
    await patching.begin()
    await patching.finish_move("h1", "h2")
    if was_down == "the worker":  # its last step finds that the host has yet to report
        await shop.database.query("UPDATE capacity SET reported_session_id = NULL WHERE node_id = 'h1'")
    await patching.end_command(passes_check=False)
    await shop.turn_to(shop.now_ms + 16 * 60_000)
    if was_down == "everything":
        await patching.start_gateway(minutes_ago=0)
    await patching.hosts.sign("h1")
    await patching.work()
    assert (await patching.node()).startswith("running")
    await patching.end_check()
    assert (await patching.node()).startswith("succeeded")


async def test_an_outage_of_the_control_plane_gives_a_draining_host_time_to_reconnect(shop, patching):
    await patching.begin(["h1"], not_after_ms=600_000)
    await disconnect(shop, "h1")
    await shop.turn_to(shop.now_ms + 3_600_000)
    await patching.start_gateway(minutes_ago=0)
    await patching.work()
    assert (await patching.node()).startswith("running")
    await patching.work(after_s=61)
    assert (await patching.node()).startswith("failed away")


@pytest.mark.parametrize(
    "go_down",
    [disconnect, power_cut],
    ids=["offline", "power cut"],
)
@pytest.mark.parametrize(
    ("others", "earlier_s", "enabled"),
    [(["h2", "old"], 0, ["h1", "h2"]), (["old"], 0, ["h2"]), (["h2", "old"], 600, ["h2"])],
    ids=["site", "one other node", "at another time"],
)
async def test_an_outage_of_the_site_halts_it_and_disables_no_host(shop, patching, go_down, others, earlier_s, enabled):
    await patching.begin(pause_ms=3_600_000)
    await patching.finish_move("h1", "h2")
    await patching.end_command()
    for node_id in others:
        await go_down(shop, node_id)
    await shop.turn_to(shop.now_ms + 1000 * (earlier_s + 1))
    await go_down(shop, "h1")
    await patching.work(after_s=660)
    assert (await patching.state(), await patching.enabled()) == ("halted", enabled)


@pytest.mark.parametrize("drain", [False, True])
@pytest.mark.parametrize(("reason", "sent_at_once"), [("timeout", []), ("inhibited", ["h2"])])
async def test_a_reboot_that_has_timed_out_keeps_its_slot(shop, patching, drain, reason, sent_at_once):
    await patching.stop_web()
    await patching.begin(drain=drain, max_concurrency="1", max_failures="1")
    await shop.database.query("UPDATE commands SET reason = $1 WHERE kind = 'node.reboot'", reason)
    await patching.end_command(6)
    assert await patching.sent() == sent_at_once
    await patching.work(after_s=301)
    assert await patching.sent() == ["h2"]


@pytest.mark.parametrize("drain", [False, True])
async def test_a_node_has_time_to_answer_after_an_outage_of_the_control_plane(shop, patching, drain):
    await patching.stop_web()
    await patching.begin(drain=drain, max_concurrency="1")
    await shop.database.query("UPDATE commands SET state = 4 WHERE kind = 'node.reboot'")
    await shop.turn_to(shop.now_ms + 3_600_000)
    await patching.start_gateway(minutes_ago=0)
    await patching.work()
    assert (await patching.node()).startswith("running")
    await patching.work(after_s=601)
    assert (await patching.node()).startswith("failed no-answer")


@pytest.mark.parametrize("go_down", [disconnect, power_cut])
@pytest.mark.parametrize(
    ("after_s", "apart_s", "enabled"),
    [(3_600, 0, ["h1", "h2"]), (60, 0, []), (3_600, 600, [])],
    ids=["outage", "soon after the change", "one after the other"],
)
async def test_an_outage_disables_no_site_that_is_patched_already(shop, patching, go_down, after_s, apart_s, enabled):
    await patching.stop_web()
    await disconnect(shop, "old")
    await shop.turn_to(shop.now_ms + 1_000)
    await patching.begin(["h1", "h2", "old"], max_concurrency="2")
    await patching.end_command()
    await patching.work(after_s=after_s)
    assert (await patching.state(), await patching.enabled()) == ("running", ["h1", "h2"])
    for node_id in ("h1", "h2"):
        await go_down(shop, node_id)
        await shop.turn_to(shop.now_ms + 1_000 * apart_s)
    await patching.work(after_s=660)
    assert (await patching.state(), await patching.enabled()) == ("halted", enabled)


async def halt_after_patching_h1(patching):
    await patching.stop_web()
    await patching.begin_script(["h1", "h2", "old"], watch_ms=60_000)
    await patching.end_script("h1", 5)
    await patching.work(after_s=300)
    await patching.end_check()
    await patching.end_script("h2", 6, "exit-code")
    await patching.work(after_s=3_600)
    assert (await patching.state(), await patching.node()) == ("halted", "succeeded : ")


async def run_script_on_h1(patching, *, state, reason=""):
    """Begin a rollout whose script announces a reboot in a minute. With the state 4, the script still runs."""
    await patching.begin_script(["h1"], watch_ms=1_800_000, timeout_ms=3_600_000)
    await patching.shop.database.query(
        "UPDATE commands SET sent_boot_id = 'h1', state = $1::int, reason = $2,"
        " result = CASE WHEN $1::int > 4 THEN $3::bytea END,"
        " dispatched_at = compute_now(), finished_at = CASE WHEN $1::int > 4 THEN compute_now() END"
        " WHERE node_id = 'h1' AND state = 1 AND kind = 'script.root'",
        state,
        reason,
        messages.ScriptResult(reboot_in_ms=60_000).SerializeToString(),
    )
    await patching.work()


@pytest.mark.parametrize(("state", "reason"), [(4, ""), (5, ""), (6, "exit-code")])
async def test_the_slow_reboot_of_a_later_rollout_fails_no_host(shop, hosts, patching, state, reason):
    await halt_after_patching_h1(patching)
    later = Patching(shop, hosts)
    await run_script_on_h1(later, state=state, reason=reason)
    await later.work(after_s=60)
    await disconnect(shop, "h1")
    await later.work(after_s=12 * 60)
    assert (await patching.node()).startswith("succeeded")
    for _ in range(2):
        await later.work(after_s=2 * 3_600)
    assert (await patching.node()).startswith("failed lost")


async def test_a_later_rollout_does_not_excuse_a_crash_before_its_command(shop, hosts, patching):
    await halt_after_patching_h1(patching)
    later = Patching(shop, hosts)
    await later.begin_script(["h1"], timeout_ms=3_600_000)
    await disconnect(shop, "h1")
    await later.work(after_s=601)
    assert (await patching.node()).startswith("failed lost")


async def test_a_pause_of_checks_fails_no_returning_host(shop, patching):
    await patching.stop_web()
    await patching.begin()
    await shop.ask("POST", "dispatch/pause", {"kind": "capacity.check", "reason": "they are slow"})
    await patching.end_command(passes_check=False)
    await patching.work(after_s=20 * 60)
    assert (await patching.state(), (await patching.node()).split()[0]) == ("running", "running")
