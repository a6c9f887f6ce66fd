"""What is already true, or only a label, is taken. And no server looks more closed than it is."""

import pytest

from bettercompute.openstack import external_network
from bettercompute.protocol import capabilities
from bettercompute.store import instances, nodes
from tests.openstack.neutron import add, hosts_with_private_networks  # noqa: F401 - a fixture


@pytest.fixture
async def lan(cloud):
    key = (await add(cloud, "network", name="lan", port_security_enabled=True))["id"]
    await add(cloud, "subnet", network_id=key, cidr="10.0.1.0/24")
    return key


async def ports_of(cloud, server):
    return (await cloud.ask("GET", "network/ports", device_id=server))["ports"]


async def test_each_resource_may_name_its_own_project_and_takes_back_what_it_shows(cloud, lan):
    plain = (await cloud.ask("GET", f"network/networks/{lan}"))["network"]
    for kind, fields in {
        "network": {"name": "other", "mtu": plain["mtu"]},
        "subnet": {"network_id": lan, "cidr": "10.0.2.0/24"},
        "port": {"network_id": lan},
        "router": {"external_gateway_info": {"network_id": external_network.ID}},
        "security_group": {"name": "web"},
    }.items():
        plural = f"network/{kind.replace('_', '-')}s"
        assert (await cloud.refused("POST", plural, {kind: fields | {"project_id": "f" * 32}})).startswith("403")
        made = await add(cloud, kind, **fields, tenant_id=plain["tenant_id"], project_id=plain["project_id"])
        path = f"{plural}/{made['id']}"
        assert await cloud.ask("PUT", path, {kind: made}) == {kind: made}
        assert "the field 'id'" in await cloud.refused("PUT", path, {kind: made | {"id": lan}})


async def test_another_mtu_is_refused_and_leaves_no_network(cloud, shop, lan):
    said = "400 this cloud does not support a chosen MTU: leave it out, or give 1350"
    for method, path in (("POST", "network/networks"), ("PUT", f"network/networks/{lan}")):
        assert await cloud.refused(method, path, {"network": {"name": "b", "mtu": 1500}}) == said
    assert [one["title"] for one in (await shop.ask("GET", "private-networks"))["items"]] == ["lan"]


async def test_a_routers_gateway_has_one_entry_and_claims_no_address(cloud):
    gateway = {"network_id": external_network.ID}
    [entry] = (await add(cloud, "router", external_gateway_info=gateway))["external_gateway_info"]["external_fixed_ips"]
    assert entry["ip_address"] == "0.0.0.0"
    await cloud.ask("GET", f"network/subnets/{entry['subnet_id']}")
    chosen = {"external_gateway_info": gateway | {"external_fixed_ips": [{"ip_address": "203.0.113.9"}]}}
    assert "external_fixed_ips" in await cloud.refused("POST", "network/routers", {"router": chosen})


async def test_a_network_without_a_name_keeps_none_while_it_has_servers(cloud, shop):
    async def name():
        return (await cloud.ask("GET", path))["network"]["name"]

    key = (await add(cloud, "network"))["id"]
    path = f"network/networks/{key}"
    for wanted in ("named", ""):
        await cloud.ask("PUT", path, {"network": {"name": wanted}})
        assert await name() == wanted
    await add(cloud, "subnet", network_id=key, cidr="10.0.1.0/24")
    server = await cloud.create(networks=[{"uuid": key}])
    assert list((await cloud.server(server))["addresses"]) == [""]
    assert (await cloud.refused("PUT", path, {"network": {"name": "late"}})).startswith("409")
    [ours] = (await shop.ask("GET", "private-networks"))["items"]
    for change in ({"title": "in the portal"}, {"title": "", "remove": list(ours["labels"])}):  # as after a restore
        await shop.ask("PATCH", f"private-networks/{ours['name']}/labels", change)
        assert await name() == ""


@pytest.mark.parametrize("at_first", [True, False])
async def test_a_networks_port_security_changes_for_later_ports_only(cloud, at_first):
    key = (await add(cloud, "network", name="lan", port_security_enabled=at_first))["id"]
    await add(cloud, "subnet", network_id=key, cidr="10.0.1.0/24")
    early = await cloud.create("early", networks=[{"uuid": key}])
    changed = await cloud.ask("PUT", f"network/networks/{key}", {"network": {"port_security_enabled": not at_first}})
    late = await cloud.create("late", networks=[{"uuid": key}])
    later = [changed["network"], await add(cloud, "port", network_id=key), (await ports_of(cloud, late))[-1]]
    assert [one["port_security_enabled"] for one in later] == [not at_first] * 3
    specs = [(await instances.get(cloud.shop.database, one)).entry for one in (early, late)]
    assert [one.private_cards[0].filtered for one in specs] == [at_first, not at_first]


async def test_a_servers_own_port_keeps_a_name_and_tags_until_it_is_detached(cloud, shop, lan):
    server = await cloud.create()
    await cloud.act(server, "os-stop")
    await shop.obeys()
    attached = await cloud.ask(
        "POST", f"compute/servers/{server}/os-interface", {"interfaceAttachment": {"net_id": lan}}
    )
    key, before = attached["interfaceAttachment"]["port_id"], (await shop.ask("GET", f"instances/{server}"))["labels"]
    await cloud.ask("PUT", f"network/ports/{key}", {"port": {"name": "back", "description": "to the database"}})
    await cloud.ask("PUT", f"network/ports/{key}/tags/inner")
    shown = [(one["name"], one["description"], one["tags"]) for one in await ports_of(cloud, server)]
    assert shown == [("", "", []), ("back", "to the database", ["inner"])]
    assert ((seen := await cloud.server(server))["metadata"], "tags" in seen) == ({}, False)
    assert (await cloud.refused("DELETE", f"network/ports/{key}")).startswith("409")
    await cloud.ask("DELETE", f"compute/servers/{server}/os-interface/{key}")
    assert (await shop.ask("GET", f"instances/{server}"))["labels"] == before


async def test_a_servers_tags_and_access_addresses_are_kept_beside_its_metadata(cloud):
    await cloud.create("other")
    key = await cloud.create(tags=["web", "team=Zoë"], accessIPv4="192.0.2.1", metadata={"a": "b"})
    path, newer = f"compute/servers/{key}", {"openstack-api-version": "compute 2.26"}
    assert await cloud.ask("GET", f"{path}/tags", headers=newer) == {"tags": ["team=Zoë", "web"]}
    await cloud.ask("PUT", f"{path}/tags", {"tags": ["web", "prod"]}, headers=newer)
    await cloud.ask("PUT", f"{path}/metadata", {"metadata": {}})
    await cloud.ask("PUT", path, {"server": {"accessIPv6": "2001:db8::1"}})
    [found] = (await cloud.ask("GET", "compute/servers/detail", tags="prod,web"))["servers"]
    assert (found["tags"], found["accessIPv4"], found["accessIPv6"]) == (["prod", "web"], "192.0.2.1", "2001:db8::1")
    rebuilt = (await cloud.act(key, "rebuild", {"imageRef": found["image"]["id"], "accessIPv4": ""}))["server"]
    assert (rebuilt["accessIPv4"], rebuilt["accessIPv6"]) == ("", "2001:db8::1")
    assert (await cloud.server(key))["tags"] == ["prod", "web"]
    assert (await cloud.refused("PUT", path, {"server": {"accessIPv4": "nonsense"}})).startswith("400")


async def test_namesakes_get_the_same_host_name(cloud, shop):
    specs = [(await instances.get(shop.database, await cloud.create("Web 1", runs=False))).entry for _ in range(2)]
    assert (len({one.name for one in specs}), [one.hostname for one in specs]) == (2, ["web-1", "web-1"])


async def open_without_a_group(cloud, server):
    """Return the protocols and ports that clients see in the group with the server's id."""
    assert {"name": "rules of this server"} in (await cloud.server(server))["security_groups"]
    assert server in (await ports_of(cloud, server))[-1]["security_groups"]
    rules = (await cloud.ask("GET", f"network/security-groups/{server}"))["security_group"]["security_group_rules"]
    return {(one["protocol"], one["port_range_min"]) for one in rules if one["direction"] == "ingress"}


async def test_a_published_port_that_no_group_covers_is_shown(cloud, shop):
    async with shop.database.transaction() as transaction:
        for node_id in ("h1", "h2"):
            wanted = capabilities.labels([capabilities.INSTANCE_PORTS])
            await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, wanted=wanted)
    for node_id in ("h1", "h2"):
        await shop.ask(
            "POST", f"capacity/{node_id}/ports", {"address": f"192.0.2.{node_id[1]}", "range": "20000-20099"}
        )
    await shop.allow(ports=1)
    await add(cloud, "security_group", name="closed")
    server = await cloud.create(security_groups=[{"name": "closed"}])
    await shop.ask("PATCH", f"instances/{server}", {"publish": ["tcp/5432"]})
    assert await open_without_a_group(cloud, server) == {("tcp", 5432)}
    [port] = await ports_of(cloud, server)
    assert await cloud.ask(
        "PUT", f"network/ports/{port['id']}", {"port": {"security_groups": port["security_groups"]}}
    ) == {"port": port}


async def test_a_server_without_any_rule_is_shown_as_open_to_its_filtered_network(cloud, shop, lan):
    server = await cloud.create(networks=[{"uuid": lan}])
    await shop.ask("PATCH", f"instances/{server}", {"firewalls": [], "allow": []}, who="acme")
    assert await open_without_a_group(cloud, server) == {(None, None)}
