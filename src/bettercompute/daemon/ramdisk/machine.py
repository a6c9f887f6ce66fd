"""The machine that a ramdisk runs on: the guard that a payload must pass, and the only way to its disks.

A *guard* names the workflow and the hardware that a command is meant for.

A disk may be reachable by several *paths* (multipath), each with a device of its own. A *passive* path takes no I/O.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bettercompute.daemon.handlers import HandlerContext, HandlerFailed
from bettercompute.daemon.identity.machine import hardware_claims
from bettercompute.daemon.inventory import disks as disk_inventory
from bettercompute.daemon.inventory.host import HostRoot, Unreadable
from bettercompute.daemon.ramdisk.tools import run_tool
from bettercompute.metal import claims, disk_choice
from bettercompute.metal.boot_file import BootFile
from bettercompute.metal.boot_options import VLAN_ARGUMENT
from bettercompute.protocol import messages
from bettercompute.text.quoting import shown

__all__ = ["FoundDisk", "Machine"]

_PROBE_BYTES: Final = 4_096


@dataclass(frozen=True, slots=True, kw_only=True)
class FoundDisk:
    """A disk as this boot has it. `path` is a block device, or a regular file on a simulated machine."""

    facts: messages.Disk
    path: Path

    def __str__(self) -> str:
        return disk_choice.describe(self.facts)

    def takes_io(self) -> bool:
        """Return whether this path to the disk works.

        Linux marks a path as passive only if it has a SCSI device handler for it, so other paths are probed by reading.
        """
        if self.facts.passive:
            return False
        last_offset = max(self.facts.size_bytes - _PROBE_BYTES, 0)
        # One bad sector must not make a disk pass for a passive path.
        for offset in (0, last_offset // 2, last_offset):
            with contextlib.suppress(OSError), self.path.open("rb", buffering=0) as device:
                if os.pread(device.fileno(), _PROBE_BYTES, offset):
                    return True
        return False


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """One machine in one boot."""

    root: HostRoot
    boot: BootFile
    pretend: bool
    """Its disks are files, and no tool may touch the host's devices, firmware or power."""

    @property
    def uefi(self) -> bool:
        """Whether UEFI has booted it, and not a BIOS."""
        return self.root.exists("sys/firmware/efi")

    @property
    def tagged_vlan(self) -> int:
        """The VLAN in which its boot network is tagged. 0: it is untagged."""
        with contextlib.suppress(Unreadable):
            if found := re.search(rf" {re.escape(VLAN_ARGUMENT)}=([0-9]+)", self.root.text("proc/cmdline")):
                return int(found[1])
        return 0

    def claims(self) -> messages.MachineGuard:
        """Return the identifiers that the machine's hardware reports, with this boot's workflow id."""
        found = hardware_claims(self.root, boot_id="")
        return messages.MachineGuard(
            workflow_id=self.boot.workflow_id,
            uuid=found.dmi_uuid,
            serial=found.serial,
            mac_addresses=found.mac_addresses,
        )

    def check_boot(self, workflow_id: str) -> None:
        """Fail `wrong-boot` unless this workflow has booted the ramdisk."""
        if workflow_id != self.boot.workflow_id:
            raise HandlerFailed(
                "wrong-boot",
                f"the command is for the workflow {shown(workflow_id)}, but {self.boot.workflow_id} has booted this "
                "ramdisk, so nothing was done: begin again",
            )

    def check(self, guard: messages.MachineGuard) -> None:
        """Fail `wrong-boot` or `wrong-machine` unless the guard names this boot and fits this machine."""
        self.check_boot(guard.workflow_id)
        expected = _claims_of(guard)
        difference = claims.difference(expected, _claims_of(self.claims())) if expected else "it names no hardware"
        if difference:
            raise HandlerFailed(
                "wrong-machine",
                f"the command is not for this machine, so nothing was written: {difference}; inspect it again",
            )

    def disks(self, targets: Sequence[messages.DiskTarget]) -> list[FoundDisk]:
        """Return the disk of each target. Fail `wrong-disk` unless each is exactly one disk, and a different one."""
        present = disk_inventory.collect(self.root).disks
        try:
            found = [self._by_working_path(present, disk) for disk in disk_choice.find_all(present, targets)]
        except disk_choice.DiskRefused as refusal:
            raise HandlerFailed(refusal.reason, refusal.message) from None
        if not found or len({disk.path for disk in found}) < len(found):
            raise HandlerFailed("wrong-disk", "the command names no disk, or one twice: name each disk once")
        for disk in found:
            if disk.facts.passive:
                raise HandlerFailed(
                    "wrong-disk",
                    f"the disk {disk} has no active path: check its cables, and which controller owns the volume",
                )
            # A disk of size 0, such as an NVMe drive without a namespace, needs no block device.
            if disk.facts.size_bytes and not self.is_disk(disk.path):
                kind = "regular file" if self.pretend else "block device"
                raise HandlerFailed("wrong-disk", f"{disk.path}, the disk {disk}, is no {kind}: boot the machine again")
        return found

    def other_disks(self, chosen: Sequence[FoundDisk]) -> list[FoundDisk]:
        """Return the machine's disks that are not among `chosen`. They may only be read."""
        taken = {disk.path for disk in chosen}
        present = disk_inventory.collect(self.root).disks
        found = (self._by_working_path(present, disk) for disk in disk_choice.physical(present))
        return [disk for disk in found if disk.path not in taken and self.is_disk(disk.path)]

    def other_paths(self, disks: Sequence[FoundDisk]) -> list[tuple[FoundDisk, FoundDisk]]:
        """Return the devices that claim to be further paths to these disks, as pairs of disk and path."""
        present = disk_inventory.collect(self.root).disks
        return [(disk, self.found(other)) for disk in disks for other in disk_choice.other_paths(present, disk.facts)]

    async def release(self, context: HandlerContext, disks: Sequence[FoundDisk]) -> None:
        """Stop the arrays and mappings that hold these disks, the topmost first."""
        if self.pretend:
            return
        folders = [
            f"{disk_inventory.BLOCK}/{disk.facts.name}/{partition}"
            for disk in disks
            for partition in ("", *(partition.name for partition in disk.facts.partitions))  # "": the whole disk
        ]
        # An array holds several of the disks, and must be stopped only once.
        distinct_holders = dict.fromkeys(holder for folder in folders for holder in self._holders(folder))
        for holder in distinct_holders:
            if holder.startswith("md"):
                await run_tool(context, "mdadm", "--stop", f"/dev/{holder}")
            else:
                await run_tool(context, "dmsetup", "remove", f"/dev/{holder}")

    def _holders(self, folder: str) -> Iterator[str]:
        """Yield the devices stacked on a device or its partitions, the topmost first."""
        with contextlib.suppress(Unreadable):
            for holder in self.root.entries(f"{folder}/holders"):
                holder_folder = f"{disk_inventory.BLOCK}/{holder}"
                partitions = [name for name in self.root.entries(holder_folder) if name.startswith(holder)]  # md0p1
                for partition in ("", *partitions):
                    yield from self._holders(f"{holder_folder}/{partition}")
                yield holder

    def _by_working_path(self, present: Sequence[messages.Disk], facts: messages.Disk) -> FoundDisk:
        """Return a disk by its first path that takes I/O, or else by its first path. A single path is not probed."""
        first, *others = map(self.found, (facts, *disk_choice.other_paths(present, facts)))
        if not others:
            return first
        return next((path for path in (first, *others) if path.takes_io()), first)

    def found(self, facts: messages.Disk) -> FoundDisk:
        """Return a disk of the inventory with its device."""
        # sysfs writes the slash in a name such as cciss/c0d0 as an exclamation mark.
        return FoundDisk(facts=facts, path=self.root.folder / "dev" / facts.name.replace("!", "/"))

    def is_disk(self, path: Path) -> bool:
        """Return whether a disk's device exists."""
        return path.is_file() if self.pretend else path.is_block_device()


def _claims_of(guard: messages.MachineGuard) -> dict[str, object]:
    """Return the hardware identifiers that a guard has, in the form that `metal.claims` compares."""
    known = {"dmi_uuid": guard.uuid, "serial": guard.serial, claims.ADDRESSES: list(guard.mac_addresses)}
    return {name: value for name, value in known.items() if value}
