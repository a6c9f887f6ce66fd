"""A rollout reboots one Ceph server at a time, and only after a storage agent has reported full redundancy."""

from dataclasses import replace

import pytest

from bettercompute.controllers import rollouts as controller
from bettercompute.daemon.storage.simulated import SimulatedCluster
from bettercompute.rollouts import ceph_servers
from bettercompute.services.storage import brakes, reboots
from bettercompute.store import pool_health
from tests.instances.hosting_site import until
from tests.storage.failing_over import leaves

DEGRADED = "7 of 32 placement groups are degraded or inactive"


@pytest.fixture(autouse=True)
def quick_steps(monkeypatch):
    monkeypatch.setattr(controller, "INTERVAL_MS", 250)
    monkeypatch.setattr(ceph_servers, "SETTLE_MS", 0)
    monkeypatch.setattr(reboots, "_STATUS_EVERY_MS", 250)


async def begin(storage, *nodes, **fields):
    body = {"kind": "node.reboot", "nodes": list(nodes), "max_concurrency": "1", **fields}
    return "rollouts/" + (await storage.ask("POST", "rollouts", body))["rollout_id"]


async def says(storage, path, text):
    """Wait until the rollout has this message or state, or is over. Return how many nodes have rebooted."""

    async def shown():
        rollout = await storage.ask("GET", path)
        return rollout if text in rollout["message"] or rollout["ended_at"] else None

    rollout = await until(shown)
    assert text in rollout["message"] or text == rollout["state"], rollout
    return rollout["nodes"]["succeeded"]


async def test_the_next_server_waits_until_ceph_has_recovered(storage, monkeypatch):
    describe, has_recovered = SimulatedCluster.describe, False

    async def degraded_by_a_reboot(cluster):
        has_rebooted = await storage.database.query("SELECT FROM commands WHERE kind = 'node.reboot'")
        return replace(await describe(cluster), degradation=DEGRADED if has_rebooted and not has_recovered else "")

    monkeypatch.setattr(SimulatedCluster, "describe", degraded_by_a_reboot)
    storage.ceph.state.osd_addresses += ["192.0.2.1", "192.0.2.2"]
    await storage.add_pool()
    path = await begin(storage, "h1", "h2", max_concurrency="2")
    assert await says(storage, path, f"pool fast: {DEGRADED}") == 1
    _, waiting = (await storage.ask("GET", f"{path}/nodes"))["items"]
    assert (waiting["node_id"], waiting["reason"]) == ("h2", "ceph")
    has_recovered = True
    assert await says(storage, path, "succeeded") == 2


@pytest.mark.long
async def test_a_degraded_cluster_holds_only_reboots_of_its_servers_until_an_operator_decides(storage):
    storage.ceph.state.osd_addresses.append("192.0.2.1")
    storage.ceph.state.degradation = DEGRADED
    await storage.add_pool()
    path = await begin(storage, "h1")
    assert await says(storage, path, DEGRADED) == 0
    assert await says(storage, await begin(storage, "h2"), "succeeded") == 1
    assert await says(storage, await begin(storage, "h1", kind="inventory.refresh"), "succeeded") == 1
    await storage.ask("POST", f"{path}/resume", {"ignore_ceph": True})
    assert await says(storage, path, "succeeded") == 1


@pytest.mark.long
async def test_an_agent_of_0_5_0_holds_no_rollout_but_cannot_vouch_for_known_servers(storage, monkeypatch):
    describe = SimulatedCluster.describe

    async def without_health(cluster):
        return replace(await describe(cluster), server_addresses=frozenset())

    async def knows_servers():
        async with storage.database.transaction() as transaction:
            await pool_health.request_status(transaction, "fast")
            [pool] = await pool_health.list_all(transaction)
        return pool.server_addresses

    monkeypatch.setattr(SimulatedCluster, "describe", without_health)
    storage.ceph.state.osd_addresses.append("192.0.2.1")
    storage.ceph.state.degradation = DEGRADED
    await storage.add_pool()
    assert await says(storage, await begin(storage, "h2"), "succeeded") == 1

    monkeypatch.setattr(SimulatedCluster, "describe", describe)
    await until(knows_servers)
    path = await begin(storage, "h1")
    assert await says(storage, path, DEGRADED) == 0

    monkeypatch.setattr(SimulatedCluster, "describe", without_health)
    assert await says(storage, path, "s1 is too old") == 0
    storage.ceph.state.degradation = ""
    monkeypatch.setattr(SimulatedCluster, "describe", describe)
    assert await says(storage, path, "succeeded") == 1


@pytest.mark.long
async def test_the_next_server_waits_for_an_osd_that_a_reboot_has_killed(storage, monkeypatch):
    describe = SimulatedCluster.describe

    async def one_osd_less_after_a_reboot(cluster):
        pool = await describe(cluster)
        has_rebooted = await storage.database.query("SELECT FROM commands WHERE kind = 'node.reboot'")
        return replace(pool, up_osd_addresses=pool.up_osd_addresses[1:]) if has_rebooted else pool

    monkeypatch.setattr(SimulatedCluster, "describe", one_osd_less_after_a_reboot)
    storage.ceph.state.osd_addresses += ["192.0.2.1", "192.0.2.1", "192.0.2.2"]
    await storage.add_pool()
    path = await begin(storage, "h1", "h2")
    assert await says(storage, path, "192.0.2.1 had 2 OSDs up before its reboot, and now has 1") == 1
    monkeypatch.setattr(SimulatedCluster, "describe", describe)
    assert await says(storage, path, "succeeded") == 2


@pytest.mark.long
@pytest.mark.parametrize("is_paused", [False, True])
async def test_a_failover_gets_the_host_that_a_waiting_rollout_has_disabled(storage, is_paused):
    storage.ceph.state.osd_addresses += ["192.0.2.1", "192.0.2.2", "192.0.2.3"]
    await storage.add_pool(hosts=("h1", "h2", "h3"), failover=True)
    over_half = int(storage.hosts["h1"].room.memory_bytes * 0.55) >> 30 << 30
    drained = await storage.create("drained", pool="fast", node_id="h1", memory_bytes=over_half)
    stranded = await storage.create("stranded", pool="fast", node_id="h3", memory_bytes=over_half)
    storage.held_at = "preparing"
    path = await begin(storage, "h1", "h2", "h3", drain=True)

    async def is_migrating():
        return (await storage.get(drained))["workflow"]

    await until(is_migrating)
    if is_paused:
        await storage.ask("POST", f"{path}/pause")
    else:
        storage.ceph.state.degradation = DEGRADED
        await storage.database.query("UPDATE pools SET degradation = $1", DEGRADED)
    await storage.kill("h3")
    storage.held_at = None
    await leaves(storage, stranded)
    assert (await storage.get(stranded))["node_id"] == "h1"
    assert [node["state"] for node in (await storage.ask("GET", f"{path}/nodes"))["items"]] == ["waiting"] * 3


@pytest.mark.long
async def test_no_drain_begins_while_a_failover_waits_for_capacity(storage):
    await storage.add_pool(hosts=("h1", "h2", "h3"), failover=True)
    over_half = int(storage.hosts["h1"].room.memory_bytes * 0.55) >> 30 << 30
    *_, stranded = [
        await storage.create(f"on-{node_id}", pool="fast", node_id=node_id, memory_bytes=over_half)
        for node_id in ("h1", "h2", "h3")
    ]
    await storage.kill("h3")

    async def lacks_capacity():
        storage.pass_time(31)
        return await brakes.hosts_needed_for_failover(storage.database)

    await until(lacks_capacity)
    path = await begin(storage, "h1", drain=True)
    await says(storage, path, "a VM of pool fast waits for capacity")
    assert [node["reason"] for node in (await storage.ask("GET", f"{path}/nodes"))["items"]] == ["failover"]
    await storage.ask("POST", f"instances/{stranded['instance_id']}/stop")

    async def has_begun():
        return not (await storage.ask("GET", path))["nodes"]["waiting"]

    await until(has_begun)


async def test_a_changed_host_whose_vms_have_failed_over_halts_the_rollout(storage):
    await storage.add_pool(failover=True)
    path = await begin(storage, "h1", "h2", pause_ms=600_000)

    async def is_h1_changed():
        return (await storage.ask("GET", path))["nodes"]["succeeded"]

    await until(is_h1_changed)
    await storage.host_is("h1", "")
    vm = await storage.create("web", pool="fast", node_id="h1")
    await storage.isolate("h1")
    await leaves(storage, vm)
    assert await says(storage, path, "1 node failed") == 0
