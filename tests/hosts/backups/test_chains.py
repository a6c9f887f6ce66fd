"""Streamed backups and snapshots through the command line, with the real libvirt, age, zstd, MinIO and nginx."""

import os
import re
import signal
import subprocess
import threading
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests import minio_store, nginx_store
from tests.cutting_proxy import cutting_proxy
from tests.e2e.conftest import until
from tests.hosts import namespaces
from tests.hosts.backed_up import MIB, backing, hash_of, runs
from tests.hosts.provider import WAIT

RECOVERY_PAGE = Path(__file__).parents[3] / "docs/vms/backup-recovery.md"


@pytest.fixture(scope="module")
def minio(machine_site, tmp_path_factory):
    with minio_store.minio_store(
        tmp_path_factory.mktemp("minio"), network=machine_site.router, address=namespaces.FAR
    ) as running:
        yield running


@pytest.fixture(scope="module")
def nginx(machine_site, tmp_path_factory):
    with nginx_store.of_the_manual(
        tmp_path_factory.mktemp("nginx"), signed=True, network=machine_site.router, address=namespaces.FAR
    ) as running:
        yield running


@pytest.fixture(scope="module")
def proxy(machine_site, minio):
    with cutting_proxy(namespaces.FAR, urlsplit(minio.server).port, new_socket=machine_site.router.socket) as running:
        yield running


@pytest.fixture(scope="module")
def site(machine, images, minio, nginx, proxy, tmp_path_factory):
    with backing(machine, images, tmp_path_factory.mktemp("provider")) as provider:
        bucket = f"http://{namespaces.FAR}:{proxy.port}/{minio.bucket}"
        provider.add_store("s3", minio_store.LOGIN, "--s3", bucket, "--region", minio_store.REGION, "--login")
        provider.add_store("nas", nginx_store.LINK_KEY, "--http", nginx.url, "--link-key")
        yield provider


@pytest.fixture
def provider(site, proxy):
    yield site
    proxy.cuts_every = 0
    proxy.flowing.set()
    if site.bcd.poll() is not None:
        site.start_bcd()
    for name in re.findall(r'"name": ?"([^"]+)"', site.run("instances", "list", "--json").stdout):
        site.run("instances", "delete", name, *WAIT, check=False)


def kinds(*backups):
    return ["increment" if one["backup"]["incremental"] else one["backup"]["why_whole"] for one in backups]


def leftovers(provider, name):
    domain = provider.domain(name)
    known = provider.machine.virsh("checkpoint-list", domain, "--name") + provider.machine.virsh(
        "backup-dumpxml", domain, check=False
    )
    return [*provider.file(name).glob("copy-*"), *known.split()]


@pytest.mark.long
@pytest.mark.parametrize("store", ["s3", "nas"])
def test_a_change_in_runs_sends_little_and_every_point_restores_identically(provider, store):
    provider.create("shop", "--volume", "64MiB")
    provider.write("shop", range(MIB, 101 * MIB, 10 * MIB), 10 * MIB)
    provider.write("shop", [MIB], MIB, disk=1)
    points = []

    def back_up():
        points.append((provider.back_up("shop", "--store", store), provider.contents("shop")))

    back_up()
    provider.write("shop", runs(1, within_mib=100, seed=1), MIB)
    provider.io("shop", "discard 1M 1M", disk=1)
    back_up()
    assert (leftovers(provider, "shop"), provider.boots("shop")) == ([], "1")
    provider.restart("shop")
    provider.io("shop", "write -P 0 5M 1M")
    provider.write("shop", [2 * MIB], 4096, disk=1)
    provider.run("instances", "stop", "shop", *WAIT)
    back_up()
    provider.restart("shop", "start", "shop")
    provider.write("shop", [200 * MIB], MIB)
    back_up()

    whole, second, stopped, last = (backup for backup, _ in points)
    assert kinds(second, stopped, last) == ["increment"] * 3
    assert second["size_bytes"] < 0.02 * whole["size_bytes"]
    assert [one["backup"]["consistency"] for one in (whole, stopped)] == ["crash-consistent", "quiesced"]
    assert provider.bitmaps("shop") == {f"bc-{one['backup']['backup_id']}" for one in (stopped, last)}
    provider.run("images", "remove", whole["name"], "--yes")
    for backup, contents in points[1:]:
        assert provider.restored(backup) == contents
    assert provider.json("images", "verify", last["name"], *WAIT)["backup"]["message"] == ""
    assert not list(provider.path("verify").iterdir())

    provider.restart("shop", "rebuild", "shop", "--image", second["name"], "--volumes")
    assert (provider.boots("shop"), provider.contents("shop")) == ("1232", points[1][1])
    assert "a restore, a revert or a migration" in kinds(provider.back_up("shop", "--store", store))[0]


@pytest.mark.long
def test_backups_of_the_root_disk_leave_the_chain_of_all_disks_intact(provider):
    provider.create("shop", "--volume", "64MiB")
    made = []
    for number, options in enumerate(([], ["--root-only"], ["--root-only"], []), 1):
        for disk in (0, 1):
            provider.write("shop", [number * MIB], MIB, disk=disk)
        made.append((provider.back_up("shop", *options), provider.contents("shop")))
    shapes = [(len(one["volumes"]), one["backup"]["incremental"]) for one, _ in made]
    assert shapes == [(1, False), (0, False), (0, True), (1, True)]
    for backup, contents in made[2:]:
        assert provider.restored(backup) == contents[: 1 + len(backup["volumes"])]


def test_backups_to_two_stores_in_turns_are_incremental_in_both(provider):
    def back_up(store, *options):
        return provider.back_up("shop", "--store", store, *options), provider.contents("shop")

    def change_and_back_up(store):
        provider.write("shop", [next(places)], MIB)
        return back_up(store)

    provider.create("shop", disk="32MiB")
    places = iter(range(MIB, 32 * MIB, MIB))
    points = [change_and_back_up(store) for store in ("s3", "nas", "s3", "s3", "nas")]
    provider.write("shop", [next(places)], MIB)
    provider.run("instances", "stop", "shop", *WAIT)
    points += [back_up("s3", "--whole"), back_up("nas")]
    provider.restart("shop", "start", "shop")
    points.append(change_and_back_up("s3"))
    made = [backup for backup, _ in points]
    assert [one["backup"]["incremental"] for one in made] == [False, False, True, True, True, False, True, True]
    for backup, contents in points[-2:]:
        provider.create("clone", image=backup["name"], disk="32MiB")
        assert (provider.contents("clone"), provider.bitmaps("clone")) == (contents, set())
        provider.run("instances", "delete", "clone", *WAIT)

    for number in (1, 4, 6):
        provider.run("images", "remove", made[number]["name"], "--yes")
    last, _ = back_up("s3")
    assert provider.bitmaps("shop") == {f"bc-{one['backup']['backup_id']}" for one in (made[-1], last)}


@pytest.mark.long
def test_the_manual_restores_a_disk_with_the_recovery_key_and_standard_programs(provider, nginx, tmp_path):
    provider.create("shop", disk="64MiB")
    for place in (MIB, 2 * MIB):
        provider.write("shop", [place], 40 * MIB if place == MIB else MIB)
        backup = provider.back_up("shop", "--store", "nas")
    script = re.search(r"(?s)```sh\n(#!.*?)```", RECOVERY_PAGE.read_text())[1]
    (tmp_path / "recovery.key").write_bytes(provider.recovery_key.read_bytes())
    (tmp_path / "backups").symlink_to(nginx.folder / "data/backups")
    subprocess.run(["bash", "-c", script, "restore", backup["backup"]["backup_id"], "0"], cwd=tmp_path, check=True)
    subprocess.run(["qemu-img", "convert", "-O", "raw", "disk.qcow2", "disk.raw"], cwd=tmp_path, check=True)
    assert [hash_of(tmp_path / "disk.raw")] == provider.contents("shop")
    assert not any(b"boot 1" in path.read_bytes() for path in nginx.files())


@pytest.mark.long
def test_an_altered_byte_damages_what_depends_on_it_and_a_new_chain_begins(provider, minio):
    provider.create("shop", disk="16MiB")
    made = []
    for place in (MIB, 2 * MIB, 3 * MIB):
        provider.write("shop", [place], MIB)
        made.append(provider.back_up("shop"))
    [name] = [one for one in minio.files() if one.startswith(f"disks/{made[1]['backup']['backup_id']}")]
    original = minio.alter(name)

    assert "is damaged: it needs an earlier backup" in provider.fails("images", "verify", made[2]["name"], *WAIT)
    states = [provider.json("images", "show", one["name"])["backup"]["state"] for one in made]
    assert states == ["stored", "damaged", "damaged"]
    assert "changed in the backup storage" in provider.fails(
        "instances", "rebuild", "shop", "--image", made[2]["name"], *WAIT
    )
    assert provider.boots("shop") == "1"
    provider.run("instances", "rebuild", "shop", "--cancel", *WAIT)
    assert provider.boots("shop") == "1", "the guest runs on"
    assert kinds(provider.back_up("shop")) == ["the last backup is damaged"]
    minio.ask("PUT", name, original)
    assert provider.json("images", "verify", made[2]["name"], *WAIT)["backup"]["state"] == "verified"


@pytest.mark.long
def test_with_every_third_connection_cut_nothing_is_sent_more_than_twice(provider, proxy):
    provider.create("shop")
    provider.write("shop", range(MIB, 201 * MIB, 20 * MIB), 20 * MIB)
    proxy.cuts_every, proxy.cuts_after_bytes, proxy.cuts, before = 3, 28 * MIB, 0, proxy.carried_bytes
    backup = provider.back_up("shop")
    sent_bytes, cuts = proxy.carried_bytes - before, proxy.cuts
    assert provider.restored(backup) == provider.contents("shop")
    assert 3 <= cuts < proxy.cuts
    assert max(sent_bytes, proxy.carried_bytes - before - sent_bytes) <= 2 * backup["size_bytes"]


@pytest.mark.long
def test_a_counter_on_two_disks_differs_by_at_most_one(provider):
    provider.create("shop", "--volume", "16MiB", disk="16MiB")
    domain, ended = provider.domain("shop"), threading.Event()

    def count():
        number = 0
        while not ended.is_set():
            writes = [
                f"qemu-monitor-command {domain} --hmp 'qemu-io -d /machine/peripheral/virtio-disk{disk}/virtio-backend "
                f'"write -q -P {one % 256} 1M 512"\''
                for one in range(number, number + 50)
                for disk in (0, 1)
            ]
            provider.machine.virsh("; ".join(writes))
            number += 50

    (counting := threading.Thread(target=count)).start()
    try:
        made = [provider.back_up("shop") for _ in range(3)]
    finally:
        ended.set()
        counting.join()
    seen = set()
    for backup in made:
        provider.create("clone", image=backup["name"], disk="16MiB")
        dumps = [
            subprocess.check_output(["qemu-io", "-rU", "-c", "read -v 1M 1", disk]) for disk in provider.disks("clone")
        ]
        root, volume = (int(dump.split()[1], 16) for dump in dumps)
        assert (root - volume) % 256 <= 1
        seen.add(root)
        provider.run("instances", "delete", "clone", *WAIT)
    assert len(seen) > 1


@pytest.mark.long
def test_kills_cost_a_try_or_a_whole_copy_and_leave_nothing_behind(provider, proxy, minio):
    provider.create("shop")
    provider.write("shop", [MIB], 40 * MIB)
    first = provider.back_up("shop")

    def killing(kill, *options):
        provider.write("shop", [50 * MIB], 40 * MIB)
        proxy.flowing.clear()
        provider.run("instances", "backup", "shop", *options)
        until(lambda: proxy.waiting, what="an upload")
        kill()
        proxy.flowing.set()
        until(lambda: provider.show("shop")["workflow"]["ended_at"], what="the end of the backup", timeout_s=300)
        workflow = provider.show("shop")["workflow"]
        assert workflow["state"] == "succeeded", workflow
        backup = provider.json("images", "show", workflow["image"])
        assert (provider.restored(backup), leftovers(provider, "shop")) == (provider.contents("shop"), [])
        return backup

    def kill_bcd():
        provider.kill_bcd()
        provider.start_bcd()

    def kill_qemu():
        before = provider.boots("shop")
        provider.machine.kill_process(provider.machine.guest_process(provider.domain("shop")))
        until(lambda: provider.boots("shop") != before, what="a boot")

    made = [first, killing(kill_bcd), killing(kill_bcd, "--whole")]
    assert kinds(*made[1:]) == ["increment", "that was asked for"]
    # The bitmap is in the file after a clean stop, and marked as in use after the kill.
    provider.restart("shop")
    kill_qemu()
    made += [provider.back_up("shop"), killing(kill_qemu, "--whole")]
    assert "as after a crash" in kinds(made[-2])[0]
    provider.restart("shop")
    kill_qemu()
    provider.run("instances", "stop", "shop", *WAIT)
    provider.run("instances", "set", "shop", "--disk", "300MiB", *WAIT)
    assert kinds(last := provider.back_up("shop")) == ["a disk was added, grown or removed"]
    assert provider.restored(last) == provider.contents("shop")

    provider.run(
        "images",
        "remove",
        *re.findall(r'"name": ?"([^"]+)"', provider.run("images", "list", "--json").stdout.replace('"sector"', '""')),
        "--yes",
    )
    until(lambda: not minio.files(), what="the deletion of every file")


@pytest.mark.long
def test_a_revert_that_is_killed_between_two_disks_finishes_before_the_guest_boots(provider, tmp_path, monkeypatch):
    provider.create("shop", "--volume", "16MiB", disk="16MiB")
    for disk in (0, 1):
        provider.write("shop", [MIB], MIB, disk=disk)
    provider.back_up("shop")
    saved = provider.contents("shop")
    assert provider.json("instances", "snapshot", "shop", "--name", "before", *WAIT)["snapshots"][0]["state"] == "taken"
    for disk in (0, 1):
        provider.write("shop", [MIB, 3 * MIB], MIB, disk=disk)
    provider.run("instances", "stop", "shop", *WAIT)
    provider.run("instances", "snapshot", "shop", "--name", "stopped", *WAIT)
    later, with_snapshots = provider.contents("shop"), provider.back_up("shop", "--whole")
    provider.run("instances", "set", "shop", "--disk", "32MiB", *WAIT)
    provider.restart("shop", "start", "shop")

    real = subprocess.check_output(["which", "qemu-img"], text=True).strip()
    killer = f'case "$*" in "snapshot -a"*volume-*) kill -9 $PPID; exit 1;; esac; exec {real} "$@"'
    (tmp_path / "qemu-img").write_text(f"#!/bin/sh\n{killer}\n")
    (tmp_path / "qemu-img").chmod(0o755)
    provider.kill_bcd()
    with monkeypatch.context() as patch:
        patch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
        provider.start_bcd()
    provider.run("instances", "revert", "shop", "before")
    assert provider.bcd.wait(120) == -signal.SIGKILL
    assert (provider.contents("shop"), provider.boots("shop")) == ([saved[0], later[1]], "12")
    provider.start_bcd()
    until(lambda: provider.boots("shop") == "122" and provider.show("shop")["state"] == "running", what="a boot")
    assert provider.contents("shop")[1] == saved[1]
    assert "32 MiB" in subprocess.check_output(["qemu-img", "info", "-U", provider.disks("shop")[0]], text=True)

    provider.write("shop", [MIB], MIB, disk=1)
    written = provider.contents("shop")
    provider.restart("shop")
    assert provider.contents("shop") == written, "it reverts only once"
    for name in ("before", "stopped"):
        provider.run("instances", "snapshot", "shop", "--remove", name, *WAIT)
    assert [subprocess.check_output(["qemu-img", "snapshot", "-lU", disk]) for disk in provider.disks("shop")] == [
        b""
    ] * 2
    assert provider.restored(with_snapshots) == later
