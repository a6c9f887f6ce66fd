"""A quote is what the ledger then charges."""

import random
from collections import Counter
from decimal import Decimal

import pytest

from bettercompute.models.times import rfc3339
from tests.instances.priced_orders import billed, confirm, generated_order, put_on_sale
from tests.instances.shop import GIB, HOUR_MS, api_context, at, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_gpus import gpus

__all__ = ["gpus"]  # fixtures

# ruff: noqa: F811 - fixtures


@pytest.fixture(autouse=True)
async def _on_sale(shop):
    await put_on_sale(shop)


def by_kind(quote):
    amounts = Counter()
    for line in quote["lines"]:
        amounts[line["kind"]] += Decimal(line["monthly"])
    assert amounts.total() == Decimal(quote["monthly"])
    return +amounts


@pytest.mark.parametrize("seed", [3, *(pytest.param(seed, marks=pytest.mark.long) for seed in (4, 5))])
async def test_twenty_generated_orders_cost_a_month_of_the_ledger(shop, seed):
    dice, quoted = random.Random(seed), {}
    await shop.turn_to(at(31, 23))
    orders = {f"vm-{number}": generated_order(dice) for number in range(20)}
    for name, order in orders.items():
        who = "acme" if "plan" in order else "admin"
        await shop.ask("POST", "instances", {"name": name, "owner": "acme", **order}, who=who)
    await confirm(shop)
    await shop.turn_to(at(1, month=2))
    for name, order in orders.items():
        quote = await shop.ask("GET", "quotes/order", who="acme" if "plan" in order else "admin", **order)
        quoted[name] = by_kind(quote)
        assert by_kind(await shop.ask("GET", f"instances/{name}/quote", who="acme")) == quoted[name]
    await shop.turn_to(at(1, 1, month=2))
    first_hour = await shop.costs()
    assert sum(amount for (of, _), amount in first_hour.items() if of == name) == Decimal(quote["hourly"])

    assert await billed(shop, month=2) == quoted
    kinds = {kind for amounts in quoted.values() for kind in amounts}
    assert kinds >= {"instance", "address", "volume", "port", "licence", "backup-plan"}
    assert seed != 3 or "gpu" in kinds


async def test_each_change_costs_what_was_quoted(shop):
    await shop.turn_to(at(31, 23))
    changes = {
        "plan": ({"plan": "monthly"}, "PATCH", "", {"plan": "monthly"}),
        "volume": ({"add_volumes": [GIB]}, "PATCH", "", {"add_volumes": [GIB], "restart": True}),
        "backups": ({"backups": False}, "PATCH", "", {"backups": False}),
        "snapshot": ({"snapshot": True}, "POST", "/snapshots", {}),
        "iso": ({"isos": ["installer"]}, "POST", "/media", {"isos": ["installer"], "restart": True}),
        "rebuild": ({"image": "demo"}, "POST", "/rebuild", {"image": "demo"}),
        "install": ({"isos": ["installer"], "rebuild": True}, "POST", "/rebuild", {"isos": ["installer"]}),
    }
    for name in changes:
        order = {"name": name, "plan": "capped", "image": "panel", "backups": True, "volumes": [2 * GIB]}
        await shop.ask("POST", "instances", order, who="acme")
    await confirm(shop)
    await shop.ask("PATCH", "plans/capped", {"monthly": "5", "backups_monthly": "7"})  # they keep their version
    quoted, before = {}, Decimal("4.50") + Decimal("1.50") + Decimal("0.90") + Decimal("3.10") + Decimal("0.086")
    for name, (query, method, path, body) in changes.items():
        quote = await shop.ask("GET", f"instances/{name}/quote", who="acme", **query)
        assert Decimal(quote["monthly_change"]) == Decimal(quote["monthly"]) - before != 0
        quoted[name] = by_kind(quote)
        await shop.ask(method, f"instances/{name}{path}", body, who="acme")
    for name, path, query, body in (
        ("v4", "address", {}, {}),
        ("v6", "address", {"version": 6}, {"version": 6}),
        ("backend", "private-network", {}, {"range": "10.0.0.0/24"}),
    ):
        quoted[name] = by_kind(await shop.ask("GET", f"quotes/{path}", who="acme", **query))
        await shop.ask("POST", "addresses" if path == "address" else f"{path}s", {"name": name, **body}, who="acme")
    await confirm(shop)
    assert await billed(shop, month=2) == quoted


async def test_what_depends_on_use_is_stated_apart_and_a_customer_gets_only_its_own_plans(shop):
    async def usage(**query):
        return [tuple(one.values()) for one in (await shop.ask("GET", "quotes/order", who="acme", **query))["usage"]]

    stored = ("backup", "0.01", "GiB-month", 0, 0)
    assert await usage(plan="capped") == [("traffic", "1.19", "TB", 10**12, 0)]
    assert await usage(plan="hourly", backups=True) == [("traffic", None, "TB", 10**12, 10**7), stored]
    assert await usage(plan="monthly") == [stored]
    assert (await shop.ask("GET", "quotes/order", who="acme", plan="capped"))["monthly"] == "6.00"
    assert "there is no plan" in await shop.refused("GET", "quotes/order", who="zeta", plan="capped")
    assert "only support" in await shop.refused("GET", "quotes/order", who="acme", plan="capped", gpus=1)
    assert "needs a plan" in await shop.refused("GET", "quotes/order", who="acme")
    assert "no IPv4 address behind NAT" in await shop.refused("GET", "quotes/order", plan="capped", publish="tcp/22")
    assert "--volume" in await shop.refused("GET", "quotes/order", plan="capped", volumes=-1)


async def test_a_customer_without_self_service_learns_only_the_price_of_licences(shop):
    await shop.order("desk", plan="capped", image="panel", runs=False)
    await shop.add_token("plain", owner="acme")
    quote = await shop.ask("GET", "instances/desk/quote", who="plain", isos="installer")
    assert [(one["item"], one["monthly"]) for one in quote["lines"]] == [("panel", "3.10"), ("windows", "18.00")]
    assert (quote["monthly"], quote["monthly_change"], quote["usage"]) == ("21.10", "18.00", [])
    assert not quote["complete"]
    assert "only support" in await shop.refused("GET", "instances/desk/quote", who="plain", plan="monthly")
    assert (await shop.refused("GET", "instances/desk/quote", who="zeta")).startswith("not-found")


async def test_a_plan_tells_its_customer_how_the_internet_reaches_it(shop):
    ranges = ["10.9.0.0/24", "2001:db8:200::/56"]
    await shop.ask("POST", "networks", {"name": "mixed", "ranges": ranges, "nat": True, "public_ipv6": True})
    await shop.ask("PATCH", "plans/gpu", {"network": "mixed"})
    plans = (await shop.ask("GET", "plans", who="acme"))["items"]
    reach = {plan["name"]: (plan["nat"], plan["public_ip_versions"]) for plan in plans}
    assert (reach["capped"], reach["hourly"], reach["gpu"]) == ((False, [4, 6]), (True, []), (True, [6]))


async def test_a_booking_and_its_extension_cost_what_was_quoted(shop, gpus):
    await shop.ask("POST", "capacity/disable", {"node_ids": ["h1"]})
    for node_id in ("g1", "g2"):
        await gpus.add(node_id)
    await shop.turn_to(at(31, 20))
    order = {"gpus": 7, "nodes": 2, "duration_ms": 5 * HOUR_MS + 1_000}
    quote = await shop.ask("GET", "quotes/booking", who="acme", **order)
    assert (quote["price"], quote["total_gpus"], quote["postponed"]) == ("2.49", 14, False)
    assert quote["amount"] == quote["amount_change"] == "174.309683"
    made = await shop.ask("POST", "bookings", order | {"model": quote["model"]}, who="acme")
    path = f"bookings/{made['booking_id']}"
    assert (await shop.ask("GET", f"{path}/quote", who="acme"))["amount"] == quote["amount"]
    await gpus.until(lambda: is_active(shop, path))

    await shop.turn_to(at(31, 22))
    await shop.ask("PATCH", "prices", {"gpus": {"H100": "7"}})  # the booking keeps its price
    other = await shop.ask("GET", "quotes/booking", who="acme", gpus=2)
    assert (other["postponed"], other["starts_at"], other["amount"]) == (True, made["ends_at"], "14.00")
    later = {"ends_at": rfc3339(at(2, 3, 17, month=2))}
    extended = await shop.ask("GET", f"{path}/quote", who="acme", **later)
    assert Decimal(extended["amount"]) - Decimal(extended["amount_change"]) == Decimal(quote["amount"])
    await shop.ask("POST", f"{path}/extend", later, who="acme")
    await shop.turn_to(at(4, 2, month=2))
    await shop.close_days()
    assert sum(Decimal(line["amount"]) for line in await shop.lines(owner="acme")) == Decimal(extended["amount"])
    assert "has ended" in await shop.refused("GET", f"{path}/quote", who="acme", **later)
    assert (await shop.refused("GET", f"{path}/quote", who="zeta")).startswith("not-found")


async def is_active(shop, path):
    return (await shop.ask("GET", path))["state"] == "active"


async def test_a_quote_tells_a_customer_no_more_of_free_gpus_than_a_booking_would(shop):
    assert (await shop.refused("GET", "quotes/booking", who="zeta")).startswith("over-quota")
    assert "at most 92d" in await shop.refused("GET", "quotes/booking", who="acme", duration_ms=2_400 * HOUR_MS)
    refusal = await shop.refused("GET", "quotes/booking", who="acme", gpus=21)
    assert ("sold out" in refusal, "h1" in refusal) == (True, False)


async def test_a_rented_server_costs_what_was_quoted(shop):
    await shop.turn_to(at(31, 23))
    await shop.ask("PATCH", "prices", {"machines": {"epyc": "199.99", "*": "50"}})
    machine = {"name": "m1", "mac": "02:00:00:00:00:01", "labels": {"plan": "epyc"}}
    await shop.ask("POST", "machines", {"machines": [machine]})
    await shop.ask("POST", "machine-confirmations", {"machines": ["m1"], "tenant": "acme"})
    quoted = by_kind(await shop.ask("GET", "servers/m1/quote", who="acme"))
    assert await billed(shop, month=2) == {"m1": quoted} == {"m1": {"machine": Decimal("199.99")}}
    assert (await shop.refused("GET", "servers/m1/quote", who="zeta")).startswith("not-found")
