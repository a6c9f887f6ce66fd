"""A rollout halts if its change costs a host its pool or another resource, and only then. The test plays the hosts."""

import pytest

from bettercompute.cli.rollouts import _describe_next
from bettercompute.controllers.rollouts import RolloutController
from bettercompute.protocol import capabilities, messages
from bettercompute.services.capacity import room
from bettercompute.store import fences, instances, nodes
from bettercompute.store.database import Transaction
from bettercompute.workflows.fence import Stage
from tests.instances import played_pool
from tests.instances.made_up_hosts import add_node, host_room
from tests.instances.patching import Patching
from tests.instances.reporting_plane import status
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures
from tests.migration.played_reboots import reboot, report

# ruff: noqa: F811 - fixtures

HOSTS = ("h1", "h2", "h3")
SOAK = {"canary": "1", "soak_ms": 60_000}


@pytest.fixture
async def patching(shop):
    """Each host runs a VM in the pool. The node `other` has nothing to do with it."""
    for node_id in ("h3", "other"):
        await add_node(shop.database, node_id)
    claims = capabilities.labels(one for one in capabilities.CAPABILITIES if one.startswith("instance."))
    async with shop.database.transaction() as transaction:
        for node_id in HOSTS:
            await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, wanted=claims)
    await shop.database.query("UPDATE node_sessions SET boot_id = node_id")
    await shop.ask("POST", "capacity/enable", {"node_ids": ["h3"]})
    await played_pool.add(shop, HOSTS)
    await report(shop, servers=["192.0.2.254"])
    for node_id in HOSTS:
        await sign(shop, node_id)
        await run_vm(shop, f"on-{node_id}", node_id)
    return Patching(shop, None)


async def run_vm(shop, name, node_id, pool=played_pool.POOL):
    await shop.order(name, node_id=node_id, pool=pool, runs=False)
    for _ in range(2):
        await played_pool.let_agent_work(shop)
        async with shop.database.transaction() as transaction:
            await room.mark(transaction, [node_id])
        await shop.work()
        await sign(shop, node_id)
    assert (await shop.ask("GET", f"instances/{name}"))["state"] == "running"


async def ask_vm(shop, name, node_id, action):
    await shop.ask("POST", f"instances/{name}/{action}")
    await shop.work()
    await sign(shop, node_id)


async def sign(shop, node_id, *, without_pool=""):
    """Let a host report that it cannot start the named VM, and the others as they are meant to be."""
    await shop.turn_to(shop.now_ms + 1_000)
    statuses = []
    for one in await instances.of_host(shop.database, node_id, statuses=()):
        reason = "pool-unreachable" if one.entry.name == without_pool else ""
        state = messages.INSTANCE_STATE_FAILED if reason else one.entry.state
        disks = played_pool.disks_of(one.entry)
        statuses.append(status(one.entry, state, made=True, layout=1, reason=reason, pool=disks))
    await shop.signs(node_id, *statuses, at_ms=shop.now_ms, room=host_room(), knows_assignments=True)


async def lose(shop, *node_ids, condition="PoolUnreachable", reason=""):
    await shop.turn_to(shop.now_ms + 1_000)
    await shop.database.query(
        "INSERT INTO node_conditions (node_id, type, source, status, reason)"
        " SELECT unnest($1::text[]), $2, 'daemon', 'true', $3",
        node_ids,
        condition,
        reason,
    )


async def regain(shop, *node_ids):
    await shop.database.query("DELETE FROM node_conditions WHERE node_id = ANY ($1::text[])", node_ids)


async def change_h1(patching, node_ids=HOSTS, **fields):
    """Run the script on h1. The next node may start a minute later."""
    await patching.shop.turn_to(patching.shop.now_ms + 1_000)
    await patching.begin_script(node_ids, drain=False, **{"max_concurrency": "1", "pause_ms": 60_000} | fields)
    await patching.end_script("h1", 5)


async def outcome(patching, after_s):
    await patching.work()
    await patching.work(after_s=after_s)
    return await patching.state(), sorted(await patching.scripts())


@pytest.mark.parametrize("fields", [{}, SOAK])
async def test_a_host_that_alone_loses_its_pool_halts_the_rollout(shop, patching, fields):
    await change_h1(patching, **fields)
    await lose(shop, "h1")
    assert await outcome(patching, 119) == ("running", [])
    assert await outcome(patching, 2) == ("halted", [])
    assert (await patching.node()).startswith("failed unhealthy: it has lost a storage pool since its change")


async def test_hosts_that_the_script_has_cut_off_do_not_excuse_each_other(shop, patching):
    await change_h1(patching, max_concurrency="2")
    await patching.end_script("h2", 5)
    await lose(shop, "h1", "h2")
    assert await outcome(patching, 121) == ("halted", [])


async def test_a_host_that_was_cut_off_before_the_rollout_excuses_nothing(shop, patching):
    await lose(shop, "h3")
    await change_h1(patching)
    await lose(shop, "h1")
    assert await outcome(patching, 121) == ("halted", [])


async def test_a_host_that_cannot_start_its_vms_in_the_pool_halts_the_rollout(shop, patching):
    await change_h1(patching)
    await sign(shop, "h1", without_pool="on-h1")
    assert await outcome(patching, 590) == ("running", [])
    assert await outcome(patching, 11) == ("halted", [])


@pytest.mark.parametrize(("condition", "reason"), [("HostDiskFull", "disk-full"), ("HostUnfit", "no-folder")])
async def test_a_host_that_loses_its_own_disks_halts_the_rollout(shop, patching, condition, reason):
    await change_h1(patching)
    await lose(shop, "h1", condition=condition, reason=reason)
    assert await outcome(patching, 121) == ("halted", [])


@pytest.mark.parametrize("fields", [{}, SOAK])
@pytest.mark.parametrize("cut_off", [HOSTS, ("h1", "h3")], ids=["all", "some"])
@pytest.mark.parametrize("recovers", [True, False])
async def test_a_fault_of_the_pool_is_awaited_and_the_host_judged_afterwards(shop, patching, fields, cut_off, recovers):
    await change_h1(patching, **fields)
    for node_id in cut_off:
        await lose(shop, node_id)
        await patching.work(after_s=10)
    assert await outcome(patching, 3_600) == ("running", [])
    await regain(shop, *cut_off[1:])
    assert await outcome(patching, 60) == ("running", [])
    if recovers:
        await regain(shop, "h1")
    assert await outcome(patching, 61) == (("running", ["h2"]) if recovers else ("halted", []))


async def test_a_pool_that_goes_down_holds_only_its_hosts_until_an_operator_decides(shop, patching):
    await change_h1(patching, [*HOSTS, "other"], pause_ms=600_000)
    await patching.work(after_s=400)
    await lose(shop, *HOSTS)
    assert await outcome(patching, 200) == ("running", ["other"])
    await patching.end_script("other", 5)
    assert await outcome(patching, 601) == ("running", [])
    assert await patching.node("h2") == "waiting ceph: pool fast: none of its hosts reaches it"
    await shop.ask("POST", f"{patching.path}/resume", {"ignore_ceph": True})
    assert await outcome(patching, 1) == ("running", ["h2"])


@pytest.mark.parametrize(
    ("cut_off", "why"), [(HOSTS, "none of its hosts reaches it"), (("h1", "h3"), "unchanged hosts have lost it too")]
)
async def test_the_wait_for_a_changed_hosts_pool_names_both(shop, patching, cut_off, why):
    await change_h1(patching)
    await lose(shop, *cut_off)
    assert await outcome(patching, 121) == ("running", [])
    assert await patching.node("h2") == f"waiting ceph: the changed host h1 has lost pool fast, and {why}"


@pytest.mark.parametrize("is_last", [False, True])
async def test_rollouts_show_says_how_to_end_the_wait_for_a_pool(shop, patching, is_last):
    await change_h1(patching, ["h1", "h2"], pause_ms=0 if is_last else 60_000)
    await lose(shop, *HOSTS)
    if is_last:
        await patching.end_script("h2", 5)
    assert await outcome(patching, 121) == ("running", [])
    shown = _describe_next(None, await shop.ask("GET", patching.path))
    assert "h1 has lost pool fast" in shown
    assert "--ignore-ceph" in shown


@pytest.mark.parametrize("fields", [{}, SOAK])
async def test_ignoring_ceph_also_frees_the_slot_of_a_host_whose_pool_is_down(shop, patching, fields):
    await change_h1(patching, **fields)
    await lose(shop, *HOSTS)
    await shop.ask("POST", f"{patching.path}/resume", {"ignore_ceph": True})
    assert await outcome(patching, 121) == ("running", ["h2"])


@pytest.mark.parametrize("cut_off", [HOSTS, ("h1",)], ids=["all", "one"])
@pytest.mark.parametrize("restarts_bcd", [False, True])
async def test_a_loss_from_before_the_rollout_holds_nothing(shop, patching, cut_off, restarts_bcd):
    await lose(shop, *cut_off)
    await change_h1(patching)
    if restarts_bcd:
        await regain(shop, "h1")
        await lose(shop, "h1")
    assert await outcome(patching, 121) == ("running", ["h2"])


async def test_a_short_loss_fails_no_host(shop, patching):
    await change_h1(patching)
    await lose(shop, "h1")
    await patching.work(after_s=90)
    await regain(shop, "h1")
    assert await outcome(patching, 31) == ("running", ["h2"])


async def test_a_pool_may_be_late_after_a_reboot(shop, patching):
    await change_h1(patching)
    await shop.database.query("UPDATE commands SET sent_boot_id = node_id")
    await reboot(shop, "h1", "second")
    await lose(shop, "h1")
    assert await outcome(patching, 590) == ("running", [])
    await regain(shop, "h1")
    assert await outcome(patching, 11) == ("running", ["h2"])


@pytest.mark.parametrize(
    ("node_id", "after_s", "fields"),
    [("h3", 0, {}), ("h1", 301, {}), ("h1", 0, {"watch_ms": 0})],
    ids=["an unchanged host", "after the watch", "without a watch"],
)
async def test_an_unrelated_loss_neither_halts_nor_holds_the_rollout(shop, patching, node_id, after_s, fields):
    await change_h1(patching, pause_ms=400_000, **fields)
    await patching.work(after_s=after_s)
    await lose(shop, node_id)
    assert await outcome(patching, 401) == ("running", ["h2"])


async def test_one_failed_start_beside_a_running_vm_holds_nothing(shop, patching):
    await run_vm(shop, "second", "h1")
    await change_h1(patching)
    await sign(shop, "h1", without_pool="second")
    assert await outcome(patching, 601) == ("running", ["h2"])


@pytest.mark.parametrize(("condition", "reason"), [("HostDiskLow", "disk-low"), ("HostUnfit", "no-uefi")])
async def test_other_conditions_hold_nothing(shop, patching, condition, reason):
    await change_h1(patching)
    await lose(shop, "h1", condition=condition, reason=reason)
    assert await outcome(patching, 121) == ("running", ["h2"])


async def test_a_host_that_was_cut_off_before_its_turn_may_fail_to_start_its_vms(shop, patching):
    await lose(shop, "h1")
    await change_h1(patching)
    await regain(shop, "h1")
    await sign(shop, "h1", without_pool="on-h1")
    assert await outcome(patching, 601) == ("running", ["h2"])


async def test_a_pool_of_stopped_vms_excuses_nothing(shop, patching):
    await shop.database.query(
        "INSERT INTO pools (name, ceph_pool, agents, size_bytes, seal_to, fsid, fullness, created_by, server_addresses)"
        " SELECT 'cold', 'cold', agents, size_bytes, seal_to, fsid, fullness, created_by, server_addresses FROM pools"
    )
    await shop.ask("POST", "capacity/h1/pools", {"pool": "cold", "address": "192.0.2.1"})
    await run_vm(shop, "archive", "h1", "cold")
    await ask_vm(shop, "archive", "h1", "stop")
    await change_h1(patching)
    await lose(shop, "h1")
    assert await outcome(patching, 121) == ("halted", [])


async def test_a_script_reads_only_the_pool_hosts_whose_turn_is_near(shop, patching, monkeypatch):
    read_ids = set()
    fetch = Transaction.fetch

    async def recording_fetch(self, name, /, **arguments):
        rows = await fetch(self, name, **arguments)
        read_ids.update(row["node_id"] for row in rows if {"node_id", "address"} <= set(row.keys()))
        return rows

    await change_h1(patching, ["h1", "h2"])
    await shop.turn_to(shop.now_ms + 61_000)
    monkeypatch.setattr(Transaction, "fetch", recording_fetch)
    await RolloutController(shop.context).reconcile()
    assert (await patching.scripts(), read_ids) == (["h2"], {"h2"})


async def drain_and_change_h1(shop, patching):
    """Take h1 through its turn, and run a VM there again. The drain of h2 may begin a minute later."""
    await ask_vm(shop, "on-h1", "h1", "stop")
    await patching.begin_script(HOSTS, drain=True, max_concurrency="1", pause_ms=60_000)
    await patching.end_script("h1", 5)
    await patching.work(after_s=301)
    assert await patching.end_check()
    assert (await patching.node()).startswith("succeeded")
    await ask_vm(shop, "on-h1", "h1", "start")


async def test_a_drained_host_that_alone_loses_its_pool_is_disabled(shop, patching):
    await drain_and_change_h1(shop, patching)
    await lose(shop, "h1")
    assert await outcome(patching, 119) == ("running", [])
    assert (await patching.node("h2")).startswith("waiting changed-nodes")
    assert await outcome(patching, 2) == ("halted", [])
    assert (await patching.node()).startswith("failed unhealthy: it has lost a storage pool since its change")
    assert await patching.enabled() == ["h2", "h3"]


async def test_a_drained_host_stays_enabled_through_an_outage_of_its_pool(shop, patching):
    await drain_and_change_h1(shop, patching)
    await lose(shop, *HOSTS)
    assert await outcome(patching, 3_600) == ("running", [])
    assert await patching.enabled() == list(HOSTS)
    await regain(shop, *HOSTS)
    await patching.work()
    assert (await patching.node("h2")).startswith("running")


async def test_a_host_that_is_still_being_drained_counts_as_unchanged(shop, patching):
    await drain_and_change_h1(shop, patching)
    await patching.work(after_s=61)
    assert (await patching.node("h2")).startswith("running")
    await lose(shop, "h1", "h2")
    await outcome(patching, 121)
    assert (await patching.node()).startswith("succeeded")


async def test_a_full_disk_does_not_fail_a_drained_host(shop, patching):
    await drain_and_change_h1(shop, patching)
    await lose(shop, "h1", condition="HostDiskFull", reason="disk-full")
    await outcome(patching, 121)
    assert (await patching.node()).startswith("succeeded")


@pytest.mark.parametrize("condition", ["PoolUnreachable", "ForwardingBlocked"])
async def test_a_drained_host_is_watched_for_as_long_as_the_next_drain_takes(shop, patching, condition):
    await drain_and_change_h1(shop, patching)
    await patching.work(after_s=61)
    await shop.turn_to(shop.now_ms + 3_600_000)
    await lose(shop, "h1", condition=condition)
    await ask_vm(shop, "on-h2", "h2", "stop")
    assert await outcome(patching, 110) == ("running", [])
    assert "waits for a changed host" in await patching.node("h2")
    assert await outcome(patching, 11) == ("halted", [])
    assert "h1" not in await patching.enabled()


@pytest.mark.parametrize("cut_off", [("h1",), ("h1", "h3")], ids=["alone", "with an unchanged host"])
async def test_a_drained_turn_goes_on_when_the_doubt_ends(shop, patching, cut_off):
    await drain_and_change_h1(shop, patching)
    await patching.work(after_s=61)
    await shop.turn_to(shop.now_ms + 3_600_000)
    await lose(shop, *cut_off)
    await ask_vm(shop, "on-h2", "h2", "stop")
    assert await outcome(patching, 60 if len(cut_off) == 1 else 3_600) == ("running", [])
    assert ("--ignore-ceph" in await patching.node("h2")) == (len(cut_off) > 1)
    await regain(shop, *cut_off)
    assert await outcome(patching, 1) == ("running", ["h2"])


async def test_a_broken_gpu_does_not_fail_a_drained_host(shop, patching):
    await drain_and_change_h1(shop, patching)
    await lose(shop, "h1", condition="CapacityShort")
    await shop.turn_to(shop.now_ms + 121_000)
    await RolloutController(shop.context).reconcile()
    assert (await patching.node()).startswith("succeeded")


@pytest.mark.parametrize("condition", ["ForwardingBlocked", "RuntimeDown", "CapacityShort"])
@pytest.mark.parametrize("case", ["new", "old", "without customers"])
async def test_a_host_that_stops_serving_its_customers_halts_the_rollout(shop, patching, condition, case):
    if case == "old":
        await lose(shop, "h1", condition=condition)
    await change_h1(patching)
    await regain(shop, "h1")
    if case == "without customers":
        await shop.database.query(
            "UPDATE allocations SET state = 'ended', ended_at = compute_now() WHERE node_id = 'h1'"
        )
    await lose(shop, "h1", condition=condition)
    await shop.turn_to(shop.now_ms + 121_000)
    await RolloutController(shop.context).reconcile()  # the capacity controller would clear `CapacityShort`
    assert (await patching.state(), await patching.scripts()) == (
        ("halted", []) if case == "new" else ("running", ["h2"])
    )


async def fence(shop, node_id, *stages):
    for stage in stages or (Stage.LOOKING, Stage.FENCED, Stage.LIFTED):
        await shop.turn_to(shop.now_ms + 1_000)
        async with shop.database.transaction() as transaction:
            row = fences.Fence(pool=played_pool.POOL, node_id=node_id, number=1, address="192.0.2.1", state=stage)
            await fences.put(transaction, row)


@pytest.mark.parametrize(("fields", "after_s"), [({}, 0), ({**SOAK, "soak_ms": 600_000}, 400)])
async def test_a_host_that_was_fenced_halts_the_rollout_although_it_is_back(shop, patching, fields, after_s):
    await change_h1(patching, **fields)
    await patching.work(after_s=after_s)
    await fence(shop, "h1")
    assert await outcome(patching, 61) == ("halted", [])
    assert (await patching.node()).startswith("failed unhealthy: it was fenced")


async def test_a_fence_counts_while_the_script_runs(shop, patching):
    await patching.begin_script(HOSTS, drain=False, max_concurrency="1")
    await fence(shop, "h1")
    await patching.end_script("h1", 5)
    assert await outcome(patching, 1) == ("halted", [])


async def test_a_drained_host_fails_for_a_late_fence(shop, patching):
    await drain_and_change_h1(shop, patching)
    await shop.turn_to(shop.now_ms + 3_600_000)
    await fence(shop, "h1")
    assert await outcome(patching, 1) == ("halted", [])


@pytest.mark.parametrize("case", ["before its turn", "after the watch", "withdrawn", "an unchanged host", "no watch"])
async def test_an_unrelated_fence_halts_nothing(shop, patching, case):
    if case == "before its turn":
        await fence(shop, "h1")
    await change_h1(patching, pause_ms=400_000, **{"watch_ms": 0} if case == "no watch" else {})
    await patching.work(after_s=301 if case == "after the watch" else 0)
    if case == "withdrawn":
        await fence(shop, "h1", Stage.LOOKING, Stage.LIFTED)
    elif case != "before its turn":
        await fence(shop, "h3" if case == "an unchanged host" else "h1")
    assert await outcome(patching, 401) == ("running", ["h2"])


async def add_agent_beside_h1(shop):
    await add_node(shop.database, "agent", role="storage", claimed=())
    await shop.database.query("UPDATE node_sessions SET capabilities = capabilities || '{reboot}'")
    await shop.database.query("UPDATE node_sessions SET boot_id = 'h1' WHERE node_id = 'agent'")


async def change_agent(patching, node_ids=("agent", "h2"), **fields):
    await patching.shop.turn_to(patching.shop.now_ms + 1_000)
    await patching.begin_script(node_ids, drain=False, **{"max_concurrency": "1", "pause_ms": 60_000} | fields)
    await patching.end_script("agent", 5)


@pytest.mark.parametrize("node_id", ["h1", "agent"])
async def test_the_rollouts_own_slow_reboot_explains_a_fence(shop, patching, node_id):
    await add_agent_beside_h1(shop)
    await patching.begin([node_id, "h2"], drain=False, max_concurrency="1")
    await shop.database.query("UPDATE commands SET state = 4, sent_boot_id = 'h1' WHERE kind = 'node.reboot'")
    assert await fences.is_rebooting(shop.database, "h1")
    assert not await fences.is_rebooting(shop.database, "h3")
    await fence(shop, "h1")
    await shop.database.query("UPDATE commands SET state = 1 WHERE kind = 'node.reboot'")
    await patching.end_command()
    assert (await patching.state(), await patching.sent()) == ("running", ["h2"])


@pytest.mark.parametrize("harm", ["fence", "pool", "offline"])
async def test_an_agent_fails_for_the_host_on_its_machine(shop, patching, harm):
    await add_agent_beside_h1(shop)
    await patching.start_gateway()
    await change_agent(patching, **SOAK, max_concurrency="2")
    if harm == "offline":
        await patching.set_state("h1", "disconnected")
    else:
        await (fence(shop, "h1") if harm == "fence" else lose(shop, "h1"))
    assert (await outcome(patching, 100))[1] == []
    assert await outcome(patching, 501) == ("halted", [])
    assert ": the VM host on its machine: it " in await patching.node("agent")


@pytest.mark.parametrize("case", ["cut off before", "offline before", "another machine"])
async def test_an_agent_does_not_fail_for_an_unrelated_fault(shop, patching, case):
    await add_agent_beside_h1(shop)
    await patching.start_gateway()
    if case == "cut off before":
        await lose(shop, "h1")
    elif case == "offline before":
        await patching.set_state("h1", "disconnected")
    await change_agent(patching)
    if case == "offline before":
        await patching.set_state("h1", "unreachable")
    else:
        await regain(shop, "h1")
        await lose(shop, "h3" if case == "another machine" else "h1")
    assert await outcome(patching, 601) == ("running", ["h2"])


async def test_only_the_last_turn_on_a_machine_fails(shop, patching):
    await add_agent_beside_h1(shop)
    await change_agent(patching, ["agent", "h1", "h2"])
    assert await outcome(patching, 61) == ("running", ["h1"])
    await patching.end_script("h1", 5)
    await fence(shop, "h1")
    assert await outcome(patching, 1) == ("halted", [])
    assert (await patching.node("agent")).startswith("succeeded")


@pytest.mark.parametrize(("cut_off", "is_placed"), [(("h1",), False), (HOSTS, True)], ids=["one", "all"])
async def test_a_new_vm_avoids_a_host_that_has_lost_the_pool_unless_all_have(shop, patching, cut_off, is_placed):
    await shop.ask("POST", "capacity/disable", {"node_ids": ["h2", "h3"]})
    await lose(shop, *cut_off)
    order = {"name": "new", "image": "demo", "plan": "small", "owner": "acme", "pool": played_pool.POOL}
    answer = await shop.send("POST", "instances", order)
    assert answer.is_success == is_placed, answer.text


async def test_a_condition_from_before_a_slow_reboot_gets_time_after_it(shop, patching):
    await drain_and_change_h1(shop, patching)
    await shop.database.query("UPDATE node_sessions SET capabilities = capabilities || '{reboot}'")
    await shop.ask("POST", "commands", {"kind": "node.reboot", "nodes": ["h1"]})
    await shop.database.query(
        "UPDATE commands SET state = 4, sent_boot_id = 'h1', dispatched_at = compute_now() WHERE kind = 'node.reboot'"
    )
    await lose(shop, "h1", condition="RuntimeDown")  # libvirt stops before bcd does
    await patching.set_state("h1", "disconnected")
    await patching.work(after_s=660)
    await reboot(shop, "h1", "second")
    await patching.set_state("h1", "connected")
    await shop.database.query("UPDATE commands SET state = 5, finished_at = compute_now() WHERE kind = 'node.reboot'")
    await patching.work(after_s=5)
    assert (await patching.node()).startswith("succeeded")
    assert "h1" in await patching.enabled()


@pytest.mark.parametrize("keeps_reconnecting", [False, True])
async def test_a_host_gets_time_to_report_after_it_reconnects(shop, patching, keeps_reconnecting):
    await change_h1(patching)
    await lose(shop, "h1", condition="RuntimeDown")
    for _ in range(8 if keeps_reconnecting else 1):
        await shop.turn_to(shop.now_ms + 180_000)
        await shop.database.query("UPDATE node_sessions SET connected_at = compute_now() WHERE node_id = 'h1'")
    assert await outcome(patching, 5) == ("halted" if keeps_reconnecting else "running", [])


@pytest.mark.parametrize("recovers", [True, False])
async def test_a_later_script_may_stop_the_runtime_of_a_drained_host_while_it_runs(shop, patching, recovers):
    await drain_and_change_h1(shop, patching)
    await shop.ask("POST", f"{patching.path}/pause")
    await Patching(shop, None).begin_script(["h1"], drain=False, timeout_ms=3_600_000)
    await shop.database.query("UPDATE commands SET state = 4, dispatched_at = compute_now() WHERE state = 1")
    await lose(shop, "h1", condition="RuntimeDown")
    await patching.work(after_s=900)
    await shop.database.query("UPDATE commands SET state = 5, finished_at = compute_now() WHERE state = 4")
    await patching.work(after_s=30)
    assert "h1" in await patching.enabled()
    if recovers:
        await regain(shop, "h1")
    await patching.work(after_s=91)
    assert ("h1" in await patching.enabled()) == recovers


async def test_a_host_that_was_cut_off_before_its_turn_may_be_declared_lost(shop, patching):
    await lose(shop, "h1")
    await change_h1(patching)
    await fence(shop, "h1")
    assert await outcome(patching, 61) == ("running", ["h2"])


async def test_a_rollout_goes_on_when_it_is_resumed_after_a_fence(shop, patching):
    await add_agent_beside_h1(shop)
    await change_agent(patching, ["agent", "h1", "h2"])
    await patching.work(after_s=61)
    await patching.end_script("h1", 5)
    await lose(shop, "h1", condition="RuntimeDown")
    await fence(shop, "h1")
    assert await outcome(patching, 1) == ("halted", [])
    await shop.ask("POST", f"{patching.path}/resume", {"retry_failed": True})
    assert await outcome(patching, 601) == ("running", ["h2"])
