"""A shop knows all IP addresses of a service at any time."""

import pytest

from bettercompute.protocol import capabilities
from bettercompute.store import nodes
from tests.instances.shop import CLAIMS, api_context, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_modules.simulated import both_shops, module, unpacked  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures
whmcs = pytest.mark.parametrize("module", ["whmcs"], indirect=True)


@pytest.fixture(autouse=True)
async def public_network(shop):
    claimed = capabilities.labels([*CLAIMS, capabilities.INSTANCE_ADDRESSES])
    async with shop.database.transaction() as transaction:
        for node_id in ("h1", "h2"):
            await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, wanted=claimed)
    await shop.ask("POST", "networks", {"name": "public", "ranges": ["203.0.113.16/28"]})
    await shop.ask("PATCH", "plans/small", {"network": "public"})


async def present(module):
    [vm] = [one for one in (await module.shop.ask("GET", "instances"))["items"] if one["reference"]]
    return [*vm["addresses"], *(one["address"] for one in vm["floating_addresses"])]


def stored(module):
    saved = module.saved[1042]
    return f"{saved['Dedicated IP']} {saved['Assigned IPs']}".replace(",", "").split()


@both_shops
async def test_an_order_has_all_its_addresses_or_no_vm(module):
    assert "sold out" in await module.error("create", options={"extra_ips": "16"})
    assert await module.vms() == []
    mail = await module.do("create", options={"extra_ips": "2"})
    told = stored(module) if module.name == "whmcs" else mail["ip_addresses"].split(", ")
    assert (told, len(told)) == (await present(module), 3)


@whmcs
async def test_the_activity_calls_an_orders_address_an_extra_one(module, shop):
    await module.do("create")
    await module.do("resize", options={"extra_ips": "1"})
    _, extra = await present(module)
    await module.do("resize", options={"extra_ips": "0"})
    activity = str(await shop.ask("GET", "instances/vps-1042/activity"))
    assert f"Added the extra IP address {extra}" in activity
    assert f"Removed the extra IP address {extra}" in activity
    assert "floating IP" not in activity


@whmcs
async def test_whmcs_follows_a_change_a_late_change_a_recovery_and_a_termination(module, shop):
    await module.do("create", options={"extra_ips": "2"})
    [vm] = await module.vms()
    await module.do("resize", options={"extra_ips": "1"})
    assert (stored(module), len(stored(module))) == (await present(module), 2)

    await shop.ask("PATCH", f"instances/{vm['instance_id']}/order", {"extra_addresses": 3})
    await module.do("cron")
    assert (stored(module), len(stored(module))) == (await present(module), 4)
    assert not (await module.call("cron"))["saved"]

    await shop.database.query(f"UPDATE nodes SET state = 'disconnected' WHERE node_id = '{vm['node_id']}'")
    await shop.ask("POST", f"instances/{vm['instance_id']}/repair", {"image": "demo"})
    assert not (await module.call("cron", client=8))["saved"]
    assert "were not read" in (await module.call("cron", token="wrong"))["log"][-1]
    await module.do("cron")
    assert stored(module) == await present(module)
    assert vm["addresses"][0] not in stored(module)

    await module.do("terminate")
    assert stored(module) == []


@whmcs
async def test_an_addon_keeps_them_in_its_own_fields(module, shop):
    addon = {"params": {"addonId": 3}}
    await module.do("create", **addon)
    await shop.obeys()
    await shop.ask("PATCH", "instances/addon-3/order", {"extra_addresses": 2})
    await module.do("cron", **addon)
    assert (stored(module), len(stored(module))) == (await present(module), 3)
