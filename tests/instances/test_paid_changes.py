"""What a shop has sold arrives, whatever the VM is doing, or the provider hears why not."""

from decimal import Decimal
from itertools import product

import pytest

from bettercompute.services import api_tokens
from bettercompute.services.doctor.customers import check_paid_changes
from bettercompute.services.doctor.finding import Level
from bettercompute.services.instances import orders
from tests.instances.paid_site import PLANS, paid  # noqa: F401 - a fixture
from tests.instances.shop import GIB, api_context, at, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures
ORDERED = {"plan": "m", "backups": False, "suspended": False, "extra_addresses": 0, "extra_disk_bytes": 0}
# What the shop has sold before the work begins, and then its calls during the work.
CALLS = {
    "suspend": ({}, {"suspended": True}),
    "unsuspend": ({"suspended": True}, {"suspended": False}),
    "pay-late": ({}, {"suspended": True}, {"suspended": False}),
    "charge-back": ({"suspended": True}, {"suspended": False}, {"suspended": True}),
    "upgrade": ({}, {"plan": "l", "included_snapshots": 2, "included_backups": 3}),
    "downgrade": ({}, {"plan": "s"}),
    "upgrade-and-back": ({}, {"plan": "l", "keep_disk": True}, {"plan": "m"}),
    "downgrade-and-suspend": ({}, {"suspended": True}, {"plan": "s"}),
    "extras": ({}, {"extra_addresses": 2, "extra_disk_bytes": 5 * GIB, "backups": True}),
    "fewer-extras": ({"extra_addresses": 2, "backups": True}, {"extra_addresses": 1, "backups": False}),
    "terminate": ({"extra_addresses": 1}, {"plan": "l"}, {"terminated": True}),
}
WORK = {
    "nothing": None,
    "backup": ("backup", {"over_quota": True}),
    "migration": ("move", {"live": False}),
    "live-migration": ("move", {"live": True}),
    "reinstall": ("rebuild", {}),
    "snapshot": ("snapshots", {}),
    "restart": ("restart", {}),
}
QUICK = {("unsuspend", "migration", "online"), ("extras", "backup", "offline"), ("terminate", "nothing", "offline")}
CASES = [
    pytest.param(*case, marks=[] if case in QUICK else [pytest.mark.long])
    for case in product(CALLS, WORK, ("online", "offline"))
    if not (CALLS[case[0]][0].get("suspended") and case[1] in ("live-migration", "restart"))  # these need a running VM
]


@pytest.mark.parametrize(("call", "work", "host"), CASES)
async def test_in_the_end_the_vm_and_the_ledger_are_as_the_shop_believes(paid, shop, call, work, host):
    earlier, *calls = CALLS[call]
    await shop.ask("PATCH", "prices", {"address": "2", "volume_gib": "1"})
    if earlier:
        await paid.sell(**earlier)
        await paid.settle()
    if WORK[work]:
        await shop.ask("POST", f"{paid.path}/{WORK[work][0]}", WORK[work][1])
    if host == "offline":
        await paid.vanish("h1")
    believed = ORDERED | earlier
    for fields in calls:
        assert (answer := await paid.sell(**fields))["state"] != "blocked", answer
        believed |= fields

    vm = await paid.settle()
    assert (await paid.change())["pending"] == {}
    await shop.turn_to(at(3, 12))
    await shop.close_days()
    priced = [one for one in await shop.lines() if Decimal(one["amount"])]
    assert {one["reference"] for one in priced} <= {"vps-1"}
    next_day = sorted(one["kind"] for one in priced if one["day"].endswith("-02"))
    if believed.get("terminated"):
        assert (vm["state"], await paid.addresses(), next_day) == ("deleted", [], [])
        return
    plan = PLANS[believed["plan"]]
    assert vm["state"] == ("stopped" if believed["suspended"] else "running")
    shown = believed.keys() - {"keep_disk", "extra_addresses", "extra_disk_bytes"}
    assert {name: vm[name] for name in shown} == {name: believed[name] for name in shown}
    assert vm["memory_bytes"] == plan["memory_bytes"]
    assert vm["disk_bytes"] == plan["disk_bytes"] + believed["extra_disk_bytes"]
    assert len(vm["floating_addresses"]) == len(await paid.addresses()) == believed["extra_addresses"]
    extras = ["address"] * believed["extra_addresses"] + ["backup-plan"] * believed["backups"]
    assert next_day == ["address", *extras, "instance", *["volume"] * bool(believed["extra_disk_bytes"])]


async def test_extra_disk_space_is_billed_beside_volumes_until_a_plan_includes_it(paid, shop):
    async def billed_gib(day):
        await paid.settle()
        await shop.turn_to(at(day + 1, 12))
        await shop.close_days()
        lines = [one for one in await shop.lines() if one["kind"] == "volume" and int(one["day"][-2:]) == day]
        return {one["item"]: Decimal(one["quantity"]) / 24 for one in lines}

    await shop.ask("PATCH", paid.path, {"add_volumes": [3 * GIB], "restart": True})
    await paid.sell(extra_disk_bytes=5 * GIB)
    assert await billed_gib(2) == {"": 3, "root-disk": 5}
    await paid.sell(plan="l")
    assert await billed_gib(4) == {"": 3}
    await shop.ask("PATCH", paid.path, {"plan": "m", "keep_disk": True, "restart": True})
    await paid.sell(extra_disk_bytes=10 * GIB)
    assert await billed_gib(6) == {"": 3, "root-disk": 10}


@pytest.mark.parametrize(
    ("steps", "disk_gib", "beyond_gib"),
    [
        ([{"plan": "m"}], 45, 5),
        ([{"plan": "l"}], 25, 5),
        ([{"plan": "none"}, {"plan": "m"}], 45, 5),
        ([{"plan": "m", "keep_disk": True}], 15, 0),
        ([{"plan": "m", "keep_disk": True}, {"plan": "m"}], 45, 5),
        ([{"plan": "l"}, {"plan": "s"}], 25, 15),
        ([{"shop_billed": False}, {"plan": "m"}], 40, 0),
    ],
)
async def test_extra_disk_space_that_a_shop_bills_stays_on_top_of_a_new_plan(paid, shop, steps, disk_gib, beyond_gib):
    await paid.sell(extra_disk_bytes=5 * GIB)
    await paid.settle()
    await shop.ask("PATCH", "plans/m", {"disk_bytes": 40 * GIB})
    for fields in steps:
        await shop.ask("PATCH", paid.path, fields | {"restart": True})
        vm = await paid.settle()
    assert (vm["disk_bytes"], vm["disk_beyond_plan_bytes"]) == (disk_gib * GIB, beyond_gib * GIB)


@pytest.mark.parametrize("older", [{}, {"backup_plan": "nightly"}])
async def test_backups_that_only_a_newer_version_of_the_plan_offers_name_the_way_out(paid, shop, older):
    await shop.ask("POST", "plans", {"name": "old", "network": "public", **PLANS["m"], **older})
    await paid.sell(plan="old")
    await paid.settle()
    await shop.ask("PATCH", "plans/old", {"backup_plan": "", "optional_backup_plan": "nightly"})
    answer = await paid.sell(plan="old", backups=True)
    assert (answer["state"], "an older version of plan old" in answer["message"]) == ("blocked", True)
    assert "better-compute" not in answer["message"]
    command = "`better-compute instances set web --plan old`"
    assert command in (await paid.change())["message"]
    assert command in await shop.refused("PATCH", paid.path, {"backups": True})

    await shop.ask("PATCH", paid.path, {"plan": "old"})
    assert ((await paid.settle())["backups"], (await paid.change())["state"]) == (True, "done")


async def test_an_upgrade_alerts_while_all_hosts_are_full_and_migrates_when_one_has_capacity(paid, shop):
    for node_id in ("h1", "h2"):
        await paid.fill(node_id)
    assert "sold-out" in await shop.refused("PATCH", paid.path, {"plan": "l", "restart": True}, who="shop")
    answer = await paid.sell(plan="l")
    assert (answer["state"], await orders.states(shop.database)) == ("blocked", ["blocked"])
    [listed] = (await shop.ask("GET", "order-changes"))["items"]
    assert ("h1" in listed["message"], "h1" in answer["message"]) == (True, False)
    assert (await paid.sell(extra_addresses=1))["pending"] == {"plan": "l"}

    await shop.ask("DELETE", "instances/on-h2")
    await paid.settle()
    vm = await paid.settle()
    assert (vm["plan"], vm["node_id"], vm["state"], vm["workflow"]["live"]) == ("l", "h2", "running", True)
    assert await orders.states(shop.database) == []


async def test_a_downgrade_that_leaves_a_large_disk_arrives_and_is_reported(paid, shop):
    await paid.sell(plan="l")
    assert (await paid.sell(plan="s"))["reason"] == "disk-larger-than-sold"
    assert (await paid.vm())["memory_bytes"] == GIB
    assert (await paid.sell(extra_disk_bytes=10 * GIB))["state"] == "done"


async def test_a_repeated_call_starts_no_vm_and_a_long_wait_alerts_until_it_is_cancelled(paid, shop):
    stopped = await shop.ask("POST", f"{paid.path}/stop")
    await paid.sell(**ORDERED)
    assert (await paid.vm())["changed_at"] == stopped["changed_at"]
    await paid.vanish("h1")
    assert (await paid.sell(plan="l"))["state"] == "waiting"
    assert (await shop.doctor(check_paid_changes)).level is Level.OK
    await shop.turn_to(shop.now_ms + orders.OVERDUE_MS)
    assert (await shop.doctor(check_paid_changes)).level is Level.WARNING
    assert await orders.states(shop.database) == ["blocked"]
    await shop.ask("POST", f"{paid.path}/order/cancel")
    assert (await paid.settle())["plan"] == "m"


async def test_a_transfer_drops_no_paid_change(paid, shop):
    await paid.sell(plan="not-added-yet")
    transfer = ("POST", f"{paid.path}/transfer", {"owner": "zeta"})
    assert "waits for a paid change" in await shop.refused(*transfer)
    await shop.ask("POST", f"{paid.path}/order/cancel")
    assert (await shop.ask(*transfer))["instance"]["owner"] == "zeta"


async def test_sold_addresses_come_all_or_none_stay_with_their_vm_and_end_with_it(paid, shop):
    assert ((await paid.sell(extra_addresses=16))["state"], await paid.addresses()) == ("blocked", [])
    await paid.sell(extra_addresses=1)
    [address] = await paid.addresses()
    await shop.add_token("jane", owner="web-7", self_service=True)
    assert "in the shop" in await shop.refused("DELETE", f"addresses/{address['name']}", who="jane")
    assert "a shop sells" in await shop.refused("POST", "addresses", {"name": "order-" + "0" * 12}, who="jane")
    assert "access-denied" in await shop.refused("PATCH", f"{paid.path}/order", {"plan": "l"}, who="jane")
    await shop.ask("DELETE", paid.path)
    await paid.settle()
    assert await paid.addresses() == []


async def test_a_new_token_does_not_revive_the_change_of_a_revoked_one(paid, shop):
    assert (await paid.sell(plan="later"))["state"] == "blocked"
    await api_tokens.revoke(shop.context, name="shop", revoked_by="admin")
    await shop.ask("POST", "plans", {"name": "later", "network": "public", **PLANS["l"]})
    await paid.settle()
    assert (await paid.change())["reason"] == "token-revoked"
    assert (await shop.ask("PATCH", f"{paid.path}/order", {"suspended": False}))["state"] == "done"
    assert (await paid.settle())["plan"] == "m"


async def test_a_refused_termination_changes_nothing_now_or_later(paid, shop):
    await shop.ask("PATCH", paid.path, {"protected": True})
    await paid.sell(plan="not-added-yet")
    assert "is protected" in await shop.refused("PATCH", f"{paid.path}/order", {"terminated": True}, who="shop")
    await shop.ask("PATCH", paid.path, {"protected": False})
    assert (await paid.settle())["state"] == "running"
    assert (await paid.change())["pending"] == {"plan": "not-added-yet"}
    for _ in range(2):
        assert (await paid.sell(terminated=True))["state"] == "done"
    assert ((await paid.settle())["state"], await orders.states(shop.database)) == ("deleted", [])


@pytest.mark.parametrize("later", [{"suspended": False}, {"plan": "l"}, {"terminated": True}])
async def test_a_termination_that_0_5_0_has_stored_is_reported_until_the_next_request(paid, shop, later):
    await paid.sell(plan="not-added-yet")
    stored = """jsonb_set(data, '{pending}', '{"terminated": true, "keep_backups_days": 7}')"""
    await shop.database.query(f"UPDATE workflows SET data = {stored} WHERE type = 'order'")
    assert (await paid.settle())["state"] == "running"
    change = await paid.change()
    assert (change["state"], "is not tried again" in change["message"]) == ("blocked", True)
    assert (await paid.sell(**later))["state"] == "done"
    assert (await paid.settle())["state"] == ("deleted" if "terminated" in later else "running")


async def test_a_customer_who_keeps_the_disk_has_a_way_back_but_gets_no_free_space(shop):
    disk_bytes = (await shop.ask("GET", "plans/small"))["disk_bytes"]
    await shop.ask("POST", "plans", {"name": "roomy", "vcpus": 2, "disk_bytes": 2 * disk_bytes})
    await shop.ask("PATCH", "customers/acme", {"plans": ["small", "roomy"]})
    await shop.order("web")
    for plan, keeps, times in (("roomy", True, 1), ("small", False, 1), ("roomy", True, 1), ("roomy", False, 2)):
        vm = await shop.ask("PATCH", "instances/web", {"plan": plan, "keep_disk": keeps, "restart": True}, who="acme")
        assert (vm["plan"], vm["disk_bytes"]) == (plan, times * disk_bytes)
    back = {"plan": "small", "keep_disk": True, "restart": True}
    assert "cannot shrink" in await shop.refused("PATCH", "instances/web", back, who="acme")
    assert (await shop.ask("PATCH", "instances/web", back))["disk_bytes"] == 2 * disk_bytes


async def test_a_shop_sells_addresses_only_of_a_network_that_a_plan_has(paid, shop):
    await shop.ask("POST", "networks", {"name": "other", "ranges": ["198.51.100.8/29"]})
    for name in PLANS:
        await shop.ask("PATCH", f"plans/{name}", {"network": "other"})
    assert ((await paid.sell(extra_addresses=1))["state"], await paid.addresses()) == ("blocked", [])
    await shop.ask("PATCH", "plans/l", {"network": "public"})
    assert len((await paid.settle())["floating_addresses"]) == 1
