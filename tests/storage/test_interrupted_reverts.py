"""Whatever ends a pooled revert midway, no guest gets a half-reverted disk."""

import asyncio
from types import SimpleNamespace

import pytest

from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.instances.storage.simulated_snapshots import SimulatedSnapshots
from bettercompute.protocol import capabilities
from bettercompute.testing import memory_host
from tests.instances.backup_requests import back_up
from tests.instances.hosting_site import GIB, until
from tests.storage.failing_over import leaves

TORN = b"half rolled back\n"


@pytest.fixture
def ceph(monkeypatch):
    """While `ceph.fault` is `hangs` or `fails`, rolling `ceph.image` back to `ceph.names` stops halfway."""
    roll_back, ceph = SimulatedSnapshots.roll_back, SimpleNamespace(fault="", image=None, names="snapshot-")

    async def unless_faulty(self, image, name):
        if ceph.fault and name.startswith(ceph.names):
            async with self._pools.opened(image, "revert") as state:
                if is_faulty := state.images[image.name] is ceph.image:
                    ceph.image.content = TORN
            if is_faulty and ceph.fault == "fails":
                raise InstanceFailed("pool-unreachable", "the pool does not answer")
            if is_faulty:
                await asyncio.Event().wait()
        await roll_back(self, image, name)

    monkeypatch.setattr(SimulatedSnapshots, "roll_back", unless_faulty)
    return ceph


async def volume_is(storage, state):
    async def has_state():
        found = await storage.ask("GET", "volumes/data")
        return found["state"] == state and found

    return await until(has_state)


async def half_reverted(storage, ceph, fault, *, kind="standalone", hosts=("h1",), backup=""):
    """Return the VM `web`, whose revert has stopped within a disk of this kind, and what that disk had before."""
    await storage.add_pool(hosts=hosts, failover=len(hosts) > 1)
    await storage.ask("POST", "customers", {"name": "acme", "quotas": {"backups": 2, "snapshots": 1}})
    order = {"volumes": [GIB]} if kind == "own" else {}
    if kind in ("standalone", "boot"):
        volume = {"name": "data", "size_bytes": 10 * GIB, "owner": "acme"}
        await storage.ask("POST", "volumes", volume | ({"image": "demo"} if kind == "boot" else {}))
        order = {"attach": [{"volume": "data", "boot": kind == "boot"}]}
    web = await storage.create("web", pool="fast", node_id="h1", owner="acme", **order)
    volume_id = "" if kind in ("boot", "root") else web["volumes"][0]["volume_id"]
    if backup:
        await back_up(storage, web, name=backup)
    await storage.do(web, "snapshots", "running", {"name": "good"})
    storage.write(web, b"later\n", volume_id=volume_id)
    ceph.fault, ceph.image = fault, storage.image(web, volume_id=volume_id)
    before = ceph.image.content
    await storage.do(web, "revert", "failed" if fault == "fails" else "starting", {"snapshot": "good"})
    await until(lambda: ceph.image.content == TORN)
    return web, before


async def ends_as(ceph, before):
    assert ceph.image.content.startswith(before)
    await until(lambda: not any(name.startswith("revert-") for name in ceph.image.snapshots))


async def delete(storage, ceph, web):
    await storage.do(web, "delete", "deleted")
    await volume_is(storage, "detached")
    await until(lambda: not any(name.startswith("snapshot-") for name in ceph.image.snapshots))


@pytest.mark.long
@pytest.mark.parametrize(("fault", "kind", "backup"), [("hangs", "own", ""), ("fails", "standalone", "saved")])
async def test_a_reinstall_or_restore_puts_the_kept_volume_back(ceph, storage, fault, kind, backup):
    web, before = await half_reverted(storage, ceph, fault, kind=kind, backup=backup)
    await storage.ask("POST", "instances/web/rebuild", {"image": backup or "demo"})
    await storage.becomes(web, "running")
    await ends_as(ceph, before)


@pytest.mark.long
async def test_a_cancelled_reinstall_does_not_forget_a_cancelled_revert(ceph, storage):
    web, before = await half_reverted(storage, ceph, "fails", kind="root")
    await storage.cut_off("h1")
    for request in ("revert/cancel", "rebuild", "rebuild/cancel"):
        await storage.ask("POST", f"instances/web/{request}", {})
    await storage.bring_back("h1")
    await storage.becomes(web, "running")
    await ends_as(ceph, before)


@pytest.mark.parametrize(
    ("fault", "state"), [("hangs", "running"), pytest.param("fails", "stopped", marks=pytest.mark.long)]
)
async def test_the_volume_of_a_deleted_vm_is_put_back_when_it_is_attached(ceph, storage, fault, state):
    web, before = await half_reverted(storage, ceph, fault)
    await delete(storage, ceph, web)
    db = await storage.create("db", pool="fast", owner="acme")
    if state == "stopped":
        await storage.do(db, "stop", state)
    await storage.ask("POST", "volumes/data/attach", {"instance": "db"})
    await storage.becomes(db, state)
    await volume_is(storage, "attached")
    await ends_as(ceph, before)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["boot", "standalone"])
@pytest.mark.parametrize("state", ["running", "stopped"])
async def test_the_volume_of_a_deleted_vm_is_put_back_for_a_new_vm(ceph, storage, kind, state):
    web, before = await half_reverted(storage, ceph, "hangs", kind=kind)
    await delete(storage, ceph, web)
    await storage.cut_off("s1")  # so that the VM cannot start before it is stopped
    order = {"name": "db", "pool": "fast", "owner": "acme", "attach": [{"volume": "data", "boot": kind == "boot"}]}
    db = await storage.ask("POST", "instances", order | ({} if kind == "boot" else {"image": "demo"}))
    if state == "stopped":
        await storage.ask("POST", "instances/db/stop", {})
    await storage.bring_back("s1")
    await storage.becomes(db, state)
    await ends_as(ceph, before)


@pytest.mark.long
async def test_a_volume_keeps_its_undo_snapshot_through_a_failed_attach_and_a_transfer(ceph, storage):
    web, before = await half_reverted(storage, ceph, "fails")
    await delete(storage, ceph, web)
    ceph.names = "revert-"
    db = await storage.create("db", pool="fast", owner="acme")
    await storage.ask("POST", "volumes/data/attach", {"instance": "db"})
    await storage.becomes(db, "failed")
    await storage.ask("POST", "volumes/data/detach")
    await storage.becomes(db, "running")
    await volume_is(storage, "detached")
    ceph.fault = ""
    await storage.ask("POST", "customers", {"name": "zeta"})
    await storage.ask("POST", "volumes/data/transfer", {"owner": "zeta"})
    await storage.create("new", pool="fast", owner="zeta", attach=[{"volume": "data"}])
    await ends_as(ceph, before)


@pytest.mark.long
@pytest.mark.parametrize("state", ["running", "stopped"])
async def test_a_volume_that_is_grown_before_it_is_put_back_keeps_its_size(ceph, storage, state):
    web, before = await half_reverted(storage, ceph, "hangs")
    await delete(storage, ceph, web)
    await storage.ask("POST", "volumes/data/grow", {"size_bytes": 12 * GIB})
    db = await storage.create("db", pool="fast", owner="acme")
    if state == "stopped":
        await storage.do(db, "stop", state)
    await storage.ask("POST", "volumes/data/attach", {"instance": "db"})
    await storage.becomes(db, state)
    await volume_is(storage, "attached")
    await ends_as(ceph, before)
    assert ceph.image.size_bytes == 12 * GIB


@pytest.mark.long
async def test_a_running_vm_is_deleted_while_its_new_volume_is_put_back(ceph, storage):
    web, before = await half_reverted(storage, ceph, "hangs")
    await delete(storage, ceph, web)
    ceph.names, ceph.image.content = "revert-", b""
    db = await storage.create("db", pool="fast", owner="acme")
    await storage.ask("POST", "volumes/data/attach", {"instance": "db"})
    await until(lambda: ceph.image.content == TORN)
    await delete(storage, ceph, db)
    ceph.fault = ""
    await storage.create("new", pool="fast", owner="acme", attach=[{"volume": "data"}])
    await ends_as(ceph, before)


@pytest.mark.long
async def test_the_volume_is_put_back_if_the_host_dies_before_the_deletion(ceph, storage):
    web, before = await half_reverted(storage, ceph, "hangs", hosts=("h1", "h2"))
    await storage.kill("h1")
    await storage.ask("DELETE", "instances/web")
    await storage.ask("POST", "capacity/h1/lost", {"why": "it has burnt"})

    async def is_detached():
        storage.pass_time(31)
        return (await storage.ask("GET", "volumes/data"))["state"] == "detached"

    await until(is_detached)
    await delete(storage, ceph, web)
    await storage.create("db", pool="fast", owner="acme", attach=[{"volume": "data"}])
    await ends_as(ceph, before)


@pytest.mark.long
async def test_a_failover_undoes_a_cancelled_revert_of_an_old_daemon(ceph, storage):
    web, before = await half_reverted(storage, ceph, "fails", hosts=("h1", "h2"))
    ceph.names = ""
    await storage.ask("POST", "instances/web/revert/cancel", {})
    await storage.kill("h1")
    ceph.image.note = ""  # up to 0.5.0, only the root image has one
    ceph.fault = ""
    await leaves(storage, web)
    await ends_as(ceph, before)


@pytest.mark.long
async def test_half_reverted_disks_are_not_detached_or_copied_out(ceph, storage):
    web, before = await half_reverted(storage, ceph, "fails")
    ceph.names = ""
    await storage.ask("DELETE", "instances/web/snapshots/good")  # cancels the revert
    assert "includes this volume" in await storage.refused("POST", "volumes/data/detach")
    await storage.becomes(web, "failed")
    assert (await back_up(storage, web, name="torn"))["state"] == "failed"
    ceph.fault = ""
    await storage.do(web, "start", "running")
    await ends_as(ceph, before)


@pytest.mark.long
@pytest.mark.parametrize("no_pool", [False, True])
async def test_a_migration_after_a_cancelled_revert_takes_no_half_reverted_disk(ceph, storage, no_pool):
    web, before = await half_reverted(storage, ceph, "fails", kind="own", hosts=("h1", "h2"))
    ceph.names = ""
    await storage.do(web, "revert/cancel", "failed")
    await storage.move(web, node_id="h2", no_pool=no_pool, drop_snapshots=no_pool)

    async def has_ended_or_left():
        found = await storage.get(web)
        return found["node_id"] == "h2" or found["workflow"]["state"] != "running"

    await until(has_ended_or_left)
    assert not no_pool or (await storage.get(web))["node_id"] == "h1"
    ceph.fault = ""
    await storage.do(web, "start", "running")
    await ends_as(ceph, before)


@pytest.mark.long
async def test_a_termination_ends_although_the_revert_keeps_failing(ceph, storage):
    await half_reverted(storage, ceph, "fails")
    await storage.ask("POST", "customers/acme/terminate", {})

    async def has_ended():
        return not (await storage.ask("GET", "customers/acme"))["terminating"]

    await until(has_ended)
    assert (await storage.ask("GET", "volumes"))["items"] == []


@pytest.mark.long
async def test_an_old_host_is_not_given_a_half_reverted_volume(ceph, storage, monkeypatch):
    older = tuple(name for name in memory_host.CAPABILITIES if name != capabilities.INSTANCE_REVERT_UNDO)
    monkeypatch.setattr(memory_host, "CAPABILITIES", older)
    web, _ = await half_reverted(storage, ceph, "fails")
    assert "too old to undo it" in await storage.refused("POST", "instances/web/rebuild", {})
    await delete(storage, ceph, web)
    await storage.create("db", pool="fast", owner="acme")
    assert "too old to undo it" in await storage.refused("POST", "volumes/data/attach", {"instance": "db"})


async def grown_during_revert(storage, kind, state):
    """Return a VM and the image of its volume or root disk, which was grown to 12 GiB just before its rollback."""
    await storage.add_pool(hosts=("h1",))
    await storage.ask("POST", "volumes", {"name": "data", "size_bytes": GIB})
    web = await storage.create("web", pool="fast", attach=[{"volume": "data"}])
    image = storage.image(web, volume_id=web["volumes"][0]["volume_id"] if kind == "volume" else "")
    if state == "stopped":
        await storage.do(web, "stop", state)
    await storage.do(web, "snapshots", state, {"name": "good"})
    storage.block("h1", "revert")
    await storage.ask("POST", "instances/web/revert", {"snapshot": "good"})
    await storage.reaches("h1", "revert")
    if kind == "volume":
        await storage.ask("POST", "volumes/data/grow", {"size_bytes": 12 * GIB})
    else:
        await storage.ask("PATCH", "instances/web", {"disk_bytes": 12 * GIB, "restart": True})
    await until(lambda: image.size_bytes == 12 * GIB)
    storage.release("h1", "revert")
    await storage.becomes(web, state)
    return web, image


@pytest.mark.long
@pytest.mark.parametrize("kind", ["volume", "root"])
@pytest.mark.parametrize("state", ["running", "stopped"])
async def test_a_disk_that_is_grown_during_a_revert_boots_with_its_new_size(storage, kind, state):
    web, image = await grown_during_revert(storage, kind, state)
    if state == "stopped":
        await storage.do(web, "start", "running")
    assert image.size_bytes == 12 * GIB


@pytest.mark.long
async def test_a_volume_that_is_grown_during_a_revert_is_hot_plugged_with_its_new_size(storage):
    web, image = await grown_during_revert(storage, "volume", "stopped")
    await storage.do(web, "delete", "deleted")
    await volume_is(storage, "detached")
    await storage.create("db", pool="fast")
    await storage.ask("POST", "volumes/data/attach", {"instance": "db"})
    await volume_is(storage, "attached")
    assert image.size_bytes == 12 * GIB
