"""A rollout empties each host before its command. The test plays the hosts, and ends their commands."""

import pytest

from bettercompute.daemon.instances.migration.handover import KEPT
from bettercompute.protocol import messages
from bettercompute.protocol.capabilities import SCRIPT
from bettercompute.store import capacity, conditions
from tests.instances.made_up_hosts import host_room
from tests.instances.migrating_hosts import hosts, linked_room  # noqa: F401 - a fixture
from tests.instances.patching import Patching
from tests.instances.reporting_plane import status
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures


@pytest.fixture
async def patching(shop, hosts):
    await shop.database.query("UPDATE node_sessions SET capabilities = capabilities || '{reboot}'")
    made = Patching(shop, hosts)
    await made.start_gateway()
    return made


async def test_each_host_is_emptied_rebooted_and_enabled_before_the_next(shop, hosts, patching):
    await shop.order("rests")
    await shop.ask("POST", "instances/rests/stop")
    await hosts.sign("h1")
    await patching.begin()
    for old, new in (("h1", "h2"), ("h2", "h1")):
        assert (await patching.enabled(), await patching.sent(), await patching.moves()) == ([new], [], 1)
        assert "migrating away" in await patching.node(old)
        await patching.finish_move(old, new)
        assert (await patching.sent(), await patching.moves()) == ([old], 0)
        await patching.end_command()
    assert (await patching.state(), await patching.enabled()) == ("succeeded", ["h1", "h2"])
    assert (await shop.ask("GET", "instances/rests"))["workflow"] is None
    shown = await shop.ask("GET", patching.path)
    assert (shown["type"], shown["drain"]) == ("command", True)


async def test_a_guest_that_cannot_move_halts_it_and_its_host_sells_again(shop, hosts, patching):
    await hosts.sign("h1", layout=0)
    await patching.begin()
    await patching.work(after_s=31)
    assert "failed not-drained: web stays" in await patching.node()
    assert "restart it once" in await patching.node()
    assert (await patching.state(), await patching.sent(), await patching.enabled()) == ("halted", [], ["h1", "h2"])
    await hosts.sign("h1")
    await shop.ask("POST", f"{patching.path}/resume", {"retry_failed": True})
    await patching.work()
    assert await patching.moves() == 1


async def test_a_failed_move_restarts_no_guest(shop, hosts, patching):
    await patching.begin(["h1"])
    await hosts.sign("h1", KEPT, reason="no-link", message="they do not reach each other")
    for node_id in ("h1", "h2"):
        await hosts.sign(node_id)
    for after_s in (0, 31):
        await patching.work(after_s=after_s)
    assert "they do not reach each other" in await patching.node()
    assert (await patching.state(), await patching.sent(), await patching.moves()) == ("failed", [], 0)


async def test_hosts_that_wait_for_each_other_halt_it(patching):
    await patching.shop.order("other", node_id="h2")
    await patching.hosts.sign("h2")
    await patching.begin(max_concurrency="2")
    await patching.work(after_s=31)
    assert "--max-concurrency 1" in await patching.node()
    assert (await patching.state(), await patching.sent(), await patching.moves()) == ("halted", [], 0)


async def test_a_pause_sends_nothing_and_a_cancel_enables_the_host(shop, patching):
    await patching.begin()
    await shop.ask("POST", f"{patching.path}/pause")
    await patching.finish_move("h1", "h2")
    assert (await patching.sent(), await patching.node()) == (
        [],
        "running : the host is disabled, and the rollout is paused",
    )
    await shop.ask("POST", f"{patching.path}/cancel")
    await patching.work()
    assert (await patching.state(), await patching.sent(), await patching.enabled()) == ("cancelled", [], ["h1", "h2"])


async def test_a_host_that_is_empty_after_its_window_waits_for_the_next(shop, hosts, patching):
    await patching.begin(["h1"], window="00:00-02:00 UTC")
    await patching.work(after_s=2 * 3600)
    await patching.finish_move("h1", "h2")
    assert (await patching.sent(), "window" in await patching.node()) == ([], True)
    await patching.work(after_s=22 * 3600)
    assert await patching.sent() == ["h1"]


async def test_a_host_that_returns_unfit_stays_disabled_and_halts_it(shop, hosts, patching):
    await patching.begin()
    await patching.finish_move("h1", "h2")
    room = host_room()
    room.lacks.append(messages.HostLack(reason="no-kvm", message="it has no /dev/kvm", closes="instances"))
    await shop.signs("h1", at_ms=shop.now_ms, room=room, knows_assignments=True)
    await patching.end_command()
    assert (await patching.node()).endswith("but it has no /dev/kvm")
    await patching.work(after_s=15 * 60)
    assert (await patching.state(), await patching.enabled(), await patching.moves()) == ("halted", ["h2"], 0)


def found(name, outcome="failed", reason="fault", **fields):
    return messages.HostCheck(name=name, outcome=outcome, reason=reason, message=f"{name} is amiss", **fields)


@pytest.mark.parametrize(
    "check",
    [
        found("forwarding"),
        found("libvirt"),
        found("shutdown", "warning", "shutting-down"),
        found("boot", "warning", "booting"),
    ],
    ids=lambda check: check.name,
)
async def test_a_host_gets_no_guest_back_until_a_check_after_its_command_passes(patching, check):
    await patching.begin()
    await patching.finish_move("h1", "h2")
    await patching.end_command(passes_check=False)
    assert (await patching.enabled(), await patching.moves()) == (["h2"], 0)
    assert (await patching.end_check(check), await patching.end_check()) == (1, 0)
    await patching.work(after_s=31)
    assert (await patching.enabled(), (await patching.node()).endswith(check.message)) == (["h2"], True)
    await patching.end_check()
    assert (await patching.enabled(), await patching.moves()) == (["h1"], 1)


@pytest.mark.parametrize("reason", ["forwarding", "timeout", "no answer"])
async def test_a_host_that_never_passes_stays_disabled_also_in_the_next_rollout(patching, reason):
    for _ in range(2):
        await patching.begin(["h2"])
        await patching.end_command(passes_check=False)
        if reason != "no answer":
            await patching.end_check(*[found(reason)] * (reason == "forwarding"), reason=reason)
        await patching.work(after_s=15 * 60)
        node = await patching.node("h2")
        assert (node.startswith("failed unfit"), await patching.enabled()) == (True, ["h1"])
        assert reason.replace("no answer", "check has not ended") in node


@pytest.mark.parametrize(
    ("checks", "reason"),
    [
        ([found("gpu-health"), found("tpm", "warning"), found("guest", runtime="other")], "fault"),
        ([], "rejected-kind-not-allowed"),
        ([], "not-allowed"),
    ],
)
async def test_a_faulty_gpu_or_a_forbidden_check_keeps_no_host_disabled(patching, checks, reason):
    await patching.begin(["h2"])
    await patching.end_command(passes_check=False)
    assert (await patching.end_check(*checks, reason=reason), await patching.enabled()) == (1, ["h1", "h2"])


@pytest.mark.parametrize("live", [True, False])
@pytest.mark.parametrize("fault", ["drops the packets", "reboot is scheduled"])
async def test_no_running_guest_is_sent_to_a_host_that_would_interrupt_it(shop, hosts, fault, live):
    if fault == "drops the packets":
        blocked = conditions.NewCondition(
            node_id="h2", type="ForwardingBlocked", source="daemon", status="true", reason="", message=""
        )
        await conditions.set_all(shop.database, [blocked])
    else:
        [host] = await capacity.hosts(shop.database, node_ids=["h2"])
        host.room.lacks.add(reason="shutting-down", message=fault, closes="migrations")
        await shop.signs("h2", at_ms=shop.now_ms, room=host.room, knows_assignments=True)

    async def planned():
        [web] = (await shop.ask("POST", "capacity/drain", {"node_id": "h1", "live": live, "dry_run": True}))[
            "instances"
        ]
        return web

    web = await planned()
    assert (web["node_id"], fault in web["reason"]) == (None, True)
    await shop.order("new", node_id="h2")
    await shop.ask("POST", "instances/web/stop")
    await hosts.sign("h1")
    assert (await planned())["node_id"] == "h2"


async def test_a_retry_enables_the_host_that_a_failed_command_has_left_disabled(shop, patching):
    await patching.begin(["h2"])
    await patching.end_command(6)
    assert ("stays disabled" in await patching.node("h2"), await patching.enabled()) == (True, ["h1"])
    await shop.ask("POST", f"{patching.path}/resume", {"retry_failed": True})
    await patching.work()
    await patching.end_command()
    assert await patching.enabled() == ["h1", "h2"]


async def test_a_command_that_its_node_missed_is_sent_again(patching):
    await patching.begin(["h2"])
    await patching.end_command(8)
    assert (await patching.sent(), await patching.enabled()) == (["h2"], ["h1"])


@pytest.mark.parametrize("when", ["before", "meanwhile"])
async def test_it_enables_no_host_that_somebody_has_disabled(shop, patching, when):
    await shop.add_token("night")
    if when == "before":
        await shop.ask("POST", "capacity/disable", {"node_ids": ["h2"]})
    await patching.begin(["h2"], who="night")
    if when == "meanwhile":
        await shop.ask("POST", "capacity/disable", {"node_ids": ["h2"]})
    await patching.end_command()
    assert (await patching.state(), await patching.enabled()) == ("succeeded", ["h1"])


async def test_a_token_with_a_scope_moves_no_guest_out_of_it(shop, patching):
    await shop.ask("PATCH", "nodes/h1/labels", {"set": {"rack": "7"}})
    await shop.add_token("rack", labels={"rack": "7"})
    await patching.begin(["h1"], who="rack")
    await patching.work(after_s=31)
    assert (await patching.moves(), await patching.state()) == (0, "failed")
    assert "h2" not in await patching.node()


async def test_it_goes_with_neither_a_spec_nor_skipping(shop):
    for other in ({"sections": {"daemon": {}}}, {"kind": "node.reboot", "skip_occupied": True}):
        assert "--drain is for" in await shop.refused("POST", "rollouts", {"all": True, "drain": True, **other})


@pytest.mark.parametrize("how", ["stuck", "cancelled", "another rollout", "offline"])
async def test_a_broken_host_stays_disabled_if_its_next_turn_ends_before_the_command(shop, hosts, patching, how):
    await shop.ask("POST", "instances/web/stop")
    await hosts.sign("h1")
    await patching.begin(["h1"], not_after_ms=600_000)
    await patching.end_command(6)
    await shop.ask("POST", "instances/web/start")
    await shop.work()
    await hosts.sign("h1", layout=0)
    if how == "another rollout":
        await patching.begin(["h1"])
    else:
        await shop.ask("POST", f"{patching.path}/resume", {"retry_failed": True})
        await patching.work()
    if how == "cancelled":
        await shop.ask("POST", f"{patching.path}/cancel")
    elif how == "offline":
        await hosts.vanish("h1")
    await patching.work(after_s=700 if how == "offline" else 31)
    assert ("stays disabled" in await patching.node(), await patching.enabled()) == (True, ["h2"])


async def test_a_canary_that_could_not_be_drained_is_replaced(shop, hosts, patching):
    await hosts.sign("h1", layout=0)
    await patching.begin(canary="1")
    await patching.work(after_s=31)
    await shop.ask("POST", f"{patching.path}/resume", {})
    await patching.work()
    turns = (await shop.ask("GET", f"{patching.path}/nodes"))["items"]
    assert ([one["canary"] for one in turns], await patching.sent()) == ([True, True], ["h2"])


@pytest.mark.parametrize("how", ["disabled", "enabled meanwhile", "unusable"])
async def test_it_waits_for_the_reboot_of_a_host_that_it_does_not_put_back_into_service(shop, patching, how):
    if how == "disabled":
        await shop.ask("POST", "capacity/disable", {"node_ids": ["h2"]})
    elif how == "unusable":
        room = host_room()
        room.lacks.add(reason="no-kvm", message="it has no /dev/kvm", closes="instances")
        await shop.signs("h2", at_ms=shop.now_ms, room=room, knows_assignments=True)
    await patching.begin(["h2"])
    if how == "enabled meanwhile":  # by the API of an older release, which does not refuse that
        async with shop.database.transaction() as transaction:
            await capacity.configure(transaction, node_ids=["h2"], enabled=True, terms={})
    await patching.end_command(passes_check=False)
    assert await patching.end_check(found("shutdown", "warning", "shutting-down")) == 1
    await patching.work(after_s=31)
    assert await patching.state() == "running"
    await patching.end_check(*([] if how == "enabled meanwhile" else [found("kvm")]))
    assert await patching.state() == "succeeded"


async def run_script(shop, patching, nodes, **fields):
    """Begin a rollout of a script, and let it succeed on the first node, which must be empty."""
    await shop.database.query("UPDATE node_sessions SET capabilities = capabilities || $1::text[]", [SCRIPT])
    await patching.begin(nodes, kind="script.root", payload={"argv": ["patch"]}, **fields)
    await shop.database.query("UPDATE node_sessions SET boot_id = 'first'")
    await shop.database.query(
        "UPDATE commands SET state = 5, finished_at = compute_now(), sent_boot_id = 'first' WHERE kind = 'script.root'"
    )
    await patching.work()


@pytest.mark.parametrize("how", ["storage agent", "forbidden"])
async def test_it_gives_a_node_that_cannot_be_checked_time_to_begin_its_reboot(shop, patching, how):
    if how == "storage agent":
        await shop.database.query("UPDATE nodes SET role = 'storage' WHERE node_id = 'h2'")
    await run_script(shop, patching, ["h2"], watch_ms=0)
    assert await patching.end_check(reason="rejected-kind-not-allowed") == (how == "forbidden")
    await patching.work(after_s=120)
    assert "may have scheduled a reboot" in await patching.node("h2")
    await patching.work(after_s=121)
    assert await patching.state() == "succeeded"


@pytest.mark.parametrize(
    ("role", "fields", "watch_s"),
    [("node", {}, 300), ("node", {"watch_ms": 1_800_000}, 1800), ("storage", {"watch_ms": 1_800_000}, 1800)],
)
async def test_it_waits_for_a_reboot_that_a_script_has_hidden_from_the_check(shop, patching, role, fields, watch_s):
    await shop.database.query("UPDATE nodes SET role = $1 WHERE node_id = 'h2'", role)
    await run_script(shop, patching, ["h2"], **fields)
    await patching.work(after_s=watch_s - 10)
    await patching.end_check()
    assert (await patching.enabled(), "--watch" in await patching.node("h2")) == (["h1"], True)
    await patching.work(after_s=11)
    assert (await patching.end_check(), await patching.state()) == (role == "node", "succeeded")


@pytest.mark.parametrize("how", ["rebooted", "no watch"])
async def test_only_the_check_is_left_once_no_reboot_is_expected(shop, patching, how):
    await run_script(shop, patching, ["h2"], **({"watch_ms": 0} if how == "no watch" else {}))
    if how == "rebooted":
        await shop.database.query("UPDATE node_sessions SET boot_id = 'second' WHERE node_id = 'h2'")
        await patching.work()
    assert await patching.enabled() == ["h1"]
    assert (await patching.end_check(), await patching.enabled()) == (1, ["h1", "h2"])


@pytest.mark.parametrize("how", ["command runs", "returning", "cancelled", "disabled before"])
async def test_nobody_enables_a_host_between_its_command_and_its_check(shop, patching, how):
    if how == "disabled before":
        await shop.ask("POST", "capacity/disable", {"node_ids": ["h2"]})
    await patching.begin(["h2"])
    if how == "returning":
        await patching.end_command(passes_check=False)
    elif how == "cancelled":
        await shop.ask("POST", f"{patching.path}/cancel")
    request = {"node_ids": ["h1", "h2"], "vcpu_factor": 6}
    assert patching.path.removeprefix("rollouts/") in await shop.refused("POST", "capacity/enable", request)
    assert await patching.enabled() == ["h1"]
    await patching.end_command()
    await shop.ask("POST", "capacity/enable", request)


@pytest.mark.parametrize(
    ("reported", "stays"),
    [
        ({"reason": "download-failed"}, True),
        ({"reason": "start-failed", "made": True, "guest_down": True}, True),
        ({"reason": "start-failed", "made": True}, False),
        ({"reason": "disk-full", "made": True}, False),
    ],
)
async def test_a_failed_vm_stays_on_its_host_if_its_guest_surely_does_not_run(shop, hosts, patching, reported, stays):
    await patching.stop_web()
    await shop.order("bad", runs=False, node_id="h1")
    await shop.work()
    statuses = [
        status(entry, messages.INSTANCE_STATE_FAILED, **reported)
        if entry.name == "bad"
        else status(entry, entry.state, made=True)
        for entry in await hosts.entries("h1")
    ]
    await shop.signs("h1", *statuses, at_ms=shop.now_ms, room=linked_room("h1"), knows_assignments=True)
    await shop.work()
    await patching.begin()
    await patching.work(after_s=31)
    assert (await patching.state(), await patching.sent()) == (("running", ["h1"]) if stays else ("halted", []))


@pytest.mark.parametrize("is_disabled_by_hand", [False, True])
async def test_another_rollout_enables_a_host_whose_command_has_failed(shop, patching, is_disabled_by_hand):
    await patching.begin_script(["h2"])
    await patching.end_script("h2", 6, "exit-code")
    assert "another rollout" in await patching.node("h2")
    if is_disabled_by_hand:
        await shop.ask("POST", "capacity/disable", {"node_ids": ["h2"]})
    await patching.begin(["h2"])
    await patching.end_command()
    assert (await patching.state(), "h2" in await patching.enabled()) == ("succeeded", not is_disabled_by_hand)


async def test_a_host_says_that_a_pause_holds_its_migrations(shop, patching):
    await shop.ask("POST", "dispatch/pause", {"kind": "instance.snapshot", "reason": "bad firmware"})
    await patching.begin(["h1"])
    await patching.work(after_s=3600)
    assert (await patching.state(), "bad firmware" in await patching.node()) == ("running", True)
    await shop.ask("POST", "dispatch/resume", {"kind": "instance.snapshot"})
    await patching.work()
    assert ("migrating away" in await patching.node(), await patching.moves()) == (True, 1)


async def test_nobody_is_advised_to_cancel_a_command_that_has_ended(shop, patching):
    await patching.begin(["h2"])
    await patching.end_command(passes_check=False)
    refusal = await shop.refused("POST", f"{patching.path}/exclude", {"node_id": "h2"})
    assert ("commands cancel" in refusal, "its command has ended" in refusal) == (False, True)
