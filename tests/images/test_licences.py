"""A licence is billed from an instance's first contact with its image until a rebuild has ended.

test_attachments.py has migrations, transfers and restores of the database.
"""

from base64 import b64encode
from decimal import Decimal

import pytest

from bettercompute.protocol import capabilities, messages
from bettercompute.store import instances, nodes
from tests.instances.reporting_plane import status
from tests.instances.shop import CLAIMS, api_context, at, context, folder, shop, store  # noqa: F401 - fixtures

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


async def replace_panel(shop, digit, **fields):
    image = {"name": "panel", "url": f"https://images.invalid/{digit}", "sha256": digit * 64, "format": "raw"}
    await shop.ask("POST", "images", image | {"replace": True, **fields})


@pytest.mark.parametrize("licences", [["windows"], []])
async def test_an_undone_replacement_brings_back_the_system_and_the_licences(shop, licences):
    await replace_panel(shop, "c", os="windows", licences=licences)
    await replace_panel(shop, "c", title="The same file")
    back = await shop.ask("POST", "images/panel/rollback")
    assert (back["sha256"], back["os"], back["licences"]) == ("b" * 64, "", ["panel"])
    await shop.order("web", image="panel")
    assert await licences_of(shop, "web") == ["panel"]


@pytest.mark.parametrize(("is_refreshed", "licences"), [(True, ["windows"]), (False, ["panel"])])
async def test_a_corrected_licence_outlasts_only_the_rollback_of_a_refresh(shop, is_refreshed, licences):
    def source(digit):
        urls = {"url": "https://images.invalid/latest", "checksums_url": "https://images.invalid/SHA256SUMS"}
        return {"source": urls | {"published_hash": digit * 64}} if is_refreshed else {}

    for digit in "cd":
        await replace_panel(shop, digit, **source(digit))
    await replace_panel(shop, "d", licences=["windows"], **source("d"))
    assert (await shop.ask("POST", "images/panel/rollback"))["licences"] == licences


async def test_a_previous_build_is_stored_as_release_0_5_0_reads_and_writes_it(shop):
    await replace_panel(shop, "c", licences=["windows"])
    assert not await shop.database.query("SELECT name FROM images WHERE previous ?| ARRAY['os', 'licences']")
    await shop.database.query("UPDATE images SET previous_system = NULL")
    back = await shop.ask("POST", "images/panel/rollback")
    assert (back["sha256"], back["licences"]) == ("b" * 64, ["windows"])


@pytest.mark.parametrize(
    ("on_host", "image", "licences"), [(0, "panel", ["panel"]), (1, "windows", ["windows"]), (2, "demo", [])]
)
async def test_a_cancel_returns_to_the_reinstall_that_the_host_has_finished(shop, on_host, image, licences):
    async with shop.database.transaction() as transaction:
        claims = capabilities.labels([*CLAIMS, capabilities.INSTANCE_REBUILD_CANCEL])
        await nodes.change_labels(transaction, node_id="h1", source=nodes.SYSTEM, wanted=claims)
    web = await shop.order("web", image="panel", node_id="h1", user_data="b2xk")
    specs = [(await instances.get(shop.database, web)).entry]
    for name in ("windows", "demo", "panel"):
        request = {"image": name, "hostname": name, "user_data": b64encode(name.encode()).decode()}
        await shop.ask("POST", "instances/web/rebuild", request, who="acme")
        specs.append((await instances.get(shop.database, web)).entry)
    await shop.ask("POST", "instances/web/rebuild/cancel", who="acme")
    entry, kept = (await instances.get(shop.database, web)).entry, specs[on_host]
    cancelled = status(entry, messages.INSTANCE_STATE_FAILED, reason="rebuild-cancelled", rebuilds=kept.rebuilds)
    await shop.signs("h1", cancelled, at_ms=shop.now_ms)

    entry = (await instances.get(shop.database, web)).entry
    assert (entry.rebuilding, entry.image.name, entry.licences) == (False, image, licences)
    assert (entry.rebuilds, entry.hostname, entry.user_data_ref) == (kept.rebuilds, kept.hostname, kept.user_data_ref)
    assert len(await shop.database.query(f"SELECT FROM secrets WHERE name LIKE '%{web}%'")) == 1


async def set_licences(shop, *names):
    await shop.ask("PATCH", "instances/desk", {"licences": names})
    return await licences_of(shop, "desk")


async def back_up(shop, name):
    await shop.obeys()
    await shop.ask("POST", "instances/desk/backup", {"name": name, "over_quota": True})
    await shop.work()
    assert (await shop.ask("GET", f"images/{name}"))["licences"] == await licences_of(shop, "desk")


async def restore(shop, name):
    await shop.ask("POST", "instances/desk/rebuild", {"image": name}, who="acme")
    await shop.obeys()


@pytest.mark.parametrize(("image", "staying"), [("demo", []), ("windows", ["windows"])])
@pytest.mark.parametrize("is_reinstalled", [False, True])
async def test_staff_end_their_licence_after_a_restore_but_not_that_of_the_system(shop, image, staying, is_reinstalled):
    await shop.order("desk", image=image)
    await set_licences(shop, "plesk")
    await back_up(shop, "monday")
    if is_reinstalled:
        await restore(shop, "panel")
    await restore(shop, "monday")
    assert await licences_of(shop, "desk") == ["plesk", *staying]
    assert "only support" in await shop.refused("PATCH", "instances/desk", {"licences": []}, who="acme")
    assert await set_licences(shop) == staying

    await shop.ask("POST", "instances/desk/stop", who="acme")
    await shop.obeys()
    assert await licences_of(shop, "desk") == staying
    await back_up(shop, "tuesday")
    await restore(shop, "tuesday")
    assert await licences_of(shop, "desk") == staying


async def test_staff_end_their_licence_after_a_recovery(shop):
    await shop.order("desk", image="windows")
    await set_licences(shop, "plesk")
    await back_up(shop, "monday")
    await shop.database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = 'h1'")
    await shop.ask("POST", "capacity/h1/lost", {"why": "burnt"})
    await shop.ask("POST", "instances/desk/repair", {"node_id": "h2"})
    await shop.obeys("h2")
    assert await licences_of(shop, "desk") == ["plesk", "windows"]
    assert await set_licences(shop) == ["windows"]


async def test_ending_a_licence_of_a_clone_leaves_what_its_order_includes(shop):
    await shop.order("first", image="windows", licences=["plesk"])
    await shop.ask("POST", "instances/first/backup", {"name": "monday", "over_quota": True})
    await shop.work()
    await shop.order("desk", image="monday", reference="desk", shop_billed=True)
    assert await set_licences(shop) == ["windows"]
    assert (await shop.ask("GET", "instances/desk"))["sold_licences"] == ["plesk", "windows"]


async def test_the_licence_of_a_removed_image_stays_with_its_backup_while_another_image_has_it(shop):
    await shop.order("desk", image="panel", licences=["plesk"])
    await back_up(shop, "monday")
    await restore(shop, "monday")
    newer = {"name": "panel-2", "url": "https://images.invalid/2", "sha256": "c" * 64, "format": "raw"}
    await shop.ask("POST", "images", newer | {"licences": ["panel"]})
    assert (await shop.send("DELETE", "images/panel")).is_success
    assert await set_licences(shop) == ["panel"]


async def test_a_cold_migration_keeps_the_image_with_its_licence(shop):
    await shop.order("desk", image="windows", licences=["plesk"], reference="desk", shop_billed=True)
    before = await shop.ask("GET", "instances/desk")
    await shop.ask("POST", "instances/desk/move", {"live": False, "node_id": "h2"}, skip_store_check=True)
    for _ in range(10):
        await shop.obeys()
        await shop.work()
    after = await shop.ask("GET", "instances/desk")
    assert (after["node_id"], after["workflow"]["state"]) == ("h2", "succeeded")
    for field in ("system_image", "licences", "sold_licences"):
        assert after[field] == before[field]
    assert await set_licences(shop) == ["windows"]
