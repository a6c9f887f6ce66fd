"""The methods by which a disk is erased, and the choice of one for a level. A weaker one is never chosen."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from bettercompute.daemon.handlers import HandlerContext, HandlerFailed
from bettercompute.daemon.inventory.disks import BLOCK
from bettercompute.daemon.inventory.findings import MAX_COUNT, Findings
from bettercompute.daemon.ramdisk.machine import FoundDisk, Machine
from bettercompute.daemon.ramdisk.tools import run_tool
from bettercompute.protocol import messages

__all__ = ["Method", "choose_method"]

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

# Word 128 of IDENTIFY DEVICE is the state of an ATA disk's security feature.
_ATA_WORDS: Final = 256
_ATA_SECURITY_WORD: Final = 128
_ATA_SUPPORTED: Final = 0x01
_ATA_ENABLED: Final = 0x02
_ATA_LOCKED: Final = 0x04
_ATA_FROZEN: Final = 0x08
_ATA_ENHANCED: Final = 0x20
# A secure erase needs a password, and removes it at its end. It is no secret, so that a disk whose erase was cut by a
# loss of power can be unlocked: by the next purge, or by hand.
_ATA_PASSWORD: Final = "bcd"  # noqa: S105


@dataclass(frozen=True, slots=True, kw_only=True)
class Method:
    """One way to erase one disk."""

    name: str
    """What the erasure record says."""
    run: Callable[[], Awaitable[object]]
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
    tool = partial(run_tool, context, timeout_ms=context.timeout_ms)
    if disk.facts.read_only:
        raise _not_supported(disk, "it is read-only: replace it, and destroy it")
    if level == messages.WIPE_LEVEL_SIGNATURES:
        return Method(name="wipefs", run=partial(tool, "wipefs", "--all", "--force", disk.path))
    if level == messages.WIPE_LEVEL_CLEAR:
        if machine.pretend:
            punch = ("fallocate", "--punch-hole", "--length", str(disk.facts.size_bytes))
            return Method(name="write-zeroes", run=partial(tool, *punch, disk.path), leaves_zeroes=True)
        # The kernel lets the disk zero itself if it can, and else writes the zeroes. It cannot be interrupted within a
        # step.
        limit = Findings(machine.root).number(
            f"{BLOCK}/{disk.facts.name}/queue/write_zeroes_max_bytes", largest=MAX_COUNT
        )
        zero = partial(tool, "blkdiscard", "--zeroout", "--step", "1GiB", disk.path)
        return Method(name="write-zeroes" if limit else "overwrite", run=zero, leaves_zeroes=True)
    if disk.facts.transport == "nvme":
        shared = any(other.facts.serial == disk.facts.serial for other in spared)
        return await _purge_nvme(context, disk, shared=shared)
    if disk.facts.transport in {"sata", "sas"}:  # SATA disks often sit behind a SAS controller
        return await _purge_ata(context, disk)
    raise _not_supported(disk, "only NVMe and SATA disks can be purged: wipe it at the level `clear`")


async def _purge_nvme(context: HandlerContext, disk: FoundDisk, *, shared: bool) -> Method:
    identity = await run_tool(context, "nvme", "id-ctrl", disk.path)
    oacs, fna, sanicap = (_number(rf"^{name}\s*:", identity) for name in ("oacs", "fna", "sanicap"))
    # A block erase comes first, because it does not rely on how the drive has kept its key.
    for bit, name, action in ((_SANICAP_BLOCK, "block", 2), (_SANICAP_CRYPTO, "crypto", 4)):
        if sanicap & bit and not shared:
            return Method(name=f"nvme-sanitize-{name}", run=partial(_sanitize, context, disk, action), whole_drive=True)
    whole_drive = bool(fna & _FNA_ALL_NAMESPACES)
    if oacs & _OACS_FORMAT and not (shared and whole_drive):
        name, setting = ("nvme-format-crypto", 2) if fna & _FNA_CRYPTO else ("nvme-format-erase", 1)
        argv = ("nvme", "format", disk.path, f"--ses={setting}", "--force", f"--timeout={context.timeout_ms}")
        run = partial(run_tool, context, *argv, timeout_ms=context.timeout_ms)
        return Method(name=name, run=run, whole_drive=whole_drive)
    if shared:
        raise _not_supported(disk, "a purge would erase the other namespaces of its drive too: name them all")
    raise _not_supported(disk, "it has neither sanitize nor secure format: wipe it at the level `clear`")


async def _sanitize(context: HandlerContext, disk: FoundDisk, action: int) -> None:
    """Start a sanitize operation, which the drive runs by itself, and wait for its end."""
    await run_tool(context, "nvme", "sanitize", disk.path, f"--sanact={action}")
    while True:
        state = _number(r"\(SSTAT\)\s*:", await run_tool(context, "nvme", "sanitize-log", disk.path)) & _SSTAT_STATE
        if state in _SSTAT_DONE:
            return
        if state != _SSTAT_RUNNING:
            raise HandlerFailed("erase-failed", f"the drive reports that sanitizing has failed (state {state})")
        await asyncio.sleep(_SANITIZE_POLL_S)


async def _purge_ata(context: HandlerContext, disk: FoundDisk) -> Method:
    try:
        words = re.findall(r"(?<!\S)[0-9a-f]{4}(?!\S)", await run_tool(context, "hdparm", "--Istdout", disk.path))
    except HandlerFailed as failure:
        raise _not_supported(disk, f"{failure.message}: wipe it at the level `clear`") from None
    security = int(words[_ATA_SECURITY_WORD], 16) if len(words) == _ATA_WORDS else 0
    if not security & _ATA_SUPPORTED:
        raise _not_supported(disk, "it has no ATA secure erase: wipe it at the level `clear`")
    if security & _ATA_FROZEN:
        raise _not_supported(
            disk, "the firmware has frozen its security: turn the freeze lock off there, or wipe at the level `clear`"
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


def _number(label: str, text: str) -> int:
    """Return the number after a label in what nvme-cli prints, or 0. Its JSON differs between versions."""
    found = re.search(rf"{label}\s*(0x[0-9a-fA-F]+|0)\b", text, re.MULTILINE)
    return int(found[1], 16) if found else 0


def _not_supported(disk: FoundDisk, why: str) -> HandlerFailed:
    return HandlerFailed("erase-not-supported", f"no disk was changed, because {disk} cannot be erased as asked; {why}")
