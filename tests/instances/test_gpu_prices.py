"""A GPU is found and priced alike under all its names, and an upgrade changes no running instance's price."""

# ruff: noqa: F811 - fixtures

from collections import Counter
from decimal import Decimal

import pytest

from bettercompute.billing.tariff import PriceList, gpu_model_name_for_meter, gpu_price
from bettercompute.capacity import gpus
from bettercompute.errors import Refused
from bettercompute.models.times import rfc3339
from bettercompute.protocol import capabilities, gpu_models, messages
from bettercompute.services.bookings import lifecycle
from bettercompute.services.capacity import room as rooms
from bettercompute.services.doctor import gpu_prices
from bettercompute.services.doctor.finding import DoctorContext, Level
from bettercompute.store import instances, nodes
from tests.instances.made_up_hosts import host_room
from tests.instances.reporting_plane import status
from tests.instances.shop import GIB, HOUR_MS, api_context, at, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_gpus import gpus as fleet  # noqa: F401 - fixture
from tests.instances.shop_restores import back_up

H100, FORMER = "NVIDIA H100 80GB HBM3", "GH100 [H100 SXM5 80GB]"
PLAIN, TI = "GA104 [GeForce RTX 3070]", "GA104 [GeForce RTX 3070 Ti]"


async def lists(shop, model, *, last=None):
    """Let the host list four GPUs under this name, or one of them as `last`, and run its instances."""
    room = host_room()
    room.takes_assignments = True
    for number, name in enumerate([model, model, model, last or model]):
        room.devices.add(device_id=f"0000:4{number}:00.0", model=name, uuid=f"GPU-{number}")
    held = [one.entry for one in await instances.of_host(shop.database, "h1", statuses=())]
    statuses = [status(entry, entry.state, made=True) for entry in held]
    await shop.signs("h1", *statuses, at_ms=shop.now_ms, room=room, knows_assignments=True)


async def sell(shop, model, prices):
    claims = capabilities.labels(one for one in capabilities.CAPABILITIES if one.startswith("instance."))
    async with shop.database.transaction() as transaction:
        await nodes.change_labels(transaction, node_id="h1", source=nodes.SYSTEM, wanted=claims)
    await shop.allow(gpus=4)
    await shop.ask("PATCH", "prices", {"gpus": prices})
    await lists(shop, model)


async def order(shop, name, model, *, listed):
    await shop.order(name, plan=None, runs=False, vcpus=1, memory_bytes=GIB, gpus=1, gpu_model=model)
    await lists(shop, listed)


async def hourly(shop):
    await shop.turn_to(shop.now_ms + HOUR_MS)
    items = (await shop.ask("GET", "ledger/costs", owner="acme"))["items"]
    return {one["name"]: Decimal(one["price"]) for one in items if one["kind"] == "gpu"}


async def doctor(shop):
    around = DoctorContext(database=shop.database, dsn="", world=shop.context.world, authorities=dict, disk=None)
    return await gpu_prices.check(around)


@pytest.mark.parametrize("listed", [H100, FORMER], ids=["new daemon", "daemon of 0.5.0"])
@pytest.mark.parametrize("name", ["H100", FORMER])
async def test_an_order_and_a_price_by_either_name_find_the_gpu(shop, listed, name):
    await sell(shop, listed, {"*": "0.50", name: "2.50"})
    await order(shop, "vm", name, listed=listed)
    assert await hourly(shop) == {"vm": Decimal("2.50")}
    assert (await doctor(shop)).level is Level.OK


async def test_an_instance_that_0_5_0_has_sold_keeps_its_price_and_the_doctor_says_so(shop):
    await sell(shop, FORMER, {"*": "0.50", "H100": "2.50"})
    await order(shop, "old", "H100", listed=FORMER)
    await shop.database.query("UPDATE allocation_devices SET model = $1", FORMER)
    await shop.database.query("UPDATE intervals SET item = $1 WHERE kind = 'gpu'", FORMER)
    await order(shop, "new", "H100", listed=H100)
    assert await hourly(shop) == {"old": Decimal("0.50"), "new": Decimal("2.50")}
    assert f"instances pay the general price for {FORMER}" in (await doctor(shop)).sentence
    await shop.ask("PATCH", "prices", {"gpus": {FORMER: "2.50"}})
    assert (await doctor(shop)).level is Level.OK


async def test_an_instance_whose_gpu_was_named_by_its_vendor_migrates_only_to_the_same_model(shop):
    await sell(shop, "nvidia", {"*": "1"})
    await order(shop, "old", "nvidia", listed="NVIDIA B200")
    [held] = await instances.of_host(shop.database, "h1", statuses=())
    assert (await rooms.demand_like(shop.database, held.entry)).model == "NVIDIA B200"


@pytest.mark.parametrize(
    ("name", "found"),
    [
        ("H100", [H100]),
        ("H100 SXM5", [H100]),
        ("H100 SXM", [H100]),
        ("H100 SXM4", None),
        ("GH100", [H100, "NVIDIA H200"]),
        ("AD102 [GeForce RTX 4090 D]", ["NVIDIA GeForce RTX 4090 D"]),
        ("TITAN Xp", ["GP102 [TITAN Xp]"]),
        ("10de:3041", ["nvidia 10de:3041"]),
        ("AD102 [GeForce RTX 4090]", None),
        ("H10", None),
    ],
)
def test_which_models_a_name_means(name, found):
    models = [H100, "NVIDIA H200", "NVIDIA GeForce RTX 4090 D", "GP102 [TITAN Xp]", "nvidia 10de:3041"]
    devices = [messages.HostDevice(model=model) for model in models]
    if found is None:
        with pytest.raises(Refused, match="no GPU has the model"):
            gpus.models_named(name, devices)
    else:
        assert gpus.models_named(name, devices) == found


@pytest.mark.parametrize(
    ("name", "meant", "other"),
    [
        ("RTX 3070", PLAIN, TI),
        ("RTX 3070 Ti", TI, PLAIN),
        ("rtx3070", "NVIDIA GeForce RTX 3070", TI),
        ("RTX 3060", "GA106 [GeForce RTX 3060 Lite Hash Rate]", "NVIDIA GeForce RTX 3060 Laptop GPU"),
        ("RTX 4070 Ti", "NVIDIA GeForce RTX 4070 Ti", "AD103 [GeForce RTX 4070 Ti SUPER]"),
        ("4090", "NVIDIA GeForce RTX 4090", "NVIDIA GeForce RTX 4090 D"),
        ("H200", "NVIDIA H200", "NVIDIA H200 NVL"),
        ("RTX 4000 Ada", "NVIDIA RTX 4000 Ada Generation", "NVIDIA RTX 4000 SFF Ada Generation"),
        ("RX 9070", "AMD Radeon RX 9070", "AMD Radeon RX 9070 XT"),
    ],
)
def test_an_order_does_not_get_a_variant_of_its_model(name, meant, other):
    assert gpus.models_named(name, [messages.HostDevice(model=model) for model in (meant, other)]) == [meant]


@pytest.mark.parametrize(
    ("model", "its", "other"),
    [
        (TI, "RTX 3070 Ti", "RTX 3070"),
        (TI, "RTX 3070", PLAIN),
        (PLAIN, "RTX 3070", "GA104"),
        ("NVIDIA GeForce RTX 3070 Ti", "3070Ti", "NVIDIA GeForce RTX 3070"),
        (H100, "H100 SXM5", "H100"),
        (H100, "H100 SXM5", "NVIDIA H100"),
        (H100, "H100 HBM3", FORMER),
    ],
)
def test_a_new_instance_pays_the_most_exact_price(model, its, other):
    prices = {"gpu:*": 1, f"gpu:{other}": 2, f"gpu:{its}": 3}
    assert gpu_price(gpu_model_name_for_meter(model, prices), prices) == 3


async def test_a_variant_that_0_5_0_has_sold_keeps_its_price_and_the_doctor_says_so(shop):
    await sell(shop, TI, {"RTX 3070": "0.20", "RTX 3070 Ti": "0.30"})
    await order(shop, "old", "RTX 3070 Ti", listed=TI)
    assert (await doctor(shop)).level is Level.OK
    await shop.database.query("UPDATE intervals SET item = $1 WHERE kind = 'gpu'", TI)
    await order(shop, "new", "RTX 3070 Ti", listed=TI)
    assert await hourly(shop) == {"old": Decimal("0.20"), "new": Decimal("0.30")}
    assert f"instances pay another price for {TI}" in (await doctor(shop)).sentence


async def gpu_amounts_by_day(shop, kind="gpu"):
    await shop.close_days()
    amounts = Counter()
    for line in await shop.lines():
        if line["kind"] == kind:
            amounts[line["day"]] += Decimal(line["amount"])
    return [amounts[day] for day in sorted(amounts)]


@pytest.mark.parametrize(
    ("listed", "first", "change", "hourly_before"),
    [
        (H100, {}, {"H100 SXM5": "3"}, 0),
        (H100, {"H100": "2"}, {"H100 SXM": "3"}, 2),
        ("NVIDIA A100-SXM4-80GB", {"A100 SXM": "2"}, {"A100 SXM4": "3"}, 2),
        (H100, {"H100": "2"}, {"H100": None, "H100 SXM5": "3"}, 2),
        (H100, {"H100": "2"}, {"H100 SXM5": "3"}, 2),
        (H100, {"H100 SXM5": "2"}, {"H100 SXM5": None, "HBM3": "3"}, 2),
        (TI, {"*": "1"}, {"RTX 3070 Ti": "3"}, 1),
        (TI, {"3070 Ti": "3"}, {"GeForce RTX 3070": "1"}, 3),
    ],
    ids=["unpriced", "SXM", "SXM4", "split", "more exact", "from an alias", "name of pci.ids", "longer but less exact"],
)
async def test_a_later_price_applies_to_an_existing_instance_from_then_on(shop, listed, first, change, hourly_before):
    await sell(shop, listed, first)
    await order(shop, "vm", listed, listed=listed)
    await shop.turn_to(at(2, 12))
    await shop.close_days()
    closed = await shop.lines()
    await shop.ask("PATCH", "prices", {"gpus": change})
    await shop.turn_to(at(3))
    await shop.ask("PATCH", "prices", {"volume_gib": "1", "gpus": {"L4": "1"}})
    await shop.turn_to(at(4, 6))
    assert await gpu_amounts_by_day(shop) == [24 * hourly_before, 12 * hourly_before + 12 * 3, 24 * 3]
    assert (await shop.lines())[: len(closed)] == closed
    assert "instances pay" not in (await doctor(shop)).sentence


@pytest.mark.parametrize(
    ("changes", "price"),
    [
        ([{"3070 Ti": None, "RTX 3070 Ti": "4"}], 4),
        ([{"3070 Ti": None}, {"RTX 3070 Ti": "4"}], 4),
        ([{"RTX 3070 Ti": "4"}, {"3070 Ti": None}, {"RTX 3070 Ti": None, TI: "5"}], 5),
        ([{"3070 Ti": None}], 2),
        ([{"3070 Ti": None, "GeForce RTX 3070": None}], 1),
        ([{"3070 Ti": "4"}], 4),
        ([{"L4": "9", "GeForce RTX 3070": "9"}], 3),
    ],
    ids=["renamed", "in two steps", "twice", "removed", "all removed", "raised", "other models"],
)
async def test_an_instance_that_is_billed_under_the_name_of_a_price_follows_its_model(shop, changes, price):
    await sell(shop, TI, {"*": "1", "GeForce RTX 3070": "2", "3070 Ti": "3"})
    await order(shop, "old", TI, listed=TI)
    for change in changes:
        await shop.ask("PATCH", "prices", {"gpus": change})
    await order(shop, "new", TI, listed=TI)
    assert await hourly(shop) == {"old": price, "new": price}
    assert "instances pay" not in (await doctor(shop)).sentence


async def test_an_instance_does_not_get_the_price_of_another_socket_generation(shop):
    sxm2, sxm3 = "Tesla V100-SXM2-32GB", "Tesla V100-SXM3-32GB"
    await sell(shop, sxm2, {"V100 SXM": "2"})
    await order(shop, "vm", sxm2, listed=sxm2)
    await lists(shop, sxm2, last=sxm3)
    await shop.ask("PATCH", "prices", {"gpus": {"V100 SXM3": "3"}})
    assert await hourly(shop) == {"vm": 2}


async def test_an_instance_that_is_billed_under_its_vendor_does_not_follow_one_model(shop):
    await sell(shop, "nvidia", {"*": "1"})
    await order(shop, "old", "nvidia", listed="NVIDIA B200")
    await shop.database.query("UPDATE allocation_devices SET model = 'NVIDIA B200'")  # as after a migration
    await shop.ask("PATCH", "prices", {"gpus": {"B200": "9"}})
    assert await hourly(shop) == {"old": 1}


async def test_an_instance_returns_to_the_general_price(shop):
    await sell(shop, H100, {"*": "1"})
    await order(shop, "vm", "H100", listed=H100)
    for day, price in ((2, "3"), (3, None)):
        await shop.turn_to(at(day))
        await shop.ask("PATCH", "prices", {"gpus": {"H100 SXM5": price}})
    await shop.turn_to(at(4, 6))
    assert await gpu_amounts_by_day(shop) == [24, 72, 24]


async def test_a_backdated_price_applies_to_an_existing_instance(shop):
    await sell(shop, H100, {"*": "1"})
    await order(shop, "vm", "H100", listed=H100)
    await shop.turn_to(at(1, 1))
    backup = await back_up(shop)
    await shop.turn_to(at(1, 10))
    await backup.restore(reporting=())
    await shop.ask("PATCH", "prices", {"volume_gib": "1"})
    await shop.ask("PATCH", "prices", {"gpus": {"H100 SXM5": "3"}, "since": rfc3339(at(1, 4))})
    await shop.turn_to(at(1, 12))
    assert (await shop.costs())["vm", "gpu"] == 4 * 1 + 8 * 3


@pytest.mark.parametrize(
    ("first", "changes", "price"),
    [
        ({"*": "1", "H100": "2"}, [{"*": "1.50", "L4": "9"}], "1.50"),
        ({"*": "1", "H100": "2"}, [{"H100": "3"}], "3"),
        ({"H100 HBM3": "2", FORMER: "1"}, [{"H100 HBM3": "3"}], "1"),
        ({"H100 HBM3": "2"}, [{"H100 HBM3": "3"}, {FORMER: "1"}], "1"),
    ],
)
async def test_only_a_change_for_its_model_reprices_an_instance_that_0_5_0_has_sold(shop, first, changes, price):
    await sell(shop, FORMER, first)
    await order(shop, "old", "H100", listed=H100)
    await shop.database.query("UPDATE intervals SET item = $1 WHERE kind = 'gpu'", FORMER)
    for change in changes:
        await shop.ask("PATCH", "prices", {"gpus": change})
    assert await hourly(shop) == {"old": Decimal(price)}


@pytest.mark.parametrize(("first", "amounts"), [({}, [0, 36, 72]), ({"*": "1"}, [24, 24, 24])])
async def test_a_later_price_applies_only_to_a_booking_that_had_none(shop, fleet, first, amounts):
    await shop.ask("POST", "capacity/disable", {"node_ids": ["h1"]})
    await shop.allow(gpus=8)
    await shop.ask("PATCH", "prices", {"gpus": first})
    await fleet.add("g1")
    await fleet.becomes(await fleet.book(gpus=1, hours=100), "active")
    await shop.turn_to(at(2, 12))
    await shop.close_days()
    await shop.ask("PATCH", "prices", {"gpus": {"H100 SXM5": "3"}})
    await shop.turn_to(at(4, 6))
    assert await gpu_amounts_by_day(shop, "booking") == amounts


def test_no_name_stands_for_two_models():
    assert all(gpu_models.current_name(name) == row[0] for row in gpu_models._NAMES.values() for name in row)


@pytest.mark.parametrize(
    ("priced", "listed", "level", "words"),
    [
        (["H100"], [H100, "NVIDIA L4"], Level.OK, "no price of their own: NVIDIA L4"),
        (["H100"], [], Level.OK, ""),
        (["H100", "RTX 5009"], [H100, "NVIDIA GeForce RTX 5090"], Level.WARNING, "the price for RTX 5009"),
        (["H100"], [H100, "nvidia"], Level.WARNING, "named only nvidia"),
        (["H100"], [H100, "nvidia 10de:3041"], Level.WARNING, "named only nvidia 10de:3041"),
        (["H100", "10de:3041"], [H100, "nvidia 10de:3041"], Level.OK, "every GPU has a price"),
        (["GH100"], [H100], Level.OK, "every GPU has a price"),
        (["H100", "H100 SXM5"], [H100], Level.OK, "every GPU has a price"),
        (["RTX 3070", "RTX 3070 Ti"], [PLAIN, TI], Level.OK, "every GPU has a price"),
        (["RTX 3070"], [PLAIN, TI], Level.WARNING, f"the price of another model applies to {TI}"),
    ],
)
def test_the_doctor_compares_prices_with_gpus(priced, listed, level, words):
    prices = {f"gpu:{name}": price for price, name in enumerate(("*", *priced))}
    finding = gpu_prices.build_finding(PriceList(0, prices), listed=listed, billed=[])
    assert (finding.level, words in finding.sentence) == (level, True), finding


@pytest.mark.parametrize(
    ("listed", "name", "others"),
    [
        (H100, "H100 SXM5", {}),
        (H100, "H100 SXM5", {"*": "1", "H100": "2"}),
        (FORMER, "H100 SXM5", {"*": "1"}),
        (H100, "H100 SXM", {"*": "1", "H100": "2"}),
        ("NVIDIA H200", "H200 SXM", {"*": "1"}),
    ],
)
async def test_a_booking_costs_the_price_under_any_name_of_its_gpu(shop, listed, name, others):
    await sell(shop, listed, others | {name: "3"})
    quote = await shop.ask("GET", "quotes/booking", gpus=1, model=name, duration_ms=HOUR_MS)
    assert (quote["price"], quote["model"]) == ("3.00", gpu_models.current_name(listed))
    made = await shop.ask("POST", "bookings", {"gpus": 1, "model": name, "duration_ms": HOUR_MS, "owner": "acme"})
    path = f"bookings/{made['booking_id']}"
    assert (await shop.ask("GET", f"{path}/quote"))["price"] == "3.00"
    assert made["model"] == quote["model"]
    assert (await doctor(shop)).level is Level.OK


@pytest.mark.parametrize(("is_old", "price"), [(False, 3), (True, 1)], ids=["new", "made by 0.5.0"])
async def test_a_booking_keeps_its_price_on_other_gpus(shop, fleet, is_old, price):
    await shop.ask("POST", "capacity/disable", {"node_ids": ["h1"]})
    await shop.allow(gpus=16)
    await shop.ask("PATCH", "prices", {"gpus": {"*": "1", "H100": None, "H100 SXM5": "3"}})
    await fleet.add("g1")
    first = await fleet.book(gpus=4)
    # While this one takes the other half of the node, the next booking must follow the first on its GPUs.
    other = await fleet.book(gpus=4, hours=3)
    booking = await fleet.book(gpus=4, hours=2, after=first)
    await fleet.ask(lifecycle.end, other.booking_id)
    await fleet.becomes(other, "ended")
    if is_old:
        await shop.database.query("UPDATE allocation_devices SET model = $1", H100)
    await shop.turn_to(shop.now_ms + 60_000)
    await shop.ask("PATCH", "prices", {"gpus": {"H100 SXM5": None, "HBM3": "9"}})

    await fleet.ask(lifecycle.extend, first.booking_id, until_ms=first.ends_at_ms + HOUR_MS)
    assert "moved" in await fleet.events(booking)
    await fleet.add("g2")
    await shop.ask("POST", f"bookings/{booking.booking_id}/repair", {"replace": ["g1"], "node_id": "g2"})

    await shop.turn_to(booking.starts_at_ms)
    await fleet.becomes(booking, "active")
    await shop.turn_to(shop.now_ms + HOUR_MS)
    items = (await shop.ask("GET", "ledger/costs", owner="acme"))["items"]
    assert {Decimal(one["price"]) for one in items if one["resource_id"] == booking.booking_id} == {price}


async def test_a_booking_that_only_its_node_knows_gets_the_price_under_an_alias(shop, fleet):
    await shop.ask("POST", "capacity/disable", {"node_ids": ["h1"]})
    await shop.allow(gpus=16)
    await shop.ask("PATCH", "prices", {"gpus": {"*": "1", "H100": None, "H100 SXM5": "3"}})
    node = await fleet.add("g1")
    booking = await fleet.becomes(await fleet.book(), "active")
    await shop.database.query("DELETE FROM allocation_devices WHERE node_id = 'g1'")
    await shop.database.query("DELETE FROM allocations WHERE node_id = 'g1'")
    await shop.database.query("DELETE FROM bookings")

    await fleet.signs(node.statement())
    await fleet.becomes(booking, "active")  # the node sends the assignment when its spec lacks it

    assert (await shop.ask("GET", f"bookings/{booking.booking_id}/quote"))["price"] == "3.00"
