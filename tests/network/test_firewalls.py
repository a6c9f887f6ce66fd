"""Named firewalls through the API. The test plays the hosts."""

import asyncio

import pytest

from bettercompute.daemon.instances.migration.handover import KEPT, RELEASED
from bettercompute.store import instances
from bettercompute.vms import sections
from bettercompute.vms.network import firewalls, inbound, rules
from tests.instances.migrating_hosts import hosts
from tests.instances.reporting_plane import status
from tests.instances.shop import GIB, api_context, context, folder, shop, store
from tests.instances.shop_restores import back_up, decisions

__all__ = ["api_context", "context", "folder", "hosts", "shop", "store"]


def listed(*texts):
    return [{"rule": text} for text in texts]


def ports(first, count):
    return [f"tcp/{port}" for port in range(first, first + count)]


async def add(shop, name, *texts, who="acme"):
    return await shop.ask("POST", "firewalls", {"name": name, "rules": listed(*texts)}, who=who)


async def change(shop, firewall="web", **fields):
    return await shop.ask("PATCH", f"firewalls/{firewall}", fields, who="acme")


async def code_of(shop, method, path, body=None, *, who="acme"):
    return (await shop.send(method, path, body, who=who)).json()["code"]


async def enforced(shop):
    """Return the inbound rules in the hosts' signed specs, by the instance's name."""
    await shop.controller.reconcile()
    entries = [one for node_id in ("h1", "h2") for one in (await shop.spec(node_id)).full.instances.instances]
    return {entry.name: rules.allow_texts(entry.network_policy) for entry in entries}


async def public(shop, name, **fields):
    if not await shop.database.query("SELECT FROM networks WHERE name = 'public'"):
        await shop.ask("POST", "networks", {"name": "public", "ranges": ["203.0.113.8/29"]})
    return await shop.order(name, plan=None, network="public", over_quota=True, **fields)


async def test_all_members_follow_a_change_and_it_says_what_closes(shop):
    await add(shop, "web", "TCP/443")
    admin = await add(shop, "admin", "tcp/22@198.51.100.0/24", "tcp/443")
    await public(shop, "a", firewalls=["web", admin["firewall_id"]])
    await public(shop, "b", firewalls=["web"], node_id="h2")
    assert await enforced(shop) == {"a": ["tcp/443", "tcp/22@198.51.100.0/24"], "b": ["tcp/443"]}

    ssh = admin["rules"][0]
    assert (ssh["port_min"], ssh["port_max"], ssh["source"]) == (22, 22, "198.51.100.0/24")
    [closing] = (await change(shop, "admin", remove_rules=[ssh["rule_id"]], dry_run=True))["changes"]
    assert (closing["name"], closing["closes_ssh"], closing["before"]["ssh"]) == ("a", True, "restricted")
    assert closing["after"]["open"] == ["tcp/443", "icmp"]
    assert await shop.ask("GET", "firewalls/admin") == admin | {"member_count": 1, "members": [_member(closing)]}

    opened = await change(shop, add_rules=[{"rule": "all", "description": "a <test>"}], name="open")
    assert [(one["name"], one["opens_everything"]) for one in opened["changes"]] == [("a", True), ("b", True)]
    shown = await shop.ask("GET", "instances/b", who="acme")
    assert (shown["firewalls"][0]["name"], shown["inbound"]["open"]) == ("open", ["all"])
    [entry] = (await shop.ask("GET", "audit", action="instance.firewall", target="instance/b"))["items"]
    assert (entry["actor"], entry["details"]["after"]["allow"]) == ("acme", ["tcp/443", "all"])

    reordered = await change(shop, "open", rules=listed("all", "tcp/443"))
    assert (reordered["rules"], reordered["changes"]) == (opened["rules"][::-1], [])
    await change(shop, "open", rules=[])
    assert await enforced(shop) == {"a": ["tcp/22@198.51.100.0/24", "tcp/443"], "b": ["icmp"]}


def _member(change):
    return {name: change[name] for name in ("instance_id", "name")}


async def test_an_instance_has_firewalls_or_its_own_rules(shop):
    await add(shop, "web", "tcp/443")
    await public(shop, "a")
    preview = await shop.ask("POST", "firewall-previews", {"instance": "a", "firewalls": ["web"]}, who="acme")
    assert (preview["before"]["everything"], preview["closes_ssh"]) == (True, True)
    assert "either" in await shop.refused("PATCH", "instances/a", {"firewalls": ["web"], "allow": ["tcp/22"]})
    assert (await shop.ask("PATCH", "instances/a", {"firewalls": ["web"]}, who="acme"))["inbound"] == preview["after"]

    for allow in ([], ["tcp/22"]):
        refusal = await shop.refused("PATCH", "instances/a", {"allow": allow}, who="acme")
        assert refusal.endswith("from the firewall web: change that firewall, or detach it")
    assert (await shop.ask("PATCH", "instances/a", {"allow": ["tcp/443"]}))["firewalls"]
    assert await code_of(shop, "DELETE", "firewalls/web") == "in-use"

    detached = await shop.ask("PATCH", "instances/a", {"firewalls": []}, who="acme")
    assert (detached["firewalls"], detached["allow"]) == ([], ["tcp/443"])
    await shop.ask("PATCH", "instances/a", {"firewalls": ["web"]})
    await shop.ask("DELETE", "instances/a")
    await shop.ask("DELETE", "firewalls/web", who="acme")  # although no host has confirmed the deletion


async def test_a_title_gives_a_free_name_and_reaches_the_members(shop):
    made = [await shop.ask("POST", "firewalls", {"title": title}, who="acme") for title in ("A_b", "A_b", "None")]
    assert [one["name"][:4] for one in made] == ["a-b", "a-b-", "none"]
    assert "neither a name nor a title" in await shop.refused("POST", "firewalls", {})
    assert "line break" in await shop.refused("PATCH", "firewalls/a-b", {"title": "a\nb"})
    await public(shop, "a", firewalls=["a-b"])
    await change(shop, "a-b", title="Web", add_rules=listed("tcp/22"))
    [attached] = (await shop.ask("GET", "instances/a"))["firewalls"]
    assert (attached["name"], attached["title"]) == ("a-b", "Web")

    removal = {"remove_firewalls": ["a-b"]}
    assert (await shop.ask("POST", "firewall-previews", {"instance": "a", **removal}, who="acme"))["closes_ssh"]
    assert "choose one" in await shop.refused("PATCH", "instances/a", removal | {"allow": []})
    assert "has no firewall" in await shop.refused("PATCH", "instances/a", {"remove_firewalls": [made[1]["name"]]})


async def test_a_published_port_is_shown_as_open_behind_an_empty_firewall(shop):
    await add(shop, "closed")
    await shop.order("a", firewalls=["closed"])
    entry = (await instances.of_host(shop.database, "h1", statuses=()))[0].entry
    entry.ports.add(protocol="tcp", guest_port=22, port=2000)
    assert inbound.of_instance(entry) == inbound.Inbound(
        open=["icmp", "tcp/22"], public=False, everything=False, ssh="open", published=("tcp/22",)
    )
    entry.ssh_host_only = True
    assert inbound.of_instance(entry) == inbound.Inbound(open=["icmp"], public=False, everything=False, ssh="closed")


async def test_removing_the_rule_of_a_published_port_says_that_it_stays_open(shop):
    await add(shop, "web", "tcp/22", "icmp")
    held = await instances.get(shop.database, await shop.order("a", firewalls=["web"]))
    held.entry.ports.add(protocol="tcp", guest_port=22, port=2000)
    await shop.database.query("UPDATE instances SET entry = $1 WHERE name = 'a'", held.entry.SerializeToString())
    [one] = (await change(shop, remove_rules=["tcp/22"], dry_run=True))["changes"]
    assert (one["before"]["published"], one["after"]["published"], one["closes_ssh"]) == ([], ["tcp/22"], False)


async def test_a_change_that_one_member_cannot_take_changes_nothing(shop, monkeypatch):
    await add(shop, "web", "tcp/443")
    await add(shop, "many", *ports(1000, 63))
    await shop.order("a", firewalls=["web"])
    await shop.order("b", firewalls=["web", "many"], node_id="h2")
    before = await enforced(shop)
    refusal = await shop.refused("PATCH", "firewalls/web", {"add_rules": listed("tcp/80")}, who="acme")
    assert "instance b, with all its firewalls, would have 65 rules, and the limit is 64" in refusal

    monkeypatch.setattr(sections, "HOST_BYTES_MAX", (128 << 10) + 2000)
    refusal = await shop.refused("PATCH", "firewalls/web", {"rules": listed("tcp/443@2001:db8::/32")}, who="acme")
    assert refusal == "conflict: instance b can get no more rules: use fewer, or contact support"
    assert await enforced(shop) == before
    assert (await shop.ask("GET", "firewalls/web"))["inbound"]["open"] == ["tcp/443", "icmp"]


async def test_names_and_limits(shop, monkeypatch):
    web = await add(shop, "web")
    for name in ("none", web["firewall_id"], "a b"):
        assert "cannot name a firewall" in await shop.refused("POST", "firewalls", {"name": name}, who="zeta")
    assert await code_of(shop, "POST", "firewalls", {"name": "Web"}) == "name-taken"
    assert "has no rule tcp/23" in await shop.refused("PATCH", "firewalls/web", {"remove_rules": ["tcp/23"]})
    assert await code_of(shop, "POST", "firewalls", {"name": "web", "owner": "zeta"}) == "access-denied"
    await add(shop, "web", who="zeta")
    assert await code_of(shop, "GET", "firewalls/web", who="admin") == "name-ambiguous"

    monkeypatch.setattr(firewalls, "PER_OWNER_MAX", 2)
    monkeypatch.setattr(firewalls, "MEMBERS_MAX", 1)
    racing = [shop.send("POST", "firewalls", {"name": name}) for name in "abc"]
    assert sorted(one.status_code for one in await asyncio.gather(*racing)) == [201, 201, 409]
    await shop.order("a", firewalls=["web"])
    await shop.order("b")
    assert await code_of(shop, "PATCH", "instances/b", {"firewalls": ["web"]}) == "limit-reached"

    await shop.ask("DELETE", "customers/zeta")
    assert (await shop.ask("GET", "firewalls", owner="zeta"))["items"] == []


async def test_suspended_importing_and_offline_members_follow_and_a_transferred_one_does_not(shop):
    await add(shop, "web", "tcp/22")
    for name, node_id in (("suspended", "h1"), ("sold", "h1"), ("offline", "h2")):
        await shop.order(name, firewalls=["web"], node_id=node_id, over_quota=True)
    source = {"source_uuid": "3f2b8c1e-7a45-4d09-9c6e-5b1d2e8f0a73", "source_disk_bytes": 10 * GIB}
    request = {"name": "imported", "owner": "acme", "node_id": "h1", "over_quota": True, **source}
    await shop.ask("POST", "imports", request)
    for _ in range(2):
        await shop.ask("POST", "imports", request | {"firewalls": ["web"], "allow": []})
    await shop.ask("PATCH", "instances/suspended", {"suspended": True})
    assert (await shop.ask("POST", "instances/sold/transfer", {"owner": "zeta"}))["instance"]["firewalls"] == []
    await shop.database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = 'h2'")

    await change(shop, rules=listed("tcp/443"))
    followed = {name: ["tcp/443"] for name in ("suspended", "offline", "imported")}
    assert await enforced(shop) == followed | {"sold": ["tcp/22"]}
    await shop.obeys("h1")
    states = {one["name"]: one["state"] for one in (await shop.ask("GET", "instances", node_id="h1"))["items"]}
    assert states == {"suspended": "stopped", "sold": "running", "imported": "importing"}

    await shop.ask("POST", "customers/acme/suspend", {"why": "unpaid"})
    assert "suspended" in await shop.refused("PATCH", "firewalls/web", {"rules": []}, who="acme")
    await shop.ask("PATCH", "firewalls/web", {"rules": []})


async def test_a_cold_migration_goes_on_and_arrives_with_the_last_rules(shop):
    await add(shop, "web", "tcp/22")
    await shop.order("a", firewalls=["web"])
    await shop.obeys()
    await shop.ask("POST", "instances/a/move", {"live": False})
    for port in range(1, 20):
        await change(shop, rules=listed(f"tcp/{port}"))
        await shop.obeys()
        await shop.work()
        if (shown := await shop.ask("GET", "instances/a"))["workflow"]["state"] != "running":
            break
    assert (shown["workflow"]["state"], shown["node_id"], shown["state"]) == ("succeeded", "h2", "running")
    assert (await enforced(shop))["a"] == [f"tcp/{port}"]


@pytest.mark.parametrize(("stage", "node_id", "state"), [(KEPT, "h1", "cancelled"), (RELEASED, "h2", "succeeded")])
async def test_only_closing_a_port_cancels_a_live_migration_and_either_host_gets_the_new_rules(
    shop, hosts, stage, node_id, state
):
    await add(shop, "web", "tcp/22", "tcp/443")
    await shop.ask("PATCH", "instances/web", {"firewalls": ["web"]})
    await hosts.sign("h1")
    await hosts.begin()
    assert await code_of(shop, "PATCH", "firewalls/web", {"add_rules": listed("tcp/80")}) == "instance-busy"
    assert (await change(shop, description="no spec has this"))["description"]
    await change(shop, remove_rules=["tcp/22"])
    [leaving] = await hosts.entries("h1")
    assert (leaving.move.cancelled, rules.allow_texts(leaving.network_policy)) == (True, ["tcp/443"])
    await hosts.sign("h1", stage, reason="cancelled")
    await hosts.sign("h2")
    await hosts.sign("h1")
    assert (await hosts.shown())[:2] == (node_id, state)
    assert (await enforced(shop))["web"] == ["tcp/443"]
    assert ("removed a rule" in (await shop.ask("GET", "instances/web"))["workflow"]["message"]) == (stage == KEPT)


async def test_an_instance_takes_its_firewalls_back_as_it_shows_them(shop):
    for name in ("web", "admin"):
        await add(shop, name)
    await shop.order("a", firewalls=["web", "admin"])
    kept = (await shop.ask("GET", "instances/a"))["firewalls"][:1]
    assert (await shop.ask("PATCH", "instances/a", {"firewalls": kept}, who="acme"))["firewalls"] == kept
    assert "firewalls" in await shop.refused("PATCH", "instances/a", {"firewalls": [{"id": 1}]}, who="acme")


async def test_a_restored_firewall_overwrites_no_newer_spec(shop):
    await add(shop, "web", "tcp/22", "tcp/443")
    await add(shop, "other", "tcp/25")
    await shop.order("a", firewalls=["web", "other"])
    await shop.order("b", node_id="h2")
    backup = await back_up(shop)
    lost = await change(shop, remove_rules=["tcp/22"], add_rules=listed("tcp/80"))
    await backup.restore(reporting=())
    assert await code_of(shop, "PATCH", "firewalls/other", {"rules": []}) == "database-restored"

    await backup.report("h1", "h2")
    await reconnect(shop)
    assert (await shop.ask("GET", "firewalls/web"))["outdated"]
    assert await code_of(shop, "PATCH", "firewalls/web", {"add_rules": listed("tcp/81")}) == "database-restored"
    assert await code_of(shop, "PATCH", "instances/b", {"firewalls": ["web"]}) == "database-restored"
    await change(shop, "other", rules=listed("tcp/26"))
    await shop.ask("PATCH", "instances/a", {"firewalls": ["other", "web"]}, who="acme")
    assert (await enforced(shop))["a"] == ["tcp/26", "tcp/443", "tcp/80"]

    [(firewall_id, decision)] = (await decisions(shop, "firewall")).items()
    assert "web of acme is outdated. h1 reports for a that it allows tcp/443, tcp/80." in decision["text"]
    recovered = await shop.ask("POST", f"firewalls/{firewall_id}/recover")
    assert (recovered["rules"], recovered["outdated"], await decisions(shop, "firewall")) == (lost["rules"], False, {})


async def test_a_forgotten_firewall_returns_with_its_id(shop):
    backup = await back_up(shop)
    web = await add(shop, "web", "tcp/443")
    await shop.order("a", firewalls=["web"])
    await backup.restore()
    await reconnect(shop)
    path = f"firewalls/{web['firewall_id']}"
    assert await code_of(shop, "GET", path) == "database-restored"
    assert (await shop.send("GET", path, who="zeta")).status_code == 404
    assert "is forgotten" in (await decisions(shop, "firewall"))[web["firewall_id"]]["text"]

    await add(shop, "web")
    assert await code_of(shop, "POST", f"{path}/recover", who="admin") == "name-taken"
    recovered = await shop.ask("POST", f"{path}/recover", {"name": "former"})
    assert [recovered[key] for key in ("firewall_id", "owner", "rules")] == [web["firewall_id"], "acme", web["rules"]]
    await change(shop, "former", rules=[])
    assert await enforced(shop) == {"a": ["icmp"]}


async def reconnect(shop):
    """The played hosts keep their sessions, whereas real ones connect again after a restore."""
    await shop.database.query("UPDATE node_sessions SET connected_at = (SELECT max(restored_at) FROM restore_doubts)")


async def test_a_host_cannot_report_its_way_into_another_customers_firewall(shop):
    web = await add(shop, "web", "tcp/443")
    entry = (await instances.get(shop.database, await shop.order("spy", owner="zeta"))).entry
    entry.changed_at_ms += 1
    entry.firewalls.add(firewall_id=web["firewall_id"], name="web", allow=["all"], changed_at_ms=2 * shop.now_ms)
    await shop.signs("h1", status(entry, carried=True), at_ms=shop.now_ms)
    assert (await shop.ask("GET", "instances/spy"))["firewalls"]

    changed = await change(shop, add_rules=listed("tcp/80"))
    assert (changed["members"], changed["outdated"], (await enforced(shop))["spy"]) == ([], False, [])
    assert (await shop.send("POST", f"firewalls/{web['firewall_id']}/recover")).status_code == 404


@pytest.mark.long
async def test_changes_orders_and_deletions_at_once_leave_200_members_in_step(shop):
    await add(shop, "web", "tcp/1", who="admin")
    small = {"owner": None, "plan": None, "memory_bytes": 16 << 20, "disk_bytes": GIB >> 3, "firewalls": ["web"]}
    await shop.ask("POST", "capacity/enable", {"node_ids": ["h1", "h2"], "vcpu_factor": 16})
    for number in range(200):
        await shop.order(f"vm-{number}", node_id=f"h{1 + number % 2}", runs=False, **small)
    await asyncio.gather(
        *(shop.ask("PATCH", "firewalls/web", {"add_rules": listed(f"tcp/{port}")}) for port in (2, 3)),
        *(shop.order(f"new-{node_id}", node_id=node_id, runs=False, **small) for node_id in ("h2", "h1")),
        shop.ask("PATCH", "instances/vm-0", {"firewalls": ["web"], "dhcp": False}),
        shop.ask("DELETE", "instances/vm-1"),
    )
    while await shop.controller.reconcile():  # each run writes a few members
        pass
    found = await enforced(shop)
    del found["vm-1"]
    assert (len(found), {frozenset(one) for one in found.values()}) == (201, {frozenset(ports(1, 3))})
