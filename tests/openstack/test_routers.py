"""Routers, private-only servers, and ports that a client creates."""

import asyncio
import dataclasses

import pytest

from bettercompute.daemon.instances.network.cards import Rule, card_of
from bettercompute.openstack import external_network
from bettercompute.openstack.networks import SHARED_ID
from bettercompute.services.network import reserved_addresses, routers
from bettercompute.store import instances
from tests.instances.migrating_hosts import Hosts
from tests.openstack.customer import order
from tests.openstack.neutron import add, hosts_with_private_networks  # noqa: F401 - a fixture

GATEWAY = {"external_gateway_info": {"network_id": external_network.ID}}


async def lan(cloud, cidr="10.0.1.0/24", **fields):
    key = (await add(cloud, "network", name="My Net"))["id"]
    return key, (await add(cloud, "subnet", network_id=key, cidr=cidr, **fields))["id"]


async def spec_of(cloud, server):
    return (await instances.get(cloud.shop.database, server)).entry


async def gets_out(cloud, server):
    return card_of(await spec_of(cloud, server)).egress != (Rule(allow=False),)


async def test_a_private_only_server_gets_out_only_while_its_network_has_a_router_with_a_gateway(cloud, shop):
    await shop.ask("POST", "networks", {"name": "internet", "ranges": ["198.51.100.0/28"]})
    await shop.ask("POST", "plans", {"name": "open", "network": "internet"})
    await shop.ask("PATCH", "customers/acme", {"plans": ["small", "open"]})
    pools = [{"start": "10.0.1.100", "end": "10.0.1.101"}]
    key, subnet = await lan(cloud, dns_nameservers=["10.0.1.53"], allocation_pools=pools)
    early = await cloud.create("early", networks=[{"uuid": key}], flavorRef="open")
    [nic] = (await spec_of(cloud, early)).networks
    assert (nic.nat, nic.nameservers, await gets_out(cloud, early)) == (True, ["10.0.1.53"], False)
    shown = await cloud.ask("GET", f"compute/servers/{early}/ips")
    assert shown["addresses"] == {"My Net": [{"addr": "10.0.1.100", "version": 4}]}

    router = (await add(cloud, "router"))["id"]
    path = f"network/routers/{router}"
    interface = await cloud.ask("PUT", f"{path}/add_router_interface", {"subnet_id": subnet})
    [port] = (await cloud.ask("GET", "network/ports", device_id=router))["ports"]
    assert (port["id"], port["fixed_ips"]) == (interface["port_id"], [{"ip_address": "10.0.1.1", "subnet_id": subnet}])
    assert not await gets_out(cloud, early)
    await cloud.ask("PUT", path, {"router": GATEWAY})
    await cloud.ask("PUT", path, {"router": {"name": "Way out"}})
    late = await cloud.create("late", networks=[{"uuid": key}])
    assert [await gets_out(cloud, one) for one in (early, late)] == [True, True]
    assert "no free address" in await cloud.refused("POST", "compute/servers", order(networks=[{"uuid": key}]))

    _, second = await lan(cloud, "10.0.2.0/24")
    assert "cannot route between" in await cloud.refused("PUT", f"{path}/add_router_interface", {"subnet_id": second})
    assert (await cloud.refused("PUT", f"{path}/remove_router_interface", {"subnet_id": second})).startswith("404")
    assert (await cloud.refused("DELETE", path)).startswith("409")
    await cloud.ask("DELETE", f"compute/servers/{late}")
    await cloud.ask("PUT", f"{path}/remove_router_interface", {"port_id": port["id"]})
    assert not await gets_out(cloud, early)
    await cloud.ask("DELETE", path)
    assert {(await cloud.refused("GET", one))[:3] for one in (path, f"network/ports/{port['id']}")} == {"404"}


async def test_a_router_takes_no_subnet_without_a_gateway(cloud):
    _, subnet = await lan(cloud, gateway_ip=None)
    path = f"network/routers/{(await add(cloud, 'router'))['id']}/add_router_interface"
    assert "400 a router's subnet must have a gateway" in await cloud.refused("PUT", path, {"subnet_id": subnet})


async def test_subnets_of_one_network_have_their_own_settings_and_ways_out_and_go_in_any_order(cloud, shop):
    key, front = await lan(cloud)
    await shop.ask("PATCH", "private-networks/my-net/labels", {"set": {"openstack/subnet-name": "of 0.4.0"}})
    back = await add(cloud, "subnet", network_id=key, cidr="10.0.2.0/25", name="back", dns_nameservers=["10.0.1.53"])
    assert (await cloud.ask("GET", f"network/subnets/{front}"))["subnet"]["name"] == "of 0.4.0"
    port = await add(cloud, "port", network_id=key, fixed_ips=[{"subnet_id": back["id"]}])
    path = f"network/routers/{(await add(cloud, 'router', **GATEWAY))['id']}"
    await cloud.ask("PUT", f"{path}/add_router_interface", {"subnet_id": front})
    server = await cloud.create(networks=[{"port": port["id"]}])
    spec = await spec_of(cloud, server)
    assert (spec.private_cards[0].address, spec.private_cards[0].other_ranges) == ("10.0.2.2/25", ["10.0.1.0/24"])
    assert (spec.networks[0].nameservers, await gets_out(cloud, server)) == (["10.0.1.53"], False)
    await cloud.ask("PUT", f"{path}/add_router_interface", {"subnet_id": back["id"]})
    assert {(await cloud.refused("DELETE", f"network/subnets/{one}"))[:3] for one in (front, back["id"])} == {"409"}
    await cloud.ask("PUT", f"{path}/remove_router_interface", {"subnet_id": front})
    await cloud.ask("DELETE", f"network/subnets/{front}")
    assert await cloud.ask("GET", "network/subnets", network_id=key) == {"subnets": [back]}
    assert await gets_out(cloud, server)


async def test_a_nat_flavor_in_a_network_of_an_earlier_release_needs_no_router(cloud, shop):
    old = await shop.ask("POST", "private-networks", {"name": "old", "owner": "acme", "range": "10.0.0.0/24"})
    server = await cloud.create(networks=[{"uuid": old["network_id"]}])
    assert (list((await cloud.server(server))["addresses"]), await gets_out(cloud, server)) == (["public", "old"], True)
    public, private = (await cloud.ask("GET", "network/ports"))["ports"]
    assert not private["port_security_enabled"]
    shown = await cloud.ask("GET", f"network/subnets/{public['fixed_ips'][0]['subnet_id']}")
    assert shown["subnet"]["network_id"] == SHARED_ID


async def test_a_port_keeps_its_address_and_gives_its_groups_to_each_server(cloud, shop):
    key, _ = await lan(cloud)
    web, db = [(await add(cloud, "security_group", name=name))["id"] for name in ("web", "db")]
    pairs = [{"ip_address": "10.0.1.200"}, {"ip_address": "10.0.1.201/32"}]
    port = await add(cloud, "port", network_id=key, name="Front", security_groups=[web], allowed_address_pairs=pairs)
    path, nic = f"network/ports/{port['id']}", {"port": port["id"]}
    for in_use in (f"network/security-groups/{web}", f"network/networks/{key}"):
        assert "10.0.1.2" in await cloud.refused("DELETE", in_use)
    for nics, said in (
        ([{"uuid": key, "fixed_ip": "10.0.1.2"}], "give that port"),
        ([nic, {"uuid": SHARED_ID}], "different security groups"),
        ([nic, {"uuid": key}], "two ports"),
    ):
        assert said in await cloud.refused("POST", "compute/servers", order(networks=nics))
    assert "no unused port" in await cloud.refused("POST", "compute/servers", order(networks=[nic]), who="zeta")
    closed = await add(cloud, "port", network_id=key, security_groups=[])
    assert closed["fixed_ips"][0]["ip_address"] == "10.0.1.3"
    other = await cloud.create("other", networks=[{"port": closed["id"]}])
    assert (await shop.ask("GET", f"instances/{other}"))["allow"] == ["icmp"]

    server = await cloud.create(networks=[nic])
    bound = port | {"device_id": server, "device_owner": "compute:main", "status": "ACTIVE"}
    assert await cloud.ask("GET", "network/ports", device_id=server) == {"ports": [bound]}
    assert (await cloud.refused("POST", "compute/servers", order(networks=[nic]))).startswith("409")
    assert (await cloud.refused("DELETE", path)).startswith("409")
    await cloud.ask("PUT", path, {"port": {"security_groups": [db], "allowed_address_pairs": pairs[:1]}})
    spec = await spec_of(cloud, server)
    assert ([one.name for one in spec.firewalls], spec.private_cards[0].allowed_addresses) == (
        ["db"],
        ["10.0.1.200/32"],
    )
    await cloud.ask("DELETE", f"compute/servers/{server}")
    await shop.obeys()
    assert (await cloud.ask("GET", path))["port"]["device_id"] == ""
    spec = await spec_of(cloud, await shop.order("native", join=["my-net=10.0.1.2"]))
    assert ([one.name for one in spec.firewalls], spec.private_cards[0].reservation_id) == (["db"], port["id"])


async def test_a_port_keeps_the_groups_that_were_changed_on_its_server(cloud, shop):
    key, _ = await lan(cloud)
    web, port = await add(cloud, "security_group", name="web"), await add(cloud, "port", network_id=key)
    server = await cloud.create(networks=[{"port": port["id"]}])
    await cloud.act(server, "addSecurityGroup", {"name": "web"})
    await cloud.act(server, "removeSecurityGroup", {"name": "default"})
    await cloud.ask("DELETE", f"compute/servers/{server}")
    await shop.obeys()
    assert await cloud.ask("GET", f"network/ports/{port['id']}") == {"port": port | {"security_groups": [web["id"]]}}


async def test_a_port_waits_for_its_subnet_and_brings_name_servers_that_leave_with_it(cloud, shop):
    key = (await add(cloud, "network", name="late"))["id"]
    subnet = add(
        cloud, "subnet", network_id=key, cidr="10.0.1.0/24", gateway_ip="10.0.1.254", dns_nameservers=["10.0.1.9"]
    )
    port, _ = await asyncio.gather(add(cloud, "port", network_id=key), subnet)
    assert port["fixed_ips"][0]["ip_address"] == "10.0.1.1"
    server = await cloud.create()
    await cloud.act(server, "os-stop")
    await shop.obeys()
    path = f"compute/servers/{server}/os-interface"
    await cloud.ask("POST", path, {"interfaceAttachment": {"port_id": port["id"]}})
    assert (await spec_of(cloud, server)).networks[0].nameservers == ["10.0.1.9"]
    await cloud.ask("DELETE", f"{path}/{port['id']}")
    assert (await spec_of(cloud, server)).networks[0].nameservers == []
    assert await cloud.ask("GET", f"network/ports/{port['id']}") == {"port": port}


async def test_routers_and_ports_are_bounded_and_a_removed_customer_leaves_no_router(cloud, shop, monkeypatch):
    monkeypatch.setattr(routers, "MAX_ROUTERS", 1)
    monkeypatch.setattr(reserved_addresses, "RESERVED_MAX", 1)
    key, _ = await lan(cloud)
    for kind, fields in (("router", {}), ("port", {"network_id": key})):
        answers = await asyncio.gather(*(cloud.send("POST", f"network/{kind}s", {kind: fields}) for _ in range(2)))
        assert sorted(one.status_code for one in answers) == [201, 409]
    await shop.ask("POST", "routers", {"owner": "zeta"})
    await shop.ask("DELETE", "customers/zeta")
    assert [one["owner"] for one in (await shop.ask("GET", "routers"))["items"]] == ["acme"]


@pytest.mark.long
async def test_a_router_and_a_port_that_a_restore_has_forgotten_keep_working_and_come_back(cloud, shop):
    await cloud.ask("GET", "network/security-groups")
    key, first = await lan(cloud)
    put_back = await shop.copy_database()
    subnet = (await add(cloud, "subnet", network_id=key, cidr="10.0.2.0/24"))["id"]
    router = (await add(cloud, "router", **GATEWAY))["id"]
    port = await add(cloud, "port", network_id=key, fixed_ips=[{"subnet_id": subnet}])
    interface = await cloud.ask("PUT", f"network/routers/{router}/add_router_interface", {"subnet_id": subnet})
    server = await cloud.create(networks=[{"port": port["id"]}])
    node_id, hosts = (await shop.ask("GET", f"instances/{server}"))["node_id"], Hosts(shop)
    held = await hosts.entries(node_id)
    await put_back()
    await hosts.sign(node_id, entries=held)
    await shop.database.query("DELETE FROM restore_doubts")  # as if an admin had confirmed them

    paths = ["network/routers", f"network/routers/{router}", f"network/ports/{interface['port_id']}"]
    assert {(await cloud.refused("GET", one))[:3] for one in paths} == {"503"}
    assert (await cloud.ask("GET", f"network/ports/{port['id']}"))["port"]["device_id"] == server
    assert await gets_out(cloud, server)
    await shop.ask("POST", f"private-networks/{key}/recover")
    assert (await cloud.ask("GET", f"network/networks/{key}"))["network"]["subnets"] == [first, subnet]
    assert (await cloud.ask("GET", paths[-1]))["port"]["device_id"] == router
    renamed = await cloud.ask("PUT", f"network/ports/{port['id']}", {"port": {"name": "again"}})
    assert (renamed["port"]["name"], renamed["port"]["fixed_ips"]) == ("again", port["fixed_ips"])


async def test_the_provider_can_keep_public_plans_off_its_hosts_addresses(cloud, shop):
    shop.app.state.context = dataclasses.replace(shop.app.state.context, nat_with_public_plans=False)
    await shop.ask("POST", "networks", {"name": "internet", "ranges": ["198.51.100.0/28"]})
    await shop.ask("POST", "plans", {"name": "open", "network": "internet"})
    await shop.ask("PATCH", "customers/acme", {"plans": ["small", "open"]})
    nics = [{"uuid": (await lan(cloud))[0]}]
    refusal = await cloud.refused("POST", "compute/servers", order(networks=nics, flavorRef="open"))
    assert refusal.startswith("409 this plan has no private-only instances")
    assert (await spec_of(cloud, await cloud.create(runs=False, networks=nics))).private_only
