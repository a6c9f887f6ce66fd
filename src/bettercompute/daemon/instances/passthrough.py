"""Find out from sysfs what a guest gets with each of its GPUs, and whether the host can give it. Nothing is written.

A *card* is a GPU or an NVSwitch with the other PCI functions that are passed through with it. `HostRoot` is the host's
file system, and `Findings` reads files in it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass

from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.inventory.findings import Findings
from bettercompute.daemon.inventory.gpu_holders import device_files, module_holding
from bettercompute.daemon.inventory.gpus import NVIDIA, has_virtual_functions, is_gpu
from bettercompute.daemon.inventory.host import HostRoot, Unreadable
from bettercompute.daemon.inventory.open_files import open_files
from bettercompute.daemon.inventory.places import PCI, pci_address
from bettercompute.text.quoting import printable

__all__ = ["Card", "cards_of", "isolation_of", "lacks_nvswitches", "nvswitches", "why_no_passthrough"]

# Audio, and the USB controller of a USB-C port with its UCSI. Any other function in a GPU's slot stays with the host.
_COMPANION_CLASSES = (0x0403, 0x0C03, 0x0C80)
# Host bridges and PCI bridges. An NVSwitch calls itself "other bridge", and is a device like any other to VFIO.
_BRIDGE_CLASSES = (0x0600, 0x0604)
_NVSWITCH_CLASS = 0x0680
# B200, GB200, B300 and GB300. They exist only on boards whose NVSwitches are not PCI devices.
_BEHIND_HIDDEN_SWITCHES = (0x2901, 0x2909, 0x2941, 0x3182, 0x31C2)
_MELLANOX = 0x15B3
# The flags of a line in the file `resource`: IORESOURCE_MEM_64.
_MEMORY_64 = 0x100000
_BARS = 6


@dataclass(frozen=True, slots=True, kw_only=True)
class Card:
    """A GPU or an NVSwitch as a guest gets it."""

    functions: tuple[str, ...]
    """PCI addresses, the GPU's first."""
    groups: frozenset[str]
    """The numbers of their IOMMU groups."""
    window_bytes: int
    """How much of the guest's 64-bit PCI window it takes, with its alignment."""


def cards_of(root: HostRoot, device_ids: Sequence[str]) -> tuple[Card, ...]:
    """Return the cards of these GPUs, plus the NVSwitches if the guest gets all of the host's NVIDIA GPUs.

    It blocks, and raises `InstanceFailed` if a card cannot be passed through now.
    """
    if not device_ids:
        return ()
    sysfs = Findings(root)
    for address in device_ids:
        if pci_address(address) != address or not _is_gpu(sysfs, address):
            raise InstanceFailed(
                "no-gpu", f"the host has no GPU at {address[:40]!r}: look for it with `lspci`, or migrate the instance"
            )
    switches_stay_with_host = lacks_nvswitches(root, device_ids)
    switches = () if switches_stay_with_host else nvswitches(root)
    cards = tuple(_card(sysfs, address) for address in (*dict.fromkeys(device_ids), *switches))
    passed = {function for card in cards for function in card.functions}
    for card in cards:
        _check_groups(sysfs, card, passed)
    for address in device_ids:
        _check_releasable(root, address)
    _check_unused(sysfs, device_ids, with_switches=bool(switches))
    return cards


def nvswitches(root: HostRoot) -> list[str]:
    """Return the addresses of the host's NVSwitches. It blocks."""
    return _nvidia_functions(Findings(root), lambda sysfs, address: _class(sysfs, address) == _NVSWITCH_CLASS)


def lacks_nvswitches(root: HostRoot, device_ids: Collection[str]) -> bool:
    """Return whether these GPUs have NVSwitches that stay with the host.

    NVSwitches stay with the host if they also serve GPUs outside `device_ids`, or if they are not PCI devices.
    """
    sysfs = Findings(root)
    if nvswitches(root):
        return not set(device_ids).issuperset(_nvidia_functions(sysfs, _is_gpu))
    nvidia_models = [
        sysfs.number(f"{PCI}/{device_id}/device", radix=16)
        for device_id in device_ids
        if _vendor(sysfs, device_id) == NVIDIA
    ]
    if any(model in _BEHIND_HIDDEN_SWITCHES for model in nvidia_models):
        return True
    if not nvidia_models:
        return False
    # An unlisted model may be behind hidden switches too. Then the host has the bridge that manages them.
    return any(_manages_switches(sysfs, function) for function in sysfs.entries(PCI, expected=False))


def _manages_switches(sysfs: Findings, function: str) -> bool:
    """Return whether a function is the ConnectX bridge to a board's NVSwitches. Its VPD contains `SW_MNG`."""
    with contextlib.suppress(Unreadable):
        return _vendor(sysfs, function) == _MELLANOX and b"SW_MNG" in sysfs.root.data(f"{PCI}/{function}/vpd")
    return False


def isolation_of(root: HostRoot, address: str) -> tuple[str, str]:
    """Return a GPU's shared IOMMU group, and the reason why the GPU cannot be passed through.

    The group is empty unless it contains other GPUs. The reason is empty if nothing about this GPU or its group
    prevents passthrough. It is also empty for a GPU without an IOMMU group: `why_no_passthrough` reports that for the
    whole host, which then gets no VMs with GPUs.
    """
    sysfs = Findings(root)
    members = sysfs.entries(f"{PCI}/{address}/iommu_group/devices", expected=False)
    gpus = [member for member in members if _is_gpu(sysfs, member)]
    try:
        cards = [_card(sysfs, member) for member in gpus]
        # Judge the best case, in which one guest gets all GPUs of the group.
        passed = {function for card in cards for function in card.functions}
        for card in cards:
            _check_groups(sysfs, card, passed)
        _check_releasable(root, address)
    except InstanceFailed as failure:
        return "", failure.message
    shared_group = _group(sysfs, address) if len(gpus) > 1 else ""
    return shared_group, ""


def _nvidia_functions(sysfs: Findings, is_wanted: Callable[[Findings, str], bool]) -> list[str]:
    addresses = sysfs.entries(PCI, expected=False)
    return [address for address in addresses if _vendor(sysfs, address) == NVIDIA and is_wanted(sysfs, address)]


def why_no_passthrough(root: HostRoot) -> str | None:
    """Return why a GPU of the host has no IOMMU. Empty: all have one. None: the host has no GPU. It blocks."""
    sysfs = Findings(root)
    gpus = [address for address in sysfs.entries(PCI, expected=False) if _is_gpu(sysfs, address)]
    try:
        for address in gpus:
            _group(sysfs, address)  # raises if the GPU has no IOMMU
    except InstanceFailed as failure:
        return failure.message
    return "" if gpus else None


def _is_gpu(sysfs: Findings, address: str) -> bool:
    device = sysfs.number(f"{PCI}/{address}/device", radix=16) or 0
    return is_gpu(address, vendor=_vendor(sysfs, address), class_code=_class(sysfs, address) << 8, device=device)


def _card(sysfs: Findings, address: str) -> Card:
    functions = (address, *_companions(sysfs, address))
    bar_bytes = sum(size for function in functions for size in _bar_sizes(sysfs, function))
    return Card(
        functions=functions,
        groups=frozenset(_group(sysfs, function) for function in functions),
        # Rounded up to a power of two.
        window_bytes=1 << (bar_bytes - 1).bit_length() if bar_bytes else 0,
    )


def _companions(sysfs: Findings, address: str) -> Iterator[str]:
    """Yield the card's other functions. They go with function 0, so two GPUs in one slot never both get them."""
    if address.endswith(".0"):
        for other in (f"{address[:-1]}{number}" for number in range(1, 8)):
            if _vendor(sysfs, other) == _vendor(sysfs, address) and _class(sysfs, other) in _COMPANION_CLASSES:
                yield other


def _group(sysfs: Findings, function: str) -> str:
    """Return the number of a function's IOMMU group. Raises `InstanceFailed` if no IOMMU isolates it."""
    group = sysfs.root.link_name(f"{PCI}/{function}/iommu_group")
    # VFIO's unsafe mode makes up groups, which would let the guest read all of the host's memory.
    if not group or sysfs.optional(f"{PCI}/{function}/iommu_group/name") == "vfio-noiommu":
        raise InstanceFailed(
            "no-iommu",
            f"no IOMMU isolates {function}: turn on VT-d or AMD-Vi in the host's firmware, "
            "on Intel also add `intel_iommu=on` to the kernel's command line, and reboot",
        )
    return group


def _check_groups(sysfs: Findings, card: Card, passed: set[str]) -> None:
    """Devices of one group reach each other's memory past the IOMMU, so a guest gets all of them or none."""
    for function in card.functions:
        for member in sysfs.entries(f"{PCI}/{function}/iommu_group/devices"):
            if member not in passed and _class(sysfs, member) not in _BRIDGE_CLASSES:
                driver = sysfs.root.link_name(f"{PCI}/{member}/driver") or "no driver"
                raise InstanceFailed(
                    "iommu-group",
                    f"{function} shares IOMMU group {_group(sysfs, function)} with {member} ({driver}): "
                    "turn on ACS in the host's firmware, or put the GPU into another slot",
                )


def _check_releasable(root: HostRoot, address: str) -> None:
    """Refuse a GPU that the kernel would not give to VFIO, even if no process uses it."""
    if cause_and_fix := module_holding(root, address):
        raise InstanceFailed("device-busy", f"the GPU {address} cannot leave its driver, because {cause_and_fix}")
    if has_virtual_functions(root, address):
        raise InstanceFailed("device-busy", f"the GPU {address} has virtual functions: set its `sriov_numvfs` to 0")


def _check_unused(sysfs: Findings, device_ids: Sequence[str], *, with_switches: bool) -> None:
    """Refuse a GPU that is open. NVIDIA's driver never releases one, and unbinding it would hang in the kernel."""
    device_by_file = {"/dev/nvidia-nvswitchctl": "the NVSwitches"} if with_switches else {}
    for address in device_ids:
        device_by_file |= {f"/{file}": f"the GPU {address}" for file in device_files(sysfs.root, address)}
    for pid, path in open_files(sysfs.root, device_by_file):
        device = device_by_file[path]
        name = printable(sysfs.optional(f"proc/{pid}/comm"))
        raise InstanceFailed(
            "device-busy",
            f"pid {pid} ({name}) has {device} open: stop it on the host, or bind the GPU to vfio-pci at boot",
        )


def _bar_sizes(sysfs: Findings, function: str) -> Iterator[int]:
    """Yield the sizes of the function's 64-bit memory regions (BARs), in bytes."""
    for line in sysfs.optional(f"{PCI}/{function}/resource").splitlines()[:_BARS]:
        first, last, flags = (int(number, 16) for number in line.split())
        if flags & _MEMORY_64:
            yield last - first + 1


def _vendor(sysfs: Findings, function: str) -> int:
    return sysfs.number(f"{PCI}/{function}/vendor", radix=16) or 0


def _class(sysfs: Findings, function: str) -> int:
    """Return class and subclass."""
    return (sysfs.number(f"{PCI}/{function}/class", radix=16) or 0) >> 8
