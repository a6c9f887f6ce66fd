"""A booking's VM stays with its booking, and a booking that is sold gets its VM on a host that is disabled."""

from dataclasses import replace

import pytest

from bettercompute.models.times import rfc3339
from bettercompute.protocol import capabilities, messages
from bettercompute.services.doctor import bookings as doctor_bookings
from bettercompute.services.instances import booked_hosts
from bettercompute.services.storage import failover, spare
from bettercompute.store import fences
from bettercompute.vms import lacks
from bettercompute.workflows.fence import Stage
from tests.instances import gpu_site, played_pool
from tests.instances.gpu_site import CLAIMED, ORDER, Site
from tests.instances.made_up_hosts import host_room
from tests.instances.patching import Patching
from tests.instances.reporting_plane import status
from tests.instances.shop import HOUR_MS, api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures


@pytest.fixture
async def site(shop, monkeypatch):
    monkeypatch.setattr(gpu_site, "status", lambda entry, state, **fields: status(entry, state, layout=1, **fields))
    made = Site(shop)
    for node_id in ("h1", "h2"):
        await made.claim(node_id, *CLAIMED, capabilities.INSTANCE_LIVE_MOVE)
    await made.obey()
    await shop.allow(gpus=8, networks=4)
    await shop.database.query("UPDATE node_sessions SET capabilities = capabilities || '{reboot}', boot_id = node_id")
    return made


@pytest.fixture
async def patching(shop, site):
    made = Patching(shop, None)
    await made.start_gateway()
    return made


async def book(site, *node_ids, in_hours=9):
    times = {"starts_at": rfc3339(site.shop.now_ms + in_hours * HOUR_MS), "duration_ms": 8 * HOUR_MS}
    body = {"gpus": 2, "owner": "acme", "nodes": len(node_ids), "node_ids": node_ids, **times}
    booking = await site.shop.ask("POST", "bookings", body)
    await site.obey()
    return booking["booking_id"]


async def create(site, booking_id, *, runs=False, **fields):
    await site.shop.ask("POST", "instances", ORDER | {"booking_id": booking_id} | fields)
    await site.obey()
    if runs:
        await site.shop.ask("POST", "instances/train/start", who="acme")
        await site.obey()


async def plan_of_drain(shop, **options):
    plan = await shop.ask("POST", "capacity/drain", {"node_id": "h1", "dry_run": True, **options})
    [leaving] = plan["instances"]
    return leaving["node_id"] or leaving["reason"]


async def separated(shop):
    return [f"{node.node_id}: {node.about}" for node in (await shop.doctor(doctor_bookings.check_blocked_vms)).nodes]


async def risk_of(shop, booking_id):
    return (await shop.ask("GET", f"bookings/{booking_id}"))["allocations"][0]["risk"]


def report_missing(monkeypatch, **fields):
    def room():
        made = host_room()
        made.lacks.append(messages.HostLack(message="it is broken", **fields))
        return made

    monkeypatch.setattr(gpu_site, "host_room", room)


@pytest.mark.parametrize("runs", [False, True])
@pytest.mark.parametrize("live", [False, True, None])
async def test_a_drain_leaves_the_vm_until_its_booking_is_repaired(shop, site, patching, runs, live):
    booking_id = await book(site, "h1")
    await create(site, booking_id, runs=runs)
    assert f"bookings repair {booking_id} --replace h1" in await plan_of_drain(shop, live=live)
    await shop.ask("POST", "capacity/drain", {"node_id": "h1", "live": live})
    await shop.work()
    assert await patching.moves() == 0
    await shop.ask("POST", f"bookings/{booking_id}/repair", {"replace": ["h1"]})
    await site.later(20_000)
    await site.obey()
    await shop.work()
    assert await patching.moves() == 1


async def test_a_drain_takes_the_vm_of_a_cancelled_booking(shop, site):
    booking_id = await book(site, "h1")
    await create(site, booking_id)
    await shop.ask("POST", f"bookings/{booking_id}/end")
    assert await plan_of_drain(shop) == "h2"


async def test_drains_do_not_pass_a_vm_between_the_nodes_of_its_booking(shop, site):
    await create(site, await book(site, "h1", "h2"), node_id="h1")
    assert "bookings repair" in await plan_of_drain(shop)
    await shop.ask("POST", "instances/train/move", {"node_id": "h2"})


async def test_a_drain_leaves_a_member_of_a_cluster(shop, site):
    await shop.ask("POST", f"bookings/{await book(site, 'h1')}/cluster", ORDER, who="acme")
    await site.obey()
    assert "bookings repair" in await plan_of_drain(shop)


@pytest.mark.parametrize("runs", [False, True])
async def test_a_move_takes_the_vm_from_its_booking_only_to_a_named_host(shop, site, runs):
    await create(site, await book(site, "h1"), runs=runs)
    assert "bookings repair" in await shop.refused("POST", "instances/train/move", {})
    await shop.ask("POST", "instances/train/move", {"node_id": "h2"})


@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_recovery_follows_the_repair_of_the_booking(shop, site, is_lost):
    booking_id = await book(site, "h1")
    await create(site, booking_id)
    await site.vanish("h1")
    if is_lost:
        await shop.ask("POST", "capacity/h1/lost", {"why": "fire"})
    request = {"image": "demo", "dry_run": True}
    await shop.ask("POST", "instances/train/repair", request)
    await shop.ask("POST", f"bookings/{booking_id}/repair", {})
    assert await separated(shop) == [f"h1: train (booking {booking_id})"]
    await shop.ask("POST", "instances/train/repair", {"image": "demo"})
    assert (await shop.ask("GET", "instances/train"))["node_id"] == "h2"
    assert not await separated(shop)


async def test_a_failover_does_not_wait_for_the_repair_of_the_booking(shop, site):
    async def fail_over():
        async with shop.database.transaction() as transaction:
            await failover.restart(shop.context, transaction, instance_id=vm["instance_id"])
        return (await shop.ask("GET", "instances/train"))["node_id"]

    for node_id in ("h1", "h2"):
        await site.claim(node_id, *CLAIMED, capabilities.INSTANCE_POOLS)
    await played_pool.add(shop, ["h1", "h2"])
    await shop.database.query("UPDATE pools SET failover = true")
    booking_id = await book(site, "h1", in_hours=0)
    await create(site, booking_id, pool=played_pool.POOL)
    await played_pool.let_agent_work(shop)
    await site.obey()
    vm = await shop.ask("GET", "instances/train")
    assert not await spare.find_failover_shortfalls(shop.database)
    await site.vanish("h1")
    await shop.ask("POST", "capacity/h1/lost", {"why": "fire"})
    async with shop.database.transaction() as transaction:
        [fence] = await fences.list_unlifted(transaction)
        await fences.put(transaction, replace(fence, state=Stage.FENCED))
    await shop.database.query("UPDATE workflows SET data = data || jsonb_build_object('fenced_at_ms', 1)")
    await shop.database.query("DELETE FROM pool_attachments")
    await site.later(600_000)  # the old guest gets time to leave the network
    assert await fail_over() == "h2"


async def test_a_rollout_does_not_reboot_the_running_vm(site, patching):
    await create(site, await book(site, "h1"), runs=True)
    await patching.begin(["h1"])
    await patching.work(after_s=31)
    turn = await patching.node()
    assert turn.startswith("failed not-drained: train stays")
    assert "bookings repair" in turn
    assert (await patching.moves(), await patching.sent(), await patching.enabled()) == (0, [], ["h1", "h2"])


async def test_a_rollout_reboots_the_host_of_a_stopped_vm(site, patching):
    await create(site, await book(site, "h1"))
    await patching.begin(["h1"])
    assert await patching.sent() == ["h1"]


async def test_the_doctor_finds_a_vm_that_an_earlier_release_took_from_its_booking(shop, site, monkeypatch):
    async def anywhere(_queries, _entry, demand):
        return demand

    booking_id = await book(site, "h1")
    await create(site, booking_id)
    assert not await separated(shop)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(booked_hosts, "steer", anywhere)
        await shop.ask("POST", "instances/train/move", {})
    for _ in range(4):
        await site.obey()
        await shop.work()
    assert await separated(shop) == [f"h2: train (booking {booking_id})"]
    await create(site, booking_id, name="second")
    assert not await separated(shop)


async def test_a_disabled_host_takes_the_vm_of_a_sold_booking_and_nothing_new(shop, site):
    booking_id = await book(site, "h1", in_hours=0)
    await shop.ask("POST", "capacity/disable", {"node_ids": ["h1"]})
    await create(site, booking_id)
    assert len((await shop.ask("GET", "instances/train"))["device_ids"]) == 2
    assert not await risk_of(shop, booking_id)
    assert "disabled" in await shop.refused("POST", "instances", ORDER | {"name": "other", "node_id": "h1"})
    later = {"ends_at": rfc3339(shop.now_ms + 20 * HOUR_MS)}
    assert "disabled" in await shop.refused("POST", f"bookings/{booking_id}/extend", later)


async def test_a_disabled_host_takes_no_vm_before_its_booking_begins(shop, site):
    booking_id = await book(site, "h1")
    await shop.ask("POST", "capacity/disable", {"node_ids": ["h1"]})
    assert "disabled" in await shop.refused("POST", "instances", ORDER | {"booking_id": booking_id})


async def test_a_vm_follows_its_booking_to_a_disabled_host_only_while_that_is_active(shop, site):
    booking_id = await book(site, "h1")
    await create(site, booking_id)
    await shop.ask("POST", f"bookings/{booking_id}/repair", {"replace": ["h1"]})
    await shop.ask("POST", "capacity/disable", {"node_ids": ["h2"]})
    assert "disabled" in await shop.refused("POST", "instances/train/move", {})
    assert "disabled" in await shop.refused("POST", "instances/train/move", {"node_id": "h2"})
    await site.later(9 * HOUR_MS)
    await site.obey()
    assert await plan_of_drain(shop) == "h2"
    await shop.ask("POST", f"bookings/{booking_id}/end")
    assert "disabled" in await shop.refused("POST", "instances/train/move", {"node_id": "h2"})


async def test_a_booking_gets_its_cluster_after_a_failed_script(shop, site, patching):
    booking_id = await book(site, "h1")
    await patching.begin_script()
    assert "disabled" in await shop.refused("POST", "instances", ORDER | {"booking_id": booking_id})
    await patching.end_script("h1", 6, "exit-code")
    await site.later(9 * HOUR_MS)
    await site.obey()
    await shop.ask("POST", f"bookings/{booking_id}/cluster", ORDER, who="acme")
    assert await patching.enabled() == ["h2"]


@pytest.mark.parametrize(
    ("missing", "refusal"),
    [
        ({"reason": "no-kvm", "closes": lacks.INSTANCES}, "unfit"),
        ({"reason": lacks.SHUTTING_DOWN, "closes": lacks.MIGRATIONS}, "rebooting"),
    ],
)
async def test_a_booking_is_at_risk_while_its_disabled_host_refuses_its_vm(shop, site, monkeypatch, missing, refusal):
    booking_id = await book(site, "h1", in_hours=0)
    with monkeypatch.context() as broken:
        report_missing(broken, **missing)
        await site.obey()
        assert not await risk_of(shop, booking_id)
        await shop.ask("POST", "capacity/disable", {"node_ids": ["h1"]})
        await shop.controller.reconcile()
    assert await risk_of(shop, booking_id) == "host-unfit"
    assert refusal in await shop.refused("POST", "instances", ORDER | {"booking_id": booking_id})
    assert len(await shop.database.query("SELECT FROM outbox WHERE type = 'booking.at-risk'")) == 1
    assert not await shop.database.query("SELECT FROM allocations WHERE outages <> '[]'")  # the bill goes on
    await site.obey()
    assert not await risk_of(shop, booking_id)


@pytest.mark.parametrize(
    ("missing", "has_vm"),
    [
        ({"reason": lacks.DISK_LOW, "closes": lacks.INSTANCES}, True),
        ({"reason": lacks.NOT_EXAMINED, "closes": lacks.INSTANCES}, False),
        ({"reason": "no-iommu", "closes": lacks.GPUS}, False),
    ],
    ids=["it has its VM", "bcd has restarted", "a node for containers"],
)
async def test_a_disabled_host_raises_no_false_alarm(shop, site, monkeypatch, missing, has_vm):
    booking_id = await book(site, "h1", in_hours=0)
    if has_vm:
        await create(site, booking_id)
    await shop.ask("POST", "capacity/disable", {"node_ids": ["h1"]})
    report_missing(monkeypatch, **missing)
    await site.obey()
    assert not await risk_of(shop, booking_id)


async def test_a_halt_for_one_booked_host_enables_the_other(site, patching):
    await book(site, "h1", "h2", in_hours=0)
    await patching.begin(max_concurrency="2")
    assert (await patching.state(), await patching.enabled()) == ("halted", ["h1", "h2"])


@pytest.mark.parametrize("hold", ["window", "pause"])
async def test_a_held_turn_gives_way_to_a_booking_and_comes_again(shop, site, patching, hold):
    await shop.order("web", runs=False)
    await site.obey()
    await book(site, "h1")
    await shop.ask("POST", "instances/web/restart")  # the drain waits for a VM that is booting
    await patching.begin(["h1"], **({"window": "00:00-00:30 UTC"} if hold == "window" else {}))
    if hold == "pause":
        await shop.ask("POST", f"{patching.path}/pause", {})
    await patching.work(after_s=1_800)
    assert await patching.enabled() == ["h2"]
    await patching.work(after_s=8 * 3_600 + 1_500)
    assert await patching.enabled() == ["h1", "h2"]
    assert (await patching.node()).startswith("waiting")
    await site.later(15 * HOUR_MS + 400_000)
    await site.obey()
    if hold == "pause":
        await shop.ask("POST", f"{patching.path}/resume", {})
    await patching.work()
    assert (await patching.node()).startswith("running")
