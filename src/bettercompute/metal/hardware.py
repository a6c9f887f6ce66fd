"""Compare a machine's hardware with its last inspection, and say what identifies it.

An inspection boots a ramdisk on the machine and stores the inventory that it reports.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final

from bettercompute.metal import disk_choice
from bettercompute.protocol import messages
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import printable

__all__ = ["SECTIONS", "differences", "guard_of", "new_empty_drives", "new_usb_disks"]

SECTIONS: Final = ("system", "cpu", "memory", "disks", "network", "pci", "gpus")
"""The sections of an inventory that an inspection keeps."""


def differences(before: messages.NodeInventory, now: messages.NodeInventory) -> list[str]:
    """Return a sentence for each part that is gone, new or changed. The contents of disks are not compared."""
    old, new = _parts(before), _parts(now)
    found = [f"{name} is gone" for name in old if name not in new]
    found += [f"{name} is new" for name in new if name not in old]
    found += [
        f"{name}: the {fact} was {value}, and is {new[name][fact]}"
        for name, facts in old.items()
        if name in new
        for fact, value in facts.items()
        # Ignore a fact that is empty on either side: a ramdisk may just lack the driver that reports it.
        if value and new[name][fact] not in {"", value}
    ]
    return [printable(sentence) for sentence in found]


def new_usb_disks(before: messages.NodeInventory, now: messages.NodeInventory) -> list[str]:
    """Return a sentence for each writable USB disk that the inspection has not seen. A tenant may have used it."""
    # Count them, because several USB disks may have the same description.
    old = Counter(map(disk_choice.describe, disk_choice.on_usb(before.disks.disks)))
    new = Counter(map(disk_choice.describe, disk_choice.on_usb(now.disks.disks)))
    return [f"USB disk {name} is new" for name in new - old]


def new_empty_drives(before: messages.NodeInventory, now: messages.NodeInventory) -> list[str]:
    """Return a sentence for each NVMe drive without a namespace that the inspection has not seen. It may hold data."""
    known = {disk.serial for disk in before.disks.disks}
    new = [disk for disk in now.disks.disks if not disk.size_bytes and disk.serial not in known]
    return [f"NVMe drive {disk_choice.describe(disk)} is new" for disk in new]


def guard_of(hardware: messages.NodeInventory, *, workflow_id: str, mac_address: str) -> messages.MachineGuard:
    """Return the identifiers that a ramdisk must find on its machine before it writes to a disk."""
    return messages.MachineGuard(
        workflow_id=workflow_id, uuid=hardware.system.uuid, serial=hardware.system.serial, mac_addresses=[mac_address]
    )


def _parts(hardware: messages.NodeInventory) -> dict[str, Mapping[str, str]]:
    """Return the facts of each part, by a name that is unique within the machine."""
    seen: Counter[str] = Counter()
    parts = {}
    for name, facts in _each_part(hardware):
        seen[name] += 1  # some boards give the slots of each CPU the same names
        parts[name if seen[name] == 1 else f"{name} #{seen[name]}"] = facts
    return parts


def _each_part(hardware: messages.NodeInventory) -> Iterator[tuple[str, Mapping[str, str]]]:
    system = hardware.system
    yield "the machine", {"UUID": system.uuid, "serial": system.serial, "board's serial": system.board_serial}
    yield "the firmware", {"version": system.bios_version, "boot mode": "UEFI" if system.uefi else "BIOS"}
    for socket in hardware.cpu.sockets:
        yield f"processor {socket.number}", {"model": socket.model_name}
    for module in hardware.memory.modules:
        if module.size_bytes:
            yield (
                f"memory module {module.locator}",
                {"size": format_size(module.size_bytes), "serial": module.serial, "part number": module.part_number},
            )
    # Skip an NVMe drive without a namespace (size 0). Ramdisks up to 0.3.0 do not list it, so it would look new.
    for disk in (disk for disk in disk_choice.built_in(hardware.disks.disks) if disk.size_bytes):
        yield (
            f"disk {disk_choice.describe(disk)}",
            {
                "size in bytes": str(disk.size_bytes),
                "sector size": str(disk.logical_block_bytes),
                "WWN": disk.wwn,
                "firmware": disk.firmware,
            },
        )
    nic_firmware = {nic.pci_address: nic.firmware for nic in hardware.network.interfaces if nic.pci_address}
    gpus = {gpu.pci_address: gpu for gpu in hardware.gpus.gpus}
    for function in hardware.pci.functions:
        gpu = gpus.get(function.address, messages.Gpu())
        yield (
            f"PCI device {function.address} [{function.vendor_id:04x}:{function.device_id:04x}]",
            {"firmware": gpu.firmware or nic_firmware.get(function.address, ""), "GPU": gpu.uuid, "serial": gpu.serial},
        )
