"""A booking's VM can use what the booking has reserved, and nothing that another booking was promised."""

import pytest

from bettercompute.models.times import rfc3339
from bettercompute.services.doctor import bookings as doctor_bookings
from bettercompute.store import capacity
from tests.instances.gpu_site import CLAIMED, Site
from tests.instances.shop import DAY_MS, GIB, api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures
LARGE = {"vcpus": 4, "memory_bytes": 40 * GIB}  # a host sells 64 GiB


@pytest.fixture
async def site(shop):
    made = Site(shop)
    for node_id in ("h1", "h2"):
        await made.claim(node_id, *CLAIMED)
    await made.obey()
    await shop.allow(gpus=8)
    return made


async def book(site, *, in_days=0, **fields):
    times = {"starts_at": rfc3339(site.shop.now_ms + in_days * DAY_MS), "duration_ms": DAY_MS}
    booking = await site.shop.ask(
        "POST", "bookings", {"gpus": 2, "owner": "acme", "over_quota": True, **times, **fields}
    )
    await site.obey()
    return booking


async def create(site, booking, name="train", **size):
    await site.shop.ask(
        "POST", "instances", {"name": name, "image": "demo", "booking_id": booking["booking_id"], **size}
    )
    await site.obey()


async def repair(site, booking, **body):
    await site.shop.ask("POST", f"bookings/{booking['booking_id']}/repair", body)
    assert not await shortages(site)
    await site.obey()


async def shortages(site):
    return await site.shop.database.query(
        "SELECT FROM node_conditions WHERE type = 'CapacityShort' AND status = 'true'"
    )


async def free_gib(site, node_id):
    [host] = await capacity.hosts(site.shop.database, node_ids=[node_id])
    return round(host.free.memory_bytes / GIB)


@pytest.mark.parametrize("verb", ["move", "repair"])
async def test_a_large_vm_follows_its_repaired_booking(shop, site, verb):
    booking = await book(site, node_ids=["h1"], **LARGE)
    await create(site, booking, **LARGE)
    await repair(site, booking, replace=["h1"])
    if verb == "repair":
        await site.vanish("h1")
        await shop.ask("POST", "capacity/h1/lost", {"why": "fire"})
    await shop.ask("POST", f"instances/train/{verb}", {"image": "demo"} if verb == "repair" else {})
    await site.sign("h2")
    assert (await free_gib(site, "h2"), await shortages(site)) == (24, [])


async def test_a_cancelled_migration_gives_the_booking_its_capacity_back(shop, site):
    booking = await book(site, node_ids=["h1"], **LARGE)
    await create(site, booking, **LARGE)
    await repair(site, booking, replace=["h1"])
    await shop.ask("POST", "instances/train/move", {})
    await shop.ask("POST", "instances/train/move/cancel")
    for _ in range(3):
        await site.obey()
        await shop.work()
    [host] = await capacity.hosts(shop.database, node_ids=["h2"])
    assert (host.allocations, host.booked.memory_bytes) == (0, 40 * GIB)


async def test_a_vm_that_follows_its_booking_takes_nothing_of_a_later_one(shop, site):
    booking = await book(site, node_ids=["h1"], **LARGE)
    await create(site, booking, **LARGE)
    await book(site, in_days=2, node_ids=["h2"], owner="zeta", **LARGE)
    await repair(site, booking, replace=["h1"])
    assert "no-memory" in await shop.refused("POST", "instances/train/move", {})


async def test_a_vm_grows_into_its_booking(shop, site):
    await create(site, await book(site, node_ids=["h1"], vcpus=4, memory_bytes=60 * GIB), vcpus=4, memory_bytes=GIB)
    await shop.ask("PATCH", "instances/train", {"memory_bytes": 50 * GIB, "restart": True})
    assert (await free_gib(site, "h1"), await shortages(site)) == (4, [])


@pytest.mark.parametrize("binding", ["", "node"])
async def test_a_booking_returns_to_the_node_of_its_vm(site, binding):
    booking = await book(site, node_ids=["h1"], binding=binding, **LARGE)
    await create(site, booking, **LARGE)
    await repair(site, booking, replace=["h1"])
    await repair(site, booking, replace=["h2"])
    assert await free_gib(site, "h1") == 24


async def test_a_booking_stays_beside_its_vm(site):
    booking = await book(site, node_ids=["h1"], **LARGE)
    await create(site, booking, **LARGE)
    await repair(site, booking, replace=["h1"], node_id="h1")
    assert await free_gib(site, "h1") == 24


@pytest.mark.parametrize(
    ("first", "second"),
    [({"binding": "node"}, {"binding": "node"}), ({}, {"binding": "node"}), ({"binding": "node"}, {}), (LARGE, LARGE)],
)
async def test_bookings_whose_vms_exclude_each_other_get_different_nodes(site, first, second):
    bookings = [await book(site, **first), await book(site, in_days=2, owner="zeta", **second)]
    for name, booking in zip(("one", "other"), bookings, strict=True):
        await create(site, booking, name, **LARGE)


async def test_such_bookings_share_the_last_node_and_the_refusal_names_the_fix(shop, site):
    first = await book(site, binding="node", node_ids=["h1"])
    later = await book(site, in_days=2, binding="node", node_ids=["h1"], owner="zeta")
    order = {"name": "train", "image": "demo", "booking_id": first["booking_id"]}
    assert f"bookings repair {later['booking_id']} --replace h1" in await shop.refused("POST", "instances", order)
    await repair(site, later, replace=["h1"])
    await create(site, first)


async def test_the_vm_of_a_cancelled_booking_is_billed(shop, site):
    booking = await book(site, in_days=7)
    await create(site, booking)
    assert not (await site.left())["billed"]
    await shop.ask("POST", f"bookings/{booking['booking_id']}/end")
    await site.obey()
    assert (await site.left(also_ended=False))["billed"] == ["train"]


async def test_a_vm_that_never_got_its_gpus_is_billed_from_the_end_of_its_booking(site):
    await create(site, await book(site, in_days=1))
    await site.later(3 * DAY_MS)
    await site.obey()
    assert (await site.left(also_ended=False))["billed"] == ["train"]


@pytest.fixture
async def one_node(shop, site):
    await shop.ask("POST", "capacity/disable", {"node_ids": ["h2"]})
    return site


WHOLE, MEDIUM = {"binding": "node"}, {"memory_bytes": 22 * GIB}


@pytest.mark.parametrize(
    ("earlier", "last"),
    [([WHOLE], WHOLE), ([{}], WHOLE), ([WHOLE], {}), ([LARGE], LARGE), ([MEDIUM, MEDIUM], MEDIUM)],
    ids=["both whole", "whole", "beside a whole one", "large", "one too many"],
)
async def test_the_last_node_takes_a_booking_that_excludes_a_vm_with_a_warning(shop, one_node, earlier, last):
    for day, fields in enumerate(earlier):
        await book(one_node, in_days=2 * day, **fields)
    request = {"gpus": 2, "starts_at": rfc3339(shop.now_ms + 9 * DAY_MS), "duration_ms": DAY_MS, **last}
    for path in ("capacity/preview", "bookings"):
        [warning] = (await shop.ask("POST", path, request))["warnings"]
        assert "on h1" in warning


async def test_a_customer_is_not_told_of_the_bookings_of_others(shop, one_node):
    await book(one_node, owner="zeta", **WHOLE)
    request = {"gpus": 1, "starts_at": rfc3339(shop.now_ms + 2 * DAY_MS), "duration_ms": DAY_MS}
    assert not (await shop.ask("POST", "bookings", request, who="acme"))["warnings"]


async def test_the_preview_warns_of_a_named_node_on_which_a_vm_would_be_refused(shop, site):
    await book(site, in_days=2, node_ids=["h1"])
    request = {"gpus": 2, "duration_ms": DAY_MS, **WHOLE}
    [warning] = (await shop.ask("POST", "capacity/preview", request | {"node_ids": ["h1"]}))["warnings"]
    assert "on h1" in warning
    assert not (await shop.ask("POST", "capacity/preview", request))["warnings"]


@pytest.mark.parametrize("fields", [{}, MEDIUM], ids=["only GPUs", "with memory"])
async def test_bookings_whose_vms_fit_together_share_a_node(one_node, fields):
    bookings = [await book(one_node, in_days=day, gpus=4, **fields) for day in (0, 1)]
    for name, booking in zip(("one", "other"), bookings, strict=True):
        await create(one_node, booking, name, **MEDIUM)


async def test_a_booking_and_its_vm_count_once_against_a_later_booking(one_node):
    await create(one_node, await book(one_node, **LARGE), **LARGE)
    await create(one_node, await book(one_node, in_days=2, **MEDIUM), "later", **MEDIUM)


async def test_a_node_can_be_booked_again_before_it_has_confirmed_the_end(shop, one_node):
    booking = await book(one_node, **WHOLE, **LARGE)
    await shop.ask("POST", f"bookings/{booking['booking_id']}/end")
    await book(one_node, **WHOLE, **LARGE)


async def warned_of(site):
    return [node.about for node in (await site.shop.doctor(doctor_bookings.check_blocked_vms)).nodes]


@pytest.mark.parametrize(
    ("first", "second"),
    [(WHOLE, WHOLE), ({}, WHOLE), (LARGE, LARGE), (WHOLE, LARGE)],
    ids=["both whole", "before a whole one", "large", "whole before a large one"],
)
async def test_the_doctor_warns_while_a_later_booking_blocks_a_vm(shop, one_node, first, second):
    booking = await book(one_node, **first)
    later = await book(one_node, in_days=2, owner="zeta", **second)
    order = {"name": "train", "image": "demo", "booking_id": booking["booking_id"], **LARGE}
    assert "no-room" in await shop.refused("POST", "instances", order)
    assert await warned_of(one_node) == [booking["booking_id"]]
    await shop.ask("POST", f"bookings/{later['booking_id']}/end")
    await one_node.obey()
    assert not await warned_of(one_node)
    await create(one_node, booking, **LARGE)


async def test_the_doctor_does_not_warn_of_a_booking_that_has_its_vm(one_node):
    booking = await book(one_node, **LARGE)
    await book(one_node, in_days=2, owner="zeta", **LARGE)
    await create(one_node, booking, **MEDIUM)
    assert not await warned_of(one_node)


async def test_the_doctor_warns_when_the_vm_of_an_earlier_booking_takes_the_spare_capacity(one_node):
    first, second, _ = [await book(one_node, in_days=day, **MEDIUM) for day in (0, 1, 2)]
    assert not await warned_of(one_node)
    await create(one_node, first, "earlier", **MEDIUM)
    assert await warned_of(one_node) == [second["booking_id"]]
