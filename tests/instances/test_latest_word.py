"""A shop's later call, or a change by hand, replaces the stored change that it contradicts."""

import pytest

from bettercompute.services.instances import orders
from tests.instances.paid_site import PLANS, paid  # noqa: F401 - a fixture
from tests.instances.shop import GIB, api_context, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_restores import fail_over

# ruff: noqa: F811 - fixtures


@pytest.mark.parametrize("who", ["admin", "shop"])  # the module of 0.4.0 changes a VM directly too
async def test_a_direct_change_replaces_the_stored_plan_and_leaves_what_else_is_paid_for(paid, shop, who):
    await paid.sell(plan="later", keep_disk=False, extra_disk_bytes=5 * GIB, backups=True)
    await shop.refused("PATCH", paid.path, {"plan": "unknown"}, who=who)
    assert (await paid.change())["pending"]["plan"] == "later"
    await shop.ask("PATCH", paid.path, {"plan": "s", "restart": True}, who=who)
    await shop.ask("POST", "plans", {"name": "later", "network": "public", **PLANS["l"]})
    vm = await paid.settle()
    assert (vm["plan"], vm["disk_bytes"], vm["backups"]) == ("s", 15 * GIB, True)
    assert await orders.states(shop.database) == []


async def test_a_stored_unsuspension_does_not_lift_a_later_suspension_by_staff(paid, shop):
    await paid.sell(suspended=True)
    await shop.ask("POST", "customers/web-7/suspend", {})
    answer = await paid.sell(suspended=False)
    assert (answer["state"], answer["message"]) == (
        "blocked",
        "the customer's account is suspended: staff can resume it",
    )
    await shop.ask("PATCH", paid.path, {"suspended": True})
    await shop.ask("POST", "customers/web-7/resume", {})
    assert ((await paid.settle())["suspended"], await orders.states(shop.database)) == (True, [])


async def test_stored_backups_end_with_a_plan_that_offers_none(paid, shop):
    await shop.ask("POST", "plans", {"name": "plain", "network": "public", **PLANS["m"]})
    await paid.sell(plan="later", backups=True)
    assert (await paid.sell(plan="later-still"))["pending"]["backups"]
    assert (await paid.sell(plan="plain"))["state"] == "done"


@pytest.mark.parametrize("how", ["with-it", "after-it", "stored-by-0.5.0"])
async def test_a_change_that_was_answered_as_blocked_releases_no_address_later(paid, shop, how):
    await paid.sell(extra_addresses=2)
    await paid.settle()
    await paid.vanish("h1")
    if how == "with-it":
        assert (await paid.sell(extra_addresses=0, plan="unknown"))["state"] == "blocked"
    else:
        assert (await paid.sell(extra_addresses=0))["state"] == "waiting"
    if how == "after-it":
        assert (await paid.sell(ordered_image="unknown"))["state"] == "blocked"
    if how == "stored-by-0.5.0":
        await shop.database.query("UPDATE workflows SET data = data - 'may_release'")
    await paid.settle()
    assert "are not released" in (await paid.sell(plan="m", ordered_image="demo"))["message"]
    assert len(await paid.addresses()) == 2
    await paid.sell(extra_addresses=0)
    await paid.settle()
    assert await paid.addresses() == []


@pytest.mark.parametrize("account_first", [False, True])
@pytest.mark.parametrize("state", ["running", "stopped"])
async def test_an_unsuspension_starts_only_a_vm_that_ran(paid, shop, state, account_first):
    if state == "stopped":
        await shop.ask("POST", f"{paid.path}/stop")
    if account_first:
        await shop.ask("POST", "customers/web-7/suspend", {})
    await paid.sell(suspended=True)
    await paid.settle()
    await shop.ask("PATCH", paid.path, {"suspended": True}, who="shop")
    await shop.ask("POST", "customers/web-7/resume", {})
    await paid.sell(suspended=False)
    assert (await paid.settle())["state"] == state

    await shop.ask("POST", f"{paid.path}/start")
    for suspended in (True, False):
        await paid.sell(suspended=suspended)
    assert (await paid.settle())["state"] == "running"


@pytest.mark.parametrize("then", ["confirm", "other-change"])
async def test_no_address_is_released_while_a_failover_may_have_lost_a_later_order(paid, shop, then):
    await paid.sell(extra_addresses=2)
    await paid.settle()
    await paid.vanish("h1")
    assert (await paid.sell(extra_addresses=0))["state"] == "waiting"
    await shop.turn_to(shop.now_ms + 60_000)
    await fail_over(shop.database)
    await shop.ask("POST", "recovery/confirm", {"topic": "hosts"})
    await paid.settle()
    assert len(await paid.addresses()) == 2
    if then == "confirm":
        await shop.ask("POST", "recovery/confirm", {"topic": "changes"})
    else:
        await paid.sell(backups=True)
        await paid.settle()
        assert len(await paid.addresses()) == 2
        await paid.sell(extra_addresses=0)
    await paid.settle()
    assert await paid.addresses() == []
