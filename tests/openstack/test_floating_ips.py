"""Floating IPs through Neutron and Nova."""

import pytest

from bettercompute.openstack import external_network
from bettercompute.openstack.networks import SHARED_ID
from bettercompute.protocol import capabilities
from bettercompute.store import nodes
from tests.instances.address_site import SHOP, site
from tests.openstack import neutron
from tests.openstack.customer import order
from tests.openstack.neutron import hosts_with_private_networks

__all__ = ["hosts_with_private_networks", "site"]

PATH = "network/floatingips"


@pytest.fixture(autouse=True)
async def pools(site, shop):
    await shop.ask("POST", "networks", {"name": "spare", "ranges": ["198.51.100.10-198.51.100.20"]})
    await shop.ask("POST", "networks", {"name": "unsold", "ranges": ["198.51.100.64/29"]})
    for name in ("public", "spare"):
        await shop.ask("POST", "plans", {"name": name, "vcpus": 1, "network": name})
    await shop.ask("PATCH", "customers/acme", {"plans": ["small", "public", "spare"]})


def new(**fields):
    return {"floatingip": {"floating_network_id": external_network.ID, **fields}}


async def add(cloud, **fields):
    return f"{PATH}/{(await cloud.ask('POST', PATH, new(**fields)))['floatingip']['id']}"


async def shown(cloud, path, *names):
    found = (await cloud.ask("GET", path))["floatingip"]
    return tuple(found[name] for name in names)


async def server_and_port(cloud, name):
    key = (await cloud.shop.ask("GET", f"instances/{name}"))["instance_id"]
    return key, (await cloud.ask("GET", "network/ports", device_id=key))["ports"][0]["id"]


async def test_a_floating_ip_passes_between_ports_and_shows_changes_of_the_portal(cloud, site):
    (web, first), (standby, second) = [await server_and_port(cloud, name) for name in ("web", "standby")]
    path = await add(cloud, port_id=first)
    await site.sign("h1")
    await cloud.ask("PUT", path, {"floatingip": {"description": "shop"}})
    assert await shown(cloud, path, "status", "port_id", "description") == ("ACTIVE", first, "shop")
    assert [one.nat for entry in await site.entries("h1") for one in entry.floating_addresses] == [True]
    last = (await cloud.server(web))["addresses"]["public"][-1]
    assert (last["addr"], last["OS-EXT-IPS:type"]) == (SHOP, "floating")

    await site.assign("standby", SHOP)
    await site.sign("h1")
    assert await shown(cloud, path, "port_id") == (second,)
    assert (await cloud.ask("GET", "compute/os-floating-ips"))["floating_ips"][0]["instance_id"] == standby
    removal = {"removeFloatingIp": {"address": SHOP}}
    assert (await cloud.refused("POST", f"compute/servers/{web}/action", removal)).startswith("409")
    await cloud.ask("PUT", path, {"floatingip": {"port_id": None}})
    assert (await shown(cloud, path, "status", "port_id"), await site.holders()) == (("DOWN", None), [])
    await cloud.ask("DELETE", path)
    assert (await cloud.refused("GET", path)).startswith("404")


@pytest.mark.parametrize("how", ["Neutron", "Neutron in two steps", "Nova"])
async def test_a_floating_ip_leaves_a_host_that_does_not_answer(cloud, site, how):
    (_, first), (standby, second) = [await server_and_port(cloud, name) for name in ("web", "standby")]
    path = await add(cloud, port_id=first)
    await site.sign("h1")

    if how == "Nova":
        await cloud.ask("POST", f"compute/servers/{standby}/action", {"addFloatingIp": {"address": SHOP}})
    for port in {"Neutron": [second], "Neutron in two steps": [None, second]}.get(how, ()):
        await cloud.ask("PUT", path, {"floatingip": {"port_id": port}})
    await site.sign("h2")

    assert await shown(cloud, path, "status", "port_id") == ("ACTIVE", second)


async def test_a_port_keeps_its_floating_ip_for_each_of_its_servers(cloud, shop):
    await shop.ask("PATCH", "customers/acme", {"quotas": {"networks": 1, "instances": 9}})
    network = (await neutron.add(cloud, "network", name="lan"))["id"]
    await neutron.add(cloud, "subnet", network_id=network, cidr="10.0.1.0/24")
    port = (await neutron.add(cloud, "port", network_id=network, security_groups=[]))["id"]
    path = await add(cloud, port_id=port)
    for name in ("first", "second"):
        assert await shown(cloud, path, "status", "port_id", "fixed_ip_address") == ("DOWN", port, "10.0.1.2")
        server = await cloud.create(name, networks=[{"port": port}])
        assert [one["addr"] for one in (await cloud.server(server))["addresses"]["lan"]] == ["10.0.1.2", SHOP]
        await cloud.ask("DELETE", f"compute/servers/{server}")
        await shop.obeys()
    await cloud.ask("DELETE", f"network/ports/{port}")
    assert await shown(cloud, path, "port_id") == (None,)


async def test_an_unassigned_floating_ip_does_not_return_with_another_network(cloud, shop, site):
    await shop.ask("PATCH", "customers/acme", {"quotas": {"networks": 1, "instances": 9}})
    network = (await neutron.add(cloud, "network", name="lan"))["id"]
    await neutron.add(cloud, "subnet", network_id=network, cidr="10.0.1.0/24")
    server, port = await server_and_port(cloud, "web")
    await add(cloud, port_id=port)
    await shop.ask("POST", f"addresses/{SHOP}/unassign")
    await shop.ask("POST", "instances/web/stop")
    await site.sign("h1")
    await cloud.ask("POST", f"compute/servers/{server}/os-interface", {"interfaceAttachment": {"net_id": network}})
    assert await site.holders() == []


async def test_a_refused_order_leaves_no_address(cloud, shop):
    (_, first), (_, second) = [await server_and_port(cloud, name) for name in ("web", "standby")]
    await add(cloud, port_id=first)
    async with shop.database.transaction() as transaction:
        removed = list(capabilities.labels([capabilities.INSTANCE_FLOATING_NAT]))
        await nodes.change_labels(transaction, node_id="h2", source=nodes.SYSTEM, wanted={}, removed=removed)
    for fields, refusal in (
        ({"floating_network_id": SHARED_ID}, "400 floating IPs come only from the network external"),
        ({"port_id": SHARED_ID}, "400 there is no port"),
        ({"port_id": first}, f"409 the port has the floating IP {SHOP}"),
        ({"port_id": second, "fixed_ip_address": "10.9.9.9"}, "400 this floating IP needs a server's port with"),
        ({"port_id": second}, "409"),
    ):
        assert (await cloud.refused("POST", PATH, new(**fields))).startswith(refusal)
    assert [one["address"] for one in (await shop.ask("GET", "addresses"))["items"]] == [SHOP]


async def test_the_customers_pools_are_subnets_and_a_full_one_is_passed_over(cloud, site):
    subnets = (await cloud.ask("GET", "network/subnets", network_id=external_network.ID))["subnets"]
    assert {one["name"]: one["cidr"] for one in subnets} == {"public": "203.0.113.8/29", "spare": "198.51.100.0/27"}
    assert await shown(cloud, await add(cloud, subnet_id=subnets[1]["id"]), "floating_ip_address") == ("198.51.100.10",)
    for number in range(8):
        await site.add(f"ip-{number}", owner="zeta", network="public", over_quota=True)
    assert (await shown(cloud, await add(cloud), "floating_ip_address"))[0].startswith("198.51.100.")


async def test_one_that_a_restore_has_forgotten_is_unavailable_until_its_host_reports(cloud, site, shop):
    put_back = await shop.copy_database()
    path = await add(cloud, port_id=(await server_and_port(cloud, "web"))[1])
    await site.sign("h1")
    before, held = await cloud.ask("GET", path), await site.entries("h1")
    await put_back()
    await shop.database.query("DELETE FROM restore_doubts")  # as if an admin had confirmed them
    assert (await cloud.refused("GET", path)).startswith("503")
    assert (await cloud.refused("GET", PATH, floating_ip_address=SHOP)).startswith("503")
    await site.sign("h1", entries=held)
    assert await cloud.ask("GET", path) == before


@pytest.fixture
async def reserve(cloud, shop):
    """Return a function that creates a port in one network, by its last number and its allowed addresses."""
    await shop.ask("PATCH", "customers/acme", {"quotas": {"networks": 2, "instances": 9}})
    network = (await neutron.add(cloud, "network", name="lan", port_security_enabled=True))["id"]
    for cidr in ("10.0.1.0/24", "10.0.2.0/24"):
        await neutron.add(cloud, "subnet", network_id=network, cidr=cidr)

    async def create(number, *allowed, send=cloud.ask):
        fields = {"network_id": network, "fixed_ips": [{"ip_address": f"10.0.{number}"}], **pairs(*allowed)}
        answer = await send("POST", "network/ports", {"port": fields})
        return answer if isinstance(answer, str) else answer["port"]["id"]

    return create


def pairs(*allowed):
    return {"allowed_address_pairs": [{"ip_address": one} for one in allowed]}


SHARED = "400 a floating IP cannot follow the shared address 10.0.1.100, and "


@pytest.mark.parametrize("allowed", ["10.0.1.100", "10.0.1.96/28"])
async def test_a_floating_ip_on_a_shared_address_is_refused_whichever_comes_second(cloud, shop, reserve, allowed):
    shared, plain = await reserve("1.100"), await reserve("1.5")
    path = await add(cloud, port_id=shared)
    assert (await reserve("1.6", allowed, send=cloud.refused)).startswith(SHARED)
    assert len((await shop.ask("GET", "reserved-addresses"))["items"]) == 2
    server = await cloud.create("master", networks=[{"port": plain}])
    assert (await cloud.refused("PUT", f"network/ports/{plain}", {"port": pairs(allowed)})).startswith(SHARED)

    await cloud.ask("PUT", path, {"floatingip": {"port_id": plain}})  # as a notify script does
    await cloud.ask("PUT", f"network/ports/{plain}", {"port": pairs(allowed)})
    assert (await cloud.refused("PUT", path, {"floatingip": {"port_id": shared}})).startswith(SHARED)
    assert (await cloud.refused("POST", PATH, new(port_id=shared))).startswith(SHARED)
    assert [one["instance_id"] for one in (await shop.ask("GET", "addresses"))["items"]] == [server]


async def test_a_shared_address_that_0_5_0_has_given_a_floating_ip_gets_no_further_server(cloud, shop, reserve):
    shared, own = await reserve("1.100"), await reserve("1.5", "10.0.1.100")
    await add(cloud)
    await shop.ask("PATCH", f"addresses/{SHOP}/labels", {"set": {"openstack/port": shared}})
    await cloud.ask("PUT", f"network/ports/{own}", {"port": {"name": "renamed", **pairs("10.0.1.100/32")}})
    assert (await cloud.refused("POST", "compute/servers", order("new", networks=[{"port": own}]))).startswith(SHARED)


async def test_wide_or_mutual_pairs_leave_a_port_its_floating_ip_for_its_later_server(cloud, reserve):
    await reserve("1.5", "0.0.0.0/0", "10.0.1.0/24")
    await reserve("2.5", "10.0.1.0/24")
    await reserve("1.6", "10.0.1.101")
    for name, port in (("first", await reserve("1.100")), ("second", await reserve("1.101", "10.0.1.6"))):
        path = await add(cloud, port_id=port)
        server = await cloud.create(name, networks=[{"port": port}])
        assert (await shown(cloud, path, "port_details"))[0]["device_id"] == server


async def test_a_server_with_only_private_nics_has_its_floating_ip_at_the_port_of_its_default_route(cloud, shop):
    await shop.ask("PATCH", "customers/acme", {"quotas": {"networks": 2, "instances": 9}})
    async with shop.database.transaction() as transaction:
        for node_id in ("h1", "h2"):
            wanted = capabilities.labels([capabilities.INSTANCE_SINGLE_NIC])
            await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, wanted=wanted)
    ports = {}
    for number, name in enumerate(("back", "front")):
        network = (await neutron.add(cloud, "network", name=name, port_security_enabled=True))["id"]
        subnet = (await neutron.add(cloud, "subnet", network_id=network, cidr=f"10.0.{number}.0/24"))["id"]
        ports[name] = (await neutron.add(cloud, "port", network_id=network))["id"]
    router = (await neutron.add(cloud, "router", external_gateway_info={"network_id": external_network.ID}))["id"]
    await cloud.ask("PUT", f"network/routers/{router}/add_router_interface", {"subnet_id": subnet})
    path = await add(cloud, port_id=ports["back"])
    server = await cloud.create("dual", networks=[{"port": port} for port in ports.values()])
    assert await shown(cloud, path, "status", "port_id") == ("DOWN", None)

    action = f"compute/servers/{server}/action"
    for request in (
        ("PUT", path, {"floatingip": {"port_id": ports["back"]}}),
        ("POST", action, {"addFloatingIp": {"address": SHOP, "fixed_address": "10.0.0.2"}}),
    ):
        assert (await cloud.refused(*request)).endswith("default route: choose the port with the IP address 10.0.1.2")
    for assign in (
        lambda: cloud.act(server, "addFloatingIp", {"address": SHOP}),
        lambda: shop.ask("PATCH", f"addresses/{SHOP}/labels", {"remove": ["openstack/port"]}),  # as by the portal
    ):
        await assign()
        assert await shown(cloud, path, "port_id") == (ports["front"],)
    assert [one["addr"] for one in (await cloud.server(server))["addresses"]["front"]] == ["10.0.1.2", SHOP]
