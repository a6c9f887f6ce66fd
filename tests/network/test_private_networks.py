"""Private networks in the control plane: who is admitted, and what each host is told. The test plays the hosts."""

from ipaddress import ip_network

import pytest

from bettercompute.controllers.instances import InstancesController
from bettercompute.daemon.instances.migration.handover import RELEASED
from bettercompute.errors import Refused
from bettercompute.protocol import capabilities, messages
from bettercompute.store import nodes, specs
from bettercompute.vms.network import floating, private_cards
from tests.instances.made_up_hosts import host_room
from tests.instances.migrating_hosts import Hosts
from tests.instances.shop import CLAIMS, api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures


class Site(Hosts):
    async def add(self, name="backend", owner="acme", within="10.0.0.0/24"):
        return await self.shop.ask("POST", "private-networks", {"name": name, "owner": owner, "range": within})

    async def order(self, name, node_id, *join, owner="acme"):
        await self.shop.order(name, owner=owner, node_id=node_id, join=list(join), runs=False)
        await self.sign(node_id)
        return await self.shop.ask("GET", f"instances/{name}")

    async def spec(self, node_id):
        for _ in range(2):
            await InstancesController(self.shop.context).reconcile()
        async with self.shop.database.transaction() as transaction:
            return (await specs.lock(transaction, node_id=node_id)).body

    async def told(self, node_id):
        """Return for each of a host's networks how many guests are admitted, and its other hosts."""
        section = (await self.spec(node_id)).full.instances
        return [(len(one.allocation_ids), [section.peers[at].node_id for at in one.peers]) for one in section.segments]

    async def states(self, node_id, **fields):
        """Let a host without instances report these fields of its room."""
        room = host_room()
        room.MergeFrom(messages.HostRoom(**fields))
        await self.shop.signs(node_id, at_ms=self.shop.now_ms, room=room, knows_assignments=True)
        await self.shop.work()

    async def refused(self, name="web", **body):
        return await self.shop.refused("PATCH", f"instances/{name}", {"restart": True, **body})


@pytest.fixture
async def site(shop):
    made, more = Site(shop), (capabilities.INSTANCE_LIVE_MOVE, capabilities.INSTANCE_PRIVATE_NETWORKS)
    for node_id in ("h1", "h2"):
        async with shop.database.transaction() as transaction:
            wanted = capabilities.labels([*CLAIMS, *more])
            await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, wanted=wanted)
        await made.sign(node_id)
    for name in ("acme", "zeta"):
        await shop.allow(name, networks=10)
    await made.add()
    await made.order("web", "h1", "backend")
    return made


async def test_hosts_hear_of_each_other_only_while_they_share_a_network(shop, site):
    assert (await site.told("h1"), await site.told("h2")) == ([(1, [])], [])
    await site.add(owner="zeta")
    generation = (await site.spec("h1")).generation
    await site.order("other", "h2", "backend", owner="zeta")
    assert (await site.spec("h1")).generation == generation
    [card] = (await site.order("db", "h2", "Backend"))["private_networks"]
    assert card.pop("network_id") == (await shop.ask("GET", "private-networks/backend", owner="acme"))["network_id"]
    assert (card.pop("filtered"), card.pop("allowed_addresses"), card.pop("reservation_id")) == (False, [], "")
    assert card == {"name": "backend", "address": "10.0.0.2/24", "mac_address": "52:55:0a:00:00:02", "gateway": ""}
    assert (await site.told("h1"), await site.told("h2")) == ([(1, ["h2"])], [(1, ["h1"]), (1, [])])
    generation = (await site.spec("h1")).generation
    await site.order("cache", "h2", "backend=10.0.0.9")
    assert (await site.spec("h1")).generation == generation, "it knows that host already"
    await shop.ask("DELETE", "instances/db")
    await shop.ask("PATCH", "instances/cache", {"leave": ["backend"], "restart": True})
    await site.sign("h2")
    assert (await site.told("h1"), await site.told("h2")) == ([(1, [])], [(1, [])])
    shown = await shop.ask("GET", "private-networks/backend", owner="acme")
    assert [(one["name"], one["address"]) for one in shown["members"]] == [("web", "10.0.0.1")]


async def test_both_hosts_of_a_live_move_are_in_the_network(shop, site):
    await shop.ask("POST", "instances/web/move", {"live": True})
    assert (await site.told("h1"), await site.told("h2")) == ([(1, ["h2"])], [(1, ["h1"])])
    await site.sign("h1", RELEASED)
    for node_id in ("h2", "h1"):
        await site.sign(node_id)
    assert (await site.told("h1"), await site.told("h2")) == ([], [(1, [])])


@pytest.mark.parametrize("path", ["nodes/h2/revoke", "capacity/h2/lost"])
async def test_its_peers_drop_a_host_that_is_revoked_or_lost(shop, site, path):
    await site.order("db", "h2", "backend")
    assert await site.told("h1") == [(1, ["h2"])]
    await site.vanish("h2")
    await shop.ask("POST", path, {"why": "stolen"} if "lost" in path else {})
    assert await site.told("h1") == [(1, [])]


async def test_a_membership_that_only_a_host_knows_waits_for_an_operator(shop, site):
    put_back = await shop.copy_database()
    await site.order("db", "h2", "backend=10.0.0.7")
    held = await site.entries("h2")
    await put_back()
    await site.sign("h2", entries=held)
    await site.sign("h2")
    assert (await site.told("h1"), await site.told("h2")) == ([(1, [])], [])
    confirmed = await shop.ask("PATCH", "instances/db", {"join": ["backend"]})
    assert (confirmed["state"], confirmed["private_networks"][0]["address"]) == ("running", "10.0.0.7/24")
    assert await site.told("h1") == [(1, ["h2"])]


async def test_a_forgotten_network_returns_with_its_id_its_range_and_its_members(shop, site):
    await site.add("bare", within="")
    await site.add("again", within="10.3.0.0/24")
    put_back = await shop.copy_database()
    new = await site.add("new", within="10.1.0.0/24")
    await shop.ask("PATCH", "private-networks/bare", {"range": "10.2.0.0/24"})
    await shop.ask("DELETE", "private-networks/again")
    await site.add("again", within="10.3.0.0/24")
    await site.order("db", "h2", "new", "bare", "again", "backend")
    await site.order("cache", "h1", "new")
    held = {node_id: await site.entries(node_id) for node_id in ("h1", "h2")}
    await put_back()
    for node_id, entries in held.items():
        await site.sign(node_id, entries=entries)
        await site.sign(node_id)

    async def listed():
        return [one for one in (await shop.ask("GET", "recovery"))["decisions"] if one["kind"] == "network"]

    backend, bare, forgotten, again = waiting = await listed()
    assert "db with 10.1.0.1/24 on h2, cache with 10.1.0.2/24 on h1" in forgotten["text"]
    assert "has forgotten" in await shop.refused("GET", "private-networks", who="acme", complete="true")
    await shop.ask("GET", "private-networks", who="zeta", complete="true")
    assert "forgotten members" in await shop.refused("PATCH", "private-networks/bare", {"range": "10.9.0.0/24"})
    await shop.excuse_silent_hosts()
    assert (await site.order("late", "h1", "backend"))["private_networks"][0]["address"] == "10.0.0.3/24"
    assert "access-denied" in await shop.refused("POST", f"private-networks/{bare['id']}/recover", who="acme")
    assert "another private network" in await shop.refused("POST", f"private-networks/{again['id']}/recover")
    await shop.ask("DELETE", "private-networks/again")
    back = [await shop.ask("POST", f"private-networks/{one['id']}/recover") for one in waiting]
    assert [(one["range"], one["addresses_used"]) for one in back] == [
        ("10.0.0.0/24", 3),
        ("10.2.0.0/24", 1),
        ("10.1.0.0/24", 2),
        ("10.3.0.0/24", 1),
    ]
    assert (back[2]["network_id"], await listed()) == (new["network_id"], [])
    assert await site.told("h2") == [(1, ["h1"]), (1, []), (1, ["h1"]), (1, [])]
    assert await site.entries("h2") == held["h2"], "no guest restarts"
    assert await shop.database.query(f"SELECT 1 FROM intervals WHERE resource_id = '{new['network_id']}'")
    await shop.ask("GET", "private-networks", who="acme", complete="true")
    assert "no instance waits" in await shop.refused("POST", f"private-networks/{backend['id']}/recover")


async def test_a_network_before_its_range_counts_and_admits_nobody(shop, site):
    await shop.allow("acme", networks=2)
    path, made = "private-networks/later", await shop.ask("POST", "private-networks", {"name": "later"}, who="acme")
    assert (made["range"], made["addresses_total"]) == ("", 0)
    assert await shop.database.query(f"SELECT 1 FROM intervals WHERE resource_id = '{made['network_id']}'")
    assert "over-quota" in await shop.refused("POST", "private-networks", {"name": "third"}, who="acme")
    assert "has no range" in await site.refused(join=["later"])
    # Release 0.3.0 parses the column, and would hand out its first address.
    [row] = await shop.database.query("SELECT range::text FROM private_networks WHERE name = 'later'")
    address = private_cards.choose_address(ip_network(row["range"]), "", taken=(), name="later")
    with pytest.raises(Exception, match="private_members_in_range"):
        await shop.database.query(f"INSERT INTO private_members VALUES ('{made['network_id']}', '{address}', 'i')")

    assert "not-found" in await shop.refused("PATCH", path, {"range": "10.1.0.0/24"}, who="zeta")
    await shop.ask("PATCH", path, {"range": "10.1.0.0/24"}, who="acme")
    assert "10.1.0.0/24 already" in await shop.refused("PATCH", path, {"range": "10.2.0.0/24"})
    for name, wish, expected in (("db", "later", "10.1.0.2/24"), ("router", "later=10.1.0.1", "10.1.0.1/24")):
        assert (await site.order(name, "h2", wish))["private_networks"][0]["address"] == expected
    assert "has router and 1 more" in await shop.refused("PATCH", path, {"range": ""})


async def test_what_cannot_work_is_refused_with_its_fix(shop, site, monkeypatch):
    for name, within in (("same", "10.0.0.0/16"), ("first", "10.213.0.0/24"), ("small", "10.1.0.0/29")):
        await site.add(name, within=within)
    await site.add("theirs", owner="zeta")
    await site.order("db", "h2")
    for body, said in (
        ({"join": ["same"]}, "10.0.0.1/24 in backend, which overlaps"),
        ({"join": ["first"]}, "in nat, which overlaps"),
        ({"join": ["theirs"]}, "'acme' has no private network 'theirs'"),
        ({"leave": ["typo"]}, "no private network 'typo'"),
        ({"join": ["small=10.1.0.7"]}, "give one from 10.1.0.1 to 10.1.0.6"),
        ({"join": ["small"], "restart": False}, "add --restart"),
        ({"name": "db", "join": ["backend=10.0.0.1"]}, "another instance has 10.0.0.1"),
    ):
        assert said in await site.refused(**body)
    assert "has web" in await shop.refused("DELETE", "private-networks/backend")
    assert "there is a network" in await shop.refused(
        "POST", "private-networks", {"name": "nat", "range": "10.0.0.0/24"}
    )
    monkeypatch.setattr(private_cards, "HOSTS_MAX", 1)
    assert "such as h1" in await site.refused("db", join=["backend"])
    await shop.database.query("DELETE FROM node_labels WHERE node_id = 'h2' AND key LIKE '%private-networks'")
    assert "wireguard-tools" in await site.refused("db", join=["small"])
    assert (await shop.ask("GET", "private-networks/small"))["addresses_used"] == 0


async def test_an_instance_has_four_nics_which_keep_their_places(shop, site):
    for number in range(1, 5):
        await site.add(f"n{number}", within=f"10.{number}.0.0/24")
    await shop.ask("PATCH", "instances/web", {"join": ["n1", "n2", "n3"], "restart": True})
    assert "can be in 4" in await site.refused(join=["n4"])
    await shop.ask("PATCH", "instances/web", {"leave": ["n1"], "join": ["n4"], "restart": True})
    [entry] = await site.entries("h1")
    assert [(card.slot, card.name) for card in entry.private_cards] == list(enumerate(["backend", "n4", "n2", "n3"]))
    assert entry.state == messages.INSTANCE_STATE_RUNNING


async def test_placement_takes_no_host_too_many_into_a_network(shop, site, monkeypatch):
    monkeypatch.setattr(private_cards, "HOSTS_MAX", 1)
    assert (await site.order("db", "h1", "backend"))["node_id"] == "h1"
    body = {"name": "cache", "image": "demo", "owner": "acme", "join": ["backend"]}
    assert "64 hosts at most" in await shop.refused("POST", "instances", body | {"node_id": "h2"})
    assert (await shop.ask("POST", "instances", body))["node_id"] == "h1"
    assert "private-network 1" in await shop.refused("POST", "instances/web/move", {"live": True})


async def test_a_token_with_a_scope_joins_nothing(shop, site):
    await shop.ask("PATCH", "nodes/h2/labels", {"set": {"rack": "7"}})
    await shop.add_token("rack", labels={"rack": "7"})
    await site.order("db", "h2")
    body = {"join": ["backend"], "restart": True}
    assert "access-denied" in await shop.refused("PATCH", "instances/db", body, who="rack")
    assert "access-denied" in await shop.refused("GET", "private-networks", who="rack")


async def test_a_customer_has_its_own_networks_within_its_quota(shop, site):
    await shop.allow("zeta", networks=1)
    body = {"name": "backend", "range": "10.0.0.0/24"}
    assert "not-found" in await shop.refused("GET", "private-networks/backend", who="zeta")
    assert (await shop.ask("POST", "private-networks", body, who="zeta"))["owner"] == "zeta"
    assert "contact support to raise" in await shop.refused("POST", "private-networks", body, who="zeta")
    assert "access-denied" in await shop.refused("DELETE", "private-networks/backend", who="zeta", owner="acme")
    assert [one["owner"] for one in (await shop.ask("GET", "private-networks", who="zeta"))["items"]] == ["zeta"]
    order = {"name": "db", "image": "demo", "plan": "small", "join": ["backend"]}
    assert (await shop.ask("POST", "instances", order, who="zeta"))["private_networks"][0]["address"] == "10.0.0.1/24"
    assert "networks (1)" in await shop.refused("DELETE", "customers/zeta")


async def test_a_range_with_an_address_that_the_guest_needs_is_refused(shop, site):
    await shop.ask("POST", "networks", {"name": "lan", "ranges": ["192.0.2.0/29"], "nameservers": ["10.0.0.1"]})
    order = {"name": "db", "image": "demo", "owner": "acme", "join": ["backend"], "node_id": "h2"}
    said = await shop.refused("POST", "instances", order | {"network": "lan"})
    assert "has the name server 10.0.0.1, which is in the range 10.0.0.0/24 of backend" in said
    await site.states("h2", nameservers=["nonsense", "10.0.0.53"])
    assert "the name server 10.0.0.53" in await shop.refused("POST", "instances", order | {"network": "nat"})
    [entry] = await site.entries("h1")
    with pytest.raises(Refused, match=r"backend, whose range contains 10\.0\.0\.9"):
        floating.check_fits(entry, ip_network("10.0.0.9"))
    entry.floating_addresses.add(name="vip", network="lan", prefix="10.1.0.9/32")
    with pytest.raises(Refused, match=r"10\.1\.0\.9/32 in lan, which overlaps"):
        private_cards.check_apart(entry, ip_network("10.1.0.0/24"), name="second")


async def test_a_new_network_fits_the_smallest_uplink_and_needs_hosts_that_know_its_mtu(shop, site):
    await site.states("h2", link={"public_key": bytes(32), "endpoint": "192.0.2.2:51871", "mtu": 1_400})
    assert (await site.add("narrow", within="10.1.0.0/24"))["mtu"] == 1_242
    assert (await shop.ask("GET", "private-networks/backend"))["mtu"] == 1_350
    jumbo = {"name": "jumbo", "range": "10.2.0.0/24", "owner": "acme", "mtu": 8_800}
    assert "access-denied" in await shop.refused("POST", "private-networks", jumbo, who="acme")
    assert "from 1000 to 8800" in await shop.refused("POST", "private-networks", jumbo | {"mtu": 9_000})
    assert (await shop.ask("POST", "private-networks", jumbo))["mtu"] == 8_800
    assert "only private networks with the MTU 1350" in await site.refused(join=["narrow"])
    order = {"name": "db", "image": "demo", "owner": "acme", "join": ["narrow"]}
    assert "instance.private-mtu" in await shop.refused("POST", "instances", order)
    async with shop.database.transaction() as transaction:
        claims = (*CLAIMS, capabilities.INSTANCE_PRIVATE_NETWORKS, capabilities.INSTANCE_PRIVATE_MTU)
        await nodes.change_labels(transaction, node_id="h1", source=nodes.SYSTEM, wanted=capabilities.labels(claims))
    await shop.ask("PATCH", "instances/web", {"join": ["narrow"], "restart": True})
    [entry] = await site.entries("h1")
    assert [card.mtu for card in entry.private_cards] == [0, 1_242]


async def test_only_a_host_that_can_filter_gets_a_filtered_nic(shop, site):
    async def claims(*more):
        async with shop.database.transaction() as transaction:
            wanted, removed = capabilities.labels(more), capabilities.labels([capabilities.INSTANCE_PRIVATE_FILTER])
            await nodes.change_labels(transaction, node_id="h2", source=nodes.SYSTEM, wanted=wanted, removed=removed)

    async def joined(wish):
        [nic] = (await shop.ask("PATCH", "instances/db", {"join": [wish]}, who="acme"))["private_networks"]
        return nic["filtered"], nic["allowed_addresses"]

    await shop.ask("POST", "private-networks", {"name": "safe", "range": "10.1.0.0/24", "filtered": True}, who="acme")
    assert [one["filtered"] for one in (await shop.ask("GET", "private-networks"))["items"]] == [False, True]
    for wish in ("safe", "backend+filtered"):
        assert "cannot filter private NICs" in await site.refused(join=[wish])
    await claims(capabilities.INSTANCE_PRIVATE_FILTER)
    await shop.order("filler", node_id="h2", runs=False)
    await shop.order("db", node_id=None, join=["safe"], runs=False)
    await site.sign("h2")
    assert await site.told("h2") == [(1, [])]
    assert capabilities.INSTANCE_PRIVATE_FILTER in await shop.refused("POST", "instances/db/move", {"node_id": "h1"})

    assert await joined("safe") == (True, [])
    assert await joined("safe+unfiltered") == (False, [])
    assert await joined("safe+10.1.0.9+10.8.0.0/16") == await joined("safe") == (True, ["10.1.0.9/32", "10.8.0.0/16"])
    for options in ("+", "+fd00::1", "+10.0.0.1/8", "+unfiltered+10.0.0.1", "".join(f"+10.0.0.{n}" for n in range(11))):
        assert "up to 10 IPv4 sources" in await site.refused("db", join=["safe" + options])

    await claims()
    await site.sign("h2")
    assert await site.told("h2") == []
