"""Give an NVMe drive one namespace of its whole capacity, so that a wipe reaches all of it.

Root on a machine can split, shrink, detach and delete namespaces. The data stays on the drive, and Linux does not show
it. A command that fails or times out may have acted, so each step is judged by what the drive reports afterwards.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bettercompute.daemon.blocking import run_blocking
from bettercompute.daemon.handlers import HandlerContext, HandlerFailed
from bettercompute.daemon.inventory import disks as disk_inventory
from bettercompute.daemon.inventory.findings import Findings
from bettercompute.daemon.ramdisk.machine import FoundDisk, Machine
from bettercompute.daemon.ramdisk.tools import nvme_number, run_tool
from bettercompute.metal import disk_choice
from bettercompute.protocol import messages
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import printable

__all__: list[str] = []

_OACS_NAMESPACE_MANAGEMENT: Final = 0b1000
# Some drives refuse a namespace of their own total capacity, because they allocate in units of up to 1 GiB.
_ALLOCATION_UNITS: Final = (4_096, 1 << 20, 1 << 30)
_POLLS: Final = 60
_POLL_S: Final = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Drive:
    """An NVMe drive whose namespaces can be managed."""

    serial: str
    controller: Path
    controller_id: int
    pci_addresses: frozenset[str]
    """The PCI addresses of all its controllers. A drive with two ports has two."""
    capacity_bytes: int
    unallocated_bytes: int

    def __str__(self) -> str:
        return f"{printable(self.serial)} ({format_size(self.capacity_bytes)})"

    def has(self, disk: messages.Disk) -> bool:
        """Return whether a disk is part of this drive."""
        return (disk.transport, disk.serial) == ("nvme", self.serial) and disk.pci_address in self.pci_addresses


async def find_drives_to_reset(
    context: HandlerContext, machine: Machine, target: messages.DiskTarget, named: Sequence[messages.Disk]
) -> list[Drive]:
    """Return the target's drives that need `reset_namespaces` before they can be erased whole. Nothing is changed.

    `target` gives the serial of a drive to erase whole, and its capacity as recorded earlier. `named` are the disks
    that the wipe command lists; they must include all visible namespaces of that drive.
    """
    visible = disk_choice.namespaces(await _list_disks(machine), target.serial)
    if not visible or len(visible) != len(disk_choice.namespaces(named, target.serial)):
        raise HandlerFailed(
            "wrong-disk", f"the namespaces of {printable(target.serial)} are not the named ones: inspect it again"
        )
    # `namespaces` selects NVMe devices by their serial, so it works for controllers too.
    controllers = disk_choice.namespaces(disk_inventory.nvme_controllers(Findings(machine.root)), target.serial)
    try:
        drives = await _manageable_drives(context, machine, controllers)
        altered = [drive for drive in drives if not await _is_whole(context, drive, visible, target.size_bytes)]
    except HandlerFailed as failure:
        raise _not_supported(target, f"it does not answer ({failure.message}): check it, or take it out") from None
    # A simulated drive without a controller consists of its files.
    simulated_namespaces = visible if machine.pretend and not controllers else ()
    capacity_bytes = sum(drive.capacity_bytes for drive in drives)
    capacity_bytes += sum(disk.size_bytes for disk in simulated_namespaces)
    # Refuse if the drive has less capacity than was recorded: the missing part may still hold a customer's data.
    write_off = f"wipe with --write-off {printable(target.serial)}"
    if target.size_bytes and not capacity_bytes:
        raise _not_supported(
            target,
            "its WWN or size has changed, and it has no commands for namespaces, so it may be a RAID volume that was "
            f"rebuilt: erase it or its member disks with the vendor's tool, and {write_off}",
        )
    if capacity_bytes < target.size_bytes:
        raise _not_supported(
            target,
            f"it has {capacity_bytes:,} bytes, and had {target.size_bytes:,}: restore its capacity with the vendor's "
            f"tool, or, if a second drive with this serial was destroyed, {write_off}",
        )
    return altered


async def reset_namespaces(context: HandlerContext, machine: Machine, drive: Drive) -> FoundDisk:
    """Replace all namespaces of a drive by one, and return that. Raises `HandlerFailed`."""

    async def visible_namespaces() -> list[messages.Disk]:
        return [disk for disk in await _list_disks(machine) if drive.has(disk) and disk.size_bytes]

    async def is_empty() -> bool:
        return not await visible_namespaces()

    async def is_unallocated() -> bool:
        return nvme_number(r"^unvmcap\s*:", await _nvme(context, drive, "id-ctrl")) >= drive.capacity_bytes

    async def is_usable() -> bool:
        return any(machine.is_disk(machine.found(disk).path) for disk in await visible_namespaces())

    sector_bytes = next((disk.logical_block_bytes for disk in await visible_namespaces()), 0) or 512
    await _delete_all(context, drive)
    # Linux learns of a change by itself only if the drive announces it. Wait for the old device to go,
    # because the new namespace may get the same device name.
    await _nvme(context, drive, "ns-rescan")
    if not await _eventually(is_empty):
        raise _failed("Linux still shows a deleted namespace")
    await _eventually(is_unallocated)  # some drives free capacity slowly; `_create` fails if one has not
    number = await _create(context, drive, sector_bytes)
    error_text = await _attempt(context, drive, "attach-ns", *_attachment_options(drive, number))
    await _nvme(context, drive, "ns-rescan")
    if not await _eventually(is_usable):
        raise _failed("Linux does not show the new namespace", error_text)
    return machine.found((await visible_namespaces())[0])


async def _manageable_drives(
    context: HandlerContext, machine: Machine, controllers: Sequence[messages.Disk]
) -> list[Drive]:
    """Return the drives that support namespace management. Controllers with one subsystem name form one drive."""
    # Subsystem name -> (controller, output of `nvme id-ctrl`) for each of its controllers.
    subsystems: dict[str, list[tuple[messages.Disk, str]]] = {}
    for controller in controllers:
        identity = await run_tool(context, "nvme", "id-ctrl", machine.found(controller).path)
        name = "".join(re.findall(r"^subnqn *:(.*)", identity, re.MULTILINE)).strip()
        subsystems.setdefault(name or controller.name, []).append((controller, identity))
    drives = []
    for ports in subsystems.values():
        controller, identity = ports[0]
        oacs, cntlid, total, free = (
            nvme_number(rf"^{name}\s*:", identity) for name in ("oacs", "cntlid", "tnvmcap", "unvmcap")
        )
        # QEMU's controller claims to manage namespaces, but has no capacity.
        if oacs & _OACS_NAMESPACE_MANAGEMENT and total:
            drive = Drive(
                serial=controller.serial,
                controller=machine.found(controller).path,
                controller_id=cntlid,
                pci_addresses=frozenset(port.pci_address for port, _ in ports),
                capacity_bytes=total,
                unallocated_bytes=free,
            )
            drives.append(drive)
    return drives


async def _is_whole(context: HandlerContext, drive: Drive, visible: Sequence[messages.Disk], min_bytes: int) -> bool:
    """Return whether the drive has just one namespace, which Linux shows and which takes all its capacity."""
    sizes = [disk.size_bytes for disk in visible if drive.has(disk) and disk.size_bytes]
    is_full = len(sizes) == 1 and sizes[0] >= min_bytes and not drive.unallocated_bytes
    return is_full and len(await _namespace_numbers(context, drive)) == 1


async def _delete_all(context: HandlerContext, drive: Drive) -> None:
    error_text = ""
    # One by one, because some drives refuse the number that stands for all namespaces.
    for number in await _namespace_numbers(context, drive):
        await _attempt(context, drive, "detach-ns", *_attachment_options(drive, number))  # it fails for a detached one
        error_text = await _attempt(context, drive, "delete-ns", f"--namespace-id={number}") or error_text
    if remaining := await _namespace_numbers(context, drive):
        raise _failed(f"it keeps its namespace {remaining[0]}", error_text)


async def _create(context: HandlerContext, drive: Drive, sector_bytes: int) -> int:
    """Create the largest namespace that the drive accepts, preferably with this sector size. Return its number."""
    error_text = ""
    # The capacity, rounded down to each unit in turn. `dict.fromkeys` drops duplicates and keeps the order.
    sizes = dict.fromkeys(drive.capacity_bytes // unit * unit for unit in _ALLOCATION_UNITS)
    for block_bytes in dict.fromkeys((sector_bytes, 512, 4_096)):
        for blocks in (size // block_bytes for size in sizes if size):
            options = (f"--nsze={blocks}", f"--ncap={blocks}", f"--block-size={block_bytes}")
            error_text = await _attempt(context, drive, "create-ns", *options)
            if created := await _namespace_numbers(context, drive):
                return created[0]
    raise _failed("it takes no namespace of its whole capacity", error_text)


async def _namespace_numbers(context: HandlerContext, drive: Drive) -> list[int]:
    """Return the numbers of all namespaces, also of those that are attached to no controller."""
    listed = await _nvme(context, drive, "list-ns", "--all")
    return [int(number, 16) for number in re.findall(r"^\[ *\d+\]: *(0x[0-9a-f]+)", listed, re.MULTILINE)]


def _attachment_options(drive: Drive, number: int) -> tuple[str, str]:
    return f"--namespace-id={number}", f"--controllers={drive.controller_id}"


async def _nvme(context: HandlerContext, drive: Drive, command: str, *options: str) -> str:
    return await run_tool(context, "nvme", command, drive.controller, *options)


async def _attempt(context: HandlerContext, drive: Drive, command: str, *options: str) -> str:
    """Run a command whose effect the caller checks. Return its error, or an empty text."""
    try:
        await _nvme(context, drive, command, *options)
    except HandlerFailed as failure:
        return failure.message
    return ""


async def _eventually(is_done: Callable[[], Awaitable[bool]]) -> bool:
    for _ in range(_POLLS):
        with contextlib.suppress(HandlerFailed):
            if await is_done():
                return True
        await asyncio.sleep(_POLL_S)
    return False


async def _list_disks(machine: Machine) -> Sequence[messages.Disk]:
    return (await run_blocking(lambda: disk_inventory.collect(machine.root))).disks


def _failed(what: str, error_text: str = "") -> HandlerFailed:
    return HandlerFailed("erase-failed", f"{what} ({error_text})" if error_text else what)


def _not_supported(target: messages.DiskTarget, why: str) -> HandlerFailed:
    drive = f"the NVMe drive {printable(target.serial)}"
    return HandlerFailed("erase-not-supported", f"no disk was changed, because {drive} cannot be erased whole; {why}")
