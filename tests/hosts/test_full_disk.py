"""A real host whose file system for disks is full, from the command line."""

import contextlib
import subprocess

import pytest

from bettercompute.daemon.instance_settings import InstancesSettings
from tests import minio_store
from tests.e2e.conftest import until
from tests.hosts import namespaces, sector
from tests.hosts.backed_up import MIB, backing
from tests.hosts.machine import DAEMONS
from tests.hosts.provider import WAIT, providing


def fill(host):
    """Take whatever is free, as the guests of a full host do."""
    with host.path("other-files").open("ab", buffering=0) as filler, contextlib.suppress(OSError):
        while True:
            filler.write(bytes(4096))


@pytest.fixture
def small_host(machine):
    folder = InstancesSettings().folder
    mount = f"mkdir -p {folder} && mount -n -t tmpfs -o size=100M,mode=711 disks {folder}"
    subprocess.run(machine.command("sh", "-c", mount), check=True)
    for daemon in DAEMONS:  # each sees only the mounts from before its start
        machine.kill(daemon)
        machine.start(daemon)
    yield machine
    machine.reboot()


def test_a_full_host_names_the_cause_and_still_stops_and_deletes(small_host, images, tmp_path):
    machine = small_host
    with providing(machine, tmp_path) as host:
        host.run("images", "add", "sector", "--url", images.add(sector.SECTOR).url)
        for name in ("writer", "other"):
            host.run("instances", "create", name, "--image", "sector", "--memory", "32MiB", "--disk", "16MiB", *WAIT)
        serial_log = host.path(host.show("writer")["allocation_id"], "serial.log")
        until(lambda: "boot" in serial_log.read_text(), what="the boot")
        fill(host)
        with host.started("instances", "console", "writer") as console:
            console.stdin.write(sector.WRITE)
            assert console.stdout.read(1) == sector.WRITE
        until(lambda: host.show("writer")["reason"] == "disk-full", what="the report of the pause")
        until(lambda: "with a full disk" in host.run("doctor", check=False).stdout, what="doctor's finding")

        for request in (
            ("set", "other", "--deny-out", "tcp/25"),
            ("stop", "other"),
            ("set", "writer", "--shutdown-timeout", "5s", "--suspended"),
            ("delete", "other", "--yes"),
            ("delete", "writer", "--yes"),
        ):
            fill(host)
            host.run("instances", *request, *WAIT)
        assert not machine.virsh("list", "--all", "--name")


def test_an_instance_that_fills_its_host_is_restored_in_place(small_host, machine_site, images, tmp_path):
    minio = minio_store.minio_store(tmp_path / "minio", network=machine_site.router, address=namespaces.FAR)
    with minio as store, backing(small_host, images, tmp_path) as host:
        host.add_store("s3", minio_store.LOGIN, "--s3", store.url, "--region", minio_store.REGION, "--login")
        host.create("shop", disk="80MiB")
        host.write("shop", [MIB], 60 * MIB)
        host.run("instances", "stop", "shop", *WAIT)
        host.back_up("shop")
        host.restart("shop", "start", "shop")
        host.write("shop", [MIB], 2 * MIB)
        backup, saved = host.back_up("shop"), host.contents("shop")
        host.write("shop", [MIB], MIB)
        later, restore = host.contents("shop"), ("instances", "rebuild", "shop", "--image", backup["name"])
        assert "--erase-first" in host.fails(*restore, *WAIT)

        [name] = [one for one in store.files() if one.startswith(f"disks/{backup['backup']['backup_id']}")]
        original = store.alter(name)
        assert "changed in the store" in host.fails(*restore, "--erase-first", *WAIT)
        assert host.contents("shop") == later
        store.ask("PUT", name, original)
        host.restart("shop", *restore[1:], "--erase-first")
        assert host.contents("shop") == saved
