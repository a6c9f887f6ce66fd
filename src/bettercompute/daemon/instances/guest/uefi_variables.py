"""Carry a guest's UEFI variables with its root disk through backups and migrations.

A streamed backup has them as a file of their own. A backup that is one qcow2 file has them appended after its last
cluster, where no qcow2 table points. So the file is an ordinary disk to QEMU and to earlier releases, and its signed
hash covers the variables. A final sector marks their presence with `_MAGIC`, and gives their length.

A store is the raw file in which the firmware keeps the variables (`root-N.vars`).
"""

from __future__ import annotations

import contextlib
import io
import json
import struct
from pathlib import Path
from typing import Any, BinaryIO, Final, cast

import structlog

from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.pki.durable_files import LocalFiles, replace_file

__all__ = ["BYTES_MAX", "carried", "install", "of_disk", "restore", "with_variables"]

_log = structlog.get_logger("bcd.instances")

_MAGIC: Final = b"better-compute UEFI variables 1\n"
_LAST_SECTOR: Final = struct.Struct(">32sI476x")
# OVMF's largest store has 528 KiB.
BYTES_MAX: Final = 1 << 20
# The header of a firmware volume has the store's kind and length, and no variable.
_VOLUME_HEADER_BYTES: Final = 72
# A description in a later folder replaces one of the same name.
_FIRMWARE_FOLDERS: Final = ("usr/share/qemu/firmware", "etc/qemu/firmware")
_SECURE_BOOT_FEATURES: Final = frozenset({"secure-boot", "enrolled-keys"})


class _Joined(io.RawIOBase):
    """Reads as a file followed by extra bytes, which take no disk space and leave the file itself unchanged."""

    def __init__(self, file: BinaryIO, trailer: bytes) -> None:
        self._file, self._trailer = file, io.BytesIO(trailer)

    def read(self, size: int = -1) -> bytes:
        if size < 0:
            return self._file.read() + self._trailer.read()
        return self._file.read(size) or self._trailer.read(size)

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        if (offset, whence) != (0, io.SEEK_SET):
            raise io.UnsupportedOperation("it can only be rewound")
        self._trailer.seek(0)
        return self._file.seek(0)

    def close(self) -> None:
        self._file.close()
        super().close()


def of_disk(disk: Path) -> bytes:
    """Return the variables of a root disk. Empty: it has none."""
    with contextlib.suppress(FileNotFoundError), _file_of(disk).open("rb") as store:
        if _is_store(variables := store.read(BYTES_MAX)):
            return variables
    return b""


def with_variables(copy: Path, *, disk: Path) -> tuple[BinaryIO, int]:
    """Open a qcow2 file, followed by the variables of `disk` if it has any. Return it and its length."""
    variables, size_bytes = of_disk(disk), copy.stat().st_size
    file = copy.open("rb")
    if not variables:
        return file, size_bytes
    # Bytes 20 to 23 of a qcow2 header are `cluster_bits`, which is at most 21.
    cluster_bytes = 1 << min(int.from_bytes(file.read(24)[20:]), 21)
    file.seek(0)
    # QEMU reads the missing end of an incomplete last cluster as zeros, so pad it with zeros before the variables.
    padding = bytes(-size_bytes % cluster_bytes)
    trailer = padding + variables + _LAST_SECTOR.pack(_MAGIC, len(variables))
    return cast("BinaryIO", _Joined(file, trailer)), size_bytes + len(trailer)


def carried(backup: BinaryIO) -> bytes:
    """Return the variables at the end of a backup, which may hold any bytes. Empty: it has none."""
    last_sector_offset = backup.seek(0, io.SEEK_END) - _LAST_SECTOR.size
    if last_sector_offset < 0:
        return b""
    backup.seek(last_sector_offset)
    magic, length = _LAST_SECTOR.unpack(backup.read(_LAST_SECTOR.size))
    if magic != _MAGIC or length > min(last_sector_offset, BYTES_MAX):
        return b""
    backup.seek(last_sector_offset - length)
    variables = backup.read(length)
    return variables if _is_store(variables) else b""


def restore(backup: Path, *, disk: Path, even_unfit: bool = False) -> None:
    """Give a disk the variables at the end of its backup."""
    with backup.open("rb") as file:
        install(carried(file), disk=disk, even_unfit=even_unfit)


def install(variables: bytes, *, disk: Path, even_unfit: bool = False) -> None:
    """Give a disk these variables, unless this host's firmware would not start with them.

    `even_unfit` installs them anyway, for a guest with Secure Boot. Its start then fails, and the customer decides
    whether to reset its keys.
    """
    if not _is_store(variables):
        return
    if even_unfit or is_compatible_with_host(variables):
        replace_file(LocalFiles(), _file_of(disk), variables)
    else:
        _log.warning("UEFI variables are from another kind of firmware, and are left out", disk=str(disk))


def is_compatible_with_host(variables: bytes, *, with_keys: bool = False) -> bool:
    """Return whether this host's firmware starts with these variables. See `template`."""
    return bool(variables) and template(with_keys=with_keys).startswith(variables[:_VOLUME_HEADER_BYTES])


def template(*, with_keys: bool = False, root: HostRoot | None = None) -> bytes:
    """Return the default store of the firmware that libvirt chooses, with or without Secure Boot. Empty: none."""
    top = (root or HostRoot.live()).folder
    descriptions = {path.name: path for folder in _FIRMWARE_FOLDERS for path in (top / folder).glob("*.json")}
    # Each JSON file describes one firmware of QEMU. Like libvirt, take the first that fits, in the order of names.
    for _, path in sorted(descriptions.items()):
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
            description: dict[str, Any] = json.loads(path.read_bytes())
            is_x86_64 = any(target["architecture"] == "x86_64" for target in description["targets"])
            features = _SECURE_BOOT_FEATURES & set(description["features"])
            has_wanted_features = features == _SECURE_BOOT_FEATURES if with_keys else not features
            is_wanted = is_x86_64 and "uefi" in description["interface-types"] and has_wanted_features
            file: Path = top / description["mapping"]["nvram-template"]["filename"].lstrip("/")
            # `_is_store` skips templates in qcow2 format, which libvirt does not choose for a domain with a raw store.
            if is_wanted and _is_store(store := file.read_bytes()):
                return store
    return b""


def _file_of(disk: Path) -> Path:
    return disk.with_suffix(".vars")


def _is_store(data: bytes) -> bool:
    """Return whether data is a raw UEFI variable store. A qcow2 file must not pass: it could name a host's file."""
    # A firmware volume begins with 16 zero bytes, and has its length and the signature `_FVH` at offset 32.
    return data.startswith(bytes(16)) and data[32:44] == len(data).to_bytes(8, "little") + b"_FVH"
