"""The extra IP addresses of an order are the VM's own: from its first boot, and through a transfer and a recovery."""

import json

import pytest

from bettercompute.daemon.instances.guest.cloud_init import cidata_files
from bettercompute.daemon.instances.ports import Seed
from bettercompute.protocol import capabilities, messages
from bettercompute.store import instances, nodes
from tests.instances.made_up_hosts import host_room
from tests.instances.paid_site import paid  # noqa: F401 - a fixture
from tests.instances.shop import api_context, at, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures
ORDER = {"name": "new", "owner": "web-7", "reference": "vps-2", "plan": "s", "image": "demo", "extra_addresses": 2}


def extras(vm):
    return [one["address"] for one in vm["floating_addresses"] if one["ordered"]]


async def seed_of(shop, vm):
    return cidata_files((await instances.get(shop.database, vm["instance_id"])).entry, Seed())


async def configured(shop, vm):
    [nic] = json.loads((await seed_of(shop, vm))["network-config"])["config"]
    return [one["address"].partition("/")[0] for one in nic["subnets"]]


async def test_a_new_guest_has_them_and_they_need_no_quota(paid, shop):
    await shop.allow("web-7", floating=0, addresses=2)
    vm = await shop.ask("POST", "instances", ORDER, who="shop")
    assert len(extras(vm)) == 2
    assert await configured(shop, vm) == [*extras(vm), *vm["addresses"]]
    held = (await shop.ask("GET", "customers/web-7"))["held"]
    assert (held["floating"], held["addresses"]) == (0, 2)


async def test_an_order_that_cannot_get_all_leaves_nothing(paid, shop):
    assert "sold out" in await shop.refused("POST", "instances", ORDER | {"extra_addresses": 7}, who="shop")
    assert (len((await shop.ask("GET", "instances"))["items"]), await paid.addresses()) == (1, [])


@pytest.mark.parametrize(("old", "new"), [("h1", "h2"), ("h2", "h1")])
async def test_a_vm_behind_nat_goes_to_a_host_that_can_route_them(paid, shop, old, new):
    await shop.ask("POST", "plans", {"name": "nat"})
    async with shop.database.transaction() as transaction:
        lacking = list(capabilities.labels([capabilities.INSTANCE_ADDRESSES]))
        await nodes.change_labels(transaction, node_id=old, source=nodes.SYSTEM, wanted={}, removed=lacking)
    vm = await shop.ask("POST", "instances", ORDER | {"plan": "nat"})
    assert (vm["node_id"], (await configured(shop, vm))[:2]) == (new, extras(vm))


async def test_a_change_does_not_initialise_a_running_guest_again(paid, shop):
    before = await seed_of(shop, await paid.vm())
    await paid.sell(extra_addresses=1)
    after = await seed_of(shop, await paid.vm())
    assert [name for name in before if before[name] != after[name]] == ["network-config"]


async def test_they_follow_a_transfer_with_their_bill_and_history(paid, shop):
    await shop.ask("PATCH", "prices", {"address": "2"})
    await paid.sell(extra_addresses=1)
    [address] = extras(await paid.settle())
    await shop.ask("POST", "customers", {"name": "web-8"})
    await shop.turn_to(at(3, 0))
    await shop.ask("PUT", f"reverse-dns/{address}", {"name": "mail.example.com"})
    transferred = await shop.ask("POST", f"{paid.path}/transfer", {"owner": "web-8", "reference": "vps-1"})
    assert f"the reverse DNS name mail.example.com of {address}" in transferred["loses"]
    assert (await shop.ask("GET", f"reverse-dns/{address}"))["name"] is None
    assert extras(await paid.settle()) == [address]
    [row] = await paid.addresses()
    assert (row["owner"], row["state"], row["ordered"]) == ("web-8", "assigned", True)
    history = (await shop.ask("GET", "address-history", address=address))["items"]
    assert [(one["owner"], one["until"] is None) for one in history] == [("web-8", True), ("web-7", False)]
    lasting = await shop.database.query(
        f"SELECT owner, reference FROM intervals WHERE name = '{row['name']}' AND until IS NULL"
    )
    assert [tuple(one) for one in lasting] == [("web-8", "vps-1")]

    await paid.sell(extra_addresses=0)
    await paid.settle()
    assert await paid.addresses() == []
    assert await shop.database.query(f"SELECT FROM addresses WHERE address = '{address}' AND instance_id <> ''") == []


@pytest.mark.parametrize("way", ["transfer", "transfer-with-reference", "not-shop-billed", "unassigned"])
async def test_a_customer_releases_one_only_when_no_shop_bills_it(paid, shop, way):
    await paid.sell(extra_addresses=1)
    [address] = extras(await paid.vm())
    path, owner = f"addresses/{address}", "web-7"
    await shop.add_token(owner, role="operator", owner=owner, self_service=True)
    assert "change that in the shop" in await shop.refused("DELETE", path, who=owner)
    await paid.settle()
    assert "change that in the shop" in await shop.refused("DELETE", path, who=owner)

    if way == "not-shop-billed":
        await shop.ask("PATCH", paid.path, {"shop_billed": False})
    elif way == "unassigned":
        await shop.ask("POST", f"{path}/unassign", {})
    else:
        owner, reference = "web-cloud-9", "" if way == "transfer" else "vps-2"
        await shop.ask("POST", "customers", {"name": owner, "reference": "cloud-9"}, who="shop")
        await shop.add_token(owner, role="operator", owner=owner, self_service=True)
        await shop.ask("POST", f"{paid.path}/transfer", {"owner": owner, "reference": reference})
    await paid.settle()
    assert "release it" in await shop.refused("POST", f"{path}/unassign", {}, who=owner)
    await shop.ask("DELETE", path, who=owner)
    assert (extras(await paid.settle()), await paid.addresses()) == ([], [])
    assert await shop.database.query("SELECT FROM intervals WHERE name LIKE 'order-%' AND until IS NULL") == []


async def test_they_follow_a_recovery(paid, shop):
    await paid.sell(extra_addresses=1)
    before = await paid.settle()
    await shop.database.query(f"UPDATE nodes SET state = 'disconnected' WHERE node_id = '{before['node_id']}'")
    await shop.ask("POST", f"{paid.path}/repair", {"image": "demo"})
    vm = await paid.vm()
    assert vm["addresses"] != before["addresses"]
    assert await configured(shop, vm) == [*extras(before), *vm["addresses"]]
    assert extras(await shop.ask("GET", "instances/web-old")) == []
    entry = (await instances.get(shop.database, vm["instance_id"])).entry
    assert entry.contested_prefixes == [f"{one}/32" for one in extras(before)]


async def test_a_restored_database_learns_from_the_host_that_they_were_transferred(paid, shop):
    await paid.sell(extra_addresses=1)
    node_id = (await paid.settle())["node_id"]
    put_back = await shop.copy_database()
    await shop.turn_to(at(2))
    await shop.ask("POST", f"{paid.path}/transfer", {"owner": "zeta"})
    entry, [transferred] = (await instances.get(shop.database, paid.instance_id)).entry, await paid.addresses()
    await put_back()
    await shop.turn_to(at(2, 1))
    ids = {name: getattr(entry, name) for name in ("instance_id", "allocation_id", "changed_at_ms")}
    status = messages.InstanceStatus(**ids, state=entry.state, made=True, spec=entry)
    await shop.signs(node_id, status, at_ms=shop.now_ms, room=host_room(), knows_assignments=True)
    assert [(one["owner"], one["address_id"]) for one in await paid.addresses()] == [
        ("zeta", transferred["address_id"])
    ]
