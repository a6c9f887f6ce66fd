"""A customer gets back the floating addresses that it has released, and so cannot go through a whole network."""

import pytest

from tests.instances.address_site import site
from tests.instances.shop import api_context, at, context, folder, shop, store  # noqa: F401 - fixtures

__all__ = ["site"]  # fixtures

# ruff: noqa: F811 - fixtures


@pytest.fixture(autouse=True)
async def _public_plan(shop, site):
    await shop.ask("POST", "plans", {"name": "open", "network": "public"})
    for name in ("acme", "zeta"):
        await shop.ask("PATCH", f"customers/{name}", {"plans": ["small", "open"]})


async def hold(site, name="ip", *, who="acme", **fields):
    """Add an address and remove it again."""
    address = (await site.add(name, owner="acme" if who == "admin" else who, who=who, **fields))["address"]
    await site.shop.ask("DELETE", f"addresses/{name}", who=who)
    await site.settle()
    return address


@pytest.mark.parametrize("version", [4, 6])
async def test_a_customer_gets_its_last_address_back_and_others_get_new_ones(site, version):
    first = await hold(site, version=version)
    assert await hold(site, who="zeta", version=version) != first
    assert [await hold(site, name, version=version) for name in ("ip", "other")] == [first, first]
    assert await hold(site, who="admin", version=version) != first


async def test_an_address_with_a_ptr_name_comes_back_at_once_and_works_and_is_billed_as_before(shop, site):
    await shop.ask("PATCH", "prices", {"address": "31"})
    found = set()
    for day in (1, 3):
        await shop.turn_to(at(day))
        added = await site.add(who="acme")
        assert added["state"] == "unassigned"
        found.add(added["address"])
        await site.assign("web", who="acme")
        await site.sign("h1")
        assert await site.address() == ("assigned", "web")
        await shop.turn_to(at(day + 1))
        await shop.database.query("UPDATE addresses SET was_named = true")
        await shop.ask("DELETE", "addresses/shop-ip", who="acme")
        await site.sign("h1")
    found.add(await hold(site))
    await shop.turn_to(at(6))
    await shop.close_days()
    assert (len(found), (await shop.costs())["shop-ip", "address"]) == (1, 2)


async def test_an_address_that_was_blocked_reserved_or_used_since_does_not_come_back(shop, site):
    blocked = await hold(site)
    await shop.ask("POST", "address-blocks", {"address": blocked, "reason": "spam"})
    reserved = await hold(site)
    await shop.ask("PATCH", "networks/public", {"reserve": [reserved]})
    used = await hold(site)
    await shop.ask("POST", "addresses", {"name": "theirs", "owner": "zeta", "address": used})
    await shop.ask("DELETE", "addresses/theirs")
    assert len({blocked, reserved, used, await hold(site)}) == 4
