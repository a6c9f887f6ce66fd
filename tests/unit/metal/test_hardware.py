"""What counts as changed hardware."""

from bettercompute.metal.hardware import differences
from bettercompute.protocol import messages

GIB = 1 << 30


def machine():
    hardware = messages.NodeInventory(system=messages.SystemInventory(uuid="u-1", bios_version="2.1", boot_id="a"))
    hardware.memory.modules.add(locator="A1", size_bytes=32 * GIB, serial="M1")
    hardware.memory.modules.add(locator="A1", size_bytes=32 * GIB, serial="M2")
    hardware.disks.disks.add(name="sda", serial="D1", size_bytes=480 * GIB, firmware="1.0")
    hardware.pci.functions.add(address="0000:3b:00.0", vendor_id=0x10DE, device_id=0x2330)
    hardware.gpus.gpus.add(pci_address="0000:3b:00.0", uuid="GPU-1", firmware="96.00")
    return hardware


def test_another_boot_with_other_names_partitions_and_drivers_is_no_change():
    now = machine()
    now.system.boot_id = "b"
    now.disks.disks[0].name = "sdb"
    now.disks.disks[0].partitions.add(number=1)
    now.disks.disks.add(name="sda", serial="VIRTUAL-CD", size_bytes=GIB, transport="usb")
    now.disks.disks.add(name="md127", size_bytes=GIB, transport="md")
    now.gpus.gpus[0].uuid = now.gpus.gpus[0].firmware = ""
    assert differences(machine(), now) == differences(now, machine()) == []


def test_each_part_that_is_gone_new_or_changed_gets_a_sentence():
    now = machine()
    now.system.bios_version = "2.2"
    now.memory.modules[1].size_bytes = 0
    now.disks.disks[0].serial = "D2\n"
    now.gpus.gpus[0].uuid = "GPU-2"
    assert differences(machine(), now) == [
        "memory module A1 #2 is gone",
        "disk D1 (480 GiB) is gone",
        "disk D2 (480 GiB) is new",
        "the firmware: the version was 2.1, and is 2.2",
        "PCI device 0000:3b:00.0 [10de:2330]: the GPU was GPU-1, and is GPU-2",
    ]
