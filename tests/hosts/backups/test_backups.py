"""Backups, moves and repairs of guests of one sector, through the command line, with the real libvirt and nginx."""

import contextlib
import json
import re
import shutil
import socket
import subprocess

import pytest

from bettercompute.daemon.instances.network import tap_name
from tests.e2e.conftest import WAIT_S, until
from tests.hosts import namespaces, sector
from tests.hosts.disk_host import write
from tests.hosts.machine import need
from tests.hosts.provider import NODE, WAIT, providing
from tests.nginx_store import CREDENTIALS, PASSWORD

SMALL = ("--memory", "128MiB", "--disk", "1GiB")
ETH_P_ALL = 3


@pytest.fixture(scope="module")
def provider(machine, images, store, tmp_path_factory):
    need("age", "zstd", "nbdcopy")
    with providing(machine, tmp_path_factory.mktemp("provider"), store) as running:
        running.run("images", "add", "sector", "--url", images.add(sector.SECTOR).url)
        yield running


def until_boots(host, instance, expected):
    """Wait until the guest has counted these boots on this host."""

    def boots():
        return "".join(re.findall(r"boot (\d)", host.path(instance["allocation_id"], "serial.log").read_text()))

    until(lambda: len(boots()) >= len(expected), what=f"the boots {expected}")
    assert boots() == expected


def names(host, instance):
    return sorted(re.sub(r"-[^.]*", "", path.name) for path in host.path(instance["allocation_id"]).iterdir())


@contextlib.contextmanager
def without_nbdcopy(provider):
    def restart_after(*command):
        provider.kill_bcd()
        subprocess.run(provider.machine.command(*command, shutil.which("nbdcopy")), check=True)
        provider.start_bcd()

    def streams():
        return "instance.backup-chains" in provider.run("nodes", "show", NODE, "--json").stdout

    restart_after("mount", "-n", "--bind", "/dev/null")
    try:
        until(lambda: not streams(), what="a host without the programs")
        yield
    finally:
        restart_after("umount", "-n")
    until(streams, what="a host with the programs")


@pytest.mark.long
def test_a_guest_goes_on_counting_from_a_plain_copy(provider, store):
    guest = provider.json("instances", "create", "web-1", "--image", "sector", *SMALL, *WAIT)
    for boots in ("1", "12"):
        until_boots(provider, guest, boots)
        provider.run("instances", "restart", "web-1", *WAIT)
    until_boots(provider, guest, "123")
    files, cached = names(provider, guest), set(provider.path("images").iterdir())
    with without_nbdcopy(provider):
        provider.run("instances", "backup", "web-1", "--name", "third", *WAIT)

    (stored,) = store.files()
    original = stored.read_bytes()
    stored.write_bytes(original.replace(b"boot 3", b"boot 7"))
    refused = provider.run("instances", "rebuild", "web-1", "--image", "third", *WAIT, check=False)
    assert (refused.returncode, "changed in the backup storage" in refused.stderr) == (1, True), refused
    assert provider.machine.guest_process(f"bc-{guest['allocation_id']}")
    provider.run("instances", "rebuild", "web-1", "--cancel", *WAIT)
    provider.run("instances", "restart", "web-1", *WAIT)
    until_boots(provider, guest, "1234")

    stored.write_bytes(original)
    provider.run("instances", "rebuild", "web-1", "--image", "third", *WAIT)
    until_boots(provider, guest, "12344")
    clone = provider.json("instances", "create", "clone", "--image", "third", *SMALL, *WAIT)
    until_boots(provider, clone, "4")
    assert (names(provider, guest), names(provider, clone)) == (files, files)
    assert set(provider.path("images").iterdir()) == cached

    listed = provider.run("commands", "list", "--json").stdout
    assert "instance.snapshot" in listed
    texts = [listed, *(provider.run(*command, "--json").stdout for command in (("spec", "get", NODE), ("audit",)))]
    assert not any(secret in text for text in texts for secret in (PASSWORD, CREDENTIALS))
    # These hold the database, the journal, the records and the logs of bcd and libvirt.
    grep = ["grep", "-rlF", "-D", "skip", "-e", PASSWORD, "-e", CREDENTIALS, provider.folder, provider.machine.folder]
    assert not subprocess.run(grep, capture_output=True, check=False).stdout
    provider.run("instances", "delete", "web-1", "clone", *WAIT)


@pytest.mark.long
def test_an_instance_moves_with_its_address_and_its_volume_and_moves_back(provider, machine_site):
    provider.run("networks", "add", "segment", "--range", "192.0.2.100-192.0.2.110")
    options = ("--image", "sector", "--network", "segment", "--volume", "1GiB", *SMALL)
    first = provider.json("instances", "create", "db-1", *options, *WAIT)
    (address,) = first["addresses"]
    until_boots(provider, first, "1")
    provider.run("instances", "stop", "db-1", *WAIT)
    write(*provider.path(first["allocation_id"]).glob("volume-*"))
    provider.run("instances", "start", "db-1", *WAIT)
    until_boots(provider, first, "12")

    def assert_reached(host, instance):
        """The router sends by what it remembers, so the packet arrives only if the host has announced the address."""
        (card,) = json.loads(host.machine.network.run("ip", "-json", "link", "show", namespaces.UPLINK))
        remembered = machine_site.router.run("ip", "neighbour", "show", address)
        assert instance is first or card["address"] in remembered
        tap = tap_name(instance["allocation_id"])
        # A guest of one sector does not answer the host's ARP request.
        host.machine.network.ip(f"neighbour replace {address} lladdr 02:00:00:00:00:99 dev {tap}")
        with (
            host.machine.network.socket(socket.AF_PACKET, socket.SOCK_RAW) as listener,
            machine_site.router.socket(kind=socket.SOCK_DGRAM) as sender,
        ):
            listener.bind((tap, ETH_P_ALL))
            listener.settimeout(WAIT_S)
            sender.sendto(b"hello", (address, 9))
            while not listener.recv(2000).endswith(b"hello"):
                pass

    assert_reached(provider, first)
    with provider.second_host(machine_site) as second:
        for left, host, boots in ((provider, second, "3"), (second, provider, "4")):
            before = provider.show("db-1")
            provider.run("instances", "move", "db-1", "--no-live", *WAIT)
            moved = provider.show("db-1")
            assert (moved["state"], moved["node_id"]) == ("running", host.node_id)
            assert (moved["instance_id"], moved["addresses"]) == (first["instance_id"], [address])
            assert_reached(host, moved)
            until_boots(host, moved, boots)
            (volume,) = host.path(moved["allocation_id"]).glob("volume-*")
            subprocess.run(["qemu-io", "-rU", "-c", "read -P 65 0 512", volume], check=True, capture_output=True)
            until(lambda: not left.path(before["allocation_id"]).exists(), what="the end of the old guest")  # noqa: B023
        provider.run("instances", "delete", "db-1", *WAIT)


@pytest.mark.long
def test_after_a_live_move_a_backup_is_whole_and_the_next_is_an_increment(provider, machine_site):
    def is_increment(name):
        provider.run("instances", "backup", "app-1", "--name", name, *WAIT)
        return provider.json("images", "show", name)["backup"]["incremental"]

    need("wg", "wireguard-go", "ss")
    provider.run("networks", "add", "moving", "--range", "192.0.2.111-192.0.2.120")
    options = ("--image", "sector", "--network", "moving", "--node", provider.node_id, *SMALL)
    until_boots(provider, provider.json("instances", "create", "app-1", *options, *WAIT), "1")
    assert [is_increment("first"), is_increment("second")] == [False, True]
    with provider.second_host(machine_site, "host-3") as second:
        provider.run("instances", "move", "app-1", "--live", "--node", second.node_id, *WAIT)
        assert [is_increment("moved"), is_increment("later")] == [False, True]
        restored = provider.json("instances", "rebuild", "app-1", "--image", "later", *WAIT)
        until_boots(second, restored, "2")
        provider.run("instances", "delete", "app-1", *WAIT)


@pytest.mark.long
def test_a_backup_outlives_kill_9_and_says_why_a_store_refuses_it(provider, store, images, tmp_path):
    (tmp_path / "image").write_bytes(sector.SECTOR + b"x" * (256 << 20))
    provider.run("images", "add", "large", "--url", images.add(tmp_path / "image").url)
    guest = provider.json("instances", "create", "large", "--image", "large", *SMALL, *WAIT)
    (tmp_path / "image").unlink()
    until_boots(provider, guest, "1")
    files, domain = names(provider, guest), f"bc-{guest['allocation_id']}"

    provider.set_store_password("another")
    assert "refuses the password" in provider.run("instances", "backup", "large", *WAIT, check=False).stderr
    provider.set_store_password(PASSWORD)
    with store.full():
        assert "backup storage is full" in provider.run("instances", "backup", "large", *WAIT, check=False).stderr

    provider.run("instances", "backup", "large")
    until(lambda: names(provider, guest) != files or provider.show("large")["workflow"]["ended_at"], what="a copy")
    provider.kill_bcd()
    # Unless it has ended already, the job stays for the next bcd.
    provider.machine.virsh("blockjob", domain, "vda", "--bytes", "--bandwidth", "1", check=False)
    provider.start_bcd()
    until(lambda: provider.show("large")["workflow"]["ended_at"], what="the end of the backup", timeout_s=300)
    assert provider.show("large")["workflow"]["state"] == "succeeded"
    assert (names(provider, guest), provider.machine.virsh("backup-dumpxml", domain, check=False)) == (files, "")
    provider.run("instances", "delete", "large", *WAIT)


@pytest.mark.long
def test_a_repaired_guest_counts_on_and_the_old_one_is_kept_when_its_host_returns(machine_site, provider):
    provider.run("networks", "add", "repairs", "--range", "192.0.2.121-192.0.2.130")
    before = provider.json("instances", "create", "app-1", "--image", "sector", "--network", "repairs", *SMALL, *WAIT)
    until_boots(provider, before, "1")
    provider.run("instances", "backup", "app-1", *WAIT)
    with provider.second_host(machine_site, "host-4") as second:
        provider.kill_bcd()
        until(lambda: provider.show("app-1")["host_away_since"], what="the loss of the host")
        provider.run("instances", "repair", "app-1", *WAIT)
        after = provider.show("app-1")
        assert (after["node_id"], after["instance_id"]) == (second.node_id, before["instance_id"])
        assert after["addresses"] != before["addresses"]
        until_boots(second, after, "2")

        provider.start_bcd()
        until(lambda: provider.show("app-1-old")["state"] == "stopped", what="the end of the old guest")
        assert not provider.machine.guest_process(f"bc-{before['allocation_id']}")
        assert before["addresses"][0] not in provider.machine.network.run("ip", "neighbour", "show", "proxy")
        provider.run("instances", "start", "app-1-old", *WAIT)
        until_boots(provider, before, "12")
        provider.run("instances", "delete", "app-1", "app-1-old", *WAIT)
