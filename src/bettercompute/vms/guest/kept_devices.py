"""Keep the device layout of a guest from other hardware, because it finds its NIC and disks by PCI address.

An address is a path from the root bus, with slot and function in hexadecimal: `1e.0/01.0/12.0` is slot 18 behind two
bridges. It has no bus numbers, because the firmware assigns those. See docs/internals/vm-design.md.

Kept devices are that layout: the chipset, PCI bridges, NICs and disks that the guest was installed with. A seed is a
cloud-init drive; a guest with kept devices has its former one (`KEPT_SEED`), none (`NO_SEED`) or the usual one.
`nic` is the public NIC, and `further_nics` are those of private networks.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from google.protobuf.json_format import MessageToDict, ParseDict

from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_PRIVATE_CARDS, MAX_VOLUMES
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quoting import shown
from bettercompute.vms.defaults import LIBVIRT_KVM
from bettercompute.vms.network import private_cards

__all__: list[str] = []

KEPT_SEED: Final = "kept"
NO_SEED: Final = "none"
ROOT_PORT: Final = "pcie-root-port"
NIC_MODELS: Final = ("virtio", "e1000", "e1000e", "rtl8139", "vmxnet3")
SCSI_CONTROLLERS: Final = ("virtio-scsi", "lsilogic", "lsisas1068", "lsisas1078", "vmpvscsi")
BRIDGES_MAX: Final = 32

_ROOT_SLOTS: Final = {"pc": range(2, 32), "q35": range(1, 31)}
_ADDRESS: Final = re.compile(r"[01][0-9a-f]\.[0-7](?:/[01][0-9a-f]\.0){0,3}")
# libvirt accepts no other characters, and QEMU accepts no serial number of more than 36.
_SERIAL: Final = re.compile(r"[A-Za-z0-9_.+ -]{0,36}")
_WWN: Final = re.compile(r"(?:[0-9a-f]{16})?")
_VOLUME_ID: Final = re.compile(r"[a-z0-9-]{0,64}")
_VERSION: Final = re.compile(r"([0-9]{1,2})\.([0-9]{1,2})")
_SLOT_NUMBERS: Final = range(8_192)
_ACPI_INDEXES: Final = range(16_384)


class _Bridge(NamedTuple):
    slots: range
    parents: tuple[str, ...]
    """The chipsets and bridges that it can be plugged into."""


_BRIDGES: Final = {
    ROOT_PORT: _Bridge(range(1), ("q35",)),
    "dmi-to-pci-bridge": _Bridge(range(32), ("q35",)),
    "pcie-to-pci-bridge": _Bridge(range(1, 32), ("q35", ROOT_PORT)),
    "pci-bridge": _Bridge(range(1, 32), ("pc", "q35", "dmi-to-pci-bridge", "pcie-to-pci-bridge", "pci-bridge")),
}
# By bus and SCSI controller: how many targets there are, and how many units each target has.
_TARGETS_AND_UNITS: Final = {
    ("virtio", ""): (1, 1),
    ("ide", ""): (2, 2),
    ("sata", ""): (6, 1),
    ("scsi", "virtio-scsi"): (256, 16_384),
    ("scsi", "lsilogic"): (7, 1),
    ("scsi", "lsisas1068"): (8, 1),
    ("scsi", "lsisas1078"): (128, 256),
    ("scsi", "vmpvscsi"): (64, 1),
}


def from_request(values: Mapping[str, Any]) -> messages.KeptDevices:
    """Return the devices of `DevicesRequest.model_dump()`, or refuse them."""
    devices = ParseDict(dict(values), messages.KeptDevices())
    check(devices)
    return devices


def as_request(devices: messages.KeptDevices) -> dict[str, Any]:
    """Return the values of a `DevicesRequest`, for devices that are in no spec yet."""
    return MessageToDict(devices, preserving_proto_field_name=True)


def set_devices(spec: messages.InstanceSpec, devices: messages.KeptDevices, *, has_seed: bool) -> None:
    """Give these devices to a new spec that has its volumes. The first disk is the root disk, and boots."""
    if len(devices.disks) > 1 + len(spec.volumes):
        raise _refuse(f"{len(devices.disks)} disks have addresses, and the instance has {1 + len(spec.volumes)}")
    spec.kept_devices.CopyFrom(devices)
    spec.kept_devices.seed = KEPT_SEED if has_seed else NO_SEED
    spec.machine_type = machine_type(devices)
    for disk, volume in zip(spec.kept_devices.disks[1:], spec.volumes, strict=False):
        disk.volume_id = volume.volume_id


def are_in_use(spec: messages.InstanceSpec) -> bool:
    """Return whether the guest boots with kept devices. A rescue system expects the usual ones."""
    return spec.HasField("kept_devices") and not spec.HasField("rescue_image")


def chipset_in_use(spec: messages.InstanceSpec) -> str:
    """Return the chipset with which the guest boots."""
    return spec.kept_devices.chipset if are_in_use(spec) else "q35"


def machine_type(devices: messages.KeptDevices) -> str:
    """Return QEMU's name of the kept machine, such as `pc-q35-6.0`. Empty: no version is kept."""
    family = "i440fx" if devices.chipset == "pc" else "q35"
    return f"pc-{family}-{devices.machine_version}" if devices.machine_version else ""


def has_shpc_names(devices: messages.KeptDevices) -> bool:
    """Return whether Linux names a NIC after its slot in a PCI bridge's own hotplug controller (SHPC): `ens18`.

    From 6.1 on, q35 has hotplug by ACPI instead, and the same NIC is `enp6s18`.
    """
    version = _VERSION.fullmatch(devices.machine_version)
    if devices.chipset != "q35" or version is None or (int(version[1]), int(version[2])) >= (6, 1):
        return False
    parents = {nic.address.rpartition("/")[0] for nic in nics_of(devices)}
    return any(bridge.address in parents and bridge.model != ROOT_PORT for bridge in devices.bridges)


def need_kept_machines_capability(devices: messages.KeptDevices) -> bool:
    """Return whether a host without `instance.kept-machines` would refuse these devices, or build others."""
    has_luns = any(disk.controller == "lsisas1078" and disk.unit for disk in devices.disks)
    return bool(devices.further_nics) or has_luns or has_shpc_names(devices)


def has_boot_volumes(devices: messages.KeptDevices) -> bool:
    """Return whether the boot order has other disks than the root disk."""
    return any(disk.boot_order for disk in devices.disks)


def nics_of(devices: messages.KeptDevices) -> list[messages.KeptNic]:
    """Return the public NIC, and then the further ones."""
    return [devices.nic, *devices.further_nics]


def find_nic_for_network(devices: messages.KeptDevices, network: str) -> messages.KeptNic | None:
    """Return the NIC that is kept for a private network."""
    return next((nic for nic in devices.further_nics if nic.network == network), None)


def seed_in_use(spec: messages.InstanceSpec) -> str:
    """Return which cloud-init drive the guest boots with: `KEPT_SEED`, `NO_SEED`, or "" for our usual one."""
    if spec.from_iso and not spec.HasField("rescue_image"):
        return NO_SEED
    return spec.kept_devices.seed if are_in_use(spec) else ""


def has_virtio_nic(spec: messages.InstanceSpec) -> bool:
    """Return whether the first NIC can have several queues."""
    return not are_in_use(spec) or spec.kept_devices.nic.model == "virtio"


def check_entry(spec: messages.InstanceSpec) -> None:
    """Refuse a spec whose kept devices are invalid, so that no API request could have written them."""
    if not spec.HasField("kept_devices"):
        return
    devices = spec.kept_devices
    check(devices)
    volume_ids = [disk.volume_id for disk in devices.disks]
    begins_with_root_disk = volume_ids[0] == ""
    are_distinct = len(set(volume_ids)) == len(volume_ids)
    if not (begins_with_root_disk and are_distinct and all(map(_VOLUME_ID.fullmatch, volume_ids))):
        raise _refuse("the disks are not the root disk and different volumes")
    if devices.seed not in ("", KEPT_SEED, NO_SEED):
        raise _refuse(f"{shown(devices.seed)} is no kind of cloud-init drive")
    # A booking's instance gets its GPUs only when the booking begins, so count at least one.
    check_runtime_and_gpus(spec, runtime=spec.runtime, gpus=len(spec.device_ids) or bool(spec.booking_id))


def check_runtime_and_gpus(spec: messages.InstanceSpec, *, runtime: str, gpus: int) -> None:
    """Refuse a runtime or GPUs with which a spec's kept devices do not work. An empty runtime is not chosen yet."""
    if runtime not in ("", LIBVIRT_KVM):
        raise _refuse(f"the runtime {shown(runtime)} cannot build them: use {LIBVIRT_KVM}")
    if gpus and spec.image.firmware != "uefi":
        raise _refuse("GPUs need UEFI, and this guest boots by BIOS: give it no GPU")
    if gpus > (gpus_max := len(plan_added_device_addresses(spec.kept_devices).gpus)):
        raise _refuse(f"they leave PCI slots for {gpus_max} GPUs: give it no more")


def are_valid(spec: messages.InstanceSpec) -> bool:
    """Return whether `check_entry` takes a spec."""
    try:
        check_entry(spec)
    except Refused:
        return False
    return True


def check(devices: messages.KeptDevices) -> None:
    """Refuse devices that QEMU could not build, or that leave no PCI slots for those that every guest has."""
    _check_choice("chipset", devices.chipset, tuple(_ROOT_SLOTS))
    if devices.machine_version and not _VERSION.fullmatch(devices.machine_version):
        raise _refuse(f"{shown(devices.machine_version)} is no version of a machine, such as 6.0")
    _check_nics(devices)
    if len(devices.bridges) > BRIDGES_MAX:
        raise _refuse(f"there are {len(devices.bridges)} PCI bridges, and the limit is {BRIDGES_MAX}")
    if not 1 <= len(devices.disks) <= 1 + MAX_VOLUMES:
        raise _refuse(f"there are {len(devices.disks)} disks, and an instance has 1 to {1 + MAX_VOLUMES}")
    for bridge in devices.bridges:
        _check_choice("PCI bridge", bridge.model, tuple(_BRIDGES))
        allowed_slot_numbers = _SLOT_NUMBERS if bridge.model == ROOT_PORT else range(1)  # only root ports have one
        if bridge.slot_number not in allowed_slot_numbers:
            raise _refuse(f"a {bridge.model} cannot have the slot number {bridge.slot_number}")
    for disk in devices.disks:
        _check_disk(disk, devices.chipset)
    drives = {(disk.bus, disk.address, disk.target, disk.unit) for disk in devices.disks}
    if len(drives) < len(devices.disks):
        raise _refuse("two disks have the same address")
    _check_boot_order(devices)
    _check_addresses(devices)
    plan_added_device_addresses(devices)  # only for its refusal


def _check_choice(noun: str, value: str, choices: tuple[str, ...]) -> None:
    if value not in choices:
        raise _refuse(f"the {noun} {shown(value)} is not one of {', '.join(choices)}")


def _check_nics(devices: messages.KeptDevices) -> None:
    if len(devices.further_nics) > MAX_PRIVATE_CARDS:
        raise _refuse(f"there are {len(devices.further_nics)} further NICs, and the limit is {MAX_PRIVATE_CARDS}")
    for nic in nics_of(devices):
        _check_choice("NIC model", nic.model, NIC_MODELS)
        if nic.acpi_index not in _ACPI_INDEXES:
            raise _refuse(f"the NIC's ACPI index is {nic.acpi_index}, and the limit is {_ACPI_INDEXES[-1]}")
    for nic in devices.further_nics:
        if not private_cards.is_network_name(nic.network):
            raise _refuse(f"{shown(nic.network)} is no name of a private network")
        if nic.mac_address and not private_cards.can_keep_mac_address(nic.mac_address):
            fix = "give it a unicast one that does not begin with 52:55"
            raise _refuse(f"a private NIC cannot have the MAC address {shown(nic.mac_address)}: {fix}")
    for name, noun in (("network", "private network"), ("mac_address", "MAC address"), ("acpi_index", "ACPI index")):
        values = [value for nic in nics_of(devices) if (value := getattr(nic, name))]
        if len(set(values)) < len(values):
            raise _refuse(f"two NICs have the same {noun}: give each its own")


def _check_disk(disk: messages.KeptDisk, chipset: str) -> None:
    _check_choice("disk bus", disk.bus, ("virtio", "scsi", "sata", "ide"))
    if disk.bus == "scsi":
        _check_choice("SCSI controller", disk.controller, SCSI_CONTROLLERS)
    elif disk.controller:
        raise _refuse("only SCSI disks name the model of their controller")
    targets, units = _TARGETS_AND_UNITS[disk.bus, disk.controller]
    if disk.target >= targets or disk.unit >= units:
        raise _refuse(f"{disk.controller or disk.bus} has no target {disk.target} with a unit {disk.unit}")
    if disk.bus == "ide" and (disk.address or chipset != "pc"):
        raise _refuse("IDE disks are on the chipset pc's own controller, which has no address")
    if not disk.address and (disk.bus, chipset) not in {("ide", "pc"), ("sata", "q35")}:
        raise _refuse(f"a {disk.bus} disk of the chipset {chipset} needs a PCI address")
    if not _SERIAL.fullmatch(disk.serial):
        raise _refuse(f"the serial {shown(disk.serial)} is not up to 36 letters, digits, spaces and any of _ . + -")
    if not _WWN.fullmatch(disk.wwn) or (disk.wwn and disk.bus == "virtio"):
        raise _refuse(f"the WWN {shown(disk.wwn)} is not 16 lower-case hexadecimal digits, or its disk is virtio")


def _check_boot_order(devices: messages.KeptDevices) -> None:
    places = sorted(disk.boot_order for disk in devices.disks if disk.boot_order)
    if devices.disks[0].boot_order or places != list(range(2, 2 + len(places))):
        raise _refuse("the first disk boots first: give it no boot_order, and number the others 2, 3 and so on")


def _check_addresses(devices: messages.KeptDevices) -> None:
    bridges = {bridge.address: bridge.model for bridge in devices.bridges}
    controllers = {(disk.address, disk.bus, disk.controller) for disk in devices.disks if disk.address}
    nics = [nic.address for nic in nics_of(devices)]
    taken = [*(bridge.address for bridge in devices.bridges), *nics, *(address for address, _, _ in controllers)]
    for address in sorted(taken):
        if not _ADDRESS.fullmatch(address):
            raise _refuse(f"{shown(address)} is no PCI address such as 12.0 or 1e.0/01.0/12.0")
        if taken.count(address) > 1:
            raise _refuse(f"two devices have the PCI address {address}")
        parent, slot, function = split_pci_address(address)
        if parent and parent not in bridges:
            raise _refuse(f"no bridge leads to the PCI address {address}")
        parent_model = bridges[parent] if parent else devices.chipset
        if slot not in (_BRIDGES[parent_model].slots if parent else _ROOT_SLOTS[parent_model]):
            raise _refuse(f"{parent_model} has no free slot {slot} for the PCI address {address}")
        # A guest finds a slot's other functions only if function 0 exists. A disk may be removed,
        # so only bridges may share a slot.
        if function and not (address in bridges and f"{slot:02x}.0" in bridges):
            raise _refuse(f"the PCI address {address} must end in .0, because only bridges can share a slot")
        if address in bridges and parent_model not in _BRIDGES[bridges[address]].parents:
            raise _refuse(f"the {bridges[address]} at {address} cannot be plugged into {parent_model}")


def split_pci_address(address: str) -> tuple[str, int, int]:
    """Return the address of a device's bridge, its slot and its function. The root bus has an empty address."""
    parent, _, own = address.rpartition("/")
    return parent, int(own[:2], 16), int(own[3:])


def bus_numbers(addresses: list[str]) -> dict[str, int]:
    """Return the number that the firmware gives to the bus behind each of these bridges. It counts depth first."""
    return {address: number for number, address in enumerate(["", *sorted(addresses)])}


class AddedDeviceAddresses(NamedTuple):
    """The addresses of the devices that a guest did not have before."""

    screen: str
    bridge: str
    """The bridge for all other devices. The guest finds it last, so bus numbers, eth0 and vda do not change."""
    gpus: list[str]
    """On q35, the addresses of the GPUs' root ports. On pc, which has no root ports, those of the GPUs."""


def plan_added_device_addresses(devices: messages.KeptDevices) -> AddedDeviceAddresses:
    """Return addresses at which new devices rename no kept device. Refuse devices that leave no such address."""
    # The screen gets the first free slot, and the new bridge the first other free address after the kept bridges.
    free = _free_slots(devices)
    after_bridges = [address for address in free_addresses_after_bridges(devices) if address not in free[:1]]
    if not (free and after_bridges):
        raise _refuse("they leave no PCI slot free behind their last bridge")
    screen, bridge = free[0], after_bridges[0]
    gpus = after_bridges[1:] if devices.chipset == "q35" else [address for address in free[1:] if address != bridge]
    return AddedDeviceAddresses(screen=screen, bridge=bridge, gpus=gpus)


def free_addresses_after_bridges(devices: messages.KeptDevices) -> Iterator[str]:
    """Yield the free addresses on the root bus that follow its last bridge, in their order."""
    # `address[:4]` is the part on the root bus, such as `1e.0`.
    last_bridge = max((bridge.address[:4] for bridge in devices.bridges), default="")
    if last_bridge:  # the remaining functions of its slot come first: `1e.1` to `1e.7`
        slot_and_dot, last_function = last_bridge[:3], int(last_bridge[3])
        yield from (f"{slot_and_dot}{function}" for function in range(last_function + 1, 8))
    yield from (address for address in _free_slots(devices) if address > last_bridge)


def _free_slots(devices: messages.KeptDevices) -> list[str]:
    taken = {*(bridge.address for bridge in devices.bridges), *(disk.address for disk in devices.disks)}
    taken |= {nic.address for nic in nics_of(devices)}
    return [address for slot in _ROOT_SLOTS[devices.chipset] if (address := f"{slot:02x}.0") not in taken]


def summary(spec: messages.InstanceSpec) -> str:
    """Return the kept devices as one line for people. Empty: it has the usual ones."""
    if not spec.HasField("kept_devices"):
        return ""
    devices = spec.kept_devices
    # The empty volume id is the root disk's, and the empty network name is the public NIC's.
    present_volume_ids = {"", *(volume.volume_id for volume in spec.volumes if not volume.deleted)}
    kinds = [disk.controller or disk.bus for disk in devices.disks if disk.volume_id in present_volume_ids]
    disks = [f"{kinds.count(kind)} {kind} disk{'s' * (kinds.count(kind) > 1)}" for kind in dict.fromkeys(kinds)]
    joined_networks = {"", *(private_nic.name for private_nic in spec.private_cards)}
    nics = [_describe_nic(nic, devices) for nic in nics_of(devices) if nic.network in joined_networks]
    machine = f"{devices.chipset} {devices.machine_version}".strip()
    if devices.machine_version and spec.machine_type not in ("", machine_type(devices)):
        machine += f" (runs as {spec.machine_type})"
    seed = {KEPT_SEED: ["its own cloud-init drive"], NO_SEED: ["no cloud-init drive"]}.get(devices.seed, [])
    return ", ".join([machine, (spec.image.firmware or "bios").upper(), *nics, *disks, *seed])


def _describe_nic(nic: messages.KeptNic, devices: messages.KeptDevices) -> str:
    parent, slot, _ = split_pci_address(nic.address)
    bus = bus_numbers([bridge.address for bridge in devices.bridges])[parent]
    return f"{nic.model} NIC at {bus:02x}:{slot:02x}.0" + (f" in {nic.network}" if nic.network else "")


def _refuse(problem: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, f"the guest's devices cannot be kept: {problem}")
