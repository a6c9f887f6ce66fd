"""Private-only VMs and the networks of their plans. pool-a reaches only h1, and pool-b only h2."""

import asyncio
import dataclasses

import pytest

from bettercompute.billing.plans import Plan
from bettercompute.capacity.placement import Destination
from bettercompute.protocol import capabilities, messages
from bettercompute.services.customers import catalog
from bettercompute.services.migration import relocation
from bettercompute.store import instances, nodes
from tests.instances.address_site import MORE, Site
from tests.instances.shop import CLAIMS, api_context, context, folder, shop, store  # noqa: F401 - fixtures
from tests.polling import poll_async

# ruff: noqa: F811 - fixtures

PRIVATE = ("INSTANCE_PRIVATE_NETWORKS", "INSTANCE_PRIVATE_ONLY")
UNCHECKED = {"skip_store_check": True}


@pytest.fixture
async def site(shop):
    made, claimed = Site(shop), [*CLAIMS, *(getattr(capabilities, name) for name in (*MORE, *PRIVATE))]
    for node_id, subnet, cidr in (("h1", "a", "198.51.100.0/28"), ("h2", "b", "203.0.113.0/28")):
        async with shop.database.transaction() as transaction:
            wanted = capabilities.labels(claimed)
            await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, wanted=wanted)
        await label(shop, node_id, subnet)
        await made.sign(node_id)
        await shop.ask("POST", "networks", {"name": f"pool-{subnet}", "ranges": [cidr], "selector": f"subnet={subnet}"})
        await shop.ask("POST", "plans", {"name": f"in-{subnet}", "network": f"pool-{subnet}"})
    await shop.ask("PATCH", "customers/acme", {"plans": ["small", "in-a", "in-b"]})
    await shop.allow(networks=1, floating=9)
    await shop.ask("POST", "private-networks", {"name": "lan", "range": "10.0.0.0/24"}, who="acme")
    return made


async def label(shop, node_id, subnet):
    await shop.ask("PATCH", f"nodes/{node_id}/labels", {"set": {"subnet": subnet}})


def order_of(name, plan, **fields):
    return {"name": name, "image": "demo", "plan": plan, "join": ["lan"], "private_only": True, **fields}


async def order(site, name, plan):
    await site.shop.ask("POST", "instances", order_of(name, plan), who="acme")
    await site.sign(node_id := (await site.shop.ask("GET", f"instances/{name}"))["node_id"])
    return node_id


async def drained(shop, node_id="h1"):
    drain = await shop.ask("POST", "capacity/drain", {"node_id": node_id, "dry_run": True}, **UNCHECKED)
    return {one["name"]: one["node_id"] for one in drain["instances"]}


async def test_an_order_goes_to_the_hosts_of_its_plans_network(shop, site):
    assert [await order(site, f"a{n}", "in-a") for n in range(3)] == ["h1"] * 3
    assert await order(site, "b", "in-b") == "h2"
    named = order_of("named", "in-a", owner="acme", node_id="h2")
    assert "network 1" in await shop.refused("POST", "instances", named)
    await site.vanish("h1")
    assert "sold-out" in await shop.refused("POST", "instances", order_of("late", "in-a"), who="acme")


@pytest.mark.parametrize(("with_address", "other"), [("h1", "h2"), ("h2", "h1")])
async def test_an_order_prefers_a_host_to_which_a_free_address_is_bound(shop, site, with_address, other):
    async with shop.database.transaction() as transaction:
        wanted = capabilities.labels([capabilities.INSTANCE_UPSTREAM_MACS])
        await nodes.change_labels(transaction, node_id=with_address, source=nodes.SYSTEM, wanted=wanted)
    bound = {"address": "192.0.2.133", "mac_address": "02:00:00:a1:b2:c3", "node_id": with_address}
    await shop.ask("POST", "mac-addresses", {"items": [bound], "network": "rented"})
    await shop.ask("POST", "plans", {"name": "rented", "network": "rented"})
    await shop.ask("PATCH", "customers/acme", {"plans": ["rented"]})
    assert [await order(site, f"web{n}", "rented") for n in range(2)] == [with_address] * 2
    await site.vanish(with_address)
    assert await order(site, "late", "rented") == other


async def test_migrations_drains_and_recoveries_stay_there_unless_the_operator_names_a_host(shop, site):
    await order(site, "web", "in-a")
    assert await drained(shop) == {"web": None}
    for live in (True, False):
        assert "network 1" in await shop.refused("POST", "instances/web/move", {"live": live}, **UNCHECKED)
    await label(shop, "h2", "a")
    assert await drained(shop) == {"web": "h2"}
    await label(shop, "h2", "b")
    await site.vanish("h1")
    assert "network 1" in await shop.refused("POST", "instances/web/repair", {"host_is_off": True})
    await shop.ask("POST", "instances/web/repair", {"host_is_off": True, "node_id": "h2"})


async def test_a_vm_outside_the_network_can_be_resized_and_migrated_and_prefers_the_network(shop, site):
    await order(site, "web", "in-a")
    await label(shop, "h1", "b")
    await site.add(network="pool-b", nat=True)
    await site.assign("web")
    await site.sign("h1")
    assert await drained(shop) == {"web": "h2"}
    [entry] = await site.entries("h1")
    needed = await relocation.demand(shop.database, entry, Destination(), avoid=["h1"])
    assert [(one.key, one.values) for one in needed.preferred] == [("subnet", ("a",))]
    await shop.ask("POST", "plans", {"name": "more-in-a", "network": "pool-a", "vcpus": 2})
    await shop.ask("PATCH", "instances/web", {"plan": "more-in-a", "restart": True})


async def test_a_vm_changes_between_the_plans_with_which_it_could_be_ordered_on_its_host(shop, site):
    await order(site, "web", "in-a")

    async def switch(plan, request=shop.ask):
        return await request("PATCH", "instances/web", {"plan": plan, "restart": True}, who="acme")

    assert "plan in-b is not sold where instance web is" in await switch("in-b", shop.refused)
    assert "is not sold where" in await shop.refused("GET", "instances/web/quote", plan="in-b", who="acme")
    for plan in ("small", "in-a", "small"):
        assert (await switch(plan))["plan"] == plan
        await site.sign("h1")
    shop.app.state.context = dataclasses.replace(shop.app.state.context, nat_with_public_plans=False)
    assert "only sold with public addresses: choose another plan" in await switch("in-a", shop.refused)
    await remove_as_an_older_release(shop, "pool-b")
    assert "plan in-b is not available" in await switch("in-b", shop.refused)


async def remove_as_an_older_release(shop, network):
    await shop.database.query(f"DELETE FROM networks WHERE name = '{network}'")


async def test_a_network_stays_while_a_plan_on_sale_names_it(shop, site):
    assert "plan in-b sells the network pool-b" in await shop.refused("DELETE", "networks/pool-b")
    await shop.ask("PATCH", "plans/in-b", {"network": "pool-a"})
    await shop.ask("DELETE", "networks/pool-b")
    for plan in ("in-a", "in-b"):
        assert f"plan {plan} sells" in await shop.refused("DELETE", "networks/pool-a")
        await shop.ask("DELETE", f"plans/{plan}")
    await shop.ask("DELETE", "networks/pool-a")


@pytest.mark.parametrize(("path", "term"), [("networks/spare", "network"), ("backup-plans/spare", "backup_plan")])
async def test_a_removal_waits_for_a_plan_that_is_being_added(shop, path, term):
    await shop.ask("POST", "networks", {"name": "spare", "ranges": ["192.0.2.0/28"]})
    await shop.ask("POST", "backup-plans", {"name": "spare"})

    async def is_waiting_or_done():
        waiting = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"
        return removal.done() or bool(await shop.database.query(waiting))

    async with shop.database.transaction() as transaction:
        await catalog.add_plan(shop.context, transaction, Plan(name="new", **{term: "spare"}), asked_by="admin")
        removal = asyncio.create_task(shop.refused("DELETE", path))
        await poll_async(is_waiting_or_done)
    assert "plan new" in await removal


async def test_a_plan_whose_network_was_removed_is_offered_nowhere_and_the_others_still_are(shop, site):
    await remove_as_an_older_release(shop, "pool-b")
    for who in ("admin", "acme"):
        offers = (await shop.ask("GET", "locations", who=who))["items"]
        assert {"in-a", "in-b"} & {plan for offer in offers for plan in offer["plans"]} == {"in-a"}


@pytest.mark.parametrize("dry_run", [True, False])
async def test_no_recovery_takes_a_network_whose_name_server_is_in_a_private_network(shop, site, dry_run):
    await site.order("web", "h1", join=["lan"])
    await shop.ask("POST", "networks", {"name": "other", "ranges": ["192.0.2.0/28"], "nameservers": ["10.0.0.53"]})
    await site.vanish("h1")
    refusal = await shop.refused("POST", "instances/web/repair", {"network": "other", "dry_run": dry_run})
    assert "the private network lan contains" in refusal
    await shop.ask("POST", "instances/web/repair", {"network": "pool-b", "dry_run": dry_run})


async def test_a_migration_for_another_plan_goes_to_that_plans_network(shop, site):
    await order(site, "web", "in-a")
    [entry] = await site.entries("h1")
    resized = messages.InstanceSpec()
    resized.CopyFrom((await instances.get(shop.database, entry.instance_id)).entry)
    resized.plan = "in-b"
    needed = await relocation.demand(shop.database, resized, Destination(), avoid=["h1"])
    assert [(one.key, one.values) for one in needed.network] == [("subnet", ("b",))]


async def test_a_floating_ip_comes_from_the_network_of_the_vms_that_lack_one(shop, site):
    assert "choose one of pool-a, pool-b" in await shop.refused("POST", "addresses", {"name": "early"}, who="acme")
    await site.add("early", who="acme", network="pool-a")
    await shop.ask("POST", "networks", {"name": "only-six", "ranges": ["2001:db8:100::/56"]})
    await shop.ask("POST", "plans", {"name": "six", "network": "only-six"})
    await shop.ask("PATCH", "customers/acme", {"plans": ["in-a", "in-b", "six"]})
    await order(site, "web", "in-b")
    refusal = await shop.refused("POST", "addresses/early/assign", {"instance": "web"}, who="acme")
    assert refusal.endswith("does not reach the host of instance web: take an address from pool-b instead")
    for name in ("public-1", "public-2"):
        await site.order(name, "h1", plan="in-a")
    assert (await site.add("late", who="acme", nat=True))["network"] == "pool-b"
    await site.assign("web", "late", who="acme")
    await site.sign("h2")
    assert (await site.add("spare", who="acme"))["network"] == "pool-a"
