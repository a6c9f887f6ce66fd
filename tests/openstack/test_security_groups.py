"""Security groups and their rules through OpenStack's API. The test plays the hosts."""

import asyncio

from bettercompute.openstack.cloud import derived_id
from bettercompute.store import instances
from bettercompute.vms.network.rules import format_rule
from tests.instances.shop_restores import back_up
from tests.openstack.customer import order

GROUPS, RULES = "network/security-groups", "network/security-group-rules"
SSH = {"protocol": "tcp", "port_range_min": 22, "port_range_max": 22}
UNSENT = dict.fromkeys(("protocol", "port_range_min", "port_range_max", "remote_ip_prefix")) | {"ethertype": "IPv4"}


async def add_group(cloud, name):
    return (await cloud.ask("POST", GROUPS, {"security_group": {"name": name}}))["security_group"]["id"]


def rule(group, **fields):
    return {"security_group_rule": {"security_group_id": group, "direction": "ingress", **fields}}


async def add_rule(cloud, group, **fields):
    return (await cloud.ask("POST", RULES, rule(group, **fields)))["security_group_rule"]


async def inbound(cloud, group):
    return (await cloud.ask("GET", RULES, security_group_id=group, direction="ingress"))["security_group_rules"]


async def allowed(shop, server):
    return sorted((await shop.ask("GET", f"instances/{server}"))["allow"])


async def group_names(cloud, server):
    return sorted(one["name"] for one in (await cloud.server(server)).get("security_groups", ()))


async def test_rules_that_are_added_at_once_read_back_as_they_were_sent(cloud, shop):
    group = await add_group(cloud, "allow_ssh")
    server = await cloud.create(runs=False, security_groups=[{"name": "allow_ssh"}])
    sent = {
        "tcp/22@0.0.0.0/0": SSH | {"description": "for <us>"},
        "tcp/22@::/0": SSH | {"ethertype": "IPv6", "remote_ip_prefix": "::/0"},
        "udp/1-65535@192.0.2.0/24": {"protocol": "17", "port_range_min": 1, "port_range_max": 65535}
        | {"remote_ip_prefix": "192.0.2.7/24"},
        "ip/112@0.0.0.0/0": {"protocol": "vrrp"},
        "ip/4@0.0.0.0/0": {"protocol": "4"},
        "icmp/3@0.0.0.0/0": {"protocol": "icmp", "port_range_min": 3},
        "icmp/8:0@0.0.0.0/0": {"protocol": "icmp", "port_range_min": 8, "port_range_max": 0},
        "icmp@::/0": {"protocol": "ipv6-icmp", "ethertype": "IPv6"},
        "all@192.0.2.1/32": {"remote_ip_prefix": "192.0.2.1"},
    }
    made = await asyncio.gather(*(add_rule(cloud, group, **fields) for fields in sent.values()))
    assert await allowed(shop, server) == sorted(sent)
    listed = {one["id"]: one for one in await inbound(cloud, group)}
    for one, fields in zip(made, sent.values(), strict=True):
        assert one == one | UNSENT | fields == listed[one["id"]]
    assert await cloud.ask("GET", f"{RULES}/{made[2]['id']}") == {"security_group_rule": made[2]}
    embedded = (await cloud.ask("GET", f"{GROUPS}/{group}"))["security_group"]["security_group_rules"]
    assert made[2] | {"port_range_min": None, "port_range_max": None} in embedded
    [shown] = (await cloud.ask("GET", f"compute/servers/{server}/os-security-groups"))["security_groups"]
    assert (shown["name"], {one["id"] for one in shown["rules"]}) == ("allow_ssh", listed.keys())

    await asyncio.gather(*(cloud.ask("DELETE", f"{RULES}/{key}") for key in listed))
    assert await allowed(shop, server) == ["icmp"]
    assert (await cloud.refused("GET", f"{RULES}/{made[0]['id']}")).startswith("404")

    twins = [rule(group, protocol=spelled) for spelled in ("icmp", "1")]
    answers = await asyncio.gather(*(cloud.send("POST", RULES, one) for one in twins))
    assert sorted(one.status_code for one in answers) == [201, 409]


async def test_a_rule_without_a_source_is_one_for_each_ip_version(cloud, shop):
    rules = [{"rule": "tcp/22", "annotation": '{"protocol": "udp"}'}, {"rule": "tcp/80", "annotation": "?"}]
    group = (await shop.ask("POST", "firewalls", {"name": "web", "rules": rules}, who="acme"))["firewall_id"]
    ssh4, ssh6, *http = await inbound(cloud, group)
    assert [ssh4, ssh6] == [ssh4 | UNSENT | SSH, ssh6 | UNSENT | SSH | {"ethertype": "IPv6"}]
    assert (await cloud.refused("POST", RULES, rule(group, **SSH, remote_ip_prefix="0.0.0.0/0"))).startswith("409")
    await asyncio.gather(*(cloud.ask("DELETE", f"{RULES}/{one['id']}") for one in (ssh4, *http)))
    assert await inbound(cloud, group) == [ssh6]
    assert [one["rule"] for one in (await shop.ask("GET", "firewalls/web"))["rules"]] == ["tcp/22@::/0"]


async def test_what_hosts_would_not_enforce_is_refused(cloud):
    group = await add_group(cloud, "Default")
    default, _ = (await cloud.ask("GET", GROUPS))["security_groups"]
    peers = [(one["direction"], one["remote_group_id"]) for one in default["security_group_rules"]]
    assert (default["name"], peers) == ("default", [("egress", None)] * 2 + [("ingress", default["id"])] * 2)
    for method, path, body, refusal in (
        ("POST", RULES, rule(group, direction="egress", remote_ip_prefix="0.0.0.0/0"), "409"),
        ("POST", RULES, rule(group, remote_group_id=group, remote_ip_prefix="0.0.0.0/0"), "400 a rule has either"),
        ("POST", RULES, rule(group, remote_group_id="web"), "404"),
        ("POST", RULES, rule(group, protocol="256"), "400 this cloud does not support the protocol"),
        ("POST", RULES, rule(group, **SSH | {"protocol": "sctp"}), "400 ports need"),
        ("POST", RULES, rule(group, protocol="tcp", port_range_min=22), "400 ports need"),
        ("POST", RULES, rule(group, remote_ip_prefix="::/0"), "400"),
        ("POST", RULES, rule(group, project_id="other"), "403"),
        ("POST", GROUPS, {"security_group": {"name": "a", "stateful": False}}, "400 this cloud does not support stat"),
        ("POST", GROUPS, {"security_group": {"name": "default"}}, "409"),
        ("PUT", f"{GROUPS}/{group}", {"security_group": {"name": "default"}}, "409"),
        ("PUT", f"{GROUPS}/{default['id']}", {"security_group": {"name": "other"}}, "409"),
        ("DELETE", f"{GROUPS}/{default['id']}", None, "409"),
    ):
        assert (await cloud.refused(method, path, body)).startswith(refusal), body
    assert (await cloud.refused("POST", RULES, rule(group), who="zeta")).startswith("404")

    good, bad = (rule(group, protocol=protocol)["security_group_rule"] for protocol in (6, "http"))
    assert (await cloud.refused("POST", RULES, {"security_group_rules": [good, bad]})).startswith("400")
    made = await cloud.ask("POST", RULES, {"security_group_rules": [good, good | {"ethertype": "IPv6"}]})
    assert made["security_group_rules"] == await inbound(cloud, group)


async def test_a_server_gains_and_loses_groups(cloud, shop):
    web, first, _ = [await add_group(cloud, name) for name in ("My Web", "twin", "twin")]
    await add_rule(cloud, web, **SSH)
    server = await cloud.create(runs=False)
    action = f"compute/servers/{server}/action"
    await asyncio.gather(
        cloud.act(server, "addSecurityGroup", {"name": "My Web"}),
        cloud.act(server, "addSecurityGroup", {"name": first}),
        cloud.act(server, "removeSecurityGroup", {"name": "default"}),
    )
    assert await group_names(cloud, server) == ["My Web", "twin"]
    assert (await cloud.refused("POST", action, {"addSecurityGroup": {"name": "twin"}})).startswith("409 several")
    assert (await cloud.refused("DELETE", f"{GROUPS}/{web}")).startswith("409")

    await cloud.ask("PUT", f"{GROUPS}/{web}", {"security_group": {"name": "www"}})
    assert (await cloud.refused("POST", action, {"removeSecurityGroup": {"name": "My Web"}})).startswith("404")
    await asyncio.gather(*(cloud.act(server, "removeSecurityGroup", {"name": name}) for name in ("www", "twin")))
    assert (await group_names(cloud, server), await allowed(shop, server)) == ([], ["icmp"])
    await cloud.act(server, "addSecurityGroup", {"name": first})

    await shop.ask("PATCH", f"instances/{server}", {"firewalls": [], "allow": ["tcp/443"]}, who="acme")
    refusal = await cloud.refused("POST", action, {"addSecurityGroup": {"name": "www"}})
    assert refusal.startswith("409 instance web has rules of its own (tcp/443)")
    await cloud.ask("DELETE", f"{GROUPS}/{web}")
    assert (await cloud.refused("GET", f"{GROUPS}/{web}")).startswith("404")


async def test_a_server_without_groups_shows_what_is_open_and_no_group_closes_it(cloud, shop):
    await shop.ask("POST", "networks", {"name": "internet", "ranges": ["198.51.100.0/24"]})
    await shop.order("web", plan=None, network="internet", over_quota=True)
    server = (await shop.ask("GET", "instances/web"))["instance_id"]

    async def with_rules(*allow):
        await shop.ask("PATCH", f"instances/{server}", {"firewalls": [], "allow": allow}, who="acme")
        [port] = (await cloud.ask("GET", "network/ports", device_id=server))["ports"]
        return await group_names(cloud, server), port["port_security_enabled"], port["security_groups"]

    assert await with_rules() == (["rules of this server"], False, [])
    refusal = await cloud.refused("POST", f"compute/servers/{server}/action", {"addSecurityGroup": {"name": "default"}})
    assert (refusal[:36], await allowed(shop, server)) == ("409 all ports of server web are open", [])

    assert await with_rules("tcp/22@192.0.2.0/24") == (["rules of this server"], True, [server])
    *_, shown = (await cloud.ask("GET", f"{GROUPS}/{server}"))["security_group"]["security_group_rules"]
    assert shown == shown | SSH | {"direction": "ingress", "remote_ip_prefix": "192.0.2.0/24"}
    of_nova = f"compute/servers/{server}/os-security-groups"
    [own] = (await cloud.ask("GET", of_nova))["security_groups"]
    assert (own["id"], [one["from_port"] for one in own["rules"]]) == (server, [22])
    assert await cloud.ask("GET", of_nova, headers={"user-agent": "openstacksdk/4"}) == {"security_groups": []}
    assert await with_rules("icmp") == ([], True, [])


async def test_a_ninth_group_is_refused_in_openstacks_words(cloud):
    names = [await add_group(cloud, f"group {number}") for number in range(9)]
    said = "400 these are 9 security groups, and a server or a port can have 8: merge some of them"
    groups = [{"name": name} for name in names]
    assert await cloud.refused("POST", "compute/servers", order(security_groups=groups)) == said
    server = await cloud.create(security_groups=groups[:8])
    assert await cloud.refused("POST", f"compute/servers/{server}/action", {"addSecurityGroup": groups[8]}) == said
    await cloud.act(server, "addSecurityGroup", groups[0])


async def test_a_server_sends_what_any_group_allows_except_what_the_provider_denies(cloud, shop):
    async def egress():
        entry = (await instances.get(shop.database, server)).entry
        return [f"{'+' if one.allow else '-'}{format_rule(one)}" for one in entry.network_policy.egress]

    group = await add_group(cloud, "strict")
    server = await cloud.create(runs=False, security_groups=[{"name": "strict"}])
    defaults = (await cloud.ask("GET", RULES, security_group_id=group))["security_group_rules"]
    tcp = await add_rule(cloud, group, direction="egress", protocol="tcp")
    assert await egress() == []
    await asyncio.gather(*(cloud.ask("DELETE", f"{RULES}/{one['id']}") for one in defaults))
    await shop.ask("PATCH", f"instances/{server}", {"deny_out": ["tcp/25"]})
    assert await egress() == ["-tcp/25", "+tcp@0.0.0.0/0"]
    await cloud.ask("DELETE", f"{RULES}/{tcp['id']}")
    assert await egress() == ["-tcp/25", "+all@0.0.0.0/32"]
    await cloud.act(server, "addSecurityGroup", {"name": "default"})
    assert await egress() == ["-tcp/25", "+all"]

    many = {"add_rules": [{"rule": f"out:tcp/{port}"} for port in range(1, 34)]}
    assert "33 outbound rules, and the limit is 32" in await shop.refused("PATCH", "firewalls/strict", many)


async def test_a_rule_names_a_group_and_ends_with_it(cloud, shop):
    web, database = [await add_group(cloud, name) for name in ("My Web", "db")]
    server = await cloud.create(runs=False, security_groups=[{"name": "db"}])
    made = await add_rule(cloud, database, **SSH, remote_group_id=web)
    back = await add_rule(cloud, web, ethertype="IPv6", remote_group_id=database)
    await cloud.ask("PUT", f"{GROUPS}/{web}", {"security_group": {"name": "www"}})
    assert (await inbound(cloud, database), await allowed(shop, server)) == ([made], ["tcp/22@firewall4:my-web"])
    [shown] = (await cloud.ask("GET", f"compute/os-security-groups/{database}"))["security_group"]["rules"]
    assert (shown["group"]["name"], shown["ip_range"]) == ("www", {})

    assert (await cloud.refused("DELETE", f"{GROUPS}/{database}")).startswith("409")
    assert await inbound(cloud, web) == [back]
    await cloud.ask("DELETE", f"{GROUPS}/{web}")
    assert await inbound(cloud, database) == []


async def test_rules_that_0_4_0_made_keep_their_ids_and_their_icmp_types(cloud, shop):
    ping = {"rule": "icmp@0.0.0.0/0", "annotation": '{"ethertype":"IPv4","protocol":"icmp","port_range_min":8}'}
    group = (await shop.ask("POST", "firewalls", {"name": "old", "rules": [ping]}, who="acme"))["firewall_id"]
    found = (await cloud.ask("GET", RULES, security_group_id=group))["security_group_rules"]
    assert {one["id"]: one["port_range_min"] for one in found} == {
        derived_id("rule", group, "egress", "all@0.0.0.0/0"): None,
        derived_id("rule", group, "egress", "all@::/0"): None,
        derived_id("rule", group, "ingress", "icmp@0.0.0.0/0"): 8,
    }


async def test_tags_are_kept_and_filter_the_list(cloud):
    group = await add_group(cloud, "web")
    for tags in (["old", "team=Zoë"], ["team=Zoë"]):
        await cloud.ask("PUT", f"{GROUPS}/{group}/tags", {"tags": tags})
    await asyncio.gather(*(cloud.ask("PUT", f"{GROUPS}/{group}/tags/{tag}") for tag in "ab"))
    [found] = (await cloud.ask("GET", GROUPS, tags="a,b"))["security_groups"]
    assert (found["id"], found["tags"]) == (group, ["a", "b", "team=Zoë"])


async def test_novas_rules_read_back_as_they_were_sent(cloud):
    groups, rules = "compute/os-security-groups", "compute/os-security-group-rules"
    group = (await cloud.ask("POST", groups, {"security_group": {"name": "web"}}))["security_group"]["id"]
    for protocol, first, last, cidr in (
        ("icmp", -1, -1, "0.0.0.0/0"),
        ("icmp", 0, -1, "::/0"),
        ("tcp", 1, 65535, "::/0"),
    ):
        sent = {"parent_group_id": group, "ip_protocol": protocol, "from_port": first, "to_port": last}
        body = {"security_group_rule": sent | {"cidr": cidr}}
        [made] = (await cloud.ask("POST", rules, body)).values()
        assert made == sent | {"id": made["id"], "ip_range": {"cidr": cidr}, "group": {}}
        assert (await cloud.ask("GET", f"{groups}/{group}"))["security_group"]["rules"][-1] == made
    assert (await cloud.refused("POST", rules, body)).startswith("400 the security group has the rule")


async def test_a_forgotten_or_outdated_group_is_unavailable_until_it_is_recovered(cloud, shop):
    old = await add_group(cloud, "old")
    backup = await back_up(shop)
    new = await add_group(cloud, "allow_ssh")
    rules = [await add_rule(cloud, old, **SSH), await add_rule(cloud, new, **SSH, direction="egress")]
    server = await cloud.create(security_groups=[{"name": "old"}, {"name": "allow_ssh"}])
    await backup.restore()
    await shop.database.query("DELETE FROM restore_doubts")

    assert await group_names(cloud, server) == ["allow_ssh", "old"]
    for group, lost in zip((old, new), rules, strict=True):
        for path in (GROUPS, RULES, f"{GROUPS}/{group}", f"{RULES}/{lost['id']}"):
            assert (await cloud.refused("GET", path)).startswith("503"), path
        ordered = order(security_groups=[{"name": "allow_ssh"}])
        assert (await cloud.refused("POST", "compute/servers", ordered)).startswith("503")
        await shop.ask("POST", f"firewalls/{group}/recover")
        [back] = (await cloud.ask("GET", f"{RULES}/{lost['id']}")).values()
        assert back == lost | {"remote_ip_prefix": "0.0.0.0/0"}
    names = [one["name"] for one in (await cloud.ask("GET", GROUPS))["security_groups"]]
    assert names == ["default", "old", "allow_ssh"]
