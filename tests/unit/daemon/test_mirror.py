"""The superblock of a mirror. The part `mirror` of the rack boots an earlier kernel from it."""

import struct

import pytest

from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.ramdisk.mirror import clear_sector_size

MAGIC = 0xA92B4EFC


def member(*, sector_size, checksum):
    """A disk that ends within a block. Its three slots end within a word, and their sum has a carry."""
    superblock = struct.pack("<I212xIII28x4H", MAGIC, checksum, 3, sector_size, 0, 0xFFFF, 1, 0xFFFF)
    return b"data" * 1024 + superblock.ljust(8192 + 512, b"\0")


def test_the_size_of_a_sector_is_cleared_and_the_checksum_follows(tmp_path):
    (disk := tmp_path / "disk").write_bytes(member(sector_size=512, checksum=7))
    clear_sector_size(disk)
    assert disk.read_bytes() == member(sector_size=0, checksum=0xA92A4F01)


def test_a_disk_without_a_superblock_is_not_written(tmp_path):
    (disk := tmp_path / "disk").write_bytes(b"data" * 4096)
    with pytest.raises(HandlerFailed, match="has no superblock"):
        clear_sector_size(disk)
    assert disk.read_bytes() == b"data" * 4096
