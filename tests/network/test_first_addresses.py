"""An instance's own addresses: choosing them, changing them, and NAT beside public IPv6. The test plays the hosts."""

import json

import pytest

from bettercompute.daemon.instances.guest.cloud_init import cidata_files
from bettercompute.daemon.instances.migration.handover import RELEASED
from bettercompute.daemon.instances.ports import Seed
from bettercompute.protocol import capabilities, messages
from bettercompute.store import nodes
from tests.instances.address_site import MORE, Site
from tests.instances.made_up_hosts import host_room
from tests.instances.shop import CLAIMS, SMALL, api_context, at, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_restores import back_up

# ruff: noqa: F811 - fixtures

OLD, NEW, OLD6 = "203.0.113.8", "203.0.113.9", "2001:db8:100:1::1"
CHANGE = "instances/web/change-address"
NEXT = {"next_versions": [4], "restart": True}
CHEAP = {"name": "cheap", "ranges": ["10.214.0.0/24", "2001:db8:200::/56"], "nat": True, "public_ipv6": True}
OLDER_BCD = (*CLAIMS, *(getattr(capabilities, name) for name in MORE))
CURRENT_BCD = (*OLDER_BCD, capabilities.INSTANCE_ADDRESS_CHANGE, capabilities.INSTANCE_PUBLIC_IPV6)


class Provider(Site):
    async def install(self, node_id, claims):
        async with self.shop.database.transaction() as transaction:
            wanted = capabilities.labels(claims)
            removed = sorted(capabilities.labels(CURRENT_BCD).keys() - wanted.keys())
            await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, wanted=wanted, removed=removed)

    async def change(self, **body):
        changed = await self.shop.ask("POST", CHANGE, {"restart": True} | body)
        await self.settle()
        return changed["addresses"]

    async def create(self, name, **fields):
        made = await self.shop.ask("POST", "instances", {"name": name, "image": "demo", "node_id": "h2", **fields})
        return made["addresses"]

    async def refusal_of(self, *addresses, **fields):
        body = {"name": "other", "image": "demo", "addresses": addresses, **fields}
        return await self.shop.refused("POST", "instances", body)

    async def leased(self):
        rows = await self.shop.database.query(
            "SELECT host(address) FROM addresses WHERE instance_id IS NOT NULL AND family(address) = 4 ORDER BY address"
        )
        return [address for (address,) in rows]

    async def holding(self):
        """Return how many public IPv4 addresses count for acme's quota, and how many are being billed."""
        [(held,)] = await self.shop.database.query("SELECT sum(held_addresses) FROM instances WHERE owner = 'acme'")
        billed = await self.shop.database.query("SELECT FROM intervals WHERE kind = 'address' AND until IS NULL")
        return held, len(billed)


@pytest.fixture
async def provider(shop):
    """acme's `web` runs on h1, at OLD and OLD6."""
    made = Provider(shop)
    for node_id in ("h1", "h2"):
        await made.install(node_id, CURRENT_BCD)
        await made.sign(node_id)
    await shop.ask("POST", "networks", {"name": "public", "ranges": ["203.0.113.8/29", "2001:db8:100::/56"]})
    await shop.ask("POST", "plans", SMALL | {"name": "open", "network": "public"})
    await shop.allow(floating=5, ports=5, networks=2)
    await made.order("web", "h1", plan="open")
    return made


async def test_a_chosen_address_decides_the_network_and_costs_the_others_no_turn(shop, provider):
    chosen = ["203.0.113.10", "2001:db8:100:7::25"]
    assert await provider.create("moved-in", addresses=chosen, plan="small") == ["203.0.113.10", "2001:db8:100:7::1"]
    await shop.ask("DELETE", "instances/web")
    await provider.sign("h1")
    assert await provider.create("a", network="public") == [NEW, "2001:db8:100:2::1"]
    assert (await provider.create("b", network="public"))[0] == "203.0.113.11"
    assert "203.0.113.10 is in use" in await provider.refusal_of("203.0.113.10")
    assert "is in no network" in await provider.refusal_of("198.51.100.1")
    assert "is not of the network public" in await provider.refusal_of("10.213.0.9", network="public")
    assert "is not of the network nat" in await provider.refusal_of("10.213.0.9", "2001:db8:100:9::1")
    assert "one IPv4 address of its own" in await provider.refusal_of("203.0.113.14", "203.0.113.15")
    assert "is not an address" in await provider.refusal_of("web")


async def test_no_customer_chooses_or_changes_an_address(shop, provider):
    await shop.add_token("panel", owner="acme")
    await shop.add_token("staff")
    body = {"name": "x", "image": "demo", "plan": "small", "addresses": [NEW]}
    assert "only support may give addresses" in await shop.refused("POST", "instances", body, who="acme")
    for who in ("acme", "panel"):
        assert (await shop.send("POST", CHANGE, NEXT, who=who)).status_code == 403
    assert "takes an admin" in await shop.refused("POST", CHANGE, NEXT | {"retire": True}, who="staff")
    assert (await shop.ask("POST", CHANGE, NEXT, who="staff"))["addresses"] == [NEW, OLD6]


async def test_the_old_address_is_free_when_the_host_has_signed(shop, provider):
    [before] = await provider.entries("h1")
    assert "add --restart" in await shop.refused("POST", CHANGE, {"next_versions": [4]})
    assert await provider.change(addresses=[OLD]) == [OLD, OLD6]
    assert await provider.entries("h1") == [before]
    assert await provider.change(next_versions=[4]) == [NEW, OLD6]
    assert f"{OLD} is in use" in await provider.refusal_of(OLD)
    assert await provider.history(OLD) == await provider.history(NEW) == [("web", "h1", True)]
    await provider.sign("h1")
    assert (await provider.leased(), await provider.history(OLD)) == ([NEW], [("web", "h1", False)])
    assert (await provider.history(OLD6), await provider.holding()) == ([("web", "h1", True)], (1, 1))
    [(payload,)] = await shop.database.query(
        "SELECT payload::text FROM outbox WHERE type = 'instance.settings-changed'"
    )
    assert [json.loads(payload)[key] for key in ("before", "after")] == [
        {"addresses": [one, OLD6]} for one in (OLD, NEW)
    ]

    assert await provider.change(next_versions=[6]) == [NEW, "2001:db8:100:2::1"]
    [after] = await provider.entries("h1")
    assert after.boots > before.boots
    assert cidata_files(after, Seed())["meta-data"] == cidata_files(before, Seed())["meta-data"]


async def test_both_addresses_are_kept_while_the_host_refuses_and_the_way_back_is_open(shop, provider):
    await provider.change(next_versions=[4])
    [entry] = await provider.entries("h1")
    ids = {name: getattr(entry, name) for name in ("instance_id", "allocation_id", "changed_at_ms")}
    failed = messages.InstanceStatus(**ids, state=messages.INSTANCE_STATE_FAILED, reason="address-in-use")
    await shop.signs("h1", failed, at_ms=shop.now_ms, room=host_room(), knows_assignments=True)
    assert ((await shop.ask("GET", "instances/web"))["state"], await provider.leased()) == ("failed", [OLD, NEW])
    assert await provider.change(addresses=[OLD]) == [OLD, OLD6]
    await provider.sign("h1")
    assert await provider.leased() == [OLD]


@pytest.mark.long
async def test_a_recovery_leaves_both_addresses_to_the_guest_on_the_offline_host(shop, provider):
    await provider.vanish("h1")
    await provider.change(next_versions=[4])
    await shop.ask("POST", "instances/web/repair", {})
    await provider.sign("h2")
    assert await provider.leased() == [OLD, NEW, "203.0.113.10"]
    await provider.sign("h1")
    assert await provider.leased() == [NEW, "203.0.113.10"]


async def test_a_retired_address_is_never_given_out_again(shop, provider):
    await provider.change(next_versions=[4], retire=True)
    await provider.sign("h1")
    assert "instances have addresses" in await shop.refused("PATCH", "networks/public", {"remove_ranges": [NEW]})
    assert "has no range" in await shop.refused("PATCH", "networks/public", {"remove_ranges": ["2001:db8:100:9::/64"]})
    left = await shop.ask("PATCH", "networks/public", {"remove_ranges": ["203.0.113.10-203.0.113.14"]})
    assert left["ranges"] == [f"{NEW}/32", "203.0.113.15/32", "2001:db8:100::/56"]
    assert (await provider.create("last", network="public"))[0] == "203.0.113.15"
    assert "no free IPv4 address" in await provider.refusal_of(network="public")
    assert "no free IPv4 address" in await shop.refused("POST", CHANGE, NEXT)


async def test_public_addresses_that_end_in_0_or_255_come_last(shop, provider):
    await shop.ask("POST", "networks", {"name": "wide", "ranges": ["198.18.0.254-198.18.1.1"]})
    given = [await provider.create(name, network="wide") for name in "ab"]
    await shop.ask("DELETE", "instances/a")
    await provider.sign("h2")
    given += [await provider.create(name, network="wide") for name in "cde"]
    assert [one.removeprefix("198.18.") for [one] in given] == ["0.254", "1.1", "0.254", "0.255", "1.0"]
    assert "all 4 are in use" in await provider.refusal_of(network="wide")


async def test_another_network_changes_quota_and_bill_and_bars_no_upgrade(shop, provider):
    await shop.ask("POST", "networks", {"name": "far", "ranges": ["198.51.100.8/29"], "selector": "site=far"})
    assert "does not reach h1" in await shop.refused("POST", CHANGE, {"network": "far", "restart": True})
    assert "has no IPv6" in await shop.refused("POST", CHANGE, {"network": "nat", "next_versions": [6]})
    [private] = await provider.change(network="nat")
    await provider.sign("h1")
    assert (await provider.leased(), await provider.holding()) == ([private], (0, 0))
    await shop.ask("POST", "plans", SMALL | {"name": "open-2", "network": "public", "vcpus": 2})
    await shop.ask("PATCH", "instances/web", {"plan": "open-2", "restart": True})
    await shop.allow(addresses=0)
    assert "quota" in await shop.refused("POST", CHANGE, {"network": "public", "restart": True})
    assert await provider.leased() == [private]
    await provider.change(network="public", over_quota=True)
    await provider.sign("h1")
    assert await provider.holding() == (1, 1)


async def test_no_change_breaks_a_floating_address_a_port_or_a_private_network(shop, provider):
    async def refusal(**body):
        return await shop.refused("POST", CHANGE, {"restart": True} | body)

    await provider.add(address="203.0.113.12")
    await provider.add("six", version=6)
    for name in ("shop-ip", "six"):
        await provider.assign("web", name)
    assert "shop-ip as its gateway" in await refusal(addresses=["203.0.113.13"])
    assert "is in use" in await refusal(addresses=["203.0.113.12"])
    assert "unassign six" in await refusal(network="nat")
    await shop.ask("POST", "networks", CHEAP)
    await provider.change(network="cheap")
    await provider.give_ports("h1")
    await provider.publish("web", "tcp/22")
    assert "--unpublish tcp/22" in await refusal(network="public")
    await provider.install("h1", (*CURRENT_BCD, capabilities.INSTANCE_PRIVATE_NETWORKS))
    await provider.sign("h1")
    await shop.ask("POST", "addresses/six/unassign")
    await shop.ask("POST", "private-networks", {"name": "back", "range": "10.213.0.0/24", "owner": "acme"})
    await shop.ask("PATCH", "instances/web", {"join": ["back"], "restart": True})
    assert "--leave back" in await refusal(network="nat")
    await shop.ask("PATCH", "networks/cheap", {"nameservers": ["10.213.0.53"]})
    assert "--leave back" in await refusal(next_versions=[4])
    await shop.ask("PATCH", "networks/cheap", {"nameservers": []})
    await provider.change(next_versions=[4])
    [entry] = await provider.entries("h1")
    assert (len(entry.ports), len(entry.floating_addresses), len(entry.private_cards)) == (1, 1, 1)


async def test_a_migration_and_a_change_wait_for_each_other_and_an_older_bcd_gets_neither(shop, provider):
    await provider.install("h1", OLDER_BCD)
    assert "cannot change an address" in await shop.refused("POST", CHANGE, NEXT)
    await provider.install("h1", CURRENT_BCD)
    await provider.change(next_versions=[4])
    await provider.sign("h1")
    await provider.install("h2", OLDER_BCD)
    assert "instance.address-change" in await shop.refused("POST", "instances/web/move", {"live": True})
    await provider.install("h2", CURRENT_BCD)
    await provider.begin()
    assert "a migration of" in await shop.refused("POST", CHANGE, NEXT)
    await provider.sign("h1", RELEASED)
    await provider.sign("h2")
    await provider.sign("h1")
    [moved] = await provider.entries("h2")
    assert (moved.original_addresses[0], await provider.leased()) == (f"{OLD}/31", [NEW])


async def test_a_restored_database_learns_of_a_change_and_of_the_old_addresss_next_holder(shop, provider):
    backup = await back_up(shop)
    await shop.turn_to(at(2))
    await provider.change(next_versions=[4])
    await provider.sign("h1")
    await provider.create("next", addresses=[OLD])
    await backup.restore(reporting=("h2", "h1"))
    assert (await shop.ask("GET", "instances/web"))["addresses"] == [NEW, OLD6]
    assert await provider.leased() == [OLD, NEW]
    assert await provider.history(OLD) == [("next", "h2", True), ("web", "h1", False)]
    assert not await shop.database.query(
        "SELECT FROM node_conditions WHERE reason = 'entry-refused' AND status = 'true'"
    )


async def test_a_host_cannot_change_an_address_by_itself(shop, provider):
    [entry] = await provider.entries("h1")
    entry.networks[0].addresses[0] = f"{NEW}/31"
    entry.changed_at_ms = entry.addresses_changed_at_ms = entry.changed_at_ms + 1
    ids = {name: getattr(entry, name) for name in ("instance_id", "allocation_id", "changed_at_ms")}
    claim = messages.InstanceStatus(**ids, state=entry.state, spec=entry)
    await shop.signs("h1", claim, at_ms=shop.now_ms, room=host_room(), knows_assignments=True)
    [(message,)] = await shop.database.query("SELECT message FROM node_conditions WHERE reason = 'entry-refused'")
    assert (f"--address {NEW}" in message, await provider.leased()) == (True, [OLD])


async def test_a_private_range_that_is_sold_as_public_ipv6_gets_a_warning(shop):
    assert (await shop.ask("POST", "networks", CHEAP))["warnings"] == []
    [warning] = (await shop.ask("PATCH", "networks/cheap", {"add_ranges": ["fd00:1::/56"]}))["warnings"]
    assert "does not route the private range fd00:1::/56" in warning
    closed = {"name": "closed", "ranges": ["fd00:2::/56"], "nat": True}
    assert (await shop.ask("POST", "networks", closed))["warnings"] == []


async def test_nat_beside_public_ipv6_is_counted_for_each_version(shop, provider):
    assert "needs --nat, an IPv4 range" in await shop.refused("POST", "networks", CHEAP | {"nat": False})
    assert (await shop.ask("POST", "networks", CHEAP))["public_ipv6"]
    await shop.ask("POST", "networks", {"name": "closed", "ranges": ["10.215.0.0/24", "fd00:215::/56"], "nat": True})
    await shop.ask("POST", "plans", SMALL | {"name": "cheap", "network": "cheap"})
    await shop.allow(addresses=1)
    await provider.give_ports("h2")
    await provider.install("h2", OLDER_BCD)
    assert "instance.public-ipv6" in await provider.refusal_of(plan="cheap", node_id="h2")
    _, closed = await provider.create("closed", network="closed")
    await provider.install("h2", CURRENT_BCD)
    private, public = await provider.create("vps", plan="cheap", owner="acme", publish=["tcp/22"])
    await provider.sign("h2")
    assert [await provider.history(one) for one in (private, closed, public)] == [[], [], [("vps", "h2", True)]]
    assert await provider.holding() == (1, 1)  # web's
    assert (await provider.add("six", network="cheap", version=6))["address"].startswith("2001:db8:200:")
    assert "no public network" in await shop.refused("POST", "addresses", {"name": "four", "network": "cheap"})
    await provider.install("h1", OLDER_BCD)
    assert "instance.public-ipv6" in await shop.refused("POST", "instances/vps/move", {"new_ports": True})


@pytest.mark.long
async def test_reverse_dns_names_end_with_the_old_address_and_only_public_versions_have_any(shop, provider):
    async def names():
        found = await shop.ask("GET", "reverse-dns", who="acme")
        return {one["address"]: one["name"] for one in found["items"]}

    for address in (OLD, OLD6):
        await shop.ask("PUT", f"reverse-dns/{address}", {"name": "mail.acme.example"}, who="acme")
    await provider.change(next_versions=[4])
    await provider.sign("h1")
    assert await names() == {NEW: None, OLD6: "mail.acme.example"}
    await shop.ask("POST", "networks", CHEAP | {"reverse_dns": "ip-{dashed-ip}.example.net"})
    private, public = await provider.change(network="cheap")
    await provider.sign("h1")
    await shop.ask("PUT", f"reverse-dns/{public}", {"name": "vps.acme.example"}, who="acme")
    assert "no public address" in await shop.refused("PUT", f"reverse-dns/{private}", {"name": "vps.acme.example"})
    assert await names() == {public: "vps.acme.example"}
    zone = {"zone": "0.2.0.8.b.d.0.1.0.0.2.ip6.arpa", "nameserver": "ns1.example.net"}
    assert "PTR vps.acme.example." in (await shop.ask("GET", "reverse-zone-file", **zone))["text"]


@pytest.mark.long
async def test_a_block_stays_with_its_address_and_only_public_versions_can_have_one(shop, provider):
    async def blocked():
        [entry] = await provider.entries("h1")
        return {one.prefix.partition("/")[0] for one in entry.blocks}

    await provider.install("h1", (*CURRENT_BCD, capabilities.INSTANCE_NULL_ROUTES))
    for address in (OLD, OLD6, NEW):
        await shop.ask("POST", "address-blocks", {"address": address, "reason": "attack"})
    assert "is blocked" in await shop.refused("POST", CHANGE, {"addresses": [NEW], "restart": True})
    assert await provider.change(addresses=[OLD6], next_versions=[4]) == ["203.0.113.10", OLD6]
    await provider.sign("h1")
    assert await blocked() == {OLD, OLD6.removesuffix("1")}
    assert "is blocked" in await provider.refusal_of(OLD)

    await shop.ask("POST", "networks", CHEAP)
    private, public = await provider.change(network="cheap")
    assert "NAT" in await shop.refused("POST", "address-blocks", {"address": private, "reason": "attack"})
    await shop.ask("POST", "address-blocks", {"address": public, "reason": "attack"})
    assert public.removesuffix("1") in await blocked()
