"""Floating IPs that work on only some hosts, because of a virtual MAC address or of their pool's selector."""

import pytest

from bettercompute.openstack import external_network
from bettercompute.protocol import capabilities
from bettercompute.store import instances, nodes
from tests.openstack.customer import order
from tests.openstack.neutron import add

IP_OF = {"h1": "198.51.100.7", "h2": "198.51.100.90"}
HOSTS = list(IP_OF)


@pytest.fixture(params=["MAC addresses", "selectors"], autouse=True)
async def one_address_for_each_host(request, shop):
    claims = capabilities.labels(one for one in capabilities.CAPABILITIES if one.startswith("instance."))
    for node_id, address in IP_OF.items():
        async with shop.database.transaction() as transaction:
            await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, wanted=claims)
        await shop.ask("PATCH", f"nodes/{node_id}/labels", {"set": {"subnet": node_id}})
        if request.param == "selectors":
            pool = {"name": node_id, "ranges": [f"{address}-{address}"], "selector": f"subnet={node_id}"}
            await shop.ask("POST", "networks", pool)
        else:
            pool = {"name": "rented"}
            item = {"address": address, "mac_address": f"02:00:00:00:00:0{node_id[1]}", "node_id": node_id}
            await shop.ask("POST", "mac-addresses", {"items": [item], "network": "rented"})
        await shop.ask("POST", "plans", {"name": f"on-{node_id}", "network": pool["name"]})
    await shop.ask("PATCH", "customers/acme", {"plans": ["small", "on-h1", "on-h2"]})
    await shop.allow(floating=2, networks=2, instances=9)


async def servers_by_host(shop):
    return {node_id: await shop.order(f"on-{node_id}", node_id=node_id) for node_id in HOSTS}


async def port_of(cloud, server):
    return (await cloud.ask("GET", "network/ports", device_id=server))["ports"][0]["id"]


async def allocate(cloud, **fields):
    return await add(cloud, "floatingip", floating_network_id=external_network.ID, **fields)


async def port_with_floating_ip(cloud, shop, node_id, name="ip"):
    """Return a port without a server, whose floating IP works only on this host."""
    network = (await add(cloud, "network", name=f"lan-{node_id}"))["id"]
    await add(cloud, "subnet", network_id=network, cidr=f"10.0.{node_id[1]}.0/24")
    port = (await add(cloud, "port", network_id=network))["id"]
    request = {"name": name, "owner": "acme", "address": IP_OF[node_id]}
    key = (await shop.ask("POST", "addresses", request))["address_id"]
    await cloud.ask("PUT", f"network/floatingips/{key}", {"floatingip": {"port_id": port}})
    return port


@pytest.mark.parametrize("node_id", HOSTS)
async def test_a_floating_ip_for_a_port_is_one_for_the_host_of_its_server(cloud, shop, node_id):
    port = await port_of(cloud, (await servers_by_host(shop))[node_id])
    made = await allocate(cloud, port_id=port)
    assert (made["floating_ip_address"], made["port_id"]) == (IP_OF[node_id], port)


@pytest.mark.parametrize("node_id", HOSTS)
async def test_the_order_of_the_portal_names_a_server_and_no_pool(shop, node_id):
    request = {"name": "ip", "for_instance": (await servers_by_host(shop))[node_id]}
    assert (await shop.ask("POST", "addresses", request, who="acme"))["address"] == IP_OF[node_id]


@pytest.mark.parametrize("node_id", HOSTS)
async def test_each_server_of_a_port_goes_to_the_host_of_its_floating_ip(cloud, shop, node_id):
    port = await port_with_floating_ip(cloud, shop, node_id)
    for name in ("first", "replacement"):
        server = await cloud.create(name, networks=[{"port": port}])
        assert (await instances.get(shop.database, server)).node_id == node_id
        assert (await shop.ask("GET", "addresses/ip"))["instance_id"] == server
        await cloud.ask("DELETE", f"compute/servers/{server}")
        await shop.obeys()


async def test_a_server_is_created_although_no_host_reaches_the_floating_ips_of_all_its_ports(cloud, shop):
    ports = [await port_with_floating_ip(cloud, shop, node_id, name=f"ip-{node_id}") for node_id in HOSTS]
    server = await cloud.create("web", networks=[{"port": port} for port in ports])
    assert len((await cloud.ask("GET", "network/ports", device_id=server))["ports"]) == 2


async def test_a_server_is_refused_if_the_host_of_its_floating_ip_takes_none(cloud, shop):
    port = await port_with_floating_ip(cloud, shop, "h2")
    await shop.ask("POST", "capacity/disable", {"node_ids": ["h2"]})
    await cloud.refused("POST", "compute/servers", order(networks=[{"port": port}]))
    assert await cloud.ask("GET", "compute/servers") == {"servers": []}


@pytest.mark.parametrize("node_id", HOSTS)
async def test_a_floating_ip_without_a_port_is_one_for_the_server_that_has_none(cloud, shop, node_id):
    servers = await servers_by_host(shop)
    [other_host] = set(HOSTS) - {node_id}
    await shop.ask("POST", "networks", {"name": "anywhere", "ranges": ["203.0.113.8/29"]})
    await shop.ask("POST", "addresses", {"name": "first", "owner": "acme", "network": "anywhere"})
    await shop.ask("POST", "addresses/first/assign", {"instance": servers[other_host]})
    assert (await allocate(cloud))["floating_ip_address"] == IP_OF[node_id]
    await cloud.act(servers[node_id], "addFloatingIp", {"address": IP_OF[node_id]})


async def test_an_order_for_the_address_of_another_customer_is_refused_like_one_for_none(shop):
    await shop.allow("zeta", floating=1)
    await shop.ask("POST", "addresses", {"name": "theirs", "owner": "zeta", "address": IP_OF["h1"]})
    for name in ("theirs", IP_OF["h1"], "nobodys"):
        request = {"name": "web", "image": "demo", "plan": "small", "for_addresses": [name]}
        assert "has no address" in await shop.refused("POST", "instances", request, who="acme")


async def stopped_server(shop, node_id):
    server = await shop.order("web", node_id=node_id)
    await shop.ask("POST", f"instances/{server}/stop")
    await shop.obeys(node_id)
    return server


def attachment(server, port):
    return "POST", f"compute/servers/{server}/os-interface", {"interfaceAttachment": {"port_id": port}}


async def test_a_port_is_attached_only_to_a_server_that_its_floating_ip_reaches(cloud, shop):
    port = await port_with_floating_ip(cloud, shop, "h2")
    server = await stopped_server(shop, "h1")
    paths = (f"network/ports/{port}", "network/floatingips", f"compute/servers/{server}/os-interface")
    before = [await cloud.ask("GET", path) for path in paths]
    refusal = await cloud.refused(*attachment(server, port))
    assert refusal.startswith(f"409 the server cannot get the port's floating IP {IP_OF['h2']}")
    assert [await cloud.ask("GET", path) for path in paths] == before

    await shop.ask("PATCH", "addresses/ip/labels", {"remove": ["openstack/port"]})
    await cloud.ask(*attachment(server, port))


async def test_an_attached_port_brings_its_floating_ip(cloud, shop):
    port = await port_with_floating_ip(cloud, shop, "h1")
    server = await stopped_server(shop, "h1")
    await cloud.ask(*attachment(server, port))
    assert (await shop.ask("GET", "addresses/ip"))["instance_id"] == server


async def test_a_port_keeps_its_floating_ip_if_the_server_has_one_already(cloud, shop):
    port = await port_with_floating_ip(cloud, shop, "h1")
    server = await stopped_server(shop, "h1")
    await shop.ask("POST", "networks", {"name": "anywhere", "ranges": ["203.0.113.8/29"]})
    await shop.ask("POST", "addresses", {"name": "first", "owner": "acme", "network": "anywhere", "nat": True})
    await shop.ask("POST", "addresses/first/assign", {"instance": server})
    assert "only one" in await cloud.refused(*attachment(server, port))
    assert (await shop.ask("GET", "addresses/first"))["instance_id"] == server
    assert port in {one["port_id"] for one in (await cloud.ask("GET", "network/floatingips"))["floatingips"]}
