"""Backups and snapshots of pooled instances, on the simulated Ceph."""

import asyncio
import math
from types import SimpleNamespace

import pytest

from bettercompute.daemon.instances import rules
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.instances.storage import instance_snapshots
from bettercompute.daemon.storage.cluster import CephTimeout
from bettercompute.daemon.storage.simulated import SimulatedCluster
from bettercompute.services.storage import reconciler
from bettercompute.vms.storage.pool_snapshots import subject_of
from tests.instances.backup_requests import back_up
from tests.instances.hosting_site import GIB, until


async def has_snapshots(storage, instance, *kinds, volume_id=""):
    """Wait until Ceph has exactly these kinds of snapshots, and return the subjects."""

    async def found():
        subjects = sorted(map(subject_of, storage.image(instance, volume_id=volume_id).snapshots))
        return [one.partition("-")[0] for one in subjects] == list(kinds) and [subjects]

    return (await until(found))[0]


async def facts_of(storage, name):
    return (await storage.ask("GET", f"images/{name}"))["backup"]


async def snapshot(storage, instance, name, state="running"):
    await storage.ask("POST", f"instances/{instance['instance_id']}/snapshots", {"name": name})
    return await settled(storage, instance, state)


async def settled(storage, instance, state="running"):
    async def is_settled():
        found = await storage.get(instance)
        return found["state"] == state and {one["state"] for one in found["snapshots"]} <= {"taken"} and found

    return await until(is_settled)


async def test_a_chain_of_backups_survives_a_migration_and_keeps_one_snapshot(storage):
    await storage.add_pool()
    web = await storage.create("web", pool="fast", node_id="h1", volumes=[GIB])
    volume_id = web["volumes"][0]["volume_id"]
    assert (await back_up(storage, web, name="full"))["state"] == "succeeded"
    await storage.move(web, node_id="h2")
    web = await storage.ends(web, "succeeded")
    storage.write(web, b"saved\n", volume_id=volume_id)
    assert (await back_up(storage, web, name="next"))["state"] == "succeeded"
    assert storage.write(web, b"later\n", volume_id=volume_id) == "acknowledged"

    full, last = await facts_of(storage, "full"), await facts_of(storage, "next")
    assert (full["incremental"], last["incremental"]) == (False, True)
    for key in ("", volume_id):
        assert await has_snapshots(storage, web, "backup", volume_id=key) == [f"backup-{last['backup_id']}"]
    clone = await storage.create("clone", pool="fast", image="next")
    assert storage.content(clone, volume_id=volume_id) == b"boot\nsaved\nboot\n"


@pytest.mark.long
async def test_a_snapshot_migrates_with_its_instance_and_is_reverted_to_and_removed(storage):
    await storage.add_pool()
    web = await storage.create("web", pool="fast", node_id="h1")
    storage.write(web, b"good\n")
    await snapshot(storage, web, "good")
    storage.write(web, b"bad\n")
    await storage.move(web, node_id="h2")
    web = await storage.ends(web, "succeeded")

    await storage.do(web, "revert", "running", {"snapshot": "good"})
    assert storage.content(web) == b"boot\ngood\nboot\n"
    await has_snapshots(storage, web, "snapshot")
    await storage.ask("DELETE", f"instances/{web['instance_id']}/snapshots/good")
    await has_snapshots(storage, web)
    assert (await settled(storage, web))["snapshots"] == []


@pytest.mark.long
async def test_a_guest_goes_on_when_the_agent_is_late_and_that_snapshot_never_counts(storage, monkeypatch):
    await storage.add_pool(hosts=("h1",))
    web = await storage.create("web", pool="fast", volumes=[GIB])
    monkeypatch.setattr(instance_snapshots, "_HELD_S_MAX", 0)
    await storage.ask("POST", f"instances/{web['instance_id']}/snapshots", {"name": "late"})

    async def is_late():
        return (await storage.get(web))["reason"] == "snapshot-late"

    await until(is_late)
    assert (await storage.get(web))["state"] == "starting", "as during any snapshot"
    assert storage.write(web, b"goes on\n") == "acknowledged"
    await storage.ask("DELETE", f"instances/{web['instance_id']}/snapshots/late")
    await settled(storage, web)

    failed = await back_up(storage, web)
    assert (failed["state"], failed["reason"]) == ("failed", "snapshot-late")
    await storage.cut_off("s1")

    async def is_refused():
        return not (await storage.ask("GET", "pools/fast"))["agents"][0]["connected"]

    await until(is_refused)
    assert "no storage agent" in await storage.refused("POST", f"instances/{web['instance_id']}/backup", {})
    await storage.bring_back("s1")
    await has_snapshots(storage, web)


@pytest.mark.long
async def test_a_revert_that_stops_between_two_disks_is_undone_or_finished(storage):
    await storage.add_pool(hosts=("h1",))
    web = await storage.create("web", pool="fast", volumes=[GIB])
    volume_id, host = web["volumes"][0]["volume_id"], storage.hosts["h1"]
    await snapshot(storage, web, "good")
    for key in ("", volume_id):
        storage.write(web, b"later\n", volume_id=key)
    on_call, root = host.on_call, storage.image(web)

    async def fail_at_second_disk(method, key):
        if method == "revert" and b"later" not in root.content:
            raise InstanceFailed("pool-unreachable", "the pool does not answer")
        await on_call(method, key)

    host.on_call = fail_at_second_disk
    await storage.do(web, "revert", "failed", {"snapshot": "good"})
    assert (await storage.get(web))["reason"] == "snapshot-failed"
    assert (root.content, storage.content(web, volume_id=volume_id)) == (b"boot\n", b"boot\nlater\n")
    await storage.cut_off("h1")
    await storage.ask("POST", f"instances/{web['instance_id']}/revert/cancel", {})
    host.on_call = on_call
    await storage.bring_back("h1")
    await storage.becomes(web, "running")
    assert root.content == storage.content(web, volume_id=volume_id)
    await has_snapshots(storage, web, "snapshot")


@pytest.mark.long
async def test_an_instance_leaves_its_pool_with_its_last_write(storage):
    await storage.add_pool()
    web = await storage.create("web", pool="fast", node_id="h1")
    storage.write(web, b"kept\n")
    await storage.move(web, node_id="h2", no_pool=True)
    assert storage.disks(await storage.ends(web, "succeeded"))[""] == b"boot\nkept\nboot\n"


@pytest.mark.long
async def test_a_chain_and_half_a_revert_survive_a_failover(storage):
    await storage.add_pool(failover=True)
    web = await storage.create("web", pool="fast", node_id="h1", volumes=[GIB])
    volume_id, host = web["volumes"][0]["volume_id"], storage.hosts["h1"]
    await back_up(storage, web, name="full")
    await snapshot(storage, web, "good")
    for key in ("", volume_id):
        storage.write(web, b"later\n", volume_id=key)
    on_call, root = host.on_call, storage.image(web)

    async def hang_at_second_disk(method, key):
        if method == "revert" and b"later" not in root.content:
            await on_call("second disk", key)
        await on_call(method, key)

    host.on_call = hang_at_second_disk
    storage.block("h1", "second disk")
    await storage.ask("POST", f"instances/{web['instance_id']}/revert", {"snapshot": "good"})
    await storage.reaches("h1", "second disk")
    await storage.kill("h1")

    async def has_moved():
        storage.pass_time(10)
        return (await storage.get(web))["node_id"] == "h2"

    await until(has_moved)
    web = await settled(storage, web)
    assert [storage.content(web, volume_id=key) for key in ("", volume_id)] == [b"boot\nboot\n"] * 2
    await back_up(storage, web, name="next")
    assert (await facts_of(storage, "next"))["incremental"]
    await has_snapshots(storage, web, "backup", "snapshot")


@pytest.mark.long
async def test_a_restore_begins_a_new_chain_and_removes_the_snapshots(storage):
    await storage.add_pool(hosts=("h1",))
    web = await storage.create("web", pool="fast")
    storage.write(web, b"saved\n")
    await back_up(storage, web, name="first")
    await snapshot(storage, web, "old")
    storage.write(web, b"later\n")
    await storage.do(web, "rebuild", "running", {"image": "first"})
    assert (storage.content(web), (await settled(storage, web))["snapshots"]) == (b"boot\nsaved\nboot\n", [])

    await storage.do(web, "stop", "stopped")
    await back_up(storage, web, name="second")
    facts = await facts_of(storage, "second")
    assert (facts["incremental"], facts["consistency"]) == (False, "quiesced")
    assert "no snapshot of the last backup" in facts["why_whole"]


@pytest.mark.long
async def test_a_snapshot_of_many_disks_gets_more_time(storage, monkeypatch):
    await storage.add_pool(hosts=("h1",))
    web = await storage.create("web", pool="fast", volumes=[GIB] * 10)
    monkeypatch.setattr(instance_snapshots, "_HELD_S_MAX", 1)
    monkeypatch.setattr(instance_snapshots.InstanceSnapshots, "_request_and_wait", lambda *_: asyncio.Event().wait())
    assert "within 2 seconds" in (await back_up(storage, web))["message"]


@pytest.fixture
def failing(monkeypatch):
    """`rbd snap create` times out `failing.times` times. `failing.names` are the snapshots for which it has."""
    create, failing = SimulatedCluster.create_snapshot, SimpleNamespace(times=0, names=[])

    async def unless_failing(cluster, image, name):
        if len(failing.names) < failing.times and subject_of(name):
            failing.names.append(name)
            raise CephTimeout("Ceph has not answered")
        return await create(cluster, image, name)

    monkeypatch.setattr(SimulatedCluster, "create_snapshot", unless_failing)
    monkeypatch.setattr(instance_snapshots, "_UNHELD_S_MAX", 3600)
    for name in ("_RETRY_MS", "_RETRY_LATE_MS"):
        monkeypatch.setattr(reconciler, name, 200)
    return failing


async def problems_of_pool(storage):
    return (await storage.ask("GET", "pools/fast"))["problems"]


async def test_a_revert_shows_the_agents_error_and_goes_on_when_ceph_works_again(failing, storage):
    await storage.add_pool(hosts=("h1",))
    web = await storage.create("web", pool="fast")
    await snapshot(storage, web, "good")
    storage.write(web, b"bad\n")
    failing.times = math.inf
    await storage.ask("POST", "instances/web/revert", {"snapshot": "good"})
    [problem] = await until(lambda: problems_of_pool(storage))
    assert problem.endswith("s1: a snapshot could not be taken: Ceph has not answered")

    failing.times = 0
    await settled(storage, web)
    assert storage.content(web) == b"boot\nboot\n"

    async def has_no_problem():
        return not await problems_of_pool(storage)

    await until(has_no_problem)


@pytest.mark.long
async def test_a_snapshot_that_is_retried_after_the_guest_went_on_never_counts(failing, storage, monkeypatch):
    await storage.add_pool(hosts=("h1",))
    web = await storage.create("web", pool="fast", volumes=[GIB])
    monkeypatch.setattr(rules, "_BAD_IMAGE_FACTOR", 3600)
    ask = instance_snapshots.InstanceSnapshots._request_and_wait

    async def give_up_after_failure(*arguments):
        asking = asyncio.create_task(ask(*arguments))
        await until(lambda: failing.names)
        asking.cancel()
        await asyncio.wait([asking])
        raise TimeoutError

    monkeypatch.setattr(instance_snapshots.InstanceSnapshots, "_request_and_wait", give_up_after_failure)
    failing.times = math.inf
    await storage.ask("POST", "instances/web/snapshots", {"name": "late"})

    async def is_late():
        return (await storage.get(web))["reason"] == "snapshot-late"

    await until(is_late)
    monkeypatch.setattr(instance_snapshots.InstanceSnapshots, "_request_and_wait", ask)
    failing.times = 0
    await has_snapshots(storage, web, "snapshot")
    assert [one["state"] for one in (await storage.get(web))["snapshots"]] != ["taken"]
    storage.write(web, b"later\n")
    await storage.ask("POST", "instances/web/restart", {})  # a newer spec ends the host's pause
    await settled(storage, web)
    await storage.do(web, "revert", "running", {"snapshot": "late"})
    assert b"later" in storage.content(web)


@pytest.mark.long
@pytest.mark.parametrize("way_out", ["remove", "cancel", "delete"])
async def test_a_host_stops_waiting_for_a_snapshot_that_is_no_longer_wanted(failing, storage, monkeypatch, way_out):
    await storage.add_pool(hosts=("h1",))
    web = await storage.create("web", pool="fast")
    await snapshot(storage, web, "good")
    if way_out != "cancel":
        await storage.do(web, "stop", "stopped")
    failing.times = math.inf
    if way_out == "cancel":  # only a revert that has failed can be cancelled
        with monkeypatch.context() as patch:
            patch.setattr(instance_snapshots, "_UNHELD_S_MAX", 0)
            await storage.do(web, "revert", "failed", {"snapshot": "good"})
    else:
        await storage.ask("POST", "instances/web/snapshots", {"name": "never"})
    await until(lambda: problems_of_pool(storage))

    if way_out == "remove":
        await storage.ask("DELETE", "instances/web/snapshots/never")
        await storage.do(web, "start", "running")
    elif way_out == "cancel":
        await storage.do(web, "revert/cancel", "running")
    else:
        await storage.ask("DELETE", "instances/web")
        await storage.becomes(web, "deleted")
