"""A restored database learns where an instance has gone, and turns no migration back before it knows."""

import pytest

from bettercompute.daemon.instances.migration.handover import RELEASED, TAKEN
from bettercompute.protocol import messages
from bettercompute.store import instances
from bettercompute.vms import handover
from tests.instances.made_up_hosts import add_host
from tests.instances.migrating_hosts import hosts  # noqa: F401 - a fixture
from tests.instances.shop import api_context, at, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_restores import back_up, decisions

# ruff: noqa: F811 - fixtures


async def forget_migration(shop, hosts):
    """Migrate `web`, and restore an earlier database. Return the backup, and the instance, spec and costs."""
    backup = await back_up(shop)
    await shop.turn_to(at(1, 5))
    await hosts.begin()
    await hosts.sign("h1", RELEASED)
    await hosts.sign("h2", TAKEN)
    await hosts.sign("h1")
    await shop.turn_to(at(1, 10))
    web, costs = await shop.ask("GET", "instances/web"), await shop.costs()
    [entry] = await hosts.entries("h2")
    await backup.restore(reporting=())
    return backup, web, entry, costs


@pytest.mark.parametrize("order", [("h1", "h2"), ("h2", "h1")], ids="-".join)
async def test_a_migrated_instance_only_changes_its_host(shop, hosts, order):
    backup, web, _, costs = await forget_migration(shop, hosts)
    for node_id in order:
        await backup.report(node_id)
        assert await instances.count_addresses(shop.database, [web["instance_id"]]) == {web["instance_id"]: 1}
    await shop.controller.reconcile()
    found, kept = await shop.ask("GET", "instances/web"), ("node_id", "state", "created_at", "created_by")
    assert [found[key] for key in kept] == [web[key] for key in kept]
    assert (await shop.costs(), await decisions(shop, "adopted"), await decisions(shop, "host")) == (costs, {}, {})


async def test_an_instance_that_no_host_has_stays_lost_and_can_be_deleted(shop, hosts):
    backup, web, entry, _ = await forget_migration(shop, hosts)
    await backup.report("h1")
    entry.owner = "another"
    await hosts.sign("h2", entries=[entry])
    await hosts.sign("h1")
    found = await shop.ask("GET", "instances/web")
    assert (found["state"], found["reason"], found["owner"]) == ("lost", "host-unknown", web["owner"])
    assert not (await shop.spec("h1")).full.instances.instances
    assert list(await decisions(shop, "adopted")) == [web["instance_id"]]
    assert (await shop.ask("DELETE", "instances/web"))["state"] == "deleted"
    assert await instances.count_addresses(shop.database, [web["instance_id"]]) == {}


async def test_an_instance_that_no_host_has_is_billed_only_until_it_left(shop, hosts):
    backup, web, _, costs = await forget_migration(shop, hosts)
    await backup.report("h1")
    assert "may have been deleted" in await shop.refused(
        "POST", "ledger/accept", {"resource_ids": [web["instance_id"]]}
    )
    await shop.ask("DELETE", "instances/web")
    assert await decisions(shop, "adopted") == {}
    assert 0 < (await shop.costs())["web", "instance"] <= costs["web", "instance"] / 2


async def test_a_live_migration_that_times_out_overrules_no_host_that_has_not_reported(shop, hosts):
    await hosts.begin()
    await shop.database.query("UPDATE node_status SET attested_at = compute_now()")
    await (await shop.copy_database())()
    await shop.ask("POST", "recovery/resume", {"kind": "move", "id": None})
    before = await hosts.entries("h1")
    await hosts.vanish("h2")
    await shop.turn_to(at(1, 5))
    await hosts.sign("h1", messages.LIVE_MOVE_STAGE_SENDING)
    assert "h2 has not reported" in await shop.refused("POST", "instances/web/move/cancel")
    assert await hosts.entries("h1") == before


async def test_a_cold_migration_starts_nothing_if_a_third_host_has_the_instance(shop, hosts):
    await add_host(shop.database, "h3")
    await shop.ask("POST", "instances/web/move", {"live": False, "node_id": "h2"}, skip_store_check=True)
    before = await hosts.entries("h1")
    await (await shop.copy_database())()
    there = handover.later(before[0], now_ms=shop.now_ms, state=messages.INSTANCE_STATE_RUNNING)
    there.allocation_id = shop.context.world.ids.uuid7()
    await hosts.sign("h3", entries=[there])
    assert (await hosts.shown(), await hosts.entries("h1")) == (("h1", "failed", "overtaken"), before)
