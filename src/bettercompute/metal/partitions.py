"""Read partition tables, and move an image's table onto a disk with one more partition at the end.

The formats are MBR and GPT: see chapter 5 of the UEFI specification. A table is changed here and not by sgdisk, because
a deployment must hold the result in memory until the rest of the disk is written.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeAlias

__all__ = [
    "LARGE_SECTOR_BYTES",
    "MIB",
    "DiskFull",
    "Layout",
    "Partition",
    "Read",
    "Table",
    "TableFull",
    "has_free_entry",
    "lay_out",
    "read_table",
    "uuid_text",
    "with_large_sectors",
]

Read: TypeAlias = Callable[[int, int], bytes]
"""`read(offset, length)` returns `length` bytes, or fewer at the end of the disk."""

MIB: Final = 1 << 20
LARGE_SECTOR_BYTES: Final = 4_096

_MBR_BYTES: Final = 512
_MBR_SLOTS: Final = range(446, 510, 16)
_MBR_ENTRY: Final = struct.Struct("<B3sB3sII")  # flags, first CHS, type, last CHS, first sector, sectors
_MBR_SECTORS_MAX: Final = 0xFFFF_FFFF
_MBR_TYPE_OFFSET: Final = 4  # within an entry; the type 0 marks a free entry
_BOOT_CODE_BYTES: Final = 440
_BEYOND_CHS: Final = b"\xfe\xff\xff"
_PROTECTIVE: Final = 0xEE
_MBR_EFI_SYSTEM: Final = 0xEF
_MBR_FAT: Final = 0x0E

_GPT_ENTRY: Final = struct.Struct("<16s16sQQQ72s")  # type, id, first sector, last sector, flags, name
_GPT_EFI_SYSTEM: Final = bytes.fromhex("28732ac11ff8d211ba4b00a0c93ec93b")
_GPT_BIOS_BOOT: Final = b"Hah!IdontNeedEFI"
_GPT_LINUX_DATA: Final = bytes.fromhex("af3dc60f838472478e793d69d8477de4")
_GPT_HEADER_BYTES_MIN: Final = 92
_GPT_ENTRIES_BYTES_MAX: Final = MIB // 2
_PLAUSIBLE_OFFSET_LIMIT: Final = 1 << 62


class TableFull(Exception):
    """Every entry of the table is in use."""


class DiskFull(Exception):
    """The disk is too small for the image and another partition."""

    def __init__(self, needed_bytes: int) -> None:
        super().__init__(f"{needed_bytes} bytes are needed")
        self.needed_bytes = needed_bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class Partition:
    """One entry of a table."""

    number: int
    start_bytes: int
    size_bytes: int
    uuid: str
    """The partition's id, as Linux writes it in `root=PARTUUID=`. Empty: the MBR has no disk id."""
    efi_system: bool
    bios_boot: bool = False
    """It holds the rest of a BIOS's loader, and no file system."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Table:
    """A disk's table. Logical partitions of an MBR are left out."""

    sector_bytes: int
    has_boot_code: bool
    """Whether a BIOS finds a program in the first sector."""
    partitions: tuple[Partition, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """The partition tables for a disk with an image's partitions and one added partition."""

    head: bytes
    """The first MiB."""
    backup: bytes
    """The backup GPT, which ends with the disk. Empty for an MBR."""
    added_start_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class _Gpt:
    sector_bytes: int
    header: bytes
    entries_offset: int
    entries: bytes
    entry_bytes: int

    def slots(self) -> range:
        return range(0, len(self.entries), self.entry_bytes)

    def free_slot(self) -> int | None:
        """Return the offset of the first free entry: its first 16 bytes, the partition type, are zero."""
        return next((slot for slot in self.slots() if not any(self.entries[slot : slot + 16])), None)


def read_table(read: Read) -> Table | None:
    """Return a disk's table, or None if it has none or a damaged one."""
    mbr = read(0, _MBR_BYTES)
    if mbr[510:] != b"\x55\xaa":
        return None
    has_boot_code = any(mbr[:_BOOT_CODE_BYTES])
    if not _is_protective(mbr):
        return Table(sector_bytes=_MBR_BYTES, has_boot_code=has_boot_code, partitions=_mbr_partitions(mbr))
    if (gpt := _read_gpt(read)) is None:
        return None
    return Table(sector_bytes=gpt.sector_bytes, has_boot_code=has_boot_code, partitions=_gpt_partitions(gpt))


def has_free_entry(head: bytes) -> bool:
    """Return whether `lay_out` could add a partition to the table in an image's first MiB."""
    if not _is_protective(head):
        return any(not head[slot + _MBR_TYPE_OFFSET] for slot in _MBR_SLOTS)
    gpt = _gpt_in(head)
    return gpt is not None and gpt.free_slot() is not None


def lay_out(head: bytes, *, image_bytes: int, disk_bytes: int, added_bytes: int, name: str, guid: bytes) -> Layout:
    """Fit the table in an image's first MiB to a disk, and add a partition at the end of the addressable space.

    The space between stays free, so that the image's last partition can grow. `name` and `guid` are for a GPT. The
    caller has checked that `read_table` finds a table in `head`. Raises `DiskFull` or `TableFull`.
    """
    changed = bytearray(head)
    gpt = _gpt_in(head)
    addressable_bytes = disk_bytes if gpt else min(disk_bytes, _MBR_SECTORS_MAX * _MBR_BYTES)
    start_bytes = (addressable_bytes - MIB - added_bytes) // MIB * MIB  # the last MiB is for the backup GPT
    if start_bytes < image_bytes:
        padding_bytes = -image_bytes % MIB  # up to the next whole MiB
        raise DiskFull(image_bytes + padding_bytes + added_bytes + MIB)
    sector_bytes = gpt.sector_bytes if gpt else _MBR_BYTES
    first, sectors = start_bytes // sector_bytes, added_bytes // sector_bytes
    if gpt is None:
        slot = next((slot for slot in _MBR_SLOTS if not head[slot + _MBR_TYPE_OFFSET]), None)
        if slot is None:
            raise TableFull
        _MBR_ENTRY.pack_into(changed, slot, 0, _BEYOND_CHS, _MBR_FAT, _BEYOND_CHS, first, sectors)
        return Layout(head=bytes(changed), backup=b"", added_start_bytes=start_bytes)
    entry = _GPT_ENTRY.pack(_GPT_LINUX_DATA, guid, first, first + sectors - 1, 0, name.encode("utf-16-le"))
    backup = _move_gpt(changed, gpt, entry=entry, last_sector=disk_bytes // sector_bytes - 1)
    return Layout(head=bytes(changed), backup=backup, added_start_bytes=start_bytes)


def with_large_sectors(head: bytes) -> bytes:
    """Return an image's first MiB with a GPT that counts in sectors of 4,096 bytes, for `lay_out`.

    No partition moves. The boot code and the BIOS boot partition are dropped, because they count in 512-byte sectors.
    Raises ValueError with the reason.
    """
    gpt = _gpt_in(head)
    if gpt is None or gpt.sector_bytes != _MBR_BYTES:
        raise ValueError("it has no GPT")
    ratio = LARGE_SECTOR_BYTES // _MBR_BYTES
    entries = bytearray(gpt.entries)
    for number, slot in enumerate(gpt.slots(), 1):
        kind, _, first, last, _, _ = _GPT_ENTRY.unpack_from(entries, slot)
        if kind == _GPT_BIOS_BOOT:
            entries[slot : slot + gpt.entry_bytes] = bytes(gpt.entry_bytes)
        elif any(kind):
            starts_in_mid_sector = first % ratio != 0
            starts_in_head = first * _MBR_BYTES < MIB
            is_below_one_sector = last + 1 - first < ratio
            if starts_in_mid_sector or starts_in_head or is_below_one_sector:
                raise ValueError(f"its partition {number} is not aligned")
            struct.pack_into("<QQ", entries, slot + 32, first // ratio, (last + 1) // ratio - 1)  # first, last sector
    header = bytearray(gpt.header)
    entries_sectors = -(-len(entries) // LARGE_SECTOR_BYTES)  # rounded up
    struct.pack_into("<Q", header, 40, 2 + entries_sectors)  # the first usable sector
    struct.pack_into("<Q", header, 72, 2)  # the first sector of the entries
    struct.pack_into("<I", header, 88, zlib.crc32(entries))  # the checksum of the entries
    protective = _MBR_ENTRY.pack(0, b"\0\2\0", _PROTECTIVE, _BEYOND_CHS, 1, _MBR_SECTORS_MAX)
    # The new MBR has no boot code, the protective entry, three free entries and the signature.
    mbr = (bytes(_MBR_SLOTS.start) + protective).ljust(_MBR_SLOTS.stop, b"\0") + b"\x55\xaa"
    sectors = (part.ljust(LARGE_SECTOR_BYTES, b"\0") for part in (mbr, _with_checksum(bytes(header))))
    return b"".join([*sectors, entries]).ljust(MIB, b"\0")


def uuid_text(data: bytes) -> str:
    """Return 16 bytes in the usual groups."""
    return "-".join(data[start:end].hex() for start, end in ((0, 4), (4, 6), (6, 8), (8, 10), (10, 16)))


def _guid_text(data: bytes) -> str:
    """Return a GUID of UEFI, whose first three groups are little-endian."""
    return uuid_text(data[3::-1] + data[5:3:-1] + data[7:5:-1] + data[8:])


def _is_protective(mbr: bytes) -> bool:
    """Return whether the MBR only stands in for a GPT."""
    return any(mbr[slot + _MBR_TYPE_OFFSET] == _PROTECTIVE for slot in _MBR_SLOTS)


def _mbr_partitions(mbr: bytes) -> tuple[Partition, ...]:
    disk_id = int.from_bytes(mbr[440:444], "little")
    return tuple(
        Partition(
            number=number,
            start_bytes=first * _MBR_BYTES,
            size_bytes=sectors * _MBR_BYTES,
            uuid=f"{disk_id:08x}-{number:02x}" if disk_id else "",
            efi_system=kind == _MBR_EFI_SYSTEM,
        )
        for number, (_, _, kind, _, first, sectors) in enumerate(_MBR_ENTRY.iter_unpack(mbr[446:510]), 1)
        if kind and sectors
    )


def _gpt_partitions(gpt: _Gpt) -> tuple[Partition, ...]:
    entries = (_GPT_ENTRY.unpack_from(gpt.entries, slot) for slot in gpt.slots())
    return tuple(
        Partition(
            number=number,
            start_bytes=first * gpt.sector_bytes,
            size_bytes=(last + 1 - first) * gpt.sector_bytes,
            uuid=_guid_text(guid),
            efi_system=kind == _GPT_EFI_SYSTEM,
            bios_boot=kind == _GPT_BIOS_BOOT,
        )
        for number, (kind, guid, first, last, _, _) in enumerate(entries, 1)
        if any(kind) and first <= last and last * gpt.sector_bytes < _PLAUSIBLE_OFFSET_LIMIT
    )


def _gpt_in(head: bytes) -> _Gpt | None:
    """Return the GPT in an image's first MiB. None: the image has only an MBR, or its GPT is damaged."""
    return _read_gpt(lambda offset, length: head[offset : offset + length]) if _is_protective(head) else None


def _read_gpt(read: Read) -> _Gpt | None:
    """Return the primary GPT if its checksums are right. It is in sector 1, so its offset gives the sector size."""
    for sector_bytes in (512, 4096):
        sector = read(sector_bytes, sector_bytes)
        if len(sector) < sector_bytes or not sector.startswith(b"EFI PART"):
            continue
        (header_bytes,) = struct.unpack_from("<I", sector, 12)
        entries_sector, count, entry_bytes, entries_crc = struct.unpack_from("<QIII", sector, 72)
        offset, length = entries_sector * sector_bytes, count * entry_bytes
        if not _GPT_HEADER_BYTES_MIN <= header_bytes <= sector_bytes or entry_bytes < _GPT_ENTRY.size:
            continue
        if entries_sector < 2 or length > _GPT_ENTRIES_BYTES_MAX or offset + length > MIB:
            continue
        header, entries = sector[:header_bytes], read(offset, length)
        if _with_checksum(header) == header and len(entries) == length and zlib.crc32(entries) == entries_crc:
            return _Gpt(
                sector_bytes=sector_bytes,
                header=header,
                entries_offset=offset,
                entries=entries,
                entry_bytes=entry_bytes,
            )
    return None


def _move_gpt(head: bytearray, gpt: _Gpt, *, entry: bytes, last_sector: int) -> bytes:
    """Add an entry to the GPT in `head`, let that GPT end at `last_sector`, and return its backup."""
    slot = gpt.free_slot()
    if slot is None:
        raise TableFull
    entries = gpt.entries[:slot] + entry.ljust(gpt.entry_bytes, b"\0") + gpt.entries[slot + gpt.entry_bytes :]
    entries_sectors = -(-len(entries) // gpt.sector_bytes)  # rounded up
    backup_sector = last_sector - entries_sectors

    def header(*, own: int, other: int, entries_sector: int) -> bytes:
        fields = bytearray(gpt.header)
        struct.pack_into("<QQ", fields, 24, own, other)  # the sectors of this header and of the other copy
        struct.pack_into("<Q", fields, 48, backup_sector - 1)  # the last usable sector
        struct.pack_into("<Q", fields, 72, entries_sector)
        struct.pack_into("<I", fields, 88, zlib.crc32(entries))
        return _with_checksum(bytes(fields)).ljust(gpt.sector_bytes, b"\0")

    primary = header(own=1, other=last_sector, entries_sector=gpt.entries_offset // gpt.sector_bytes)
    head[gpt.sector_bytes : 2 * gpt.sector_bytes] = primary
    head[gpt.entries_offset : gpt.entries_offset + len(entries)] = entries
    used = [slot for slot in _MBR_SLOTS if head[slot + _MBR_TYPE_OFFSET]]
    # Extend the protective entry to the whole disk, unless the MBR is a hybrid, which has further entries.
    if len(used) == 1:
        struct.pack_into("<I", head, used[0] + 12, min(last_sector, _MBR_SECTORS_MAX))  # its number of sectors
    padded = entries.ljust(entries_sectors * gpt.sector_bytes, b"\0")
    return padded + header(own=last_sector, other=1, entries_sector=backup_sector)


def _with_checksum(header: bytes) -> bytes:
    """Return a GPT header with its CRC32 in bytes 16 to 19, computed with those bytes set to zero."""
    return header[:16] + zlib.crc32(header[:16] + bytes(4) + header[20:]).to_bytes(4, "little") + header[20:]
