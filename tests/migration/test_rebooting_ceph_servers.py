"""Rollouts reboot hosts that are also Ceph servers. The test plays the hosts and the storage agent."""

import pytest

from bettercompute.store import pool_health
from tests.instances import played_pool
from tests.instances.migrating_hosts import hosts  # noqa: F401 - a fixture
from tests.instances.patching import Patching
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures


@pytest.fixture
async def patching(shop, hosts):
    await shop.database.query("UPDATE node_sessions SET capabilities = capabilities || '{reboot,script}'")
    await played_pool.add(shop, ["h1", "h2"])
    await report(shop)
    return Patching(shop, hosts)


async def report(shop, degradation="", *, age_s=0):
    async with shop.database.transaction() as transaction:
        await pool_health.put(
            transaction,
            played_pool.POOL,
            server_addresses=["192.0.2.1", "192.0.2.2"],
            degradation=degradation,
            asked_at_ms=shop.now_ms - 1000 * age_s,
        )
    await shop.database.query("UPDATE pools SET problem = '', due_at = compute_now() + interval '5 minutes'")


async def test_a_host_waits_if_ceph_has_degraded_during_its_drain(shop, patching):
    await patching.begin()
    await report(shop, "osd.7 is down")
    await patching.finish_move("h1", "h2")
    assert await patching.node() == "running : the host is empty, and waits for Ceph: pool fast: osd.7 is down"
    await patching.work(after_s=3600)
    assert (await patching.state(), await patching.sent(), await patching.enabled()) == ("running", [], ["h2"])
    await report(shop)
    await patching.work()
    assert await patching.sent() == ["h1"]
    await patching.end_command()
    assert (await patching.node("h2")).startswith("waiting ceph")
    assert await patching.enabled() == ["h1", "h2"]


async def test_only_a_status_that_was_requested_well_after_the_last_reboot_counts(shop, patching):
    await patching.begin(drain=False, max_concurrency="2")
    assert await patching.sent() == ["h1"]
    await patching.end_command(passes_check=False)
    await report(shop)
    await patching.work()
    assert "has just rebooted" in await patching.node("h2")
    await patching.work(after_s=70)
    await report(shop, age_s=20)
    await patching.work()
    assert ("has yet to report" in await patching.node("h2"), await patching.sent()) == (True, [])
    await report(shop)
    await patching.work()
    assert await patching.sent() == ["h2"]


async def test_an_old_status_or_a_failed_one_does_not_count(shop, patching):
    await report(shop, age_s=61)
    await patching.begin(drain=False)
    assert await patching.sent() == []
    await report(shop)
    await shop.database.query("UPDATE pools SET problem = 's1: Ceph does not answer'")
    await patching.work()
    assert await patching.node() == "waiting ceph: pool fast: its health is unknown: s1: Ceph does not answer"


async def test_a_second_rollout_waits_for_the_server_of_the_first_even_if_it_ignores_health(shop, hosts, patching):
    await patching.begin(["h1"], drain=False)
    second = Patching(shop, hosts)
    await second.begin(["h2"], drain=False)
    await shop.ask("POST", f"{second.path}/resume", {"ignore_ceph": True})
    await second.work()
    assert await second.node("h2") == "waiting ceph: pool fast: another of its Ceph servers is rebooting"
    assert await second.sent() == ["h1"]


@pytest.mark.parametrize(
    ("fields", "waits"), [({"drain": True}, True), ({"drain": True, "watch_ms": 0}, False), ({"drain": False}, False)]
)
async def test_a_script_waits_only_if_its_rollout_awaits_a_reboot(shop, patching, fields, waits):
    await report(shop, "osd.7 is down")
    await patching.begin(["h2"], kind="script.root", payload={"argv": ["true"]}, **fields)
    assert (await patching.node("h2")).startswith("waiting ceph") == waits
