"""Quotas, plans, suspension, links and tokens, as docs/customers/ promises them."""

import json

import pytest

from bettercompute.services.instances import suspension
from bettercompute.store import capacity, instances
from bettercompute.workflows.backup_plans import Plan
from tests.instances.shop import DAY_MS, GIB, HOUR_MS, YEAR, api_context, at, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_gpus import gpus  # noqa: F401 - a fixture
from tests.instances.streaming_site import STORE

# ruff: noqa: F811 - fixtures

ORDER = {"name": "web", "image": "demo", "plan": "small"}


async def states(shop):
    found = (await shop.ask("GET", "instances", owner="acme"))["items"]
    return {one["name"]: one["state"] + ", suspended" * one["suspended"] for one in found}


async def payloads(shop, kind):
    return [json.loads(row["payload"]) for row in await shop.events(kind)]


async def test_an_instance_counts_until_its_host_has_signed_the_deletion(shop):
    await shop.allow(instances=1)
    await shop.order("first")
    says = "over-quota: the quota instances of acme is 1, with 1 in use, and this needs 1 more: "
    assert (
        await shop.refused("POST", "instances", ORDER, who="acme")
        == says + "give something up, or contact support to raise it"
    )
    assert (await shop.refused("POST", "instances", ORDER | {"owner": "acme"})).startswith(says + "raise it")
    await shop.ask("DELETE", "instances/first", who="acme")
    assert "over-quota" in await shop.refused("POST", "instances", ORDER, who="acme")
    await shop.obeys()
    await shop.ask("POST", "instances", ORDER, who="acme")
    await shop.order("further", over_quota=True)
    await shop.ask("POST", "instances/further/restart", who="acme")


async def test_each_quota_refuses_what_adds_to_it_and_nothing_else(shop, gpus):
    await gpus.add("g1")
    await shop.ask("POST", "networks", {"name": "public", "ranges": ["203.0.113.0/28", "2001:db8::/48"]})
    await shop.ask("POST", "plans", {"name": "open", "network": "public"})
    await shop.ask("PATCH", "customers/acme", {"plans": ["small", "large", "open"]})
    await shop.order("web")
    booking = {"gpus": 2, "duration_ms": HOUR_MS}
    for quota, enough, request in (
        ("vcpus", 4, ("PATCH", "instances/web", {"plan": "large", "restart": True})),
        ("disk_bytes", 11 * GIB, ("PATCH", "instances/web", {"add_volumes": [GIB], "restart": True})),
        ("snapshots", 1, ("POST", "instances/web/snapshots", None)),
        ("backups", 1, ("POST", "instances/web/backup", None)),
        ("gpus", 2, ("POST", "bookings", booking)),
        ("addresses", 1, ("POST", "instances", ORDER | {"name": "open", "plan": "open"})),
    ):
        await shop.allow(**{quota: enough - 1})
        assert f"the quota {quota.removesuffix('_bytes')} of acme" in await shop.refused(*request, who="acme")
        await shop.allow(**{quota: enough})
        await shop.ask(*request, who="acme")
        await shop.obeys()
        assert (await shop.ask("GET", "account", who="acme"))["held"][quota] == enough
        await shop.work()
        await shop.allow(**{quota: None if quota in ("vcpus", "disk_bytes") else enough})
    await shop.ask("POST", "instances/web/backup", {"keep": 1}, who="acme")
    await shop.allow(gpus=7)
    whole_node = booking | {"gpus": 1, "binding": "node", "owner": "acme", "starts_at": f"{YEAR}-02-01T00:00:00Z"}
    assert "this needs 8 more" in await shop.refused("POST", "bookings", whole_node)


async def test_the_remains_of_a_repair_count_only_once_they_are_started(shop):
    await shop.order("web", node_id="h2")
    await shop.allow(instances=1)
    await shop.database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = 'h2'")
    await shop.ask("POST", "instances/web/repair", {})
    assert "over-quota" in await shop.refused("POST", "instances/web-old/start", who="acme")
    await shop.allow(instances=2)
    assert not (await shop.ask("POST", "instances/web-old/start", who="acme"))["left_over"]


async def test_a_change_of_plan_checks_the_room_first_and_frees_none_before_the_restart(shop):
    await shop.ask("POST", "plans", {"name": "huge", "memory_bytes": 512 * GIB})
    await shop.ask("POST", "plans", {"name": "elsewhere", "selector": "site=other"})
    await shop.ask("POST", "plans", {"name": "thin", "disk_bytes": GIB})
    await shop.ask("PATCH", "customers/acme", {"plans": ["small", "large", "huge", "elsewhere", "thin"]})
    key = await shop.order("web", plan="large", deny_out=["tcp/25"])
    before = await instances.get(shop.database, key)
    for plan, says in (("huge", "sold-out"), ("elsewhere", "sold-out"), ("thin", "cannot shrink"), ("", "no plan")):
        refusal = await shop.refused("PATCH", "instances/web", {"plan": plan, "restart": True}, who="acme")
        assert (says in refusal, "h1" in refusal) == (True, False), refusal
    assert "allow a restart" in await shop.refused("PATCH", "instances/web", {"plan": "small"}, who="acme")
    assert "fixes its size" in await shop.refused("PATCH", "instances/web", {"vcpus": 2, "restart": True})
    assert await instances.get(shop.database, key) == before

    async def vcpus_taken():
        return (await capacity.allocation(shop.database, allocation_id=before.entry.allocation_id)).share.vcpus

    changed = await shop.ask("PATCH", "instances/web", {"plan": "small", "restart": True}, who="acme")
    assert (changed["state"], changed["vcpus"], changed["deny_out"], await vcpus_taken()) == (
        "starting",
        1,
        ["tcp/25"],
        4,
    )
    await shop.obeys()
    assert await vcpus_taken() == 1
    [event] = await payloads(shop, "instance.settings-changed")
    assert event["before"] == {"plan": "large", "vcpus": 4, "memory_bytes": 8 * GIB}
    assert event["after"] == {"plan": "small", "vcpus": 1, "memory_bytes": GIB}
    for who in ("acme", "admin"):
        texts = [one["text"] for one in (await shop.ask("GET", "instances/web/timeline", who=who))["items"]]
        assert sum("memory from 8 GiB to 1 GiB" in text for text in texts) == 1, texts


async def test_an_instance_keeps_the_version_and_the_hosts_of_its_plan(shop):
    await shop.ask("PATCH", "nodes/h1/labels", {"set": {"disk": "nvme"}})
    await shop.ask("PATCH", "plans/small", {"selector": "disk=nvme"})
    await shop.order("web")
    await shop.ask("DELETE", "plans/small")
    assert (await shop.ask("GET", "account", who="acme"))["plans"] == ["large"]
    assert (await shop.ask("GET", "instances/web"))["plan_version"] == 2
    assert "no-room" in await shop.refused("POST", "instances/web/move", {})
    assert (await shop.ask("POST", "plans", {"name": "small"}))["version"] == 3


async def test_a_suspension_stops_every_guest_and_its_end_starts_only_those(shop, monkeypatch):
    monkeypatch.setattr(suspension, "_INSTANCES_MAX", 2)
    for name in ("runs", "rests", "single", "later-single", "moves"):
        await shop.order(name)
    await shop.order("away", node_id="h2")
    await shop.order("theirs", owner="zeta")
    await shop.add_token("plain", owner="acme")
    await shop.ask("POST", "instances/rests/stop")
    await shop.ask("PATCH", "instances/single", {"suspended": True})
    await shop.ask("POST", "instances/moves/move", {"node_id": "h2"})

    assert not (await shop.ask("POST", "customers/acme/suspend", {"why": "unpaid"}))["settled"]
    for who in ("acme", "plain"):
        assert "suspended" in await shop.refused("POST", "instances/away/restart", who=who)
        assert "suspended" in await shop.refused("GET", "instances/away/tunnel", who=who)
    assert (await shop.ask("GET", "account", who="acme"))["why"] == ""
    assert "customers resume acme" in await shop.refused("POST", "instances", ORDER | {"owner": "acme"})
    await shop.close_days()
    await shop.obeys("h1")
    shown = await shop.ask("GET", "customers/acme")
    assert (shown["settled"], shown["not_off"], shown["why"]) == (True, ["away"], "unpaid")
    assert "customers resume" in await shop.refused("PATCH", "instances/runs", {"suspended": False})
    assert "customers resume" in await shop.refused("POST", "instances/runs/start")
    await shop.ask("PATCH", "instances/later-single", {"suspended": True})
    assert "unpaid" not in str(await shop.ask("GET", "instances/runs/timeline", who="acme"))

    await shop.ask("POST", "customers/acme/resume")
    for _ in range(9):
        await shop.close_days()
        await shop.obeys()
        await shop.work()
    assert await states(shop) == {
        **dict.fromkeys(("runs", "moves", "away"), "running"),
        **dict.fromkeys(("single", "later-single"), "stopped, suspended"),
        "rests": "stopped",
    }
    assert (await shop.ask("GET", "instances/theirs"))["state"] == "running"
    assert (await shop.ask("GET", "customers/acme"))["settled"]
    assert [one["action"] for one in await payloads(shop, "customer.changed")][-2:] == ["suspended", "resumed"]


async def test_a_suspended_customers_backups_do_not_expire(shop):
    shop.web = await instances.get(shop.database, await shop.order("web"))
    await shop.follow(Plan(name="nightly", store=STORE.name, spread_ms=0, keep_daily=1))
    await shop.turn_to(at(1, 2))
    await shop.work()
    [kept] = await shop.names()
    await shop.ask("POST", "customers/acme/suspend")
    await shop.obeys()
    for day in (2, 3):
        await shop.turn_to(at(day, 2))
        await shop.work()
    assert (await shop.names(), await shop.events("backup.overdue")) == ([kept], [])


async def test_a_customer_is_removed_only_without_belongings_and_its_name_stays_taken(shop):
    await shop.order("web")
    assert "still has instances (1)" in await shop.refused("DELETE", "customers/acme")
    await shop.ask("DELETE", "instances/web")
    await shop.obeys()
    await shop.ask("DELETE", "customers/acme")
    await shop.ask("GET", "ledger/costs", owner="acme")
    await shop.ask("DELETE", "customers/zeta")
    await shop.ask("POST", "customers", {"name": "Zeta"})  # nothing was ever counted for zeta
    for path in ("ledger", "ledger/costs"):
        assert "write Zeta" in await shop.refused("GET", path, owner="zeta")
        assert "never had anything" in await shop.refused("GET", path, owner="nobody")
    assert "unauthenticated" in await shop.refused("GET", "me", who="acme")
    for path, body in (("customers", {"name": "Acme"}), ("instances", ORDER | {"owner": "acme"})):
        assert "was removed" in await shop.refused("POST", path, body)
    await shop.order("web", owner="org/Team")
    assert "write org/Team" in await shop.refused("POST", "customers", {"name": "org/team"})
    await shop.ask("POST", "customers", {"name": "org/Team"})
    assert (await shop.ask("POST", "customers/org%2FTeam/suspend"))["not_off"] == ["web"]


async def test_a_link_is_good_once_and_not_for_long(shop):
    async def use(link):
        return await shop.http.post("/v1/sessions/link", json={"code": link["url"].partition("#link=")[2]})

    first, second, third = [await shop.ask("POST", "customers/acme/links", {"self_service": True}) for _ in range(3)]
    shop.tokens["linked"] = (await use(first)).json()["token"]
    me = await shop.ask("GET", "me", who="linked")
    assert (me["owner"], me["self_service"], (await use(first)).status_code) == ("acme", True, 401)
    await shop.ask("DELETE", f"api-tokens/{me['name']}")
    assert ((await use(second)).status_code, (await shop.send("GET", "me", who="linked")).status_code) == (401, 401)
    third = await shop.ask("POST", "customers/acme/links")
    await shop.turn_to(shop.now_ms + 300_000)
    assert (await use(third)).status_code == 401
    shop.tokens["linked"] = (await use(await shop.ask("POST", "customers/acme/links"))).json()["token"]
    assert "is a customer's" in await shop.refused("POST", "instances", ORDER, who="linked")


@pytest.mark.parametrize("keep_work", [False, True])
async def test_revoking_an_admin_ends_only_its_own_links_and_their_sessions(shop, keep_work):
    async def link_of(who):
        link = await shop.ask("POST", "customers/acme/links", {"self_service": True}, who=who)
        return {"code": link["url"].partition("#link=")[2]}

    await shop.add_token("leaver", role="admin")
    for who in ("leaver", "admin"):
        session = await shop.http.post("/v1/sessions/link", json=await link_of(who))
        shop.tokens[f"tab-of-{who}"] = session.json()["token"]
    unused = await link_of("leaver")
    await shop.ask("DELETE", "api-tokens/leaver", keep_work=keep_work)
    names = ("tab-of-leaver", "tab-of-admin", "acme")
    works = [(await shop.send("GET", "me", who=name)).is_success for name in names]
    assert works == [False, True, True]
    assert (await shop.http.post("/v1/sessions/link", json=unused)).status_code == 401


async def test_a_link_names_its_person_to_the_session_and_in_the_audit_log(shop):
    for person, shown in ((" Jane\nDoe\x1b", "Jane Doe"), ("", "acme")):
        link = await shop.ask("POST", "customers/acme/links", {"self_service": True, "person": person})
        session = await shop.http.post("/v1/sessions/link", json={"code": link["url"].partition("#link=")[2]})
        shop.tokens[shown] = session.json()["token"]
        me = await shop.ask("GET", "me", who=shown)
        assert (me["owner"], me["display_name"]) == ("acme", shown)
    for who in ("Jane Doe", "acme"):
        await shop.ask("POST", "instances", ORDER | {"name": who[:4].lower()}, who=who)
    entries = (await shop.ask("GET", "audit?action=instance.create"))["items"][:2]
    assert [entry["details"].get("person") for entry in entries] == [None, "Jane Doe"]
    assert entries[1]["text"] == "Jane Doe (link+operator+self-service:acme) created instance jane"


async def test_a_customer_makes_tokens_no_stronger_than_its_own_and_learns_no_others_name(shop):
    await shop.add_token("short", owner="acme", self_service=True, ttl_ms=HOUR_MS)
    made = await shop.add_token("zeta", who="short")
    assert (made["name"], made["owner"], made["expires_at"]) == ("zeta:acme", "acme", f"{YEAR}-01-01T00:59:59.000Z")
    for stronger in ({"role": "admin"}, {"owner": "zeta"}, {"login": "user"}, {"labels": {"a": "b"}}):
        assert "access-denied" in await shop.refused("POST", "api-tokens", {"name": "x", **stronger}, who="acme")
    assert "not-found" in await shop.refused("DELETE", "api-tokens/a-admin", who="acme")
    await shop.ask("DELETE", "api-tokens/zeta", who="acme")
    revoked = {one["name"] for one in await shop.ask("GET", "api-tokens") if one["revoked_at"]}
    assert revoked == {"zeta:acme"}


async def test_an_order_has_a_host_name_a_password_and_a_reference(shop):
    order = {"hostname": "Server.Example.com.", "password": "correct horse", "ssh_password": True, "reference": "A-7"}
    key = await shop.order("web", **order)
    entry = (await instances.get(shop.database, key)).entry
    assert (entry.hostname, entry.ssh_password, bool(entry.password_ref)) == ("server.example.com", True, True)
    assert [one["name"] for one in (await shop.ask("GET", "instances", reference="A-7"))["items"]] == ["web"]
    for wrong, says in (
        ({"name": "a.example.com"}, "--hostname"),
        ({"hostname": "a b"}, "is no host name"),
        ({"password": "short"}, "8 to 128"),
        ({"ssh_password": True}, "--password-file"),
        ({"hostname": "a.b", "node_id": "old"}, "no-room"),
        ({"vcpus": 9}, "fixes the size"),
    ):
        assert says in await shop.refused("POST", "instances", ORDER | wrong)


async def test_a_plans_title_changes_without_a_new_version(shop):
    before, texts = await shop.ask("GET", "plans/small"), {"title": "Starter", "description": "For <small> sites"}
    await shop.ask("PATCH", "plans/small", texts)
    assert await shop.ask("GET", "plans/small") == before | texts
    dearer = await shop.ask("PATCH", "plans/small", {"monthly": "999"})
    assert (dearer["version"], dearer["title"]) == (before["version"] + 1, "Starter")
    for title in ("a" * 61, "two\nlines"):
        assert "one line of up to 60 characters" in await shop.refused("PATCH", "plans/small", {"title": title})
