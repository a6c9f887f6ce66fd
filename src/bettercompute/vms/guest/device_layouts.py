"""Build device layouts: Proxmox's, one for a system without virtio drivers, or one that gives a NIC a chosen name.

A layout (`KeptDevices`) fixes the models and PCI addresses of a guest's devices. An address is a path from the root
bus, with slot and function in hexadecimal: `1e.0/01.0` is slot 1 behind the bridge at `1e.0`. The root bus is the empty
text. udev names a NIC after its address. The slot numbers for Proxmox's devices are those that Proxmox assigns.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final

from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quoting import shown
from bettercompute.vms.guest import kept_devices
from bettercompute.vms.guest.kept_devices import ROOT_PORT

__all__: list[str] = []

_CONTROLLER_PER_DISK: Final = "virtio-scsi-single"
# libvirt's controller model for each value of Proxmox's `scsihw`. libvirt lacks the LSI 53C810, but the guest's driver
# for it also serves the 53C895A (`lsilogic`).
_SCSIHW: Final = {
    "lsi": "lsilogic",
    "lsi53c810": "lsilogic",
    "virtio-scsi-pci": "virtio-scsi",
    _CONTROLLER_PER_DISK: "virtio-scsi",
    "megasas": "lsisas1078",
    "pvscsi": "vmpvscsi",
}
_DRIVE_COUNTS: Final = {"ide": 4, "sata": 6, "scsi": 31, "virtio": 16}
_NIC_COUNT: Final = 32
# The addresses of the buses that Proxmox calls pci.0 to pci.4.
_BUSES: Final = {
    "pc": ("", "1e.0", "1f.0", "05.0", "1e.0/1c.0"),
    "q35": ("1e.0/01.0", "1e.0/02.0", "1e.0/03.0", "1e.0/04.0", "1e.0/02.0/1c.0"),
}
_SATA_PORTS: Final = 6


def build_compatible_devices(volume_ids: Sequence[str]) -> messages.KeptDevices:
    """Return devices for which Windows and the BSDs have drivers of their own. A sixth volume is a virtio disk."""
    devices = messages.KeptDevices(chipset="q35", nic=messages.KeptNic(model="e1000e", address="02.0/00.0"))
    devices.bridges.add(address="02.0", model=ROOT_PORT)
    # The disks get a SATA controller of their own, so the chipset's is free for CD drives. The root disk's id is empty.
    for port, volume_id in enumerate(["", *volume_ids][:_SATA_PORTS]):
        devices.disks.add(volume_id=volume_id, bus="sata", address="07.0", target=port, serial=volume_id)
    return devices


def are_compatible(devices: messages.KeptDevices) -> bool:
    """Return whether `build_compatible_devices` has made these devices, rather than an import."""
    return devices == build_compatible_devices([disk.volume_id for disk in devices.disks[1:]])


def build_proxmox_devices(
    *,
    chipset: str,
    nic_model: str,
    drives: Mapping[str, str],
    scsihw: str = "lsi",
    nic: str = "net0",
    further_nics: Sequence[messages.KeptNic] = (),
) -> messages.KeptDevices:
    """Return the devices of a VM on Proxmox, or refuse them.

    `chipset` is `pc` or `q35`. `drives` has each disk's serial by its key, such as `scsi0`, and the boot disk first.
    `nic` is the key of the public NIC.
    """
    if chipset not in _BUSES or scsihw not in _SCSIHW:
        raise _refuse(f"the machine {shown(chipset)} with the SCSI controller {shown(scsihw)} is not known")
    devices = messages.KeptDevices(chipset=chipset)
    devices.nic.CopyFrom(build_proxmox_nic(nic, nic_model, chipset=chipset))
    devices.further_nics.extend(further_nics)
    devices.disks.extend(_proxmox_disk(key, serial, chipset=chipset, scsihw=scsihw) for key, serial in drives.items())
    _add_proxmox_bridges(devices)
    kept_devices.check(devices)
    return devices


def _add_proxmox_bridges(devices: messages.KeptDevices) -> None:
    """Add the PCI bridges that Proxmox creates for these NICs and disks.

    Empty bridges matter too: each takes a bus number, and so changes the names that udev gives to later devices.
    """
    buses = _BUSES[devices.chipset]
    if devices.chipset == "q35":
        devices.bridges.extend(messages.PciBridge(address=f"1c.{port}", model=ROOT_PORT) for port in range(4))
        devices.bridges.add(address="1e.0", model="dmi-to-pci-bridge")
    device_addresses = [
        *(kept_nic.address for kept_nic in kept_devices.nics_of(devices)),
        *(disk.address for disk in devices.disks),
    ]
    used_buses = {address.rpartition("/")[0] for address in device_addresses}
    # Proxmox adds these only for a SCSI controller behind them, and all other bridges up to the last bus in use.
    only_if_used = buses[3:] if devices.chipset == "pc" else buses[4:]
    for address in sorted(buses):
        is_root_bus = not address
        is_needed = address in used_buses or (address <= max(used_buses) and address not in only_if_used)
        if is_needed and not is_root_bus:
            devices.bridges.add(address=address, model="pci-bridge")


def build_proxmox_nic(key: str, model: str, *, chipset: str) -> messages.KeptNic:
    """Return the NIC with a key such as `net1`, or refuse it."""
    if chipset not in _BUSES:
        raise _refuse(f"the machine {shown(chipset)} is not known")
    _, number = _parse_key(key, {"net": _NIC_COUNT})
    buses = _BUSES[chipset]
    # net0 to net5 have the slots 18 to 23 of pci.0, and the others are on pci.1 from slot 1.
    address = _slot_address(buses[0], 18 + number) if number < 6 else _slot_address(buses[1], number - 5)
    return messages.KeptNic(model="e1000" if model.startswith("e1000-") else model, address=address)


def _proxmox_disk(key: str, serial: str, *, chipset: str, scsihw: str) -> messages.KeptDisk:
    """Return the disk with a key such as `scsi0`, at the place where Proxmox attaches it."""
    bus, number = _parse_key(key, _DRIVE_COUNTS)
    buses = _BUSES[chipset]
    disk = messages.KeptDisk(bus=bus, serial=serial)
    if bus == "virtio":  # virtio0 to virtio5 have the slots 10 to 15 of pci.0, and the others are on pci.2
        disk.address = _slot_address(buses[0], 10 + number) if number < 6 else _slot_address(buses[2], number - 5)
    elif bus == "sata":
        disk.address, disk.target = _slot_address(buses[0], 7), number
    elif bus == "ide" and chipset == "q35":  # q35 has no IDE, so these go to the chipset's SATA ports
        disk.bus, disk.target = "sata", (0, 2, 1, 3)[number]
    elif bus == "ide":
        disk.target, disk.unit = divmod(number, 2)
    else:  # SCSI
        # Without a serial, /dev/disk/by-id has the drive's id.
        disk.controller, disk.serial = _SCSIHW[scsihw], serial or f"drive-{key}"
        disk.address = (
            _slot_address(buses[3], 1 + number) if scsihw == _CONTROLLER_PER_DISK else _slot_address(buses[0], 5)
        )
        if disk.controller in ("virtio-scsi", "lsisas1078"):
            disk.unit = number
        elif disk.controller == "lsilogic":  # each takes 7 disks; two are on pci.0, and further ones on pci.4
            controller, disk.target = divmod(number, 7)
            disk.address = (
                _slot_address(buses[0], 5 + controller) if controller < 2 else _slot_address(buses[4], controller - 1)
            )
        else:
            disk.target = number
    return disk


def _parse_key(key: str, counts: Mapping[str, int]) -> tuple[str, int]:
    """Split `scsi0` into its kind and its number. `counts` has the number of devices that each kind allows."""
    found = re.fullmatch(r"([a-z]+)(0|[1-9][0-9]?)", key)
    if found is None or int(found[2]) >= counts.get(found[1], 0):
        raise _refuse(f"{shown(key)} is no device of Proxmox")
    return found[1], int(found[2])


def with_nic_name(devices: messages.KeptDevices, name: str) -> messages.KeptDevices:
    """Return a copy whose NIC is where udev calls it `name`, such as `ens192` or `enp0s3`, or refuse the name."""
    moved = messages.KeptDevices.FromString(devices.SerializeToString())
    if name == "eth0":  # the guest has turned udev's names off, and the NIC is found first wherever it is
        return moved
    # enoN has an ACPI index, ensN a slot number, and enpBsS a bus and a slot.
    found = re.fullmatch(
        r"en(?:o(?P<acpi_index>[1-9][0-9]{0,3})|s(?P<slot_number>[1-9][0-9]{0,3})"
        r"|p(?P<bus>[0-9]{1,2})s(?P<slot>[0-9]{1,2}))",
        name,
    )
    if found is None:
        raise _refuse(f"no PCI address gives a NIC the name {shown(name)}: give one such as ens192, enp0s3 or eno1")
    moved.machine_version = ""  # older machines give other names to the same addresses
    # A number that the name lacks is 0.
    acpi_index, slot_number = int(found["acpi_index"] or 0), int(found["slot_number"] or 0)
    bus, slot = int(found["bus"] or 0), int(found["slot"] or 0)
    moved.nic.acpi_index = acpi_index
    if moved.chipset == "pc" and 3 <= slot_number < 32:  # on pc, ensN is simply slot N of the root bus
        moved.nic.address = _slot_address("", slot_number)
    elif not acpi_index or moved.chipset == "q35":  # on pc, a NIC with an ACPI index stays where it is
        _change_to_q35(moved)
        if found["bus"] is not None:  # enpBsS needs the bridge that leads to bus B
            parent = _find_or_add_bridge(moved, bus, has_slots=slot > 0)
        else:  # enoN and ensN get a root port of their own, which carries the slot number
            parent = _add_bridge(moved, ROOT_PORT)
        moved.nic.address = _slot_address(parent, slot)
        for bridge in moved.bridges:
            bridge.slot_number = slot_number if bridge.address == parent else 0
    try:
        kept_devices.check(moved)
    except Refused as refused:
        raise _refuse(f"the NIC cannot be named {name}, because {refused.message}") from None
    return moved


def _change_to_q35(devices: messages.KeptDevices) -> None:
    """Change the chipset to q35, and IDE disks to SATA.

    On pc, every slot has a number below 32, which udev prefers to the address, so most names are impossible there.
    """
    devices.chipset = "q35"
    for disk in devices.disks:
        if disk.bus == "ide":
            disk.bus, disk.target, disk.unit = "sata", 2 * disk.target + disk.unit, 0


def _find_or_add_bridge(devices: messages.KeptDevices, bus: int, *, has_slots: bool) -> str:
    """Return the address of the bridge with this bus number, and add bridges until it exists.

    `has_slots` means that a slot above 0 is needed, which a PCI bridge has and a root port lacks.
    """
    while len(devices.bridges) < bus:
        _add_bridge(devices, "pci-bridge" if has_slots and len(devices.bridges) == bus - 1 else ROOT_PORT)
    addresses_in_bus_order = list(kept_devices.bus_numbers([bridge.address for bridge in devices.bridges]))
    return addresses_in_bus_order[bus]


def _add_bridge(devices: messages.KeptDevices, model: str) -> str:
    address = kept_devices.plan_added_device_addresses(devices).bridge
    devices.bridges.add(address=address, model=model)
    return address


def _slot_address(bridge: str, slot: int) -> str:
    return f"{bridge}/{slot:02x}.0".removeprefix("/")


def _refuse(message: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, message)
