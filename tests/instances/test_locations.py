"""Customers choose a location, and their VMs stay there. h1 is in fra, and h2 in ams."""

import asyncio

import pytest

from bettercompute.services.instances import availability
from tests.instances.shop import GIB, api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures


@pytest.fixture(autouse=True)
async def _two_sites(shop):
    await shop.database.query("UPDATE nodes SET site = CASE node_id WHEN 'h1' THEN 'fra' ELSE 'ams' END")
    await shop.ask("PUT", "locations/fra", {"title": "Frankfurt"})


async def order(shop, name, **fields):
    made = await shop.ask("POST", "instances", {"name": name, "image": "demo", "plan": "small", **fields}, who="acme")
    await shop.obeys()
    return made


async def test_a_customer_sees_where_its_plans_are_sold_out_and_orders_there(shop):
    await shop.ask("PUT", "locations/lab", {"title": "Not yet open"})
    await shop.ask("PATCH", "plans/large", {"sites": ["ams"], "memory_bytes": 2000 * GIB})
    await shop.ask("POST", "plans", {"name": "private"})
    assert (await shop.ask("GET", "locations", who="acme"))["items"] == [
        {"site": "ams", "title": "ams", "plans": ["large", "small"], "sold_out": ["large"]},
        {"site": "fra", "title": "Frankfurt", "plans": ["small"], "sold_out": []},
    ]
    assert [one["site"] for one in (await shop.ask("GET", "locations"))["items"]] == ["ams", "fra", "lab"]
    await shop.ask("PATCH", "nodes/h1/labels", {"set": {"team": "a"}})
    await shop.add_token("team", labels={"team": "a"})
    assert [one["site"] for one in (await shop.ask("GET", "locations", who="team"))["items"]] == ["fra"]

    for name, site, title in (("a", "fra", "Frankfurt"), ("b", "fra", "Frankfurt"), ("c", "ams", "ams")):
        made = await order(shop, name, site=site)
        assert (made["site"], made["location"], made["ordered_site"], made["node_id"]) == (site, title, site, "")
    request = {"name": "d", "image": "demo", "plan": "large"}
    for fields, says in (
        ({"site": "fra"}, "is not sold in the location"),
        ({"site": "ams"}, "sold-out"),
        ({"site": "mars", "plan": "small"}, "there is no location"),
    ):
        assert says in await shop.refused("POST", "instances", request | fields, who="acme")
    assert "only in ams" in await shop.refused("PATCH", "instances/a", {"plan": "large"}, who="acme")
    assert "there is no location" in await shop.refused("PATCH", "plans/small", {"sites": ["frx"]})
    assert "one line" in await shop.refused("PUT", "locations/fra", {"title": "a\nb"})

    await shop.database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = 'h1'")
    assert (await shop.ask("GET", "locations", who="acme"))["items"][1]["sold_out"] == ["small"]


async def test_migrations_drains_and_recoveries_keep_the_location_unless_the_operator_names_another(shop):
    await order(shop, "ordered", site="fra")
    await shop.order("anywhere")
    await shop.ask("PATCH", "plans/small", {"sites": ["fra"]})
    assert (await order(shop, "by-plan"))["site"] == "fra"

    unchecked = {"skip_store_check": True}

    async def targets(**fields):
        drain = await shop.ask("POST", "capacity/drain", {"node_id": "h1", "dry_run": True, **fields}, **unchecked)
        return {one["name"]: one["node_id"] for one in drain["instances"]}

    assert await targets() == {"ordered": None, "anywhere": "h2", "by-plan": None}
    assert set((await targets(selector="site=ams")).values()) == {"h2"}
    stays = "limited to the site fra; a migration or recovery leaves it with `--selector site=SITE`"
    assert stays in await shop.refused("POST", "instances/ordered/move", {}, **unchecked)
    await shop.ask("PATCH", "instances/ordered", {"ordered_site": ""})
    await shop.obeys()
    assert (await targets())["ordered"] == "h2"

    await shop.ask("PATCH", "instances/ordered", {"ordered_site": "fra"})
    await shop.database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = 'h1'")
    assert stays in await shop.refused("POST", "instances/ordered/repair", {"host_is_off": True})
    await shop.ask("POST", "instances/ordered/repair", {"host_is_off": True, "node_id": "h2"})
    shown = await shop.ask("GET", "instances/ordered", who="acme")
    assert (shown["site"], shown["ordered_site"]) == ("ams", "fra")


async def test_in_a_large_fleet_customers_share_one_reading_of_the_hosts(shop, monkeypatch):
    readings = []

    async def offers(*_):
        readings.append(1)
        return [availability.Offer(site="fra", title="fra", plans=["small", "other"], sold_out=["other"], hosts=10**6)]

    monkeypatch.setattr(availability, "offers", offers)
    pages = await asyncio.gather(*(shop.ask("GET", "locations", who=who) for who in ("acme", "zeta", "acme")))
    assert [page["items"] for page in pages] == [
        [{"site": "fra", "title": "fra", "plans": ["small"], "sold_out": []}]
    ] * 3
    assert readings == [1]
