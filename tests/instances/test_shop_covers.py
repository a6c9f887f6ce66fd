"""Each line says whether an order covers it, by what that order had sold at the time."""

from collections import Counter
from decimal import Decimal

import pytest

from bettercompute.services.doctor.finding import Level
from bettercompute.services.doctor.ledger import check_uninvoiced
from bettercompute.store.migrations import FOLDER
from tests.instances.shop import GIB, YEAR, api_context, at, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_restores import back_up

# ruff: noqa: F811 - fixtures
VM = "instances/vps-1"


@pytest.fixture(autouse=True)
async def _selling(shop):
    await shop.add_token("web", role="shop", customer_prefix="web-")
    await shop.ask("POST", "customers", {"name": "web-7"}, who="web")
    await shop.add_token("client", owner="web-7", self_service=True)
    image = {"name": "panel", "url": "https://images.invalid/panel", "sha256": "a" * 64, "format": "raw"}
    await shop.ask("POST", "images", image | {"licences": ["panel"]})
    await shop.ask("PATCH", "prices", {"licences": {"panel": "31", "plesk": "62"}, "volume_gib": "1"})


async def done(shop, method, path, body=None, *, who="web", **query):
    answer = await shop.ask(method, path, body, who=who, **query)
    await shop.obeys()
    await shop.work()
    return answer


async def sell(shop, **fields):
    order = {"name": "vps-1", "reference": "vps-1", "owner": "web-7", "plan": "small", "image": "demo", **fields}
    return (await done(shop, "POST", "instances", order))["instance_id"]


async def wait_until(shop, at_ms):
    await shop.turn_to(at_ms)
    await shop.obeys()
    await shop.close_days()


async def recover(shop, name):
    await shop.database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = 'h2'")
    await shop.ask("POST", "capacity/h2/lost", {"why": "burnt"})
    await shop.ask("POST", f"instances/{name}/repair", {"node_id": "h1"})
    await shop.obeys("h1")
    await shop.database.query("UPDATE nodes SET state = 'connected' WHERE node_id = 'h2'")
    await shop.database.query("UPDATE node_status SET attested_at = compute_now()")
    await shop.obeys("h2")
    await shop.ask("POST", "capacity/enable", {"node_ids": ["h2"]})
    await shop.obeys("h2")


async def upgrade_again(shop):
    """Take the database back to 0.5.0's ledger, and run the migration on what it has."""
    undo = """
        DROP TABLE past_covers, unmarked_orders;
        DROP FUNCTION is_manual_backup, unlist_backup, copy_unmarked_order CASCADE;
        ALTER TABLE intervals DROP is_manual, DROP unlisted_at;
        ALTER TABLE ledger_lines DROP covered, DROP service;
    """
    [migration] = FOLDER.glob("*_order_covers.expand.sql")
    await shop.database.query(f"DO $all$ BEGIN {undo} {migration.read_text()} END $all$")


async def book_again_as_an_earlier_worker(shop):
    columns = "day, line_id, resource_id, owner, name, reference, month, kind, item, plan_version, vcpus, memory_bytes"
    columns += ", disk_bytes, price, per, cap, quantity, amount"
    await shop.database.query(
        "WITH booked AS (DELETE FROM ledger_lines RETURNING *) "
        f"INSERT INTO ledger_lines ({columns}) SELECT {columns} FROM booked"
    )


async def sums(shop, kind, field="amount", *, owner="web-7"):
    """Return what is covered of a kind in January, and what is not."""
    found = Counter()
    for one in (await shop.ask("GET", "ledger/costs", owner=owner, month=f"{YEAR}-01"))["items"]:
        found[one["covered"]] += Decimal(one[field]) if one["kind"] == kind else 0
    return found[True], found[False]


async def test_paid_licence_days_stay_paid_when_the_option_ends(shop):
    await sell(shop, image="panel")
    await wait_until(shop, at(21, 12))
    booked = await shop.lines()
    await done(shop, "POST", f"{VM}/rebuild", {"image": "demo"}, who="client")
    await done(shop, "PATCH", f"{VM}/order", {"ordered_image": "demo"})
    assert await sums(shop, "licence") == (Decimal("20.5"), 0)
    await wait_until(shop, at(23, 2))
    assert await sums(shop, "licence") == (Decimal("20.5"), 0)
    assert (await shop.lines())[: len(booked)] == booked
    assert {(one["service"], one["covered"]) for one in await shop.lines(owner="web-7")} == {("vps-1", True)}


async def test_a_licence_is_an_extra_while_the_change_that_ends_it_is_blocked(shop):
    await sell(shop, image="panel")
    await done(shop, "PATCH", VM, {"licences": ["plesk"]}, who="admin")
    await wait_until(shop, at(11))
    for change in ({"ordered_image": "demo"}, {"ordered_image": "demo"}, {"included_snapshots": 1}):
        found = await done(shop, "PATCH", f"{VM}/order", change)
        assert (found["state"], found["pending"]) == ("blocked", {"ordered_image": "demo"})
    await wait_until(shop, at(16))
    await shop.work()
    assert "still uses the licence panel" in str(await shop.ask("GET", f"{VM}/order"))
    assert await sums(shop, "licence") == (10, 5 + 2 * 15)
    assert (await done(shop, "PATCH", f"{VM}/order", {"ordered_image": "panel"}))["state"] == "done"
    await wait_until(shop, at(18))
    assert await sums(shop, "licence") == (12, 5 + 2 * 17)
    await done(shop, "PATCH", f"{VM}/order", {"ordered_image": "demo"})
    await done(shop, "POST", f"{VM}/rebuild", {"image": "demo"}, who="client")
    await wait_until(shop, at(19))
    await shop.work()
    assert (await shop.ask("GET", f"{VM}/order"))["state"] == "done"


async def test_disk_space_is_an_extra_although_the_plan_of_its_downgrade_does_not_arrive(shop):
    await shop.ask("PATCH", "prices", {"volume_gib": "31"})
    vm = await shop.ask("GET", f"instances/{await sell(shop)}")
    await shop.ask("POST", "plans", {"name": "huge", "vcpus": 200, "disk_bytes": vm["disk_bytes"] + GIB})
    await done(shop, "PATCH", f"{VM}/order", {"plan": "small", "extra_disk_bytes": 4 * GIB})
    await wait_until(shop, at(11))
    assert (await done(shop, "PATCH", f"{VM}/order", {"plan": "huge"}))["state"] != "done"
    await wait_until(shop, at(13))
    assert (await shop.ask("GET", VM))["plan"] == "small"
    assert await sums(shop, "volume") == (4 * 10 + 2, 3 * 2)


@pytest.mark.parametrize(
    ("method", "tail", "body"), [("PATCH", "", {"licences": ["panel"]}), ("POST", "/rebuild", {"image": "panel"})]
)
async def test_a_licence_of_the_staff_is_an_extra_until_it_is_sold_and_costs_one_month(shop, method, tail, body):
    await sell(shop)
    await done(shop, method, VM + tail, body, who="admin")
    await wait_until(shop, at(5))
    assert (await done(shop, "PATCH", f"{VM}/order", {"plan": "small", "ordered_image": "demo"}))["state"] == "done"
    vm = await done(shop, "POST", f"{VM}/stop", who="client")
    assert (vm["licences"], vm["sold_licences"]) == (["panel"], [])
    await wait_until(shop, at(11, 6))
    await done(shop, "PATCH", f"{VM}/order", {"ordered_image": "panel"})
    await wait_until(shop, at(1, 2, month=2))
    assert await sums(shop, "licence") == (Decimal("20.75"), Decimal("10.25"))
    lines = [one for one in await shop.lines() if one["kind"] == "licence" and one["day"].endswith("01-11")]
    assert [(one["covered"], one["quantity"], one["amount"]) for one in lines] == [
        (True, "18.00", "0.75"),
        (False, "6.00", "0.25"),
    ]


async def test_a_reinstall_does_not_sell_an_added_licence(shop):
    await sell(shop, image="panel")
    await done(shop, "PATCH", VM, {"licences": ["plesk"]}, who="admin")
    await wait_until(shop, at(2))
    assert (await done(shop, "POST", f"{VM}/rebuild", {"image": "demo"}, who="client"))["sold_licences"] == ["panel"]
    assert await sums(shop, "licence") == (1, 2)


async def test_disk_space_beyond_the_order_is_an_extra(shop):
    await sell(shop)
    await done(shop, "PATCH", f"{VM}/order", {"plan": "small", "extra_disk_bytes": 5 * GIB})
    await wait_until(shop, at(2))
    await done(shop, "PATCH", f"{VM}/order", {"plan": "small", "extra_disk_bytes": 2 * GIB})
    await wait_until(shop, at(3))
    assert await sums(shop, "volume", "quantity") == ((5 + 2) * 24, 3 * 24)


async def test_only_the_included_number_of_backups_is_covered(shop):
    await shop.allow("web-7", backups=2)
    key = await sell(shop, included_backups=1)
    for day in (1, 2):
        await wait_until(shop, at(day))
        await done(shop, "POST", f"{VM}/backup", who="client")
    await wait_until(shop, at(3))
    await done(shop, "PATCH", f"{VM}/order", {"included_backups": 0})
    await wait_until(shop, at(4, 2))
    days = {(one["day"][-2:], one["covered"]) for one in await shop.lines() if one["kind"] == "backup"}
    assert days == {("01", True), ("02", True), ("02", False), ("03", False)}
    await done(shop, "PATCH", f"{VM}/order", {"terminated": True, "keep_backups_days": 7})
    [left] = (await shop.ask("GET", "ledger/uninvoiced"))["items"]
    assert (left["resource_id"], left["kind"], left["reference"]) == (key, "backup", "vps-1")
    assert left["expires_at"] is not None


async def test_a_transfer_leaves_the_former_orders_day_covered(shop):
    await sell(shop, image="panel")
    await wait_until(shop, at(1, 12))
    await done(shop, "POST", f"{VM}/transfer", {"owner": "acme"}, who="admin")
    await wait_until(shop, at(2, 12))
    assert await sums(shop, "licence") == (Decimal("0.5"), 0)
    assert {(one["service"], one["covered"]) for one in await shop.lines(owner="acme")} == {("", False)}


async def test_a_restore_keeps_what_was_sold_in_the_lost_time(shop):
    await sell(shop)
    await done(shop, "PATCH", VM, {"licences": ["panel"]}, who="admin")
    await wait_until(shop, at(1, 3))
    backup = await back_up(shop)
    await wait_until(shop, at(1, 6))
    await done(shop, "PATCH", f"{VM}/order", {"ordered_image": "panel"})
    await wait_until(shop, at(1, 12))
    await backup.restore()
    assert await sums(shop, "licence", "quantity") == (6, 6)


async def test_a_cloud_account_invoices_all_its_lines_and_no_service_a_credit(shop):
    await shop.ask("POST", "customers", {"name": "web-cloud-3", "reference": "cloud-3"}, who="web")
    await shop.order("own", owner="web-cloud-3", reference="by-staff")
    await shop.ask("POST", "ledger/credits", {"owner": "web-cloud-3", "amount": "25", "why": "setup", "charge": True})
    await wait_until(shop, at(2, 2))
    found = {(one["kind"], one["service"], one["covered"]) for one in await shop.lines(owner="web-cloud-3")}
    assert found == {("instance", "cloud-3", False), ("credit", "", False)}
    assert (await shop.ask("GET", "ledger/uninvoiced"))["items"] == []


@pytest.mark.parametrize("earlier", [upgrade_again, book_again_as_an_earlier_worker])
async def test_the_lines_of_an_earlier_release_keep_the_answer_that_its_modules_gave(shop, earlier):
    await shop.ask("POST", "customers", {"name": "web-cloud-3", "reference": "cloud-3"}, who="web")
    await shop.ask("POST", "ledger/credits", {"owner": "web-cloud-3", "amount": "25", "why": "outage"})
    await sell(shop, included_backups=1)
    await done(shop, "POST", f"{VM}/backup", who="client")
    await done(shop, "PATCH", VM, {"licences": ["plesk"]}, who="admin")
    await wait_until(shop, at(2, 2))
    await earlier(shop)
    booked = await shop.lines()
    found = {(one["kind"], one["service"], one["covered"]) for one in booked}
    assert found == {
        *((kind, "vps-1", True) for kind in ("instance", "licence", "backup")),
        ("credit", "cloud-3", False),
    }
    await wait_until(shop, at(3, 2))
    await done(shop, "PATCH", VM, {"licences": []}, who="admin")
    assert (await shop.lines())[: len(booked)] == booked
    assert await sums(shop, "licence", "quantity") == (24, 26)
    assert (await sums(shop, "backup", "quantity"))[1] == 0


async def test_doctor_names_what_no_service_invoices_until_it_has_one(shop):
    await shop.order("vps-1", owner="web-7", reference="vps-1", node_id="h2")
    await shop.order("not-a-shops")
    assert (await shop.doctor(check_uninvoiced)).level is Level.OK
    await shop.order("by-hand", owner="web-7")
    await recover(shop, "vps-1")
    await done(shop, "POST", "instances/vps-1-old/start", who="admin")
    assert "instance vps-1-old of web-7" in (await shop.doctor(check_uninvoiced)).sentence
    first = await shop.ask("GET", "ledger/uninvoiced", limit=1)
    second = await shop.ask("GET", "ledger/uninvoiced", limit=1, after=first["next"])
    assert sorted(one["name"] for one in first["items"] + second["items"]) == ["by-hand", "vps-1-old"]
    assert "access-denied" in await shop.refused("GET", "ledger/uninvoiced", who="client")
    await done(shop, "DELETE", "instances/vps-1-old", who="admin")
    assert (await shop.doctor(check_uninvoiced)).level is Level.WARNING
    await done(shop, "POST", "instances/by-hand/transfer", {"owner": "web-7", "reference": "vps-2"}, who="admin")
    assert (await shop.doctor(check_uninvoiced)).level is Level.OK
