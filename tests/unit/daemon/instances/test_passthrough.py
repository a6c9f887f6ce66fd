"""Which PCI functions a guest gets with a GPU, and when the host refuses. tests/hosts shows it to the real libvirt."""

import os
import subprocess
from pathlib import Path
from xml.etree.ElementTree import fromstring

import pytest

from bettercompute.daemon.instances.guest.cloud_init import cidata_files
from bettercompute.daemon.instances.libvirt.domain import domain_xml
from bettercompute.daemon.instances.passthrough import cards_of, isolation_of, lacks_nvswitches, why_no_passthrough
from bettercompute.daemon.instances.ports import Seed
from bettercompute.daemon.instances.runtime import Disk, InstanceFailed, Plan
from tests.unit.daemon.instances import pci_bus as pci
from tests.unit.daemon.instances.pci_bus import GPU, ITS_AUDIO, PciBus
from tests.unit.daemon.instances.worker_bench import entry

OTHER = "0000:42:00.0"


@pytest.fixture
def bus(tmp_path):
    made = PciBus(tmp_path)
    made.add_card()
    return made


def functions(bus, *device_ids):
    return [card.functions for card in cards_of(bus.root, device_ids)]


def refusal(bus, *device_ids):
    with pytest.raises(InstanceFailed) as failure:
        cards_of(bus.root, device_ids)
    return f"{failure.value.reason}: {failure.value.message}"


def test_a_card_brings_its_audio_and_usb_but_no_other_function_of_its_slot(bus):
    bus.add("0000:41:00.2", pci.USB, group=8)
    bus.add("0000:41:00.3", pci.NVME, group=9)
    bus.add("0000:41:00.4", pci.COMPUTE, group=10)
    bus.add("0000:41:00.5", pci.USB, group=11, vendor=pci.INTEL)
    assert functions(bus, GPU, "0000:41:00.4") == [(GPU, ITS_AUDIO, "0000:41:00.2"), ("0000:41:00.4",)]


@pytest.mark.parametrize(
    ("kind", "vendor"),
    [(pci.NVME, pci.INTEL), (pci.ETHERNET, pci.NVIDIA), (pci.NVSWITCH, pci.NVIDIA), (pci.VGA, 0x1A03)],
    ids=["disk", "network card", "NVSwitch", "screen of the BMC"],
)
def test_nothing_but_a_gpu_is_passed(bus, kind, vendor):
    bus.add(OTHER, kind, group=20, vendor=vendor)
    assert refusal(bus, GPU, OTHER).startswith(f"no-gpu: the host has no GPU at '{OTHER}'")


@pytest.mark.parametrize("device_id", [ITS_AUDIO, OTHER, "", f"../devices/{GPU}", f"{GPU}/", "MIG-1234"])
def test_what_names_no_gpu_is_refused(bus, device_id):
    assert refusal(bus, device_id).startswith("no-gpu")


@pytest.mark.parametrize("kind", [pci.COMPUTE, pci.NVME, pci.NVSWITCH])
def test_a_group_is_not_shared_with_another_card(bus, kind):
    bus.add("0000:40:01.0", pci.HOST_BRIDGE, group=7, vendor=pci.AMD)
    bus.add("0000:50:00.0", pci.COMPUTE, group=30)
    assert functions(bus, GPU) == [(GPU, ITS_AUDIO)]
    bus.add(OTHER, kind, group=7, driver="theirs")
    assert refusal(bus, GPU).startswith(f"iommu-group: {GPU} shares IOMMU group 7 with {OTHER} (theirs): turn on ACS")


def test_the_nvswitches_go_with_all_gpus_and_a_guest_with_fewer_turns_nvlink_off(bus, tmp_path):
    def boot(*device_ids):
        """Run the guest's boot hook, and return what it leaves in modprobe.d."""
        seed = Seed(lacks_nvswitches=lacks_nvswitches(bus.root, device_ids))
        hook = cidata_files(entry(device_ids=device_ids), seed)["vendor-data"].decode()
        subprocess.run(["/bin/sh", "-c", "modprobe() { :; }\n" + hook.replace("/etc/", f"{tmp_path}/")], check=True)
        return [file.read_text() for file in options.iterdir()]

    (options := tmp_path / "modprobe.d").mkdir()
    bus.add(OTHER, pci.COMPUTE, group=20)
    assert boot(OTHER) == []
    bus.add("0000:07:00.0", pci.NVSWITCH, group=21)
    assert (functions(bus, OTHER), boot(OTHER)) == ([(OTHER,)], ["options nvidia NVreg_NvLinkDisable=1\n"])
    assert (functions(bus, GPU, OTHER), boot(GPU, OTHER)) == ([(GPU, ITS_AUDIO), (OTHER,), ("0000:07:00.0",)], [])


@pytest.mark.parametrize(
    ("device_id", "product_data", "is_off"),
    [(0x2901, b"", True), (0x3FFF, b"\x90\xffV1\x0bSMDL=SW_MNG\x78", True), (0x26B9, b"\x90\xffPN\x03MCX", False)],
    ids=["a B200", "a later GPU with a bridge to its switches", "an L40S beside a NIC"],
)
def test_a_guest_turns_nvlink_off_if_the_switches_are_no_pci_devices(bus, device_id, product_data, is_off):
    bus.add(OTHER, pci.COMPUTE, group=20)
    bus.add("0000:05:00.0", pci.ETHERNET, group=21, vendor=0x15B3)
    (bus.device("0000:05:00.0") / "vpd").write_bytes(product_data)
    (bus.device(OTHER) / "device").write_text(f"{device_id:#06x}\n")
    assert [lacks_nvswitches(bus.root, some) for some in ([OTHER], [GPU, OTHER])] == [is_off, is_off]


def test_a_gpu_that_the_display_driver_holds_is_neither_sold_nor_unbound(bus):
    (parameters := bus.folder / "sys/module/nvidia_drm/parameters").mkdir(parents=True)
    (parameters / "modeset").write_text("N\n")
    assert functions(bus, GPU)
    (parameters / "modeset").write_text("Y\n")
    assert refusal(bus, GPU) == f"device-busy: {isolation_of(bus.root, GPU)[1]}"
    assert "modeset=0" in refusal(bus, GPU)
    bus.bind(GPU, "vfio-pci")
    assert (functions(bus, GPU), isolation_of(bus.root, GPU)) == ([(GPU, ITS_AUDIO)], ("", ""))


def test_a_gpu_whose_render_node_is_open_is_not_taken_from_its_driver(bus):
    bus.add(OTHER, pci.COMPUTE, group=20, vendor=pci.AMD, driver="amdgpu")
    (bus.device(OTHER) / "drm/renderD129").mkdir(parents=True)
    (files := bus.folder / "proc/5000001/fd").mkdir(parents=True)
    (files / "5").symlink_to("/dev/dri/renderD129")
    assert functions(bus, GPU)
    assert refusal(bus, OTHER).startswith("device-busy: pid 5000001")


def test_two_gpus_of_one_group_go_to_one_guest(bus):
    bus.add(OTHER, pci.COMPUTE, group=7)
    assert functions(bus, GPU, OTHER) == [(GPU, ITS_AUDIO), (OTHER,)]


def test_no_gpu_is_passed_without_an_iommu(bus):
    bus.add(OTHER, pci.COMPUTE, group=None)
    assert refusal(bus, OTHER).startswith(f"no-iommu: no IOMMU isolates {OTHER}: turn on VT-d")
    assert isolation_of(bus.root, OTHER) == ("", "")
    assert why_no_passthrough(bus.root).startswith(f"no IOMMU isolates {OTHER}")
    (bus.device(GPU) / "iommu_group/name").write_text("vfio-noiommu\n")
    assert refusal(bus, GPU).startswith("no-iommu")


def test_a_gpu_that_another_process_has_open_is_not_taken_from_its_driver(bus):
    information = bus.folder / f"proc/driver/nvidia/gpus/{GPU}/information"
    information.parent.mkdir(parents=True)
    information.write_text(f"Model: \t\t NVIDIA L40S\nBus Location: \t {GPU}\nDevice Minor: \t 1\n")

    def process(pid, name, node):
        (bus.folder / f"proc/{pid}/fd").mkdir(parents=True)
        (bus.folder / f"proc/{pid}/comm").write_text(f"{name}\n")
        (bus.folder / f"proc/{pid}/fd/5").symlink_to(node)

    process(os.getpid(), "bcd", "/dev/nvidia1")
    process(5_000_001, "python", "/dev/nvidia10")
    (bus.folder / "proc/5000002").mkdir()  # It has just ended.
    assert functions(bus, GPU)
    process(5_000_003, "nvidia-persiste", "/dev/nvidia1")
    assert refusal(bus, GPU).startswith(f"device-busy: pid 5000003 (nvidia-persiste) has the GPU {GPU} open")


def test_a_guest_with_gpus_has_uefi_and_the_addresses_for_their_memory(bus):
    bus.add(OTHER, pci.COMPUTE, group=20, memory_bytes=128 << 30)
    disks = (Disk(path=Path("/a/r.qcow2"), format="qcow2", serial="root"),)
    plan = Plan(entry=entry(device_ids=[GPU, OTHER]), disks=disks, tap=None)
    paths = {"serial_socket": Path("/s"), "serial_log": Path("/l")}
    cards = cards_of(bus.root, plan.entry.device_ids)
    domain = fromstring(domain_xml(plan, accelerator="kvm", direct_io=True, cards=cards, **paths))
    assert domain.find("os").get("firmware") == "efi"
    arguments = [one.get("value") for one in domain.iterfind("{*}commandline/{*}arg")]
    assert arguments == ["-fw_cfg", f"name=opt/ovmf/X-PciMmio64Mb,string={(32 + 64 + 256) << 10}"]
    assert domain.find("cpu[@mode='host-passthrough']/maxphysaddr").get("mode") == "passthrough"
    assert [
        (one.get("managed"), one.find("source/address").get("bus"), *map(one.find("address").get, ("bus", "function")))
        for one in domain.iter("hostdev")
    ] == [("yes", "0x41", "1", "0"), ("yes", "0x41", "1", "1"), ("yes", "0x42", "2", "0")]
