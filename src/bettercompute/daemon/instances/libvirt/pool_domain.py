"""The images and the spare ports of a pooled guest in libvirt's XML. See docs/internals/vm-hosts.md.

A pooled guest has its disks as RBD images in a Ceph pool. Its spare ports are PCIe root ports, one for each possible
volume and numbered from 1, so that volumes can be hot-plugged. The root disk is `vda`, the volume in port 1 is `vdb`,
and so on. `vdy` is the rescue disk, and `vdz` is cloud-init's disk (the seed).
"""

from __future__ import annotations

import uuid
from itertools import count
from string import ascii_lowercase
from typing import Final
from xml.etree.ElementTree import Element

from bettercompute.daemon.instances.libvirt.elements import add, add_disk_limits
from bettercompute.daemon.instances.runtime import Disk, PoolImage
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_VOLUMES

__all__: list[str] = []

ALIAS_PREFIX: Final = "ua-disk-"
THROTTLE_GROUP: Final = "pool"

# The first PCI slot of the spare ports, after those of private NICs. Each of a slot's eight functions is one port.
_SPARE_SLOT: Final = 24
_SEED_SLOT: Final = _SPARE_SLOT + MAX_VOLUMES // 8
_SECRET_UUID_NAMESPACE: Final = uuid.UUID("0b0ec2a6-7d0f-4c59-9a43-52c1a8f0d6e1")


def secret_uuid(allocation_id: str, image: PoolImage) -> str:
    """Return the UUID of the libvirt secret that holds the image's Ceph key."""
    return str(uuid.uuid5(_SECRET_UUID_NAMESPACE, f"{allocation_id} {image.disk_id}"))


def target_of(disk: Disk) -> str:
    """Return libvirt's name of a disk, which stays the same while others come and go."""
    if disk.image is None:
        return "vdz" if disk.read_only else "vdy"  # cloud-init's disk, or the rescue disk
    port = disk.image.port if disk.image.volume_id else 0  # the root disk has no volume id
    return f"vd{ascii_lowercase[port]}"


def add_image(devices: Element, spec: messages.InstanceSpec, disk: Disk, *, is_hotplug: bool = False) -> Element:
    """Add a disk that is an RBD image, without a PCI address."""
    assert disk.image is not None
    element = add(devices, "disk", type="network", device="disk")
    # In both modes the guest sees a volatile cache, and a flush returns only when Ceph has the data.
    cache = "writeback" if disk.image.writeback else "none"
    add(element, "driver", name="qemu", type="raw", cache=cache, iothread=1, discard="unmap")
    source = add(element, "source", protocol="rbd", name=f"{disk.image.ceph_pool}/{disk.image.name}")
    for monitor in disk.image.monitors:
        host, _, port = monitor.rpartition(":")
        add(source, "host", name=host.strip("[]"), port=port)
    auth = add(source, "auth", username=disk.image.user)
    add(auth, "secret", type="ceph", uuid=secret_uuid(spec.allocation_id, disk.image))
    add(element, "backingStore")
    add(element, "target", dev=target_of(disk), bus="virtio")
    add(element, "serial", disk.serial)
    add(element, "alias", name=ALIAS_PREFIX + disk.image.disk_id)
    if disk.read_only:
        add(element, "readonly")
    # With `shared_limits`, the guest's disks share one set of I/O limits, through a throttle group.
    # libvirt refuses a disk whose limits differ from its throttle group's. So a hot-plugged disk joins the group only
    # when the guest's limits are next set.
    add_disk_limits(element, spec.limits, group=THROTTLE_GROUP if disk.image.shared_limits and not is_hotplug else "")
    return element


def add_ports(devices: Element) -> None:
    """Add the spare ports, and give every device an address. libvirt would put one without it into a spare port.

    The NIC and the root disk get the addresses that libvirt gives to those of a local guest, and so the same names.
    """
    indexes = count(len(devices.findall("controller[@type='pci']")) + 1)

    def add_port(slot: int = 0, function: int = 0) -> Element:
        """Add a root port. With slot 0, libvirt chooses its address."""
        port = add(devices, "controller", type="pci", index=next(indexes), model="pcie-root-port")
        if slot:
            address = add(port, "address", type="pci", domain=0, bus=0, slot=slot, function=function)
            address.set("multifunction", "off" if function else "on")
        return port

    disks = {target.attrib["dev"]: disk for disk in devices.findall("disk") for target in disk.findall("target")}
    first_disks = [disks[name] for name in ("vdy", "vda") if name in disks]  # the rescue disk and the root disk
    for device in (*devices.findall("interface"), *first_disks, *devices.findall("rng"), *devices.findall("input")):
        if device.find("address") is None:
            plug_into(device, add_port())
    for number in range(1, MAX_VOLUMES + 1):
        port = add_port(*_slot_and_function_of(number))
        if (volume := disks.get(f"vd{ascii_lowercase[number]}")) is not None:
            plug_into(volume, port)
    if "vdz" in disks:
        plug_into(disks["vdz"], add_port(_SEED_SLOT))


def spare_port(domain: Element, number: int) -> Element | None:
    """Return a spare port in the XML that libvirt has written of a guest."""
    slot, function = _slot_and_function_of(number)
    path = f"devices/controller/address[@bus='0x00'][@slot='{slot:#04x}'][@function='{function:#x}']/.."
    return domain.find(path)


def plug_into(device: Element, port: Element) -> None:
    """Give a device the address behind a root port."""
    add(device, "address", type="pci", domain=0, bus=port.attrib["index"], slot=0, function=0)


def _slot_and_function_of(number: int) -> tuple[int, int]:
    slot, function = divmod(number - 1, 8)
    return _SPARE_SLOT + slot, function
