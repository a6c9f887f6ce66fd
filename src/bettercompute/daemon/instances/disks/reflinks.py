"""Files that share their blocks, as XFS and Btrfs allow, and how much of a file is shared.

`st_blocks` counts a shared block for each of its files. But a guest needs a new block to overwrite it, and removing one
file does not free it. The file system can list the shared extents, which takes seconds for a large, fragmented disk.
So an xattr, the mark, stores the length that a file had when it was cloned, and only that range is examined. An
unmarked file counts as sharing nothing.

Clones are not used on ZFS: each would increase the file system's reported size, and that extra space would be sold.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import struct
import tempfile
from pathlib import Path
from typing import Final

from bettercompute.daemon.instances.disks.file_system import is_zfs

__all__: list[str] = []

_MARK: Final = "user.bcd.cloned-bytes"
_CANNOT_CLONE: Final = (errno.ENOTSUP, errno.ENOTTY, errno.ENOSYS, errno.EXDEV, errno.EINVAL)

# From linux/fs.h and linux/fiemap.h.
_FICLONE: Final = 0x40049409
_FS_IOC_FSGETXATTR: Final = 0x801C581F
_FS_IOC_FSSETXATTR: Final = 0x401C5820
_FS_IOC_FIEMAP: Final = 0xC020660B
_FSXATTR: Final = struct.Struct("=II20s")  # flags, extent size, the rest
_FS_XFLAG_EXTSIZE: Final = 0x800
_FIEMAP: Final = struct.Struct("=QQ4xII4x")  # start, length, extents found, extents wanted
_EXTENT: Final = struct.Struct("=Q8xQ16xI12x")  # start, length, flags
_FIEMAP_EXTENT_SHARED: Final = 0x2000

# qemu-img gives its files this hint. Without it, XFS makes an extent for each small write of a guest.
_EXTENT_HINT_BYTES: Final = 1 << 20
# Limits the time that listing one file's extents takes.
_EXTENTS_MAX: Final = 256


def clone(source: Path, target: Path) -> bool:
    """Give the empty `target` the blocks of `source`, and mark it. Return False if unsupported. It blocks."""
    with source.open("rb") as original, target.open("r+b") as copy:
        return not is_zfs(source) and _clone(original.fileno(), copy.fileno())


def can_clone(folder: Path) -> bool:
    """Return whether the file system of a folder has reflinks. It blocks."""
    with tempfile.TemporaryFile(dir=folder) as original, tempfile.TemporaryFile(dir=folder) as copy:
        return not is_zfs(folder) and _clone(original.fileno(), copy.fileno())


def mark_blocks_shared(file: Path | int) -> None:
    """Note that all present blocks of a file may be shared."""
    os.setxattr(file, _MARK, os.stat(file).st_size.to_bytes(8))  # noqa: PTH116 - it may be a descriptor


def shared_bytes(path: Path) -> int:
    """Return an upper bound of a file's shared bytes. Cloned extents beyond `_EXTENTS_MAX` all count as shared."""
    try:
        cloned_bytes = int.from_bytes(os.getxattr(path, _MARK)[:8])
        file = path.open("rb")
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.ENOTSUP, errno.ENOENT):
            return 0
        raise
    answer = bytearray(_FIEMAP.pack(0, cloned_bytes, 0, _EXTENTS_MAX) + bytes(_EXTENTS_MAX * _EXTENT.size))
    with file:
        try:
            fcntl.ioctl(file, _FS_IOC_FIEMAP, answer)
        except OSError:  # NFS and ZFS clone files, but list no extents
            return cloned_bytes
    _, _, count, _ = _FIEMAP.unpack_from(answer)
    extents = list(_EXTENT.iter_unpack(answer[_FIEMAP.size : _FIEMAP.size + count * _EXTENT.size]))
    found_bytes: int = sum(length for _, length, flags in extents if flags & _FIEMAP_EXTENT_SHARED)
    if count == _EXTENTS_MAX:
        last_start, last_length, _ = extents[-1]
        found_bytes += max(cloned_bytes - last_start - last_length, 0)
    return found_bytes


def private_bytes(path: Path) -> int:
    """Return a lower bound of the space that removing this file would free. It is 0 for a missing file."""
    try:
        return max(path.stat().st_blocks * 512 - shared_bytes(path), 0)
    except FileNotFoundError:
        return 0


def _clone(source: int, target: int) -> bool:
    with contextlib.suppress(OSError):  # only XFS has the hint, and only an empty file takes it
        flags, _, rest = _FSXATTR.unpack(fcntl.ioctl(target, _FS_IOC_FSGETXATTR, bytes(_FSXATTR.size)))
        fcntl.ioctl(target, _FS_IOC_FSSETXATTR, _FSXATTR.pack(flags | _FS_XFLAG_EXTSIZE, _EXTENT_HINT_BYTES, rest))
    try:
        fcntl.ioctl(target, _FICLONE, source)
        mark_blocks_shared(target)
    except OSError as error:
        if error.errno not in _CANNOT_CLONE:
            raise
        os.ftruncate(target, 0)  # undo the clone: without the mark, its blocks would count as private
        return False
    return True
