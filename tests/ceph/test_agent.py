"""The storage agent on real Ceph. A guest is `qemu-io`, which has QEMU's own driver and stays open."""

import asyncio
import json
import os
import signal
from pathlib import Path
from types import SimpleNamespace

import pytest

from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.handlers._storage import StorageHandler
from bettercompute.daemon.storage import capabilities, trash
from bettercompute.daemon.storage import ceph as real
from bettercompute.daemon.storage.cluster import CephTimeout
from bettercompute.daemon.storage.part import StoragePart
from bettercompute.daemon.storage_settings import StorageSettings
from bettercompute.protocol import messages
from tests.ceph import contract
from tests.ceph.cluster import ceph_cluster, needs_ceph
from tests.ceph.lab import CHECK, Lab, lab
from tests.e2e.conftest import until
from tests.hosts import namespaces
from tests.hosts.namespaces import HOST, ROUTER, SECOND_HOST
from tests.manual_clock import ManualClock
from tests.unit.daemon.handler_bench import handler_bench
from tests.unit.daemon.storage.agents import DISK, IMAGE, STATUS, disk, fence, force, holder, keys_of, unfence

pytestmark = needs_ceph
__all__ = ["lab"]


async def test_a_key_opens_one_disk_and_a_fence_stops_its_writer(lab):
    made = await lab.run(disk(1, holder(HOST), owner="Müller & Söhne"))
    key, here, image_id = keys_of(made)[HOST], f"network {HOST}/32", made.disk.image_id
    assert lab.users()[f"client.{holder(HOST).user}"] == {
        "mon": f"allow service mon r {here}, allow service osd r {here}",
        "osd": f"allow rwx object_prefix rbd_data.{image_id}. {here}, "
        f"allow rwx object_prefix rbd_header.{image_id} {here}, "
        f"allow r class-read pool=guests object_prefix rbd_id.{IMAGE} {here}, "
        "allow class rbd metadata_list pool=guests object_prefix rbd_info",
    }
    assert await lab.failed_checks() == lab.known_gaps()
    handover = disk(2, holder(HOST, released=True), holder(SECOND_HOST))
    with lab.guest(HOST, key) as old:
        assert old("write -P 1")
        assert (await lab.run(fence(1, HOST))).outcome == "watched"
        assert (await lab.refusal(handover), await lab.refusal(force(1, ROUTER))) == ("still-open", "runs-ceph")
        assert (await lab.run(force(1, HOST))).fence.disk_ids == [DISK]
        with lab.guest(SECOND_HOST, keys_of(await lab.run(handover))[SECOND_HOST]) as new:
            assert [new("read -P 1"), new("write -P 2"), old("write -P 3"), new("read -P 2")] == [
                True,
                True,
                False,
                True,
            ]
    [entry] = json.loads(lab.ceph.run("ceph", "osd", "dump", "--format", "json"))["blocklist"].items()
    created = json.loads(lab.ceph.run("ceph", "mon", "dump", "--format", "json"))["created"]
    assert (entry[0], int(entry[1][:4]) - int(created[:4]) >= 9) == (f"{HOST}:0/0", True)

    await lab.run(unfence(1, HOST))
    with lab.guest(HOST, key) as restarted:
        assert not restarted("write -P 3")
    assert list(lab.users()) == [f"client.{holder(SECOND_HOST).user}"]


@pytest.mark.long
async def test_a_key_without_rights_on_managers_learns_what_is_down(tmp_path):
    with (
        namespaces.site() as site,
        namespaces.second_host(site) as second,
        ceph_cluster(site.router, tmp_path / "ceph", others={HOST: site.host, SECOND_HOST: second}) as ceph,
    ):
        keyring = tmp_path / "agent.keyring"
        ceph.run("ceph", "auth", "get-or-create", "client.agent", "mon", "allow *", "osd", "allow *", "-o", keyring)
        lab, cluster = Lab(ceph, {}), ceph.port(user="agent", keyring=keyring)
        assert "no Ceph manager reports the placement groups" in (await lab.run(STATUS, cluster)).degradation
        assert await cluster.services_at(HOST) == []
        for kind in ("mon", "osd"):
            ceph.kill(f"{kind}@{SECOND_HOST}")
        ceph.run("ceph", "osd", "down", "2")
        status = await lab.run(STATUS, cluster)
        assert "mon.c is down, osd.2 is down" in status.degradation
        assert set(status.server_addresses) == {ROUTER, HOST, SECOND_HOST}


async def test_ceph_keeps_the_contract_of_the_simulated_cluster(lab):
    async with lab.ceph.connected() as cluster:
        for steps in contract.STEPS:
            await steps(cluster)


@pytest.mark.long
async def test_a_child_that_crashes_or_hangs_is_replaced_and_no_write_is_taken_for_undone(lab):
    def crash():
        tasks = Path("/proc/self/task").glob("*/children")
        children = [int(pid) for task in tasks for pid in task.read_text().split()]
        [child] = [pid for pid in children if b"librados_child" in Path(f"/proc/{pid}/cmdline").read_bytes()]
        os.kill(child, signal.SIGSEGV)

    async with lab.ceph.connected(lab.ceph.port(answer_ms=10_000)) as cluster:
        assert await cluster.commit({"a": "1"}, expected={})
        crash()
        assert await cluster.read(["a"]) == {"a": "1"}
        crash()
        with pytest.raises(CephTimeout, match="signal 11"):
            await cluster.commit({"a": "2"}, expected={"a": "1"})
        lab.ceph.daemons["osd"].send_signal(signal.SIGSTOP)
        with pytest.raises(CephTimeout, match="within 10 s"):
            await cluster.read(["a"])
        lab.ceph.daemons["osd"].send_signal(signal.SIGCONT)
        assert await cluster.read(["a"]) == {"a": "1"}


@pytest.mark.long
async def test_a_check_names_what_is_wrong_and_leaves_nothing(lab, monkeypatch):
    ceph, folder = lab.ceph, lab.ceph.folder
    ceph.run("ceph-authtool", "--create-keyring", folder / "wrong", "--gen-key", "--name", "client.admin")
    (folder / "deaf.conf").write_text(ceph.config.read_text().replace(":3300", ":3301"))
    wrong = {
        "no-pool": ceph.port("absent"),
        "access-denied": ceph.port(keyring=folder / "wrong"),
        "not-configured": ceph.port(config=folder / "absent"),
        "no-answer": ceph.port(config=folder / "deaf.conf", answer_ms=4000),
    }
    for reason, cluster in wrong.items():
        assert await lab.failed_checks(cluster) == {"cluster": reason}
    assert await lab.failed_checks(ceph.port(keyring=folder / "absent")) == {"cluster": "access-denied"}

    monkeypatch.setattr(
        capabilities, "for_host_key", lambda *_: ["mon", "profile rbd", "osd", "profile rbd pool=guests"]
    )
    assert await lab.failed_checks() == {
        "key-read": "key-unfit",
        "key-blocklist": "key-unfit",
        "key-snapshot": "snapshots-exposed",
    }
    assert (lab.objects(), lab.users()) == (set(), {})


@pytest.mark.long
async def test_a_check_warns_of_a_monitor_that_the_agents_configuration_lacks(tmp_path):
    with (
        namespaces.site() as site,
        ceph_cluster(site.router, tmp_path / "ceph", others={HOST: site.host}) as ceph,
    ):
        lab, old = Lab(ceph, {}), tmp_path / "old.conf"
        old.write_text(ceph.config.read_text().replace(f",v2:{HOST}:3300", ""))
        assert await lab.failed_checks() == lab.known_gaps()
        assert await lab.failed_checks(ceph.port(config=old)) == {"monitors": "monitors-missing", **lab.known_gaps()}


@pytest.mark.long
async def test_a_restarted_agent_reaches_ceph_while_the_only_monitor_of_its_configuration_is_down(tmp_path):
    with (
        namespaces.site() as site,
        namespaces.second_host(site) as second,
        ceph_cluster(site.router, tmp_path / "ceph", others={HOST: site.host, SECOND_HOST: second}) as ceph,
    ):
        short = tmp_path / "short.conf"
        short.write_text(ceph.config.read_text().replace(f"v2:{ROUTER}:3300,v2:{HOST}:3300,", ""))
        config = DaemonConfig(state_dir=tmp_path, storage=StorageSettings(config=short))

        async def run_on_new_agent(kind, payload):
            part = StoragePart(clock=ManualClock(), keeps_trash=lambda: False)
            await part.start(config)
            return await part.run(
                SimpleNamespace(kind=kind, payload=payload, run_program=ceph.port().programs.run_program)
            )

        await run_on_new_agent(*CHECK)
        ceph.kill(f"mon@{SECOND_HOST}")
        until(lambda: json.loads(ceph.run("ceph", "status", "-f", "json"))["quorum"] == [0, 1], what="a new quorum")
        assert keys_of(await run_on_new_agent(*disk(1, holder(SECOND_HOST))))
        assert (await run_on_new_agent(*fence(1, SECOND_HOST))).outcome == "waiting"


@pytest.mark.long
async def test_an_object_whose_name_is_no_text_keeps_no_disk_from_being_removed(lab):
    cluster = lab.ceph.port()
    image = await cluster.create_image(IMAGE, size_bytes=1 << 24)
    for name in (os.fsdecode(b"rbd_data.other.\xff"), *(f"rbd_data.{image.id}.{number}" for number in range(3))):
        lab.ceph.run("rados", "-p", "guests", "create", name)
    await cluster.remove_images({image: ()}, sizes_bytes={image: 1 << 24})
    assert lab.ceph.run("sh", "-c", "rados -p guests ls | grep -ac rbd_data") == "1"


@pytest.mark.long
async def test_a_pool_that_is_too_large_to_list_loses_its_deleted_disks_over_several_statuses(lab, monkeypatch):
    ceph, size_bytes = lab.ceph, (2049 << 16) + 8192
    for name, value in {"order": "16", "stripe_unit": "4096", "stripe_count": "4"}.items():
        ceph.run("rbd", "config", "pool", "set", "guests", f"rbd_default_{name}", value)
    kept = await lab.run(disk(1, disk_id=f"{DISK[:-1]}2"))
    ceph.run("rados", "-p", "guests", "put", f"rbd_data.{kept.disk.image_id}.{0:016x}", ceph.config)
    before, made = lab.objects(), await lab.run(disk(1, size_bytes=size_bytes))
    writes = [word for at in (0, 1 << 26, size_bytes - 16384) for word in ("-c", f"write {at} 16k")]
    ceph.run("qemu-io", "-f", "raw", *writes, f"rbd:guests/{IMAGE}:conf={ceph.config}")
    ceph.run("rados", "-p", "guests", "put", f"rbd_data.{made.disk.image_id}.firmware", ceph.config)
    await lab.run(disk(2, deleted=True))
    lab.clock.now += trash.RETENTION_MS
    # The listing gives up at its first object, and each status has time for one step of 1,024 objects.
    monkeypatch.setattr(real, "_LISTING_MS", 1e-6)
    monkeypatch.setattr(real, "_REMOVING_MS", 0)

    assert [list((await lab.run(STATUS)).removed_disk_ids) for _ in range(3)] == [[], [], [DISK]]
    assert lab.objects() == before
    assert "objects-left" not in ceph.run("rados", "-p", "guests", "listomapkeys", "bc_records")


@pytest.mark.long
async def test_a_half_made_image_is_made_again(lab, monkeypatch):
    cluster = lab.ceph.port()
    half_made = await cluster.create_image(IMAGE, size_bytes=1 << 24)
    lab.ceph.run("rados", "-p", "guests", "rm", f"rbd_header.{half_made.id}")
    monkeypatch.setattr(real, "asyncio", SimpleNamespace(sleep=lambda _: asyncio.sleep(0)))
    made = await lab.run(disk(1, holder(HOST)))
    with lab.guest(HOST, keys_of(made)[HOST]) as guest:
        assert guest("write -P 1")


@pytest.mark.long
async def test_an_address_stays_blocked_until_every_pool_has_lifted_its_fence(lab):
    lab.ceph.add_pool("others")
    clusters = (lab.ceph.port(), lab.ceph.port("others"))
    for cluster in clusters:
        await cluster.block(HOST)
    for cluster in clusters:
        assert HOST in lab.ceph.run("ceph", "osd", "blocklist", "ls")
        await cluster.unblock(HOST)
    assert HOST not in lab.ceph.run("ceph", "osd", "blocklist", "ls")


@pytest.mark.long
async def test_a_key_follows_its_pool_through_a_rename_and_holds_no_fence_up_once_the_pool_is_deleted(lab):
    ceph = lab.ceph
    ceph.run("ceph", "config", "set", "mon", "mon_allow_pool_delete", "true")
    made = await lab.run(disk(1, holder(HOST)))
    ceph.add_pool("production")
    cluster, pool = ceph.port("production"), messages.StoragePool(name="production", ceph_pool="production")

    async def look():
        lab.clock.now += 61_000
        return (await lab.run(fence(1, HOST, pool=pool), cluster)).outcome

    with lab.guest(HOST, keys_of(made)[HOST]) as guest:
        assert guest("write -P 1")
        ceph.run("ceph", "osd", "pool", "rename", "guests", "trial")
        assert await look() == "watched"
        ceph.add_pool("guests")
        assert (await look(), guest("write -P 2")) == ("watched", True)
    for name, outcome in (("trial", "waiting"), ("guests", "fenced")):
        ceph.run("ceph", "osd", "pool", "rm", name, name, "--yes-i-really-really-mean-it")
        assert await look() == outcome


@pytest.mark.long
async def test_a_check_warns_of_a_key_in_a_pool_that_the_agent_may_not_read(lab, tmp_path):
    ceph, keyring = lab.ceph, tmp_path / "agent.keyring"
    ceph.add_pool("trial")
    await lab.run(disk(1, holder(HOST), pool=messages.StoragePool(name="trial", ceph_pool="trial")), ceph.port("trial"))
    ceph.run("ceph", "auth", "get-or-create", "client.a", "mon", "allow *", "osd", "allow * pool=guests", "-o", keyring)
    cluster = ceph.port(user="a", keyring=keyring)
    with pytest.raises(HandlerFailed, match="trial"):
        await lab.run(fence(1, HOST), cluster)
    assert await lab.failed_checks(cluster) == {"watchers": "watchers-unknown", **lab.known_gaps()}
    ceph.run("ceph", "auth", "rm", f"client.{holder(HOST).user}")
    assert await lab.failed_checks(cluster) == lab.known_gaps()


@pytest.mark.long
async def test_a_pool_with_a_quota_is_described_without_a_manager(lab):
    lab.ceph.run("ceph", "osd", "pool", "set-quota", "guests", "max_bytes", str(40 << 20))
    assert (await lab.run(STATUS)).fullness == "ok"


@pytest.mark.long
async def test_a_full_pool_still_fences_and_loses_all_objects_of_a_deleted_disk_whatever_its_header_says(tmp_path):
    settings = {"osd pg stat report interval max": 1}
    with namespaces.site() as site, ceph_cluster(site.router, tmp_path, store="bluestore", settings=settings) as ceph:
        lab = Lab(ceph, {HOST: site.host})
        kept = await lab.run(disk(1, disk_id=f"{DISK[:-1]}2"))
        ceph.run("rados", "-p", "guests", "put", f"rbd_data.{kept.disk.image_id}.{0:016x}", ceph.config)
        before, made = lab.objects(), await lab.run(disk(1, holder(HOST), size_bytes=1 << 26))
        ceph.run("qemu-io", "-f", "raw", "-c", "write 0 64M", f"rbd:guests/{IMAGE}:conf={ceph.config}")
        ceph.run("rados", "-p", "guests", "put", f"rbd_data.{made.disk.image_id}.vars", ceph.config)
        prefix = f"rbd_data.{kept.disk.image_id}"
        header = ("rados", "-p", "guests", "setomapval", f"rbd_header.{made.disk.image_id}", "object_prefix")
        ceph.run(*header, stdin=f"{chr(len(prefix))}\0\0\0{prefix}")
        for name, ratio in (("nearfull", "0.01"), ("backfillfull", "0.02"), ("full", "0.03")):
            ceph.run("ceph", "osd", f"set-{name}-ratio", ratio)
        until(lambda: ",full," in ceph.run("ceph", "osd", "dump"), what="a full pool")

        assert (await lab.run(force(1, HOST))).outcome == "fenced"
        await lab.run(disk(2, holder(HOST, released=True), deleted=True))
        lab.clock.now += trash.RETENTION_MS
        status = await lab.run(STATUS)
        assert (status.fullness, status.removed_disk_ids, lab.objects()) == ("full", [DISK], before)


@pytest.mark.long
async def test_the_executor_runs_the_agents_programs(lab, tmp_path):
    config = DaemonConfig(state_dir=tmp_path, storage=StorageSettings(config=lab.ceph.config))
    part = StoragePart(clock=lab.clock, keeps_trash=lambda: False)
    await part.start(config)
    with lab.ceph.network.entered():
        async with handler_bench(tmp_path, config, StorageHandler(CHECK[0], lambda: part)) as bench:
            ended = await bench.run(*CHECK)
    checks = messages.StorageCheckResult.FromString(ended.result).checks
    assert (len(checks), {one.name: one.reason for one in checks if one.reason}) == (5, lab.known_gaps()), ended
