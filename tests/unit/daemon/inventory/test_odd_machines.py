"""Machines that are not like most: huge ones, boards, deployments, and names in other scripts."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from bettercompute.daemon.identity import machine
from bettercompute.daemon.identity.store import Machine
from bettercompute.daemon.inventory import cpu, disks, gpus, network, software, system
from bettercompute.daemon.inventory.canonical import SECTION_CLASSES, bounded_section
from bettercompute.daemon.inventory.collection import COLLECTORS, collect_all
from bettercompute.daemon.inventory.host import InterfaceAddress
from bettercompute.protocol import messages
from tests.unit.daemon.inventory.recorded import host_at


def written(folder: Path, files: dict[str, str]) -> Path:
    for name, content in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content, newline="")
    return folder


def linked(folder: Path, links: dict[str, str]) -> None:
    for name, target in links.items():
        (folder / target).mkdir(parents=True, exist_ok=True)
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).symlink_to(os.path.relpath(folder / target, (folder / name).parent.resolve()))


def gaps(section) -> dict[str, str]:
    return {gap.what: gap.reason for gap in section.unreadable}


def mounted(folder: Path, *lines: str) -> dict[str, str]:
    written(folder, {"proc/self/mountinfo": "".join(f"{line}\n" for line in lines)})
    return {mount.mount_point: mount.source for mount in disks.collect(host_at(folder)).mounts}


# --- processors


def test_a_machine_whose_cpuinfo_is_longer_than_a_megabyte(tmp_path: Path) -> None:
    flags = " ".join(f"flag{number}" for number in range(200))
    one = "processor\t: {}\nvendor_id\t: AuthenticAMD\nmodel name\t: EPYC\nflags\t\t: svm hypervisor {}\n\n"
    text = "".join(one.format(number, flags) for number in range(768))
    assert len(text) > 1 << 20
    files = {f"sys/devices/system/cpu/cpu{n}/topology/physical_package_id": str(n // 384) for n in range(768)}
    files |= {"sys/devices/system/cpu/online": "0-767", "sys/devices/system/cpu/possible": "0-767"}
    root = host_at(written(tmp_path, {**files, "proc/cpuinfo": text}))
    section = cpu.collect(root)
    assert [(one.number, one.vendor, one.model_name, one.threads) for one in section.sockets] == [
        (0, "AuthenticAMD", "EPYC", 384),
        (1, "AuthenticAMD", "EPYC", 384),
    ]
    assert (len(section.flags), section.virtualization, gaps(section)) == (202, "svm", {})
    (tmp_path / "proc/self/ns").mkdir(parents=True)
    (tmp_path / "proc/self/ns/pid").symlink_to(system.FIRST_PID_NAMESPACE)
    assert system.collect(root).virtualization == "vm"


def test_a_board_with_two_kinds_of_cores_that_are_numbered_anew_in_each_cluster(tmp_path: Path) -> None:
    part = {0: "0xd05", 1: "0xd05", 2: "0xd0b"}
    text = "".join(f"processor\t: {n}\nCPU implementer\t: 0x41\nCPU part\t: {part[n]}\n\n" for n in part)
    files = {"proc/cpuinfo": text + "Hardware\t: BCM\nModel\t\t: Board 5\n", "sys/devices/system/cpu/online": "0-2"}
    for number, core in ((0, 0), (1, 1), (2, 0)):
        topology = f"sys/devices/system/cpu/cpu{number}/topology"
        files |= {f"{topology}/core_id": str(core), f"{topology}/thread_siblings_list": str(number)}
    files["sys/firmware/devicetree/base/model"] = "Radxa ROCK 5B\0"
    files["sys/firmware/devicetree/base/serial-number"] = "a1b2c3\0"
    root = host_at(written(tmp_path, files))
    section = cpu.collect(root)
    assert (section.cores, section.threads_per_core, section.sockets[0].model_name) == (3, 1, "Cortex-A55")
    claims = machine.hardware_claims(root, boot_id="b")
    for told in (system.collect(root), claims):
        assert (told.product, told.serial) == ("Radxa ROCK 5B", "a1b2c3")


def test_a_cpu_of_fast_and_slow_cores_with_the_first_one_offline(tmp_path: Path) -> None:
    files = {"sys/devices/system/cpu/online": "1-4", "proc/cpuinfo": "processor\t: 1\nmodel name\t: Hybrid\n"}
    for number, siblings in ((1, "1-2"), (2, "1-2"), (3, "3"), (4, "4")):
        files[f"sys/devices/system/cpu/cpu{number}/topology/core_cpus_list"] = siblings
    files["sys/devices/system/cpu/cpu1/cache/index0/level"] = "1"
    section = cpu.collect(host_at(written(tmp_path, files)))
    assert (section.online, section.cores, section.threads_per_core) == (4, 3, 2)
    assert [cache.level for cache in section.caches] == [1]


# --- file systems


def test_a_root_that_is_a_subvolume_of_btrfs(tmp_path: Path) -> None:
    assert mounted(
        tmp_path,
        "72 2 0:33 /@ / rw,noatime shared:1 - btrfs /dev/vda2 rw,ssd,subvolid=256,subvol=/@",
        "90 72 0:33 /@home /home rw shared:40 - btrfs /dev/vda2 rw,ssd,subvolid=257,subvol=/@home",
        "93 72 0:33 /@home /mnt/again rw shared:40 - btrfs /dev/vda2 rw,ssd,subvolid=257,subvol=/@home",
        "92 72 0:33 /@home/ann /srv/ann rw shared:40 - btrfs /dev/vda2 rw,ssd,subvolid=257,subvol=/@home",
        "91 72 254:1 / /boot rw shared:41 - ext4 /dev/vda1 rw",
    ) == {"/": "/dev/vda2", "/home": "/dev/vda2", "/boot": "/dev/vda1"}


@pytest.mark.parametrize(
    ("lines", "found"),
    [
        (
            ["1 0 0:2 / / rw - rootfs rootfs rw", "22 1 0:20 / / rw - overlay LiveOS_rootfs rw,lowerdir=/a:/b"],
            {"/": "LiveOS_rootfs"},
        ),
        (
            [
                "22 1 252:4 /ostree/deploy/os/deploy/1.0 / rw - xfs /dev/vda4 rw",
                "23 22 252:4 / /sysroot ro - xfs /dev/vda4 rw",
                "24 22 252:4 /ostree/deploy/os/var /var rw - xfs /dev/vda4 rw",
            ],
            {"/": "/dev/vda4"},
        ),
        (
            [
                "22 1 0:24 / / rw - zfs rpool/ROOT/os rw,xattr",
                "23 22 0:25 / /home rw - zfs rpool/home rw,xattr",
                "24 22 0:26 / /home/.zfs/snapshot/daily ro - zfs rpool/home@daily ro",
                "25 22 0:27 / /var/lib/docker/zfs/graph/1 rw - zfs rpool/docker/1 rw",
            ],
            {"/": "rpool/ROOT/os", "/home": "rpool/home"},
        ),
        (["22 1 0:30 / / rw - bcachefs /dev/sda:/dev/sdb rw"], {"/": "/dev/sda:/dev/sdb"}),
        (
            [
                "22 1 254:1 / / rw - ext4 /dev/vda1 rw",
                "23 22 7:1 / /snap/core/1 ro - squashfs /dev/loop1 ro",
                "24 22 0:31 / /snap/lxd/2 ro - fuse.snapfuse /dev/snapfuse ro",
                "25 22 8:1 / /var/lib/rancher/k3s/agent/kubelet/pods/1/volumes/v rw - ext4 /dev/sda rw",
                "26 22 8:2 / /var/lib/containers/storage/x rw - xfs /dev/sdb rw",
                "27 22 0:9 / /run/user/7/doc rw - fuse.portal /dev/fuse rw",
            ],
            {"/": "/dev/vda1"},
        ),
    ],
    ids=["live system", "ostree", "zfs", "bcachefs", "images and guests"],
)
def test_other_roots_and_what_is_left_out(tmp_path: Path, lines: list[str], found: dict[str, str]) -> None:
    assert mounted(tmp_path, *lines) == found


def test_a_host_with_many_containers_still_tells_its_own_file_systems(tmp_path: Path) -> None:
    layers = ":".join(f"/var/lib/containerd/snapshots/{number}/fs" for number in range(20))
    containers = [f"{n} 1 0:{n} / /run/c/{n} rw - overlay overlay rw,lowerdir={layers}" for n in range(1500)]
    assert sum(map(len, containers)) > 1 << 20
    own = "72 2 254:1 / / rw - ext4 /dev/vda1 rw"
    assert mounted(tmp_path, *containers, own) == {"/": "/dev/vda1"}


def test_blanks_of_other_scripts_are_part_of_a_mount_points_name(tmp_path: Path) -> None:
    names = ["/srv/a\u3000b", "/srv/c\u2028d", "/srv/e\u00a0f", "/srv/g\rh", "/srv/i\x85j"]
    lines = [f"{at} 1 8:{at} / {name} rw - ext4 /dev/sd{at} rw" for at, name in enumerate(names)]
    assert mounted(tmp_path, *lines).keys() == set(names)


def test_a_mount_point_that_is_not_utf_8_is_a_gap(tmp_path: Path) -> None:
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/mountinfo").write_bytes(
        b"1 0 8:1 / /srv/Gr\xf6sse rw - ext4 /dev/sda rw\n2 0 8:2 / /srv/b rw - ext4 /dev/sdb rw\n"
    )
    section = disks.collect(host_at(tmp_path))
    assert [mount.mount_point for mount in section.mounts] == ["/srv/b"]
    assert gaps(section)["/srv/Gr\N{REPLACEMENT CHARACTER}sse"] == "malformed: its name is not UTF-8"


# --- disks


@pytest.mark.parametrize("paths_listed", [True, False])
def test_an_nvme_disk_with_two_ports(tmp_path: Path, paths_listed: bool) -> None:
    head = "sys/devices/virtual/nvme-subsystem/nvme-subsys3"
    files = {f"{head}/nvme3n1/size": "100", f"{head}/model": "DUAL", f"{head}/serial": "S1"}
    links = {f"{head}/nvme3n1/device": head, "sys/block/nvme3n1": f"{head}/nvme3n1"}
    for controller, address in ((3, "0000:41:00.0"), (4, "0000:c1:00.0")):
        pci = f"sys/devices/pci0000:40/{address}"
        files |= {
            f"{pci}/nvme/nvme{controller}/transport": "pcie",
            f"{pci}/nvme/nvme{controller}/nvme3c{controller}n1/hidden": "1",
            f"{pci}/numa_node": "1",
        }
        links |= {f"{head}/nvme{controller}": f"{pci}/nvme/nvme{controller}", f"sys/bus/pci/devices/{address}": pci}
        if paths_listed:
            path = f"nvme3c{controller}n1"
            links[f"sys/block/{path}"] = f"{pci}/nvme/nvme{controller}/{path}"
    linked(written(tmp_path, files), links)
    [disk] = disks.collect(host_at(tmp_path)).disks
    assert (disk.name, disk.model, disk.serial) == ("nvme3n1", "DUAL", "S1")
    assert (disk.transport, disk.pci_address, disk.numa_node) == ("nvme", "0000:41:00.0", 1)


def test_an_nvme_disk_behind_tcp(tmp_path: Path) -> None:
    head, controller = "sys/devices/virtual/nvme-subsystem/nvme-subsys0", "sys/devices/virtual/nvme-fabrics/ctl/nvme0"
    files = {
        f"{head}/nvme0n1/size": "100",
        f"{controller}/transport": "tcp",
        f"{controller}/nvme0c0n1/hidden": "1",
    }
    links = {
        f"{head}/nvme0n1/device": head,
        f"{controller}/nvme0c0n1/device": controller,
        "sys/block/nvme0n1": f"{head}/nvme0n1",
        "sys/block/nvme0c0n1": f"{controller}/nvme0c0n1",
    }
    linked(written(tmp_path, files), links)
    [disk] = disks.collect(host_at(tmp_path)).disks
    assert (disk.transport, disk.pci_address) == ("nvme-tcp", "")


def test_a_storage_server_with_a_thousand_disks(tmp_path: Path) -> None:
    files = {}
    for number in range(1000):
        folder = f"sys/block/sd{number}"
        files |= {f"{folder}/size": "100", f"{folder}/device/model": "HDD", f"{folder}/device/serial": f"S{number}"}
    section = disks.collect(host_at(written(tmp_path, files)))
    assert {disk.serial for disk in section.disks} == {f"S{number}" for number in range(1000)}
    kept = bounded_section("disks", section)
    assert len(messages.DisksInventory.FromString(kept.body).disks) == 1000


def test_what_is_no_disk_of_the_machine(tmp_path: Path) -> None:
    names = ("mmcblk0", "mmcblk0boot0", "mmcblk0rpmb", "zd16", "nbd0", "rbd0", "vda")
    written(tmp_path, {f"sys/block/{name}/size": "8192" for name in names} | {"sys/block/sr0/size": "2097151"})
    assert [disk.name for disk in disks.collect(host_at(tmp_path)).disks] == ["mmcblk0", "vda"]


# --- network


def test_one_interface_whose_name_is_not_utf_8_is_a_gap(tmp_path: Path) -> None:
    written(tmp_path, {"sys/class/net/eth0/ifindex": "2", "etc/resolv.conf": "nameserver 192.0.2.53\n"})
    strange = tmp_path / "sys/class/net" / os.fsdecode(b"v\xf6")
    strange.mkdir()
    (strange / "ifindex").write_text("3")
    (tmp_path / "sys/class/net/eth0/master").symlink_to(os.fsdecode(b"../v\xf6"))
    section = network.collect(host_at(tmp_path, addresses=[InterfaceAddress(os.fsdecode(b"v\xf6"), "192.0.2.1/24")]))
    assert [(one.name, one.master) for one in section.interfaces] == [("eth0", "v\N{REPLACEMENT CHARACTER}")]
    assert list(section.name_servers) == ["192.0.2.53"]
    assert gaps(section) == {"/sys/class/net/v\N{REPLACEMENT CHARACTER}": "malformed: its name is not UTF-8"}


def test_addresses_on_the_loopback_interface_are_reported_without_the_interface(tmp_path: Path) -> None:
    ipv6 = "".join(f"{digits} 01 80 00 80 lo\n" for digits in (f"{1:032x}", f"20010db8{7:024x}"))
    written(tmp_path, {"sys/class/net/lo/ifindex": "1", "proc/net/if_inet6": ipv6})
    ipv4 = [InterfaceAddress("lo", text) for text in ("127.0.0.1/8", "127.0.1.1/32", "203.0.113.1/32")]
    section = network.collect(host_at(tmp_path, addresses=ipv4))
    assert sorted(section.loopback_addresses) == ["2001:db8::7/128", "203.0.113.1/32"]
    assert not section.interfaces


def test_the_default_route_among_ten_thousand(tmp_path: Path) -> None:
    heading = "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT"
    other = "eth0\t{:08X}\t00000000\t0001\t0\t0\t100\tFFFFFFFF\t0\t0\t0".ljust(140)
    default = "eth0\t00000000\t010200C0\t0003\t0\t0\t100\t00000000\t0\t0\t0"
    lines = [heading, *(other.format(number) for number in range(1, 10_000)), default]
    section = network.collect(host_at(written(tmp_path, {"proc/net/route": "\n".join(lines) + "\n"})))
    assert [route.gateway for route in section.default_routes] == ["192.0.2.1"]
    assert "/proc/net/route" not in gaps(section)


def test_a_vlan_on_a_bond_of_two_ports(tmp_path: Path) -> None:
    net, pci = "sys/class/net", "sys/devices/pci0000:00"
    own = "02:00:00:00:00:0{}"
    files = {}
    for name, kind in (("bond0", "bond"), ("bond0.100", "vlan")):
        files |= {f"{net}/{name}/ifindex": "9", f"{net}/{name}/uevent": f"DEVTYPE={kind}\nINTERFACE={name}\n"}
        files |= {f"{net}/{name}/address": own.format(1), f"{net}/{name}/speed": "50000"}
    for port in (1, 2):
        folder = f"{pci}/0000:00:0{port}.0/net/eth{port}"
        files |= {f"{folder}/ifindex": f"{port}", f"{folder}/type": "1", f"{folder}/address": own.format(1)}
        files |= {f"{folder}/bonding_slave/perm_hwaddr": own.format(port)}
    links = {f"{net}/eth{port}": f"{pci}/0000:00:0{port}.0/net/eth{port}" for port in (1, 2)}
    linked(written(tmp_path, files), links)
    for port in (1, 2):
        linked(
            tmp_path, {f"{net}/eth{port}/device": f"{pci}/0000:00:0{port}.0", f"{net}/eth{port}/master": f"{net}/bond0"}
        )
    root = host_at(tmp_path, addresses=[InterfaceAddress("bond0.100", "192.0.2.7/24")])
    section = network.collect(root)
    assert [(one.name, one.kind, one.master, list(one.addresses)) for one in section.interfaces] == [
        ("bond0", "bond", "", []),
        ("bond0.100", "vlan", "", ["192.0.2.7/24"]),
        ("eth1", "ethernet", "bond0", []),
        ("eth2", "ethernet", "bond0", []),
    ]
    assert [one.permanent_mac_address for one in section.interfaces[2:]] == ["", own.format(2)]
    assert list(machine.hardware_claims(root, boot_id="b").mac_addresses) == [own.format(1), own.format(2)]


def test_an_interface_that_goes_while_it_is_read(tmp_path: Path) -> None:
    class Vanishing(type(host_at(tmp_path))):
        def text(self, path: str, *, limit_bytes: int = 1 << 20) -> str:
            if path.endswith("eth1/mtu"):
                (tmp_path / "sys/class/net/eth1/ifindex").unlink()
            return super().text(path, limit_bytes=limit_bytes)

    written(tmp_path, {f"sys/class/net/eth{number}/ifindex": "2" for number in range(2)})
    root = host_at(tmp_path)
    section = network.collect(Vanishing(folder=root.folder, calls=root.calls))
    assert [one.name for one in section.interfaces] == ["eth0"]
    assert not any("eth1" in what for what in gaps(section))


# --- containers


def test_a_container_that_shows_nothing_of_its_hardware_still_joins_and_is_described(tmp_path: Path) -> None:
    root = host_at(written(tmp_path, {"proc/sys/kernel/hostname": "box\n", "proc/meminfo": "MemTotal: 1024 kB\n"}))
    assert machine.read_machine(root) == Machine()
    assert machine.hardware_claims(root, boot_id="b").hostname == "box"
    sections = collect_all(root)
    assert sections.keys() == COLLECTORS.keys()
    section = messages.SystemInventory.FromString(sections["system"].body)
    assert (section.hostname, section.virtualization) == ("box", "container")
    for name, collected in sections.items():
        assert not any(
            "collector-failed" in reason for reason in gaps(SECTION_CLASSES[name].FromString(collected.body)).values()
        )


# --- GPUs and software


def test_a_gpu_of_amds_driver_needs_no_nvml(tmp_path: Path) -> None:
    folder = "sys/bus/pci/devices/0000:43:00.0"
    files = {"vendor": "0x1002", "class": "0x120000", "device": "0x74a1", "product_name": "AMD Instinct MI300X OAM"}
    files |= {"mem_info_vram_total": "206141652992", "unique_id": "a1b2c3", "vbios_version": "113-M3000100-102"}
    written(tmp_path, {f"{folder}/{name}": content for name, content in files.items()})
    linked(tmp_path, {f"{folder}/driver": "sys/bus/pci/drivers/amdgpu"})
    [gpu] = gpus.collect(host_at(tmp_path)).gpus
    assert (gpu.vendor, gpu.name, gpu.memory_bytes) == ("amd", "AMD Instinct MI300X OAM", 206_141_652_992)
    assert (gpu.uuid, gpu.firmware, gaps(gpu)) == ("a1b2c3", "113-M3000100-102", {})


@pytest.mark.parametrize(
    ("program", "package"),
    [
        ("nvidia-smi", "nvidia-utils-550"),
        ("nvidia-smi", "nvidia-utils-550-server"),
        ("nvidia-smi", "nvidia-smi"),
        ("nvidia-smi", "nvidia-driver"),
        ("crio", "cri-o-1.24"),
        ("dcgmi", "datacenter-gpu-manager-4-core"),
    ],
)
def test_packages_that_have_a_version_in_their_name(tmp_path: Path, program: str, package: str) -> None:
    status = f"Package: {package}\nStatus: install ok installed\nVersion: 1.2-3\n\nPackage: nvidia-utils-470\n"
    written(tmp_path, {"var/lib/dpkg/status": status, f"usr/bin/{program}": ""})
    [found] = software.collect(host_at(tmp_path)).programs
    assert (found.name, found.version) == (program, "1.2-3")


def test_a_folder_named_run_hides_no_disk(tmp_path):
    assert mounted(tmp_path, "23 22 8:1 / /data/run/x rw - ext4 /dev/sda rw") == {"/data/run/x": "/dev/sda"}
