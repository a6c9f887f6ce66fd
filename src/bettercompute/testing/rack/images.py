"""The images `ramdisk` and `demo`. They have the form of real ones, but no code in them can run."""

from __future__ import annotations

import io
import tarfile
import tempfile
from pathlib import Path
from typing import Final

from bettercompute.testing.rack import programs

__all__ = ["DEMO_BYTES", "write_demo", "write_ramdisk"]

DEMO_BYTES: Final = 16 << 20

_ROOT_START_SECTOR: Final = 2_048
_ROOT_KIB: Final = 12 << 10
# x86 code that halts the CPU (`cli; hlt` in a loop), padded with NOPs to fill the MBR's code area.
_BOOT_CODE: Final = b"\xfa\xf4\xeb\xfd".ljust(440, b"\x90")


def write_ramdisk(path: Path) -> None:
    """Write an archive with the members that `build-ramdisk` gives it."""
    with tarfile.open(path, "w") as archive:
        for name in ("kernel", "ramdisk", "undionly.kpxe", "ipxe.efi"):
            content = f"the {name} of a pretend machine\n".encode()
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))


def write_demo(path: Path) -> None:
    """Write a qcow2 file with boot code for BIOS, a GPT and a root partition."""
    raw = path.with_name(f"{path.name}.raw")
    try:
        with raw.open("wb") as disk:
            disk.truncate(DEMO_BYTES)
        _write_table(raw)
        programs.run("mkfs.vfat", "-n", "DEMO-ROOT", f"--offset={_ROOT_START_SECTOR}", raw, str(_ROOT_KIB))
        programs.run("qemu-img", "convert", "-f", "raw", "-O", "qcow2", raw, path)
    finally:
        raw.unlink(missing_ok=True)


def _write_table(raw: Path) -> None:
    # When sgdisk writes a disk, it flushes every file system of this host. So let it only save the new GPT to a backup
    # file, and copy the parts from there to the start and the end of the disk.
    with tempfile.NamedTemporaryFile() as backup:
        root_partition = (f"--new=1:{_ROOT_START_SECTOR}:+{_ROOT_KIB}K", "--typecode=1:8304")  # 8304: Linux x86-64 root
        programs.run("sgdisk", "--pretend", *root_partition, f"--backup={backup.name}", raw)
        mbr, header, last_header, entries = (backup.read(size) for size in (512, 512, 512, -1))
    with raw.open("r+b") as disk:
        disk.write(_BOOT_CODE + mbr[len(_BOOT_CODE) :] + header + entries)
        disk.seek(DEMO_BYTES - len(entries + last_header))
        disk.write(entries + last_header)
