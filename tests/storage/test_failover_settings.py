"""A pool's failover wait, and the hosts that a pool with failover refuses."""

import pytest

from bettercompute.daemon.instances.storage.watch import PoolWatch
from bettercompute.daemon.storage.fences import Fences
from bettercompute.protocol import messages
from bettercompute.services.storage import colocation
from bettercompute.session import liveness
from tests.instances.hosting_site import until
from tests.storage.failing_over import finding


@pytest.mark.parametrize(
    ("is_older", "wait_ms"), [(False, 45_000), pytest.param(True, 105_000, marks=pytest.mark.long)]
)
async def test_the_agent_gets_the_pools_wait_only_for_a_host_that_disconnects_its_guests_in_time(
    storage, monkeypatch, is_older, wait_ms
):
    asked, fence = [], Fences.fence

    async def noted(self, cluster, payload, *, forced):
        asked.append(payload.unwatched_ms)
        return await fence(self, cluster, payload, forced=forced)

    async def first_look():
        return asked[:1]

    monkeypatch.setattr(liveness, "OUTAGE_MS", 10**9)  # a busy machine is no outage
    monkeypatch.setattr(Fences, "fence", noted)
    if is_older:
        monkeypatch.setattr(PoolWatch, "status_of", lambda _, pool: messages.PoolStatus(name=pool.name))
    await storage.add_pool(failover=True)
    assert "from 20s to 1h" in await storage.refused("PATCH", "pools/fast", {"failover_wait_ms": 19_000})
    assert (await storage.ask("GET", "pools/fast"))["failover_wait_ms"] == 20_000
    await storage.ask("PATCH", "pools/fast", {"failover_wait_ms": 45_000})
    await storage.create("web", pool="fast", node_id="h1")
    assert (await finding(storage, "pools.fences"))["level"] == ("warning" if is_older else "ok")
    await storage.isolate("h1")
    assert await until(first_look) == [wait_ms]


async def test_a_host_with_the_only_monitor_and_failover_exclude_each_other(storage):
    await storage.add_pool(failover=True)
    [monitor] = (await storage.ask("GET", "pools/fast"))["monitors"]
    joining = ("POST", "capacity/h1/pools", {"pool": "fast", "address": monitor.rpartition(":")[0]})
    assert "1 of 1 monitors" in await storage.refused(*joining)
    await storage.ask("PATCH", "pools/fast", {"failover": False})
    await storage.ask(*joining)
    assert "h1 could not be fenced" in await storage.refused("PATCH", "pools/fast", {"failover": True})
    assert not (await storage.ask("GET", "pools/fast"))["failover"]


async def test_every_pool_of_a_host_with_failover_needs_an_agent_on_another_machine(storage, monkeypatch):
    """The fence asks all pools of the host in turn, so a pool without an agent would stop the others' failover."""
    addresses_of = colocation.addresses_of

    async def with_s2_on_h1(queries, node_ids):
        return await addresses_of(queries, node_ids) | {"s2": [storage.address("h1")]}

    await storage.add_pool(failover=True)
    await storage.add_pool("archive", agents=("s2",))
    assert (await finding(storage, "pools.agents"))["level"] == "ok"
    monkeypatch.setattr(colocation, "addresses_of", with_s2_on_h1)
    problem = "h1 could not be fenced, because it runs every storage agent of the pool archive"
    found = await finding(storage, "pools.agents")
    assert (found["level"], problem in str(found)) == ("failed", True)
    await storage.ask("PATCH", "pools/fast", {"failover": False})
    assert (await finding(storage, "pools.agents"))["level"] == "ok"
    assert problem in await storage.refused("PATCH", "pools/fast", {"failover": True})

    await storage.ask("PATCH", "pools/archive", {"agents": ["s2", "s1"]})
    await storage.ask("PATCH", "pools/fast", {"failover": True})
    assert problem in await storage.refused("PATCH", "pools/archive", {"agents": ["s2"]})

    await storage.ask("DELETE", "capacity/h1/pools/archive")
    await storage.ask("PATCH", "pools/archive", {"agents": ["s2"]})
    joining = {"pool": "archive", "address": storage.address("h1")}
    assert problem in await storage.refused("POST", "capacity/h1/pools", joining)
