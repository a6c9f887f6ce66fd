"""Guests with kept devices, with the real libvirt and QEMU."""

import asyncio
import json
import re
import shutil

import pytest

from bettercompute.daemon.instances.backups import checkpoints
from bettercompute.daemon.instances.backups.monitors import GuestMonitor, nodes_of
from bettercompute.daemon.instances.libvirt import copies as libvirt_copies
from bettercompute.daemon.instances.libvirt.virsh import virsh
from bettercompute.daemon.instances.ports import Seed
from bettercompute.daemon.instances.runtime import Plan, Tap
from bettercompute.protocol import messages
from bettercompute.vms.guest import device_layouts, kept_devices, kept_seeds
from bettercompute.vms.network import private_cards
from tests import kept_samples
from tests.e2e.conftest import until
from tests.hosts import sector, small_linux
from tests.hosts.libvirt_host import Host
from tests.hosts.machine import need
from tests.kept_samples import proxmox, virt_install

MAC = "bc:24:11:00:00:01"
PRIVATE = messages.PrivateCard(slot=0, address="10.0.0.2/24")
BOOT_S = 900


@pytest.fixture
def host(machine, images):
    with machine.entered():
        yield Host(images)
    machine.destroy_guests()


@pytest.fixture(scope="module")
def linux():
    need(*small_linux.PROGRAMS)
    return small_linux.files()


async def plan_for(host, machine, devices, **fields):
    """Return the plan of a guest that has since got a volume and a private NIC."""
    entry = (await host.plan(**fields)).entry
    more = kept_samples.fields(devices, has_seed=True, added_volumes=1)
    entry.MergeFrom(messages.InstanceSpec(private_cards=[PRIVATE], **more))
    tap = Tap(name=f"tap{entry.allocation_id[:8]}", mac_address=MAC)
    for name in (tap.name, private_cards.tap_name(entry.allocation_id, PRIVATE)):
        machine.network.ip(f"tuntap add {name} mode tap vnet_hdr")
    disks = await host.disks.prepare(entry, Seed(kept_files=kept_seeds.pack(kept_samples.SEED)))
    return Plan(entry=entry, disks=disks, tap=tap)


async def pci_devices(guest):
    """Return each device's address after the firmware has numbered the buses, by its class."""
    answer = json.loads(await virsh("qemu-monitor-command", f"bc-{guest}", '{"execute": "query-pci"}'))
    found, pending = {}, list(answer["return"][0]["devices"])
    for device in pending:
        pending += device.get("pci_bridge", {}).get("devices", ())
        found.setdefault(device["class_info"]["class"], []).append(f"{device['bus']:02x}:{device['slot']:02x}")
    return {kind: sorted(addresses) for kind, addresses in found.items()}


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.mark.parametrize(
    ("devices", "nic", "scsi"),
    [
        long(proxmox("pc"), "00:12", ["00:05"]),
        (proxmox("q35", "virtio-scsi-single"), "06:12", ["09:01", "09:02"]),
        long(proxmox("q35"), "06:12", ["06:05"]),
        long(proxmox("pc", "virtio-scsi-single", ("scsi1", "virtio7")), "00:12", ["01:02", "03:02"]),
        long(proxmox("pc", "lsi", ("scsi8", "scsi0"), "rtl8139"), "00:12", ["00:05", "00:06"]),
        long(proxmox("pc", "pvscsi", ("scsi1", "scsi0"), "vmxnet3"), "00:12", ["00:05"]),
        long(proxmox("pc", "megasas"), "00:12", []),
        long(proxmox("pc", "lsi", ("scsi14", "scsi0")), "00:12", ["00:05", "02:01"]),
        long(proxmox("q35", "lsi", ("scsi0", "scsi30")), "06:12", ["06:05", "08:03"]),
        long(proxmox("pc", drives=("ide1", "ide2", "sata0"), nic_model="e1000"), "00:12", []),
        long(proxmox("q35", drives=("sata1", "ide0"), nic_model="e1000e"), "06:12", []),
        long(virt_install(), "01:00", ["04:00", "07:00"]),
        long(device_layouts.with_nic_name(virt_install(), "ens192"), "0f:00", ["04:00", "07:00"]),
        long(device_layouts.with_nic_name(proxmox("pc", drives=("ide0",)), "enp3s2"), "03:02", []),
    ],
    ids=lambda value: value.chipset if isinstance(value, messages.KeptDevices) else "".join(value),
)
async def test_a_guest_boots_from_its_disk_and_further_devices_come_last(host, machine, devices, nic, scsi):
    found = await pci_devices(await host.boot(await plan_for(host, machine, devices)))
    own_nic, private_nic = found[0x0200]
    *controllers, added_volume, cidata = found[0x0100]
    assert (own_nic, controllers) == (nic, scsi)
    assert {one[:2] for one in (private_nic, added_volume, cidata)} == {f"{len(devices.bridges) + 1:02x}"}


@pytest.mark.long
@pytest.mark.parametrize("drives", [("scsi0", "scsi1"), ("virtio0", "virtio1")], ids="-".join)
@pytest.mark.parametrize(("boot_order", "answer"), [(0, b"N"), (2, b"Y")])
async def test_the_bios_reads_a_second_disk_only_if_it_is_in_the_boot_order(host, machine, drives, boot_order, answer):
    devices = proxmox("pc", "virtio-scsi-single", drives)
    devices.disks[1].boot_order = boot_order
    guest = await host.boot(await plan_for(host, machine, devices, image=host.images.add(sector.SECOND_DISK_READER)))
    assert answer + b"boot 1" in await host.runtime.read_log(guest, last_bytes=1000)


@pytest.mark.long
async def test_limits_statistics_and_backups_reach_scsi_and_sata_disks(host, machine, monkeypatch):
    monkeypatch.setattr("bettercompute.daemon.instances.libvirt.runtime._COUNT_DISKS_S", 0)
    host = Host(host.images)
    plan = await plan_for(host, machine, proxmox("pc", drives=("scsi0", "sata0")))
    guest = await host.boot(plan)
    seen = (await host.runtime.look())[guest]
    assert (seen.written_bytes, seen.machine_type[:10]) == (512, "pc-i440fx-")

    plan.entry.limits.disk_iops = 700
    await host.runtime.limit(plan)
    assert (await virsh("dumpxml", f"bc-{guest}")).count("<total_iops_sec>700<") == 4

    disks = [disk.path for disk in plan.disks[:3]]
    for parent, checkpoint in (("", "bc-1"), ("bc-1", "bc-2")):
        targets = [disk.with_name(f"copy-{checkpoint}-{disk.name}") for disk in disks]
        await checkpoints.begin_push(disks, targets, parent=parent, checkpoint=checkpoint)
        await libvirt_copies.finish_job(f"bc-{guest}", lambda _: asyncio.sleep(0))
        assert [b"boot 1" in target.read_bytes() for target in targets] == [not parent, False, False]
    assert [set(node.bitmaps) for node in await nodes_of(GuestMonitor(f"bc-{guest}"), disks)] == [{"bc-1", "bc-2"}] * 3


@pytest.mark.long
@pytest.mark.parametrize(
    ("chipset", "version", "exists"),
    [("pc", "2.1", True), ("q35", "2.6", True), ("q35", "1.0", False), ("pc", "99.0", False)],
)
async def test_a_guest_boots_on_its_old_machine_or_else_on_the_newest(host, machine, chipset, version, exists):
    devices = proxmox(chipset)
    devices.machine_version = version
    wanted = kept_devices.machine_type(devices)
    guest = await host.boot(await plan_for(host, machine, devices, machine_type=wanted))
    assert ((await host.runtime.look())[guest].machine_type == wanted) == exists


@pytest.mark.long
async def test_a_rescue_has_the_usual_devices_and_all_disks(host, machine):
    rescue = host.images.add(sector.DEAF)
    plan = await plan_for(host, machine, proxmox("pc"), rescue_image=rescue, machine_type="pc-i440fx-7.2")
    guest = await host.boot(plan)
    names = await libvirt_copies.devices_of(f"bc-{guest}", [disk.path for disk in plan.disks])
    assert names == ["vda", "vdb", "vdc", "vdd", "vde"]
    assert (await host.runtime.look())[guest].machine_type.startswith("pc-q35-")


@pytest.mark.long
@pytest.mark.timeout(2 * BOOT_S)
@pytest.mark.parametrize(
    ("devices", "name", "paths"),
    [
        (proxmox("pc"), "ens18", {"sda": "00:05.0-scsi-0:0:0:0", "sdb": "00:05.0-scsi-0:0:0:1"}),
        (proxmox("q35"), "enp6s18", {"sda": "06:05.0-scsi-0:0:0:0", "sdb": "06:05.0-scsi-0:0:0:1"}),
        (device_layouts.with_nic_name(virt_install(), "ens192"), "ens192", {"vda": "04:00.0", "vdb": "07:00.0"}),
    ],
    ids=["pc", "q35", "ens192"],
)
async def test_linux_gives_the_nic_and_the_disks_their_old_names(linux, host, machine, devices, name, paths):
    plan = await plan_for(host, machine, devices, memory_bytes=256 << 20)
    folder = plan.disks[0].path.parent
    kernel, initrd = (shutil.copy(path, folder) for path in linux)
    direct = f"<kernel>{kernel}</kernel><initrd>{initrd}</initrd><cmdline>{small_linux.OPTIONS}</cmdline></os>"
    await host.runtime.define(plan, lambda xml: xml.replace("</os>", direct))
    await virsh("start", f"bc-{plan.entry.allocation_id}")
    log = folder / "serial.log"
    await asyncio.to_thread(until, lambda: b"finished" in log.read_bytes(), what="the boot", timeout_s=BOOT_S)

    found = {device: rest for device, *rest in re.findall(r"found (eth\d|[sv]d.) (\S+) ?(\S*)", log.read_text())}
    assert (found["eth0"], found["eth1"][0]) == ([MAC, name], private_cards.mac_address(PRIVATE)), found
    assert [found[disk] for disk in paths] == [
        [f"{16 + n}", f"pci-0000:{path}"] for n, path in enumerate(paths.values())
    ]
    assert len(found) == 6, "the added volume and cloud-init's disk are there too"
