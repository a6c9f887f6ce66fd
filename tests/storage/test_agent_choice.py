"""Which storage agent gets a disk's commands when some are connected but cannot use Ceph."""

import pytest

from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.storage.agent import StorageAgent
from bettercompute.services.storage import reconciler
from bettercompute.store import pool_probes, pools
from tests.instances.backup_requests import back_up
from tests.instances.hosting_site import GIB, until


@pytest.fixture
def faults(monkeypatch):
    """The reason with which each agent fails, by the order in which they are first used. No pause ever ends."""
    attempt, seen, reasons = StorageAgent._attempt, [], {}

    async def unless_broken(agent, kind, *arguments):
        if kind != "storage.check":
            if agent not in seen:
                seen.append(agent)
            if reason := reasons.get(f"s{seen.index(agent) + 1}"):
                raise HandlerFailed(reason, "it cannot use Ceph")
        return await attempt(agent, kind, *arguments)

    monkeypatch.setattr(StorageAgent, "_attempt", unless_broken)
    for name in ("_RETRY_MS", "_RETRY_LATE_MS"):
        monkeypatch.setattr(reconciler, name, 3_600_000)
    return reasons


async def is_idle(storage):
    return not await storage.database.query(
        "SELECT 1 FROM pool_disks WHERE due_at <= compute_now() UNION SELECT 1 FROM pools WHERE due_at <= compute_now()"
    )


async def agents_of_new_volume(storage, name):
    """Order a volume, and return the agents that were asked for it."""
    await storage.ask("POST", "volumes", {"name": name, "size_bytes": GIB})
    await until(lambda: is_idle(storage))
    sent = await storage.database.query("SELECT node_id, payload #>> '{disk,volume_name}' FROM commands ORDER BY id")
    return [node_id for node_id, volume_name in sent if volume_name == name]


async def read_status(storage):
    async with storage.database.transaction() as transaction:
        await pool_probes.request_pool_status(transaction, "fast")
        pools.wake_controller(transaction)
    await until(lambda: is_idle(storage))


async def test_a_paused_vm_is_backed_up_although_ceph_refuses_the_first_agent(faults, storage):
    await storage.add_pool(hosts=("h1",), agents=("s1", "s2"))
    web = await storage.create("web", pool="fast", volumes=[GIB])
    faults["s1"] = "access-denied"
    assert (await back_up(storage, web, name="nightly"))["state"] == "succeeded"


async def test_failing_agents_are_passed_over_until_a_status_shows_that_they_work(faults, storage):
    await storage.add_pool(hosts=(), agents=("s1", "s2", "s3"))
    await until(lambda: is_idle(storage))
    faults.update(s1="no-answer", s2="wrong-cluster")
    assert await agents_of_new_volume(storage, "first") == ["s1", "s2", "s3"]
    assert await agents_of_new_volume(storage, "second") == ["s3"]

    faults["s3"] = "ceph-failed"
    assert await agents_of_new_volume(storage, "paused") == ["s3"], "when all fail, the retry waits"

    faults.clear()
    await read_status(storage)
    assert await agents_of_new_volume(storage, "third") == ["s1"]


async def test_a_failed_status_spares_disks_the_wait_for_that_agent(faults, storage):
    await storage.add_pool(hosts=(), agents=("s1", "s2"))
    await until(lambda: is_idle(storage))
    faults["s1"] = "no-answer"
    await read_status(storage)
    assert await agents_of_new_volume(storage, "first") == ["s2"]

    faults["s2"] = "still-open"
    assert await agents_of_new_volume(storage, "busy") == ["s2"], "another agent would give the same answer"


@pytest.mark.long
async def test_a_paused_vm_is_backed_up_although_the_first_agent_takes_no_snapshots(faults, storage, monkeypatch):
    await storage.add_pool(hosts=("h1",), agents=("s1", "s2"))
    web = await storage.create("web", pool="fast", volumes=[GIB])
    attempt, seen = StorageAgent._attempt, []

    async def refuse(*_):
        raise HandlerFailed("ceph-failed", "rbd is broken")

    async def with_first_broken(agent, kind, payload, cluster):
        if kind == "storage.disk":
            seen.append(agent)
            if agent is seen[0]:
                cluster = type("Broken", (type(cluster),), {"create_snapshot": refuse})(storage.ceph, "fast")
        return await attempt(agent, kind, payload, cluster)

    monkeypatch.setattr(StorageAgent, "_attempt", with_first_broken)
    assert (await back_up(storage, web, name="nightly"))["state"] == "succeeded"
