"""Running guests move between two hosts with the real libvirt, QEMU and wireguard-go, through the command line."""

import contextlib
import json
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
from ipaddress import ip_network
from pathlib import Path

import psutil
import pytest

from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances.migration.libvirt_migration import DISK_PORTS
from bettercompute.daemon.instances.migration.ports import MEMORY_PORT, WORDS_PORT, ends_of
from bettercompute.daemon.instances.network import HostNetwork, netlink
from bettercompute.protocol import messages
from tests.e2e.conftest import until
from tests.hosts import namespaces, sector
from tests.hosts.machine import QEMU_ID, need
from tests.hosts.network_bench import Bench
from tests.hosts.pretended_guests import PATIENCE_S, entry, passes
from tests.hosts.provider import WAIT, providing

SMALL = ("--memory", "128MiB", "--disk", "1GiB")
DATA = random.Random(1).randbytes(24 << 20)
ONLY_REPLIES = """
table inet own { chain input { type filter hook input priority 0; iifname "uplink" ct state new drop; }; }
"""
NO_LINK = "table inet cut { chain input { type filter hook input priority -1; udp dport 51871 drop; }; }\n"
DISKS = f"{DISK_PORTS[0]}-{DISK_PORTS[-1]}"
# As on a processor without the feature, QEMU leaves it out and starts.
POORER_QEMU = """#!/bin/bash
for one; do [ "$before" = -cpu ] && one+=,popcnt=off; before=$one; all+=("$one"); done
export QEMU_MODULE_DIR=/usr/lib/x86_64-linux-gnu/qemu
exec /var/tmp/qemu-system-x86_64 -L /usr/share/qemu -L /usr/share/seabios "${all[@]}"
"""


class Pair:
    def __init__(self, provider, second):
        self.provider, self.hosts = provider, {one.node_id: one for one in (provider, second)}

    def create(self, name, image="sector", *options):
        self.provider.run(
            "instances", "create", name, "--image", image, "--network", "segment", *SMALL, *options, *WAIT
        )
        if image != "uefi":
            until(lambda: "boot 1" in self.log(name), what="the boot")

    def sides(self, name):
        """Return the instance's host and the other one."""
        node_id = self.provider.show(name)["node_id"]
        return sorted(self.hosts.values(), key=lambda host: host.node_id != node_id)

    def log(self, name):
        shown = self.provider.show(name)
        return self.hosts[shown["node_id"]].path(shown["allocation_id"], "serial.log").read_text()

    def echoes(self, name, key=b"x", answer=b"x"):
        with self.provider.started("instances", "console", name) as console:
            console.stdin.write(key)
            return console.stdout.read(1) == key and (key == answer or console.stdout.read(1) == answer)

    def domains(self):
        listed = {node_id: host.machine.virsh("list", "--all") for node_id, host in self.hosts.items()}
        return [(node_id, line.split(None, 2)[2]) for node_id, text in listed.items() for line in text.splitlines()]

    def link_check(self, host):
        found = json.loads(self.provider.run("capacity", "check", host.node_id, "--json", check=False).stdout)
        return next((one["outcome"], one["message"]) for one in found["checks"] if one["name"] == "link")

    def on_volume(self, name, command):
        """Let the device of the guest's volume do what `qemu-io` can."""
        machine, device = self.sides(name)[0].machine, "/machine/peripheral/virtio-disk1/virtio-backend"
        machine.virsh(
            "qemu-monitor-command", "--hmp", machine.virsh("list", "--name"), f'qemu-io -d {device} "{command}"'
        )

    def begin_slowly(self, name):
        self.on_volume(name, "write -P 1 0 64M")
        moving = self.provider.json("instances", "move", name, "--live", "--bandwidth", "10Mbit")
        until(lambda: self.provider.show(name)["workflow"]["percent"], what="the copy")
        return moving["workflow"]["workflow_id"]

    def outcome(self, name):
        until(lambda: self.provider.show(name)["workflow"]["state"] != "running", what="the end of the move")
        until(lambda: (shown := self.provider.show(name))["state"] == "running" and shown["confirmed"], what="the VM")
        return self.provider.show(name)["workflow"]


@pytest.fixture(scope="module")
def pair(machine, machine_site, images, tmp_path_factory):
    need("wg", "wireguard-go", "ss")
    with (
        providing(machine, tmp_path_factory.mktemp("provider")) as provider,
        provider.second_host(machine_site) as second,
    ):
        for host in (provider, second):
            host.machine.network.run("nft", "-f", "-", stdin=ONLY_REPLIES)
            host.program = (sys.executable, Path(__file__).parents[1] / "stopping_bcd.py", host.folder / "stop")
            host.kill_bcd()
            host.start_bcd()
        until(lambda: not any(map(provider.why_closed, (provider, second))), what="the hosts")
        provider.run("networks", "add", "segment", "--range", "192.0.2.100-192.0.2.120")
        provider.run("images", "add", "sector", "--url", images.add(sector.SECTOR + DATA).url)
        provider.run("images", "add", "uefi", "--url", images.add(sector.SECTOR).url, "--firmware", "uefi")
        yield Pair(provider, second)


@pytest.fixture
def guest(pair):
    pair.create("web", "sector", "--volume", "1GiB", "--vcpus", "2")
    yield "web"
    pair.provider.run("instances", "delete", "web", *WAIT)


@contextlib.contextmanager
def dropping(host, hook, match):
    chain = f"chain {hook} {{ type filter hook {hook} priority 0; {match} drop; }}"
    host.machine.network.run("nft", "-f", "-", stdin=f"table inet cut {{ {chain}; }}\n")
    try:
        yield
    finally:
        host.machine.network.run("nft", "delete table inet cut")


def move_live(pair, name, *options):
    old, new = pair.sides(name)
    moved = pair.provider.json("instances", "move", name, "--live", *options, *WAIT)
    assert (moved["node_id"], moved["state"], pair.domains()) == (new.node_id, "running", [(new.node_id, "running")])
    assert moved["workflow"]["pause_ms"] > 0
    answers = [moved["addresses"][0] in host.machine.network.ip("neighbour show proxy") for host in (old, new)]
    assert answers == [False, True]
    return moved


@pytest.mark.parametrize("times", [2, pytest.param(10, marks=pytest.mark.long)])
def test_a_guest_moves_back_and_forth_without_a_boot_and_keeps_its_disk(pair, guest, times):
    for _ in range(times):
        moved = move_live(pair, guest)
        assert pair.echoes(guest, sector.WRITE, b"!")
        assert "boot" not in pair.log(guest)
    pair.provider.run("instances", "restart", guest, *WAIT)
    until(lambda: "boot 2" in pair.log(guest), what="the second boot")
    pair.provider.run("instances", "stop", guest, *WAIT)
    [disk] = pair.sides(guest)[0].path(moved["allocation_id"]).glob("root-*.qcow2")
    assert disk.stat().st_blocks * 512 < 2 * len(DATA), "it stays sparse"
    raw = pair.provider.folder / "raw"
    subprocess.run(["qemu-img", "dd", "-O", "raw", "bs=1M", "count=24", f"if={disk}", f"of={raw}"], check=True)
    assert raw.read_bytes()[8 << 20 :] == DATA[(8 << 20) - 512 : -512]
    for host in pair.hosts.values():
        until(lambda host=host: "bclink" not in host.machine.network.ip("link show"), what="the end of the link")


@pytest.mark.long
@pytest.mark.parametrize("times", [2, 10])
def test_a_guest_with_uefi_moves(pair, times):
    pair.create("efi", "uefi")
    for _ in range(times):
        move_live(pair, "efi")
    pair.provider.run("instances", "delete", "efi", *WAIT)


@pytest.mark.long
def test_holes_count_neither_against_the_bandwidth_nor_as_progress(pair):
    pair.create("sparse", "sector", "--volume", "4GiB")
    machine = pair.sides("sparse")[0].machine
    pair.begin_slowly("sparse")
    job = machine.virsh("domjobinfo", "--rawstats", machine.virsh("list", "--name"))
    assert 64 << 20 < int(re.search(r"disk_total\W+(\d+)", job)[1]) < 100 << 20
    pair.provider.run("instances", "move", "sparse", "--cancel", *WAIT)
    moved = move_live(pair, "sparse", "--bandwidth", "200Mbit")
    (volume,) = pair.sides("sparse")[0].path(moved["allocation_id"]).glob("volume-*")
    reads = ("-c", "read -P 1 0 64M", "-c", "read -P 0 64M 64M")
    subprocess.run(["qemu-io", "-rU", *reads, volume], check=True, capture_output=True)
    pair.provider.run("instances", "delete", "sparse", *WAIT)


@pytest.mark.long
def test_a_guest_moves_whose_qemu_has_a_user_of_the_operators_choice(pair):
    def configure(before, after):
        settings = host.machine.folder / "etc/libvirt/qemu.conf"
        settings.write_text(settings.read_text().replace(before, after))
        kill_old_libvirt(pair, host, None)
        until(lambda: not pair.provider.why_closed(host), what="the host")

    host = pair.provider
    configure('"libvirt-qemu"', '"daemon"')
    try:
        pair.create("other", "sector", "--node", host.node_id)
    finally:
        configure('"daemon"', '"libvirt-qemu"')  # the running guest keeps its user
    move_live(pair, "other")
    pair.provider.run("instances", "delete", "other", *WAIT)


@pytest.mark.long
def test_a_guest_that_powers_off_during_the_copy_is_named_as_the_cause(pair, guest):
    def has_ended():
        # libvirt 9.0 sometimes crashes when QEMU ends during the mirror. On a real host, systemd starts it again.
        if not machine.virsh("uri", check=False):
            machine.reap("libvirtd")
            machine.start("libvirtd")
            causes["runtime-down"] = "libvirt"
        shown = pair.provider.show(guest)
        # A libvirt that has crashed may not know why the guest has ended, and the host then boots it again.
        is_back = "runtime-down" in causes and shown["state"] == "running" and "boot 2" in pair.log(guest)
        return shown["workflow"]["state"] == "failed" and (shown["state"] == "off" or is_back)

    machine, causes = pair.sides(guest)[0].machine, {"not-running": "has powered off"}
    pair.begin_slowly(guest)
    assert pair.echoes(guest, sector.POWER_OFF, sector.POWER_OFF)
    until(has_ended, what="the end of the move")
    workflow = pair.provider.show(guest)["workflow"]
    assert causes[workflow["reason"]] in workflow["message"]
    pair.provider.run("instances", "start", guest, *WAIT)
    until(lambda: "boot 2" in pair.log(guest), what="the second boot")
    move_live(pair, guest)


def pci_buses(host):
    """Return the bus and the kind of each device behind a port of the host's only guest, as the guest has them."""
    domain = host.machine.virsh("list", "--name")

    def numbered():
        listed = host.machine.virsh("qemu-monitor-command", "--hmp", domain, "info pci")
        return re.findall(r"Bus +([1-9]\d*), device.*\n.*PCI device (\S+)", listed)

    return until(numbered, what="the firmware")


@pytest.mark.long
def test_a_real_guest_has_its_private_card_on_each_host(pair):
    def bridged(host):
        listed = json.loads(host.machine.network.run("ip", "-json", "link"))
        return sorted(one["ifname"][:4] for one in listed if "master" in one and "LOWER_UP" in one["flags"])

    def members(host):
        listed = host.machine.network.run("nft", "list table bridge bettercompute_private")
        return re.findall(r"set members4_[^}]*elements = { (.*) }", listed)

    pair.provider.run("networks", "add", "backend", "--private", "--range", "10.0.0.0/24", "--filtered")
    pair.provider.run("firewalls", "add", "peers", "--allow", "tcp/5432@firewall:peers")
    for name in ("stays", "goes"):
        pair.create(name, "sector", "--join", "backend", "--firewall", "peers", "--node", "host-1")
    old, new = pair.sides("goes")
    assert (bridged(old), "bclink" in old.machine.network.ip("link show")) == (["bcpn", "bcpn"], False)
    pair.provider.run("instances", "move", "goes", "--live", *WAIT)
    until(lambda: bridged(old) == bridged(new) == ["bcpn", "bcvx"], what="the network")
    xml = new.machine.virsh("dumpxml", new.machine.virsh("list", "--name"))
    assert ("52:55:0a:00:00:02" in xml, "<mtu size='1350'/>" in xml, pair.echoes("goes")) == (True, True, True)
    assert members(old) == members(new) == ["10.0.0.1, 10.0.0.2"]
    with_card = pci_buses(new)
    pair.provider.run("instances", "set", "goes", "--leave", "backend", "--restart", "--shutdown-timeout", "1s", *WAIT)
    assert with_card[:-1] == pci_buses(new), "the card comes last, and moves no other device"
    until(lambda: (bridged(old), bridged(new)) == (["bcpn"], []), what="the end of the card")
    until(lambda: members(old) == ["10.0.0.1"], what="the end of its address as a source")
    pair.provider.run("instances", "delete", "stays", "goes", *WAIT)
    pair.provider.run("networks", "remove", "backend", "--private")
    pair.provider.run("firewalls", "remove", "peers")


def cancel(pair, old, new):
    pair.provider.run("instances", "move", "web", "--cancel")


def kill_old_bcd(pair, old, new):
    old.kill_bcd()
    old.start_bcd()


def kill_new_bcd(pair, old, new):
    kill_old_bcd(pair, new, old)


def kill_old_libvirt(pair, old, new):
    old.machine.kill("libvirtd")
    old.machine.start("libvirtd")


def kill_new_libvirt(pair, old, new):
    kill_old_libvirt(pair, new, old)


def kill_new_qemu(pair, old, new):
    new.machine.kill_process(new.machine.guest_process(new.machine.virsh("list", "--name")))


def cut_link(pair, old, new):
    for host in (old, new):
        host.machine.network.run("nft", "-f", "-", stdin=NO_LINK)
    pair.outcome("web")
    until(lambda: "None" in old.machine.virsh("domjobinfo", old.machine.virsh("list", "--name")), what="the abort")
    for host in (old, new):
        host.machine.network.run("nft", "delete table inet cut")


@pytest.mark.long
@pytest.mark.parametrize(
    "fail",
    [cancel, kill_old_bcd, kill_new_bcd, kill_old_libvirt, kill_new_libvirt, kill_new_qemu, cut_link],
)
def test_a_failure_during_the_copy_leaves_the_guest_running_where_it_was(pair, guest, fail):
    old, new = pair.sides(guest)
    pair.begin_slowly(guest)
    fail(pair, old, new)
    assert pair.outcome(guest)["state"] == ("cancelled" if fail is cancel else "failed")
    until(lambda: pair.domains() == [(old.node_id, "running")], what="one copy")
    assert (pair.echoes(guest), re.findall(r"boot \d", pair.log(guest))) == (True, ["boot 1"])
    move_live(pair, guest)


@pytest.mark.parametrize(
    ("moment", "fail"),
    [
        pytest.param(moment, fail, marks=() if (moment, fail) == ("after RELEASED", kill_old_bcd) else pytest.mark.long)
        for moment in ("before RECEIVED", "after RECEIVED", "before RELEASED", "after RELEASED", "after TAKEN")
        for fail in (kill_old_bcd, kill_new_bcd, kill_old_libvirt, kill_new_libvirt, kill_new_qemu)
    ],
)
def test_a_kill_at_each_step_of_the_handover_leaves_one_running_copy(pair, guest, moment, fail):
    old, new = pair.sides(guest)
    stopping = old if "RELEASED" in moment else new
    (stopping.folder / "stop").write_text(moment)
    pair.provider.run("instances", "move", guest, "--live")
    until(lambda: psutil.Process(stopping.bcd.pid).status() == psutil.STATUS_STOPPED, what=moment)
    fail(pair, old, new)
    stopping.bcd.send_signal(signal.SIGCONT)

    def has_ended():
        assert [state for _, state in pair.domains()].count("running") <= 1
        return pair.provider.show(guest)["workflow"]["state"] != "running"

    until(has_ended, what="the end of the move")
    has_moved = pair.outcome(guest)["state"] == "succeeded"
    until(lambda: pair.domains() == [((new if has_moved else old).node_id, "running")], what="one copy")
    if has_moved and fail is kill_new_qemu:
        until(lambda: "boot 2" in pair.log(guest), what="a boot from the new disks")
    else:
        assert (pair.echoes(guest), "boot 2" in pair.log(guest)) == (True, False)


def stays(pair, name):
    """Return why a live move has failed, which must not have touched the guest."""
    until(lambda: "boot" in pair.log(name), what="the boot")
    old, log = pair.sides(name)[0], pair.log(name)
    assert pair.provider.run("instances", "move", name, "--live", *WAIT, check=False).returncode == 1
    until(lambda: pair.domains() == [(old.node_id, "running")], what="one copy")
    workflow = pair.outcome(name)
    assert (workflow["percent"], pair.echoes(name), pair.log(name)[len(log) :].count("boot")) == (0, True, 0)
    return workflow["reason"], workflow["message"]


@pytest.mark.long
def test_a_guest_of_a_common_model_moves_but_not_to_a_poorer_cpu(pair):
    both = ("capacity", "cpu-model", "--node", "host-[1-2]")
    assert "Nehalem" in pair.provider.json(*both)["common"]
    pair.provider.run(*both, "Nehalem")
    pair.create("common")
    move_live(pair, "common")
    pair.provider.run("instances", "restart", "common", "--force", *WAIT)
    here, host = pair.sides("common")
    now, poorer = here.machine, host.machine
    assert ">Nehalem<" in now.virsh("dumpxml", now.virsh("list", "--name"))
    qemu = shutil.which("qemu-system-x86_64")
    poorer.path("/var/tmp/poorer").write_text(POORER_QEMU)
    poorer.path("/var/tmp/poorer").chmod(0o755)
    shutil.copy(qemu, poorer.path("/var/tmp"))
    subprocess.run(poorer.command("mount", "-n", "--bind", "/var/tmp/poorer", qemu), check=True)
    kill_old_libvirt(pair, host, None)  # it has mounts of its own
    poorer.virsh("domcapabilities")
    until(lambda: not pair.provider.why_closed(host), what="the host")
    try:
        reason, message = stays(pair, "common")
    finally:
        subprocess.run(poorer.command("umount", "-n", "-l", qemu), check=True)
        kill_old_libvirt(pair, host, None)
        pair.provider.run(*both, "host")
        pair.provider.run("instances", "delete", "common", *WAIT)
    assert (reason, "popcnt" in message, "capacity cpu-model" in message) == ("poorer-cpu", True, True)


@pytest.mark.long
@pytest.mark.parametrize(
    ("hook", "match", "fix"),
    [
        ("input", "iifname bclink", "ufw allow in on bclink"),
        ("input", f"iifname bclink tcp dport {DISKS}", "ufw allow in on bclink"),
        ("output", f"oifname bclink meta skuid {QEMU_ID}", f"QEMU's user {QEMU_ID}"),
    ],
    ids=["all", "disks", "qemu"],
)
def test_a_firewall_on_the_link_is_found_by_the_check_and_ends_a_move(pair, guest, hook, match, fix):
    host = pair.sides(guest)[hook == "input"]
    assert pair.link_check(host)[0] == "ok"
    with dropping(host, hook, match):
        (outcome, said), (reason, message) = pair.link_check(host), stays(pair, guest)
    assert (outcome, fix in said, reason, "bclink" in message) == ("warning", True, "no-link", True)


@pytest.mark.long
@pytest.mark.parametrize(
    ("side", "hook", "match"),
    [
        (0, "output", f"oifname bclink tcp dport {DISKS}"),
        (1, "input", f"iifname bclink tcp dport {DISKS}"),
        (1, "output", f"oifname bclink tcp sport {DISKS} tcp flags & psh == psh"),
    ],
    ids=["leaving", "arriving", "replies"],
)
def test_a_disks_connection_that_stalls_during_the_copy_ends_the_move(pair, guest, side, hook, match):
    old = pair.sides(guest)[0]
    pair.begin_slowly(guest)
    with dropping(pair.sides(guest)[side], hook, match):
        assert pair.echoes(guest, sector.WRITE, b"!"), "the write waits until the migration has ended"
        workflow = pair.outcome(guest)
    assert (workflow["reason"], "a connection of QEMU" in workflow["message"]) == ("link-lost", True)
    until(lambda: pair.domains() == [(old.node_id, "running")], what="one copy")


def test_only_root_on_the_old_host_reaches_the_ports_of_a_move(pair, guest, machine_site):
    old, new = pair.sides(guest)
    address = str(ends_of(messages.LiveMove(move_id=pair.begin_slowly(guest))).peer)
    [disk_port] = set(map(int, re.findall(rf"\[{address}\]:(\d+)", new.machine.network.run("ss", "-ltn")))) - {
        WORDS_PORT,
        MEMORY_PORT,
    }

    def reaches(network, port, *, user="0"):
        connect = ("timeout", "1", "bash", "-c", f": </dev/tcp/{address}/{port}")
        return not subprocess.run(network.command("setpriv", "--reuid", user, *connect), check=False).returncode

    segment = re.search(r"inet6 (fe80\S+)/", new.machine.network.ip("address show uplink"))[1]
    machine_site.router.ip(f"route add {address} via {segment} dev segment")
    new.machine.network.run("nft", "delete table inet own")
    with new.machine.network.socket(socket.AF_INET6) as other_service:
        other_service.bind(("::", 22))
        other_service.listen()
        assert (reaches(old.machine.network, disk_port), reaches(old.machine.network, 22)) == (True, False)
    for port in (disk_port, WORDS_PORT):
        assert not reaches(old.machine.network, port, user="65534")
        assert not reaches(new.machine.network, port)
        assert not reaches(machine_site.router, port)
    new.machine.network.run("nft", "-f", "-", stdin=ONLY_REPLIES)
    pair.provider.run("instances", "move", guest, "--cancel", *WAIT)


def test_only_the_connections_that_a_guest_has_opened_are_tracked_on_its_new_host():
    guest, track = (
        [ip_network("127.0.0.7")],
        "table ip t { chain c { type filter hook output priority 0; ct state new; }; }",
    )
    with namespaces.Namespace() as old, namespaces.Namespace() as new, old.socket() as server, old.socket() as client:
        for host in (old, new):
            host.run("nft", track)
        server.bind(("127.0.0.1", 0))
        server.listen()
        client.bind(("127.0.0.7", 0))
        client.connect(server.getsockname())
        with old.entered():
            [opened] = netlink.connections_from(guest)
            assert netlink.connections_from([ip_network("127.0.0.1")]) == []
        anothers = messages.TrackedConnection(
            protocol=6, source=bytes([127, 0, 0, 8]), target=opened.target, timeout_ms=9_000
        )
        with new.entered():
            netlink.track_connections([messages.TrackedConnection(source=b"x"), anothers, opened], guest)
            [tracked] = netlink.connections_from([ip_network("127.0.0.0/8")])
        assert (tracked.source_port, tracked.target_port) == (client.getsockname()[1], server.getsockname()[1])


async def test_a_guest_behind_a_firewall_keeps_its_connections_in_both_directions(tmp_path):
    address, ends = "192.0.2.50", contextlib.ExitStack()
    leaving, arriving = (entry(address, allow=["tcp/80"]) for _ in range(2))
    arriving.move.incoming = True

    def connect(caller, called, to, port):
        listener, client = ends.enter_context(called.socket()), ends.enter_context(caller.socket())
        listener.bind((to, port))
        listener.listen()
        client.settimeout(PATIENCE_S)
        client.connect((to, port))
        return client, ends.enter_context(listener.accept()[0])

    with Bench(tmp_path / "old") as old, namespaces.second_host(namespaces.Site(old.host, old.router)) as host, ends:
        guest, new = (
            await old.start(leaving),
            HostNetwork(InstancesSettings(folder=tmp_path / "new"), metadata_listen=""),
        )
        outgoing, far_server = connect(guest, old.router, namespaces.FAR, 8_000)
        far_client, incoming = connect(old.router, guest, address, 80)
        passes(host, old.router, namespaces.ROUTER)
        with host.entered():
            await new.apply([arriving])
            tap = await new.expect(arriving, queues=1)
            await new.forwarding_blocked()  # which repairs all that it finds
        assert address not in host.ip("route show", "neighbour show proxy")
        connections = await old.network.connections(leaving)
        guest.move_to(host, tap)
        await old.network.detach(leaving)
        with host.entered():
            await new.take_over(arriving, connections)
        for far, near in ((far_server, outgoing), (far_client, incoming)):
            for sender, receiver in ((far, near), (near, far)):
                sender.sendall(b"x")
                receiver.settimeout(PATIENCE_S)
                assert receiver.recv(1) == b"x"


@pytest.mark.long
def test_a_guest_with_the_profile_of_windows_moves_with_its_cd(pair):
    pair.create("desk", "sector", "--os", "windows", "--no-secure-boot", "--no-tpm", "--timezone", "Asia/Tokyo")
    move_live(pair, "desk")
    assert pair.echoes("desk")
    machine = pair.sides("desk")[0].machine
    drives = machine.virsh("domblklist", "--details", machine.virsh("list", "--name"))
    assert re.search(r"cdrom +sdx +\S+/cidata.iso", drives)
    assert "<genid>" in machine.virsh("dumpxml", machine.virsh("list", "--name"))
    pair.provider.run("instances", "delete", "desk", *WAIT)
