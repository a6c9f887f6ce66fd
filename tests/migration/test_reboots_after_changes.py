"""Rollouts notice crashes, and wait for the reboots that scripts schedule. The test plays the hosts."""

import re

import pytest

from bettercompute.capacity import placement
from bettercompute.protocol import messages
from bettercompute.services.storage import failover
from bettercompute.store import capacity, fences, instances
from bettercompute.store.statements import statements
from bettercompute.vms import lacks
from tests.instances import played_pool
from tests.instances.made_up_hosts import add_node
from tests.instances.migrating_hosts import hosts, linked_room  # noqa: F401 - `hosts` is a fixture
from tests.instances.patching import Patching
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures
from tests.migration.played_reboots import has_run, reboot, report

# ruff: noqa: F811 - fixtures

FLEET = ["h1", "h2", "h3"]


@pytest.fixture
async def patching(shop, hosts):
    await add_node(shop.database, "h3")
    await shop.database.query("UPDATE node_sessions SET capabilities = capabilities || '{reboot}', boot_id = node_id")
    made = Patching(shop, hosts)
    await made.start_gateway()
    return made


async def end_script(patching, node_id, *, reboot_in_s=None, exit_code=0):
    await patching.shop.database.query(
        "UPDATE commands SET sent_boot_id = node_id, state = $2, reason = $3, result = $4, finished_at = compute_now()"
        " WHERE node_id = $1 AND state = 1",
        node_id,
        *((6, "exit-code") if exit_code else (5, "")),
        messages.ScriptResult(exit_code=exit_code, reboot_in_ms=reboot_in_s and 1000 * reboot_in_s).SerializeToString(),
    )
    await patching.work()


async def add_ceph(shop, *servers):
    await played_pool.add(shop, ["h1", "h2"])
    await report(shop, servers=servers)


@pytest.mark.parametrize(
    ("fields", "after_s", "state"),
    [
        ({}, 299, "halted"),
        ({}, 301, "running"),
        ({"watch_ms": 3_600_000}, 3_000, "halted"),
        ({"watch_ms": 0}, 1, "running"),
    ],
)
async def test_a_node_that_crashes_within_the_watch_time_halts_the_rollout(shop, patching, fields, after_s, state):
    await patching.begin(FLEET, drain=False, **fields)
    await patching.end_command()
    await patching.work(after_s=after_s)
    await reboot(shop, "h1", "crashed")
    await patching.end_command()
    assert (await patching.state(), await patching.sent()) == (state, ["h3"] if state == "running" else [])
    assert (await patching.node()).startswith("failed unstable" if state == "halted" else "succeeded")
    assert await patching.enabled() == ["h1", "h2"]


async def test_a_crash_counts_although_the_node_was_slow_to_return_to_a_paused_rollout(shop, patching):
    await patching.begin(FLEET, drain=False)
    await shop.ask("POST", f"{patching.path}/pause")
    await patching.end_command()
    await shop.database.query("UPDATE node_sessions SET last_seen = compute_now() - interval '20 seconds'")
    patching.silent = ["h1"]
    await patching.work(after_s=540)
    await shop.database.query("UPDATE node_sessions SET boot_id = 'crashed' WHERE node_id = 'h1'")
    await shop.ask("POST", f"{patching.path}/resume", {})
    await patching.work()
    assert (await patching.state(), await patching.sent()) == ("halted", [])


@pytest.mark.parametrize("cause", ["another command", "its customer"])
async def test_a_reboot_with_another_cause_fails_no_node(shop, patching, cause):
    await patching.begin(FLEET, drain=False)
    await patching.end_command()
    if cause == "its customer":
        await shop.database.query("UPDATE nodes SET tenant_controlled = true WHERE node_id = 'h1'")
    else:
        await has_run(shop, "h1", "node.reboot", minutes_ago=0)
    await reboot(shop, "h1", "second")
    await patching.work()
    assert (await patching.node()).startswith("succeeded")


@pytest.mark.parametrize("reboot_in_s", [None, 60])
async def test_a_script_explains_one_reboot(shop, patching, reboot_in_s):
    await patching.begin_script(FLEET, drain=False)
    await end_script(patching, "h1", reboot_in_s=reboot_in_s)
    for boot_id, outcome in (("second", "succeeded"), ("third", "failed unstable")):
        await patching.work(after_s=60)
        await reboot(shop, "h1", boot_id)
        await patching.work()
        assert (await patching.node()).startswith(outcome)


async def test_the_search_for_reboots_does_not_read_every_changed_node(shop, patching):
    await patching.begin(FLEET, drain=False)
    rollout_id = patching.path.removeprefix("rollouts/")
    await shop.database.query(
        "INSERT INTO workflows (workflow_id, type, subject, state, rollout_id)"
        " SELECT 'w' || i, 'command', 'n' || i, CASE WHEN i % 2 = 0 THEN 'succeeded' ELSE 'waiting' END, $1"
        " FROM generate_series(1, 4000) i",
        rollout_id,
    )
    await shop.database.query(
        "UPDATE workflows SET data = '{\"reboot_due_ms\": 9000000000000}' WHERE state = 'running'"
    )
    await reboot(shop, "h2", "second")
    await shop.database.query("ANALYZE workflows")
    arguments = {
        "rebooted": {"since_ms": 0, "watch_ms": 1, "delay_ms": 1, "rebooting_kinds": []},
        "may_reboot": {"now_ms": 0, "tries_min": 1, "except_ids": []},
        "finished_waits": {"overdue_ms": 0, "are_slots_needed": True},
    }
    for name, values in arguments.items():
        query = statements()[f"rollout_watch.{name}"]
        bound = query.bind(values | {"rollout_id": rollout_id})
        plan = [row[0] for row in await shop.database.query(f"EXPLAIN (ANALYZE, COSTS OFF) {query.sql}", *bound)]
        counts = [int(count) for line in plan for count in re.findall(r"(?:rows=|Filter: )(\d+)", line)]
        assert max(counts) < 20, "\n".join(plan)


@pytest.mark.parametrize("reboot_in_s", [0, 60, 3_600])
async def test_the_next_node_waits_until_the_last_is_back_from_its_scripts_reboot(shop, patching, reboot_in_s):
    await patching.begin_script(FLEET, drain=False)
    await end_script(patching, "h1", reboot_in_s=reboot_in_s)
    await patching.work(after_s=reboot_in_s)
    assert (await patching.node()).startswith("running : its script has scheduled a reboot for ")
    await patching.set_state("h1", "disconnected")
    await patching.work(after_s=1_200)
    assert await patching.scripts() == []
    await reboot(shop, "h1", "second")
    await patching.set_state("h1", "connected")
    await patching.work()
    assert (await patching.node(), await patching.scripts()) == ("succeeded : ", ["h2"])


@pytest.mark.parametrize(("fields", "reboot_in_s"), [({}, None), ({"watch_ms": 0}, 60), ({}, 3_601)])
async def test_nothing_waits_for_a_script_that_does_not_reboot_soon_or_is_not_watched(
    shop, patching, fields, reboot_in_s
):
    await add_ceph(shop, "192.0.2.1", "192.0.2.2")
    await patching.begin_script(FLEET, drain=False, **fields)
    await end_script(patching, "h1", reboot_in_s=reboot_in_s)
    assert await patching.scripts() == ["h2"]


@pytest.mark.parametrize("fields", [{"drain": True}, {"drain": False, "watch_ms": 7_200_000}])
async def test_a_distant_reboot_is_awaited_with_a_drain_or_a_long_watch_time(patching, fields):
    await patching.stop_web()
    await patching.begin_script(FLEET, **fields)
    await end_script(patching, "h1", reboot_in_s=7_200)
    await patching.work(after_s=7_000)
    assert (await patching.end_check(), await patching.scripts()) == (0, [])


@pytest.mark.parametrize("state", ["succeeded", "cancelled"])
async def test_no_reboot_is_awaited_if_no_node_needs_the_slot(shop, patching, state):
    await patching.begin_script(["h1"] if state == "succeeded" else FLEET, drain=False)
    await end_script(patching, "h1", reboot_in_s=3_600)
    if state == "cancelled":
        await shop.ask("POST", f"{patching.path}/cancel")
        await patching.work()
    assert (await patching.state(), await patching.node()) == (state, "succeeded : ")


@pytest.mark.parametrize(("is_offline", "outcome"), [(True, "failed lost"), (False, "succeeded")])
async def test_the_wait_for_a_reboot_has_an_end(patching, is_offline, outcome):
    await patching.begin_script(FLEET, drain=False)
    await end_script(patching, "h1", reboot_in_s=60)
    if is_offline:
        await patching.set_state("h1", "disconnected")
    await patching.work(after_s=31 * 60)
    assert ((await patching.node()).startswith(outcome), await patching.scripts()) == (
        True,
        [] if is_offline else ["h2"],
    )


@pytest.mark.parametrize("drain", [False, True])
@pytest.mark.parametrize("retries", [False, True])
async def test_a_failed_script_fails_at_once_and_keeps_its_slot_for_its_reboot(shop, patching, drain, retries):
    await patching.stop_web()
    await patching.begin_script(FLEET, drain=drain)
    await end_script(patching, "h1", reboot_in_s=1_800, exit_code=1)
    assert await patching.state() == "halted"
    await shop.ask("POST", f"{patching.path}/resume", {"retry_failed": retries})
    await patching.work(after_s=2_099)
    assert await patching.scripts() == []
    await patching.work(after_s=2)
    assert len(await patching.scripts()) == 1


async def test_ceph_servers_wait_for_ceph_once_the_script_has_rebooted_a_node(shop, hosts, patching):
    await add_ceph(shop, "192.0.2.1", "192.0.2.2")
    await patching.begin_script(drain=False)
    await end_script(patching, "h1", reboot_in_s=60)
    other = Patching(shop, hosts)
    await other.begin(["h2"], drain=False)
    assert "another of its Ceph servers is rebooting" in await other.node("h2")
    await shop.ask("POST", f"{other.path}/cancel")
    await reboot(shop, "h1", "second")
    await patching.work()
    assert "has just rebooted" in await patching.node("h2")
    await patching.work(after_s=61)
    for degradation, scripts in (("osd.7 is down", []), ("", ["h2"])):
        await report(shop, degradation)
        await patching.work()
        assert await patching.scripts() == scripts


async def test_a_server_whose_script_began_before_the_first_reboot_holds_the_next(shop, patching):
    await add_ceph(shop, "192.0.2.1", "192.0.2.2")
    await add_node(shop.database, "a")
    await shop.database.query("UPDATE node_sessions SET boot_id = node_id WHERE node_id = 'a'")
    await patching.begin_script(["a", "h1", "h2"], drain=False, max_concurrency="2")
    await end_script(patching, "a", reboot_in_s=0)
    await reboot(shop, "a", "second")
    await patching.work()
    assert await patching.node("h2") == "waiting ceph: pool fast: another of its Ceph servers is rebooting"


async def test_a_scripts_first_ceph_server_waits_for_ceph_and_other_nodes_do_not(shop, patching):
    await add_ceph(shop, "192.0.2.1", "192.0.2.2")
    await report(shop, "osd.7 is down")
    await patching.begin_script(FLEET, drain=False, max_concurrency="1")
    assert await patching.scripts() == ["h3"]
    await end_script(patching, "h3")
    assert await patching.node() == "waiting ceph: pool fast: osd.7 is down"
    await shop.ask("POST", f"{patching.path}/resume", {"ignore_ceph": True})
    await patching.work()
    assert await patching.scripts() == ["h1"]


@pytest.mark.parametrize("exit_code", [0, 1])
async def test_ceph_servers_run_a_script_in_turn_and_without_a_delay_unless_it_reboots(shop, patching, exit_code):
    await add_ceph(shop, "192.0.2.1", "192.0.2.2")
    await patching.begin_script(FLEET, drain=False, max_concurrency="3", max_failures="1")
    assert sorted(await patching.scripts()) == ["h1", "h3"]
    assert await patching.node("h2") == "waiting ceph: pool fast: another of its Ceph servers runs a script"
    await end_script(patching, "h1", exit_code=exit_code)
    assert sorted(await patching.scripts()) == ["h2", "h3"]


async def test_a_script_does_not_wait_for_a_pool_whose_servers_are_unknown(shop, patching):
    await played_pool.add(shop, ["h1", "h2"])
    await shop.database.query("UPDATE pools SET server_addresses = NULL")
    await patching.begin_script(drain=False, max_concurrency="2")
    assert sorted(await patching.scripts()) == ["h1", "h2"]


async def report_shutdown(shop, *, is_scheduled=True):
    """Let the empty host h2 report whether a shutdown is scheduled."""
    room = linked_room("h2")
    if is_scheduled:
        room.lacks.add(reason=lacks.SHUTTING_DOWN, closes=lacks.MIGRATIONS)
    await shop.signs("h2", at_ms=shop.now_ms, room=room, knows_assignments=True)


async def is_h2_closed(shop):
    order = {"name": "new", "image": "demo", "plan": "small", "owner": "acme", "node_id": "h2"}
    answer = await shop.send("POST", "instances", order)
    assert answer.is_success or "rebooting" in answer.text, answer.text
    return not answer.is_success


@pytest.mark.parametrize("case", ["distant", "failed", "cancelled", "unwatched", "on an agent"])
@pytest.mark.parametrize("end", ["reboot", "shutdown -c"])
async def test_a_host_that_was_chosen_for_being_empty_stays_empty_until_its_reboot(shop, patching, case, end):
    node_id = "agent" if case == "on an agent" else "h2"
    await add_node(shop.database, "agent", role="storage", claimed=())
    await shop.database.query("UPDATE node_sessions SET boot_id = $1 WHERE node_id IN ($1, 'h2')", node_id)
    await patching.begin_script([node_id], drain=False, skip_occupied=True, watch_ms=0 if case == "unwatched" else None)
    if case == "cancelled":
        await shop.ask("POST", f"{patching.path}/cancel")
    reboot_in_s = 36_000 if case in {"distant", "on an agent"} else 1_800
    await end_script(patching, node_id, reboot_in_s=reboot_in_s, exit_code=int(case == "failed"))
    assert await is_h2_closed(shop)
    await patching.work(after_s=900)
    await report_shutdown(shop)
    assert await is_h2_closed(shop)
    if end == "reboot":
        await reboot(shop, "h2", "second")
    else:
        await report_shutdown(shop, is_scheduled=False)
    assert not await is_h2_closed(shop)


@pytest.mark.parametrize(("skip_occupied", "reboot_in_s"), [(False, 36_000), (True, None)])
async def test_no_other_scheduled_reboot_closes_a_host(shop, patching, skip_occupied, reboot_in_s):
    await patching.begin_script(["h2"], drain=False, skip_occupied=skip_occupied)
    await end_script(patching, "h2", reboot_in_s=reboot_in_s)
    await report_shutdown(shop)
    assert not await is_h2_closed(shop)


async def test_a_host_that_awaits_its_reboot_takes_a_vm_that_has_lost_its_host(shop, hosts, patching):
    await patching.begin_script(["h2"], drain=False, skip_occupied=True)
    await end_script(patching, "h2", reboot_in_s=36_000)
    await report_shutdown(shop)
    await hosts.vanish("h1")
    await shop.ask("POST", "capacity/h1/lost", {"why": "burnt"})
    [web] = await instances.of_host(shop.database, "h1", statuses=())
    demand = await failover.placement_demand(shop.database, web)
    assert placement.fits_on_any_host(await capacity.hosts(shop.database, node_ids=["h2"]), demand)
    assert await is_h2_closed(shop)


async def test_the_reboot_of_an_ended_rollouts_last_server_holds_the_next_rollout(shop, patching):
    await add_ceph(shop, "192.0.2.1", "192.0.2.2")
    await patching.begin_script(["h1"], drain=False)
    await end_script(patching, "h1", reboot_in_s=600)
    await patching.work(after_s=300)
    await report(shop)
    await patching.begin(["h2"], drain=False)
    assert "may still reboot" in await patching.node("h2")


async def test_a_drain_waits_for_a_scheduled_reboot_beyond_the_watch_time(shop, patching):
    await patching.stop_web()
    await patching.begin_script()
    await end_script(patching, "h1", reboot_in_s=3_600)
    await patching.work(after_s=3_500)
    assert (await patching.end_check(), await patching.state(), await patching.enabled()) == (0, "running", ["h2"])
    await reboot(shop, "h1", "second")
    await patching.work()
    await patching.end_check()
    assert (await patching.node(), await patching.scripts()) == ("succeeded : ", ["h2"])


@pytest.mark.parametrize(("has_rebooted", "scripts"), [(True, []), (False, ["h2"])])
async def test_a_script_that_its_reboot_interrupts_makes_the_next_server_wait_for_ceph(
    shop, patching, has_rebooted, scripts
):
    await add_ceph(shop, "192.0.2.1", "192.0.2.2")
    await patching.begin_script(drain=False)
    await shop.database.query("UPDATE commands SET sent_boot_id = node_id")
    if has_rebooted:
        await reboot(shop, "h1", "second")
    await patching.end_script("h1", 6, "interrupted")
    await shop.ask("POST", f"{patching.path}/resume", {})
    await patching.work()
    assert await patching.scripts() == scripts
    await shop.turn_to(shop.now_ms + 600_000)
    await report(shop, "osd.7 is down")
    await patching.work()
    assert await patching.scripts() == scripts
    await report(shop)
    await patching.work()
    assert await patching.scripts() == ["h2"]


@pytest.mark.parametrize("reboots", [True, False])
async def test_a_node_that_cannot_be_checked_is_awaited_beyond_its_reboots_due_time(shop, patching, reboots):
    await add_node(shop.database, "agent", role="storage")
    await shop.database.query("UPDATE node_sessions SET boot_id = node_id WHERE node_id = 'agent'")
    await patching.begin_script(["agent"])
    await end_script(patching, "agent", reboot_in_s=599)
    await patching.work(after_s=660)
    assert await patching.state() == "running"
    if reboots:
        await reboot(shop, "agent", "second")
    await patching.work(after_s=1 if reboots else 180)
    assert await patching.state() == "succeeded"


async def test_a_retry_waits_for_the_last_nodes_reboot(shop, patching):
    await patching.begin_script(["h1", "h2"], drain=False, max_failures="1")
    await end_script(patching, "h1", exit_code=1)
    await end_script(patching, "h2", reboot_in_s=600)
    await shop.ask("POST", f"{patching.path}/resume", {"retry_failed": True})
    await patching.work(after_s=301)
    assert await patching.scripts() == []
    await reboot(shop, "h2", "second")
    await patching.work()
    assert await patching.scripts() == ["h1"]


async def cancel_before_distant_reboot(patching, node_id="h1", *, after_s):
    await patching.stop_web()
    await patching.begin_script([node_id])
    await end_script(patching, node_id, reboot_in_s=36_000)
    await patching.work(after_s=after_s)
    await patching.shop.ask("POST", f"{patching.path}/cancel")
    await patching.work()


@pytest.mark.parametrize("after_s", [0, 7_200])
async def test_a_cancelled_drain_waits_only_for_the_watch_time(patching, after_s):
    await cancel_before_distant_reboot(patching, after_s=after_s)
    if not after_s:
        assert await patching.end_check() == 0
        await patching.work(after_s=301)
    assert await patching.end_check() == 1
    assert (await patching.node(), await patching.enabled()) == ("succeeded : ", ["h1", "h2"])


@pytest.mark.parametrize("is_check_allowed", [True, False])
async def test_a_cancelled_drain_enables_no_host_that_may_still_reboot(shop, patching, is_check_allowed):
    await add_ceph(shop, "192.0.2.1", "192.0.2.2")
    await cancel_before_distant_reboot(patching, after_s=7_200)
    if is_check_allowed:
        await patching.end_check(messages.HostCheck(outcome="failed", reason=lacks.SHUTTING_DOWN))
    else:
        await patching.end_check(reason="rejected-kind-not-allowed")
    assert ((await patching.node()).startswith("failed unfit"), await patching.enabled()) == (True, ["h2"])
    assert (await shop.ask("GET", patching.path))["ended_at"]
    await report(shop)
    await patching.begin(["h2"], drain=False)
    assert "may still reboot" in await patching.node("h2")


async def test_a_cancelled_drain_still_waits_for_a_host_that_is_rebooting(shop, patching):
    await cancel_before_distant_reboot(patching, after_s=36_001)
    await patching.set_state("h1", "disconnected")
    await patching.work(after_s=600)
    await reboot(shop, "h1", "second")
    await patching.set_state("h1", "connected")
    await patching.work()
    await patching.end_check()
    assert (await patching.node(), await patching.enabled()) == ("succeeded : ", ["h1", "h2"])


@pytest.mark.parametrize(
    ("exit_code", "rebooted_after_s", "outcome"),
    [(0, 1_800, "succeeded"), (1, 1_800, "succeeded"), (0, 900, "failed unstable"), (0, 2_400, "failed unstable")],
)
async def test_an_ended_rollout_explains_the_reboot_that_it_has_announced(
    shop, patching, exit_code, rebooted_after_s, outcome
):
    await patching.begin_script(["h1"], drain=False)
    await end_script(patching, "h1", reboot_in_s=1_800, exit_code=exit_code)
    await patching.work(after_s=rebooted_after_s - 120)
    await patching.begin(FLEET, drain=False)
    await patching.end_command()
    await patching.work(after_s=120)
    await reboot(shop, "h1", "second")
    await patching.work()
    assert (await patching.node()).startswith(outcome)


@pytest.mark.parametrize(
    ("drain", "down_after_s", "is_back", "is_rebooting"),
    [(False, 610, False, True), (True, 610, False, True), (False, 10, False, False), (False, 610, True, False)],
    ids=["after the rollout's end", "drained", "too early", "down again"],
)
async def test_failover_waits_for_the_reboot_of_a_script(shop, patching, drain, down_after_s, is_back, is_rebooting):
    await patching.begin_script(["h2"], drain=drain)
    await end_script(patching, "h2", reboot_in_s=600)
    await patching.work(after_s=down_after_s)
    if is_back:
        await reboot(shop, "h2", "second")
    await patching.set_state("h2", "disconnected")
    assert await fences.is_rebooting(shop.database, "h2") == is_rebooting
