"""Floating addresses, published ports and their history in the control plane. The test plays the hosts."""

import asyncio
import json
from datetime import UTC, datetime
from decimal import Decimal
from ipaddress import ip_network

import pytest

from bettercompute.daemon.instances.migration.handover import RELEASED
from bettercompute.protocol import messages
from bettercompute.vms.network.floating import address_in
from tests.instances.address_site import SHOP, served, site
from tests.instances.made_up_hosts import host_room
from tests.instances.reporting_plane import status
from tests.instances.shop import CLAIMS, api_context, at, context, folder, shop, store  # noqa: F401 - fixtures

__all__ = ["served", "site"]  # fixtures

# ruff: noqa: F811 - fixtures


async def test_the_new_host_gets_an_address_when_the_old_one_has_signed(shop, served):
    await shop.turn_to(at(2))
    await served.assign("standby")
    assert (await served.address(), await served.holders()) == (("waiting", "standby"), [])
    [entry] = await served.entries("h1")
    failed = messages.InstanceStatus(
        instance_id=entry.instance_id,
        allocation_id=entry.allocation_id,
        changed_at_ms=entry.changed_at_ms,
        state=messages.INSTANCE_STATE_FAILED,
    )
    await shop.signs("h1", failed, at_ms=shop.now_ms, knows_assignments=True)
    await served.settle()
    assert "web has not let go of it" in (await shop.ask("GET", "addresses/shop-ip"))["message"]
    await served.sign("h1")
    await served.sign("h2")
    assert "has not come yet" in await shop.refused("GET", "address-history", address=SHOP, at="2999-01-01T00:00:00Z")
    assert (await served.address(SHOP), await served.holders()) == (("assigned", "standby"), ["standby"])
    assert await served.events() == [("web", "h1"), ("standby", "h2")]
    assert await served.history() == [("standby", "h2", True), ("web", "h1", False)]
    noon = datetime.fromtimestamp(at(1, 12) / 1000, UTC).isoformat()
    assert await served.history(at=noon) == [("web", "h1", False)]


@pytest.mark.parametrize("end", ["signs", "lost"])
async def test_force_serves_one_owner_and_another_waits_for_the_dead_host(shop, served, end):
    await served.vanish("h1")
    await served.assign("standby")
    assert "`better-compute capacity lost h1`" in (await shop.ask("GET", "addresses/shop-ip"))["message"]
    await served.assign("standby", force=True)
    await served.sign("h2")
    assert (await served.address(), await served.holders()) == (("assigned", "standby"), ["standby"])
    await shop.ask("DELETE", "addresses/shop-ip")
    await served.sign("h2")
    assert await served.address() == ("removing", None)
    assert "is in use" in await shop.refused("POST", "addresses", {"name": "mine", "owner": "zeta", "address": SHOP})
    await (served.sign("h1") if end == "signs" else shop.ask("POST", "capacity/h1/lost", {"why": "burnt"}))
    await served.settle()
    assert (await served.add("mine", owner="zeta", address=SHOP))["state"] == "unassigned"


async def test_an_address_leaves_a_lost_instance_for_good(shop, served):
    await served.vanish("h1")
    await shop.ask("POST", "capacity/h1/lost", {"why": "burnt"})
    await served.assign("standby")
    assert await served.holders() == ["standby"]


@pytest.mark.parametrize(("reason", "state"), [("moved-away", "assigning"), ("start-failed", "waiting")])
async def test_an_address_leaves_a_failed_instance_only_if_its_guest_has_left_the_host(shop, served, reason, state):
    await served.assign("standby")
    [entry] = await served.entries("h1")
    failed = status(entry, messages.INSTANCE_STATE_FAILED, made=True, reason=reason)
    await shop.signs("h1", failed, at_ms=shop.now_ms, room=host_room(), knows_assignments=True)
    await served.settle()
    assert await served.address() == (state, "standby")


async def test_an_address_outlives_its_instance(shop, served):
    await shop.ask("DELETE", "instances/web")
    assert await served.address() == ("releasing", None)
    await served.assign("standby")
    assert await served.address() == ("waiting", "standby")
    await served.sign("h1")
    assert await served.holders() == ["standby"]


@pytest.mark.parametrize("meanwhile", ["deleted", "revoked"])
async def test_a_waiting_request_is_given_up_with_its_reason(shop, served, meanwhile):
    await shop.add_token("script")
    await served.assign("standby", who="script")
    await (
        shop.ask("DELETE", "instances/standby") if meanwhile == "deleted" else shop.ask("DELETE", "api-tokens/script")
    )
    await served.sign("h1")
    found = await shop.ask("GET", "addresses/shop-ip")
    assert (found["state"], meanwhile in found["message"], await served.holders()) == ("unassigned", True, [])


async def test_requests_at_the_same_time_leave_one_holder(shop, served):
    await served.order("third", "h2")
    names = ("web", "standby", "third") * 3
    await asyncio.gather(*(served.assign(name, force=True) for name in names))
    assert [(await served.address())[1]] == await served.holders()


async def test_an_address_moves_with_its_instance_and_leaves_it_afterwards(shop, served):
    await shop.ask("POST", "instances/web/move", {"live": True})
    assert await served.holders() == ["web", "web-new"]
    await served.assign("standby")
    assert await served.holders() == ["web", "web-new"]
    await served.sign("h1", RELEASED)
    assert (await served.events())[-1] == ("web", "h2")
    for node_id in ("h2", "h1", "h2", "h2"):
        await served.sign(node_id)
    assert await served.address() == ("assigned", "standby")
    assert await served.history() == [("standby", "h2", True), ("web", "h2", False), ("web", "h1", False)]


async def test_a_repair_takes_address_and_ports_along(shop, served):
    for node_id in ("h1", "h2"):
        await served.give_ports(node_id)
    await served.publish("web", "tcp/22")
    await served.vanish("h1")
    repaired = await shop.ask("POST", "instances/web/repair", {})
    assert [one["address"] for one in repaired["instance"]["ports"]] == ["192.0.2.2"]
    assert "its public ports" in " ".join(repaired["loses"])
    assert (await served.holders(), (await served.events())[-1]) == (["web"], ("web", "h2"))
    await shop.ask("DELETE", "addresses/shop-ip")
    await served.sign("h2")
    assert await served.address() == ("removing", None), "the old host may still answer for it"


async def test_addresses_and_ports_return_from_signed_entries_after_a_restore(shop, served):
    await served.give_ports("h2")
    put_back = await shop.copy_database()
    await served.assign("standby", force=True)
    await served.add("second")
    await served.assign("standby", "second")
    ports = await served.publish("standby", "tcp/22")
    held = {node_id: await served.entries(node_id) for node_id in ("h1", "h2")}
    await put_back()
    for node_id, entries in held.items():
        await served.sign(node_id, entries=entries)
    assert [await served.address(name) for name in ("shop-ip", "second")] == [("assigned", "standby")] * 2
    assert (await served.holders(), await served.publish("standby")) == (["standby"], ports)
    assert await served.events() == [("web", "h1")], "a host's word changes no route"
    assert ("address", "second") in [
        (one["kind"], one["name"]) for one in (await shop.ask("GET", "ledger/adopted"))["items"]
    ]
    await shop.excuse_silent_hosts()
    await served.order("late", "h2", publish=["tcp/22"])
    assert (await served.publish("late"))[0][3] == ports[0][3] + 1


async def test_a_restored_removal_ends_if_the_address_was_added_and_assigned_again(shop, served):
    await shop.ask("DELETE", "addresses/shop-ip")
    put_back = await shop.copy_database()
    await served.sign("h1")
    await served.add(address=SHOP)
    await served.assign("web")
    held = await served.entries("h1")
    await put_back()
    assert await served.address() == ("removing", None)
    await served.sign("h1", entries=held)
    assert (await served.address(), await served.holders()) == (("assigned", "web"), ["web"])
    assert [one["name"] for one in (await shop.ask("GET", "ledger/adopted"))["items"]] == ["shop-ip"]


async def test_a_hosts_older_entry_ends_no_request(shop, served):
    held = await served.entries("h1")
    await served.assign("standby")
    await served.sign("h1", entries=held)
    assert await served.address() == ("waiting", "standby")


async def test_two_instances_with_one_address_are_named_until_it_is_assigned_again(shop, served):
    put_back = await shop.copy_database()
    await served.assign("standby", force=True)
    held = await served.entries("h2")
    await put_back()
    await served.sign("h2", entries=held)
    assert f"has {SHOP}, as web has" in str((await shop.ask("GET", "nodes/h2"))["conditions"])
    assert "was restored" in await shop.refused("POST", "addresses/shop-ip/assign", {"instance": "standby"})
    await served.assign("standby", force=True)
    assert (await served.holders(), SHOP in str((await shop.ask("GET", "nodes/h2"))["conditions"])) == (
        ["standby"],
        False,
    )


async def test_root_on_a_host_takes_no_address_from_another_owner(shop, served):
    await served.order("theirs", "h2", owner="zeta")
    entries = await served.entries("h2")
    forged = next(one for one in entries if one.name == "theirs")
    forged.changed_at_ms += 1
    forged.floating_addresses.add(name="shop-ip", network="public", prefix=f"{SHOP}/32")
    await served.sign("h2", entries=entries)
    assert (await served.address(), await served.events()) == (("assigned", "web"), [("web", "h1")])
    assert f"has {SHOP}, as another has" in str((await shop.ask("GET", "nodes/h2"))["conditions"])


async def test_no_guest_gets_its_gateway_as_a_floating_address(shop, site):
    await site.order("first", "h1", plan=None, network="public")
    assert (await site.add())["address"] == "203.0.113.10"
    await site.order("second", "h1", plan=None, network="public")
    assert (await shop.ask("GET", "instances/second"))["addresses"][0] == "203.0.113.12"
    rest = [(await site.add(f"a{number}"))["address"] for number in range(5)]
    assert sorted(one.rpartition(".")[2] for one in rest) == ["11", "13", "14", "15", "9"]
    assert "as its gateway" in await shop.refused("POST", "addresses/203.0.113.9/assign", {"instance": "first"})
    assert "no free IPv4" in await shop.refused("POST", "addresses", {"name": "more"})
    assert await site.history("2001:db8:100:1::beef") == [("first", "h1", True)]


async def test_what_cannot_work_is_refused_with_its_fix(shop, served):
    await served.order("theirs", "h2", owner="zeta")
    await served.add("six", version=6)
    await shop.ask("POST", "networks", {"name": "far", "ranges": ["198.51.100.0/27"], "selector": "site=far"})
    await served.add("far-ip", network="far")
    for name, instance, said in (
        ("shop-ip", "theirs", "only for instances of acme"),
        ("six", "web", "no IPv6 address of its own"),
        ("far-ip", "web", "does not reach the host"),
        ("typo", "web", "`better-compute addresses list`"),
    ):
        assert said in await shop.refused("POST", f"addresses/{name}/assign", {"instance": instance})
    for fields, said in (
        ({}, "one of far, public"),
        ({"network": "nat"}, "no public network"),
        ({"network": "far", "version": 6}, "leave out --ipv6"),
        ({"network": "far", "address": SHOP}, "not of the network far"),
        ({"network": "far", "name": "six"}, "there is an address six"),
        ({"address": "198.51.100.7", "version": 6}, "no IPv6 address"),
        ({"name": "1.2.3.4"}, "not a name for an address"),
    ):
        assert said in await shop.refused("POST", "addresses", {"name": "new", "owner": "acme", **fields})
    assert "`addresses list`" in await shop.refused("DELETE", "networks/far")
    await shop.database.query("DELETE FROM node_labels WHERE node_id = 'h2' AND key ~ '(addresses|ports|dhcp)$'")
    assert "upgrade or restart bcd" in await shop.refused("POST", "addresses/shop-ip/assign", {"instance": "standby"})
    assert "install dnsmasq" in await shop.refused("PATCH", "instances/standby", {"dhcp": True})
    assert "capability:instance.addresses" in await shop.refused("POST", "instances/web/move", {"live": True})
    assert await served.address() == ("assigned", "web")


async def test_a_customer_buys_within_its_plans_and_quotas_and_sees_only_its_own(shop, served):
    assert "none of your plans" in await shop.refused("POST", "addresses", {"name": "mine"}, who="zeta")
    await shop.ask("POST", "plans", {"name": "open", "vcpus": 1, "memory_bytes": 1 << 30, "network": "public"})
    await shop.ask(
        "PATCH", "customers/zeta", {"plans": ["open"], "quotas": {"floating": 2, "addresses": 1, "ports": 1}}
    )
    await served.add("mine", owner="zeta", who="zeta")
    assert "quota addresses" in await shop.refused("POST", "addresses", {"name": "more"}, who="zeta")
    await served.add("six", owner="zeta", who="zeta", version=6)
    assert "quota floating" in await shop.refused("POST", "addresses", {"name": "more", "version": 6}, who="zeta")
    assert [one["name"] for one in (await shop.ask("GET", "addresses", who="zeta"))["items"]] == ["mine", "six"]
    for name, instance in ((SHOP, "web"), ("shop-ip", "web"), ("mine", "web")):
        assert "not-found" in await shop.refused("POST", f"addresses/{name}/assign", {"instance": instance}, who="zeta")
    assert "access-denied" in await shop.refused("GET", "address-history", address=SHOP, who="acme")
    await served.order("theirs", "h2", owner="zeta")
    assert "h2" not in await shop.refused("PATCH", "instances/theirs", {"publish": ["tcp/22"]}, who="zeta")
    await served.give_ports("h2")
    await served.publish("theirs", "tcp/22", who="zeta")
    assert "quota ports" in await shop.refused("PATCH", "instances/theirs", {"publish": ["tcp/80"]}, who="zeta")
    await shop.ask("PATCH", "instances/web", {"suspended": True})
    assert "suspended" in await shop.refused("POST", "addresses/shop-ip/assign", {"instance": "standby"}, who="acme")


async def test_a_shops_client_uses_its_quotas_in_the_networks_of_its_servers_plans(shop, site):
    await shop.add_token("shop", role="shop", customer_prefix="web-")
    await shop.ask("POST", "networks", {"name": "kept", "ranges": ["198.51.100.8/29"]})
    await shop.ask("POST", "plans", {"name": "open", "vcpus": 1, "memory_bytes": 1 << 30, "network": "public"})
    await shop.ask("POST", "customers", {"name": "web-7"}, who="shop")
    await shop.ask("PATCH", "customers/web-7", {"quotas": {"floating": 2, "networks": 1, "ports": 1}})
    await shop.add_token("client", owner="web-7", self_service=True)
    await site.give_ports("h1")
    await site.order("behind-nat", "h1", owner="web-7", reference="vps-1")
    assert "none of your plans" in await shop.refused("POST", "addresses", {"name": "mine"}, who="client")
    await site.publish("behind-nat", "tcp/22", who="client")
    await shop.ask("POST", "private-networks", {"name": "backend"}, who="client")

    for owner in ("web-7", "zeta"):
        await site.order(f"of-{owner}", "h1", owner=owner, plan="open", reference=f"vps-{owner}")
    await shop.ask("DELETE", "plans/open")
    assert [one["name"] for one in (await shop.ask("GET", "address-pools", who="client"))["items"]] == ["public"]
    assert "no public network" in await shop.refused(
        "POST", "addresses", {"name": "a", "network": "kept"}, who="client"
    )
    for version in (4, 6):
        await site.add(f"v{version}", owner="web-7", who="client", version=version)
        await site.assign("of-web-7", f"v{version}", who="client")
    assert "quota floating" in await shop.refused("POST", "addresses", {"name": "more"}, who="client")
    assert "none of your plans" in await shop.refused("POST", "addresses", {"name": "mine"}, who="zeta")


async def test_each_is_billed_for_as_long_as_it_is_held(shop, site):
    prices = {"address": "31", "ipv6_prefix": "3.1", "port": "0.31", "private_network": "6.2"}
    await shop.ask("PATCH", "prices", prices)
    await shop.turn_to(at(2))
    await site.add()
    await site.add("six", version=6)
    await site.assign("web")
    await site.give_ports("h1")
    await site.publish("web", "tcp/22", "tcp/80")
    network = {"name": "backend", "owner": "acme", "range": "10.0.0.0/24", "over_quota": True}
    await shop.ask("POST", "private-networks", network)
    await shop.turn_to(at(12))
    for path in ("addresses/shop-ip", "addresses/six", "private-networks/backend"):
        await shop.ask("DELETE", path)
    await site.publish("web", unpublish=["tcp/22", "tcp/80"])
    await shop.turn_to(at(20))
    await shop.close_days()
    costs = {key: round(amount, 2) for key, amount in (await shop.costs()).items() if key[1] != "instance"}
    expected = {
        ("shop-ip", "address"): "10",
        ("six", "prefix"): "1",
        ("web", "port"): "0.2",
        ("backend", "network"): "2",
    }
    assert costs == {key: Decimal(amount) for key, amount in expected.items()}


async def test_a_port_is_one_instances_until_its_host_has_let_go(shop, site):
    assert "capacity ports h1" in await shop.refused("PATCH", "instances/web", {"publish": ["tcp/22"]})
    await site.give_ports("h1")
    await site.order("db", "h1")
    wanted = [("tcp", 22, "192.0.2.1", 20_001), ("tcp", 53, "192.0.2.1", 20_000), ("udp", 53, "192.0.2.1", 20_000)]
    assert (
        await site.publish("web", "TCP/53", "udp/53", "tcp/22=20001") == await site.publish("web", "tcp/22") == wanted
    )
    await site.publish("web", unpublish=["tcp/22"])
    for fields, said in (
        ({"publish": ["udp/1=20001"]}, "the port 20001 of 192.0.2.1 is in use: choose another from 20000 to 20002"),
        ({"publish": ["tcp/1=80"]}, "is not given out"),
        ({"publish": ["tcp/1", "tcp/2"]}, "too few ports of 192.0.2.1:20000-20002 are free"),
        ({"publish": ["22"]}, "write tcp/22"),
    ):
        assert said in await shop.refused("PATCH", "instances/db", fields)
    assert "name the guest's" in await shop.refused("PATCH", "instances/web", {"unpublish": ["tcp/20000"]})
    await site.sign("h1")
    assert [port for *_, port in await site.publish("db", "tcp/1", "tcp/2")] == [20_002, 20_001]
    assert await site.history("192.0.2.1", port=20_001) == [("db", "h1", True), ("web", "h1", False)]
    assert "h1 gives out" in await shop.refused("POST", "capacity/h2/ports", {"address": "192.0.2.1", "range": "20002"})
    assert "the network public has it" in await shop.refused(
        "POST", "capacity/h2/ports", {"address": SHOP, "range": "1"}
    )
    assert "h1 has its public ports" in await shop.refused("PATCH", "networks/public", {"add_ranges": ["192.0.2.0/24"]})
    order = {"name": "new", "image": "demo", "publish": ["tcp/22"]}
    assert "gives a host public ports" in await shop.refused("POST", "instances", order | {"node_id": "h2"})
    assert "its own address" in await shop.refused("POST", "instances", order | {"network": "public"})
    await site.give_ports("h2")
    assert (await shop.ask("POST", "instances", order))["node_id"] == "h2"


@pytest.mark.parametrize(("path", "body"), [("instances/web/move", {}), ("capacity/drain", {"node_id": "h1"})])
async def test_public_ports_change_hosts_only_when_that_is_asked_for(shop, site, path, body):
    await site.give_ports("h1")
    await site.publish("web", "tcp/22=20002")
    await site.sign("h1")
    assert "add --new-ports" in (await shop.send("POST", path, body | {"live": True})).text
    assert "no-ports" in (await shop.send("POST", path, body | {"live": True, "new_ports": True})).text
    await site.give_ports("h2")
    await shop.ask("POST", path, body | {"live": True, "new_ports": True})
    await shop.work()
    await site.sign("h1", RELEASED)
    for node_id in ("h2", "h1"):
        await site.sign(node_id)
    assert await site.publish("web") == [("tcp", 22, "192.0.2.2", 20_002)]
    assert (await shop.ask("GET", "capacity/h1/ports"))["ports_used"] == 0
    changes = await shop.database.query("SELECT payload::text FROM outbox WHERE payload ->> 'why' = 'it has moved'")
    assert [json.loads(text)["after"] for (text,) in changes] == [{"ports": ["192.0.2.2:20002 to tcp/22"]}]


async def test_only_the_address_that_a_host_withholds_has_failed(shop, site):
    await site.order("dual", "h1", plan=None, network="public")
    for name, version in (("four", 4), ("six", 6)):
        await site.add(name, version=version)
        await site.assign("dual", name)
        await site.sign("h1")
    [entry] = [one for one in await site.entries("h1") if one.name == "dual"]
    four, six = sorted(
        (address_in(ip_network(one.prefix)) for one in entry.floating_addresses), key=lambda ip: ip.version
    )
    for reason, message, failed in (
        ("address-in-use", f"the guest gets {four} within two minutes", ["four"]),
        ("address-in-use", f"the guest gets {four}0 within two minutes", []),
        ("address-in-use", f"another guest of this host has {four}/32", ["four"]),
        ("no-uplink", f"the host has no uplink for {six}: give it a route", ["six"]),
        ("no-uplink", f"the host has no uplink for {six}:2: give it a route", []),
        ("no-ipv6", "IPv6 is switched off on the host", ["six"]),
    ):
        await shop.turn_to(shop.now_ms + 1000)
        troubled = status(entry, messages.INSTANCE_STATE_RUNNING, made=True, reason=reason, message=message)
        await shop.signs("h1", troubled, at_ms=shop.now_ms, room=host_room(), knows_assignments=True)
        assert [name for name in ("four", "six") if await site.address(name) == ("failed", "dual")] == failed, message
