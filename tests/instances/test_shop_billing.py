"""Only a shop or the provider changes what a shop's instance costs. Quotas decide the rest."""

import pytest

from bettercompute.openstack.images import image_id
from bettercompute.services.doctor.customers import check_limits
from bettercompute.store import images
from tests.instances.address_site import site  # noqa: F401 - a fixture
from tests.instances.shop import GIB, api_context, at, context, folder, shop, store  # noqa: F401 - fixtures
from tests.openstack.customer import Client

# ruff: noqa: F811 - fixtures
VM = "instances/vps-1"


@pytest.fixture(autouse=True)
async def _selling(shop):
    await shop.add_token("web", role="shop", customer_prefix="web-")
    await shop.ask("POST", "customers", {"name": "web-7", "plans": ["small", "large"]}, who="web")
    await shop.add_token("client", owner="web-7", self_service=True)
    image = {"name": "panel", "url": "https://images.invalid/panel", "sha256": "a" * 64, "format": "raw"}
    await shop.ask("POST", "images", image | {"licences": ["panel"]})


async def sell(shop, name="vps-1", **fields):
    order = {"name": name, "reference": name, "owner": "web-7", "plan": "small", "image": "demo", **fields}
    return (await done(shop, "POST", "instances", order, who="web"))["instance_id"]


async def done(shop, method, path, body=None, *, who="client", **query):
    answer = await shop.ask(method, path, body, who=who, **query)
    await shop.obeys()
    await shop.work()
    return answer


@pytest.mark.parametrize("is_marked", [True, False], ids=["sold", "adopted, or of 0.4.0"])
async def test_no_api_lets_a_customer_change_what_the_shop_invoices(shop, is_marked):
    key = await (sell(shop, reference=None) if is_marked else shop.order("vps-1", owner="web-7", reference="vps-1"))
    resize, cloud = {"plan": "large", "restart": True}, Client(shop)
    for method, tail, body, change in (
        ("PATCH", "", resize, "change its plan"),
        ("PATCH", "", {"add_volumes": [GIB], "restart": True}, "change its volumes"),
        ("POST", "/rebuild", {"image": "panel"}, "get the licence panel"),
        ("POST", "/rescue", {"image": "panel"}, "get the licence panel"),
        ("DELETE", "", None, "be deleted"),
    ):
        assert f"billed by the shop, so it cannot {change}" in await shop.refused(method, VM + tail, body, who="client")
    for method, tail, body in (
        ("POST", "/action", {"resize": {"flavorRef": "large"}}),
        ("POST", "/action", {"rebuild": {"imageRef": image_id("panel")}}),
        ("DELETE", "", None),
    ):
        assert "billed by the shop" in await cloud.refused(method, f"compute/servers/{key}{tail}", body, who="client")
    for body in ({"shop_billed": False}, {"included_backups": 9}, {"ordered_image": "panel"}):
        assert "only support" in await shop.refused("PATCH", VM, body, who="client")

    assert (await done(shop, "POST", f"{VM}/rebuild", {"image": "demo"}))["shop_billed"]
    await done(shop, "PATCH", VM, resize, who="web")
    await done(shop, "PATCH", VM, {"shop_billed": False}, who="admin")
    await done(shop, "DELETE", VM)


async def test_other_instances_stay_their_customers_to_change(shop):
    await shop.order("acmes", reference="order-1")
    await shop.order("own", owner="web-7")
    await sell(shop, shop_billed=False)
    for name, who in (("acmes", "acme"), ("own", "client"), ("vps-1", "client")):
        assert not (await shop.ask("DELETE", f"instances/{name}", who=who))["shop_billed"]


async def test_a_sold_licence_can_be_installed_again_until_the_shop_ends_it(shop):
    await sell(shop, image="panel")
    assert "still uses the licence panel" in await shop.refused("PATCH", VM, {"ordered_image": "demo"}, who="web")
    for image in ("demo", "panel", "demo"):
        assert (await done(shop, "POST", f"{VM}/rebuild", {"image": image}))["sold_licences"] == ["panel"]
    await done(shop, "PATCH", VM, {"ordered_image": "demo"}, who="web")
    assert "licence panel" in await shop.refused("POST", f"{VM}/rebuild", {"image": "panel"}, who="client")
    await done(shop, "PATCH", f"{VM}/order", {"ordered_image": "panel"}, who="web")
    await done(shop, "POST", f"{VM}/rebuild", {"image": "panel"})


@pytest.mark.parametrize(("quota", "route"), [("snapshots", "snapshots"), ("backups", "backup")])
async def test_what_an_order_includes_is_for_that_instance_and_the_quota_comes_on_top(shop, quota, route):
    await sell(shop, **{f"included_{quota}": 1})
    await sell(shop, "vps-2")
    await shop.add_token("plain", owner="web-7")
    first, second = f"{VM}/{route}", f"instances/vps-2/{route}"
    assert "access-denied" in await shop.refused("POST", first, who="plain")
    assert f"quota {quota}" in await shop.refused("POST", second, who="client")
    await done(shop, "POST", first)
    await shop.turn_to(at(1, 1))
    assert "order includes (1) are used up" in await shop.refused("POST", first, who="client")
    await shop.allow("web-7", **{quota: 1})
    await done(shop, "POST", second)
    await done(shop, "PATCH", f"{VM}/order", {f"included_{quota}": 0}, who="web")
    assert (await shop.ask("GET", "account", who="client"))["held"][quota] == 2


@pytest.mark.parametrize("by_order", [False, True])
async def test_the_backups_of_a_terminated_service_expire_except_the_providers(shop, by_order):
    await shop.allow("web-7", backups=5)
    expiring, kept = await sell(shop), await sell(shop, "vps-2")
    for key, who in ((expiring, "admin"), (expiring, "client"), (kept, "client")):
        await done(shop, "POST", f"instances/{key}/backup", who=who)
    if by_order:
        await done(shop, "PATCH", f"{VM}/order", {"terminated": True, "keep_backups_days": 7}, who="web")
    else:
        await done(shop, "DELETE", VM, who="web", keep_backups_days=7)
    await done(shop, "DELETE", "instances/vps-2", who="web")
    for day, makers in ((7, {"a-admin", "client"}), (9, {"a-admin"})):
        await shop.turn_to(at(day))
        await shop.work()
        assert {one.created_by for one in await images.backups(shop.database, expiring)} == makers
    assert await images.backups(shop.database, kept)


async def test_a_shop_suspends_a_cloud_account_and_never_lifts_the_providers_suspension(shop):
    assert "with a reference" in await shop.refused("POST", "customers/web-7/suspend", who="web")
    await shop.ask("POST", "customers", {"name": "web-cloud-3", "reference": "cloud-3"}, who="web")
    await shop.order("vps-1", owner="web-cloud-3")
    for verb, is_suspended in (("suspend", True), ("resume", False)):
        await done(shop, "POST", f"customers/web-cloud-3/{verb}", who="web")
        assert (await shop.ask("GET", VM))["suspended"] is is_suspended
    for who in ("web", "admin", "web"):
        await shop.ask("POST", "customers/web-cloud-3/suspend", who=who)
    assert "the provider has suspended" in await shop.refused("POST", "customers/web-cloud-3/resume", who="web")


async def test_a_second_address_is_billed_with_its_service_also_after_it_is_unassigned(shop, site):
    await site.order("vps-1", "h1", owner="web-7", reference="vps-1")
    await site.add(owner="web-7", over_quota=True)
    await site.assign("vps-1")
    await site.sign("h1")
    await shop.ask("POST", "addresses/shop-ip/unassign", who="client")
    await site.sign("h1")
    await shop.turn_to(at(2))
    lines = (await shop.ask("GET", "ledger/costs", owner="web-7", who="web"))["items"]
    assert {(one["name"], one["reference"]) for one in lines} == {("vps-1", "vps-1"), ("shop-ip", "vps-1")}


async def test_no_warning_says_that_a_customer_who_orders_only_in_a_shop_gets_free_volumes(shop):
    for name, count in (("web-7", 0), ("acme", 1), ("zeta", 1)):
        assert len((await shop.ask("PATCH", f"customers/{name}", {"plans": []}))["warnings"]) == count
    assert "have 1 more" in (await shop.doctor(check_limits)).cure


async def test_a_shop_removes_no_backup_of_an_account_that_the_provider_has_suspended(shop):
    key = await sell(shop, included_backups=1)
    await done(shop, "POST", f"{VM}/backup")
    await done(shop, "POST", "customers/web-7/suspend", who="admin")
    await done(shop, "DELETE", VM, who="web", keep_backups_days=0)
    await shop.turn_to(at(2))
    await shop.work()
    assert await images.backups(shop.database, key)
    await done(shop, "POST", "customers/web-7/resume", who="admin")
    assert await images.backups(shop.database, key)
    await shop.turn_to(at(10))
    await shop.work()
    assert not await images.backups(shop.database, key)


async def test_a_shop_adopts_an_instance_that_its_customer_already_owns(shop):
    key = await shop.order("vps-1", owner="web-7", hostname="mail.example.com")
    await shop.turn_to(at(1, 12))
    for reference in ("vps-5", None):
        await done(shop, "POST", f"{VM}/transfer", {"owner": "web-7", "reference": reference}, who="admin")
        [vm] = (await shop.ask("GET", "instances", reference="vps-5", who="web"))["items"]
        assert (vm["instance_id"], vm["shop_billed"], vm["hostname"]) == (key, True, "mail.example.com")
    await shop.turn_to(at(3, 12))
    await shop.close_days()
    assert {one["reference"] for one in await shop.lines(owner="web-7") if one["day"].endswith("-02")} == {"vps-5"}


async def test_no_order_includes_more_snapshots_than_an_instance_holds(shop):
    await sell(shop, included_snapshots=3)
    for path in (VM, f"{VM}/order"):
        assert "at most 3" in await shop.refused("PATCH", path, {"included_snapshots": 4}, who="web")
