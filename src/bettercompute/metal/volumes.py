"""What a boot looks for on a disk: the names by which Linux finds volumes, and the loader that UEFI starts.

It reads superblocks and mounts nothing, so a site agent can use it on an image file, and a ramdisk can use it on disks
that it must not change.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from bettercompute.metal.partitions import (
    LARGE_SECTOR_BYTES,
    MIB,
    Partition,
    Read,
    read_table,
    uuid_text,
    with_large_sectors,
)

__all__ = ["CIDATA", "EFI_LOADER", "loader_partition", "volume_names", "why_small_sectors"]

# The label of the volume from which cloud-init reads its seed.
CIDATA: Final = "CIDATA"
EFI_LOADER: Final = r"\EFI\BOOT\BOOTX64.EFI"

_FOLDER_ENTRY_BYTES: Final = 32
_FOLDER_CLUSTERS_MAX: Final = 16


@dataclass(frozen=True, slots=True)
class _Superblock:
    """Offsets from the start of a volume."""

    magic: bytes
    magic_at: int
    uuid_at: int
    label_at: int
    label_bytes: int


_SUPERBLOCKS: Final = (
    _Superblock(b"\x53\xef", magic_at=0x438, uuid_at=0x468, label_at=0x478, label_bytes=16),  # ext2 to ext4
    _Superblock(b"XFSB", magic_at=0, uuid_at=32, label_at=108, label_bytes=12),
    _Superblock(b"_BHRfS_M", magic_at=0x10040, uuid_at=0x10020, label_at=0x1012B, label_bytes=256),
)


def volume_names(read: Read) -> set[str]:
    """Return the names of a disk's volumes as fstab writes them: `LABEL=…`, `UUID=…` and `PARTUUID=…`.

    FAT labels other than `CIDATA` are left out: no root file system is FAT, and many disks have the label `EFI`.
    """
    table = read_table(read)
    partitions = table.partitions if table else ()
    names = {f"PARTUUID={partition.uuid}" for partition in partitions if partition.uuid}
    # The offset 0 finds a file system that fills a disk without partitions.
    for start_bytes in {0, *(partition.start_bytes for partition in partitions)}:
        names.update(_file_system_names(_within(read, start_bytes)))
    return names


def loader_partition(read: Read) -> Partition | None:
    """Return the EFI system partition that has `EFI_LOADER`."""
    table = read_table(read)
    for partition in table.partitions if table else ():
        if partition.efi_system and _fat_has(_within(read, partition.start_bytes), EFI_LOADER):
            return partition
    return None


def why_small_sectors(read: Read) -> str:
    """Return why an image cannot be adapted to sectors of 4,096 bytes. Empty: it can.

    Its table and its EFI system partitions are recreated. Every other volume must work unchanged.
    """
    try:
        with_large_sectors(read(0, MIB).ljust(MIB, b"\0"))  # only to learn whether the table can be converted
    except ValueError as error:
        return str(error)
    table = read_table(read)
    for partition in table.partitions if table else ():
        if not (partition.efi_system or partition.bios_boot):
            unit_bytes = _smallest_unit(_within(read, partition.start_bytes))
            if unit_bytes is None:
                return f"its partition {partition.number} has neither ext4, XFS, Btrfs nor swap"
            if unit_bytes < LARGE_SECTOR_BYTES:
                return f"the file system of its partition {partition.number} counts in {unit_bytes:,} bytes"
    return ""


def _smallest_unit(read: Read) -> int | None:
    """Return the smallest unit in bytes in which a volume reads or writes. None: its file system is not known."""
    ext, xfs, btrfs = (
        read(superblock.magic_at, len(superblock.magic)) == superblock.magic for superblock in _SUPERBLOCKS
    )
    if ext:
        return 1_024 << min(int.from_bytes(read(0x418, 4), "little"), 6)  # s_log_block_size
    if xfs:
        return int.from_bytes(read(102, 2))  # sb_sectsize
    if btrfs:
        return int.from_bytes(read(0x10090, 4), "little")  # sectorsize
    is_unused = not any(read(0, MIB))  # all zeros, like the PowerPC boot partition in Fedora's images
    return LARGE_SECTOR_BYTES if is_unused or read(4_086, 10) == b"SWAPSPACE2" else None  # swap counts in pages


def _within(read: Read, start_bytes: int) -> Read:
    return lambda offset, length: read(start_bytes + offset, length)


def _file_system_names(read: Read) -> Iterator[str]:
    for superblock in _SUPERBLOCKS:
        if read(superblock.magic_at, len(superblock.magic)) == superblock.magic:
            if any(uuid := read(superblock.uuid_at, 16)):
                yield f"UUID={uuid_text(uuid)}"
            if label := read(superblock.label_at, superblock.label_bytes).partition(b"\0")[0]:
                yield f"LABEL={label.decode(errors='replace')}"
    # The label's place in FAT16, in FAT32 and in ISO 9660.
    if any(read(offset, 11).upper() == CIDATA.encode().ljust(11) for offset in (43, 71, 0x8028)):
        yield f"LABEL={CIDATA}"


def _fat_has(read: Read, path: str) -> bool:
    """Return whether a FAT file system has this path, which consists of 8.3 names."""
    boot_sector = read(0, 48).ljust(48, b"\0")
    # The volume has reserved sectors, then its allocation tables (FATs), the root folder unless it is FAT32, and data.
    sector_bytes, cluster_sectors, reserved_sectors, fat_count, root_entries, sectors, _, fat_sectors = (
        struct.unpack_from("<HBHBHHBH", boot_sector, 11)
    )
    # The 32-bit counts apply where the 16-bit ones are 0. Only FAT32 has a `root_cluster`.
    large_sectors, large_fat_sectors, _, root_cluster = struct.unpack_from("<IIII", boot_sector, 32)
    if sector_bytes not in {512, 1024, 2048, 4096} or not cluster_sectors:
        return False
    cluster_bytes = cluster_sectors * sector_bytes
    root_at = (reserved_sectors + fat_count * (fat_sectors or large_fat_sectors)) * sector_bytes
    data_at = root_at + root_entries * _FOLDER_ENTRY_BYTES
    clusters = ((sectors or large_sectors) * sector_bytes - data_at) // cluster_bytes
    # The width of an entry in the allocation table: FAT32, FAT16 or FAT12. The limit 4085 is the specification's.
    if not fat_sectors:
        bits = 32
    elif clusters >= 4085:
        bits = 16
    else:
        bits = 12

    def read_folder(cluster: int) -> bytes:
        """Return a folder's entries by following its chain of clusters. Data clusters are numbered from 2."""
        content = b""
        while 2 <= cluster < clusters + 2 and len(content) < _FOLDER_CLUSTERS_MAX * cluster_bytes:
            content += read(data_at + (cluster - 2) * cluster_bytes, cluster_bytes).ljust(cluster_bytes, b"\0")
            # Look up the next cluster. A FAT12 entry may begin in mid-byte, and a FAT32 entry uses only 28 bits.
            byte_offset, bit_offset = divmod(cluster * bits, 8)
            link = int.from_bytes(read(reserved_sectors * sector_bytes + byte_offset, 4), "little")
            mask = (1 << min(bits, 28)) - 1
            cluster = (link >> bit_offset) & mask
        return content

    if bits == 32:
        content = read_folder(root_cluster)
    else:  # the root folder has a fixed place before the data
        root_bytes = data_at - root_at
        content = read(root_at, root_bytes).ljust(root_bytes, b"\0")
    for name in path.split("\\")[1:]:
        stem, _, extension = name.partition(".")
        entries = (content[at : at + _FOLDER_ENTRY_BYTES] for at in range(0, len(content), _FOLDER_ENTRY_BYTES))
        short_name = f"{stem:8}{extension:3}".encode()
        # An entry has 11 bytes of name, and then attributes. Their bit 3 marks the volume's label, which may be `EFI`.
        entry = next((entry for entry in entries if entry[:11] == short_name and not entry[11] & 8), None)
        if entry is None:
            return False
        # The entry's first cluster: the low 16 bits, and in FAT32 also the high 16 bits.
        first_cluster = int.from_bytes(entry[26:28] + (entry[20:22] if bits == 32 else b""), "little")
        content = read_folder(first_cluster)
    return True
