"""A dry run names all that a VM would lose: settings, IP addresses and its firewall."""

import json
import random
import string
from pathlib import Path
from unittest.mock import AsyncMock
from xml.etree.ElementTree import SubElement

import pytest

from bettercompute.cli.instances.importing import (
    libvirt,
    libvirt_domain,
    proxmox,
    proxmox_firewall,
    review,
    seed_addresses,
    seeds,
    shared_disks,
)
from bettercompute.cli.instances.importing.archive import Archive
from bettercompute.cli.instances.importing.choices import ImportOptions
from bettercompute.cli.instances.importing.proxmox import Proxmox
from bettercompute.cli.instances.importing.source import DiskChoice, Feature, refuse_source
from bettercompute.vms.guest import uefi_entries, uefi_stores
from tests.proxmox.node import SEED, Node, iso
from tests.unit.cli.importing.samples import DOMAIN, FIREWALL, NETWORK_CONFIG, PROXMOX, libvirt_vm, proxmox_vm

MAC = "bc:24:11:00:00:65"
SMALL = f"scsi0: local:vm-101-disk-0\nnet0: virtio={MAC},firewall=1\n"
BOTH = "ip=203.0.113.10/24,ip6=2001:db8::10/64"


@pytest.fixture(autouse=True)
def raw_files(monkeypatch):
    """Read disks without qemu-nbd, which the quick suite must not need."""
    size = AsyncMock(side_effect=lambda disk: Path(disk.name).stat().st_size)
    monkeypatch.setattr(review, "size_of_source", size)
    monkeypatch.setattr(review.sector_sizes, "is_partitioned_for_4096", AsyncMock(return_value=False))
    monkeypatch.setattr(review, "read_source", AsyncMock(side_effect=lambda disk, **_: Path(disk.name).read_bytes()))


@pytest.fixture
def node(tmp_path, monkeypatch):
    node = Node(tmp_path / "pve")
    monkeypatch.setenv("PATH", node.environment["PATH"])
    monkeypatch.setattr(proxmox, "_NODES", node.folder / "nodes")
    node.add_volume("local:vm-101-disk-0")
    return node


class WithoutDisks:
    def opened(self, drive):
        raise refuse_source(f"{drive.key} is gone", "find it")

    def is_off(self):
        return True


def examined(source, vm=None, **options):
    found = review.Review(source, vm or source.describe(DiskChoice()), ImportOptions(**options), {})
    found.examine()
    return found


def said(vm, **options):
    found = examined(WithoutDisks(), vm, **options)
    return "\n".join([*found.warnings, *found.refusals])


def on_node(node, config, answers=None, **options):
    node.add_vm(101, {"scsi0": "local:vm-101-disk-0", **config}, answers=answers or {})
    return examined(Proxmox("101"), **options)


def small(**settings):
    return proxmox_vm((SMALL + "".join(f"{key}: {value}\n" for key, value in settings.items())).encode())


def domain(before, added):
    assert before in DOMAIN
    return libvirt_vm(DOMAIN.replace(before, added + before, 1).encode())


def word(dice):
    return "".join(dice.choices(string.ascii_lowercase, k=9))


def test_an_unknown_key_or_property_is_named_wherever_it_is():
    dice, lines = random.Random(1), PROXMOX.partition("\n\n")[0].splitlines()
    lines += ["cpu: host", "meta: ctime=1", "rng0: /dev/urandom", "vga: std", "hotplug: disk", "virtio1: a:b"]
    without_properties = ("#", "cipassword", "cores", "name", "parent", "scsihw", "serial0", "sockets")
    for at, line in enumerate(lines):
        name = word(dice) + dice.choice(["", "0", "-x", "_X"])
        changed = [f"{name}: 1\n{line}"]
        if not line.startswith(without_properties):
            key, value = line.split(": ")
            parts = value.split(",")
            changed += [f"{key}: {','.join([*parts[:n], f'{name}=1', *parts[n:]])}" for n in range(len(parts) + 1)]
        for text in changed:
            assert name in said(proxmox_vm("\n".join([*lines[:at], text, *lines[at + 1 :]]).encode())), text
    assert "bios: OVMF" in said(small(bios="OVMF"))
    assert "line 3" in said(proxmox_vm(f"{SMALL}bios = ovmf".encode()))


def test_a_cpu_level_that_some_hosts_lack_is_named():
    assert "its CPU is x86-64-v3" in said(small(cpu="x86-64-v3"))
    assert "its CPU is x86-64-v4" in said(small(cpu="cputype=x86-64-v4,flags=+aes"))
    for cpu in ("x86-64-v2-AES", "host"):
        assert "its CPU is" not in said(small(cpu=cpu))


def test_an_unknown_element_or_attribute_is_named_wherever_it_is():
    more = "<metadata/><features><acpi/></features><cpu><topology cores='2'/></cpu><clock><timer name='rtc'/></clock>"
    xml = DOMAIN.replace("<devices>", f"{more}<devices>").replace("redirdev bus='usb' type='spicevmc'", "video")
    assert libvirt_vm(xml.encode()).warnings == []
    dice = random.Random(1)
    for at, _ in enumerate(libvirt_domain.parse(xml).iter()):
        root, tag, name = libvirt_domain.parse(xml), word(dice), word(dice)
        element = list(root.iter())[at]
        SubElement(element, dice.choice(["", "{urn:panel}"]) + tag)
        element.set(name, "1")
        text = said(libvirt_domain.describe(root, DiskChoice()))
        assert (tag in text, name in text) == (True, True), element.tag


def test_a_shared_disk_is_said_to_become_a_copy():
    assert "writes to these disks: scsi1: shared=1" in said(small(scsi1="san:vm-7-disk-0,shared=1"))
    assert "shared" not in said(small(scsi1="san:vm-7-disk-0,shared=0"))


def test_a_disk_is_found_under_each_of_its_names_in_the_whole_cluster(node):
    file = node.add_volume("san:vm-101-disk-1")
    node.add_volume("local:vm-101-disk-1")
    node.add_volume("alias:vm-101-disk-1").unlink()
    (node.folder / "images/alias/vm-101-disk-1").symlink_to(file)
    node.add_vm(101, {"scsi0": "local:vm-101-disk-0", "scsi1": "san:vm-101-disk-1", "scsi2": "san:vm-9-disk-0,ro=1"})
    node.add_vm(102, {"virtio4": f"{file},size=4M"}, running=False)
    node.add_vm(103, {"sata0": "file=alias:vm-101-disk-1"})
    node.add_vm(104, {"scsi0": "san:vm-101-disk-1,ro=1"})
    node.add_vm(105, {"scsi0": "local:vm-101-disk-1", "scsi1": "san:vm-9-disk-0,ro=1", "unused0": "san:vm-101-disk-1"})
    node.add_other_guest(201, kind="qemu", node="silent", config={"scsi0": "san:vm-101-disk-1"})
    node.add_other_guest(202, kind="lxc", node="pve2", config={"mp0": "san:vm-101-disk-1,mp=/srv"}, status="running")
    source = Proxmox("101")
    users = source.other_users(source.describe(DiskChoice()).hardware.disks)
    assert {user.key for user in users} == {"scsi1"}
    expected = {"VM 102": False, "VM 103": True, "VM 104": False, "VM 201": True, "container 202": True}
    assert {user.name: user.may_write for user in users} == expected


def test_a_shareable_disk_and_one_with_two_paths_are_shared_without_another_vm():
    def sharing(vm):
        return list(shared_disks.describe_sharing(vm.hardware.disks, []).values())

    assert sharing(domain("</disk>", "<shareable/>")) == ["vda is shareable, so VMs on other hosts may use it"]
    assert sharing(domain("</disk>", "<shareable/><readonly/>")) == []
    assert sharing(small(scsi1="san:vm-7-disk-0", scsi2="san:vm-7-disk-0")) == ["scsi2 is the same disk as scsi1"]


def test_archives_of_unrelated_nodes_may_have_the_same_names_for_their_disks():
    disks, taken = small(scsi1="local:vm-101-disk-1").hardware.disks, {}
    assert [shared_disks.claim_in_list(disks, taken, line=line) for line in ("line 2", "line 3")] == [{}, {}]


def test_sectors_of_another_size_are_refused_wherever_they_are_set():
    override = "<qemu:property name='logical_block_size' type='unsigned' value='4096'/>"
    argument = "<qemu:arg value='-global'/><qemu:arg value='scsi-hd.logical_block_size=4096'/>"
    for vm in (
        domain("</disk>", "<blockio logical_block_size='4096'/>"),
        domain("</domain>", f"<qemu:override><qemu:device>{override}</qemu:device></qemu:override>"),
        domain("</domain>", f"<qemu:commandline>{argument}</qemu:commandline>"),
        small(args="-set device.scsi0.logical_block_size=4k"),
    ):
        assert "would not find its partitions" in " ".join(examined(WithoutDisks(), vm, drop=list(Feature)).refusals)
    assert "block" not in said(domain("</disk>", "<blockio logical_block_size='512'/>"))
    assert not small(args="-global scsi-hd.physical_block_size=4096").sector_size_settings
    xml = libvirt_domain.parse(DOMAIN.replace("</disk>", "<blockio logical_block_size='4096'/></disk>", 1))
    assert not libvirt_domain.describe(xml, DiskChoice(skipped=["vda"])).sector_size_settings


def test_known_losses_say_what_follows_and_no_unknown_value_is_printed():
    assert "will not be encrypted (amd-sev)" in said(small(**{"amd-sev": "type=snp"}))
    assert "instances set --protected" in said(small(protection=1))
    assert "1 GiB of 2 GiB" in said(domain("<vcpu", "<currentMemory>1048576</currentMemory>"))
    assert small(protection=0, numa=0, key="secret").warnings == ["these settings are not kept: key"]


@pytest.mark.parametrize(
    ("settings", "version"),
    [
        ({"machine": "q35", "ostype": "l26"}, "6.0"),
        ({"machine": "q35", "ostype": "l26", "meta": "creation-qemu=10.0.2"}, ""),
        ({"machine": "q35", "ostype": "other"}, ""),
        ({"ostype": "l26"}, ""),
        ({"machine": "type=pc-q35-4.1+pve2.pxe", "ostype": "win10"}, "4.1"),
        ({"ostype": "win10", "meta": "creation-qemu=8.1.5"}, "5.1"),
        ({"ostype": "win11", "meta": "creation-qemu=9.2.0"}, "9.2"),
    ],
)
def test_the_machine_has_the_version_that_proxmox_gives_it(settings, version):
    assert small(**settings).hardware.devices.machine_version == version


@pytest.mark.parametrize(("name", "version"), [("4.2", "4.2"), ("rhel8.4.0", "5.2"), ("focal", "4.2"), ("own", "")])
def test_a_distributions_machine_type_is_named(name, version):
    vm = libvirt_vm(DOMAIN.replace("q35-7.2", f"q35-{name}").encode())
    assert (vm.hardware.devices.machine_version, "machine type" in said(vm)) == (version, name != version)


@pytest.mark.parametrize(
    ("ipconfig", "given", "says"),
    [
        ("ip=dhcp,ip6=2001:db8::10/64", [], "has no IPv4 address"),
        ("ip=203.0.113.10/24,ip6=auto", [], "SLAAC"),
        (BOTH, ["203.0.113.10"], "has 2001:db8::10, which the instance does not get"),
        (BOTH, ["203.0.113.11/24", "2001:DB8::/64"], "has 203.0.113.10, which the instance does not get"),
    ],
)
def test_each_lost_address_is_named(ipconfig, given, says):
    [warning] = examined(WithoutDisks(), small(ipconfig0=ipconfig), address=given).warnings
    assert says in warning


def test_an_ip_filter_gives_addresses_and_is_no_rule(node, tmp_path):
    entries = [{"cidr": "203.0.113.11/32"}, {"cidr": "203.0.113.12", "nomatch": 1}]
    answers = {
        "firewall/options": {"enable": 1, "policy_in": "ACCEPT"},
        "firewall/rules": [{"enable": 0, "action": "DROP"}],
        "firewall/ipset": [{"name": "ipfilter-net0"}, {"name": "office"}],
        "firewall/ipset/ipfilter-net0": [*entries, {"cidr": "2001:db8::/64"}, {"cidr": "dc/mail"}],
    }
    live = on_node(node, {"ipconfig0": "ip=203.0.113.10/24"}, answers)
    assert "its IP filter has 2001:db8::/64, dc/mail, which" in live.warnings[0]
    (tmp_path / "qemu-server.conf").write_text(SMALL)
    (tmp_path / "qemu-server.fw").write_text(FIREWALL, encoding="utf-16")
    for found in (live, examined(Archive(tmp_path))):
        assert (found.addresses, found.vm.losses) == (["203.0.113.10", "203.0.113.11"], {})
    assert domain("<model", "<filterref filter='clean-traffic'/>").losses == {}


def test_a_firewall_that_does_more_is_a_loss_in_any_order_of_its_sections():
    dice = random.Random(1)
    for old, new in [("", ""), ("|", ""), ("policy_in", "policy_out"), ("ipfilter:", "ips:"), ("[IPSET", "[NEW")] * 6:
        sections = dice.sample(FIREWALL.replace(old, new).split("\n\n"), 3)
        assert bool(proxmox_firewall.parse("\r\n".join(sections)).loss()) == bool(old)


def test_security_groups_need_new_rules_or_an_option():
    vm = domain("<devices>", "<metadata><instance xmlns='http://openstack.org/xmlns/libvirt/nova/1.1'/></metadata>")
    for options in ({}, {"allow": ["tcp/22"]}, {"drop": [Feature.FIREWALL]}):
        found = examined(WithoutDisks(), vm, **options)
        assert "security groups" in " ".join(found.warnings if options else found.refusals)


def test_a_drive_with_another_address_is_refused_unless_an_option_decides(node):
    node.add_volume("local:vm-101-cloudinit", iso(SEED | {"network-config": NETWORK_CONFIG.encode()}))
    config = {"ide2": "local:vm-101-cloudinit", "ipconfig0": "ip=203.0.113.11/24"}
    [refusal] = on_node(node, config).refusals
    assert "drive has 203.0.113.10, and its configuration 203.0.113.11" in refusal
    assert not on_node(node, config, address=["203.0.113.10"]).refusals
    assert not on_node(node, config, drop=[Feature.ADDRESSES]).refusals


def test_the_guest_agent_names_addresses_and_grants_none(node):
    def nic(mac, *addresses):
        return {"hardware-address": mac, "ip-addresses": [{"ip-address": address} for address in addresses]}

    config, path = {"agent": "1", "ipconfig0": "ip=203.0.113.10/24"}, "agent/network-get-interfaces"
    nics = [{"name": "lo"}, nic(MAC, "203.0.113.10", "203.0.113.66", "fe80::1%6"), nic("02:42:00:00:00:01", "10.0.0.1")]
    found = on_node(node, config, {path: {"result": nics}})
    assert (found.addresses, found.refusals) == (["203.0.113.10"], [])
    assert found.warnings[0].startswith("the guest has 203.0.113.66, which")
    for answers in ({}, {path: {"result": {"error": {}}}}):
        assert "agent does not answer" in on_node(node, config, answers).warnings[0]


def test_libvirt_lists_the_agents_addresses(monkeypatch):
    rows = [
        " Name  MAC address  Protocol  Address",
        "---",
        f" Ethernet 2  {MAC}  ipv4  203.0.113.10/24",
        f" a {MAC} N/A N/A",
    ]
    monkeypatch.setattr(libvirt, "output_of", lambda *_: "\n".join(rows))
    assert libvirt.Libvirt("web").reported_addresses(MAC) == ["203.0.113.10"]


def test_each_format_of_a_drive_gives_the_addresses_of_one_nic():
    dice = random.Random(1)
    for address in (f"203.0.113.{dice.randrange(256)}", f"2001:db8::{dice.randrange(1 << 16):x}"):
        links = [{"id": "a", "ethernet_mac_address": MAC.upper()}]
        nova = {"links": links, "networks": [{"link": "a", "ip_address": address}, {"link": "a", "type": "ipv4_dhcp"}]}
        for path, text in (
            ("network-config", NETWORK_CONFIG.replace("203.0.113.10", address)),
            ("network-config", f"network:\n  ethernets:\n    ens3:\n      addresses:\n      - {address}/24"),
            ("openstack/latest/network_data.json", json.dumps(nova)),
            ("openstack/content/0000", f"iface lo inet loopback\niface eth0 inet static\n\taddress {address}\n"),
        ):
            assert seed_addresses.find_static_addresses({path: text.encode()}, MAC) == [address]
    for damaged in (b"a: [", b"text", b"bonds: {}", b"config: [1]", b"\xff", b"[" * 600):
        assert seed_addresses.find_static_addresses({"network-config": damaged}, MAC) is None


def test_novas_drive_fits_without_its_dated_copies():
    names = ("meta_data.json", "user_data", "vendor_data.json", "network_data.json")
    needed = {f"openstack/latest/{name}": bytes(3000) for name in names} | {"openstack/content/0000": b"a"}
    dated = {f"openstack/{year}-10-15/{name}": bytes(3000) for year in range(2012, 2021) for name in names}
    assert seeds.from_image(iso(needed | dated, label="config-2")) == needed


def test_an_unreadable_cd_is_only_a_warning(node):
    found = on_node(node, {"ide2": "gone:iso/debian.iso,media=cdrom"})
    assert (found.refusals, "the CD in ide2 is unreadable" in found.warnings[0]) == ([], True)


def test_an_archive_without_a_mac_address_gets_its_own(tmp_path):
    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "qemu-server.conf").write_text(SMALL.replace(MAC, "00:00:00:00:00:00"))
    first, again, other = (Archive(tmp_path / name).describe(DiskChoice()).hardware for name in "aab")
    assert (first, first.mac_address[:3]) == (again, "02:")
    assert not {first.mac_address, first.uuid} & {other.mac_address, other.uuid}


def test_the_variables_of_old_firmware_are_converted(node):
    old, with_keys, new = (Path(f"/usr/share/OVMF/OVMF_VARS{build}.fd") for build in ("", ".ms", "_4M"))
    if not old.exists():
        pytest.skip("OVMF is not installed")
    assert uefi_stores.convert_to_4mib_layout(old.read_bytes()) == new.read_bytes()
    node.add_volume("local:vm-101-disk-1", with_keys.read_bytes())
    found = on_node(node, {"bios": "ovmf", "efidisk0": "local:vm-101-disk-1"})
    variables, _ = found.uefi_variables()
    [warning] = found.warnings
    assert ("have Secure Boot keys" in warning, len(variables)) == (True, uefi_stores.STORE_BYTES)
    assert uefi_entries._records(variables) == uefi_entries._records(with_keys.read_bytes()) != {}


def test_a_later_review_samples_only_new_disks_and_counts_only_present_ones(node, monkeypatch):
    monkeypatch.setattr(review.data_sizes, "copy_bytes", sample := AsyncMock(return_value=700))
    node.add_volume("local:vm-101-disk-1")
    node.add_vm(101, {"scsi0": "local:vm-101-disk-0", "scsi1": "local:vm-101-disk-1"})
    source, known = Proxmox("101"), {"scsi0": 30, "scsi2": 5}
    for _ in range(2):
        request = review.Review(source, source.describe(DiskChoice()), ImportOptions(), {}, copy_bytes=known).examine()
        assert (request["source_data_bytes"], sample.await_count) == (730, 1)


@pytest.mark.parametrize(
    ("loader", "firmware"),
    [
        ("", "bios"),
        ("<loader secure='no'/>", "bios"),
        ("<loader type='rom'>/usr/share/seabios/bios-256k.bin</loader>", "bios"),
        ("<loader type='rom'>/usr/share/qemu/bios.bin</loader>", "bios"),
        ("<loader>/usr/share/ovmf/OVMF.fd</loader>", "uefi"),
        ("<loader type='rom'>/usr/share/qemu/OVMF.fd</loader>", "uefi"),
        ("<loader type='rom'>/usr/share/edk2/x64/bios.bin</loader>", "uefi"),
        ("<loader type='rom'>/usr/share/edk2/OVMF-with-csm.fd</loader>", None),
        ("<loader type='rom'>/srv/bios.bin</loader>", None),
    ],
)
def test_a_loader_in_rom_is_recognized_or_needs_the_option(loader, firmware):
    xml = DOMAIN[: DOMAIN.index("<loader")] + loader + DOMAIN[DOMAIN.index("</os>") :]
    vm = libvirt_vm(xml.encode())
    assert ("give --firmware" in said(vm), "os/loader" in said(vm)) == (firmware is None, False)
    for stated in ("bios", "uefi"):
        vm = libvirt_domain.describe(libvirt_domain.parse(xml), ImportOptions(firmware=stated).disk_choice)
        assert (vm.hardware.firmware, "give --firmware" in said(vm)) == (firmware or stated, False)
