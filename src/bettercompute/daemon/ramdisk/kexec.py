"""Load the kernel of the image that was just written, with the command line that its boot loader would give it."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog

from bettercompute.daemon.blocking import run_blocking
from bettercompute.daemon.handlers import HandlerContext, HandlerFailed
from bettercompute.daemon.inventory.host import MAX_FILE_BYTES, Unreadable, read_file
from bettercompute.daemon.ramdisk.machine import Machine
from bettercompute.daemon.ramdisk.tools import run_tool
from bettercompute.protocol import messages

__all__ = ["KernelEntry", "find_kernel", "load_kernel", "note_deployed"]

log = structlog.get_logger("bcd.kexec")

_DEPLOYED_FILE: Final = "deployed-disk"
# Entries of the Boot Loader Specification come first: where they exist, grub.cfg only points to them.
_MENUS: Final = ("loader/entries/*.conf", "boot/loader/entries/*.conf", "grub*/grub.cfg", "boot/grub*/grub.cfg")


@dataclass(frozen=True, slots=True, kw_only=True)
class KernelEntry:
    """What a boot loader starts."""

    kernel: Path
    initramfs: Path | None
    command_line: str


def note_deployed(state_dir: Path, disk: messages.DiskTarget) -> None:
    """Remember the disk that has the new system, also for a bcd that starts again in this boot."""
    (state_dir / _DEPLOYED_FILE).write_bytes(disk.SerializeToString())


async def load_kernel(context: HandlerContext, machine: Machine) -> bool:
    """Load the deployed image's kernel for `kexec --exec`. False: a reboot through the firmware is needed instead."""
    deployed_file = context.state_dir / _DEPLOYED_FILE
    if not deployed_file.exists():
        return False
    if machine.pretend:  # a simulated machine reports success without loading a kernel
        return True
    (disk,) = await run_blocking(lambda: machine.disks([messages.DiskTarget.FromString(deployed_file.read_bytes())]))
    folder = context.state_dir / "image"
    folder.mkdir(exist_ok=True)
    for partition in disk.facts.partitions:
        try:
            # Even a read-only mount would replay a journal, and make the disks of a mirror differ.
            await run_tool(context, "mount", "-o", "ro,norecovery", disk.path.with_name(partition.name), folder)
        except HandlerFailed:
            continue  # it has no file system that mounts this way, as with swap or FAT
        try:
            if (entry := await run_blocking(lambda: find_kernel(folder))) is not None:
                initramfs = [f"--initrd={entry.initramfs}"] if entry.initramfs else []
                await run_tool(
                    context,
                    *("kexec", "--kexec-syscall-auto", "--load", str(entry.kernel), *initramfs),
                    f"--command-line={entry.command_line}",
                )
                return True
        except HandlerFailed as failure:
            log.warning("the image's kernel cannot be loaded", why=failure.message)
        finally:
            await run_tool(context, "umount", folder)
    return False


def find_kernel(folder: Path) -> KernelEntry | None:
    """Return the first entry of the boot menu in a mounted file system, if it can be used without its boot loader."""
    # The reverse order of names tries the entries of newer kernels first.
    for menu in (menu for pattern in _MENUS for menu in sorted(folder.glob(pattern), reverse=True)):
        with contextlib.suppress(Unreadable):
            text = read_file(menu, shown=menu.name, limit_bytes=MAX_FILE_BYTES).decode(errors="replace")
            if "rescue" not in menu.name and (entry := _first_entry(text, folder)) is not None:
                return entry
    return None


def _first_entry(menu: str, folder: Path) -> KernelEntry | None:
    # The arguments of the first line with each keyword. `linuxefi` and `linux16` count as `linux`; likewise `initrd`.
    directives: dict[str, list[str]] = {}
    for keyword, *words in filter(None, map(str.split, menu.splitlines())):
        if keyword == "}" and "linux" in directives:  # the end of GRUB's first menu entry
            break
        # Drop words with GRUB variables, which only GRUB can expand. They are usually optional. If one had `root=`,
        # the check below rejects the entry.
        literal_words = [word for word in words if "$" not in word]
        directives.setdefault(keyword.removesuffix("efi").removesuffix("16"), literal_words)
    # GRUB has the kernel's options on the `linux` line, and the Boot Loader Specification on an `options` line.
    kernel, *options = directives.get("linux") or [""]
    options += directives.get("options", [])
    kernel_file = folder / kernel.lstrip("/")
    # Of several archives the last is the initramfs, and the others are microcode.
    archives = directives.get("initrd")
    initramfs = folder / archives[-1].lstrip("/") if archives else None
    names_root = any(option.startswith("root=") for option in options)
    if not names_root or not kernel_file.is_file():
        return None
    if initramfs is not None and not initramfs.is_file():
        return None
    return KernelEntry(kernel=kernel_file, initramfs=initramfs, command_line=" ".join(options))
