"""Neutron's networks, subnets and ports, and Nova's interfaces."""

from bettercompute.openstack.networks import SHARED_ID
from tests.instances.migrating_hosts import Hosts
from tests.openstack.customer import order
from tests.openstack.neutron import add, hosts_with_private_networks  # noqa: F401 - a fixture


async def test_a_network_and_its_subnet_read_back_as_sent_or_are_refused(cloud, monkeypatch):
    monkeypatch.setattr("bettercompute.openstack.networks._SUBNET_WAITS_S", (0,))
    network = await add(cloud, "network", name="My Net", description="for <us>", admin_state_up=True, shared=False)
    key, path = network["id"], f"network/networks/{network['id']}"
    assert (network["name"], network["description"], network["subnets"]) == ("My Net", "for <us>", [])
    assert (await add(cloud, "network", name="My Net"))["id"] != key
    for fields in ({"name": "public"}, {"name": "a", "shared": True}, {"name": "a", "mtu": 9000}):
        assert (await cloud.refused("POST", "network/networks", {"network": fields})).startswith("400")
    assert "has no subnet" in await cloud.refused("POST", "compute/servers", order(networks=[{"uuid": key}]))

    asked = {"network_id": key, "cidr": "10.0.1.0/24", "ip_version": 4}
    for fields, said in (
        ({"cidr": "fd00::/64", "ip_version": 6}, "IPv6"),
        ({"cidr": "8.8.8.0/24"}, "no range for a private network"),
        ({"gateway_ip": "10.0.2.1"}, "outside the subnet"),
        ({"allocation_pools": [{"start": "10.0.1.1", "end": "10.0.1.20"}]}, "contains the gateway"),
        ({"allocation_pools": [{"start": "10.0.1.9", "end": "10.0.1.255"}]}, "does not fit"),
        ({"allocation_pools": [{"start": "10.0.1.9", "end": "10.0.1.20"}] * 2}, "overlap"),
        ({"dns_nameservers": ["ns.example"]}, "not an address"),
        ({"name": "x" * 256}, "the limit is 255"),
        ({"network_id": SHARED_ID}, "403 the network public is shared"),
    ):
        assert said in await cloud.refused("POST", "network/subnets", {"subnet": asked | fields})
    sent = asked | {"name": "inner", "description": "d", "enable_dhcp": False, "gateway_ip": None}
    subnet = await add(cloud, "subnet", **sent)
    inner = f"network/subnets/{subnet['id']}"
    assert sent.items() <= subnet.items()
    assert "overlaps" in await cloud.refused("POST", "network/subnets", {"subnet": asked})
    assert await cloud.ask("GET", "network/subnets", network_id=key, name="inner") == {"subnets": [subnet]}
    change = {"description": "", "enable_dhcp": True, "gateway_ip": "10.0.1.1"}
    await cloud.ask("PUT", inner, {"subnet": change})
    assert await cloud.ask("GET", inner) == {"subnet": subnet | change}
    await cloud.ask("PUT", path, {"network": {"name": "Ours"}})
    assert await cloud.ask("GET", path) == {"network": network | {"name": "Ours", "subnets": [subnet["id"]]}}

    assert await cloud.ask("GET", inner, fields=["name", "other"]) == {"subnet": {"name": "inner"}}
    for theirs in (path, inner):
        assert (await cloud.refused("DELETE", theirs, who="zeta")).startswith("404")
    await cloud.ask("DELETE", inner)
    assert (await cloud.shop.ask("GET", "private-networks/my-net"))["labels"] == {"openstack/description": "for <us>"}
    assert (await add(cloud, "subnet", **asked))["gateway_ip"] == "10.0.1.1"
    await cloud.ask("DELETE", path)
    for gone in (path, inner, "network/networks/Ours"):
        assert (await cloud.refused("GET", gone)).startswith("404")


async def test_a_server_has_a_port_in_each_network_and_changes_them_only_while_stopped(cloud):
    key = (await add(cloud, "network", name="My Net"))["id"]
    subnet = (await add(cloud, "subnet", network_id=key, cidr="10.0.1.0/24"))["id"]
    server = await cloud.create(networks=[{"uuid": SHARED_ID}, {"uuid": key}])
    public, private = (await cloud.ask("GET", "network/ports", device_id=server))["ports"]
    assert private["fixed_ips"] == [{"ip_address": "10.0.1.2", "subnet_id": subnet}]
    assert [(len(one["security_groups"]), one["status"]) for one in (public, private)] == [(1, "ACTIVE"), (1, "ACTIVE")]
    assert await cloud.ask("GET", f"network/ports/{private['id']}") == {"port": private}
    assert await cloud.ask("GET", "network/ports", device_id=server, who="zeta") == {"ports": []}
    assert await cloud.ask("GET", "network/ports", fixed_ips="ip_address=10.0.1.2") == {"ports": [private]}
    for in_use in (f"network/subnets/{subnet}", f"network/networks/{key}"):
        assert (await cloud.refused("DELETE", in_use)).startswith("409")

    path = f"compute/servers/{server}/os-interface"
    assert (await cloud.refused("DELETE", f"{path}/{private['id']}")).startswith("409 a running server")
    assert "without the network public" in await cloud.refused("DELETE", f"{path}/{public['id']}")
    await cloud.act(server, "os-stop")
    await cloud.shop.obeys()
    await cloud.ask("DELETE", f"{path}/{private['id']}")
    assert [one["net_id"] for one in (await cloud.ask("GET", path))["interfaceAttachments"]] == [SHARED_ID]
    body = {"interfaceAttachment": {"net_id": key, "fixed_ips": [{"ip_address": "10.0.1.9"}]}}
    assert await cloud.ask("POST", path, body) == await cloud.ask("GET", f"{path}/{private['id']}")
    assert (await cloud.server(server))["addresses"]["My Net"][0]["addr"] == "10.0.1.9"
    assert "two ports" in await cloud.refused("POST", path, body)

    await cloud.ask("DELETE", f"compute/servers/{server}")
    await cloud.shop.obeys()
    await cloud.ask("DELETE", f"network/subnets/{subnet}")


async def test_a_network_that_a_restore_has_forgotten_is_unavailable_and_then_as_before(cloud, shop):
    kept = await add(cloud, "network", name="kept")
    put_back = await shop.copy_database()
    key = (await add(cloud, "network", name="My Net"))["id"]
    subnet = (await add(cloud, "subnet", network_id=key, cidr="10.0.1.0/24"))["id"]
    server = await cloud.create(networks=[{"uuid": SHARED_ID}, {"uuid": key}])
    paths = ["network/networks", "network/subnets", f"network/networks/{key}", f"network/subnets/{subnet}"]
    before, addresses = [await cloud.ask("GET", one) for one in paths], (await cloud.server(server))["addresses"]
    node_id = (await shop.ask("GET", f"instances/{server}"))["node_id"]
    hosts = Hosts(shop)
    held = await hosts.entries(node_id)
    await put_back()
    await hosts.sign(node_id, entries=held)
    await shop.database.query("DELETE FROM restore_doubts")  # as if an admin had confirmed them

    assert {(await cloud.refused("GET", one))[:3] for one in paths} == {"503"}
    assert await cloud.ask("GET", f"network/networks/{kept['id']}") == {"network": kept}
    await shop.ask("POST", f"private-networks/{key}/recover")
    assert [await cloud.ask("GET", one) for one in paths] == before
    assert (await shop.ask("GET", "private-networks/my-net"))["addresses_used"] == 1
    assert (await cloud.ask("GET", f"compute/servers/{server}/ips"))["addresses"].keys() == addresses.keys()
