"""The methods that erase a disk, and the choice of a method for a wipe level.

The level `signatures` removes only the labels of file systems and arrays. `clear` writes zeroes. `purge` uses the
drive's own erase command. Only the level `best` falls back to a weaker method, from purge to clear.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from bettercompute.daemon.handlers import HandlerContext, HandlerFailed
from bettercompute.daemon.inventory.disks import BLOCK
from bettercompute.daemon.inventory.findings import MAX_COUNT, Findings
from bettercompute.daemon.ramdisk.machine import FoundDisk, Machine
from bettercompute.daemon.ramdisk.tools import nvme_number, run_tool
from bettercompute.protocol import messages

__all__ = ["Method", "choose_method", "clearing"]

# Bits of Identify Controller, and states in the Sanitize Status log (NVM Express Base Specification 2.0, 5.17.2.1 and
# 5.16.1.25).
_OACS_FORMAT: Final = 0b010
_FNA_ALL_NAMESPACES: Final = 0b011
_FNA_CRYPTO: Final = 0b100
_SANICAP_CRYPTO: Final = 0b001
_SANICAP_BLOCK: Final = 0b010
_SSTAT_STATE: Final = 0b111
_SSTAT_RUNNING: Final = 2
_SSTAT_DONE: Final = (1, 4)
_SANITIZE_POLL_S: Final = 2

# Word 59 of IDENTIFY DEVICE has the ways in which an ATA disk can sanitize, and word 128 the state of its security.
_ATA_WORDS: Final = 256
_ATA_SANITIZE_WORD: Final = 59
_ATA_SANITIZES: Final = 1 << 12
# Method -> (its bit in word 59, hdparm's options). One pass is requested, because hdparm would overwrite 16 times.
_ATA_SANITIZE_METHODS: Final = {
    "block": (1 << 15, ("--sanitize-block-erase",)),
    "crypto": (1 << 13, ("--sanitize-crypto-scramble",)),
    "overwrite": (1 << 14, ("--sanitize-overwrite-passes", "1", "--sanitize-overwrite", "hex:00000000")),
}
_ATA_SECURITY_WORD: Final = 128
_ATA_SUPPORTED: Final = 0x01
_ATA_ENABLED: Final = 0x02
_ATA_LOCKED: Final = 0x04
_ATA_FROZEN: Final = 0x08
_ATA_ENHANCED: Final = 0x20
# A secure erase needs a password, and removes it at its end. It is no secret, so that a disk whose erase was cut by a
# loss of power can be unlocked: by the next purge, or by hand.
_ATA_PASSWORD: Final = "bcd"  # noqa: S105

# Method -> (its service action in SCSI's command SANITIZE, 48h; sg_sanitize's options).
_SCSI_SANITIZE_METHODS: Final = {
    "block": ("2", ("--block",)),
    "crypto": ("3", ("--crypto",)),
    "overwrite": ("1", ("--overwrite", "--zero")),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Method:
    """One way to erase one disk."""

    name: str
    """The method's name in the erasure record."""
    run: Callable[[], Awaitable[object]]
    level: messages.WipeLevel.ValueType = messages.WIPE_LEVEL_PURGE
    leaves_zeroes: bool = False
    """The disk reads as zeroes afterwards. After a cryptographic erase it may read as anything."""
    whole_drive: bool = False
    """It erases every namespace of an NVMe drive, so it runs once for all of them."""
    unlock: Callable[[], Awaitable[object]] | None = None
    """Makes a locked disk writable."""


async def choose_method(
    context: HandlerContext,
    machine: Machine,
    disk: FoundDisk,
    *,
    level: messages.WipeLevel.ValueType,
    spared: Sequence[FoundDisk],
) -> Method:
    """Return the method for a disk without changing it. `spared` are the machine's disks that must stay as they are."""
    if disk.facts.read_only:
        raise _not_supported(disk, "it is read-only: replace it, and destroy it")
    if level == messages.WIPE_LEVEL_SIGNATURES:
        return Method(name="wipefs", level=level, run=_long_running(context, "wipefs", "--all", "--force", disk.path))
    if level == messages.WIPE_LEVEL_CLEAR:
        return clearing(context, machine, disk)
    try:
        if disk.facts.transport == "nvme":
            has_spared_namespace = any(other.facts.serial == disk.facts.serial for other in spared)
            return await _choose_nvme_purge(context, disk, has_spared_namespace=has_spared_namespace)
        return await _choose_scsi_or_ata_purge(context, disk)
    except HandlerFailed:
        if level != messages.WIPE_LEVEL_BEST:
            raise
        return clearing(context, machine, disk)


def clearing(context: HandlerContext, machine: Machine, disk: FoundDisk) -> Method:
    """Return the method of the level `clear`, which every writable disk has."""
    method = partial(Method, level=messages.WIPE_LEVEL_CLEAR, leaves_zeroes=True)
    # A simulated machine's disks are files.
    if machine.pretend:
        punch = ("fallocate", "--punch-hole", "--length", str(disk.facts.size_bytes))
        return method(name="write-zeroes", run=_long_running(context, *punch, disk.path))
    # The kernel lets the disk zero itself if it can, and else writes the zeroes. blkdiscard can be stopped only
    # between two steps.
    limit_file = f"{BLOCK}/{disk.facts.name}/queue/write_zeroes_max_bytes"
    can_zero_itself = bool(Findings(machine.root).number(limit_file, largest=MAX_COUNT))
    zero = _long_running(context, "blkdiscard", "--zeroout", "--step", "1GiB", disk.path)
    return method(name="write-zeroes" if can_zero_itself else "overwrite", run=zero)


def _long_running(context: HandlerContext, *argv: str | Path) -> Callable[[], Awaitable[str]]:
    """Return a function that runs a tool, with the whole command's timeout."""
    return partial(run_tool, context, *argv, timeout_ms=context.timeout_ms)


async def _choose_nvme_purge(context: HandlerContext, disk: FoundDisk, *, has_spared_namespace: bool) -> Method:
    """Choose sanitize, which erases the whole drive, or else format. Neither may erase a namespace that is spared."""
    identity = await run_tool(context, "nvme", "id-ctrl", disk.path)
    # These fields list its optional admin commands, the attributes of its format command, and its ways to sanitize.
    oacs, fna, sanicap = (nvme_number(rf"^{name}\s*:", identity) for name in ("oacs", "fna", "sanicap"))
    # A block erase comes first, because it does not rely on how the drive has kept its key.
    # The numbers here are values of nvme-cli's `--sanact`, and those below of its `--ses`.
    for bit, name, action in ((_SANICAP_BLOCK, "block", 2), (_SANICAP_CRYPTO, "crypto", 4)):
        if sanicap & bit and not has_spared_namespace:
            return Method(name=f"nvme-sanitize-{name}", run=partial(_sanitize, context, disk, action), whole_drive=True)
    whole_drive = bool(fna & _FNA_ALL_NAMESPACES)
    format_erases_spared = has_spared_namespace and whole_drive
    if oacs & _OACS_FORMAT and not format_erases_spared:
        name, setting = ("nvme-format-crypto", 2) if fna & _FNA_CRYPTO else ("nvme-format-erase", 1)
        return Method(name=name, run=partial(_format, context, disk, setting), whole_drive=whole_drive)
    if has_spared_namespace:
        raise _not_supported(disk, "a purge would erase the other namespaces of its drive too: name them all")
    raise _not_supported(disk, "it has neither sanitize nor secure format: wipe at the level `best`")


async def _format(context: HandlerContext, disk: FoundDisk, erase_setting: int) -> None:
    """Format a namespace, and keep its sector format. By default, nvme-cli may switch to the first listed format."""
    namespace = await run_tool(context, "nvme", "id-ns", disk.path)
    flbas, dps = (nvme_number(rf"^{name}\s*:", namespace) for name in ("flbas", "dps"))
    # Unpack the current format. FLBAS has the format index in bits 0-3 and 5-6, and the metadata setting in bit 4. DPS
    # has the protection type in bits 0-2, and its location in bit 3.
    values = {"lbaf": flbas & 0xF | flbas >> 1 & 0x30, "ms": flbas >> 4 & 1, "pi": dps & 7, "pil": dps >> 3 & 1}
    argv = ("nvme", "format", disk.path, f"--ses={erase_setting}", "--force", f"--timeout={context.timeout_ms}")
    options = [f"--{name}={value}" for name, value in values.items()]
    await run_tool(context, *argv, *options, timeout_ms=context.timeout_ms)


async def _sanitize(context: HandlerContext, disk: FoundDisk, action: int) -> None:
    """Start a sanitize operation, which the drive runs by itself, and wait for its end."""
    await run_tool(context, "nvme", "sanitize", disk.path, f"--sanact={action}")
    while True:
        sanitize_log = await run_tool(context, "nvme", "sanitize-log", disk.path)
        state = nvme_number(r"\(SSTAT\)\s*:", sanitize_log) & _SSTAT_STATE
        if state in _SSTAT_DONE:
            return
        if state != _SSTAT_RUNNING:
            raise HandlerFailed("erase-failed", f"the drive reports that sanitizing has failed (state {state})")
        await asyncio.sleep(_SANITIZE_POLL_S)


async def _choose_scsi_or_ata_purge(context: HandlerContext, disk: FoundDisk) -> Method:
    """Query the disk for its purge method. SAS and RAID controllers may have both SATA and SCSI disks behind them."""
    if disk.facts.name.startswith("sd") and disk.facts.transport != "usb":
        words: list[int] = []
        with contextlib.suppress(HandlerFailed):
            # Only an ATA disk answers. hdparm prints its IDENTIFY DEVICE data as words of four hex digits.
            identity = await run_tool(context, "hdparm", "--Istdout", disk.path)
            words = [int(word, 16) for word in re.findall(r"(?<!\S)[0-9a-f]{4}(?!\S)", identity)]
        if len(words) == _ATA_WORDS and any(words):
            return await _choose_ata_purge(context, disk, words)
        with contextlib.suppress(HandlerFailed):
            commands = await run_tool(context, "sg_opcodes", "--no-inquiry", disk.path)
            # Find the supported service actions of opcode 48h, SANITIZE.
            actions = re.findall(r"^ *48[ ,]+([123]) ", commands, re.MULTILINE)
            for name, (action, options) in _SCSI_SANITIZE_METHODS.items():
                if action in actions:
                    run = _long_running(context, "sg_sanitize", "--quick", *options, disk.path)
                    return Method(name=f"scsi-sanitize-{name}", run=run)
    raise _not_supported(disk, "it has no command that purges it: wipe at the level `best`")


async def _choose_ata_purge(context: HandlerContext, disk: FoundDisk, words: Sequence[int]) -> Method:
    """Choose an ATA purge method. Sanitize is preferred: it needs no password, and a security freeze allows it."""
    security, sanitize_bits = words[_ATA_SECURITY_WORD], words[_ATA_SANITIZE_WORD]
    can_secure_erase = security & _ATA_SUPPORTED and not security & _ATA_FROZEN
    sanitize_methods = {name: options for name, (bit, options) in _ATA_SANITIZE_METHODS.items() if sanitize_bits & bit}
    if can_secure_erase:  # a secure erase takes no longer than an overwrite
        sanitize_methods.pop("overwrite", None)
    may_sanitize = sanitize_methods and sanitize_bits & _ATA_SANITIZES and not security & _ATA_LOCKED
    if may_sanitize and not await _is_sanitize_frozen(context, disk):
        name, options = next(iter(sanitize_methods.items()))
        return Method(name=f"ata-sanitize-{name}", run=partial(_sanitize_ata, context, disk, options))
    if not security & _ATA_SUPPORTED:
        raise _not_supported(disk, "it has neither ATA sanitize nor secure erase: wipe at the level `best`")
    if not can_secure_erase:
        raise _not_supported(
            disk, "the firmware has frozen its security: turn the freeze lock off there, or wipe at the level `best`"
        )

    async def hdparm(option: str) -> None:
        await run_tool(context, "hdparm", option, _ATA_PASSWORD, disk.path, timeout_ms=context.timeout_ms)

    async def erase() -> None:
        if not security & _ATA_ENABLED:
            await hdparm("--security-set-pass")
        try:
            await hdparm("--security-erase-enhanced" if security & _ATA_ENHANCED else "--security-erase")
        except HandlerFailed:
            with contextlib.suppress(HandlerFailed):  # with the password set, the next power cycle would lock the disk
                await hdparm("--security-disable")
            raise

    return Method(
        name="ata-enhanced-secure-erase" if security & _ATA_ENHANCED else "ata-secure-erase",
        run=erase,
        unlock=partial(hdparm, "--security-unlock") if security & _ATA_LOCKED else None,
    )


async def _is_sanitize_frozen(context: HandlerContext, disk: FoundDisk) -> bool:
    """Return whether an ATA disk is in the state SD1, "sanitize frozen". The security freeze is a separate state."""
    return "SD1" in await run_tool(context, "hdparm", "--sanitize-status", disk.path)


async def _sanitize_ata(context: HandlerContext, disk: FoundDisk, options: Sequence[str]) -> None:
    await run_tool(context, "hdparm", "--yes-i-know-what-i-am-doing", *options, disk.path)
    # SD2 is the state of a disk that sanitizes.
    read_status = partial(run_tool, context, "hdparm", "--sanitize-status", disk.path)
    while "SD2" in (status := await read_status()):  # noqa: ASYNC110 - a disk only answers when it is asked
        await asyncio.sleep(_SANITIZE_POLL_S)
    if "Completed Without Error" not in status:
        raise HandlerFailed("erase-failed", f"the disk does not confirm it: {' '.join(status.split()[-12:])}")


def _not_supported(disk: FoundDisk, why: str) -> HandlerFailed:
    return HandlerFailed("erase-not-supported", f"no disk was changed, because {disk} cannot be erased as asked; {why}")
