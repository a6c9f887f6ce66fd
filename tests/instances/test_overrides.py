"""A change of plan replaces the plan's settings, and keeps the provider's."""

import pytest

from bettercompute.protocol import messages
from bettercompute.store import instances
from tests.instances.made_up_hosts import host_room
from tests.instances.shop import api_context, context, folder, shop, store

__all__ = ["api_context", "context", "folder", "shop", "store"]

MBIT = 10**6
BASIC = {"name": "basic", "bandwidth_bits_per_second": 100 * MBIT, "disk_iops": 500, "deny_out": ["TCP/25"]}
PRO = {"name": "pro", "bandwidth_bits_per_second": 1000 * MBIT, "disk_iops": 5000, "backup_plan": "nightly"}


@pytest.fixture
async def seller(shop):
    for name in ("nightly", "weekly"):
        await shop.ask("POST", "backup-plans", {"name": name})
    for plan in (BASIC, PRO):
        await shop.ask("POST", "plans", plan)
    await shop.ask("PATCH", "customers/acme", {"plans": ["basic", "pro"]})
    return shop


def terms(shown):
    return shown["bandwidth_bits_per_second"] // MBIT, shown["disk_iops"], shown["deny_out"], shown["backup_plan"]


def overridden(shown):
    return {name: value for name, value in shown["overrides"].items() if value not in (None, [])}


async def change(seller, who="admin", **fields):
    return terms(await seller.ask("PATCH", "instances/web", fields, who=who))


async def test_an_instance_has_what_its_new_plan_says(seller):
    await seller.order("web", plan="basic")
    assert await change(seller, "acme", plan="pro") == (1000, 5000, [], "nightly")
    assert await change(seller, "acme", plan="basic") == (100, 500, ["tcp/25"], None)
    await change(seller, plan="none")
    assert await change(seller, disk_iops=50) == (100, 50, ["tcp/25"], None)
    assert await change(seller, plan="pro") == (1000, 50, [], "nightly")


async def test_the_providers_settings_stay_until_it_hands_them_back(seller):
    await seller.order("web", plan="basic", backup_plan="weekly")
    await change(seller, bandwidth_bits_per_second=MBIT, deny_out=["tcp/465"])
    for plan, iops in (("basic", 500), ("pro", 5000), ("basic", 500)):
        assert await change(seller, "acme", plan=plan) == (1, iops, ["tcp/465"], "weekly")
    await seller.obeys()
    assert terms(await seller.ask("POST", "instances/web/rebuild", who="acme")) == (1, 500, ["tcp/465"], "weekly")
    await seller.obeys()
    assert overridden(await seller.ask("GET", "instances/web")) == {
        "bandwidth_bits_per_second": MBIT,
        "deny_out": ["tcp/465"],
        "lifted": ["tcp/25"],
        "backup_plan": "weekly",
    }
    assert (await seller.ask("GET", "instances/web", who="acme"))["overrides"] is None

    back = {"from_plan": ["bandwidth_bits_per_second", "deny_out", "backup_plan"]}
    assert "only support" in await seller.refused("PATCH", "instances/web", back, who="acme")
    assert "cannot both" in await seller.refused("PATCH", "instances/web", back | {"deny_out": []})
    assert await change(seller, **back) == (100, 500, ["tcp/25"], None)
    assert await change(seller, "acme", plan="pro") == (1000, 5000, [], "nightly")


async def test_an_override_that_equals_the_plans_value_stays_too(seller):
    await seller.order("web", plan="basic")
    await change(seller, disk_iops=500, deny_out=["tcp/25"], backup_plan="")
    assert await change(seller, "acme", plan="pro") == (1000, 500, ["tcp/25"], None)


async def test_without_a_record_what_differs_from_the_plans_version_is_the_providers(seller):
    key = await seller.order("web", plan="basic", disk_iops=50, deny_out=["tcp/465"])
    entry = (await instances.get(seller.database, key)).entry
    entry.ClearField("overrides")
    await seller.database.query(
        "UPDATE instances SET entry = $1 WHERE instance_id = $2", entry.SerializeToString(), key
    )
    await seller.ask("PATCH", "plans/basic", {"bandwidth_bits_per_second": 200 * MBIT})
    assert overridden(await seller.ask("GET", "instances/web")) == {"disk_iops": 50, "deny_out": ["tcp/465"]}
    assert await change(seller, "acme", plan="pro") == (1000, 50, ["tcp/465"], "nightly")


async def test_an_instance_without_a_plan_has_nothing_to_return_to(seller):
    await seller.order("web", plan=None, disk_iops=50)
    assert "has no plan" in await seller.refused("PATCH", "instances/web", {"from_plan": ["disk_iops"]})
    assert await change(seller, plan="pro") == (1000, 50, [], "nightly")


async def test_a_clone_inherits_restrictions_and_no_favours(seller):
    await seller.order("web", plan="basic")
    await change(seller, bandwidth_bits_per_second=MBIT, disk_iops=9000, deny_out=["tcp/465"])
    await seller.obeys()
    await seller.ask("POST", "instances/web/backup", {"name": "copy", "over_quota": True})
    await seller.work()
    clone = await seller.ask("POST", "instances", {"name": "clone", "image": "copy", "plan": "basic"}, who="acme")
    assert terms(clone) == (1, 500, ["tcp/465", "tcp/25"], None)


@pytest.mark.parametrize("is_restored", [True, False])
async def test_only_a_restored_database_learns_a_backup_plan_from_the_host(seller, is_restored):
    key = await seller.order("web", plan="basic")
    put_back = await seller.copy_database()
    await change(seller, disk_iops=500, backup_plan="weekly")
    entry = (await instances.get(seller.database, key)).entry
    await put_back()
    if not is_restored:
        await seller.database.query("DELETE FROM restore_doubts")
    ids = {"instance_id": key, "allocation_id": entry.allocation_id, "changed_at_ms": entry.changed_at_ms}
    status = messages.InstanceStatus(**ids, state=entry.state, made=True, spec=entry)
    await seller.signs("h1", status, at_ms=seller.now_ms + 1, room=host_room(), knows_assignments=True)
    assert (await seller.ask("GET", "instances/web"))["backup_plan"] == ("weekly" if is_restored else None)
    assert await change(seller, plan="pro") == (1000, 500, [], "weekly")
