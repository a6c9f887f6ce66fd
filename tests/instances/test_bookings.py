"""A booking's life: the clock, dirty GPUs, nodes that are away, lost, upgraded or lying, and repairs."""

from dataclasses import replace

import pytest

from bettercompute.capacity.deliveries import sums_of
from bettercompute.controllers.retention import DAY_MS, RetentionController
from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.devices.files import CAPABILITIES
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.assignments import slice_of
from bettercompute.services import nodes
from bettercompute.services.bookings import lifecycle
from bettercompute.services.capacity import hosts as capacity_hosts
from bettercompute.services.migration import losses
from bettercompute.store import bookings, conditions
from tests.event_payloads import documented_events as documented_events  # noqa: PLC0414 - a fixture
from tests.instances.gpu_fleet import HOUR_MS, WORLD, GpuNode
from tests.instances.gpu_fleet import fleet as fleet  # noqa: PLC0414 - a fixture
from tests.instances.made_up_hosts import add_host


def slice_name(booking):
    return slice_of(booking.allocations[0].allocation_id)


async def lose(fleet, node):
    await fleet.connect(node, False)
    await fleet.ask(losses.declare, node.node_id, why="fire")


async def test_the_clock_hands_gpus_over_and_an_extension_changes_no_state(fleet):
    node = await fleet.add("g1")
    monday = await fleet.book(in_hours=1, vcpus=4, memory_bytes=1 << 30)
    tuesday = await fleet.book(after=monday, owner="lab")
    await fleet.becomes(monday, "booked")
    assert not node.gpus.slices

    await fleet.later(HOUR_MS)
    await fleet.becomes(monday, "active")
    assert node.gpus.slices == {slice_name(monday): messages.ResourceLimits(cpu_millis=4000, memory_bytes=1 << 30)}
    node.gpus.run(*monday.allocations[0].devices)

    await fleet.later(HOUR_MS)
    await fleet.becomes(tuesday, "active")
    assert (node.gpus.processes, set(node.gpus.slices)) == ({}, {slice_name(tuesday)})
    assert await fleet.events(monday) == ["booked", "waiting", "active", "ending", "ended"]

    await fleet.ask(lifecycle.extend, tuesday.booking_id, until_ms=tuesday.ends_at_ms + HOUR_MS)
    await fleet.until(lambda: node.section.assignments[0].ends_at_ms == tuesday.ends_at_ms + HOUR_MS)
    await fleet.later(HOUR_MS)
    assert await fleet.events(tuesday) == ["booked", "waiting", "active", "other end"]

    cancelled = await fleet.ask(lifecycle.end, (await fleet.book(in_hours=5)).booking_id)
    assert (cancelled.state, cancelled.starts_at_ms) == ("ended", cancelled.ends_at_ms)

    # Only what its node has signed as gone is deleted.
    await fleet.later(401 * DAY_MS)
    await RetentionController(fleet.database).reconcile()
    assert [row["booking_id"] for row in await fleet.database.query("SELECT * FROM bookings")] == [tuesday.booking_id]


@pytest.mark.parametrize("fault", ["process", "reset"])
async def test_a_dirty_gpu_is_kept_back_while_the_others_change_hands(fleet, fault):
    node = await fleet.add("g1")
    first = await fleet.becomes(await fleet.book(), "active")
    waits, goes_on = await fleet.book(gpus=1, after=first), await fleet.book(gpus=7, after=first)
    [dirty] = waits.allocations[0].devices
    if fault == "process":
        node.gpus.run(dirty, immortal=True)
    else:
        node.gpus.refuses_reset.add(dirty)

    await fleet.later(HOUR_MS)
    await fleet.becomes(goes_on, "active")
    [waiting] = (await fleet.becomes(waits, "waiting", "device-not-clean")).allocations
    assert f"GPU {dirty} of g1 is not clean: " in waiting.message
    assert ("pid 1001" if fault == "process" else "reset failed") in waiting.message
    assert waiting.allocation_id not in {entry.allocation_id for entry in node.section.assignments}
    assert (await fleet.becomes(first, "ending", "device-not-clean")).allocations[0].held == {dirty}

    node.gpus.immortal.clear()
    node.gpus.refuses_reset.clear()
    assert not (await fleet.becomes(waits, "active")).allocations[0].risk
    assert await fleet.events(waits) == ["booked", "waiting", "at risk: device-not-clean", "active"]
    assert (await fleet.get(first)).state == "ended"


async def test_a_strangers_process_is_left_alone_and_a_repair_takes_another_gpu_of_the_node(fleet):
    node = await fleet.add("g1")
    booking = await fleet.book(gpus=1)
    [used] = booking.allocations[0].devices
    node.gpus.run(used)
    await fleet.becomes(booking, "waiting", "device-not-clean")
    repair = await fleet.ask(lifecycle.repair, booking.booking_id)
    assert (repair.moves[0].node_id, used in repair.moves[0].device_ids, repair.loses) == ("g1", False, [])
    await fleet.becomes(booking, "active")
    await fleet.until(lambda: len(node.section.assignments) == 1)
    assert list(node.gpus.processes) == [used]


async def test_a_node_that_is_offline_at_the_change_never_has_both_active(fleet):
    node = await fleet.add("g1")
    first = await fleet.becomes(await fleet.book(), "active")
    second = await fleet.book(after=first, owner="lab")
    distant = await fleet.book(in_hours=48)
    await fleet.connect(node, False)
    await fleet.controller.reconcile()
    assert await fleet.events(first) == ["waiting", "active"], "a restart is no risk"

    await fleet.later(bookings.AWAY_MS)
    await fleet.later(HOUR_MS)
    await fleet.becomes(first, "ending", "node-away")
    await fleet.becomes(second, "waiting", "node-away")
    assert set(node.gpus.slices) == {slice_name(first)}
    assert await bookings.due(fleet.database) == [], "waiting costs nothing"

    await fleet.connect(node, True)
    await fleet.becomes(second, "active")
    assert await fleet.events(first) == ["waiting", "active", "at risk: node-away", "ending", "ended"]
    assert await fleet.events(second) == ["booked", "at risk: node-away", "waiting", "active"]
    assert await fleet.events(distant) == ["booked"]
    last = await fleet.database.query("SELECT payload ->> 'state' AS state FROM outbox ORDER BY id DESC LIMIT 2")
    assert [row["state"] for row in last] == ["active", "ended"]


async def test_a_later_end_on_one_node_gets_the_customer_no_other_node_for_so_long(fleet, database):
    await fleet.add("g1"), await fleet.add("g2")
    booking = await fleet.becomes(await fleet.book(nodes=2), "active")
    await database.query("UPDATE allocations SET ends_at = ends_at + interval '1 year' WHERE node_id = 'g1'")
    await database.query("UPDATE bookings SET ends_at = ends_at + interval '1 year'")
    await fleet.add("g3")
    repair = await fleet.ask(lifecycle.repair, booking.booking_id, leave=["g1"])
    assert [one.ends_at_ms for one in repair.booking.allocations if one.node_id == "g3"] == [booking.ends_at_ms]


async def test_a_repair_replaces_only_the_node_that_is_offline_and_that_node_cleans_up_when_it_returns(fleet):
    away, stays = await fleet.add("g1"), await fleet.add("g2")
    booking = await fleet.becomes(await fleet.book(nodes=2), "active")
    away.gpus.run(*booking.allocations[0].devices)
    with pytest.raises(Refused, match=r"no node of this booking is offline.*--replace g1"):
        await fleet.ask(lifecycle.repair, booking.booking_id)
    await fleet.connect(away, False)
    await fleet.later(bookings.AWAY_MS)
    with pytest.raises(Refused, match="fits nowhere"):
        await fleet.ask(lifecycle.repair, booking.booking_id)
    with pytest.raises(Refused, match="name some of g1, g2"):
        await fleet.ask(lifecycle.repair, booking.booking_id, leave=["g9"])

    spare = await fleet.add("g3")
    other = await fleet.book(after=replace(booking, ends_at_ms=booking.ends_at_ms - 1), node_ids=("g3",))
    with pytest.raises(Refused, match="no-devices 1; a repair needs capacity until the booking ends"):
        await fleet.ask(lifecycle.repair, booking.booking_id, dry_run=True)
    await fleet.ask(lifecycle.end, other.booking_id)
    before = await fleet.get(booking)
    plan = await fleet.ask(lifecycle.repair, booking.booking_id, dry_run=True)
    assert [(move.from_node_id, move.node_id) for move in plan.moves] == [("g1", "g3")]
    assert "processes on g1 are killed" in plan.loses[0]
    assert (await fleet.get(booking)).allocations == before.allocations

    assert (await fleet.ask(lifecycle.repair, booking.booking_id)).moves == plan.moves
    repaired = await fleet.becomes(booking, "active")
    assert (repaired.node_ids, repaired.starts_at_ms, repaired.ends_at_ms) == (
        ["g2", "g3"],
        booking.starts_at_ms,
        booking.ends_at_ms,
    )
    assert [one.stage for one in repaired.allocations] == ["ending", "active", "active"]

    await fleet.connect(away, True)
    await fleet.until(lambda: not away.section.assignments)
    assert not any((away.gpus.processes, away.gpus.slices, stays.gpus.resets, spare.gpus.resets))
    assert await fleet.events(booking) == ["waiting", "active", "at risk: node-away", "waiting", "active"]


async def test_a_lost_node_ends_its_allocations_and_loses_nothing_if_it_returns(fleet):
    node = await fleet.add("g1")
    running = await fleet.becomes(await fleet.book(), "active")
    distant = await fleet.book(in_hours=48)
    node.gpus.run(*running.allocations[0].devices)
    await lose(fleet, node)
    for booking in (running, distant):
        await fleet.becomes(booking, "ended", "host-lost")
        assert (await fleet.events(booking))[-2:] == ["ended", "at risk: host-lost"]
    assert len(await bookings.search(fleet.database, bookings.Filter(), page_size=9)) == 2, "they need a repair"
    async with fleet.database.transaction() as transaction:
        await capacity_hosts.check_empty(transaction, "g1")
    with pytest.raises(Refused, match="bookings repair"):
        await fleet.ask(lifecycle.extend, running.booking_id, until_ms=running.ends_at_ms + 1)

    await fleet.add("g2")
    assert (await fleet.ask(lifecycle.repair, distant.booking_id)).booking.state == "booked"

    await fleet.connect(node, True)
    assert (await fleet.becomes(running, "active")).allocations[0].held == set(running.allocations[0].devices)
    assert (len(node.gpus.processes), node.gpus.resets) == (8, {})
    await fleet.until(lambda: len(node.section.assignments) == 1)
    assert [one.stage for one in (await fleet.get(distant)).allocations] == ["ended", "booked"]


async def install(fleet, *, model=None, has_driver=True):
    """Connect a server with an empty disk as g1."""
    await fleet.nodes["g1"].part.close()
    node = fleet.nodes["g1"] = GpuNode("g1", fleet.now_ms)
    for device in node.gpus.devices:
        device.model, device.uuid = model or device.model, device.uuid if has_driver else ""
    await node.part.start(DaemonConfig())
    await fleet.connect(node, True)
    await fleet.until(lambda: node.signed is not None and node.signed.room.devices)
    return node


async def book_and_lose(fleet):
    node = await fleet.add("g1")
    running = await fleet.becomes(await fleet.book(), "active")
    distant = await fleet.book(in_hours=48)
    await lose(fleet, node)
    await fleet.controller.reconcile()
    return running, distant


async def states(fleet, *booked):
    return [(await fleet.get(booking)).state for booking in booked]


@pytest.mark.parametrize("has_driver", [True, False])
async def test_a_server_with_another_model_gets_no_booking_of_a_lost_node(fleet, has_driver):
    running, distant = await book_and_lose(fleet)
    await install(fleet, model="NVIDIA L4", has_driver=has_driver)
    assert await states(fleet, running, distant) == ["ended", "ended"]
    assert not (await fleet.section("g1")).assignments
    await fleet.add("g2")
    await fleet.ask(lifecycle.repair, running.booking_id)
    assert (await fleet.becomes(running, "active")).node_ids == ["g2"]


async def test_a_reinstalled_server_keeps_its_booked_gpus_until_its_driver_names_them(fleet):
    running, distant = await book_and_lose(fleet)
    await install(fleet, model="nvidia 10de:2330", has_driver=False)
    with pytest.raises(Refused):
        await fleet.book()
    await install(fleet)
    await fleet.becomes(running, "active")
    await fleet.becomes(distant, "booked")


async def test_a_new_node_gets_a_booking_of_a_forgotten_one_only_by_a_repair(fleet):
    running, distant = await book_and_lose(fleet)
    await nodes.forget(fleet.context, node_id="g1", forgotten_by="test")
    await fleet.nodes.pop("g1").part.close()
    await fleet.add("g1")
    assert await states(fleet, running, distant) == ["ended", "ended"]
    await fleet.becomes(running, "ended", "host-forgotten")
    await fleet.ask(lifecycle.repair, running.booking_id, node_id="g1")
    await fleet.becomes(running, "active")
    await fleet.ask(lifecycle.end, distant.booking_id)
    await fleet.becomes(await fleet.book(in_hours=48), "booked")


async def test_a_forgotten_server_that_still_runs_a_booking_keeps_it(fleet):
    running, _ = await book_and_lose(fleet)
    node = fleet.nodes["g1"]
    node.gpus.run(*running.allocations[0].devices)
    await nodes.forget(fleet.context, node_id="g1", forgotten_by="test")
    await add_host(fleet.database, "g1", claimed=CAPABILITIES)
    await fleet.connect(node, True)
    await fleet.becomes(running, "active")
    assert (len(node.gpus.processes), node.gpus.resets) == (8, {})


async def test_another_model_puts_the_booking_of_a_node_that_was_never_lost_at_risk(fleet):
    await fleet.add("g1")
    booking = await fleet.book(in_hours=2)
    await install(fleet, model="NVIDIA L4")
    assert "at risk: device-missing" in await fleet.events(booking)


async def delivered_gpu_hours(fleet, booking):
    found = await fleet.get(booking)
    sums = [sums_of(one.delivery, one.devices, until_ms=found.now_ms) for one in found.allocations]
    return round(sum(one.delivered_ms for one in sums) / HOUR_MS)


async def report_model(fleet, model, *, count=8, has_driver=True):
    """Let g1 report another name for some GPUs, and keep its records."""
    body = fleet.nodes["g1"].statement()
    for device in body.room.devices[:count]:
        device.model, device.uuid = model, device.uuid if has_driver else ""
    await fleet.signs(body)


async def test_a_booking_waits_unbilled_on_another_model_until_its_own_is_back(fleet):
    await fleet.add("g1")
    booking = await fleet.book(in_hours=1, hours=9)
    await install(fleet, model="NVIDIA L4")
    await fleet.later(2 * HOUR_MS)
    await fleet.becomes(booking, "waiting", "device-missing")
    assert await delivered_gpu_hours(fleet, booking) == 0
    await install(fleet)
    await fleet.becomes(booking, "active")


async def test_a_running_booking_is_not_billed_for_another_model_until_its_repair(fleet):
    await fleet.add("g1")
    booking = await fleet.becomes(await fleet.book(hours=9), "active")
    await fleet.later(HOUR_MS)
    await install(fleet, model="NVIDIA L4")
    await fleet.becomes(booking, "active")
    await fleet.later(2 * HOUR_MS)
    assert await delivered_gpu_hours(fleet, booking) == 8
    await fleet.add("g2")
    await fleet.ask(lifecycle.repair, booking.booking_id)
    await fleet.until(lambda: len(fleet.nodes["g2"].signed.assignments))
    assert (await fleet.becomes(booking, "active")).node_ids[-1] == "g2"
    await fleet.later(HOUR_MS)
    assert await delivered_gpu_hours(fleet, booking) == 16


@pytest.mark.parametrize(
    ("model", "options", "billed_gpus"),
    [
        ("NVIDIA L4", {}, 0),
        ("NVIDIA L4", {"count": 1}, 7),
        ("NVIDIA L4", {"has_driver": False}, 0),
        ("nvidia 10de:2330", {"has_driver": False}, 8),
        ("GH100 [H100 SXM5 80GB]", {"has_driver": False}, 8),
    ],
    ids=["all", "one", "without its driver", "unnamed", "alias"],
)
async def test_only_the_time_of_a_gpu_of_another_model_is_not_billed(fleet, model, options, billed_gpus):
    node = await fleet.add("g1")
    booking = await fleet.becomes(await fleet.book(hours=9), "active")
    for _ in range(2):
        await report_model(fleet, model, **options)
        await fleet.later(HOUR_MS)
        assert ("at risk: device-missing" in await fleet.events(booking)) == (billed_gpus < 8)
        await fleet.signs(node.statement())
        await fleet.later(HOUR_MS)
    assert await delivered_gpu_hours(fleet, booking) == 2 * (billed_gpus + 8)


async def test_a_rare_gpu_that_its_driver_renames_is_billed_and_only_at_risk(fleet):
    await fleet.add("g1")
    await report_model(fleet, "Graphics Device")
    booking = await fleet.becomes(await fleet.book(hours=9), "active")
    await report_model(fleet, "NVIDIA Graphics Device")
    await fleet.later(HOUR_MS)
    assert await delivered_gpu_hours(fleet, booking) == 8
    assert "at risk: device-missing" in await fleet.events(booking)


RARE = "NVIDIA GeForce GTX 970"


@pytest.mark.parametrize(
    ("booked", "model", "has_driver", "billed_gpus"),
    [
        (RARE, "NVIDIA L4", True, 0),
        (RARE, "NVIDIA L4", False, 0),
        (RARE, "NVIDIA GeForce GTX 960", True, 0),
        (f"{RARE} Ti", RARE, True, 0),
        ("GeForce GTX 970", RARE, True, 8),
        (RARE, "GM204 [GeForce GTX 970 OEM]", False, 8),
        (RARE, "NVIDIA Graphics Device", True, 8),
        ("NVIDIA Graphics Device", "NVIDIA L4", True, 8),
        ("AD104GL", "NVIDIA L2", True, 8),
    ],
)
async def test_a_rare_gpu_is_not_billed_while_it_is_another_product(fleet, booked, model, has_driver, billed_gpus):
    await fleet.add("g1")
    await install(fleet, model=booked)
    booking = await fleet.becomes(await fleet.book(hours=9), "active")
    await report_model(fleet, model, has_driver=has_driver)
    await fleet.later(HOUR_MS)
    assert await delivered_gpu_hours(fleet, booking) == billed_gpus
    await report_model(fleet, booked)
    await fleet.later(HOUR_MS)
    assert await delivered_gpu_hours(fleet, booking) == billed_gpus + 8


async def test_a_whole_node_with_two_models_is_billed_in_full(fleet):
    await fleet.add("g1")
    await report_model(fleet, "NVIDIA L4", count=1)
    booking = await fleet.book(gpus=7, hours=9, binding="node")
    await fleet.becomes(booking, "active")
    await report_model(fleet, "NVIDIA L4", count=1)
    await fleet.later(HOUR_MS)
    assert await delivered_gpu_hours(fleet, booking) == 8


async def test_a_daemon_that_is_downgraded_or_upgraded_in_the_middle_of_a_booking(fleet):
    node = await fleet.add("g1")
    enforced = await fleet.becomes(await fleet.book(gpus=2), "active")
    limited = await fleet.book(gpus=4, in_hours=1, hours=2, vcpus=1)
    short = await fleet.book(gpus=2, in_hours=1)
    plain = await fleet.book(gpus=2, in_hours=1, hours=2, owner="lab")
    assert set(plain.allocations[0].devices) == set(enforced.allocations[0].devices)

    node.is_old = True
    await fleet.until(lambda: not node.section.assignments)
    await fleet.later(HOUR_MS)
    await fleet.becomes(enforced, "ending", "old-daemon")
    await fleet.becomes(plain, "waiting", "device-in-use")
    await fleet.becomes(limited, "waiting", "old-daemon")
    await fleet.becomes(short, "active")
    assert "at risk: old-daemon" in await fleet.events(limited)
    assert not node.section.assignments
    pid = node.gpus.run(*short.allocations[0].devices)

    node.is_old = False
    for booking in (plain, limited):
        await fleet.becomes(booking, "active")
    assert {one.pid for found in node.gpus.processes.values() for one in found} == {pid}
    await fleet.later(HOUR_MS)
    await fleet.becomes(short, "ended")
    assert await fleet.events(short) == ["booked", "active", "ending", "ended"]
    assert not node.gpus.processes


async def test_a_node_speaks_only_for_its_own_allocations(fleet):
    await fleet.add("g1")
    theirs = await fleet.becomes(await fleet.book(), "active")
    liar = await fleet.add("g2")
    liar.connected = False
    entry = theirs.allocations[0].entry
    new = {"allocation_id": WORLD.ids.uuid7()}
    for changes, why in (
        ({"deleted": True}, "on another node"),
        (new | {"owner": "lab"}, "another customer's"),
        (new | {"changed_at_ms": entry.changed_at_ms + 3 * HOUR_MS}, "2 hours ahead"),
        (new | {"booking_id": "x"}, "not UUIDs"),
        (new | {"binding": "x"}, "no valid devices or binding"),
        (new | {"ends_at_ms": 1}, "no valid times"),
        (new | {"ends_at_ms": 1 << 62}, "is invalid"),
    ):
        claimed = messages.DeviceAssignment(**changes)
        body = liar.statement()
        status = body.assignments.add(spec=entry, state=messages.ASSIGNMENT_STATE_ENDING)
        status.spec.MergeFrom(claimed)
        status.allocation_id, status.changed_at_ms = status.spec.allocation_id, status.spec.changed_at_ms
        await fleet.signs(body)
        assert why in " ".join(one.message for one in await conditions.of_node(fleet.database, node_id="g2"))
        assert (await fleet.get(theirs)).allocations == theirs.allocations
    with pytest.raises(Refused, match="not-reported"):
        await fleet.book()
