"""A rollout takes no further host down while the VMs of a changed host are not back. The test plays the hosts."""

import pytest

from bettercompute.protocol import messages
from bettercompute.store import instances
from tests.instances.made_up_hosts import add_node
from tests.instances.migrating_hosts import hosts, linked_room  # noqa: F401 - `hosts` is a fixture
from tests.instances.patching import Patching
from tests.instances.reporting_plane import status
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures
from tests.migration.played_reboots import reboot

# ruff: noqa: F811 - fixtures

STARTING = messages.INSTANCE_STATE_CHANGING
FAILED = messages.INSTANCE_STATE_FAILED
LOST = messages.INSTANCE_STATE_DELETED
CANARY = {"canary": "1", "max_concurrency": "2"}
SOAK = {**CANARY, "soak_ms": 600_000}


@pytest.fixture
async def patching(shop, hosts):
    """h1 runs `web` and `db`."""
    await shop.database.query("UPDATE node_sessions SET capabilities = capabilities || '{reboot}', boot_id = 'first'")
    await shop.order("db", owner="other")
    await report(shop, boot_id="first")
    return Patching(shop, hosts)


async def report(shop, *, boot_id="second", reason="", **states):
    """Let h1 report these states of the named VMs, and the others as they are meant to be."""
    await shop.turn_to(shop.now_ms + 1_000)
    statuses = [
        status(one.entry, states.get(one.entry.name, one.entry.state), made=True, layout=1, since_ms=shop.now_ms)
        for one in await instances.of_host(shop.database, "h1", statuses=())
    ]
    for one in statuses:
        one.reason = reason
    await shop.signs(
        "h1", *statuses, at_ms=shop.now_ms, boot_id=boot_id, room=linked_room("h1"), knows_assignments=True
    )


async def reboot_h1(patching, nodes=("h1", "h2"), *, shutdown_states=None, **fields):
    """Begin a rollout, and let h1 reconnect from its reboot without a report."""
    shop = patching.shop
    await shop.turn_to(shop.now_ms + 1_000)
    await patching.begin(nodes, drain=False, **{"max_concurrency": "1"} | fields)
    await shop.database.query("UPDATE commands SET sent_boot_id = 'first'")
    if shutdown_states:
        await report(shop, boot_id="first", **shutdown_states)
    await reboot(shop, "h1", "second")
    await shop.turn_to(shop.now_ms + 60_000)
    await shop.database.query("UPDATE node_sessions SET connected_at = compute_now() WHERE node_id = 'h1'")
    await patching.end_command()


async def outcome(patching, *, after_s=0):
    await patching.work(after_s=after_s)
    return await patching.state(), await patching.sent()


@pytest.mark.parametrize(("fields", "report_after_s"), [(SOAK, 10), (CANARY, 10), ({}, 10), ({}, 295), ({}, 500)])
async def test_vms_that_hang_hold_the_next_host_back_until_theirs_has_failed(shop, patching, fields, report_after_s):
    await reboot_h1(patching, **fields)
    assert await outcome(patching, after_s=report_after_s) == ("running", [])
    await report(shop, web=STARTING, db=STARTING)
    assert await outcome(patching, after_s=595) == ("running", [])
    assert (await shop.ask("GET", patching.path))["waits_for"] == "changed-nodes"
    assert await outcome(patching, after_s=6) == ("halted", [])
    assert (await patching.node()).endswith("2 starting")


@pytest.mark.parametrize("still_down", [{}, {"db": STARTING}], ids=["all", "all-but-one"])
async def test_the_next_host_starts_when_the_vms_run(shop, patching, still_down):
    await reboot_h1(patching)
    await report(shop, web=STARTING, db=STARTING)
    assert await outcome(patching) == ("running", [])
    await report(shop, **still_down)
    assert await outcome(patching) == ("running", ["h2"])


@pytest.mark.parametrize("shutdown_states", [None, dict.fromkeys(["web", "db"], messages.INSTANCE_STATE_STOPPED)])
async def test_a_host_that_never_reports_its_vms_fails(patching, shutdown_states):
    await reboot_h1(patching, shutdown_states=shutdown_states)
    assert await outcome(patching, after_s=599) == ("running", [])
    assert await outcome(patching, after_s=2) == ("halted", [])
    assert (await patching.node()).endswith("2 unreported")


async def test_a_first_report_of_running_vms_frees_the_slot(shop, patching):
    await reboot_h1(patching)
    await report(shop)
    assert await outcome(patching) == ("running", ["h2"])


async def test_a_host_keeps_its_slot_while_failed_starts_are_still_excused(shop, patching):
    await reboot_h1(patching)
    await report(shop, web=FAILED, db=FAILED)
    assert await outcome(patching) == ("running", [])
    assert await outcome(patching, after_s=30) == ("halted", [])


@pytest.mark.parametrize(
    ("state", "reason", "boot_id"),
    [
        (LOST, "lost", "second"),
        (LOST, "lost", "first"),  # the outage's cause is `disk-lost` then
        (FAILED, "pool-unreachable", "second"),
        (FAILED, "disk-full", "second"),
        (STARTING, "pool-refused", "second"),
    ],
)
async def test_vms_without_their_storage_after_a_reboot_halt_the_rollout(shop, patching, state, reason, boot_id):
    await reboot_h1(patching, **SOAK)
    await report(shop, boot_id=boot_id, reason=reason, web=state, db=state)
    assert await outcome(patching, after_s=601) == ("halted", [])
    assert (await patching.node()).endswith(f"2 {reason}")


@pytest.mark.parametrize(("state", "reason"), [(LOST, "lost"), (FAILED, "pool-unreachable")])
async def test_vms_that_had_no_storage_before_the_change_do_not_count(shop, patching, state, reason):
    await report(shop, boot_id="first", reason=reason, web=state, db=state)
    await reboot_h1(patching)
    await report(shop, web=STARTING, db=STARTING)
    await report(shop, reason=reason, web=state, db=state)
    assert await outcome(patching, after_s=31) == ("running", ["h2"])


async def test_a_pool_that_fails_after_the_vms_are_back_does_not_count(shop, patching):
    await reboot_h1(patching)
    await report(shop)
    await report(shop, reason="pool-unreachable", web=FAILED, db=FAILED)
    assert await outcome(patching, after_s=31) == ("running", ["h2"])


@pytest.mark.parametrize(("state", "expected"), [(LOST, "halted"), (messages.INSTANCE_STATE_STOPPED, "running")])
async def test_a_drained_host_fails_if_it_loses_its_stopped_vms(shop, patching, state, expected):
    for name in ("web", "db"):
        await shop.ask("POST", f"instances/{name}/stop")
    await report(shop, boot_id="first")
    await patching.begin(canary="1", soak_ms=600_000)
    await shop.database.query("UPDATE commands SET sent_boot_id = 'first'")
    await reboot(shop, "h1", "second")
    await shop.database.query("UPDATE node_sessions SET connected_at = compute_now() WHERE node_id = 'h1'")
    await patching.end_command()
    await report(shop, web=state, db=state)
    assert await outcome(patching, after_s=31) == (expected, [])
    assert ("2 lost" in await patching.node()) == (state == LOST)


async def test_a_rollout_does_not_succeed_before_the_vms_of_its_last_host_are_back(shop, patching):
    await reboot_h1(patching, ["h1"])
    await report(shop, web=STARTING, db=STARTING)
    assert await outcome(patching) == ("running", [])
    assert await outcome(patching, after_s=601) == ("failed", [])


async def test_nothing_waits_for_vms_that_their_customers_stop_and_start(shop, patching):
    await reboot_h1(patching, **SOAK)
    await report(shop)
    await patching.work(after_s=590)
    for action in ("stop", "start"):
        await report(shop)
        for name in ("web", "db"):
            await shop.ask("POST", f"instances/{name}/{action}")
    await report(shop, web=STARTING, db=STARTING)
    assert await outcome(patching, after_s=10) == ("running", ["h2"])


async def reconnect(shop):
    await shop.database.query("UPDATE node_sessions SET connected_at = compute_now() WHERE node_id = 'h1'")


async def test_a_start_that_was_requested_while_the_host_was_down_counts_from_its_return(shop, patching):
    await patching.begin(drain=False, max_concurrency="1")
    await shop.database.query("UPDATE commands SET sent_boot_id = 'first'")
    await reboot(shop, "h1", "second")
    for name in ("web", "db"):
        await shop.ask("POST", f"instances/{name}/restart")
    await shop.turn_to(shop.now_ms + 600_000)
    await reconnect(shop)
    await report(shop, web=STARTING, db=STARTING)
    await patching.end_command()
    assert await outcome(patching, after_s=595) == ("running", [])
    assert await outcome(patching, after_s=6) == ("halted", [])


@pytest.mark.parametrize("fields", [{}, {**CANARY, "soak_ms": 60_000}])
@pytest.mark.parametrize("is_pool_back", [True, False])
async def test_a_late_pool_is_awaited_after_a_reboot(shop, patching, fields, is_pool_back):
    await reboot_h1(patching, **fields)
    await report(shop, reason="pool-unreachable", web=FAILED, db=FAILED)
    assert await outcome(patching, after_s=595) == ("running", [])
    if is_pool_back:
        await report(shop)
    assert await outcome(patching, after_s=6) == (("running", ["h2"]) if is_pool_back else ("halted", []))


@pytest.mark.parametrize(
    ("condition", "vm_state", "expected"),
    [("PoolUnreachable", FAILED, "running"), ("PoolUnreachable", None, "halted"), ("HostUnfit", FAILED, "halted")],
)
async def test_the_soak_excuses_only_a_late_pool_and_only_while_vms_wait(shop, patching, condition, vm_state, expected):
    await reboot_h1(patching, **SOAK)
    await report(shop, **({"reason": "pool-unreachable", "web": vm_state, "db": vm_state} if vm_state else {}))
    await shop.database.query(
        "INSERT INTO node_conditions (node_id, type, source, status) VALUES ('h1', $1, 'daemon', 'true')", condition
    )
    assert await outcome(patching, after_s=60) == (expected, [])


@pytest.mark.parametrize(("state", "reason"), [(STARTING, ""), (FAILED, "pool-unreachable")])
async def test_a_host_that_keeps_reconnecting_is_not_awaited_for_ever(shop, patching, state, reason):
    await reboot_h1(patching)
    await report(shop, reason=reason, web=state, db=state)
    for _ in range(4):
        await reconnect(shop)
        await patching.work(after_s=300)
    assert await outcome(patching) == ("halted", [])


async def test_retries_do_not_outlast_the_watch_of_a_host_that_returned_after_its_turn(shop, patching):
    await patching.begin_script(drain=False, canary="1", soak_ms=120_000, watch_ms=60_000)
    await shop.database.query("UPDATE commands SET sent_boot_id = 'first'")
    await patching.end_script("h1", 5)
    await reboot(shop, "h1", "second")
    await shop.turn_to(shop.now_ms + 400_000)
    await reconnect(shop)
    for _ in range(3):
        await report(shop, web=STARTING, db=STARTING)
        await report(shop, reason="pool-unreachable", web=FAILED, db=FAILED)
        await patching.work(after_s=200)
    assert (await patching.state(), await patching.scripts()) == ("halted", [])


async def test_a_reboot_long_after_the_watch_does_not_reopen_it_for_vms_that_were_down_before(shop, patching):
    await reboot(shop, "h1", "second")
    await report(shop, reason="start-failed", web=FAILED, db=FAILED)
    await shop.turn_to(shop.now_ms + 3_600_000)
    await patching.begin_script(drain=False)
    await patching.end_script("h1", 5)
    await shop.ask("POST", f"{patching.path}/pause")
    await shop.turn_to(shop.now_ms + 7_200_000)
    await reboot(shop, "h1", "third")
    await reconnect(shop)
    await report(shop, boot_id="third", web=STARTING, db=STARTING)
    await report(shop, boot_id="third", reason="start-failed", web=FAILED, db=FAILED)
    await patching.work(after_s=31)
    assert await patching.node() == "succeeded : "


@pytest.mark.parametrize(
    ("states", "expected"), [({}, ("running", ["h2"])), ({"web": FAILED, "db": FAILED}, ("halted", []))]
)
async def test_an_agents_reboot_waits_for_the_vms_of_the_host_on_its_machine(shop, patching, states, expected):
    await add_node(shop.database, "agent", role="storage", claimed=())
    await shop.database.query(
        "UPDATE node_sessions SET capabilities = capabilities || '{reboot}',"
        " boot_id = CASE WHEN node_id IN ('agent', 'h1') THEN 'first' ELSE node_id END"
    )
    await reboot_h1(patching, ["agent", "h2"])
    assert await outcome(patching) == ("running", [])
    await report(shop, reason="start-failed" if states else "", **states)
    assert await outcome(patching, after_s=31) == expected
