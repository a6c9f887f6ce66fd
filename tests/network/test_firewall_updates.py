"""A firewall with more members than a request writes itself."""

import asyncio

import pytest

from bettercompute.api import firewalls as routes
from bettercompute.controllers.instances import InstancesController
from bettercompute.services.instances import guards
from bettercompute.services.network import firewall_updates
from bettercompute.store import capacity, customers, instances
from bettercompute.vms import sections
from tests.instances.shop import api_context, context, folder, shop, store
from tests.instances.shop_restores import back_up, decisions
from tests.statement_log import logged

__all__ = ["api_context", "context", "folder", "shop", "store"]


@pytest.fixture(autouse=True)
async def members(shop, monkeypatch):
    monkeypatch.setattr(firewall_updates, "MEMBERS_AT_ONCE", 2)
    monkeypatch.setattr(firewall_updates, "MEMBERS_PER_STEP", 2)
    monkeypatch.setattr(firewall_updates, "HOSTS_PER_STEP", 1)
    monkeypatch.setattr(routes, "_WAIT_POLLS", 0)
    for name in ("web", "admin"):
        await shop.ask("POST", "firewalls", {"name": name}, who="acme")
    for name, node_id in {"a": "h1", "b": "h1", "c": "h1", "d": "h2"}.items():
        await shop.order(name, node_id=node_id, firewalls=["web", "admin"], runs=False)
    await shop.obeys()


async def allow(shop, *ports, firewall="web"):
    rules = [{"rule": f"tcp/{port}"} for port in ports]
    return (await shop.send("PATCH", f"firewalls/{firewall}", {"rules": rules}, who="acme", why="a test")).json()


async def with_port(shop, port):
    specs = [(await shop.spec(node_id)).full.instances for node_id in ("h1", "h2")]
    entries = (entry for spec in specs for entry in spec.instances)
    return "".join(sorted(one.name for one in entries if any(r.port_min == port for r in one.network_policy.ingress)))


async def run_controller(shop):
    await shop.turn_to(shop.now_ms + 2 * firewall_updates.RETRY_MS)
    while await shop.controller.reconcile():
        pass


async def test_the_request_locks_no_host_and_a_step_only_its_own(shop):
    async with shop.database.transaction() as other:
        await capacity.lock(other, node_ids=["h1", "h2"])
        with logged() as log:
            answer = await allow(shop, 80)
    assert (answer["pending_count"], len(answer["changes"])) == (4, 4)
    assert max(log.calls.values()) < 4
    assert await decisions(shop, "firewall") == {}

    for expected, other_host in {"ab": "h2", "abc": "h2", "abcd": "h1"}.items():
        async with shop.database.transaction() as other:
            await customers.lock(other, "acme")
            await capacity.lock(other, node_ids=[other_host])
            assert await InstancesController(shop.context).reconcile()  # a new one, as after a restart
        assert await with_port(shop, 80) == expected
    await run_controller(shop)
    assert not await shop.database.query("TABLE firewall_updates")
    [entry] = (await shop.ask("GET", "audit", action="instance.firewall", target="instance/d"))["items"]
    assert (entry["actor"], entry["why"]) == ("acme", "a test")


async def test_the_hosts_of_a_step_get_their_specs_in_one_run(shop, monkeypatch):
    await allow(shop, 80)
    monkeypatch.setattr(firewall_updates, "MEMBERS_PER_STEP", 4)
    monkeypatch.setattr(firewall_updates, "HOSTS_PER_STEP", 2)
    await shop.controller.reconcile()
    assert await with_port(shop, 80) == "abcd"


async def test_the_members_on_a_host_are_written_together_and_audited_one_by_one(shop, monkeypatch):
    monkeypatch.setattr(firewall_updates, "MEMBERS_AT_ONCE", 4)
    with logged() as log:
        await allow(shop, 80)
    assert log.calls["instances.put"] == 2
    entries = (await shop.ask("GET", "audit", action="instance.firewall"))["items"]
    assert sorted(one["target"] for one in entries) == [f"instance/{name}" for name in "abcd"]
    await run_controller(shop)
    assert await with_port(shop, 80) == "abcd"


async def test_the_answer_waits_for_the_members(shop, monkeypatch):
    monkeypatch.setattr(routes, "_WAIT_POLLS", 1_000)
    asking = asyncio.create_task(allow(shop, 80))
    while not asking.done():
        await shop.controller.reconcile()
    assert (await asking)["pending_count"] == 0


async def test_the_limit_of_rules_counts_changes_that_are_under_way(shop):
    await allow(shop, *range(1, 41))
    assert (await allow(shop, *range(101, 141), firewall="admin"))["code"] == "limit-reached"
    await shop.controller.reconcile()
    await allow(shop, 80)
    await allow(shop, *range(101, 141), firewall="admin")
    await run_controller(shop)
    assert [await with_port(shop, port) for port in (1, 80, 101)] == ["", "abcd", "abcd"]


async def test_members_on_a_host_that_has_filled_up_since_follow_later(shop, monkeypatch):
    await allow(shop, 80)
    with monkeypatch.context() as patch:
        full = await instances.weight_of_host(shop.database, "h1")
        patch.setattr(sections, "HOST_BYTES_MAX", full + guards.RESERVED_FOR_ACCESS_BYTES)
        await run_controller(shop)
    assert (await with_port(shop, 80), (await shop.ask("GET", "firewalls/web"))["pending_count"]) == ("d", 3)
    await run_controller(shop)
    assert await with_port(shop, 80) == "abcd"


@pytest.mark.parametrize(("reserve_is_free", "opened"), [(True, "abcd"), (False, "d")])
async def test_a_port_closes_on_a_host_that_has_filled_up_since(shop, monkeypatch, reserve_is_free, opened):
    await allow(shop, 22, 80)
    await run_controller(shop)
    await allow(shop, 80, *range(443, 447))
    with monkeypatch.context() as patch:
        full = await instances.weight_of_host(shop.database, "h1")
        reserve = guards.RESERVED_FOR_ACCESS_BYTES
        patch.setattr(sections, "HOST_BYTES_MAX", full + (reserve if reserve_is_free else reserve // 2))
        await run_controller(shop)
        assert [await with_port(shop, port) for port in (22, 80, 443)] == ["", "abcd", opened]
        assert (await shop.ask("GET", "firewalls/web"))["pending_count"] == 4 - len(opened)
        written = await instances_of_h1(shop)
        await run_controller(shop)
        assert await instances_of_h1(shop) == written
    await run_controller(shop)
    assert await with_port(shop, 443) == "abcd"
    assert not await shop.database.query("TABLE firewall_updates")


async def instances_of_h1(shop):
    return list((await shop.spec("h1")).full.instances.instances)


async def test_outgoing_traffic_ends_on_a_host_that_has_filled_up_since(shop, monkeypatch):
    await shop.ask("PATCH", "firewalls/admin", {"remove_rules": ["out:all"]}, who="acme")
    await run_controller(shop)
    await shop.ask("PATCH", "firewalls/web", {"remove_rules": ["out:all"]}, who="acme")
    monkeypatch.setattr(sections, "HOST_BYTES_MAX", await instances.weight_of_host(shop.database, "h1"))
    await run_controller(shop)
    assert all(spec.network_policy.egress for spec in await instances_of_h1(shop))


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("PATCH", "instances/a", {"firewalls": []}),
        ("POST", "instances/a/transfer", {"owner": "zeta"}),
        ("PATCH", "instances/a", {"remove_firewalls": ["admin"]}),
        ("PATCH", "instances/a", {"firewalls": ["web"]}),
        ("POST", "instances/a/move", {"live": False}),
    ],
)
async def test_a_member_that_changes_before_its_turn_gets_the_new_rules(shop, method, path, body):
    await allow(shop, 22)
    await run_controller(shop)
    await allow(shop, 443)
    await shop.ask(method, path, body)
    await run_controller(shop)
    assert (await with_port(shop, 22), await with_port(shop, 443)) == ("", "abcd")


async def test_the_preview_of_a_detachment_has_the_new_rules(shop):
    await allow(shop, 443)
    preview = await shop.ask("POST", "firewall-previews", {"instance": "a", "firewalls": []}, who="acme")
    detached = await shop.ask("PATCH", "instances/a", {"firewalls": []}, who="acme")
    assert (detached["allow"], detached["inbound"]) == (["tcp/443"], preview["after"])


async def test_an_import_that_is_detached_before_its_turn_gets_the_new_rules(shop):
    await allow(shop, 22)
    source = {"source_uuid": "3f2b8c1e-7a45-4d09-9c6e-5b1d2e8f0a73", "source_disk_bytes": 10 << 30}
    request = {"name": "e", "owner": "acme", "node_id": "h1", "over_quota": True, **source}
    await shop.ask("POST", "imports", request | {"firewalls": ["web"]})
    await allow(shop, 443)
    await shop.ask("POST", "imports", request | {"firewalls": []})
    await run_controller(shop)
    assert (await with_port(shop, 22), await with_port(shop, 443)) == ("", "abcde")


async def test_an_update_from_a_restored_database_overtakes_no_later_change(shop):
    await allow(shop, 80)
    backup = await back_up(shop)
    await allow(shop, 443)
    await run_controller(shop)
    await backup.restore(reporting=())
    await run_controller(shop)
    await backup.report("h1", "h2")
    await run_controller(shop)
    assert (await with_port(shop, 80), await with_port(shop, 443)) == ("", "abcd")
    assert len(await decisions(shop, "firewall")) == 1
