"""A licence is billed from an instance's first contact with its image until a rebuild has ended.

test_attachments.py has migrations, transfers and restores of the database.
"""

from decimal import Decimal

import pytest

from tests.instances.shop import api_context, at, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures


@pytest.fixture(autouse=True)
async def _on_sale(shop):
    for name, digit in (("windows", "a"), ("panel", "b")):
        image = {"name": name, "url": f"https://images.invalid/{name}", "sha256": digit * 64, "format": "raw"}
        await shop.ask("POST", "images", image | {"licences": [name]})
    await shop.ask("PATCH", "prices", {"licences": {"windows": "31", "panel": "3.10"}})


async def licences_of(shop, name):
    return (await shop.ask("GET", f"instances/{name}", who="acme"))["licences"]


async def test_two_licences_are_billed_until_the_host_confirms_a_rebuild(shop):
    await shop.order("desk", image="windows")
    await shop.turn_to(at(3))
    for request in ({"image": "panel"}, {"off": True}):
        await shop.ask("POST", "instances/desk/rescue", request, who="acme")
        await shop.obeys()
    await shop.turn_to(at(5))
    await shop.ask("POST", "instances/desk/rebuild", {"image": "demo"}, who="acme")
    await shop.turn_to(at(6))
    assert await licences_of(shop, "desk") == ["windows", "panel"]
    await shop.obeys()
    assert await licences_of(shop, "desk") == []

    await shop.turn_to(at(9))
    await shop.close_days()
    paid = {"windows": 0, "panel": 0}
    for line in await shop.lines(who="acme"):
        if line["kind"] == "licence":
            paid[line["item"]] += Decimal(line["amount"])
    assert paid == {"windows": 5, "panel": Decimal("0.3")}
    assert (await shop.costs())["desk", "licence"] == Decimal("5.3")


async def test_a_backup_takes_the_licence_to_clones_and_restores_even_if_the_database_forgets_it(shop):
    await shop.order("desk", image="windows")
    await shop.order("free")
    put_back = await shop.copy_database()
    await shop.ask("POST", "instances/desk/backup", {"name": "installed", "over_quota": True})
    await shop.work()
    await put_back()
    assert (await shop.scan()).adopted == ["installed"]
    await shop.obeys()
    await shop.excuse_silent_hosts()

    await shop.order("clone", image="installed")
    await shop.ask("POST", "instances/free/rebuild", {"image": "installed"}, who="acme")
    await shop.obeys()
    assert await licences_of(shop, "clone") == await licences_of(shop, "free") == ["windows"]


async def test_only_a_rebuild_that_the_host_may_have_finished_adds_its_licence(shop):
    await shop.order("web")
    await shop.ask("POST", "instances/web/rebuild", {"image": "windows"}, who="acme")
    assert await licences_of(shop, "web") == []
    await shop.ask("POST", "instances/web/rebuild", {"image": "demo"}, who="acme")
    assert await licences_of(shop, "web") == ["windows"]
    assert "cannot name a licence" in await shop.refused("PATCH", "prices", {"licences": {"*": "1"}})
