"""The CD drives and the USB tablet in libvirt's XML. docs/internals/vm-design.md has the reasons.

Each has a fixed address. If libvirt chose it, the NIC and the disks would move, and get other names in the guest.

A guest with kept devices is an imported VM that keeps the models and addresses of its original devices. Devices that we
add to it go on an extra PCI bridge. The seed is cloud-init's disk.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final
from xml.etree.ElementTree import Element

from bettercompute.daemon.instances.folders import iso_file
from bettercompute.daemon.instances.libvirt import kept_domain
from bettercompute.daemon.instances.libvirt.elements import add, add_disk_limits
from bettercompute.daemon.instances.runtime import Disk, Plan
from bettercompute.protocol import messages
from bettercompute.vms.guest import kept_devices
from bettercompute.vms.guest.guest_options import boots_windows

__all__: list[str] = []

TARGETS: Final = ("sdy", "sdz")
"""libvirt's names of the drives. No disk gets that far in the alphabet."""

_SEED_TARGET: Final = "sdx"
_USB_SLOT: Final = 15


def add_drives(devices: Element, plan: Plan) -> None:
    """Add the drives that the guest has, with their media, and put them into the boot order."""
    spec = plan.entry
    seed = find_cloud_init_cd(plan)
    controller = 0  # the index of the drives' SATA controller
    if kept_devices.are_in_use(spec) and (spec.cd_drives or seed):
        # Add a controller: the chipset pc has none, and kept disks may occupy all ports of q35's built-in one.
        controller = len(devices.findall("controller[@type='sata']"))
        if spec.kept_devices.chipset == "q35":
            controller += 1  # the built-in one has index 0, and is not in the XML
        sata = add(devices, "controller", type="sata", index=controller)
        kept_domain.plug_into_extra_bridge(sata, spec, slot=kept_domain.SATA_SLOT)

    def add_drive(target: str, unit: int) -> Element:
        element = add(devices, "disk", type="file", device="cdrom")
        # Never a format that QEMU would interpret. Guests share the file's pages in the host's cache.
        add(element, "driver", name="qemu", type="raw")
        add(element, "target", dev=target, bus="sata")
        add(element, "readonly")
        add(element, "address", type="drive", controller=controller, bus=0, target=0, unit=unit)
        add_disk_limits(element, spec.limits)
        return element

    boot_elements = sorted(devices.findall("disk/boot"), key=lambda boot: int(boot.attrib["order"]))
    for unit, (target, drive) in enumerate(zip(TARGETS, spec.cd_drives, strict=False)):
        element = add_drive(target, unit)
        set_medium(element, iso_file(plan.disks[0].path.parent, drive.iso) if drive.HasField("iso") else None)
        if spec.boots_iso and unit == 0:
            boot_elements.insert(0, add(element, "boot"))
        else:
            boot_elements.append(add(element, "boot"))
    for order, boot in enumerate(boot_elements, 1):
        boot.set("order", str(order))
    if seed is not None:
        element = add_drive(_SEED_TARGET, len(TARGETS))
        add(element, "source", file=seed.path)
        add(element, "backingStore")


def find_cloud_init_cd(plan: Plan) -> Disk | None:
    """Return cloud-init's disk if the guest gets it as a CD: Windows mounts ISO 9660 only from one."""
    # cloud-init's disk is recognized by being read-only.
    return next((disk for disk in plan.disks if disk.read_only and boots_windows(plan.entry)), None)


def set_medium(drive: Element, path: Path | None) -> None:
    """Replace the file of a drive. None leaves it empty."""
    for element in (*drive.findall("source"), *drive.findall("backingStore")):
        drive.remove(element)
    if path is not None:
        # Without `relabel="no"`, libvirt would chown the file, which other guests share, to QEMU's user.
        add(add(drive, "source", file=path), "seclabel", model="dac", relabel="no")
        add(drive, "backingStore")


def add_usb_tablet(devices: Element, spec: messages.InstanceSpec) -> None:
    """Add a pointer for systems that have no driver for virtio's."""
    [controller] = devices.findall("controller[@type='usb']")
    controller.set("model", "qemu-xhci")
    if kept_devices.are_in_use(spec):
        kept_domain.plug_into_extra_bridge(controller, spec, slot=kept_domain.USB_SLOT)
    else:
        add(controller, "address", type="pci", domain=0, bus=0, slot=_USB_SLOT, function=0)
    add(devices, "input", type="tablet", bus="usb")
