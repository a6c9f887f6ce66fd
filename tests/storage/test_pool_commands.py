"""`pools` and `capacity pool`, as an admin types them, and what `doctor` says about pools."""

import asyncio
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.storage.simulated import SimulatedCluster
from bettercompute.protocol import messages
from bettercompute.services.doctor.finding import Level
from bettercompute.services.doctor.pools import check_last_check, has_key_fix
from bettercompute.store import pools
from tests.instances.hosting_site import until


@pytest.fixture
def run(storage, tmp_path):
    plane = storage.site.plane
    login = {"BETTER_COMPUTE_API": plane.api_url, "BETTER_COMPUTE_TOKEN": plane.operator_token, "HOME": str(tmp_path)}

    async def run(line):
        program = Path(sys.executable).with_name("better-compute")
        pipe = asyncio.subprocess.PIPE
        child = await asyncio.create_subprocess_exec(
            program, *line.split(), env=login, stdout=pipe, stderr=asyncio.subprocess.STDOUT
        )
        printed, _ = await child.communicate()
        return child.returncode, printed.decode()

    return run


@pytest.mark.parametrize(
    ("version", "is_fixed"),
    [("16.2.15", False), ("19.2.5", False), ("19.2.6", True), ("20.2.3", False), ("21.0.0", True), ("?", False)],
)
def test_which_releases_of_ceph_keep_keys_apart(version, is_fixed):
    assert has_key_fix(version) is is_fixed


@pytest.mark.parametrize("change", [{"ceph_version": "18.2.7"}, {"monitors": ("192.0.2.8:3300", "192.0.2.9:3300")}])
async def test_a_change_of_ceph_is_checked_and_doctor_and_the_pool_say_what_was_found(storage, monkeypatch, change):
    async def describe(cluster):
        return replace(await described(cluster), **change)

    async def check(_):
        return [messages.HostCheck(name="key-snapshot", outcome="warning", message="snapshots are exposed")]

    async def findings():
        return (await storage.ask("GET", "pools/fast"))["findings"]

    async def is_checked():
        return (await storage.ask("GET", "pools/fast/check"))["done"]

    context, described = SimpleNamespace(database=storage.database), SimulatedCluster.describe
    await storage.add_pool(hosts=())
    await until(is_checked)
    assert (await findings(), (await check_last_check(context)).level) == ([], Level.OK)

    monkeypatch.setattr(SimulatedCluster, "describe", describe)
    monkeypatch.setattr(SimulatedCluster, "check", check)
    async with storage.database.transaction() as transaction:
        await pools.set_progress(transaction, "fast")
        pools.wake_controller(transaction)
    await until(findings)
    assert [(one["node_id"], one["message"]) for one in await findings()] == [("s1", "snapshots are exposed")]
    found = await check_last_check(context)
    assert (found.level, "on s1: snapshots are exposed" in repr(found)) == (Level.WARNING, True)


@pytest.mark.long
async def test_a_wrong_pool_is_named_and_can_be_added_again(storage, run, monkeypatch):
    call = SimulatedCluster._call

    def only_guests(cluster, *args, **options):
        if cluster._pool != "guests":
            raise HandlerFailed("no-pool", f"the cluster has no pool {cluster._pool}")
        return call(cluster, *args, **options)

    monkeypatch.setattr(SimulatedCluster, "_call", only_guests)
    await asyncio.gather(storage.site.join("s1", role="storage"), storage.add_hosts("h1"))
    code, printed = await run("pools add fast --agent h1 --ceph-pool guests --size 1TiB")
    assert (code, "h1" in printed, "not a storage agent" in printed) == (2, True, True)
    code, printed = await run("pools add fast --agent s1 --ceph-pool gusts --size 1TiB")
    assert (code, "gusts" in printed, "unreached" in printed) == (1, True, True)
    assert (await run("pools add fast --agent s1 --ceph-pool guests --size 1TiB"))[0] == 0
    assert (await run(f"capacity pool h1 fast --address {storage.address('h1')}"))[0] == 0
    assert (await run("pools check fast"))[0] == 0
    assert (await run("instances create web --image demo --pool fast --wait 1m"))[0] == 0
    assert "2 TiB" in (await run("pools set fast --size 2TiB"))[1]
    assert "10 GiB" in (await run("pools list"))[1]

    await storage.cut_off("s1")
    code, printed = await run("pools check fast")
    assert (code, "s1" in printed) == (1, True)
    assert "no storage agent of the pool fast is connected" in (await run("doctor"))[1]


@pytest.mark.long
async def test_a_rotation_replaces_every_key_restarts_no_vm_and_names_those_that_cannot_migrate(storage, run):
    async def are_replaced():
        return len(users) == len(old) and old.isdisjoint(user.key for user in users.values())

    await storage.add_pool()
    web, idle = await storage.create("web", pool="fast", volumes=[1 << 30]), await storage.create("idle", pool="fast")
    local = await storage.create("local")
    await storage.do(idle, "stop", "stopped")
    users, content = storage.ceph.state.users, storage.content(web)
    old = {user.key for user in users.values()}
    code, printed = await run("pools rotate-keys fast")
    assert (code, "rotated the keys of 2 VMs" in printed) == (0, True), printed
    await until(are_replaced)
    web = await storage.get(web)
    assert (storage.content(web), storage.write(web, b"more")) == (content, "acknowledged")
    assert ((await storage.get(idle))["state"], (await storage.get(local))["node_id"]) == ("stopped", local["node_id"])

    assert (await run("capacity disable h1 h2"))[0] == 0
    code, printed = await run("pools rotate-keys fast")
    assert (code, "web was not migrated" in printed, "2 VMs are unchanged" in printed) == (1, True, True), printed


async def test_a_vm_starts_after_its_user_was_deleted_in_ceph(storage, monkeypatch):
    async def runs():
        return (await storage.get(web))["state"] == "running"

    monkeypatch.setattr("bettercompute.services.secrets.pool_keys._REREAD_MS", 0)
    await storage.add_pool(hosts=("h1",))
    web = await storage.create("web", pool="fast")
    await storage.do(web, "stop", "stopped")
    storage.ceph.state.users.clear()
    await storage.ask("POST", "instances/web/start")
    await until(runs)
    assert storage.write(web, b"more") == "acknowledged"


async def test_a_ceph_pool_is_not_added_twice_through_another_agent(storage, monkeypatch):
    async def is_connected():
        return (await pools.get_connected_by_agent(storage.database, others=["s2"])).get("s2")

    async def has_probes():
        return bool(storage.ceph.state.probes)

    async def is_answered():
        found = await pools.get(storage.database, "again")
        return (found.fsid or found.problem) and found

    async def in_another_cluster(_):
        return "5d1c0a52-0000-4000-8000-000000000002"

    await asyncio.gather(storage.add_pool(hosts=("h1",)), storage.site.join("s2", role="storage"))
    await asyncio.gather(until(is_connected), until(has_probes))
    probes = dict(storage.ceph.state.probes)
    again = {"name": "again", "ceph_pool": "fast", "agents": ["s2"], "size_bytes": 1 << 40}
    await storage.ask("POST", "pools", again)
    refused = await until(is_answered)
    assert (refused.fsid, "is already the pool fast" in refused.problem) == ("", True)
    assert storage.ceph.state.probes == probes

    monkeypatch.setattr(SimulatedCluster, "fsid", in_another_cluster)
    await storage.ask("POST", "pools", again)
    assert (await until(is_answered)).fsid == await in_another_cluster(None)
