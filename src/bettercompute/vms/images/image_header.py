"""Reads the beginning of a disk image, and refuses what a host must not copy.

Images are untrusted. A qcow2 may name any file of the host as its backing or data file, and `qemu-img convert` would
copy that file into a customer's disk. So this check comes before any program of QEMU opens an image. The layout is in
QEMU's docs/interop/qcow2.txt.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Literal

from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Status
from bettercompute.text.quantities import format_size

__all__ = ["HEADER_BYTES", "Header", "check_fits", "read_header"]

HEADER_BYTES = 1 << 20
"""How much of a file `read_header` wants. qemu-img puts the first tables there, and they show a truncated file."""

_SECTOR_BYTES = 512
QCOW2_MAGIC = b"QFI\xfb"
# `_read_qcow2` names the fields of these two structs.
_QCOW2_HEADER = struct.Struct(">4xIQ4xIQIIQQI12x")
_QCOW2_VERSION_3 = struct.Struct(">Q16xI4x")
# The bits of qcow2's incompatible features.
_DIRTY, _CORRUPT, _DATA_FILE, _COMPRESSION_TYPE, _EXTENDED_L2 = (1 << bit for bit in range(5))
# The bits of an entry in qcow2's L1 and L2 tables.
_OFFSET_MASK, _COMPRESSED, _READS_AS_ZEROS = 0x00FF_FFFF_FFFF_FE00, 1 << 62, 1
# QEMU opens no image with a larger table.
_TABLE_BYTES_MAX = 32 << 20
# An entry of an MBR partition table: the boot flag, the type, the first sector and the number of sectors.
_PARTITION = struct.Struct("<B3xB3xII")
_GPT_PROTECTIVE = 0xEE

_CONVERT = "convert it with `qemu-img convert -O qcow2`"
_UNPACK = "unpack it, and serve the qcow2 or raw file that it holds"
_COPY = "unpack it, or add it with `images add --copy`, which does that"
_EXTRACT = "unpack it with `vma extract`, and add its disk with `images add --file`, or see `instances import`"
_ADD_AS_ISO = "add it with `--format iso` to install from it, or use a cloud image"
# What people add by mistake: the offset and the bytes that identify it, the endings of its name, what it is, the fix.
_OTHER_FILES = (
    (0, b"VMA\0", (".vma", ".vma.zst", ".vma.gz", ".vma.lzo"), "a Proxmox backup (VMA)", _EXTRACT),
    (257, b"ustar", (".tar", ".tar.xz", ".tar.gz", ".tar.zst", ".tgz", ".ova"), "a tar archive", _UNPACK),
    (0, b"\xfd7zXZ\0", (".xz",), "compressed with xz", _COPY),
    (0, b"\x1f\x8b\x08", (".gz",), "compressed with gzip", _COPY),
    (0, b"\x28\xb5\x2f\xfd", (".zst",), "compressed with zstd", _COPY),
    (0, b"BZh", (".bz2",), "compressed with bzip2", _UNPACK),
    (0, b"\x89LZO", (".lzo",), "compressed with lzop", _UNPACK),
    (0, b"PK\x03\x04", (".zip",), "a zip archive", _UNPACK),
    (0, b"7z\xbc\xaf", (".7z",), "a 7z archive", _UNPACK),
    # A flat VMDK and a fixed VHD are raw disks, so these names prove nothing.
    (0, b"KDMV", (), "a VMDK file", _CONVERT),
    (0, b"# Disk DescriptorFile", (), "a VMDK file", _CONVERT),
    (0, b"conectix", (), "a VHD file", _CONVERT),
    (0, b"vhdxfile", (".vhdx",), "a VHDX file", _CONVERT),
    (64, b"\x7f\x10\xda\xbe", (".vdi",), "a VDI file", _CONVERT),
    (32769, b"CD001", (".iso",), "an ISO file", _ADD_AS_ISO),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Header:
    """What an image says about itself."""

    format: Literal["qcow2", "raw"]
    disk_bytes: int
    """The size of the disk that a guest sees."""


def read_header(first_bytes: bytes, *, file_bytes: int, stated_format: str = "") -> Header:
    """Check the first `HEADER_BYTES` of a file. Without `stated_format`, which hosts must give, detect its format.

    Raises `Refused` with the reason `image-not-standalone` or `image-unreadable`.
    """
    if stated_format not in ("", "qcow2", "raw"):
        raise _unreadable(f"has the format {stated_format[:32]!r}, but only qcow2 and raw are supported: {_CONVERT}")
    if first_bytes.startswith(QCOW2_MAGIC):
        if stated_format == "raw":
            raise _unreadable("is a qcow2 file, but was added as raw: add it with `--format qcow2`")
        return _read_qcow2(first_bytes, file_bytes)
    for offset, magic, _, name, fix in _OTHER_FILES:
        if first_bytes.startswith(magic, offset):
            raise _unreadable(f"is {name}: {fix}")
    if stated_format == "qcow2":
        raise _unreadable("was added as qcow2, but is not a qcow2 file: check its URL, or add it with `--format raw`")
    partitioned = first_bytes.startswith(b"\x55\xaa", 510)  # the signature of a boot sector
    is_raw = partitioned or stated_format == "raw"
    if not file_bytes or not is_raw:
        raise _unreadable("is neither a qcow2 file nor a raw disk with a boot sector: check its URL")
    if partitioned:
        _check_not_truncated(_end_of_partitions(first_bytes), file_bytes)
    sectors = -(-file_bytes // _SECTOR_BYTES)  # rounded up
    return Header(format="raw", disk_bytes=sectors * _SECTOR_BYTES)


def check_qcow2_is_complete(read: Callable[[int, int], bytes], *, file_bytes: int) -> None:
    """Refuse a qcow2 file whose tables point past its end. `read_header` must have accepted the file.

    `read(offset, length)` may reach only the start of the file. The tables beyond that are not checked.
    """
    start = read(0, _QCOW2_HEADER.size + _QCOW2_VERSION_3.size)
    version, _, cluster_bits, disk_bytes, _, l1_entries, l1_at, refcounts_at, refcount_clusters = (
        _QCOW2_HEADER.unpack_from(start)
    )
    features, refcount_order = _QCOW2_VERSION_3.unpack_from(start, _QCOW2_HEADER.size) if version == 3 else (0, 4)
    cluster_bytes = 1 << cluster_bits
    # First check that each cluster with a reference count begins within the file. This covers internal snapshots too.
    refcount_table = _unpack_uint64s(read(refcounts_at, min(refcount_clusters << cluster_bits, _TABLE_BYTES_MAX)))
    refcount_blocks = {block_at: index for index, block_at in enumerate(refcount_table) if block_at}
    for block_at, index in refcount_blocks.items():
        _check_not_truncated(block_at + 1, file_bytes)
        if used := read(block_at, cluster_bytes).rstrip(b"\0"):
            last_used_byte = index * cluster_bytes + len(used) - 1
            last_cluster = last_used_byte * 8 >> refcount_order  # each count has `2 ** refcount_order` bits
            _check_not_truncated((last_cluster << cluster_bits) + 1, file_bytes)
    # Then follow the L1 and L2 tables, which map the disk to the file, and so show where its data must end.
    is_extended = bool(features & _EXTENDED_L2)
    disk_bytes_per_table = cluster_bytes // (16 if is_extended else 8) * cluster_bytes
    l1_table = _unpack_uint64s(read(l1_at, min(8 * l1_entries, _TABLE_BYTES_MAX)))
    # Each L2 table is read once, however many entries of a damaged file point to it.
    l2_tables = {entry & _OFFSET_MASK: index for index, entry in enumerate(l1_table) if entry & _OFFSET_MASK}
    for table_at, index in l2_tables.items():
        _check_not_truncated(table_at + cluster_bytes, file_bytes)
        entries = _unpack_uint64s(read(table_at, cluster_bytes))
        left_bytes = disk_bytes - index * disk_bytes_per_table
        ends = _ends_of_data(entries, cluster_bits=cluster_bits, left_bytes=left_bytes, is_extended=is_extended)
        _check_not_truncated(max(ends, default=0), file_bytes)


def refusal_by_name(file_name: str) -> Refused | None:
    """Return the refusal for a file whose name shows that `read_header` would refuse it."""
    for _, _, endings, name, fix in _OTHER_FILES:
        if file_name.lower().endswith(endings):
            return _unreadable(f"is {name}, by its name: {fix}")
    return None


def check_fits(image_bytes: int, *, disk_bytes: int) -> None:
    """Raise `Refused` with the reason `image-too-large` if a disk cannot hold an image."""
    if image_bytes > disk_bytes:
        raise _refuse(
            "image-too-large",
            f"needs a disk of {format_size(image_bytes)} ({image_bytes} bytes), but the instance has "
            f"{format_size(disk_bytes)}: give it a larger `--disk`",
        )


def _read_qcow2(data: bytes, file_bytes: int) -> Header:
    _check_not_truncated(_QCOW2_HEADER.size + _QCOW2_VERSION_3.size, min(len(data), file_bytes))
    version, backing_at, cluster_bits, disk_bytes, encryption, l1_entries, l1_at, refcounts_at, refcount_clusters = (
        _QCOW2_HEADER.unpack_from(data)
    )
    if version not in (2, 3):
        raise _unreadable(f"has the qcow version {version}, but only 2 and 3 are supported: {_CONVERT}")
    # Version 2 has no feature bits, and its reference counts have 2 ** 4 bits.
    features, refcount_order = _QCOW2_VERSION_3.unpack_from(data, _QCOW2_HEADER.size) if version == 3 else (0, 4)
    if backing_at or features & _DATA_FILE:
        other = "a backing file" if backing_at else "an external data file"
        raise _refuse("image-not-standalone", f"refers to {other}, which hosts never open: {_CONVERT}")
    if encryption:
        raise _unreadable(f"is encrypted: {_CONVERT}")
    if features & (_DIRTY | _CORRUPT):
        raise _unreadable("is in use, or was not closed cleanly: repair it with `qemu-img check -r all`")
    if unknown := features & ~(_COMPRESSION_TYPE | _EXTENDED_L2):
        raise _unreadable(f"needs unknown qcow2 features ({unknown:#x}): {_CONVERT}")
    if not (9 <= cluster_bits <= 21 and refcount_order <= 6 and refcount_clusters and 0 < disk_bytes < 1 << 62):
        raise _unreadable("has a damaged qcow2 header: download or build it again")
    _check_not_truncated(max(l1_at + 8 * l1_entries, refcounts_at + 8), file_bytes)
    # The last cluster may be incomplete, so only its first byte must be there.
    last_cluster = _last_used_cluster(data, refcounts_at, cluster_bits=cluster_bits, refcount_order=refcount_order)
    _check_not_truncated((last_cluster << cluster_bits) + 1, file_bytes)
    return Header(format="qcow2", disk_bytes=disk_bytes)


def _last_used_cluster(data: bytes, refcounts_at: int, *, cluster_bits: int, refcount_order: int) -> int:
    """Return the last cluster that the first block of reference counts has in use, as far as `data` shows it."""
    block_at = int.from_bytes(data[refcounts_at : refcounts_at + 8])
    used = data[block_at : block_at + (1 << cluster_bits)].rstrip(b"\0") if block_at else b""
    # Each cluster has a reference count of `2 ** refcount_order` bits, so this converts a byte offset to a cluster.
    return max(len(used) - 1, 0) * 8 >> refcount_order


def _unpack_uint64s(table: bytes) -> tuple[int, ...]:
    return struct.unpack_from(f">{len(table) // 8}Q", table)


def _ends_of_data(table: tuple[int, ...], *, cluster_bits: int, left_bytes: int, is_extended: bool) -> Iterator[int]:
    """Yield the file size that each entry of an L2 table needs. `left_bytes` of the disk begin at its first entry."""
    cluster_bytes = 1 << cluster_bits
    # An extended entry has a second number, whose low 32 bits say which of the cluster's 32 parts are in the file.
    entries = zip(table[::2], table[1::2], strict=False) if is_extended else ((entry, 0xFFFF_FFFF) for entry in table)
    for index, (entry, bitmap) in enumerate(entries):
        if entry & _COMPRESSED:
            # The low bits are the offset, and the bits above them count further sectors. The packed data may end
            # anywhere in the last of these.
            more_sectors, offset = divmod(entry % _COMPRESSED, 1 << (62 - (cluster_bits - 8)))
            yield (offset // _SECTOR_BYTES + more_sectors) * _SECTOR_BYTES + 1
        elif entry & _OFFSET_MASK and not entry & _READS_AS_ZEROS:
            stored_bytes = (bitmap & 0xFFFF_FFFF).bit_length() * cluster_bytes // 32
            yield (entry & _OFFSET_MASK) + min(stored_bytes, left_bytes - index * cluster_bytes)


def _end_of_partitions(data: bytes) -> int:
    """Return the size in bytes that a raw disk must have according to its MBR or GPT. 0: unknown."""
    partitions = list(_PARTITION.iter_unpack(data[446:510]))
    if any(active not in (0, 0x80) for active, *_ in partitions):
        return 0  # These bytes are boot code, not a table.
    if data.startswith(b"EFI PART", _SECTOR_BYTES):
        backup_header_sector = int.from_bytes(data[_SECTOR_BYTES + 32 : _SECTOR_BYTES + 40], "little")
        return backup_header_sector * _SECTOR_BYTES
    ends = [start + sectors for _, kind, start, sectors in partitions if kind not in (0, _GPT_PROTECTIVE)]
    return int(max(ends, default=0)) * _SECTOR_BYTES


def _check_not_truncated(needed_bytes: int, file_bytes: int) -> None:
    if needed_bytes > file_bytes:
        raise _unreadable(
            f"is truncated: it has {file_bytes} bytes and needs at least {needed_bytes}; copy it to its server again"
        )


def _unreadable(predicate: str) -> Refused:
    return _refuse("image-unreadable", predicate)


def _refuse(reason: str, predicate: str) -> Refused:
    return Refused(f"the image {predicate}", status=Status.INVALID_ARGUMENT, reason=reason)
