"""What is read from the configurations of Proxmox and libvirt, from archives, and from cloud-init drives."""

import os
import random
import re

import pytest

from bettercompute.cli.instances.importing import libvirt_domain, proxmox_config, seeds
from bettercompute.cli.instances.importing.archive import Archive
from bettercompute.cli.instances.importing.choices import parse_source
from bettercompute.cli.instances.importing.command import _FEATURES
from bettercompute.cli.instances.importing.proxmox_firewall import Firewall
from bettercompute.cli.instances.importing.source import DiskChoice, Drive, Feature
from bettercompute.errors import Refused
from bettercompute.vms.guest import kept_devices
from tests.proxmox.node import SEED, iso
from tests.unit.cli.importing.samples import DOMAIN, PROXMOX

ALL = DiskChoice()
NIC = "virtio=BC:24:11:2A:3B:4C,bridge=vmbr0"
WITH_KEYS = "zfs:vm-101-disk-2,efitype=4m,pre-enrolled-keys=1"


def proxmox(choice=ALL, firewall=None, **changes):
    config = {key: value for key, value in (proxmox_config.parse(PROXMOX) | changes).items() if value is not None}
    return proxmox_config.describe(config, choice, firewall=firewall)


def libvirt(old="", new=""):
    assert old in DOMAIN
    return libvirt_domain.describe(libvirt_domain.parse(DOMAIN.replace(old, new, 1)), ALL)


def keys(drives):
    return [drive.key for drive in drives]


def test_a_vm_on_proxmox_is_read_without_its_snapshots_and_pending_changes():
    vm = proxmox()
    hardware = vm.hardware
    assert (vm.vcpus, vm.memory_bytes, hardware.firmware, hardware.devices.chipset) == (4, 2 << 30, "uefi", "q35")
    assert (hardware.uuid, hardware.mac_address) == ("3f2b8c1e-7a45-4d09-9c6e-5b1d2e8f0a73", "bc:24:11:2a:3b:4c")
    assert [(disk.key, disk.format, disk.fault) for disk in hardware.disks] == [
        ("scsi1", "raw", ""),
        ("scsi0", "qcow2", ""),
    ]
    assert (hardware.devices.disks[0].serial, hardware.devices.disks[0].wwn) == ("my disk", "5000c500a1b2c3d4")
    assert (keys(vm.cds), vm.cds[0].is_cloud_init, vm.uefi_variables.key) == (["ide2"], True, "efidisk0")
    assert (vm.addresses, vm.ipv6_gateway) == (["203.0.113.10", "2001:db8::10"], "2001:db8::1")
    assert (vm.losses, vm.warnings) == ({}, ["its snapshots are not copied"])


@pytest.mark.parametrize(
    ("agent", "freezes"),
    [
        (None, False),
        ("0", False),
        ("1", True),
        ("enabled=1,fstrim_cloned_disks=1", True),
        ("1,freeze-fs-on-backup=1", True),
        ("1,freeze-fs-on-backup=0", False),
        ("enabled=1,freeze-fs=off", False),
    ],
)
def test_whether_proxmox_freezes_a_guest_is_kept(agent, freezes):
    vm = proxmox(agent=agent)
    assert (vm.has_agent and vm.allows_freeze, vm.warnings) == (freezes, proxmox().warnings)


def test_older_and_longer_spellings_of_proxmox_are_read():
    net0 = "model=e1000-82545em,macaddr=BC:24:11:2A:3B:4C"
    vm = proxmox(boot="cdn", bootdisk="virtio0", virtio0="file=zfs:vm-101-disk-0", net0=net0, smbios1=None, memory=None)
    assert (keys(vm.hardware.disks), vm.hardware.devices.nic.model) == (["virtio0", "scsi0", "scsi1"], "e1000")
    assert (vm.hardware.uuid, vm.memory_bytes) == (proxmox(smbios1=None).hardware.uuid, 512 << 20)
    assert proxmox(ipconfig0="ip=dhcp,ip6=auto").addresses == []
    assert keys(proxmox(DiskChoice(boot="scsi0", skipped=["scsi1"])).hardware.disks) == ["scsi0"]


@pytest.mark.parametrize(
    ("feature", "changes"),
    [
        (Feature.FIREWALL, {"firewall": Firewall(options={"enable": "1"})}),
        (Feature.NICS, {"net3": NIC}),
        (Feature.VLAN, {"net0": f"{NIC},tag=70"}),
        (Feature.PASSTHROUGH, {"hostpci0": "0000:01:00,pcie=1"}),
        (Feature.PASSTHROUGH, {"usb1": "host=1a86:7523"}),
        (Feature.PASSTHROUGH, {"serial0": "/dev/ttyS0"}),
        (Feature.SECURE_BOOT, {"efidisk0": WITH_KEYS, "machine": "pc"}),
        (Feature.TPM, {"tpmstate0": "zfs:vm-101-disk-4,version=v2.0"}),
        (Feature.QEMU_ARGS, {"args": "-drive file=/etc/shadow"}),
    ],
)
def test_each_loss_on_proxmox_is_named(feature, changes):
    assert list(proxmox(**changes).losses) == [feature]
    assert feature in _FEATURES


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"template": "1"}, "it is a template"),
        ({"arch": "aarch64"}, "only x86-64"),
        ({"net0": None}, "no NIC"),
        ({"scsi0": None, "scsi1": None}, "no disk"),
        ({"cores": "two"}, "cores is 'two'"),
        ({"choice": DiskChoice(skipped=["scsi1"])}, "boot disk scsi1 cannot be skipped"),
        ({"choice": DiskChoice(boot="vda")}, "one of scsi0, scsi1"),
    ],
)
def test_what_cannot_become_an_instance_is_refused(changes, says):
    with pytest.raises(Refused, match=says):
        proxmox(**changes)


@pytest.mark.parametrize("volume", ["/etc/shadow", "/dev/sdb", "local:../../etc/shadow", "local:/etc/shadow", "-x:a"])
def test_a_drive_on_proxmox_cannot_name_a_file_of_the_host(volume):
    assert "no volume of Proxmox's storage" in proxmox(scsi1=f"{volume},size=1G").hardware.disks[0].fault


def test_the_order_of_lines_and_properties_does_not_matter():
    dice, expected = random.Random(1), proxmox()
    for _ in range(50):
        lines = []
        for key, value in proxmox_config.parse(PROXMOX).items():
            parts = value.split(",")
            lines.append(f"{key}:{dice.choice(['', ' ', '  '])}{','.join(dice.sample(parts, len(parts)))}")
        text = dice.choice(["\n", "\r\n", "\n\n"]).join(dice.sample(lines, len(lines)))
        assert proxmox_config.describe(proxmox_config.parse(text), ALL) == expected


def test_a_domain_is_read_with_its_addresses_and_storage():
    vm = libvirt()
    devices = vm.hardware.devices
    assert (vm.vcpus, vm.memory_bytes, vm.hardware.mac_address) == (2, 2 << 30, "52:54:00:2a:3b:4c")
    assert vm.hardware.disks == [
        Drive(key="sda", pool="fast", volume="web"),
        Drive(key="vda", volume="/srv/web.qcow2", format="qcow2"),
        Drive(key="sdb", volume=r"rbd:vms/web:id=libvirt:mon_host=10.0.0.1\:6789\;[fd00\:\:2]"),
    ]
    assert vm.hardware.disks[1].other_files == {"/srv/base.raw": "raw"}
    assert (keys(vm.cds), vm.uefi_variables.volume, vm.losses) == (["sdc"], "/srv/web_VARS.fd", {})
    assert (devices.nic.address, [bridge.address for bridge in devices.bridges]) == ("02.0/00.0", ["02.0", "02.1"])
    assert kept_devices.as_request(devices)["disks"] == [
        {"bus": "scsi", "controller": "virtio-scsi", "address": "05.0", "unit": 2, "serial": "drive-scsi0-0-0-2"},
        {"bus": "virtio", "address": "02.1/00.0", "boot_order": 2},
        {"bus": "sata", "target": 1},
    ]


@pytest.mark.parametrize(
    ("feature", "before", "added"),
    [
        (Feature.FIREWALL, "<model", "<filterref filter='web-only'/>"),
        (Feature.NICS, "<redirdev", "<interface type='network'><mac address='52:54:00:00:00:02'/></interface>"),
        (Feature.VLAN, "<model", "<vlan><tag id='70'/></vlan>"),
        (Feature.PASSTHROUGH, "<redirdev", "<hostdev type='pci'/>"),
        (Feature.PASSTHROUGH, "<interface", "<interface type='hostdev'/>"),
        (Feature.TPM, "<redirdev", "<tpm/>"),
        (Feature.QEMU_ARGS, "<devices>", "<qemu:commandline/>"),
    ],
)
def test_each_loss_of_a_domain_is_named(feature, before, added):
    assert list(libvirt(before, added + before).losses) == [feature]


def test_secure_boot_is_kept():
    for vm in (proxmox(efidisk0=WITH_KEYS), libvirt("readonly=", "secure='yes' readonly=")):
        assert (vm.secure_boot, vm.losses) == (True, {})


def test_windows_and_its_clock_are_found():
    def domain(added):
        return libvirt("<devices>", f"{added}<devices>")

    namespace = "http://libosinfo.org/xmlns/libvirt/domain/1.0"
    system = f"<metadata><libosinfo xmlns='{namespace}'><os id='{{}}'/></libosinfo></metadata>"
    hyper_v = "<features><hyperv/></features>"
    for vm, expected in (
        (proxmox(), (False, "")),
        (proxmox(ostype="win11"), (True, None)),
        (proxmox(ostype="win11", localtime="0"), (True, "")),
        (proxmox(localtime="1"), (False, None)),
        (domain(system.format("http://microsoft.com/win/2k22") + "<clock offset='localtime'/>"), (True, None)),
        (domain(hyper_v + "<clock offset='timezone' timezone='Asia/Tokyo'/>"), (True, "Asia/Tokyo")),
        (domain(hyper_v + system.format("http://debian.org/debian/12")), (False, "")),
    ):
        assert (vm.is_windows, vm.timezone) == expected


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("/srv/web.qcow2", "/srv/../etc/shadow"),
        ("/srv/web.qcow2", "json:{}"),
        ("vms/web", "vms/web:conf=/etc/shadow"),
        ("protocol='rbd'", "protocol='http'"),
        ("<driver", "<encryption format='luks'/><driver"),
    ],
)
def test_a_disk_of_a_domain_that_leads_elsewhere_is_not_opened(old, new):
    assert sum(bool(disk.fault) for disk in libvirt(old, new).hardware.disks) == 1


def test_the_order_of_a_domains_devices_does_not_matter_and_bridges_cannot_loop():
    dice, expected = random.Random(1), libvirt().hardware.devices
    for _ in range(50):
        domain = libvirt_domain.parse(DOMAIN)
        devices = domain.find("devices")
        devices[:] = dice.sample(list(devices), len(devices))
        found = libvirt_domain.describe(domain, ALL).hardware.devices
        assert (found.nic, found.disks[0]) == (expected.nic, expected.disks[0])
    with pytest.raises(Refused, match="no PCI address"):
        libvirt("<address type='pci' slot='0x02'/>", "<address type='pci' bus='1'/>")


@pytest.fixture
def archive(tmp_path):
    (tmp_path / "qemu-server.conf").write_text(
        f"#qmdump#map:scsi0:drive-scsi0:local:qcow2:\n{PROXMOX.replace('32G', '32M')}"
    )
    (tmp_path / "disk-drive-scsi0.raw").touch()
    os.truncate(tmp_path / "disk-drive-scsi0.raw", 32 << 20)
    return Archive(tmp_path)


def test_the_generation_id_is_kept_except_by_an_archive(archive):
    uuid = "54d1c06c-8f5b-440f-b5b2-6eab1380e13d"
    assert [proxmox(vmgenid=text).generation_id for text in (uuid, "0", None)] == [uuid, "", ""]
    assert libvirt("<devices>", f"<genid>{uuid}</genid><devices>").generation_id == uuid
    (archive.folder / "qemu-server.conf").write_text(f"vmgenid: {uuid}\n{PROXMOX.replace('vmgenid', '#')}")
    assert archive.describe(ALL).generation_id == archive.describe(ALL).generation_id not in (uuid, "")


def test_a_source_has_nested_virtualization_by_its_cpu_model_or_a_flag():
    cpus = {None: False, "host": True, "host,flags=-nested-virt": False, "EPYC,flags=+aes;+nested-virt": True}
    assert {cpu: proxmox(cpu=cpu).is_nested for cpu in cpus} == cpus
    for policy in ("require", "disable"):
        vm = libvirt("<devices>", f"<cpu><feature policy='{policy}' name='vmx'/></cpu><devices>")
        assert vm.is_nested == (policy == "require")


def test_an_archive_has_raw_disks_its_firewall_and_no_cloud_init_drive(archive):
    (archive.folder / "qemu-server.fw").write_text("[OPTIONS]\n\nenable: 1\n\n[RULES]\n\nIN SSH(ACCEPT)\n")
    vm = archive.describe(ALL)
    assert (list(vm.losses), vm.cds[0].fault) == ([Feature.FIREWALL], "vzdump does not back it up")
    with archive.opened(vm.hardware.disks[1]) as disk:
        assert (disk.name, disk.format, disk.other_files) == (f"{archive.folder}/disk-drive-scsi0.raw", "raw", {})
    with pytest.raises(Refused, match="not in the archive"), archive.opened(vm.hardware.disks[0]):
        pass


@pytest.mark.parametrize("size", ["33M", "32769K", "33554944", "0.04001G", "1T"])
def test_a_truncated_disk_of_an_archive_is_refused(archive, size):
    with (
        pytest.raises(Refused, match="is truncated"),
        archive.opened(proxmox(scsi0=f"a:b,size={size}").hardware.disks[1]),
    ):
        pass


@pytest.mark.parametrize("size", ["32M", "8M", "0.0313G", "", "large"])
def test_a_stale_or_rounded_size_is_no_truncation(archive, size):
    with archive.opened(proxmox(scsi0=f"a:b,size={size}").hardware.disks[1]) as disk:
        assert disk.name.endswith("scsi0.raw")


def test_an_archive_has_less_of_the_uefi_variables_than_their_volume(archive):
    (archive.folder / "disk-drive-efidisk0.raw").write_bytes(bytes(528 << 10))
    with archive.opened(archive.describe(ALL).uefi_variables) as disk:
        assert disk.name.endswith("efidisk0.raw")


@pytest.mark.parametrize("name", ["qemu-server.conf", "qemu-server.fw", "disk-drive-scsi0.raw"])
@pytest.mark.parametrize("make", [os.symlink, os.link, lambda _, path: os.mkfifo(path)])
def test_an_archive_cannot_link_to_a_file_of_the_host(archive, tmp_path_factory, name, make):
    other = tmp_path_factory.mktemp("host") / "file"
    other.write_text(PROXMOX)
    (archive.folder / name).unlink(missing_ok=True)
    make(other, archive.folder / name)
    with pytest.raises(Refused, match="leads out"), archive.opened(archive.describe(ALL).hardware.disks[1]):
        pass


def test_an_archive_cannot_name_a_file_by_its_map_or_as_a_backing_file(archive):
    (archive.folder / "disk-drive-scsi0.raw").write_bytes(b"QFI\xfb\0\0\0\3")
    with pytest.raises(Refused, match="may name other files"), archive.opened(archive.describe(ALL).hardware.disks[1]):
        pass
    (archive.folder / "qemu-server.conf").write_text(f"#qmdump#map:scsi0:../../etc/shadow::raw:\n{PROXMOX}")
    with pytest.raises(Refused, match="maps a disk to"):
        archive.describe(ALL)


@pytest.mark.parametrize(
    ("text", "says"),
    [("a.vma.zst", "vma extract"), ("a.OVA", "virt-v2v"), ("proxmox:--help", "no source"), ("", "no source")],
)
def test_what_is_no_source_gets_its_next_step(text, says):
    with pytest.raises(Refused, match=says):
        parse_source(text)


def test_the_files_of_any_cloud_init_drive_are_read_unchanged():
    dice = random.Random(1)
    for label, first in [
        ("cidata", "meta-data"),
        ("CIDATA", "meta-data"),
        ("config-2", "openstack/latest/meta_data.json"),
    ] * 3:
        paths = [first, *dice.sample(["user-data", "vendor-data", "openstack/content/0000"], dice.randrange(4))]
        files = {path: dice.randbytes(dice.choice([0, 1, 2048, 5000])) for path in paths}
        assert seeds.from_image(iso(files, label=label) + bytes(4096)) == files
    assert seeds.from_image(iso(SEED, label="Debian")) is seeds.from_image(bytes(1 << 20)) is None
    for length in (17 * 2048, -2040):
        with pytest.raises(Refused, match="damaged"):
            seeds.from_image(iso(SEED)[:length])


def test_a_seed_may_be_a_folder_without_links(tmp_path):
    for name, data in SEED.items():
        (tmp_path / name).write_bytes(data)
    assert seeds.from_path(tmp_path) == SEED
    (tmp_path / "vendor-data").symlink_to(tmp_path / "meta-data")
    with pytest.raises(Refused, match="link"):
        seeds.from_path(tmp_path)


def test_firmware_for_secure_boot_is_recognized_without_enrolled_keys():
    no_keys = "<firmware><feature enabled='no' name='enrolled-keys'/></firmware><loader secure='yes'"
    vm = libvirt("<loader", no_keys)
    assert (vm.secure_boot, vm.supports_secure_boot, libvirt().supports_secure_boot) == (False, True, False)
    assert (proxmox().supports_secure_boot, proxmox(efidisk0="zfs:vm-101-disk-2").supports_secure_boot) == (True, False)


def boot_order(vm):
    return dict(zip(keys(vm.hardware.disks), (disk.boot_order for disk in vm.hardware.devices.disks), strict=True))


@pytest.mark.parametrize(
    ("choice", "boot", "expected"),
    [
        (ALL, "order=scsi0;ide0;virtio0;net0;scsi1;virtio0", {"scsi0": 0, "virtio0": 2, "scsi1": 3}),
        (ALL, "order=ide0;scsi1", {"scsi1": 0, "scsi0": 0, "virtio0": 0}),
        (ALL, "cdn", {"scsi1": 0, "scsi0": 0, "virtio0": 0}),
        (DiskChoice(boot="scsi1"), "order=scsi0;scsi1", {"scsi1": 0, "scsi0": 2, "virtio0": 0}),
        (DiskChoice(skipped=["scsi1"]), "order=scsi0;scsi1;virtio0", {"scsi0": 0, "virtio0": 2}),
    ],
)
def test_the_boot_order_of_proxmox_is_kept(choice, boot, expected):
    vm = proxmox(choice, boot=boot, bootdisk="scsi1", virtio0="zfs:vm-101-disk-5")
    assert boot_order(vm) == expected
    assert ("scsi1 is skipped, but is in its boot order" in vm.warnings[0]) == bool(choice.skipped)
    kept_devices.check(vm.hardware.devices)


def test_the_boot_order_of_libvirt_is_kept():
    assert boot_order(libvirt()) == {"sda": 0, "vda": 2, "sdb": 0}
    by_kind = re.sub("<boot order='.'/>", "", DOMAIN).replace("</os>", "<boot dev='hd'/></os>")
    assert boot_order(libvirt(DOMAIN, by_kind)) == {"vda": 0, "sda": 0, "sdb": 0}
