"""Extract, convert and check the UEFI variables of a guest from another platform.

A store is the firmware volume in which OVMF, the UEFI firmware, keeps its variables. Its header has the volume's length
at offset 32 and the signature `_FVH` at offset 40. In the names here, `OLD` means OVMF's 2 MiB build.
"""

from __future__ import annotations

import struct
from typing import Final

__all__: list[str] = []

STORE_BYTES: Final = 540_672
"""The length of the store of OVMF's 4 MiB build, which hosts have."""

_OLD_STORE_BYTES: Final = 131_072
# EFI_SYSTEM_NV_DATA_FV_GUID: the firmware volume holds variables.
_HEAD: Final = bytes(16) + bytes.fromhex("8d2bf1ff96768b4ca9852747075b4f50")
_HEADER_BYTES: Final = 72
_BLOCK_BYTES: Final = 4096
# Where the variables end in each build. An unused block follows, and then the journal of interrupted writes.
_OLD_END, _END = 0xE000, 0x40000
_JOURNAL_HEADER_BYTES: Final = 32


def extract_store(data: bytes) -> bytes:
    """Return the store at the beginning of a disk, without the padding that LVM and ZFS add. Empty: there is none."""
    length = int.from_bytes(data[32:40], "little")
    has_header = data.startswith(_HEAD) and data[40:44] == b"_FVH"
    return data[:length] if has_header and 44 <= length <= len(data) else b""


def convert_to_4mib_layout(store: bytes) -> bytes:
    """Return a store of OVMF's 2 MiB build in the layout of its 4 MiB build, and any other store as it is.

    Only the sizes differ, so boot entries and keys stay. The offsets are those of OVMF's VarStore.fdf.inc.
    """
    if len(store) != _OLD_STORE_BYTES:
        return store
    journal = store[_OLD_END + _BLOCK_BYTES :][:_JOURNAL_HEADER_BYTES]
    variables = store[:_OLD_END].ljust(_END + _BLOCK_BYTES, b"\xff")
    wide = bytearray((variables + journal).ljust(STORE_BYTES, b"\xff"))
    # The volume's length, signature, attributes, header length, checksum, extension, revision and blocks.
    volume = (STORE_BYTES, b"_FVH", 0x4FEFF, _HEADER_BYTES, 0xB8AF, 0, 2, STORE_BYTES // _BLOCK_BYTES, _BLOCK_BYTES)
    struct.pack_into("<Q4sIHHHxBII8x", wide, len(_HEAD), *volume)
    # The header of the variables follows that of the volume: a GUID of 16 bytes, and then their size.
    struct.pack_into("<I", wide, _HEADER_BYTES + 16, _END - _HEADER_BYTES)
    return bytes(wide)


def why_unusable(data: bytes) -> str:
    """Return why a host's firmware cannot use the variables on a disk, as a clause. Empty: it can."""
    return "" if len(extract_store(data)) in (STORE_BYTES, _OLD_STORE_BYTES) else "they are not those of OVMF"
