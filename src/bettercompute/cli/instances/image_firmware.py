"""Find out from an image's partition table which firmware boots it.

The result only chooses a default, so unreadable data means "unknown" and is no error. The layout of qcow2 is in QEMU's
docs/interop/qcow2.txt.
"""

from __future__ import annotations

import zlib
from compression import zstd
from typing import Final, Literal

from bettercompute.metal.partitions import MIB, Read, read_table
from bettercompute.vms.images.image_header import Header

__all__: list[str] = []

# Bits of the entries in qcow2's L1 and L2 tables, which map the disk's clusters to offsets in the file.
_OFFSET_MASK: Final = 0x00FF_FFFF_FFFF_FE00
_COMPRESSED: Final = 1 << 62
_READS_AS_ZEROS: Final = 1
# An incompatible feature in the header: L2 entries have 16 bytes.
_EXTENDED_L2: Final = 1 << 4
_SECTOR_BYTES: Final = 512
_ZSTD_MAGIC: Final = b"\x28\xb5\x2f\xfd"


def detect_required_firmware(read: Read, header: Header) -> Literal["bios", "uefi"] | None:
    """Return the firmware that a disk needs. None: both boot it, or it is unknown. `read` reads the image's file."""
    start = read(0, MIB) if header.format == "raw" else _start_of_qcow2(read)
    table = read_table(lambda offset, length: start[offset : offset + length])
    if table is None or not table.partitions:
        return None
    has_efi_partition = any(partition.efi_system for partition in table.partitions)
    if has_efi_partition == table.has_boot_code:  # it has what both UEFI and a BIOS need, or neither
        return None
    return "uefi" if has_efi_partition else "bios"


def _start_of_qcow2(read: Read) -> bytes:
    """Return the first MiB of the disk, with zeros for what cannot be read. `read_header` has checked the header."""

    def number(offset: int, length: int = 8) -> int:
        return int.from_bytes(read(offset, length))

    version = number(4, 4)
    cluster_bits = number(20, 4)
    l1_size = number(36, 4)
    l1_table_offset = number(40)
    incompatible_features = number(72) if version == 3 else 0
    entry_bytes = 16 if incompatible_features & _EXTENDED_L2 else 8
    cluster_bytes = 1 << cluster_bits
    clusters = []
    for index in range(max(1, MIB // cluster_bytes)):
        # An L1 entry points to an L2 table, which fills one cluster. An L2 entry points to a cluster of data.
        l1_index, l2_index = divmod(index, cluster_bytes // entry_bytes)
        l2_table_offset = number(l1_table_offset + 8 * l1_index) & _OFFSET_MASK if l1_index < l1_size else 0
        entry = number(l2_table_offset + entry_bytes * l2_index) if l2_table_offset else 0
        clusters.append(_cluster(read, entry, cluster_bits).ljust(cluster_bytes, b"\0"))
    return b"".join(clusters)


def _cluster(read: Read, entry: int, cluster_bits: int) -> bytes:
    """Return the data of the cluster that an L2 entry describes. Empty: it is all zeros or unreadable."""
    if not entry & _COMPRESSED:
        offset = entry & _OFFSET_MASK
        return read(offset, 1 << cluster_bits) if offset and not entry & _READS_AS_ZEROS else b""
    # The low bits are the offset of the packed data. The bits above them, up to the flags, count its further sectors.
    offset_bits = 62 - (cluster_bits - 8)  # `x` in the specification's "Compressed Clusters Descriptor"
    without_flags = entry % _COMPRESSED
    more_sectors, offset = divmod(without_flags, 1 << offset_bits)
    packed = read(offset, (1 + more_sectors) * _SECTOR_BYTES)
    # qcow2 packs a cluster with zstd, or with deflate without a header, which zlib selects by a negative window size.
    decompressor = zstd.ZstdDecompressor() if packed.startswith(_ZSTD_MAGIC) else zlib.decompressobj(-15)
    try:
        return decompressor.decompress(packed, 1 << cluster_bits)
    except zlib.error, zstd.ZstdError:
        return b""
