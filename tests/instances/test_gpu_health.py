"""What a GPU's fault means for sales, for bookings and for their usage."""

from datetime import date

import pytest

from bettercompute.capacity import placement
from bettercompute.capacity.deliveries import sums_of
from bettercompute.daemon.config import DaemonConfig
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.services.bookings import lifecycle, usage
from bettercompute.services.capacity import off_sale, room
from bettercompute.services.migration import losses
from bettercompute.store import capacity
from bettercompute.store.instances import EVERYTHING, Scope
from tests.event_payloads import documented_events as documented_events  # noqa: PLC0414 - a fixture
from tests.instances.gpu_fleet import HOUR_MS, GpuNode
from tests.instances.gpu_fleet import fleet as fleet  # noqa: PLC0414 - a fixture
from tests.unit.daemon.devices.devices_bench import FAULTS, G0, G1, G2, G3, PASSING, USABLE


def devices(booking):
    return sorted(key for one in booking.allocations if one.replaced_by is None for key in one.devices)


async def faults(fleet):
    [host] = await capacity.hosts(fleet.database, node_ids=["g1"])
    return {one.device_id: one.fault.reason for one in host.devices if one.HasField("fault")}


async def cause(fleet, fault, *device_ids):
    node = fleet.nodes["g1"]
    if fault == "disabled":
        await fleet.ask(off_sale.disable, "g1", device_ids, why="it rattles")
    for key in () if fault == "disabled" else device_ids:
        if fault == "xid":
            node.gpus.log_xid(key, 79)
        elif fault == "diag-failed":
            await node.part.condemn({key: "it forgets"})
        else:
            node.gpus.faults[key] = fault
    await shows(fleet, dict.fromkeys(device_ids, fault))


async def shows(fleet, wanted):
    async def is_so():
        return await faults(fleet) == wanted

    await fleet.until(is_so)
    await fleet.controller.reconcile()


async def hours(fleet, scope=EVERYTHING):
    """Return the booked and delivered GPU-hours of each owner."""
    days, _ = await usage.days(fleet.database, scope, from_day=date.min, until_day=date.max, days_max=31)
    owners = {day.owner: [one.sums for one in days if one.owner == day.owner] for day in days}
    return {
        owner: tuple(round(sum(each) / HOUR_MS) for each in zip(*sums, strict=True)) for owner, sums in owners.items()
    }


@pytest.mark.parametrize("fault", [*FAULTS, "disabled"])
async def test_a_gpu_with_a_fault_is_sold_to_nobody_and_its_bookings_are_told_or_moved(fleet, fault):
    node = await fleet.add("g1")
    active = await fleet.becomes(await fleet.book(gpus=1, hours=2), "active")
    soon, distant = await fleet.book(gpus=1, in_hours=1), await fleet.book(gpus=1, in_hours=100)
    whole = await fleet.book(in_hours=200, binding="node")
    assert [devices(one) for one in (active, soon, distant)] == [[G0], [G1], [G0]]
    await cause(fleet, fault, G0, G1, G2)

    risk = "at risk: " + ("device-missing" if fault == "gone" else "device-fault")
    assert (await fleet.events(active))[-1] == ("active" if fault in USABLE else risk)
    for booking in (soon, distant):
        assert (devices(await fleet.get(booking)), await fleet.events(booking)) == ([G3], ["booked", "moved"])
    assert await fleet.events(whole) == ["booked", *([] if fault in PASSING else [risk])]
    for asked in ({"gpus": 6}, {"gpus": 1, "binding": "node"}):
        with pytest.raises(Refused, match=f"g1 has 3 GPUs out of service: {fault}"):
            await fleet.book(in_hours=50, **asked)
    assert len(devices(await fleet.book(gpus=5, in_hours=50))) == 5
    await fleet.later(HOUR_MS)
    await fleet.becomes(soon, "active")

    node.gpus.faults.clear()
    if fault not in PASSING:
        await fleet.ask(off_sale.enable, "g1", [G0.upper(), f"0000{G1}", node.gpus.devices[2].uuid])
    await shows(fleet, {})
    assert [(await fleet.get(one)).allocations[0].risk for one in (active, whole)] == ["", ""]
    await fleet.until(lambda: not node.section.cleared)


async def test_a_contained_error_is_billed_and_endangers_neither_its_booking_nor_the_next(fleet):
    node = await fleet.add("g1")
    first = await fleet.becomes(await fleet.book(hours=3), "active")
    second = await fleet.book(after=first, owner="lab")
    node.gpus.shows[G0]["errors"] = 2
    node.gpus.log_xid(G0, 94)
    await shows(fleet, {G0: "needs-reset"})
    with pytest.raises(Refused, match="1 GPU out of service: needs-reset"):
        await fleet.book(in_hours=50)
    await fleet.later(3 * HOUR_MS)
    await fleet.becomes(second, "active")
    assert not [event for one in (first, second) for event in await fleet.events(one) if "risk" in event]
    assert ((await hours(fleet))["acme"], await faults(fleet)) == ((24, 24), {})


async def test_a_slow_gpu_endangers_only_the_booking_that_has_yet_to_get_it(fleet):
    node = await fleet.add("g1")
    first = await fleet.becomes(await fleet.book(), "active")
    second = await fleet.book(after=first)
    node.gpus.shows[G1]["links"] = 18
    node.gpus.shows[G0]["links"] = 16
    await shows(fleet, {G0: "nvlink-down"})
    assert [(await fleet.get(one)).allocations[0].risk for one in (first, second)] == ["", "device-fault"]
    node.gpus.log_xid(G1, 149, "NETIR_LINK_EVT Fatal XC0 i0 Link 00")
    await shows(fleet, {G0: "nvlink-down", G1: "xid"})
    assert (await fleet.get(first)).allocations[0].risk == "device-fault"
    await fleet.ask(off_sale.enable, "g1", [G0, G1])
    await shows(fleet, {})


async def test_a_booking_whose_mig_part_is_gone_is_at_risk_and_not_billed(fleet):
    node = await fleet.add("g1")
    [part] = node.gpus.divide(G0, 1)
    await fleet.until(lambda: part in [one.device_id for one in node.signed.room.devices])
    booking = await fleet.becomes(await fleet.book(gpus=1, hours=9, model="1g.10gb"), "active")
    node.gpus.join(G0)
    await shows(fleet, {part: "part-missing"})
    await fleet.until(lambda: node.signed.assignments[0].outages)
    await fleet.later(2 * HOUR_MS)
    assert ((await fleet.events(booking))[-1], await hours(fleet)) == ("at risk: device-missing", {"acme": (2, 0)})


async def test_an_instance_gets_no_gpu_with_a_fault(fleet):
    node = await fleet.add("g1")
    node.gpus.room.runtimes.append("files")
    node.gpus.room.disk_bytes = 1 << 40
    node.part.spec_changed()
    await cause(fleet, "gone", G0)
    await fleet.until(lambda: node.signed.room.runtimes)
    asked = {"vcpus": 1, "memory_bytes": 1 << 30, "disk_bytes": 1 << 30}
    assert "1 GPU out of service: gone" in (await room.preview(fleet.database, placement.Demand(gpus=8, **asked))).text
    [fit] = (await room.preview(fleet.database, placement.Demand(gpus=7, **asked))).fits
    assert G0 not in [device.device_id for device in fit.devices]


async def test_a_booking_that_cannot_move_waits_and_its_record_says_so(fleet):
    await fleet.add("g1")
    booking = await fleet.book(in_hours=1)
    await cause(fleet, "remap-failed", G3)
    await fleet.later(HOUR_MS)
    assert (
        f"GPU {G3} of g1 is out of service"
        in (await fleet.becomes(booking, "waiting", "device-fault")).allocations[0].message
    )
    await fleet.later(HOUR_MS)
    [part] = (await fleet.becomes(booking, "ended", "not-handed-over")).allocations
    assert (part.message, await hours(fleet)) == ("it ended while it waited (device-fault)", {"acme": (8, 0)})


@pytest.mark.parametrize("named", [{}, {"leave": ["g1"], "node_id": "g1"}])
async def test_a_repair_takes_the_spare_gpu_of_the_same_node(fleet, named):
    await fleet.add("g1")
    booking = await fleet.becomes(await fleet.book(gpus=7), "active")
    await fleet.add("g2")
    await cause(fleet, "xid", G0)
    await fleet.ask(lifecycle.repair, booking.booking_id, dry_run=True, **named)
    assert (await fleet.get(booking)).allocations[0].ends_at_ms == booking.ends_at_ms
    await fleet.ask(lifecycle.repair, booking.booking_id, **named)
    repaired = await fleet.becomes(booking, "active")
    assert (repaired.node_ids, len(devices(repaired)), G0 in devices(repaired)) == (["g1"], 7, False)


async def test_a_booking_that_has_not_begun_gives_way_to_an_extension(fleet):
    await fleet.add("g1")
    first = await fleet.becomes(await fleet.book(gpus=2), "active")
    second = await fleet.book(gpus=2, in_hours=2, owner="lab")
    await fleet.book(gpus=7, in_hours=5)
    assert devices(first) == devices(second)
    with pytest.raises(Refused, match="its GPUs are booked from"):
        await fleet.ask(lifecycle.extend, first.booking_id, until_ms=first.ends_at_ms + 6 * HOUR_MS)
    assert devices(await fleet.get(second)) == devices(second), "a refusal moves nobody"
    await fleet.ask(lifecycle.extend, first.booking_id, until_ms=first.ends_at_ms + 3 * HOUR_MS)
    await fleet.later(2 * HOUR_MS)
    assert devices(await fleet.becomes(second, "active")) == [G2, G3]
    assert devices(await fleet.book(gpus=2, after=await fleet.book(gpus=2, in_hours=20))) == [G2, G3]


async def test_a_restored_database_learns_the_gpus_that_a_booking_was_moved_to(fleet):
    node = await fleet.add("g1")
    booking = await fleet.book(gpus=1, in_hours=1)
    await cause(fleet, "disabled", G0)
    await fleet.later(HOUR_MS)
    await fleet.becomes(booking, "active")
    await fleet.connect(node, False)
    await fleet.database.query("UPDATE capacity SET disabled_gpus = '{}'")
    await fleet.database.query("UPDATE allocation_devices SET device_id = $1, active = false", G0)
    await fleet.database.query(
        "UPDATE allocations SET state = 'booked', assignment = NULL, reported = 0, handed_over_at = NULL,"
        " device_list = $1",
        f"{G0} ",
    )
    await fleet.connect(node, True)
    await fleet.signs(node.statement())
    assert devices(await fleet.becomes(booking, "active")) == [G1]
    assert G1 not in devices(await fleet.book(gpus=7))


async def test_usage_counts_the_gpus_that_were_held_and_only_while_they_worked(fleet):
    node = await fleet.add("g1")
    pid = node.gpus.run(G0)
    booking = await fleet.book(gpus=1, hours=30, binding="node")
    await fleet.becomes(booking, "waiting", "device-not-clean")
    await fleet.later(2 * HOUR_MS)
    node.gpus.end(pid)
    assert (await fleet.becomes(booking, "active")).gpus == 8
    await cause(fleet, "fabric-down", G0, G1)
    await fleet.until(lambda: len(node.signed.assignments[0].outages) == 2)
    await fleet.later(3 * HOUR_MS)
    node.gpus.faults.clear()
    await fleet.until(lambda: all(one.until_ms for one in node.signed.assignments[0].outages))
    assert await hours(fleet) == {"acme": (40, 18)}

    await fleet.connect(node, False)
    await fleet.database.query("UPDATE node_sessions SET last_seen = compute_now()")
    await fleet.later(20 * HOUR_MS)
    assert await hours(fleet) == {"acme": (200, 18)}, "nothing is known while it is offline"
    await fleet.connect(node, True)
    await fleet.until(lambda: node.signed is not None)
    assert await hours(fleet) == {"acme": (200, 178)}

    ended = await fleet.ask(lifecycle.end, booking.booking_id)
    await fleet.later(10 * HOUR_MS)
    assert (await fleet.becomes(booking, "ended", "")).booked_until_ms == booking.ends_at_ms > ended.ends_at_ms
    assert (await hours(fleet), await hours(fleet, Scope(owner="lab"))) == ({"acme": (200, 178)}, {})


async def test_a_booking_that_never_got_its_gpus_or_was_cancelled_says_so(fleet):
    node = await fleet.add("g1")
    node.gpus.run(G0)
    never, later = await fleet.book(), await fleet.book(in_hours=5, owner="lab")
    await fleet.becomes(never, "waiting", "device-not-clean")
    await fleet.later(HOUR_MS)
    [part] = (await fleet.becomes(never, "ended", "not-handed-over")).allocations
    assert (part.message, part.handed_over_at_ms) == ("it ended while it waited (device-not-clean)", None)
    cancelled = await fleet.ask(lifecycle.end, later.booking_id)
    assert (cancelled.booked_from_ms, cancelled.booked_until_ms) == (later.starts_at_ms, later.ends_at_ms)
    assert (cancelled.allocations[0].reason, await hours(fleet)) == ("cancelled", {"acme": (8, 0)})


async def test_a_lost_node_has_delivered_until_it_went_away(fleet):
    node = await fleet.add("g1")
    booking = await fleet.becomes(await fleet.book(gpus=1, hours=9), "active")
    await fleet.later(2 * HOUR_MS)
    await fleet.connect(node, False)
    await fleet.database.query("UPDATE node_sessions SET last_seen = compute_now()")
    await fleet.ask(losses.declare, "g1", why="fire")
    await fleet.later(10 * HOUR_MS)
    assert await hours(fleet) == {"acme": (9, 2)}
    [part] = (await fleet.get(booking)).allocations
    assert round(sums_of(part.delivery, part.devices, until_ms=part.ends_at_ms).delivered_ms / HOUR_MS) == 2


@pytest.mark.parametrize("meanwhile", ["nothing", "lost", "ended", "repaired", "kept its disk"])
async def test_the_downtime_of_a_reinstalled_node_is_not_delivered(fleet, meanwhile):
    node = await fleet.add("g1")
    booking = await fleet.becomes(await fleet.book(gpus=1, hours=20), "active")
    await fleet.later(2 * HOUR_MS)
    await fleet.connect(node, False)
    await fleet.database.query("UPDATE node_sessions SET last_seen = compute_now()")
    if meanwhile == "lost":
        await fleet.ask(losses.declare, "g1", why="fire")
    await fleet.later(5 * HOUR_MS)
    if meanwhile == "ended":
        await fleet.ask(lifecycle.end, booking.booking_id)
    if meanwhile == "repaired":
        await fleet.add("g2")
        await fleet.ask(lifecycle.repair, booking.booking_id)
    if meanwhile != "kept its disk":
        await node.part.close()
        node = fleet.nodes["g1"] = GpuNode("g1", fleet.now_ms)
        await node.part.start(DaemonConfig())
    node.session_id = "second"
    await fleet.database.query("UPDATE node_sessions SET session_id = 'second' WHERE node_id = 'g1'")
    await fleet.connect(node, True)
    await fleet.controller.reconcile()
    await fleet.until(lambda: any(one.state != messages.ASSIGNMENT_STATE_WAITING for one in node.signed.assignments))
    await fleet.becomes(booking, "ended" if meanwhile == "ended" else "active")
    await fleet.later(3 * HOUR_MS)
    expected = {"ended": (7, 2), "kept its disk": (10, 10)}.get(meanwhile, (10, 5))
    assert await hours(fleet) == {"acme": expected}

    if meanwhile == "nothing":  # neither a later outage nor a later time offline replaces the downtime
        body = node.statement()
        [device_id] = booking.allocations[0].devices
        body.assignments[0].outages.add(device_id=device_id, from_ms=fleet.now_ms() - HOUR_MS)
        await fleet.signs(body)
        await fleet.connect(node, False)
        await fleet.database.query("UPDATE node_sessions SET last_seen = compute_now()")
        await fleet.later(HOUR_MS)
        assert await hours(fleet) == {"acme": (11, 4)}


async def test_a_nodes_cluster_is_not_sold_to_a_second_customer(fleet):
    node = await fleet.add("g1")
    node.gpus.room.in_cluster = True
    node.part.spec_changed()
    await fleet.until(lambda: node.signed.room.in_cluster)
    second = await fleet.book(in_hours=2, binding="kubernetes", owner="zeta")
    await fleet.becomes(await fleet.book(binding="kubernetes"), "active")
    await fleet.until(lambda: node.signed.room.cluster_owner)
    assert (await fleet.events(second))[-1] == "at risk: other-cluster"
    with pytest.raises(Refused, match="another customer's pods"):
        await fleet.book(in_hours=5, binding="kubernetes", owner="zeta")
    await fleet.book(in_hours=5, binding="kubernetes")
