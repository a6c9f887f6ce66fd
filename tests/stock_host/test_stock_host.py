"""bcd on a stock Debian 13 with systemd, AppArmor and KVM. The word after `test_` is the part that `ONLY=` names.

A boot takes minutes, so the tests share one host, and each leaves its guests and firewalls running. The reboot then
meets all of them. Each part also runs alone.
"""

import contextlib
import itertools
import json
import re
import shlex
import socket
from functools import partial

import pyrage
import pytest

from bettercompute import __version__
from bettercompute.daemon.instances.runtime import cpu_weight
from tests import minio_store
from tests.stock_host import builds, gpus, memory, small_linux, windows
from tests.stock_host.lab import PUBLIC, WAIT, Guest, until
from tests.stock_host.system import ADDRESS, NAME, ROUTER

UUID = "cat /sys/class/dmi/id/product_uuid"
MARK = 1_000_000
"""A sector of the root disk that lies behind the image."""
FIREWALLS = {
    "firewalld": ("systemctl enable --now firewalld", "firewall-cmd --reload"),
    "ufw": ("ufw allow ssh; ufw --force enable", "ufw reload"),
}
"""How each is turned on, and how it loads its stored rules again."""
# As docs/vms/host-firewalls.md has it.
FOR_THE_LINK = (
    "firewall-cmd --permanent --add-port=51871/udp; firewall-cmd --permanent --zone=trusted --add-interface=bclink; "
    "firewall-cmd --reload"
)


@pytest.fixture
def public(lab):
    return lab.linux_guests()[0]


@pytest.fixture
def private(lab):
    """A guest behind NAT. After the part `upgrade` it is one that the earlier release has started."""
    return lab.linux_guests()[1]


def test_install_by_the_pasted_line(bare_lab):
    lab = bare_lab
    assert lab.ssh("cat /etc/debian_version").startswith("13.")
    assert not lab.has_bcd()
    assert lab.paste_line().endswith(f"this machine is connected as {NAME}")
    assert lab.ssh("systemctl is-enabled bcd; systemctl is-active bcd").split() == ["enabled", "active"]
    lab.enable()
    assert f"goes to {NAME}" in lab.run("capacity", "preview", "--memory", "1GiB", "--disk", "1GiB").stdout


def test_check_passes_and_leaves_nothing(lab):
    state = "virsh list --all --name; ip -brief link; ip route; nft list tables; ip netns"
    before = lab.ssh(state)
    [result] = lab.read("capacity", "check", NAME)
    outcomes = {check["name"]: check["outcome"] for check in result["checks"]}
    assert [outcomes[name] for name in ("kvm", "guest", "forwarding", "link")] == ["ok"] * 4, result
    assert lab.ssh(state) == before


def test_move_and_reboots_of_both_hosts_leave_a_guest_its_boot_writes_and_connections(lab):
    guest = lab.order("mover", "--network", PUBLIC, "--volume", "64MiB", "--allow", "tcp/7", "--allow", "tcp/80")
    with lab.second_host() as second, contextlib.ExitStack() as stack:
        guest.await_boot()
        boot_id, host_boot_ids = guest.boot_id(), {lab.boot_id(), second.boot_id()}
        # Each number goes past the guest's cache to a sector of its own, and is counted when it is written.
        write = "echo $i | dd of=/dev/vdb bs=512 seek=$i conv=sync,fsync && echo $i >>/written"
        server = stack.enter_context(socket.create_server((ROUTER, 9)))
        for script in (
            f"i=0; while [ ! -e /stop ]; do i=$((i+1)); {write}; sleep 2; done",
            "nc -ll -p 7 -e cat",
            f"nc {ROUTER} 9 -e cat",
        ):
            guest.run(f"({script}) >/dev/null 2>&1 </dev/null &")
        connections = [
            stack.enter_context(one) for one in (server.accept()[0], socket.create_connection((guest.address, 7)))
        ]

        lab.run("run", "node.reboot", "--all", "--drain", "--yes")

        assert host_boot_ids.isdisjoint({lab.boot_id(), second.boot_id()})
        moved = guest.show()
        assert (moved["node_id"], moved["workflow"]["live"], guest.boot_id()) == (NAME, True, boot_id)
        assert "anon_inode:kvm-vcpu:0" in lab.ssh(f"readlink /proc/{guest.qemu()}/fd/*")
        assert re.fullmatch(r"libvirt-\S+ \(enforce\)", lab.ssh(f"cat /proc/{guest.qemu()}/attr/current"))
        assert "wireguard" in lab.ssh("lsmod")
        for connection in connections:
            connection.settimeout(60)
            connection.sendall(b"x")
            assert connection.recv(1) == b"x"
        read = "touch /stop; sleep 9; echo 3 >/proc/sys/vm/drop_caches; head -c 1000000 /dev/vdb | tr -d '\\0'"
        assert guest.run(read).split() == guest.run("cat /written").split() != []
        assert second.denials() == []
        print(f"it was paused for {moved['workflow']['pause_ms']} ms")  # noqa: T201 - `-s` shows it
        lab.run("instances", "delete", guest.name, *WAIT)


@pytest.fixture
def small_host(lab):
    with lab.second_host("host-6", "192.0.2.16", memory="2G") as small:
        yield small
        assert (small.denials(), small.unexpected_errors()) == ([], [])


def test_memory_that_is_overcommitted_and_all_used_alerts_first_and_kills_no_guest(lab, small_host):
    def order(name):
        options = ("--memory", "576MiB", "--disk", "1GiB", "--node", host.name)
        memory.end_warm_up(lab)
        return lab.run("instances", "create", name, "--image", "linux", *options, check=False).returncode == 0

    def lives():
        return [guest.qemu() for guest in guests], host.ssh("pidof libvirtd"), host.node()["session"]["session_id"]

    host = small_host
    # An emulated host's first guest can make its programs time out. A start is then repeated, and a migration is not.
    first = lab.order("first", "--node", NAME, image="sector")
    enable = ("capacity", "enable", host.name, "--memory-factor", "1.5", "--keep-memory", "512MiB", *WAIT)
    host.ssh("modprobe zram; echo 1G >/sys/block/zram0/disksize; mkswap /dev/zram0; swapon /dev/zram0")
    assert "swap" in lab.run(*enable, check=False).stderr
    host.ssh("swapoff /dev/zram0; fallocate -l 900M /swap; chmod 600 /swap; mkswap /swap; swapon /swap")
    until(lambda: lab.run(*enable, check=False).returncode == 0, what="the report of the swap")
    guests = [Guest(host, f"filler-{number}") for number in range(3)]
    for guest in guests:
        until(partial(order, guest.name), what="free memory")
        guest.await_boot()
    before, mover = lives(), guests[0]
    boot_id, idle_mib = mover.boot_id(), memory.taken_mib(mover)
    assert host.ssh(f"cat /proc/{mover.qemu()}/oom_score_adj") == "-800"
    assert host.ssh("cat /sys/fs/cgroup/system.slice/memory.min") == str(256 << 20)
    assert not host.condition("HostMemoryLow")

    in_turn = itertools.cycle(guests)
    while memory.unused_share(host) > 0.1:
        memory.fill(next(in_turn), mib=64)
    until(lambda: host.condition("HostMemoryLow"), what="the alert")
    print(host.ssh("cat /proc/pressure/memory; free -m"))  # noqa: T201 - `-s` shows it
    assert memory.unused_share(host) > 0.03
    assert memory.waiting_percent(host) < 10
    until(lambda: "filler-" in lab.run("doctor", check=False).stderr, what="the doctor's advice")

    for guest in guests:
        memory.fill(guest, mib=576)
    print(host.ssh("cat /proc/pressure/memory; free -m"))  # noqa: T201
    assert memory.unused_share(host) < 0
    assert min(map(memory.taken_mib, guests)) > 512
    assert all(map(memory.is_intact, guests))
    assert lives() == before
    assert host.condition("HostMemoryLow")

    first.await_boot(by_way_of="program-failed")
    lab.run("instances", "move", mover.name, "--live", "--node", NAME, *WAIT)
    until(lambda: not host.condition("HostMemoryLow"), what="the end of the alert")
    assert lives() == (["", *before[0][1:]], *before[1:])
    assert host.ssh("grep oom_kill /proc/vmstat") == "oom_kill 0"
    # Its new host does not overcommit, and the guest has kept its balloon.
    moved = Guest(lab, mover.name)
    assert (moved.boot_id(), memory.is_intact(moved)) == (boot_id, True)
    for guest in (moved, guests[1]):
        full_mib = memory.taken_mib(guest)
        assert full_mib > 512
        guest.run("rm /fill/data")
        until(lambda guest=guest: memory.taken_mib(guest) < idle_mib + 128, what="the guest's free pages")
        print(f"idle, full and freed: {idle_mib}, {full_mib}, {memory.taken_mib(guest)} MiB")  # noqa: T201

    host.ssh("swapoff /swap; sysctl vm.swappiness=0; systemd-run --unit earlyoom sleep infinity")
    fixes = ("add swap", "vm.swappiness", "mask --now earlyoom")
    until(lambda: all(fix in host.condition("HostUnfit") for fix in fixes), what="the host's verdict")
    assert not order("refused")
    lab.run("instances", "delete", first.name, *(guest.name for guest in guests), *WAIT)


def test_upgrade_under_running_guests(bare_lab):
    lab = bare_lab
    if lab.has_bcd():
        lab.remove_bcd()
    lab.install_package(builds.earlier_packages())
    lab.paste_line()
    lab.enable()
    assert f"commit {builds.EARLIER_RELEASE}" in lab.ssh("bcd --version")
    guest, other = lab.linux_guests()
    processes, boot_id, uuid = (guest.qemu(), other.qemu()), guest.boot_id(), guest.run(UUID)
    assert re.fullmatch(r"[0-9a-f-]{36}", uuid)
    guest.run("ping -i 0.5 192.0.2.1 >/pings 2>&1 </dev/null &")

    daemon = lab.ssh(main_process := "systemctl show --property MainPID --value bcd")
    lab.install_package(builds.packages())
    # Just after a release, both packages have the same version.
    until(lambda: lab.ssh(main_process) != daemon, what="the end of the old bcd")
    until(lambda: (lab.node()["session"] or {}).get("daemon_version") == __version__, what="the new bcd")
    # Once a change has been applied, the new daemon has been through its guests and has loaded its rules.
    lab.run("instances", "set", guest.name, "--allow", "tcp/80", *WAIT)
    assert (guest.qemu(), other.qemu()) == processes
    assert (guest.is_reached(), guest.connects_out(), other.connects_out()) == (True, True, True)
    answered = sorted(map(int, re.findall(r"seq=(\d+)", guest.run("cat /pings"))))
    assert answered == list(range(answered[-1] + 1))
    assert f"{small_linux.UP} {boot_id}" in guest.serial_log()

    lab.run("instances", "restart", guest.name, *WAIT)
    guest.await_boot(after=1)
    assert guest.run(UUID) == uuid
    assert f"{small_linux.DOWN} {boot_id}" in guest.serial_log()


def test_guest_runs_under_kvm_and_apparmor(lab, public):
    process = public.qemu()
    assert "anon_inode:kvm-vcpu:1" in lab.ssh(f"readlink /proc/{process}/fd/*")
    assert re.fullmatch(r"libvirt-\S+ \(enforce\)", lab.ssh(f"cat /proc/{process}/attr/current"))
    assert public.run("nproc") == "2"
    assert (public.is_reached(), public.connects_out()) == (True, True)


def test_guest_has_vhost_and_a_queue_for_each_vcpu(lab, public):
    assert public.run("ls /sys/class/net/eth0/queues").split() == ["rx-0", "rx-1", "tx-0", "tx-1"]
    threads = lab.ssh(f"cat /proc/{public.qemu()}/task/*/comm").splitlines()
    assert sum(thread.startswith("vhost-") for thread in threads) == 2


def test_shares_follow_the_vcpus_and_the_limit(lab, public, private):
    assert [int(guest.scope("cpu.weight")) for guest in (private, public)] == [cpu_weight(1), cpu_weight(2)]
    lab.run("instances", "set", public.name, "--cpu-limit", "150%", *WAIT)
    assert (public.processor_limit(), private.processor_limit()) == (1.5, None)


def test_pages_of_both_sizes_hold_a_guest(lab):
    pools = [{"size_bytes": 1 << 30, "count": 1}, {"size_bytes": 2 << 20, "count": 64}]
    lab.run("spec", "set", NAME, "--section", "host", json.dumps({"huge_pages": pools}), *WAIT)
    free = "cat /sys/kernel/mm/hugepages/hugepages-*/free_hugepages"
    assert lab.ssh(free).split() == ["1", "64"]
    sizes = {"giga": "1GiB", "mega": "128MiB"}
    # The host's capacity is a report of its own, which follows that of the spec.
    preview = ("capacity", "preview", "--huge-pages", "--memory", sizes["giga"], "--disk", "1GiB")
    until(lambda: f"goes to {NAME}" in lab.run(*preview, check=False).stdout, what="the report of the pages")
    guests = [lab.order(name, "--huge-pages", image="sector", memory=memory) for name, memory in sizes.items()]
    for guest in guests:
        guest.await_boot()
    assert lab.ssh(free).split() == ["0", "0"]
    for guest in guests:
        lab.run("instances", "delete", guest.name, *WAIT)


@contextlib.contextmanager
def backup_storage(lab, name, folder):
    (folder / "login").write_text(minio_store.LOGIN)
    lab.run("secrets", "set", name, "--file", folder / "login")
    with minio_store.minio_store(folder / "minio", address=ROUTER) as minio:
        options = ("--s3", minio.url, "--region", minio_store.REGION, "--login", f"secret://{name}")
        lab.run("stores", "add", name, *options, "--recovery-key", pyrage.x25519.Identity.generate().to_public())
        yield


def test_full_check_passes_on_a_disabled_host_and_leaves_nothing(lab, tmp_path):
    """It uses the default backup storage, so it runs before the parts that leave theirs behind."""

    def state():
        on_hosts = [host.ssh("virsh list --all --name; ip route") for host in (lab, second)]
        return on_hosts, [[one["name"] for one in lab.read(noun, "list")] for noun in ("instances", "images")]

    with lab.second_host("host-5", "192.0.2.15") as second, backup_storage(lab, "checked", tmp_path):
        lab.run("capacity", "disable", NAME)
        before = state()
        options = ("--memory", "256MiB", "--disk", "1GiB", "--step-timeout", WAIT[1])
        done = lab.run("capacity", "check", NAME, "--full", *options, check=False)
        print(done.stderr, done.stdout)  # noqa: T201 - `-s` shows it
        last = lab.read("capacity", "show", NAME)[0]["last_check"]
        steps = ("boot", "login", "address", "backup", "restore", "migration", "cleanup")
        assert {one["name"]: one["outcome"] for one in last["checks"]}.items() >= dict.fromkeys(steps, "ok").items()
        assert (done.returncode, last["outcome"]) == (0, "ok")
        until(lambda: state() == before, what="the end of the test VM on both hosts")
        assert second.denials() == []
        lab.run("capacity", "enable", NAME, *WAIT)
        until(lambda: lab.run("stores", "remove", "checked", check=False).returncode == 0, what="an empty store")


def test_backups_of_a_frozen_guest_form_a_chain_that_restores(lab, tmp_path):
    def back_up(name):
        lab.run("instances", "backup", guest.name, "--name", name, "--store", "s3", *WAIT)
        backup = lab.read("images", "show", name)[0]["backup"]
        return backup["incremental"], backup["consistency"]

    def mount():
        assert not guest.run(f"WEB={lab.web}; {small_linux.with_agent(builds.host_system(), lab.pages)}")
        assert not guest.run("mount -t ext4 /dev/vdb /mnt")

    with backup_storage(lab, "s3", tmp_path):
        guest = lab.order("shop", "--volume", "128MiB")
        guest.await_boot()
        guest.run("mke2fs /dev/vdb")
        mount()
        until(lambda: "state='connected'" in lab.ssh(f"virsh dumpxml {guest.domain}"), what="the agent")
        process = guest.qemu()
        # Only a freeze brings these from the guest's memory to its disk in time.
        guest.run("echo 1000000 >/proc/sys/vm/dirty_writeback_centisecs; echo first >/mnt/a")
        assert back_up("whole") == (False, "quiesced")
        lab.run("instances", "snapshot", guest.name, "--name", "before", *WAIT)
        # The volume's copy goes on after that of the root disk has ended.
        guest.run("yes | head -c 40000000 >/mnt/large; echo second >/mnt/b")
        assert back_up("changes") == (True, "quiesced")
        guest.run("kill -STOP $(cat /agent.pid)")
        assert back_up("stalled") == (True, "crash-consistent")
        assert guest.run("kill -CONT $(cat /agent.pid); sleep 5; echo third >/mnt/a; sync; echo thawed") == "thawed"
        assert guest.qemu() == process
        lab.run("instances", "set", guest.name, "--freeze", *WAIT)  # the stall has turned it off
        lab.run("images", "verify", "stalled", *WAIT)

        lab.run("instances", "rebuild", guest.name, "--image", "changes", "--volumes", "--yes", *WAIT)
        guest.await_boot(after=1)
        mount()
        same = "yes | head -c 40000000 | cmp - /mnt/large"
        assert guest.run(f"cat /mnt/a /mnt/b; {same}").split() == ["first", "second"]
        lab.run("instances", "delete", guest.name, *WAIT)
    # When one disk is copied, libvirt takes the files of all out of the profile. QEMU keeps those that it has open, and
    # only fails to reopen them read-only before it closes them.
    reopening = r'operation="open" .*/copy-[0-9a-f]+-\d\.qcow2" .* denied_mask="r" '
    assert [line for line in lab.denials() if not re.search(reopening, line)] == []


def test_pools_keep_a_guests_writes_through_a_migration_and_a_failover(lab, tmp_path):
    def write(guest, word):
        assert not guest.run(f"echo {word} | dd of=/dev/vda bs=512 seek={MARK} conv=sync,fsync status=none")

    def read(guest):
        return guest.run(f"dd if=/dev/vda bs=512 skip={MARK} count=1 iflag=direct status=none | tr -d '\\0'")

    with lab.storage_agent(tmp_path) as cluster, lab.second_host("host-4", "192.0.2.14") as second:
        lab.run("pools", "add", "fast", *cluster, "--size", "8GiB", "--failover")
        for host in (lab, second):
            lab.run("capacity", "pool", host.name, "fast", "--address", host.address)
        here = lab.order("pooled", "--pool", "fast", "--node", NAME, "--network", PUBLIC)
        there = Guest(second, here.name)
        here.await_boot()
        boot_id = here.boot_id()
        assert re.fullmatch(r"libvirt-\S+ \(enforce\)", lab.ssh(f"cat /proc/{here.qemu()}/attr/current"))
        write(here, "first")
        with backup_storage(lab, "pooled", tmp_path):
            lab.run("instances", "backup", here.name, "--name", "pooled", "--store", "pooled", *WAIT)
            lab.run("images", "verify", "pooled", *WAIT)
        lab.run("volumes", "create", "data", "--size", "1GiB", "--instance", here.name, *WAIT)
        until(lambda: "2097152" in here.run("cat /sys/block/vd[b-z]/size").split(), what="the volume")

        lab.run("instances", "move", here.name, "--live", "--node", second.name, *WAIT)
        assert (there.boot_id(), read(there)) == (boot_id, "first")
        write(there, "second")
        assert (second.denials(), second.unexpected_errors()) == ([], [])

        second.lose_power()
        until(lambda: here.show()["node_id"] == NAME, what="the failover")
        here.await_boot()
        assert (here.boot_id() != boot_id, read(here)) == (True, "second")
        lab.run("instances", "delete", here.name, *WAIT)


def test_windows_starts_changes_its_media_and_keeps_its_tpm(lab, tmp_path):
    def ask_qemu(command, **arguments):
        request = shlex.quote(json.dumps({"execute": command, "arguments": arguments}))
        return json.loads(lab.ssh(f"virsh qemu-monitor-command {guest.domain} {request}"))["return"]

    def media():
        inserted = (
            one["inserted"]["image"] for one in ask_qemu("query-block") if "inserted" in one and one["removable"]
        )
        return sorted(lab.ssh(f"dd if={one['filename']} bs=1 skip=32808 count=32 status=none") for one in inserted)

    def tpm():
        return lab.ssh(f"sha256sum </var/lib/libvirt/swtpm/$(virsh domuuid {guest.domain})/tpm2/tpm2-00.permall")

    windows.halt_firmware(lab)
    for name in ("installer", "drivers", "tools"):
        lab.pages[f"/{name}.iso"] = windows.iso(name)
        lab.run("images", "add", name, "--url", f"{lab.web}/{name}.iso")
    lab.run("images", "add", "windows", "--url", f"{lab.web}/sector", "--os", "windows", "--firmware", "uefi")
    (tmp_path / "password").write_text("Hunter2-hunter2")
    options = ("--iso", "installer", "--iso", "drivers", "--timezone", "Asia/Tokyo", *WAIT)
    guest = lab.order("desk", "--password-file", tmp_path / "password", *options, image="windows")

    process = guest.qemu()
    assert "anon_inode:kvm-vcpu:0" in lab.ssh(f"readlink /proc/{process}/fd/*")
    for confined in (process, lab.ssh(f"cat /run/libvirt/qemu/swtpm/*{guest.domain[:12]}*.pid")):
        assert re.fullmatch(r"libvirt-\S+ \(enforce\)", lab.ssh(f"cat /proc/{confined}/attr/current"))
    arguments = lab.ssh(f"cat /proc/{process}/cmdline")
    for part in ("hv-stimer=on", "hv-time=on", "hv-tlbflush=on", "smm=on", "property=secure,value=on", "-tpmdev"):
        assert part in arguments
    hour = ask_qemu("qom-get", path="/machine", property="rtc-time")["tm_hour"]
    assert (int(lab.ssh("TZ=Asia/Tokyo date +%H")) - hour) % 24 <= 1
    assert "runs no guest agent" in lab.run("instances", "password", guest.name, *WAIT, check=False).stderr

    assert media() == ["cidata", "drivers", "installer"]
    lab.run("instances", "set", guest.name, "--iso", "installer", "--iso", "tools", *WAIT)
    assert (media(), guest.qemu()) == (["cidata", "installer", "tools"], process)

    state = tpm()
    lab.run("instances", "stop", guest.name, "--force", *WAIT)
    assert not lab.ssh("find /var/lib/libvirt/swtpm -name '*.permall'")
    lab.run("instances", "start", guest.name, "--boot-iso", "installer", *WAIT)
    assert (tpm(), guest.qemu() != process) == (state, True)
    lab.run("instances", "delete", guest.name, *WAIT)


def test_firewalld_is_found_and_fixed(lab, public, private):
    find_and_cure("firewalld", lab, public=public, private=private)


def test_networks_and_addresses_work_between_two_hosts_with_firewalld(lab):
    def fetch(address, port=80):
        with contextlib.suppress(OSError), socket.create_connection((address, port), timeout=10) as line:
            line.sendall(f"POST {small_linux.SHELL} HTTP/1.0\r\nContent-Length: 9\r\n\r\ncat /name".encode())
            return line.makefile().read().split()[-1]

    lab.run("networks", "add", "backend", "--private", "--range", "10.0.0.0/24")
    [shop] = lab.read("addresses", "add", "shop")
    lab.run("capacity", "ports", NAME, "--address", ADDRESS, "--range", "20000-20009")
    db = lab.order("db", "--node", NAME, "--join", "backend=10.0.0.1", "--publish", "tcp/80", "--dhcp")
    with lab.second_host("host-3", "192.0.2.13") as second:
        lab.order("web", "--node", second.name, "--network", PUBLIC, "--join", "backend=10.0.0.2")
        web = Guest(second, "web")
        # First, since an emulated host that starts a guest has no time for firewalld.
        for guest in (db, web):
            guest.await_boot()
        for host in (lab, second):
            if host.ssh("systemctl is-active firewalld", check=False) != "active":
                host.ssh(FIREWALLS["firewalld"][0])
                fix = until(host.forwarding_blocked, what="the condition").partition("on the host, run: ")[2]
                configure_firewalld(host, fix)
            configure_firewalld(host, FOR_THE_LINK)
        for guest in (db, web):
            [card] = guest.show()["private_networks"]
            setup = f"ip address add {card['address']} dev eth1; ip link set eth1 up; {shop['guest_command']}"
            assert guest.run(f"echo {guest.name} >/name; {setup}; cat /sys/class/net/eth1/mtu") == "1350"

        ask = (
            f"timeout 20 wget -q -O - --post-data 'head -c 300000 /dev/zero' http://10.0.0.1{small_linux.SHELL} | wc -c"
        )
        until(lambda: web.run(ask) == "300000", what="the private network")
        assert fetch(ADDRESS, db.show()["ports"][0]["port"]) == "db"
        assert f"lease of {db.address} obtained" in db.run("udhcpc -n -q -s /bin/true")
        for guest in (web, db):
            lab.run("addresses", "assign", "shop", guest.name, *WAIT)
            assert fetch(shop["address"]) == guest.name
        lab.ssh("systemctl stop bcd")
        assert (fetch(shop["address"]), web.run(ask)) == ("db", "300000")
        assert "obtained" in db.run("udhcpc -n -q -s /bin/true")
        lab.ssh("systemctl start bcd")
        assert second.denials() == []
        lab.run("instances", "delete", "db", "web", *WAIT)
    until(lambda: "bcbr" not in lab.ssh("ip link"), what="the end of the network")


def configure_firewalld(host, script):
    """On an emulated host a reload can outlast the 25 s that firewall-cmd waits. It goes on all the same."""
    host.ssh(script.replace("firewall-cmd --reload", "firewall-cmd --reload || true"))
    until(lambda: host.ssh("firewall-cmd --state", check=False) == "running", what="the reload of firewalld")


def test_ufw_is_found_and_fixed(lab, public, private):
    find_and_cure("ufw", lab, public=public, private=private)


def find_and_cure(firewall, lab, *, public, private):
    def connections():
        return [public.is_reached(), public.connects_out(), private.connects_out()]

    turn_on, reload = FIREWALLS[firewall]
    assert connections() == [True] * 3
    lab.ssh(turn_on)
    message = until(lab.forwarding_blocked, what="the condition")
    assert firewall in message
    assert connections() == [False] * 3

    lab.ssh(message.partition("on the host, run: ")[2])
    assert connections() == [True] * 3
    until(lambda: not lab.forwarding_blocked(), what="the end of the condition")
    lab.ssh(reload)
    assert connections() == [True] * 3


def test_reboot_shuts_guests_down_and_brings_them_back(lab, public, private):
    firewalls = "systemctl is-active firewalld || true; ufw status | head -n 1"
    host_boot_id, active = lab.boot_id(), lab.ssh(firewalls)
    boots = {guest: guest.boots() for guest in lab.guests()}
    boot_ids = {guest: guest.boot_id() for guest in (public, private)}
    limit = public.processor_limit()

    lab.run("run", "node.reboot", "--node", NAME)
    until(lambda: lab.boot_id() not in ("", host_boot_id), what="the host")
    for guest, count in boots.items():
        guest.await_boot(after=count)
    for guest, boot_id in boot_ids.items():
        assert f"{small_linux.DOWN} {boot_id}" in guest.serial_log()
    # libvirt-guests found none left, so it was bcd's unit that had shut them down.
    stopping = lab.ssh("journalctl --boot -1 --output cat --unit bcd-guests --unit libvirt-guests")
    assert "Stopped bcd-guests.service" in stopping
    assert "bc-" not in stopping
    assert public.processor_limit() == limit
    assert lab.ssh(firewalls) == active
    assert [public.is_reached(), public.connects_out(), private.connects_out()] == [True] * 3
    assert not lab.forwarding_blocked()


def test_ended_by_libvirt_guests_they_start_again(lab, private):
    boots = {guest: guest.boots() for guest in lab.guests()}
    lab.ssh("systemctl restart libvirt-guests")
    for guest, count in boots.items():
        guest.await_boot(after=count, by_way_of="crashed")
    assert private.connects_out()


def test_ended_by_sigterm_it_starts_again(lab, private):
    boots = private.boots()
    lab.ssh(f"kill -TERM {private.qemu()}")
    private.await_boot(after=boots, by_way_of="crashed")
    assert private.connects_out()


def test_ended_by_itself_it_stays_off(lab, private):
    private.run("(sleep 1; poweroff -f) >/dev/null 2>&1 </dev/null &")
    until(lambda: private.show()["state"] == "off", what="the state off")
    assert not private.qemu()


def test_slices_admit_only_their_own_gpus(lab):
    assert lab.ssh("stat --file-system --format %T /sys/fs/cgroup") == "cgroup2fs"
    gpus.install(lab)
    asked = ("bookings", "create", "--gpus", "1", "--until", "1h", "--vcpus", "1", *WAIT, "--owner")
    bookings = [lab.read(*asked, owner)[0] for owner in ("acme", "zeta")]
    acme, zeta = (booking["allocations"][0] for booking in bookings)
    files = [gpus.file_of(one["device_ids"][0]) for one in (acme, zeta)]

    def opens(allocation, file):
        """No driver is behind the files, so the kernel answers an admitted open with ENXIO."""
        said = lab.ssh(f"{allocation['systemd_run']} --quiet --wait --pipe cat {file} 2>&1", check=False)
        return {"No such device or address": True, "Operation not permitted": False}[said.rpartition(": ")[2]]

    def admitted():
        return [[opens(one, file) for file in (*files, "/dev/nvidiactl")] for one in (acme, zeta)]

    assert admitted() == [[True, False, True], [False, True, True]]
    lab.ssh("systemctl daemon-reload")
    assert admitted() == [[True, False, True], [False, True, True]]

    lab.ssh(f"{acme['systemd_run']} --unit job sleep 1h; {zeta['systemd_run']} --unit neighbour sleep 1h")
    lab.run("bookings", "end", bookings[0]["booking_id"], *WAIT)
    assert lab.ssh("systemctl is-active job neighbour").split() == ["inactive", "active"]
    assert lab.ssh(f"cat {gpus.FOLDER}/resets") == acme["device_ids"][0]
