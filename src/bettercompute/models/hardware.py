"""The virtual hardware that a guest keeps when it is imported.

A guest names its NICs and disks after their PCI addresses and controllers. An imported VM gets the same devices at the
same addresses as on its old platform, so that its network configuration and its mounts still work.
"""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from bettercompute.models.fields import Body, LowerText, Text
from bettercompute.models.instances import Base64
from bettercompute.protocol.limits import MAX_PRIVATE_CARDS

__all__ = ["BridgeRequest", "DevicesRequest", "DriveRequest", "FurtherNicRequest", "NicRequest", "SeedFiles"]

SeedFiles = dict[Text, Base64]
"""The files of a cloud-init drive by their paths, such as `meta-data`. Mark a field of this type as `Secret`."""

_Number = Annotated[int, Field(ge=0, le=65_535, strict=True)]


class BridgeRequest(Body):
    """A PCI bridge or a PCIe root port."""

    address: Text
    """Its PCI address, as the slots and functions from the root bus on, in hexadecimal: `1c.2` or `1e.0/01.0`."""
    model: Literal["pcie-root-port", "pci-bridge", "dmi-to-pci-bridge", "pcie-to-pci-bridge"]
    """libvirt's name of it."""
    slot_number: _Number = 0
    """The slot number of a root port. For example, 192 makes udev name a NIC in that port `ens192`. 0: none."""


class NicRequest(Body):
    """The NIC that has the instance's IP addresses."""

    model: Literal["virtio", "e1000", "e1000e", "rtl8139", "vmxnet3"] = "virtio"
    """libvirt's name of it."""
    address: Text
    """Its PCI address: the slots and functions from the root bus on, in hexadecimal, such as `1e.0/01.0`."""
    acpi_index: _Number = 0
    """Its ACPI index. For example, 1 makes udev name the NIC `eno1`. 0: none."""


class FurtherNicRequest(NicRequest):
    """A NIC in a private network. The guest has it while the instance is a member: see `join`."""

    network: LowerText
    """The name of that network."""
    mac_address: LowerText = ""
    """Such as `bc:24:11:2a:3b:4d`. Empty: it gets a new one."""


class DriveRequest(Body):
    """Where the guest finds one disk."""

    bus: Literal["virtio", "scsi", "sata", "ide"]
    """The kind of its controller."""
    controller: Literal["", "virtio-scsi", "lsilogic", "lsisas1068", "lsisas1078", "vmpvscsi"] = ""
    """Of a SCSI disk: libvirt's name of its controller's model."""
    address: Text = ""
    """The PCI address of its controller, or of a virtio disk itself. Empty: the chipset's IDE or SATA controller."""
    target: _Number = 0
    """Its SCSI id, SATA port or IDE channel."""
    unit: _Number = 0
    """Its LUN, or 1 for the second disk of an IDE channel."""
    serial: Text = ""
    """Its name below /dev/disk/by-id. Empty: QEMU's default."""
    wwn: Text = ""
    """Its World Wide Name, as 16 lower-case hexadecimal digits. Empty: none."""
    boot_order: _Number = 0
    """Of a further disk that the boot loader reads: its place in the boot order, from 2. 0: none."""


class DevicesRequest(Body):
    """The devices whose addresses give a guest's NIC and disks their names."""

    chipset: Literal["pc", "q35"]
    """QEMU's machine. `pc` is i440FX."""
    bridges: list[BridgeRequest] = Field(default_factory=list, max_length=32)
    """All its PCI bridges and root ports. Include the empty ones, because each takes a bus number."""
    nic: NicRequest
    """Its public NIC."""
    disks: list[DriveRequest] = Field(min_length=1, max_length=17)
    """The disk that boots, which becomes the root disk, and then those that become volumes."""
    machine_version: Text = ""
    """The version of QEMU's machine type, such as `6.0`. The newest is used if this is empty or the host lacks it."""
    further_nics: list[FurtherNicRequest] = Field(default_factory=list, max_length=MAX_PRIVATE_CARDS)
    """Its other NICs."""
