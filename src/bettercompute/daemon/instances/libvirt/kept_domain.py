"""Rearrange the usual domain for a guest with kept devices. docs/internals/vm-design.md has the reasons.

Every PCI device gets its address here. For one without, libvirt would add ports, and so change the bus numbers.

Kept devices are the NICs, disks and PCI bridges of an imported VM, with their original models and addresses, so that
the guest's device names stay the same. All further devices go on an extra PCI bridge.

An address is a path of hexadecimal `slot.function` parts from the root bus, such as `1e.0/03.0` for slot 3 of the
bridge at `1e.0`. So its last character is the function. A `Card` is a GPU that is passed through, but
`private_cards` are NICs in private networks. `entry` is the instance's spec. With `single_nic`, it has no public NIC.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count
from string import ascii_lowercase
from typing import Final
from xml.etree.ElementTree import Element

from bettercompute.daemon.instances.libvirt.elements import add, add_qemu_arguments
from bettercompute.daemon.instances.passthrough import Card
from bettercompute.daemon.instances.runtime import Plan
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_PRIVATE_CARDS
from bettercompute.vms.guest import kept_devices
from bettercompute.vms.guest.kept_devices import ROOT_PORT

__all__: list[str] = []

# The extra bridge's slots, in order: `_STANDARD_DEVICES`, private NICs, disks, and then balloon, SATA and USB.
_STANDARD_DEVICES: Final = ("controller[@type='virtio-serial']", "rng", "input")
_FIRST_PRIVATE_SLOT: Final = 1 + len(_STANDARD_DEVICES)
_FIRST_DISK_SLOT: Final = _FIRST_PRIVATE_SLOT + MAX_PRIVATE_CARDS
BALLOON_SLOT: Final = 29
SATA_SLOT: Final = 30
USB_SLOT: Final = 31


def apply_kept_device_layout(domain: Element, plan: Plan, cards: Sequence[Card]) -> None:
    """Put the NICs and the disks where the guest knows them, and all other devices where they rename neither."""
    kept = plan.entry.kept_devices
    [devices] = domain.findall("devices")
    extra = kept_devices.plan_added_device_addresses(kept)
    for port in devices.findall("controller[@type='pci']"):  # the usual domain's root ports for GPUs and private NICs
        devices.remove(port)
    gpu_addresses = extra.gpus[: len(cards)]
    ports = [messages.PciBridge(address=address, model=ROOT_PORT) for address in gpu_addresses if kept.chipset == "q35"]
    extra_bridge = messages.PciBridge(address=extra.bridge, model="pci-bridge")
    buses = _Buses(domain, [*kept.bridges, extra_bridge, *ports])
    _name_slots(domain, kept, buses)

    def on_extra_bridge(slot: int) -> str:
        return f"{extra.bridge}/{slot:02x}.0"

    buses.place(devices.findall("video")[0], extra.screen)
    for slot, path in enumerate(_STANDARD_DEVICES, 1):
        buses.place(devices.findall(path)[0], on_extra_bridge(slot))
    interfaces = iter(devices.findall("interface"))  # the public NIC, if there is one, and then the private ones
    if plan.tap is not None and not plan.entry.single_nic:
        buses.place(_change_nic(next(interfaces), kept.nic), kept.nic.address)
    for private_nic, interface in zip(plan.entry.private_cards, interfaces, strict=True):
        if (nic := kept_devices.find_nic_for_network(kept, private_nic.name)) is not None:
            buses.place(_change_nic(interface, nic), nic.address)
        else:
            buses.place(interface, on_extra_bridge(_FIRST_PRIVATE_SLOT + private_nic.slot))
    other_disks = _place_kept_disks(devices, plan.entry, buses)
    for slot, disk in enumerate(other_disks, _FIRST_DISK_SLOT):
        buses.place(disk, on_extra_bridge(slot))
    # On q35, each GPU is in slot 0 of its own root port.
    gpu_slots = [f"{address}/00.0" for address in gpu_addresses] if kept.chipset == "q35" else gpu_addresses
    _place_gpus(devices, cards, gpu_slots, buses)


def plug_into_extra_bridge(device: Element, entry: messages.InstanceSpec, *, slot: int) -> None:
    """Plug a device that `apply_kept_device_layout` does not place into the bridge for further devices."""
    bridge = kept_devices.plan_added_device_addresses(entry.kept_devices).bridge
    kept_bridges = [kept_bridge.address for kept_bridge in entry.kept_devices.bridges]
    bus = kept_devices.bus_numbers([*kept_bridges, bridge])[bridge]
    add(device, "address", type="pci", domain=0, bus=bus, slot=slot, function=0)


class _Buses:
    """Adds bridges to a domain. libvirt names a bus by its bridge's index, which is made equal to its number."""

    def __init__(self, domain: Element, bridges: Sequence[messages.PciBridge]) -> None:
        self._numbers = kept_devices.bus_numbers([bridge.address for bridge in bridges])
        self._controllers: dict[str, Element] = {}
        [devices] = domain.findall("devices")
        for bridge in sorted(bridges, key=lambda bridge: bridge.address):
            index = self._numbers[bridge.address]
            controller = add(devices, "controller", type="pci", index=index, model=bridge.model)
            other_functions = (_with_function(bridge.address, function) for function in range(1, 8))
            is_multifunction = bridge.address.endswith(".0") and any(
                other in self._numbers for other in other_functions
            )
            self.place(controller, bridge.address, multifunction=is_multifunction)
            self._controllers[bridge.address] = controller

    def add_alias(self, address: str) -> str:
        return add(self._controllers[address], "alias", name=f"ua-port-{self._numbers[address]}").attrib["name"]

    def place(self, device: Element, address: str, *, multifunction: bool = False) -> None:
        for usual in device.findall("address"):
            device.remove(usual)
        parent, slot, function = kept_devices.split_pci_address(address)
        placed = add(device, "address", type="pci", domain=0, bus=self._numbers[parent], slot=slot, function=function)
        if multifunction:
            placed.set("multifunction", "on")


def _name_slots(domain: Element, kept: messages.KeptDevices, buses: _Buses) -> None:
    """Let Linux find the slot numbers from which udev makes names such as `ens18`."""
    # By bridge address: the name, type and value of a QEMU property to set on that bridge.
    properties = {
        bridge.address: ("slot", "unsigned", str(bridge.slot_number)) for bridge in kept.bridges if bridge.slot_number
    }
    if kept_devices.has_shpc_names(kept):
        # The guest's names come from the slot numbers of SHPC, the standard hotplug controller. Only the first bridge
        # with SHPC that Linux finds gets plain numbers. That would be our extra bridge, so turn its SHPC off.
        properties[kept_devices.plan_added_device_addresses(kept).bridge] = ("shpc", "bool", "false")
    if not properties:
        return
    # Turn ACPI hotplug off. With it, Linux takes a slot's number from ACPI, where it is always 0.
    # This is needed even for old machine types, which have no ACPI hotplug, because a QEMU that lacks the guest's
    # machine type uses its newest one.
    add_qemu_arguments(domain, "-global", "ICH9-LPC.acpi-pci-hotplug-with-bridge-support=off")
    override = add(domain, "qemu:override")
    for address, (name, kind, value) in sorted(properties.items()):
        frontend = add(add(override, "qemu:device", alias=buses.add_alias(address)), "qemu:frontend")
        add(frontend, "qemu:property", name=name, type=kind, value=value)


def _place_gpus(devices: Element, gpus: Sequence[Card], addresses: Sequence[str], buses: _Buses) -> None:
    """Put the functions of each GPU into the slot at its address. There is one `hostdev` element per function."""
    elements = iter(devices.findall("hostdev"))
    for gpu, address in zip(gpus, addresses, strict=True):
        for function in range(len(gpu.functions)):
            is_multifunction = function == 0 and len(gpu.functions) > 1
            buses.place(next(elements), _with_function(address, function), multifunction=is_multifunction)


def _with_function(address: str, function: int) -> str:
    """Return the address of a function in the same slot: `1e.0/03.0` and 2 give `1e.0/03.2`."""
    return f"{address[:-1]}{function}"


def _change_nic(interface: Element, nic: messages.KeptNic) -> Element:
    interface.findall("model")[0].set("type", nic.model)
    if nic.acpi_index:
        add(interface, "acpi", index=nic.acpi_index)
    return interface


def _place_kept_disks(devices: Element, spec: messages.InstanceSpec, buses: _Buses) -> list[Element]:
    """Attach the kept disks, and return the others: volumes that were added since, and cloud-init's disk."""
    kept = {disk.volume_id: disk for disk in spec.kept_devices.disks}
    elements = devices.findall("disk")
    # The ids are in the order of the disk elements, and "" is the root disk. Cloud-init's disk comes last, without one.
    volume_ids = ["", *(volume.volume_id for volume in spec.volumes if not volume.deleted)]
    kept_pairs = [(element, kept[key]) for element, key in zip(elements, volume_ids, strict=False) if key in kept]
    indexes = _add_controllers(devices, [disk for _, disk in kept_pairs], buses, chipset=spec.kept_devices.chipset)
    letters = iter(ascii_lowercase)
    for element, disk in kept_pairs:
        element.remove(element.findall("serial")[0])
        for tag, text in (("serial", disk.serial), ("wwn", disk.wwn)):
            if text:
                add(element, tag, text)
        if disk.boot_order:
            # SeaBIOS and OVMF may skip a disk that is not in the boot order, and then the boot loader cannot read it.
            add(element, "boot", order=disk.boot_order)
        if disk.bus == "virtio":
            buses.place(element, disk.address)
            continue
        # The name is only libvirt's own. The guest makes its names from the addresses.
        prefix = "hd" if disk.bus == "ide" else "sd"
        element.findall("target")[0].attrib.update(dev=prefix + next(letters), bus=disk.bus)
        del element.findall("driver")[0].attrib["iothread"]
        controller = indexes.get(disk.address, 0)  # a disk without an address is on the chipset's own controller
        bus, target, unit = _drive_address(disk)
        add(element, "address", type="drive", controller=controller, bus=bus, target=target, unit=unit)
    return [element for element in elements if all(element is not kept_element for kept_element, _ in kept_pairs)]


def _add_controllers(
    devices: Element, disks: Sequence[messages.KeptDisk], buses: _Buses, *, chipset: str
) -> dict[str, int]:
    """Add the disks' controllers, and return libvirt's index of each by its address. The chipset's own has index 0."""
    counters = {"scsi": count(), "sata": count(1 if chipset == "q35" else 0)}
    indexes: dict[str, int] = {}
    for disk in sorted(disks, key=lambda disk: disk.address):
        if disk.address and disk.bus in counters and disk.address not in indexes:
            indexes[disk.address] = next(counters[disk.bus])
            # With an I/O thread on virtio-scsi, Debian 12's QEMU aborts on the new host when a live migration ends.
            controller = add(devices, "controller", type=disk.bus, index=indexes[disk.address])
            if disk.controller:
                controller.set("model", disk.controller)
            buses.place(controller, disk.address)
    return indexes


def _drive_address(disk: messages.KeptDisk) -> tuple[int, int, int]:
    """Return the bus, the target and the unit, as libvirt uses these words for this kind of controller."""
    if disk.bus == "ide":
        return disk.target, 0, disk.unit
    if disk.bus == "sata" or disk.controller == "lsilogic":
        return 0, 0, disk.target
    return 0, disk.target, disk.unit
