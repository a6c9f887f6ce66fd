"""The ledger against sums that are worked out another way, and against each failure of docs/customers/billing.md."""

import asyncio
import contextlib
from collections import Counter
from decimal import Decimal
from fractions import Fraction

import pytest

from bettercompute.controllers.retention import RetentionController, RetentionRule
from bettercompute.protocol import messages
from bettercompute.services.bookings import lifecycle as booking_services
from bettercompute.services.ledger import days, reckoning
from bettercompute.services.machines import rentals
from bettercompute.store import instances
from bettercompute.workflows.backup_plans import Plan
from tests.instances.backup_site import Killed
from tests.instances.made_up_hosts import host_room
from tests.instances.reporting_plane import status
from tests.instances.shop import DAY_MS, GIB, HOUR_MS, YEAR, api_context, at, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_gpus import gpus
from tests.instances.streaming_site import STORE

__all__ = ["gpus"]  # fixtures

# ruff: noqa: F811 - fixtures

JANUARY, FEBRUARY = f"{YEAR}-01", f"{YEAR}-02"


def down(amount):
    """Return a fraction as whole millionths."""
    return Decimal(int(amount * 10**6)).scaleb(-6)


def by_hour(price, since_ms, until_ms, times=1):
    return down(Fraction(price) * times * (until_ms - since_ms) / HOUR_MS)


def by_month(price, since_ms, until_ms, times=1, *, length=31):
    return down(Fraction(price) * times * (until_ms - since_ms) / (length * DAY_MS))


def summed(lines):
    sums = Counter()
    for line in lines:
        sums[line["name"] or line["resource_id"], line["kind"]] += Decimal(line["amount"])
    return {key: amount for key, amount in sums.items() if amount}


async def close_badly(shop):
    """Close what is due with two workers at once, after each page was first written by one that was killed."""

    async def work():
        while True:
            with contextlib.suppress(Killed):
                async with shop.database.transaction() as transaction:
                    await days.close_page(shop.context, transaction)
                    raise Killed
            async with shop.database.transaction() as transaction:
                if not await days.close_page(shop.context, transaction):
                    return

    await asyncio.gather(work(), work())


async def moves(shop, name, node_id):
    await shop.ask("POST", f"instances/{name}/move", {"node_id": node_id})
    for _ in range(8):
        await shop.obeys()
        await shop.work()
    moved = await shop.ask("GET", f"instances/{name}")
    assert (moved["node_id"], moved["workflow"]["state"]) == (node_id, "succeeded"), moved["workflow"]


async def test_a_month_equals_an_independent_sum(shop, gpus, monkeypatch):
    monkeypatch.setattr(reckoning, "PAGE_ROWS", 2)
    node = await gpus.add("g1")
    await shop.allow(gpus=16)
    await shop.ask("POST", "networks", {"name": "public", "ranges": ["203.0.113.0/28"]})
    await shop.ask("POST", "plans", {"name": "open", "network": "public", "monthly": "7"})
    prices = {"volume_gib": "0.04", "address": "1.50", "traffic_tb": "1.20", "vcpu": "2", "memory_gib": "0.333"}
    await shop.ask("PATCH", "prices", prices | {"gpus": {"*": "2.47"}, "machines": {"epyc": "199"}})

    async def until(moment_ms):
        while (next_ms := shop.now_ms // DAY_MS * DAY_MS + DAY_MS + HOUR_MS) <= moment_ms:
            await shop.turn_to(next_ms)
            await close_badly(shop)
        await shop.turn_to(moment_ms)

    await until(at(1, 0, 10))
    capped = await shop.order("capped", reference="=order 7")
    await shop.order("resized", volumes=[33 * GIB])
    await shop.order("moved", plan="open")
    await shop.order("repaired", node_id="h2")
    await shop.order("by-size", plan=None, vcpus=3, memory_bytes=5 * GIB)
    await shop.order("theirs", owner="zeta", plan="large")

    await until(at(3, 7, 11, 13))
    await shop.ask("PATCH", "instances/resized", {"plan": "large", "restart": True}, who="acme")
    await shop.obeys()
    await shop.sends(capped, 7 * 10**11)
    await shop.obeys()

    await until(at(5, 12))
    await shop.ask("PATCH", "instances/resized", {"plan": "small", "restart": True}, who="acme")
    await shop.ask("POST", "instances/by-size/stop")
    await shop.sends(capped, 28 * 10**11)  # three instances earn 1 TB each
    await shop.obeys()

    await until(at(8, 9))
    await shop.ask("PATCH", "instances/repaired", {"suspended": True})
    await shop.ask("PATCH", "instances/repaired", {"suspended": False, "start": True})
    await shop.database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = 'h2'")
    await shop.ask("POST", "capacity/h2/lost", {"why": "burnt"})
    await until(at(8, 15))
    await shop.ask("POST", "instances/repaired/repair", {"node_id": "h1"})
    await until(at(8, 15, 4))
    await shop.obeys("h1")
    await shop.database.query("UPDATE nodes SET state = 'connected' WHERE node_id = 'h2'")
    await shop.database.query("UPDATE node_status SET attested_at = compute_now()")
    await shop.obeys("h2")
    await shop.ask("POST", "capacity/enable", {"node_ids": ["h2"]})
    await shop.obeys("h2")
    assert (await shop.ask("GET", "instances/repaired-old"))["left_over"]

    await until(at(10, 3))
    await moves(shop, "moved", "h2")

    await until(at(12, 5))
    never = await gpus.book(gpus=4, in_hours=1, hours=3)
    late = await gpus.book(gpus=2, in_hours=5, hours=20 * 24)
    await gpus.connect(node, False)
    await until(at(12, 11, 30))
    await gpus.connect(node, True)
    await gpus.becomes(late, "active")
    await gpus.becomes(never, "ended")

    await until(at(16, 18, 0, 7))
    await shop.ask("PATCH", "prices", {"volume_gib": "0.05", "gpus": {"*": "9"}})
    await shop.ask("PATCH", "plans/small", {"hourly": "0.5", "monthly": "50"})
    await shop.ask(
        "POST", "machines", {"machines": [{"name": "m1", "mac": "02:00:00:00:00:01", "labels": {"plan": "epyc"}}]}
    )
    await shop.ask("POST", "machine-confirmations", {"machines": ["m1"], "tenant": "acme"})
    await shop.ask("POST", "ledger/credits", {"owner": "acme", "amount": "2.50", "why": "outage"})

    await until(at(20, 1, 2, 3))
    await shop.ask("DELETE", "instances/by-size", who="acme")  # and its host says nothing for two days
    await until(at(22))
    await shop.obeys()
    so_far = await shop.costs()

    await until(at(2, 12, month=2))
    async with shop.database.transaction() as transaction:
        await rentals.end(shop.context, transaction, "m1")
    await until(at(4, 2, month=2))

    start, end, repriced = at(1, 0, 10), at(1, month=2), at(16, 18, 0, 7)
    january = await shop.lines(owner="acme", month=JANUARY)
    [credit] = [line for line in january if line["kind"] == "credit"]
    assert summed(january) == {
        ("capped", "instance"): 5,
        ("capped", "traffic"): Decimal("0.6"),
        ("resized", "instance"): 5 + by_hour("0.031", at(3, 7, 11, 13), at(5, 12)),
        ("resized", "volume"): by_month("0.04", start, repriced, 33) + by_month("0.05", repriced, end, 33),
        ("moved", "instance"): by_month("7", start, end),
        ("moved", "address"): by_month("1.50", start, end),
        ("repaired", "instance"): 5,
        ("by-size", "instance"): by_month("7.665", start, at(20, 1, 2, 3)),
        (late.booking_id, "booking"): by_hour("2.47", at(12, 11, 30), end, 2),
        ("m1", "machine"): by_month("199", repriced, end),
        (credit["resource_id"], "credit"): Decimal("-2.5"),
    }
    hours = sum(Decimal(line["quantity"]) for line in january if line["name"] == "repaired")
    assert hours == by_hour("1", start + at(8, 15, 4) - at(8, 9), end)
    three_days, length = at(4, month=2), 29 if YEAR % 4 == 0 else 28
    assert summed(await shop.lines(owner="acme", month=FEBRUARY)) == {
        **{(name, "instance"): Decimal("0.576") for name in ("capped", "resized", "repaired")},
        ("resized", "volume"): by_month("0.05", end, three_days, 33, length=length),
        ("moved", "instance"): by_month("7", end, three_days, length=length),
        ("moved", "address"): by_month("1.50", end, three_days, length=length),
        (late.booking_id, "booking"): by_hour("2.47", end, at(1, 10, month=2), 2),
        ("m1", "machine"): by_month("199", end, at(2, 12, month=2), length=length),
    }
    assert summed(await shop.lines(owner="zeta", month=JANUARY)) == {
        ("theirs", "instance"): by_hour("0.031", start, end)
    }
    assert so_far["moved", "instance"] == by_month("7", start, at(22))
    assert {line["reference"] for line in january if line["name"] == "capped"} == {"=order 7"}

    whole = await shop.ask("GET", "ledger/costs", month=JANUARY, who="acme")
    assert (whole["closed"], Decimal(whole["amount"])) == (True, sum(summed(january).values()))
    everything = await shop.lines()
    assert len({line["line_id"] for line in everything}) == len(everything)
    assert len(await shop.events("ledger.day-closed")) == 34


async def test_the_cost_so_far_is_the_same_at_every_step_of_a_closing(shop, monkeypatch):
    monkeypatch.setattr(reckoning, "PAGE_ROWS", 1)
    await shop.ask("PATCH", "prices", {"traffic_tb": "1"})
    for name in ("a", "b"):
        await shop.sends(await shop.order(name), 15 * 10**11)
    await shop.obeys()
    await shop.turn_to(at(3, 12))
    expected = {
        (name, kind): Decimal(amount) for name in "ab" for kind, amount in (("instance", "0.48"), ("traffic", "0.5"))
    }
    is_due = True
    while is_due:
        assert await shop.costs() == expected
        is_due = await shop.database.retrying(lambda transaction: days.close_page(shop.context, transaction))


async def test_without_prices_there_are_quantities_and_a_create_that_fails_costs_nothing(shop):
    failing = await instances.get(shop.database, await shop.order("fails", node_id="h2", runs=False))
    await shop.signs("h2", status(failing.entry, messages.INSTANCE_STATE_FAILED, made=True), at_ms=shop.now_ms)
    await shop.order("plain", plan=None, owner=None, volumes=[10 * GIB])
    await shop.turn_to(at(2, 0, 59))
    await shop.close_days()
    assert await shop.lines() == []
    await shop.turn_to(at(2, 1))
    await shop.close_days()
    assert [(one["name"], one["quantity"], one["unit"], one["price"], one["amount"]) for one in await shop.lines()] == [
        ("plain", "24.00", "hours", None, "0.00"),
        ("plain", "240.00", "GiB-hours", None, "0.00"),
    ]


async def test_a_guest_whose_host_is_kept_behind_by_changes_is_billed(shop):
    entry = (await instances.get(shop.database, await shop.order("busy", runs=False))).entry
    await shop.turn_to(at(1, 1))
    await shop.ask("PATCH", "instances/busy", {"allow": ["tcp/80"]}, who="acme")
    await shop.signs("h1", status(entry, made=True), at_ms=shop.now_ms)
    await shop.signs("h1", status(entry, made=True, usage=messages.InstanceUsage(running_ms=5)), at_ms=shop.now_ms + 1)
    await shop.turn_to(at(1, 11))
    assert await shop.costs() == {("busy", "instance"): Decimal("0.08")}


async def test_traffic_that_is_reported_late_is_booked_on_the_first_open_day(shop):
    await shop.ask("PATCH", "prices", {"traffic_tb": "1"})
    web = await shop.order("web", plan=None)
    await shop.turn_to(at(3, 9))
    await shop.close_days()
    await shop.sends(web, 2 * 10**12)
    await shop.obeys("h1", at_ms=at(1, 23))
    await shop.turn_to(at(5, 9))
    await shop.close_days()
    traffic = [(one["day"], one["quantity"], one["amount"]) for one in await shop.lines() if one["kind"] == "traffic"]
    assert traffic == [(f"{JANUARY}-03", "2000.00", "2.00")]


async def test_after_a_restore_days_wait_and_get_the_same_lines_and_adopted_instances_need_an_admin(shop):
    await shop.order("known")
    await shop.turn_to(at(2, 6))
    await shop.close_days()
    put_back = await shop.copy_database()
    await shop.order("forgotten", node_id="h2")
    await shop.order("invented", node_id="h2", plan="large")
    entries = [one.entry for one in await instances.of_host(shop.database, "h2", statuses=())]
    await shop.turn_to(at(4, 6))
    await shop.close_days()
    before = [line for line in await shop.lines() if line["name"] != "invented"]

    await put_back()
    await shop.allow(instances=1)
    await shop.signs(
        "h2", *(status(one, made=True, carried=True) for one in entries), at_ms=shop.now_ms, room=host_room()
    )
    await shop.close_days()
    assert {line["day"] for line in await shop.lines()} == {f"{JANUARY}-01"}
    assert (await shop.ask("GET", "customers/acme"))["held"]["instances"] == 3
    waiting = {one["name"]: one["resource_id"] for one in (await shop.ask("GET", "ledger/adopted"))["items"]}
    assert (set(waiting), set(await shop.costs())) == ({"forgotten", "invented"}, {("known", "instance")})
    assert "does not wait" in await shop.refused("POST", "ledger/accept", {"resource_ids": ["x", waiting["forgotten"]]})
    await shop.ask("POST", "ledger/accept", {"resource_ids": [waiting["forgotten"]]})
    await shop.ask("DELETE", "instances/invented")
    await shop.ask("POST", "ledger/accept", {"resource_ids": [waiting["invented"]], "waive": True})
    await shop.database.query("DELETE FROM restore_doubts")
    await shop.close_days()
    assert await shop.lines() == before


async def test_a_booking_that_only_its_node_knows_is_not_billed_until_it_is_accepted(shop, gpus):
    await gpus.add("g1")
    await shop.allow(gpus=8)
    await shop.ask("PATCH", "prices", {"gpus": {"*": "1"}})
    put_back = await shop.copy_database()
    booking = await gpus.becomes(await gpus.book(gpus=1, hours=48), "active")
    await put_back()
    await shop.database.query("DELETE FROM restore_doubts")
    await shop.turn_to(at(2, 6))
    await gpus.connect(gpus.nodes["g1"], True)
    await gpus.becomes(booking, "active")
    await shop.close_days()
    assert (await shop.lines(), await shop.costs()) == ([], {})
    await shop.ask("POST", "ledger/accept", {"resource_ids": [booking.booking_id]})
    assert await shop.costs() == {("", "booking"): 30}


async def test_a_node_that_was_away_corrects_closed_days_by_a_new_line(shop, gpus):
    node = await gpus.add("g1")
    await shop.allow(gpus=8)
    await shop.ask("PATCH", "prices", {"gpus": {"*": "1"}})
    booking = await gpus.becomes(await gpus.book(gpus=1, hours=100), "active")
    await shop.turn_to(at(1, 20))
    await gpus.connect(node, False)
    await shop.turn_to(at(2, 6))
    await gpus.controller.reconcile()
    await shop.close_days()
    await gpus.connect(node, True)
    await gpus.until(lambda: node.signed is not None)
    await shop.turn_to(at(3, 6))
    await shop.close_days()
    assert [(one["resource_id"], one["amount"]) for one in await shop.lines()] == [
        (booking.booking_id, amount) for amount in ("20.00", "28.00")
    ]


async def test_retention_refunds_nothing_of_a_booking_that_has_left_a_node(shop, gpus):
    for node_id in ("g1", "g2"):
        await gpus.add(node_id)
    await shop.allow(gpus=8)
    await shop.ask("PATCH", "prices", {"gpus": {"*": "1"}})
    booking = await gpus.becomes(await gpus.book(gpus=8, hours=500), "active")
    await shop.turn_to(at(2))
    await gpus.ask(booking_services.repair, booking.booking_id, leave=[booking.allocations[0].node_id])
    await gpus.becomes(booking, "active")
    await gpus.until(lambda: shop.database.query("SELECT FROM allocations WHERE booking_id <> '' AND state = 'ended'"))
    await shop.turn_to(at(5, 2))
    await shop.close_days()
    await RetentionController(shop.database, keep=RetentionRule(instances_ms=2 * DAY_MS)).reconcile()
    await shop.turn_to(at(6, 2))
    await shop.close_days()
    assert [line["amount"] for line in await shop.lines()] == ["192.00"] * 5


@pytest.mark.parametrize(
    ("day", "change", "month"),
    [
        (15, {"traffic_bytes": 1}, 5),
        (28, {"hourly": None}, 5),
        (15, {"hourly": "0.016", "monthly": "6"}, 6),
        (28, {"monthly": "4"}, 5),
    ],
)
async def test_the_versions_of_a_plan_share_its_monthly_price(shop, day, change, month):
    await shop.order("web")
    await shop.turn_to(at(day))
    await shop.ask("PATCH", "plans/small", change)
    await shop.ask("PATCH", "instances/web", {"plan": "small"})
    await shop.turn_to(at(1, 2, month=2))
    assert await shop.costs(month=JANUARY) == {("web", "instance"): month}
    await shop.close_days()
    amounts = [Decimal(line["amount"]) for line in await shop.lines()]
    assert (sum(amounts), min(amounts)) == (month, 0)


async def test_what_an_earlier_release_has_written_is_counted_from_then_on(shop):
    await shop.order("old")
    await shop.database.query("DELETE FROM intervals")
    await shop.database.query("UPDATE instances SET held_instances = 0")
    await shop.turn_to(at(1, 14))
    await shop.close_days()
    await shop.turn_to(at(2))
    assert await shop.costs() == {("old", "instance"): Decimal("0.08")}
    assert (await shop.ask("GET", "customers/acme"))["held"]["instances"] == 1


async def test_a_backup_costs_money_for_as_long_as_its_files_are_in_the_store(shop):
    shop.web = await instances.get(shop.database, await shop.order("web"))
    await shop.follow(Plan(name="nightly", store=STORE.name, spread_ms=0, keep_daily=1))
    for day in (1, 2):
        await shop.turn_to(at(day, 2))
        await shop.work()
    lasting = "SELECT count(*) FROM intervals WHERE kind = 'backup' AND until IS NULL AND owner = 'acme' AND size > 0"
    [name] = await shop.names()
    assert (await shop.database.query(lasting))[0][0] == 2, "the increment needs its parent"
    await shop.ask("DELETE", f"images/{name}", who="acme")
    for _ in range(2):
        await shop.work()
    assert (await shop.database.query(lasting))[0][0] == 0


async def test_old_lines_go_and_what_lasts_is_billed_on(shop):
    await shop.order("lasts")
    await shop.order("goes")
    await shop.turn_to(at(2))
    await shop.ask("DELETE", "instances/goes")
    await shop.turn_to(at(3, 2, month=2))
    await shop.close_days()
    january = await shop.costs(month=JANUARY)
    await RetentionController(shop.database, keep=RetentionRule(instances_ms=3 * DAY_MS)).reconcile()
    assert await shop.costs(month=JANUARY) == january, "a month goes whole, or not at all"
    await RetentionController(shop.database, keep=RetentionRule(instances_ms=2 * DAY_MS)).reconcile()
    assert {line["day"] for line in await shop.lines()} == {f"{FEBRUARY}-01", f"{FEBRUARY}-02"}
    assert [row["name"] for row in await shop.database.query("SELECT name FROM intervals")] == ["lasts"]
    assert len(await shop.database.query("SELECT FROM ledger_totals")) == 1
    assert await shop.costs() == {("lasts", "instance"): Decimal("0.4")}


REFUSED = [
    ("PATCH", "prices", {"address": "1,500"}, "write 1500 or 1.500"),
    ("PATCH", "prices", {"address": "-1"}, "negative"),
    ("PATCH", "prices", {"gpus": {"H100": 2.5}}, "send an amount in quotes"),
    ("PATCH", "prices", {"gpus": {"H100": "1", "h100": "2"}}, "only by case"),
    ("PATCH", "prices", {"currency": "euro"}, "three letters"),
    ("POST", "plans", {"name": "Small"}, "differs from the plan small only by case: write small"),
    ("POST", "plans", {"name": "x", "hourly": "5", "monthly": "0.008"}, "swap"),
    ("POST", "plans", {"name": "x", "network": "nowhere"}, "no network"),
    ("POST", "customers", {"name": "ACME"}, "only by case: write acme"),
    ("POST", "customers", {"name": "x", "quotas": {"ram": 1}}, "no quota 'ram': there are instances"),
    ("POST", "customers", {"name": "x", "quotas": {"memory_bytes": 64}}, "such as 64GiB"),
    ("POST", "customers", {"name": "x", "plans": ["tiny"]}, "no plan"),
    ("POST", "instances", {"name": "x", "image": "demo", "owner": "Acme"}, "only by case: write acme"),
    ("POST", "api-tokens", {"name": "x", "owner": "Acme"}, "only by case"),
    ("POST", "api-tokens", {"name": "x", "owner": "new", "self_service": True}, "customers add new"),
    ("POST", "ledger/credits", {"owner": "acme", "amount": "0", "why": "x"}, "above 0"),
]


async def test_bad_input_is_refused_with_the_fix(shop):
    for method, path, body, says in REFUSED:
        assert says in await shop.refused(method, path, body)


async def test_the_currency_stays_once_an_amount_is_booked(shop):
    assert (await shop.ask("PATCH", "prices", {"currency": "usd"}))["currency"] == "USD"
    await shop.ask("POST", "ledger/credits", {"owner": "acme", "amount": 1, "why": "setup", "charge": True})
    assert "keeps that currency" in await shop.refused("PATCH", "prices", {"currency": "EUR"})
