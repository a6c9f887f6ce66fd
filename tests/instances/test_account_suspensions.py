"""The provider and a shop each hold their own suspension of a cloud account."""

import pytest

from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures
ACCOUNT = "web-cloud-1"
PATH = f"customers/{ACCOUNT}"


@pytest.fixture(autouse=True)
async def account(shop):
    await shop.add_token("web", role="shop", customer_prefix="web-")
    await shop.ask("POST", "customers", {"name": ACCOUNT, "reference": "cloud-1", "plans": ["small"]}, who="web")


async def play(shop, calls):
    """Return the state and the warnings about the shop."""
    for who, verb in (call.split(":") for call in calls.split()):
        await shop.ask("POST", f"{PATH}/{verb}", who=who)
    found = await shop.ask("GET", PATH)
    return found["state"], " ".join(one for one in found["warnings"] if one.startswith("its shop"))


async def uninvoiced(shop):
    return [one["name"] for one in (await shop.ask("GET", "ledger/uninvoiced"))["items"]]


@pytest.mark.parametrize(
    "calls", ["admin:suspend web:suspend", "web:suspend admin:suspend admin:suspend", "web:suspend admin:terminate"]
)
async def test_the_shops_suspension_outlasts_the_providers(shop, calls):
    assert "it stays suspended" in (await play(shop, calls))[1]
    assert "the provider has suspended" in await shop.refused("POST", f"{PATH}/resume", who="web")
    state, warning = await play(shop, "admin:resume")
    assert (state, "lift that in the shop" in warning) == ("suspended", True)
    assert await play(shop, "web:resume") == ("active", "")
    assert await play(shop, "admin:suspend admin:resume") == ("active", "")


async def test_three_suspensions_end_one_by_one(shop):
    await shop.order("app", owner=ACCOUNT)
    await shop.ask("PATCH", PATH, {"spending_limit": "10", "suspend_at_limit": True})
    await shop.ask("POST", "ledger/credits", {"owner": ACCOUNT, "amount": "20", "why": "setup", "charge": True})
    await play(shop, "admin:suspend web:suspend")
    for call, why in (("admin:resume", "its shop has suspended it"), ("web:resume", "spending limit")):
        await play(shop, call)
        assert why in (await shop.ask("GET", PATH))["why"]
        assert (await shop.ask("GET", "instances/app"))["suspended"]
    assert (await shop.ask("PATCH", PATH, {"spending_limit": "unlimited"}))["state"] == "active"


async def test_the_provider_overrules_a_suspension_that_is_only_the_shops(shop):
    assert await play(shop, "web:suspend admin:resume") == ("active", "")


@pytest.mark.parametrize("calls", ["admin:suspend web:terminate", "web:terminate admin:suspend"])
async def test_the_shops_termination_goes_on_after_the_providers_suspension(shop, calls):
    await shop.order("app", owner=ACCOUNT)
    state, warning = await play(shop, f"{calls} admin:resume")
    assert (state, "has terminated it" in warning) == ("suspended", True)
    assert (await shop.ask("GET", PATH))["terminating"]


async def test_an_account_that_is_reopened_without_its_service_is_listed_until_the_shop_returns(shop):
    state, warning = await play(shop, "web:terminate admin:resume")
    assert (state, "no service invoices it" in warning) == ("active", True)
    await shop.order("app", owner=ACCOUNT)
    assert await uninvoiced(shop) == ["app"]
    assert await play(shop, "web:resume") == ("active", "")
    assert await uninvoiced(shop) == []
