"""Which VMs have only private NICs, their gateways, and what cloud-init is told. The test plays the hosts."""

from pathlib import Path

import asyncpg
import pytest

from bettercompute.cli.instances.views import summary
from bettercompute.daemon.instances.guest.network_config import network_config
from bettercompute.daemon.instances.ports import Seed
from bettercompute.protocol import capabilities, messages
from bettercompute.store import instances, migrations, nodes
from tests.instances.migrating_hosts import Hosts
from tests.instances.shop import CLAIMS, api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures

OLDER = (capabilities.INSTANCE_PRIVATE_NETWORKS, capabilities.INSTANCE_PRIVATE_ONLY, capabilities.INSTANCE_DHCP)


class Cloud(Hosts):
    async def add(self, name, within):
        await self.shop.ask("POST", "private-networks", {"name": name, "owner": "acme", "range": within})

    async def order(self, name, *join, node_id="h1", **fields):
        await self.shop.order(name, owner="acme", node_id=node_id, join=join, private_only=True, runs=False, **fields)
        return await self.entry(name)

    async def entry(self, name):
        shown = await self.shop.ask("GET", f"instances/{name}")
        return (await instances.get(self.shop.database, shown["instance_id"])).entry

    async def set(self, network, **fields):
        return await self.shop.ask("PATCH", f"private-networks/{network}", fields, owner="acme")


@pytest.fixture
async def cloud(shop):
    made = Cloud(shop)
    for node_id, more in (("h1", [capabilities.INSTANCE_SINGLE_NIC]), ("h2", [])):
        async with shop.database.transaction() as transaction:
            wanted = capabilities.labels([*CLAIMS, *OLDER, *more])
            await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, wanted=wanted)
        await made.sign(node_id)
    await shop.allow("acme", networks=10)
    await made.add("front", within="10.0.0.0/24")
    await made.add("back", within="10.213.0.0/24")
    return made


def nics(entry):
    """Return the name, address and gateway of each NIC in the guest."""
    config = network_config(entry, Seed())["config"]
    return [(nic["name"], nic["subnets"][0]["address"], nic["subnets"][0].get("gateway")) for nic in config]


async def test_a_new_vm_has_only_the_nics_that_the_api_shows_and_leaves_by_that_with_a_router(cloud, shop):
    await cloud.set("back", gateway="10.213.0.2")
    await shop.ask("POST", "routers", {"name": "out", "owner": "acme", "network": "back"})

    entry = await cloud.order("app", "front", "back")

    assert nics(entry) == [("eth0", "10.0.0.1/24", None), ("eth1", "10.213.0.1/24", "10.213.0.2")]
    shown = await shop.ask("GET", "instances/app")
    assert [nic["gateway"] for nic in shown["private_networks"]] == ["", "10.213.0.2"]
    assert (shown["addresses"], shown["network"], shown["mac_address"]) == (["10.213.0.1"], "back", "52:55:0a:d5:00:01")
    assert nics(await cloud.order("next", "back")) == [("eth0", "10.213.0.3/24", "10.213.0.2")]
    assert "is no gateway for" in await shop.refused("PATCH", "private-networks/back", {"gateway": "10.0.0.1"})


async def test_the_command_line_names_each_address_once(cloud, shop):
    await cloud.order("app", "front", "back")
    assert summary(await shop.ask("GET", "instances/app")).endswith(" on h1, 10.0.0.1 in front, 10.213.0.1 in back")


async def test_only_an_older_host_needs_the_nic_behind_nat(cloud):
    assert len(nics(await cloud.order("leased", "front", dhcp=True))) == 1
    old = await cloud.order("old", "front", node_id="h2")
    assert [(name, bool(gateway)) for name, _, gateway in nics(old)] == [("eth0", True), ("eth1", False)]


async def test_the_default_route_moves_with_a_new_configuration_when_its_network_is_left(cloud, shop):
    await cloud.order("app", "front=10.0.0.5")
    await shop.ask("PATCH", "instances/app", {"join": ["back=10.213.0.5"], "restart": True})
    assert not (await cloud.entry("app")).addresses_changed_at_ms

    await shop.ask("PATCH", "instances/app", {"leave": ["front"], "restart": True})

    entry = await cloud.entry("app")
    assert nics(entry) == [("eth1", "10.213.0.5/24", "10.213.0.254")]
    assert entry.addresses_changed_at_ms


async def test_a_gateway_that_nobody_has_chosen_is_never_a_reserved_address(cloud, shop):
    await shop.ask("POST", "routers", {"name": "out", "owner": "acme", "network": "front"})
    shared = {"network": "front", "owner": "acme", "address": "10.0.0.254"}
    await shop.ask("POST", "reserved-addresses", shared)
    assert nics(await cloud.order("app", "front"))[0][2] == "10.0.0.253"
    assert "is the gateway of" in await shop.refused("POST", "reserved-addresses", shared | {"address": "10.0.0.253"})


async def test_its_host_hears_of_a_later_subnet_without_a_restart(cloud):
    before = await cloud.order("app", "front", "back")
    await cloud.set("front", add_range="10.213.0.0/25")
    await cloud.set("front", add_range="10.0.1.0/24")
    after = await cloud.entry("app")
    assert (after.private_cards[0].other_ranges, after.boots) == (["10.0.1.0/24"], before.boots)
    await cloud.set("front", remove_range="10.0.1.0/24")
    assert not (await cloud.entry("app")).private_cards[0].other_ranges


async def test_a_suspended_vm_gets_a_later_subnet_and_stays_suspended(cloud, shop):
    await cloud.order("app", "front")
    await shop.ask("PATCH", "instances/app", {"suspended": True})
    await shop.ask("PATCH", "private-networks/front", {"add_range": "10.0.1.0/24"}, who="acme")
    entry = await cloud.entry("app")
    assert entry.private_cards[0].other_ranges == ["10.0.1.0/24"]
    assert (entry.suspended, entry.state) == (True, messages.INSTANCE_STATE_STOPPED)


async def allow_migrations(cloud):
    for node_id in ("h1", "h2"):
        wanted = capabilities.labels(
            [*CLAIMS, *OLDER, capabilities.INSTANCE_SINGLE_NIC, capabilities.INSTANCE_LIVE_MOVE]
        )
        async with cloud.shop.database.transaction() as transaction:
            await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, wanted=wanted)
        await cloud.sign(node_id)


async def test_a_cold_migration_arrives_with_the_subnet_that_was_added_meanwhile(cloud, shop):
    await cloud.order("web", "front")
    await allow_migrations(cloud)
    await shop.ask("POST", "instances/web/move", {"live": False})
    await cloud.set("front", add_range="10.0.1.0/24")
    for _ in range(10):
        await cloud.sign("h1")
        await cloud.sign("h2")
    assert (await cloud.shown())[:2] == ("h2", "succeeded")
    assert (await cloud.entry("web")).private_cards[0].other_ranges == ["10.0.1.0/24"]


async def test_a_later_subnet_must_wait_for_a_live_migration(cloud, shop):
    await cloud.order("web", "front")
    await allow_migrations(cloud)
    await cloud.begin()
    before = await cloud.entry("web")
    assert before.HasField("move")

    refusal = await shop.refused("PATCH", "private-networks/front", {"add_range": "10.0.1.0/24"}, who="acme")

    assert "try again in a few minutes" in refusal
    assert (await cloud.entry("web"), len((await shop.ask("GET", "private-networks/front"))["subnets"])) == (before, 1)


async def test_a_subnet_without_a_gateway_gives_no_default_route_and_takes_no_floating_address(cloud, shop):
    await cloud.set("front", gateway="none")
    assert nics(await cloud.order("app", "front=10.0.0.5")) == [("eth0", "10.0.0.5/24", None)]
    await shop.ask("POST", "networks", {"name": "internet", "ranges": ["198.51.100.0/28"]})
    await shop.ask("POST", "addresses", {"name": "web", "network": "internet", "owner": "acme", "over_quota": True})
    assert "has no IPv4 gateway" in await shop.refused("POST", "addresses/web/assign", {"instance": "app", "nat": True})


@pytest.mark.parametrize(
    ("servers", "expected"),
    [
        (["10.0.1.53"], [None, ["10.0.1.53"]]),
        (["10.0.1.53", "192.0.2.53"], [None, ["10.0.1.53", "192.0.2.53"]]),
        (["192.0.2.53", "10.0.0.53"], [["192.0.2.53"], ["10.0.0.53"]]),
    ],
)
def test_a_name_server_is_configured_on_the_nic_that_reaches_it(servers, expected):
    entry = messages.InstanceSpec(
        networks=[{"addresses": ["203.0.113.9/31"], "nameservers": servers}],
        private_cards=[{"address": "10.0.0.5/24", "other_ranges": ["10.0.1.0/24"]}],
    )
    assert [nic["subnets"][0].get("dns_nameservers") for nic in network_config(entry, Seed())["config"]] == expected


async def test_the_migration_takes_gateways_from_the_labels_of_the_openstack_api(cloud, shop, dsn):
    labels = {
        "front": {"openstack/subnet-gateway": "10.0.0.254", "openstack/10.0.1.0/24/no-gateway": "true"},
        "back": {"openstack/10.213.0.0/24/gateway": "not an address", "my/gateway": "10.213.0.9"},
    }
    await cloud.set("front", add_range="10.0.1.0/24")
    for name, its in labels.items():
        await shop.ask("PATCH", f"private-networks/{name}/labels", {"set": its})
    [file] = Path(migrations.__file__).parent.glob("**/0142_*.sql")
    connection = await asyncpg.connect(dsn)
    await connection.execute(file.read_text().partition(";")[2])
    await connection.close()

    found = [await shop.ask("GET", f"private-networks/{name}") for name in labels]
    assert [[subnet["gateway"] for subnet in one["subnets"]] for one in found] == [["10.0.0.254", ""], [None]]


async def test_a_recovery_keeps_the_private_address_and_name_server_and_names_no_address_as_lost(cloud, shop):
    async with shop.database.transaction() as transaction:
        wanted = capabilities.labels([capabilities.INSTANCE_SINGLE_NIC])
        await nodes.change_labels(transaction, node_id="h2", source=nodes.SYSTEM, wanted=wanted)
    await cloud.set("front", nameservers=["10.0.0.53"])
    assert (await cloud.order("app", "front")).networks[0].nameservers == ["10.0.0.53"]
    await cloud.sign("h1")
    await cloud.vanish("h1")

    recovered = await shop.ask("POST", "instances/app/repair", {})

    assert recovered["instance"]["addresses"] == ["10.0.0.1"]
    assert not [text for text in recovered["loses"] if "--host-is-off" in text]
    assert (await cloud.entry("app")).networks[0].nameservers == ["10.0.0.53"]


@pytest.mark.parametrize("network", ["twin", "front"])
async def test_a_vm_that_leaves_and_joins_at_the_same_address_keeps_its_default_route(cloud, shop, network):
    await cloud.add("twin", within="10.0.0.0/24")
    await cloud.order("app", "front")

    await shop.ask("PATCH", "instances/app", {"leave": ["front"], "join": [network], "restart": True})

    assert nics(await cloud.entry("app")) == [("eth0", "10.0.0.1/24", "10.0.0.254")]


@pytest.mark.parametrize("settings", [{"gateway": "10.0.0.9"}, {"nameservers": ["10.0.0.53"]}], ids=str)
async def test_a_vm_gets_the_settings_of_its_new_network_at_the_same_address(cloud, shop, settings):
    await cloud.add("twin", within="10.0.0.0/24")
    await cloud.set("twin", **settings)
    before = await cloud.order("app", "front")
    change = {"leave": ["front"], "join": ["twin"]}
    assert "only with a boot" in await shop.refused("PATCH", "instances/app", change)

    await shop.ask("PATCH", "instances/app", change | {"restart": True})

    entry = await cloud.entry("app")
    assert entry.private_cards[0].gateway == settings.get("gateway", "10.0.0.254")
    assert entry.networks[0].nameservers == settings.get("nameservers", before.networks[0].nameservers)
    assert entry.addresses_changed_at_ms


async def test_a_vm_that_joins_its_network_again_restarts_only_for_another_gateway(cloud, shop):
    before = await cloud.order("app", "front")
    change = {"leave": ["front"], "join": ["front"]}
    await shop.ask("PATCH", "instances/app", change)
    assert await cloud.entry("app") == before

    await cloud.set("front", gateway="10.0.0.9")
    await shop.ask("PATCH", "instances/app", {"join": ["front"]})
    assert await cloud.entry("app") == before
    assert "only with a boot" in await shop.refused("PATCH", "instances/app", change)
    await shop.ask("PATCH", "instances/app", change | {"restart": True})
    entry = await cloud.entry("app")
    assert (entry.private_cards[0].gateway, bool(entry.addresses_changed_at_ms)) == ("10.0.0.9", True)
