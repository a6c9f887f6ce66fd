"""GPUs over time in a real database, through the API, with nodes that are rows."""

import asyncio
import hashlib
from datetime import UTC, datetime, timedelta

import pytest

from bettercompute.capacity.calendar import BookingDemand
from bettercompute.capacity.placement import Demand
from bettercompute.errors import Refused
from bettercompute.protocol import capabilities, messages
from bettercompute.services.bookings import lifecycle
from bettercompute.services.capacity import room
from bettercompute.store import capacity
from bettercompute.store.errors import StatementFailed
from bettercompute.testing import postgres
from tests.instances.capacity_requests import app, ask  # noqa: F401 - fixtures
from tests.instances.made_up_hosts import CLAIMED, GIB, add_node, host_room, report, until_waiting
from tests.unit.api.conftest import context  # noqa: F401 - a fixture

# ruff: noqa: F811 - tests name the imported fixtures

H100 = "NVIDIA H100 80GB HBM3"
MONDAY = datetime(2031, 3, 10, tzinfo=UTC)
MONDAY_MS = int(MONDAY.timestamp()) * 1000
DAY_MS = 86_400_000


@pytest.fixture(autouse=True)
async def _sunday(database):
    await postgres.freeze_clock(database, now_ms=MONDAY_MS - DAY_MS)


def at(day):
    return (MONDAY + timedelta(days=day)).isoformat()


def during(start, end, **asked):
    return {"gpus": 8, "starts_at": at(start), "ends_at": at(end)} | asked


def gpu_room(count=8, *, runtime=True):
    stated = host_room()
    stated.takes_assignments = True
    stated.devices.extend(messages.HostDevice(device_id=f"g{n}", model=H100, uuid=f"GPU-{n}") for n in range(count))
    if not runtime:
        stated.ClearField("runtimes")
    return stated


async def add_gpu_node(database, node_id, stated, *, labels=None):
    claimed = (*(CLAIMED if stated and stated.runtimes else ()), "devices.limits", capabilities.BINDING_KUBERNETES)
    await add_node(database, node_id, labels=labels, claimed=claimed)
    async with database.transaction() as transaction:
        await capacity.insert(transaction, node_ids=[node_id])
        await capacity.configure(transaction, node_ids=[node_id], enabled=True, terms={})
    await report(database, node_id, stated)


async def place(database, allocation_id, **asked):
    async with database.transaction() as transaction:
        demand = Demand(**{"vcpus": 1, "memory_bytes": GIB, "disk_bytes": GIB} | asked)
        return await room.place(transaction, demand, allocation_id=allocation_id)


async def set_state(database, allocation_id, state):
    async with database.transaction() as transaction:
        await room.lock_host(transaction, "n1")
        await room.set_state(transaction, allocation_id, state)


async def shortage(database):
    rows = await database.query("SELECT message FROM node_conditions WHERE type = 'CapacityShort' AND status = 'true'")
    return "".join(row["message"] for row in rows)


def devices_of(booking):
    return [allocation["device_ids"] for allocation in booking["allocations"]]


async def test_monday_and_tuesday_follow_each_other_and_what_overlaps_gets_the_next_free_time(ask, database):
    await add_gpu_node(database, "n1", gpu_room(runtime=False))
    monday = await ask("POST /v1/bookings", during(0, 1, model="h100"), status=201)
    tuesday = await ask("POST /v1/bookings", during(1, 2), status=201)
    assert devices_of(monday) == devices_of(tuesday) == [[f"g{n}" for n in range(8)]]
    assert monday["model"] == H100
    first_allocation = monday["allocations"][0]["allocation_id"]

    wednesday = "the next free time is from 2031-03-12T00:00:00Z until 2031-03-13T00:00:00Z"
    refusal = await ask("POST /v1/bookings", during(0.5, 1.5), status=409)
    assert refusal == f"fits nowhere: 1 node. no-devices 1; {wednesday}"
    refusal = await ask(f"POST /v1/bookings/{monday['booking_id']}/extend", {"ends_at": at(2)}, status=409)
    assert "on n1 its GPUs are booked from 2031-03-11T00:00:00Z" in refusal
    assert refusal.endswith(wednesday)

    await ask("POST /v1/bookings", during(3, 400, gpus=1), status=201)
    extend = f"POST /v1/bookings/{tuesday['booking_id']}/extend"
    assert "from 2031-03-13T00:00:00Z: extend it until then" in await ask(extend, {"ends_at": at(4)}, status=409)
    assert "already lasts until" in await ask(extend, {"ends_at": at(1.5)}, status=400)
    assert (await ask(extend, {"ends_at": at(3)}))["ends_at"] == "2031-03-13T00:00:00.000Z"

    preview = await ask("POST /v1/capacity/preview", during(0.5, 1.5), token="viewer")
    assert (preview["node_ids"], datetime.fromisoformat(preview["next_free_at"]).isoformat()) == ([], at(400))
    preview = await ask("POST /v1/capacity/preview", during(400, 401, gpus=2, node_ids=["n1"]))
    assert (preview["device_ids"], preview["model"], preview["next_free_at"]) == ({"n1": ["g1", "g2"]}, H100, None)
    shown = await ask("GET /v1/capacity/n1")
    assert (shown["reason"], shown["instances"], shown["bookings"], shown["free"]["devices"]) == ("", 0, 3, 8)
    assert "has 3 bookings: end or repair" in await ask("DELETE /v1/nodes/n1", status=409)

    await ask(f"POST /v1/bookings/{tuesday['booking_id']}/end", {})
    assert "has ended" in await ask(extend, {"ends_at": at(3)}, status=409)
    await ask("POST /v1/bookings", during(1, 3), status=201)
    await database.query("UPDATE allocation_devices SET active = true WHERE allocation_id = $1", first_allocation)
    shown = await ask("GET /v1/capacity/n1")
    assert ({gpu["booking_id"] for gpu in shown["gpus"]}, shown["free"]["devices"]) == ({monday["booking_id"]}, 0)

    by_hand = "UPDATE allocation_devices SET active = true WHERE device_id = 'g0'"
    with pytest.raises(StatementFailed, match="allocation_devices_one_holder"):
        await database.query(by_hand)


async def test_two_nodes_are_booked_whole_or_not_at_all_when_eight_clients_want_them(context, database):
    for n in range(5):
        await add_gpu_node(database, f"n{n}", gpu_room())
    demand = BookingDemand(gpus=8, nodes=2, starts_at_ms=MONDAY_MS, ends_at_ms=MONDAY_MS + DAY_MS)

    async def client():
        try:
            # Not `retrying`: a deadlock must fail the test.
            async with database.transaction() as transaction:
                return (await lifecycle.create(context, transaction, demand, asked_by="test")).node_ids
        except Refused as refused:
            return refused.message

    # The clients choose n0 and n1, which are gone once they have the locks. That leaves one pair for the eight.
    async with database.transaction() as first:
        await lifecycle.create(context, first, demand, asked_by="test")
        clients = asyncio.gather(*(client() for _ in range(8)))
        await until_waiting(database)
    answers = await clients
    assert [list(one) for one in answers if not isinstance(one, str)] == [["n2", "n3"]]
    [refusal] = {one for one in answers if isinstance(one, str)}
    assert refusal == (
        "needs 2 nodes, and fits on 1 of 5 nodes. no-devices 4; the next free time is from 2031-03-11T00:00:00Z until "
        "2031-03-12T00:00:00Z"
    )
    [counts] = await database.query("SELECT count(*), (SELECT count(*) FROM bookings) AS bookings FROM allocations")
    assert (counts["count"], counts["bookings"]) == (4, 2)


async def test_a_booked_gpu_never_goes_to_an_instance_nor_the_reverse(ask, database):
    await add_gpu_node(database, "n1", gpu_room(4))
    await ask("POST /v1/bookings", during(300, 301, gpus=2), status=201)
    assert (await ask("POST /v1/capacity/preview", {"gpus": 2, "model": "H100"}))["device_ids"] == {"n1": ["g2", "g3"]}
    assert (await place(database, "a", gpus=2)).device_ids == ("g2", "g3")
    with pytest.raises(Refused, match=r"no-devices 1 \(n1 has 0 whole GPUs free"):
        await place(database, "b", gpus=1)
    shown = await ask("GET /v1/capacity/n1")
    assert [gpu["allocation_id"] for gpu in shown["gpus"]] == [None, None, "a", "a"]
    assert (shown["total"]["devices"], shown["free"]["devices"]) == (4, 2)

    # The driver cannot name a GPU that is passed through.
    passed = gpu_room(2)
    passed.devices.extend(messages.HostDevice(device_id=one, model="10de:2330") for one in ("g2", "g3"))
    await report(database, "n1", passed)
    entry = messages.InstanceSpec(allocation_id="a", device_ids=["g2", "g3"])
    assert ((await room.demand_like(database, entry)).model, await shortage(database)) == (H100, "")
    await report(database, "n1", gpu_room(4))

    for state in ("ending", "ended", "active"):
        await set_state(database, "a", state)
        preview = await ask("POST /v1/capacity/preview", during(0, 1, gpus=3))
        assert (bool(preview["node_ids"]), preview["next_free_at"]) == (state == "ended", None)
        held = await database.query("SELECT FROM allocation_devices WHERE active")
        assert len(held) == (0 if state == "ended" else 2)

    # A restored database has given the GPUs of an instance that it has forgotten to another.
    async with database.transaction() as transaction:
        await room.lock_host(transaction, "n1")
        assert await room.adopt(transaction, "n1", messages.InstanceSpec(allocation_id="found", device_ids=["g3"]))
    await set_state(database, "a", "ended")
    held = await database.query("SELECT allocation_id, device_id FROM allocation_devices WHERE active")
    assert [(row["allocation_id"], row["device_id"]) for row in held] == [("found", "g3")]


async def test_a_gpu_that_an_ending_booking_has_released_is_free_unless_another_waits_for_it(ask, database):
    await add_gpu_node(database, "n1", gpu_room(4))
    ending = (await ask("POST /v1/bookings", during(-1, 1, gpus=4), status=201))["booking_id"]
    await database.query("UPDATE allocations SET state = 'ending', ends_at = compute_now()")
    await database.query("UPDATE allocation_devices SET active = device_id = 'g0'")
    assert (await place(database, "a", gpus=1)).device_ids == ("g1",)
    assert (await ask("GET /v1/capacity/n1"))["free"]["devices"] == 2

    waiting = await ask("POST /v1/bookings", during(-1, 1, gpus=3), status=201)
    shown = await ask("GET /v1/capacity/n1")
    assert [gpu["booking_id"] for gpu in shown["gpus"]] == [ending, None, *[waiting["booking_id"]] * 2]
    assert (waiting["state"], shown["free"]["devices"], shown["lost"]) == ("waiting", 0, False)

    async with database.transaction() as transaction:
        await capacity.set_lost(transaction, node_id="n1")
    assert (await ask("GET /v1/capacity/n1"))["lost"]


async def test_instances_and_bookings_share_one_sum_at_its_highest(ask, database):
    await add_gpu_node(database, "n1", gpu_room())
    for start, end, memory_gib in ((0, 2, 20), (1, 2, 20), (2, 3, 30)):
        last = await ask("POST /v1/bookings", during(start, end, gpus=1, memory_bytes=memory_gib * GIB), status=201)
    assert (await ask("GET /v1/capacity/n1"))["free"]["memory_bytes"] == 24 * GIB
    with pytest.raises(Refused, match="bookings take up to 40 GiB"):
        await place(database, "a", memory_bytes=24 * GIB)
    await place(database, "a", memory_bytes=20 * GIB)
    refusal = await ask("POST /v1/bookings", during(0, 2, gpus=1, memory_bytes=10 * GIB), status=409)
    assert "no-memory 1; the next free time is from 2031-03-12T00:00:00Z" in refusal
    await ask("POST /v1/bookings", during(3, 4, gpus=1, memory_bytes=30 * GIB, node_ids=["n1"]), status=201)
    await ask("POST /v1/capacity/disable", {"node_ids": ["n1"]})
    extend = f"POST /v1/bookings/{last['booking_id']}/extend"
    assert "its node n1 is disabled" in await ask(extend, {"ends_at": at(5)}, status=409)
    keep = {"node_ids": ["n1"], "keep_memory_bytes": 10 * GIB}
    assert "instances and bookings on n1" in await ask("POST /v1/capacity/enable", keep, status=409)

    await add_gpu_node(database, "n2", gpu_room())
    whole = await ask("POST /v1/bookings", during(50, 51, gpus=1, binding="node"), status=201)
    assert (whole["node_ids"], len(devices_of(whole)[0])) == (["n2"], 8)
    with pytest.raises(Refused, match="booked 1"):
        await place(database, "b")


async def test_a_node_that_lacks_a_booked_gpu_is_short_until_it_is_back(ask, database):
    await add_gpu_node(database, "n1", gpu_room(2))
    booking = await ask("POST /v1/bookings", during(0, 1, gpus=1), status=201)
    divided = gpu_room(2)
    divided.devices[0].CopyFrom(messages.HostDevice(device_id="MIG-1", uuid="MIG-1", model="1g.10gb", parent_id="g0"))
    for stated, is_short in ((divided, True), (gpu_room(2), False), (gpu_room(0), True)):
        await report(database, "n1", stated)
        assert ("it lacks the GPU g0 for" in await shortage(database)) == is_short
        for asked in (during(5, 6, gpus=1), {}):
            assert ("(n1 lacks the GPU g0" in (await ask("POST /v1/capacity/preview", asked))["text"]) == is_short
    await ask(f"POST /v1/bookings/{booking['booking_id']}/end", {})
    assert await shortage(database) == ""


async def test_an_old_daemon_gets_plain_holds_on_the_gpus_of_its_signed_inventory(ask, database):
    await add_gpu_node(database, "n1", None)
    inventory = messages.GpusInventory(gpus=[{"pci_address": f"g{n}", "name": H100} for n in range(2)])
    body = inventory.SerializeToString()
    digest = hashlib.sha256(body).digest()
    await database.query("INSERT INTO inventory_sections VALUES ('n1', 'gpus', $1, $2)", digest, body)
    await database.query("INSERT INTO node_status (node_id, report) VALUES ('n1', '')")

    async def sign(**statement):
        signed = messages.AttestedReportBody(inventory=[{"name": "gpus", "sha256": digest}], **statement)
        await database.query("UPDATE node_status SET attested_body = $1", signed.SerializeToString())

    async def reasons(**asked):
        return list((await ask("POST /v1/capacity/preview", during(0, 1, gpus=2) | asked))["reasons"])

    assert await reasons() == ["not-reported"]
    # A current daemon that states no room refuses bookings.
    await sign(knows_assignments=True)
    assert await reasons() == ["not-reported"]
    await sign()
    assert await reasons(vcpus=1) == await reasons(memory_bytes=GIB) == ["capability:devices.limits"]
    assert await reasons(binding="kubernetes") == ["capability:binding.kubernetes"]
    assert await reasons(binding="node") == []
    assert "upgrade bcd" in await ask("POST /v1/bookings", during(0, 1, gpus=2, vcpus=1), status=409)
    assert devices_of(await ask("POST /v1/bookings", during(1, 2, gpus=2), status=201)) == [["g0", "g1"]]

    # A gateway can write the section, but cannot sign it.
    inventory.gpus.add(pci_address="g9", name=H100)
    await database.query("UPDATE inventory_sections SET body = $1", inventory.SerializeToString())
    await report(database, "n1", None)
    assert (await reasons(), await shortage(database)) == (["not-reported"], "")


async def test_bad_input_is_refused_with_the_fix(ask, database):
    await add_gpu_node(database, "n1", gpu_room(), labels={"team": "a"})
    other = gpu_room()
    other.devices[0].model = "NVIDIA L4"
    await add_gpu_node(database, "n2", other)
    for asked, status, said in (
        (during(-3, -2), 400, "the end 2031-03-08T00:00:00Z is in the past: choose a time after 2031-03-09"),
        (during(2, 1), 400, "is not after the start 2031-03-12T00:00:00Z: choose a later end"),
        (during(0, 5_000), 400, "over 10 years ahead"),
        (during(0, 1, starts_at="9999-12-31T23:59:59-23:00"), 400, "choose a later end"),
        (during(0, 1, gpus=0), 400, "cannot have 0 GPUs on a node: ask for 1 to 256"),
        (during(0, 1, nodes=0), 400, "cannot have 0 nodes"),
        (during(0, 1, nodes=2, node_ids=["n1"]), 400, "name more, or none"),
        (during(0, 1, vcpus=2**62), 400, "vCPUs: ask for 1 to"),
        (during(0, 1, memory_bytes=64), 400, "at least 16 MiB"),
        (during(0, 1, binding="slurm"), 400, "choose node or kubernetes"),
        (during(0, 1, model="B200"), 400, f"choose one of {H100}, NVIDIA L4"),
        (during(0, 1, node_ids=["n3"]), 404, "no node n3"),
    ):
        for route in ("POST /v1/bookings", "POST /v1/capacity/preview"):
            assert said in await ask(route, asked, status=status)
    assert "`host.k8s_join`" in await ask("POST /v1/bookings", during(0, 1, binding="kubernetes"), status=409)
    assert "only a booking has `nodes`" in await ask("POST /v1/capacity/preview", {"nodes": 2}, status=400)
    assert "only an instance has" in await ask("POST /v1/capacity/preview", during(0, 1, dedicated=True), status=400)
    # A token that is limited by labels learns neither other nodes nor their models.
    assert (await ask("POST /v1/bookings", during(0, 1, model="L4"), token="team", status=400)).endswith(H100)
    assert "fits on 1 of 1 node" in await ask("POST /v1/bookings", during(0, 1, nodes=2), token="team", status=409)
    assert await database.query("SELECT FROM bookings") == []
