"""Read the models and bus addresses of a libvirt domain's NICs and disks.

An imported instance keeps this layout (`KeptDevices`), so that its guest finds the same devices under the same names.
`nic` is its public NIC, and `further_nics` are those in private networks.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final
from xml.etree.ElementTree import Element

from bettercompute.cli.instances.importing.source import refuse_source
from bettercompute.protocol import messages
from bettercompute.text.quoting import shown
from bettercompute.vms.guest import kept_devices

__all__: list[str] = []

_ROOT_BUS_MODELS: Final = ("pci-root", "pcie-root")
_BRIDGES_IN_A_PATH_MAX: Final = 8
# Distributions define their own machine types. This maps a pattern of their names to the underlying QEMU version.
_VENDOR_VERSIONS: Final = {
    "xenial": "2.5",
    "bionic": "2.11",
    "rhel7": "2.12",
    "rhel8.[01]": "3.1",
    "focal|rhel8.2": "4.2",
    "rhel8.3": "5.1",
    "rhel8.4": "5.2",
    "rhel8.5": "6.0",
    "jammy|rhel8.6|rhel9.0": "6.2",
    "rhel9.2": "7.2",
    "noble|rhel9.4": "8.2",
}


def attribute(element: Element, path: str, name: str, default: str = "") -> str:
    """Return an attribute of the first element at a path."""
    found = element.find(path)
    return default if found is None else found.get(name, default)


def parse_number(text: str) -> int:
    """Return a decimal or hexadecimal number of a domain's XML."""
    try:
        value = int(text, 16 if text.startswith("0x") else 10)
    except ValueError:
        value = -1
    if not 0 <= value < 1 << 63:
        raise refuse_source(f"its XML has {shown(text)} in place of a number", "correct it with `virsh edit`")
    return value


def read_kept_devices(
    domain: Element, *, nic: Element, disks: Sequence[Element], further_nics: Sequence[messages.KeptNic]
) -> messages.KeptDevices:
    """Return the devices that an instance keeps of a domain, or refuse them."""
    machine = attribute(domain, "os/type", "machine", "pc")
    if "q35" in machine:
        chipset = "q35"
    elif machine.startswith("pc"):
        chipset = "pc"
    else:
        chipset = machine  # `kept_devices.check` refuses it below
    devices = messages.KeptDevices(chipset=chipset)
    devices.machine_version = _machine_version(machine)
    for bridge in domain.findall("devices/controller[@type='pci']"):
        if bridge.get("model") not in _ROOT_BUS_MODELS:
            devices.bridges.add(address=_pci_path(domain, bridge), model=bridge.get("model", ""))
    devices.nic.CopyFrom(read_nic(domain, nic))
    devices.further_nics.extend(further_nics)
    devices.disks.extend(_disk(domain, disk, chipset=devices.chipset) for disk in disks)
    kept_devices.check(devices)
    return devices


def read_nic(domain: Element, interface: Element) -> messages.KeptNic:
    """Return the model and the PCI address of a NIC."""
    model = attribute(interface, "model", "type", "rtl8139")
    return messages.KeptNic(
        model="virtio" if model.startswith("virtio") else model.partition("-")[0],  # e1000-82545em is an e1000
        address=_pci_path(domain, interface),
        acpi_index=_capped_number(interface, "acpi", "index"),
    )


def _machine_version(machine: str) -> str:
    """Return the QEMU version of a machine type, such as `8.2` for `pc-q35-8.2`. Empty: it is not known."""
    if found := re.search(r"-([1-9][0-9]?\.[0-9]{1,2})$", machine):
        return found[1]
    return next((version for names, version in _VENDOR_VERSIONS.items() if re.search(names, machine)), "")


def _disk(domain: Element, element: Element, *, chipset: str) -> messages.KeptDisk:
    disk = messages.KeptDisk(
        bus=attribute(element, "target", "bus"),
        serial=element.findtext("serial", ""),
        wwn=element.findtext("wwn", "").lower().removeprefix("0x"),
    )
    if disk.bus == "virtio":
        disk.address = _pci_path(domain, element)
        return disk
    controller_index, bus, target, unit = (
        _capped_number(element, "address", name) for name in ("controller", "bus", "target", "unit")
    )
    # In a `KeptDisk`, `target` is the IDE channel, SATA port or SCSI id, and `unit` is the IDE position or the LUN.
    if disk.bus == "ide":
        disk.target, disk.unit = bus, unit
    elif disk.bus == "sata":
        disk.target = unit
        # The first SATA controller of q35 is built in, and needs no address.
        if controller_index or chipset != "q35":
            disk.address = _pci_path(domain, _controller(domain, "sata", controller_index))
    elif disk.bus == "scsi":
        controller = _controller(domain, "scsi", controller_index)
        model = controller.get("model", "lsilogic")
        disk.controller = "virtio-scsi" if model.startswith("virtio") else model
        disk.address = _pci_path(domain, controller)
        if model == "lsilogic":
            # On an LSI controller, libvirt's `unit` is the SCSI id.
            disk.target, disk.unit = unit, 0
            drive_name = f"drive-scsi{controller_index}-{bus}-{unit}"
        else:
            disk.target, disk.unit = target, unit
            drive_name = f"drive-scsi{controller_index}-{bus}-{target}-{unit}"
        # Without a serial, /dev/disk/by-id has the name that libvirt gives the drive.
        disk.serial = disk.serial or drive_name
    return disk


def _capped_number(element: Element, path: str, name: str) -> int:
    """Return a numeric attribute, capped so that it fits a message. `kept_devices.check` refuses the capped value."""
    return min(parse_number(attribute(element, path, name, "0")), 1 << 16)


def _controller(domain: Element, kind: str, index: int) -> Element:
    found = domain.find(f"devices/controller[@type='{kind}'][@index='{index}']")
    if found is None:
        raise refuse_source(f"it has no {kind} controller {index}", "correct it with `virsh edit`")
    return found


def _pci_path(domain: Element, device: Element) -> str:
    """Return a device's PCI path: the `slot.function` of each bridge above it and then its own, joined by `/`.

    In libvirt, an address's `bus` is the index of the device's parent bridge.
    """
    steps: list[str] = []
    while attribute(device, "address", "type") == "pci" and len(steps) <= _BRIDGES_IN_A_PATH_MAX:
        bus, slot, function = (_capped_number(device, "address", name) for name in ("bus", "slot", "function"))
        steps.insert(0, f"{slot:02x}.{function}")
        if bus == 0:  # the root bus
            return "/".join(steps)
        device = _controller(domain, "pci", bus)
    raise refuse_source(f"its {device.tag} has no PCI address", "import only VMs with the chipset pc or q35")
