"""A guest moves into Ceph, between two real hosts, and out again, with a real storage agent and the command line."""

import json
import re

import pytest

from bettercompute.daemon.instances.storage import firmware_files
from tests import nginx_store
from tests.ceph.cluster import ceph_cluster, needs_ceph
from tests.e2e.conftest import until
from tests.hosts import namespaces, sector
from tests.hosts.backed_up import Backing
from tests.hosts.ceph_pool import add_pool, on_disk, storage_agent
from tests.hosts.machine import need
from tests.hosts.provider import WAIT, two_hosts
from tests.hosts.tpm_guests import booted_tpm

pytestmark = [needs_ceph, pytest.mark.long, pytest.mark.timeout(900)]

SMALL = ("--memory", "128MiB", "--disk", "1GiB", "--network", "segment")


@pytest.fixture(scope="module")
def site(machine, machine_site, store, images, tmp_path_factory):
    folder = tmp_path_factory.mktemp("provider")
    with (
        ceph_cluster(machine_site.router, tmp_path_factory.mktemp("ceph")) as ceph,
        two_hosts(machine, machine_site, folder, store, kind=Backing) as (provider, second),
        storage_agent(provider, machine_site.router, ceph),
    ):
        add_pool(provider, second, ceph)
        provider.run("networks", "add", "segment", "--range", "192.0.2.100-192.0.2.120")
        provider.run("images", "add", "sector", "--url", images.add(sector.SECTOR).url)
        provider.run("images", "add", "uefi", "--url", images.add(sector.SECTOR).url, "--firmware", "uefi")
        yield provider, {one.node_id: one for one in (provider, second)}, ceph


def move(provider, name, *options):
    before = provider.show(name)["node_id"]
    moved = provider.json("instances", "move", name, *options, *WAIT)
    assert (moved["state"], moved["node_id"] != before) == ("running", True)
    return moved


def file_of(hosts, instance, name):
    return hosts[instance["node_id"]].path(instance["allocation_id"], name)


def test_a_guest_keeps_its_disk_into_a_pool_within_it_and_out_of_it(site):
    def has_booted(instance, number):
        log = file_of(hosts, instance, "serial.log")
        until(lambda: f"boot {number}" in log.read_text(), what=f"boot {number}")

    provider, hosts, ceph = site
    has_booted(provider.json("instances", "create", "web", "--image", "sector", "--volume", "1GiB", *SMALL, *WAIT), 1)
    has_booted(move(provider, "web", "--pool", "fast"), 2)

    moved = move(provider, "web", "--live")
    with provider.started("instances", "console", "web") as console:
        console.stdin.write(sector.WRITE)
        assert console.stdout.read(1) + console.stdout.read(1) == sector.WRITE + b"!"
    assert "boot" not in file_of(hosts, moved, "serial.log").read_text()
    assert not list(file_of(hosts, moved, "").glob("*.qcow2"))

    has_booted(move(provider, "web", "--no-live"), 3)
    has_booted(move(provider, "web", "--no-pool"), 4)
    until(
        lambda: not re.search(r"client\.bc-(?!agent|probe)", ceph.run("ceph", "auth", "ls")),
        what="the hosts' keys to go",
    )


def test_a_boot_volume_gets_its_image_once_and_boots_the_next_guest_on_another_host(site):
    provider, hosts, _ = site
    provider.run("volumes", "create", "system", "--size", "1GiB", "--image", "sector", "--pool", "fast", *WAIT)
    options = ("--boot-volume", "system", "--pool", "fast", "--memory", "128MiB", "--network", "segment")
    for boots, node_id in enumerate(hosts, 1):
        guest = provider.json("instances", "create", "app", "--node", node_id, *options, *WAIT)
        log = file_of(hosts, guest, "serial.log")
        counted = until(lambda log=log: re.findall(r"boot (\d)", log.read_text()), what="the boot")
        assert counted == [str(boots)]
        provider.run("instances", "delete", "app", "--yes", *WAIT)
        until(lambda: provider.json("volumes", "show", "system")["state"] == "detached", what="the volume's release")


def test_uefi_variables_arrive_live_and_follow_the_disk_out_of_a_pool_and_into_it(site, tmp_path):
    provider, hosts, ceph = site
    options = ("--image", "uefi", "--pool", "fast")
    made = provider.json("instances", "create", "efi", *options, *SMALL, *WAIT)
    until(lambda: "BdsDxe" in file_of(hosts, made, "serial.log").read_text(errors="replace"), what="the firmware")
    boot_entry = "Boot0000".encode("utf-16-le")  # the firmware has written it, and its template lacks it
    moved = move(provider, "efi", "--live")
    provider.run("instances", "stop", "efi", "--force", *WAIT)
    variables = file_of(hosts, moved, "root-0.vars").read_bytes()
    assert boot_entry in variables

    assert provider.json("instances", "move", "efi", *WAIT)["node_id"] == made["node_id"]
    saved = []
    for name in re.findall(r"\S+\.firmware", ceph.run("rados", "-p", ceph.pool, "ls")):
        ceph.run("rados", "-p", ceph.pool, "get", name, tmp_path / name)
        saved.append(firmware_files.unpack((tmp_path / name).read_bytes()).get(".vars"))
    assert variables in saved

    # The guest stays off, so no firmware could write them anew.
    for options in (("--no-pool",), ("--pool", "fast"), ("--no-pool",)):
        moved = provider.json("instances", "move", "efi", *options, *WAIT)
    assert (moved["state"], file_of(hosts, moved, "root-0.vars").read_bytes()) == ("stopped", variables)


def test_a_tpm_follows_its_guest_into_a_pool_within_it_to_another_and_out(site, machine_site, images, tmp_path_factory):
    def tpm_of(instance):
        return booted_tpm(hosts[instance["node_id"]].machine, instance["allocation_id"])

    need("swtpm", "swtpm_setup")
    provider, hosts, ceph = site
    ceph.add_pool("others")
    add_pool(*hosts.values(), ceph, name="slow", ceph_pool="others")
    provider.run("images", "add", "tpm", "--url", images.add(sector.TPM_USER).url)
    guest = provider.json("instances", "create", "vault", "--image", "tpm", "--tpm", *SMALL, *WAIT)
    assert "does not encrypt" in provider.fails("instances", "move", "vault", "--pool", "fast")

    where = {"network": machine_site.router, "address": namespaces.FAR}
    with nginx_store.of_the_manual(tmp_path_factory.mktemp("nginx"), signed=True, **where) as nginx:
        provider.add_store("nas", nginx_store.LINK_KEY, "--default", "--http", nginx.url, "--link-key")
        # Each value is newer than every copy that an earlier step has left.
        for value, options in (
            (b"into", ("--pool", "fast")),
            (b"live", ("--live",)),
            (b"cold", ("--no-live",)),
            (b"other", ("--pool", "slow")),
            (b"out", ("--no-pool",)),
        ):
            tpm_of(guest).write(value)
            guest = move(provider, "vault", *options)
            assert tpm_of(guest).read() == value


def test_with_writeback_a_snapshot_and_a_live_migration_keep_every_flushed_write_and_disks_share_limits(site):
    def io(*commands):
        for command in commands:
            on_disk(hosts[guest["node_id"]], command, f"bc-{guest['allocation_id']}")

    def in_ceph(name):
        return ceph.run("sh", "-c", f"rbd export cached/{name} - | tail -c +1048577 | head -c 1M | tr -d '\\0'")

    def in_qemu():
        """Return whether each image is cached, its IOPS limit, and whether it shares that."""
        query = ("qemu-monitor-command", f"bc-{guest['allocation_id']}", '{"execute": "query-block"}')
        devices = json.loads(hosts[guest["node_id"]].machine.virsh(*query))["return"]
        disks = [one["inserted"] for one in devices if "ua-disk-" in one["qdev"]]
        return [(not one["cache"]["direct"], one["iops"], one.get("group") == "pool") for one in disks]

    provider, hosts, ceph = site
    ceph.add_pool("cached")
    add_pool(*hosts.values(), ceph, name="cached", ceph_pool="cached")
    provider.run("pools", "set", "cached", "--writeback", "--shared-limits")
    options = ("--image", "sector", "--pool", "cached", "--disk-iops", "500")
    guest = provider.json("instances", "create", "db", *options, *SMALL, *WAIT)
    until(lambda: "boot 1" in file_of(hosts, guest, "serial.log").read_text(), what="the boot")
    assert in_qemu() == [(True, 500, True)]
    [image] = re.findall(r"bc-[0-9a-f-]{36}", ceph.run("rbd", "ls", "cached"))

    # librbd caches nothing before the first flush. With one disk, no pause flushes the guest for its snapshot.
    io("write -P 0 1M 4k", "flush", f"write -P {ord('a')} 1M 4k", "flush")
    provider.run("instances", "snapshot", "db", "--name", "first", *WAIT)
    [snapshot] = json.loads(ceph.run("rbd", "snap", "ls", "--format=json", f"cached/{image}"))
    provider.run("volumes", "create", "data", "--size", "1GiB", "--instance", "db", *WAIT)
    assert in_qemu() == [(True, 500, True)] * 2
    provider.run("instances", "set", "db", "--disk-iops", "700", *WAIT)
    assert in_qemu() == [(True, 700, True)] * 2

    io(f"write -P {ord('b')} 1M 4k", "flush", f"write -P {ord('c')} 1028k 4k")  # the migration flushes the last
    guest = move(provider, "db", "--live")
    assert in_qemu() == [(True, 700, True)] * 2
    io(f"write -P {ord('d')} 1032k 4k", "flush")
    assert in_ceph(image) == "b" * 4096 + "c" * 4096 + "d" * 4096
    assert in_ceph(f"{image}@{snapshot['name']}") == "a" * 4096

    provider.run("instances", "set", "db", "--disk-iops", "0", *WAIT)
    provider.run("pools", "set", "cached", "--no-writeback")
    guest = move(provider, "db", "--live")
    assert in_qemu() == [(False, 0, False)] * 2
    provider.run("instances", "delete", "db", "--yes", *WAIT)
