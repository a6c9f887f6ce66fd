"""Filter a host's files for a recording: keep data about the hardware, and drop data about the workloads.

A *recording* holds what bcd has read from a host's hardware, so that developers can replay it. The functions call
`identify` with each serial number that they find, so that the caller can anonymize it.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Callable, Iterator
from fnmatch import fnmatchcase
from typing import Any, Final

from bettercompute.daemon.inventory import pci, smbios
from bettercompute.daemon.inventory.findings import Findings
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.inventory.memory import DMI_TABLE
from bettercompute.daemon.inventory.packages import APK, DPKG, PACMAN
from bettercompute.daemon.inventory.places import PCI
from bettercompute.daemon.inventory.software import PROGRAMS

__all__: list[str] = []

# Files about processes (but not their names), mounts, the network, DNS, packages and device-mapper volumes.
_PRIVATE: Final = re.compile(
    rf"proc/[0-9]+/(?!comm$).*|proc/self/mount.*|proc/(self/)?net/.*|etc/resolv\.conf|{APK}|{PACMAN}|.*/dm/(name|uuid)"
)
# The kernel parameters that concern hardware. Only these are recorded.
_KERNEL_PARAMETER: Final = re.compile(rb"(?<!\S)(?:\w*iommu|vfio|nvidia|nouveau|pci|\w*hugepage|console=|nvme_core)\S*")
# The offsets, in an SMBIOS memory device, of the string numbers of its serial number and asset tag.
_MODULE_IDENTIFIERS: Final = (0x18, 0x19)
# As in `nvme-MODEL_SERIAL_1-part2`, `usb-MODEL_SERIAL-0:0` and `scsi-35000c500d9a10042`.
_SERIAL_IN_LINK: Final = re.compile(
    r"(?:_|^scsi-3|^virtio-)([0-9A-Za-z-]{6,}?)(?:_[0-9]+|-[0-9]:[0-9])?(?:-part[0-9]+)?$"
)
_HARDWARE_LOG_LINE: Final = re.compile(
    rb"Hardware Error|EDAC|\bmce:|\bAER:|PCIe Bus Error|error status/mask=|: SXid"
    rb"|NVRM: (Xid|.*(fallen off the bus|RmInit))"
)
_ATA_WORD: Final = re.compile(rb"(?<!\S)[0-9a-f]{4}(?!\S)")
_ATA_WORDS: Final = 256
# The words of IDENTIFY DEVICE with the serial number, the WWN, the vendor's own data, the medium's serial number, and
# the checksum.
_ATA_IDENTIFIERS: Final = frozenset({*range(10, 20), *range(108, 116), *range(129, 160), *range(176, 206), 255})
_OWNER_FIELDS: Final = frozenset({"Location", "PostalAddress", "Contacts", "EmailAddress", "PhoneNumber"})
# A field of PCI vital product data that may hold a serial number: SN, or a vendor- or system-specific one. The groups
# are its length byte and the bytes after it. The lookahead lets matches overlap.
_VPD_FIELD: Final = re.compile(rb"(?=(?:SN|[VY][0-9A-Z])(.)(.{0,255}))", re.DOTALL)


def is_private(root: HostRoot, path: str) -> bool:
    """Return whether a path reveals processes, mounts or routes.

    Process names that begin with `nv-` are kept, because a verdict depends on whether Fabric Manager runs.
    """
    if re.fullmatch("proc/[0-9]+/comm", path):
        return not Findings(root).optional(path).startswith("nv-")
    return _PRIVATE.fullmatch(path) is not None


def filter_folder_entries(root: HostRoot, path: str, names: list[str], identify: Callable[[str], None]) -> list[str]:
    """Return the names in a folder, without the NICs and volumes that were made for customers or named after them."""
    if path in {"sys/class/net", "sys/block"}:
        # Keep physical devices and md RAID arrays.
        return [name for name in names if any(root.exists(f"{path}/{name}/{marker}") for marker in ("device", "md"))]
    if path == "proc":
        return [name for name in names if name.isdecimal() and not is_private(root, f"proc/{name}/comm")]
    if path.startswith("dev/disk/"):
        for serial in filter(None, map(_SERIAL_IN_LINK.search, names)):
            identify(serial[1])
        if "label" in path:  # as in by-label and by-partlabel
            return []
        return [name for name in names if not name.startswith(("dm-", "lvm-", "md-name-"))]
    # A NIC's `upper_*` links name the bridges and VLANs on top of it.
    return [name for name in names if not name.startswith("upper_")]


def filter_file_data(root: HostRoot, path: str, data: bytes, identify: Callable[[str], None]) -> bytes:
    """Return the part of a file that is recorded. `identify` gets the serial numbers in binary data."""
    if path == DPKG:
        return b"\n".join(_known_packages(data))
    if path in pci.NAME_LISTS:
        return "".join(_names_on_bus(root)).encode()
    if path == DMI_TABLE:
        return b"".join(_memory_modules(data, identify))
    if path == "proc/cmdline":
        return b" ".join(_KERNEL_PARAMETER.findall(data))
    if path.endswith("/uevent"):
        return re.sub(rb"(?m)^PARTNAME=.*\n?", b"", data)
    if path.endswith("/vpd_pg80"):  # a SCSI disk's serial number, after a header of 4 bytes
        identify(data[4:].decode("latin-1").strip(" \0"))
    if path.endswith("/vpd"):  # a PCI device's vital product data, where any long word may be a serial number
        for length_byte, following in _VPD_FIELD.findall(data):
            field_value = following[: ord(length_byte)]
            for word in re.findall(rb"[0-9A-Za-z]{10,}", field_value):
                identify(word.decode())
    return data


def filter_program_output(program: str, printed: bytes) -> bytes:
    """Return the part of a program's standard output that is recorded."""
    if program == "dmesg":
        return b"".join(line for line in printed.splitlines(keepends=True) if _HARDWARE_LOG_LINE.search(line))
    if program == "smartctl":
        from bettercompute.metal import smart  # every bcd loads this module, and few check disks

        # `output` is the same report as plain text, with the identifiers spelled differently. Keep only its errors.
        with contextlib.suppress(ValueError, KeyError, TypeError, RecursionError):
            report = json.loads(printed)
            report["smartctl"]["output"] = smart.failed_commands(report["smartctl"]["output"])
            return json.dumps(report).encode()
    if program == "hdparm" and len(_ATA_WORD.findall(printed)) == _ATA_WORDS:
        # Zero the identifiers. In this hex dump a serial number spans several lines, so it cannot be anonymized later.
        positions = iter(range(_ATA_WORDS))
        return _ATA_WORD.sub(lambda word: b"0000" if next(positions) in _ATA_IDENTIFIERS else word[0], printed)
    return printed


def without_location(value: Any) -> Any:
    """Return a BMC's JSON without the street address, the rack and the people that its owner may have entered."""
    if isinstance(value, dict):
        return {key: without_location(item) for key, item in value.items() if key not in _OWNER_FIELDS}
    return list(map(without_location, value)) if isinstance(value, list) else value


def _known_packages(status: bytes) -> Iterator[bytes]:
    """Yield name, status and version from dpkg's status file, only for the packages that the inventory reports."""
    names = [f"Package: {package}".encode() for packages in PROGRAMS.values() for package in packages]
    for paragraph in status.split(b"\n\n"):
        if any(fnmatchcase(paragraph.partition(b"\n")[0], name) for name in names):
            yield b"".join(re.findall(rb"(?m)^(?:Package|Status|Version): .*\n", paragraph + b"\n"))


def _names_on_bus(root: HostRoot) -> Iterator[str]:
    """Yield the lines of a pci.ids file that names only the PCI devices of this host."""
    sysfs = Findings(root)

    def number(address: str, name: str) -> int:
        return sysfs.number(f"{PCI}/{address}/{name}", radix=16) or 0

    ids_on_bus = {(number(function, "vendor"), number(function, "device")) for function in sysfs.entries(PCI)}
    vendors, devices = pci.names(sysfs, ids_on_bus)
    for vendor, name in vendors.items():
        yield f"{vendor:04x}  {name}\n"
        yield from (
            f"\t{device:04x}  {text}\n" for (device_vendor, device), text in devices.items() if device_vendor == vendor
        )


def _memory_modules(table: bytes, identify: Callable[[str], None]) -> Iterator[bytes]:
    """Yield only the memory devices. Other structures have serial numbers, and OEM strings may have credentials."""
    try:
        for kind, formatted, strings in smbios.structures(table):
            if kind == smbios.MEMORY_DEVICE:
                for number in (formatted[offset] for offset in _MODULE_IDENTIFIERS if offset < len(formatted)):
                    identify(strings[number - 1] if 0 < number <= len(strings) else "")
                # Rebuild the structure. An empty string becomes a space, because two NULs would end the strings.
                yield formatted + "\0".join(text or " " for text in strings).encode("latin-1") + b"\0\0"
    except smbios.BrokenTable:
        yield bytes(4)  # an invalid structure, so that a replay also finds a broken table
