"""Measure the thin LVM pool below a file system. The pool may be full while `df` still shows free space.

The kernel's device mapper is asked directly: that takes microseconds, and needs none of LVM's locks.
"""

from __future__ import annotations

import fcntl
import os
import struct
from dataclasses import dataclass
from pathlib import Path
from typing import Final

__all__: list[str] = []

_DEVICES: Final = Path("/sys/dev/block")
_CONTROL: Final = Path("/dev/mapper/control")
_SECTOR_BYTES: Final = 512

# From linux/dm-ioctl.h.
_DM_TABLE_STATUS: Final = 0xC138FD0C
_DM_NOFLUSH_FLAG: Final = 1 << 11  # without it, the pool first commits its metadata
_DM_IOCTL: Final = struct.Struct("=I8xII8xI8xQ264x")  # major version, size, start of the data, flags, device
_DM_TARGET: Final = struct.Struct("=8xQ24x")  # sectors
_DM_VERSION_MAJOR: Final = 4
_ANSWER_BYTES: Final = 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class ThinSpace:
    """The space that a thin pool can give to one of its volumes."""

    total_bytes: int
    """The space that this volume has mapped, plus the pool's free space."""
    available_bytes: int


def thin_space(device: int) -> ThinSpace | None:
    """Return the space of the thin volume that is, or is below, this device. None: there is none. It blocks."""
    try:
        if (found := _volume_and_pool(_DEVICES / f"{os.major(device)}:{os.minor(device)}")) is None:
            return None
        volume_folder, pool_folder = found
        _, volume = _status(volume_folder)
        pool_bytes, pool = _status(pool_folder)
    except FileNotFoundError, PermissionError:  # as in a container
        return None
    return parse_thin_status(volume=volume, pool=pool, pool_bytes=pool_bytes)


def parse_thin_status(*, volume: str, pool: str, pool_bytes: int) -> ThinSpace:
    """Read the two status lines. See the kernel's Documentation/admin-guide/device-mapper/thin-provisioning.rst."""
    try:
        mapped_bytes = int(volume.partition(" ")[0]) * _SECTOR_BYTES
        _, metadata, data, _, mode, *_ = pool.split()
        free_bytes = _free_part(pool_bytes, data)
        mappable_bytes = _free_part(pool_bytes, metadata)  # an estimate of the data that the free metadata can map
    except ValueError:  # the status of a broken pool is just `Fail` or `Error`
        return ThinSpace(total_bytes=pool_bytes, available_bytes=0)
    # A pool whose metadata is full takes no more data either.
    available_bytes = 0 if mode == "ro" else min(free_bytes, mappable_bytes)
    return ThinSpace(total_bytes=mapped_bytes + free_bytes, available_bytes=available_bytes)


def _free_part(size_bytes: int, blocks: str) -> int:
    """Scale a size by the free fraction of `blocks`, which has the form USED/TOTAL."""
    used, total = map(int, blocks.split("/"))
    return size_bytes * (total - used) // total


def _volume_and_pool(device: Path) -> tuple[Path, Path] | None:
    """Return the sysfs folders of the thin volume and its pool, looking through layers such as LUKS."""
    for lower in device.glob("slaves/*"):
        if (uuid := lower / "dm/uuid").exists() and uuid.read_bytes().endswith(b"-tpool\n"):
            return device, lower
        if found := _volume_and_pool(lower):
            return found
    return None


def _status(device: Path) -> tuple[int, str]:
    """Return the size and the status line of a mapped device."""
    number = os.makedev(*map(int, (device / "dev").read_text().split(":")))
    answer = bytearray(_ANSWER_BYTES)
    _DM_IOCTL.pack_into(answer, 0, _DM_VERSION_MAJOR, _ANSWER_BYTES, _DM_IOCTL.size, _DM_NOFLUSH_FLAG, number)
    with _CONTROL.open("rb", buffering=0) as control:
        fcntl.ioctl(control, _DM_TABLE_STATUS, answer)
    _, _, data_start, _, _ = _DM_IOCTL.unpack_from(answer)
    target = answer[data_start:]
    (sectors,) = _DM_TARGET.unpack_from(target)
    status_line = target[_DM_TARGET.size :].partition(b"\0")[0].decode()
    return sectors * _SECTOR_BYTES, status_line
