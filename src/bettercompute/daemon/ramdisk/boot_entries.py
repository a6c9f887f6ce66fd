"""Make UEFI boot the disks that were written. Entries of a former system would lead into the firmware's shell."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path, PurePosixPath
from typing import Final

from bettercompute.daemon.handlers import HandlerContext, HandlerFailed
from bettercompute.daemon.ramdisk.machine import FoundDisk
from bettercompute.daemon.ramdisk.tools import run_tool
from bettercompute.metal.partitions import Partition
from bettercompute.metal.volumes import EFI_LOADER

__all__ = ["BootEntries", "find_loader", "set_boot_entries"]

_ENTRY: Final = re.compile(r"^Boot([0-9A-F]{4})[* ] (.*)", re.MULTILINE)
# A partition in a device path. The groups are its number, and either its GPT GUID or the MBR's disk id.
_PARTITION: Final = re.compile(r"HD\((\d+),(?:GPT,([0-9a-f-]{36})|MBR,0x([0-9a-f]{1,8})),", re.IGNORECASE)
# Some firmware hides the device behind a path of its own, and says PXE only in the label.
_NETWORK: Final = re.compile(r"MAC\(|IPv[46]\(|BBS\(Network|PXE")
# The firmware's own programs, such as its setup, are hidden entries that a boot passes over.
_FIRMWARE_PROGRAM: Final = re.compile(r"FvFile\(")
# shim, the first loader under Secure Boot, may come with a fallback program. The fallback creates boot entries from
# the list EFI/VENDOR/BOOTX64.CSV. `::` is the root of a FAT volume for mtools.
_SHIM_FALLBACK: Final = "::/efi/boot/fbx64.efi"
_SHIM_LIST: Final = re.compile(r"::/efi/(?!boot/)[\w.-]+/bootx64\.csv")
# A line of that list is `loader,label,arguments,...`. A line with arguments does not match: the fallback handles it.
_SHIM_LINE: Final = re.compile(r"\W*([\w.-]+),[^,\n]*,,")


@dataclass(frozen=True, slots=True, kw_only=True)
class BootEntries:
    """The firmware's entries, each known by four hex digits."""

    entries: Mapping[str, str]
    """The label and the device path of each."""
    order: tuple[str, ...]
    current: str
    """The entry that has booted this ramdisk."""
    inactive: frozenset[str] = frozenset()

    @classmethod
    def parse(cls, text: str) -> BootEntries:
        """Read the output of `efibootmgr --verbose`."""
        values = dict(re.findall(r"^(BootOrder|BootCurrent): ([0-9A-F,]+)", text, re.MULTILINE))
        return cls(
            entries=dict(_ENTRY.findall(text)),
            order=tuple(filter(None, values.get("BootOrder", "").split(","))),
            current=values.get("BootCurrent", ""),
            # An active entry has a `*` after its number.
            inactive=frozenset(re.findall(r"^Boot([0-9A-F]{4}) ", text, re.MULTILINE)),
        )

    def stale(self, kept_volumes: Collection[str]) -> list[str]:
        """Return the entries that boot a partition whose `PARTUUID=...` is not among `kept_volumes`."""
        stale = []
        for entry, text in self.entries.items():
            if found := _PARTITION.search(text):
                number, guid, disk_id = found.groups()
                # In an MBR, Linux forms the PARTUUID from the disk id and the partition's number.
                uuid = guid.lower() if guid else f"{int(disk_id, 16):08x}-{int(number):02x}"
                if f"PARTUUID={uuid}" not in kept_volumes:
                    stale.append(entry)
        return stale

    def order_with(self, added: Sequence[str]) -> list[str]:
        """Return the boot order with `added` first, except that a leading network entry stays ahead.

        If the order begins with several network entries and this boot came from one of them, all entries up to that
        one stay ahead of `added`. So a machine that tries the network first can still be booted into the ramdisk.
        """
        order = [entry for entry in self.order if entry in self.entries and entry not in added]
        leading = list(takewhile(lambda entry: self._is_network(entry) or self._is_skipped(entry), order))
        networks = list(filter(self._is_network, leading))
        insert_at = 0
        if networks:
            last_ahead = self.current if self.current in networks else networks[0]
            insert_at = order.index(last_ahead) + 1
        return [*order[:insert_at], *added, *order[insert_at:]]

    def _is_network(self, entry: str) -> bool:
        """Return whether an entry boots from the network. The one that booted the ramdisk does, whatever its name."""
        return entry == self.current or (entry not in self.inactive and bool(_NETWORK.search(self.entries[entry])))

    def _is_skipped(self, entry: str) -> bool:
        """Return whether a boot skips an entry: it is inactive, or a firmware program other than the UEFI shell."""
        text = self.entries[entry]
        return entry in self.inactive or bool(_FIRMWARE_PROGRAM.search(text) and "shell" not in text.lower())


async def find_loader(context: HandlerContext, disk: Path, partition: Partition) -> str:
    """Return the program on an EFI system partition that an entry should start.

    If `EFI_LOADER` is shim with its fallback, the fallback would put its own entry ahead of the network boot. So this
    returns the loader that the fallback would choose.
    """
    volume = f"{disk}@@{partition.start_bytes}"  # mtools' notation for a file system at an offset
    with contextlib.suppress(HandlerFailed):  # `EFI_LOADER` boots the system too
        listing = await run_tool(context, "mdir", "-i", volume, "-/", "-a", "-b", "::/EFI")
        files = {path.lower(): path for path in listing.splitlines()}  # FAT ignores case
        if _SHIM_FALLBACK not in files:
            return EFI_LOADER
        for path in filter(_SHIM_LIST.fullmatch, files):
            text = (await run_tool(context, "mtype", "-i", volume, path)).replace("\0", "")  # ASCII in UTF-16
            line = _SHIM_LINE.match(text)
            if line and (loader := files.get(f"{PurePosixPath(path).parent}/{line[1].lower()}")):
                return loader.removeprefix("::").replace("/", "\\")
    return EFI_LOADER


async def set_boot_entries(
    context: HandlerContext,
    disks: Sequence[FoundDisk],
    *,
    partition: Partition,
    label: str,
    kept_volumes: Collection[str],
) -> None:
    """Replace the entries of vanished and overwritten partitions by one for each disk. Raises `HandlerFailed`."""
    loader = await find_loader(context, disks[0].path, partition)
    for entry in (await _read(context)).stale(kept_volumes):
        await run_tool(context, "efibootmgr", "--bootnum", entry, "--delete-bootnum")
    before = await _read(context)
    for number, disk in enumerate(disks, 1):
        await run_tool(
            context,
            *("efibootmgr", "--create-only", "--disk", disk.path, f"--part={partition.number}"),
            *(f"--loader={loader}", f"--label={label} disk {number}"),
        )
    added = [entry for entry in (await _read(context)).entries if entry not in before.entries]
    order = before.order_with(added)
    await run_tool(context, "efibootmgr", "--bootorder", ",".join(order))
    if not added or list((await _read(context)).order) != order:
        raise HandlerFailed("program-failed", "efibootmgr reported success, but the firmware has not kept the change")


async def _read(context: HandlerContext) -> BootEntries:
    return BootEntries.parse(await run_tool(context, "efibootmgr", "--verbose"))
