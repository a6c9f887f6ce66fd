"""A paid order gets its VM, whatever its optional fields hold and whatever came before it."""

import pytest

from bettercompute.protocol import capabilities
from bettercompute.store import nodes
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_modules.simulated import both_shops, module, unpacked  # noqa: F401 - fixtures
from tests.unit.cli.ssh_key_samples import KEY

# ruff: noqa: F811 - fixtures
whmcs = pytest.mark.parametrize("module", ["whmcs"], indirect=True)


@whmcs
async def test_no_optional_field_fails_an_order(module, shop):
    longest = "a" * 30 + "." + "b" * 33
    orders = [
        ({"hostname": longest}, longest),
        ({"hostname": f"{longest}b"}, ""),
        ({"hostname": "Web.example.com."}, "web.example.com"),
        ({"hostname": "é\0\n" * 200, "ssh_key": "\0", "password": "\0" * 9, "person": "\0"}, ""),
        ({"hostname": "caf\ufffd", "ssh_key": f"{KEY} \ufffd", "password": "hunter2-\ufffd", "person": "\ufffd"}, ""),
        ({"ssh_key": "k" * 65_535}, "server.example.com"),  # as much as WHMCS stores
    ]
    for number, (fields, hostname) in enumerate(orders):
        await module.do("create", id=number, **fields)
        assert (await shop.ask("GET", f"instances/vps-{number}"))["hostname"] == hostname


@whmcs
async def test_an_order_without_a_location_tries_the_next_and_a_sold_location_is_never_replaced(module, shop):
    await shop.database.query("UPDATE nodes SET site = CASE node_id WHEN 'h1' THEN 'fra' ELSE 'ams' END")
    # The list of locations does not show this lack, which only an order with a host name meets.
    lacking = list(capabilities.labels([capabilities.INSTANCE_SEED_OPTIONS]))
    async with shop.database.transaction() as transaction:
        await nodes.change_labels(transaction, node_id="h2", source=nodes.SYSTEM, wanted={}, removed=lacking)
    assert "no location" in await module.error("create", options={"location": "gone"})
    assert "sold out" in await module.error("create", options={"location": "ams"})
    await module.do("create")
    assert [vm["ordered_site"] for vm in await module.vms()] == ["fra"]


@both_shops
async def test_a_client_whose_account_was_removed_orders_again(module, shop):
    await module.do("create")
    await shop.allow("web-7", snapshots=5)
    await shop.obeys()
    await module.do("terminate")
    await shop.obeys()
    await shop.ask("DELETE", "customers/web-7")
    await module.do("create", id=2)
    assert [(vm["owner"], vm["name"]) for vm in await module.vms()] == [("web-7", "vps-2")]
    assert (await shop.ask("GET", "customers/web-7"))["quotas"]["snapshots"] == 0
    assert "#link=" in await module.do("sign-in", id=2)


@both_shops
async def test_a_service_ends_after_staff_have_removed_its_account_but_not_with_the_wrong_prefix(module, shop):
    await module.do("create")
    await shop.obeys()
    await shop.add_token("other", role="shop", customer_prefix="other-")
    assert "other-7" in await module.error("terminate", token=shop.tokens["other"])
    await shop.ask("DELETE", "instances/vps-1042")
    await shop.obeys()
    await shop.ask("DELETE", "customers/web-7")
    await module.do("terminate")


@whmcs
async def test_a_cloud_account_ends_after_staff_have_removed_it(module, shop):
    service = {"id": 9, "settings": {"cloud_account": "on", "account_plans": "small", "account_quotas": "instances=1"}}
    await module.do("create", **service)
    await shop.order("own", owner="web-cloud-9")
    await shop.add_token("other", role="shop", customer_prefix="other-")
    assert "other-cloud-9" in await module.error("terminate", token=shop.tokens["other"], **service)
    await shop.ask("DELETE", "instances/own")
    await shop.obeys()
    await shop.ask("DELETE", "customers/web-cloud-9")
    await module.do("terminate", **service)


@both_shops
async def test_a_repeated_create_replaces_what_an_earlier_one_has_stored(module, shop):
    await module.do("create")  # a new order would fail for addresses that are sold out
    assert "blocked" in await module.error("create", options={"extra_ips": "2"})
    assert (await shop.ask("GET", "instances/vps-1042/order"))["pending"] == {"extra_addresses": 2}
    await module.do("suspend")
    await module.do("create", plan="large")
    [vm] = await module.vms()
    assert (await shop.ask("GET", "order-changes"))["items"] == []
    assert (vm["plan"], vm["suspended"]) == ("large", module.name != "whmcs"), "only WHMCS activates the service"


@whmcs
async def test_the_admin_gets_the_field_of_an_adopted_vm_and_no_text_for_customers(module, shop):
    await shop.ask("POST", "customers", {"name": "web-7"})
    await shop.order("imported", owner="web-7", reference="vps-1042")
    await module.do("page")
    assert module.saved[1042] == {"VM": "vps-1042"}
    await shop.ask("PATCH", "instances/imported", {"protected": True})
    assert (await module.error("terminate")).endswith(": staff can lift that")
    await shop.ask("POST", "customers/web-7/suspend", {})
    assert await module.error("create", id=2) == "the customer's account is suspended: staff can resume it"
