"""Estimate how much data is on the disk of a VM that is being imported.

A host that overcommits its storage needs only that much free space for the disk. If the amount cannot be determined,
the disk's full size is used.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import math
import os
import random
import stat
from fractions import Fraction
from pathlib import Path
from typing import Final

from bettercompute.cli.disk_sources import SourceDisk, open_source_disk
from bettercompute.cli.instances.importing.programs import output_of
from bettercompute.errors import Refused, Unavailable
from bettercompute.protocol.disk_frames import CHUNK_BYTES
from bettercompute.transport.disks.devices import Device, Extent

__all__: list[str] = []

# Reading this many samples takes a few seconds on a hard disk.
_SAMPLES: Final = 512
_ZVOLS: Final = Path("/dev/zvol")
_LVS: Final = (
    *("lvs", "--noheadings", "--nosuffix", "--units=b", "--separator=,"),
    "--options=lv_kernel_major,lv_kernel_minor,vg_name,lv_name,segtype,pool_lv,origin,lv_size,data_percent",
)


async def copy_bytes(source: SourceDisk, *, size_bytes: int) -> int:
    """Return the space that the copy of a disk will take on its new host.

    The usage that the old storage reports can be several times too low. The copy is allocated in larger clusters, so
    one 8 KiB block of a zvol can take a whole cluster, and the original may be compressed. So this also samples how
    many clusters hold data, which is accurate to a few percent of the disk's size.
    """
    stored_bytes = await asyncio.to_thread(data_bytes, source, size_bytes=size_bytes)
    if stored_bytes == size_bytes:  # the disk is full, or its usage is unknown
        return size_bytes
    try:
        async with open_source_disk(source) as device:
            return max(stored_bytes, await asyncio.to_thread(_sampled_bytes, device))
    except OSError:
        return size_bytes


def data_bytes(source: SourceDisk, *, size_bytes: int) -> int:
    """Return the usage that the storage reports for a disk and its backing files, at most `size_bytes`."""
    # The usage of a disk that is no local path, such as one on Ceph, is not known.
    if not source.name.startswith("/"):
        return size_bytes
    paths = {path.resolve() for path in map(Path, {source.name, *source.other_files}) if path.exists()}
    usages = [_data_bytes_in(path) for path in paths]
    if None in usages:  # the usage of one file is unknown
        return size_bytes
    return min(sum(filter(None, usages)), size_bytes)


def thin_volume_data_bytes(device: int) -> int | None:
    """Return the data in the thin LVM or ZFS volume with this device number. None: it is not known."""
    with contextlib.suppress(Refused, Unavailable, OSError, ValueError):
        zvols = (link for link in _ZVOLS.rglob("*") if link.exists() and link.stat().st_rdev == device)
        if zvol := next(zvols, None):
            # `referenced` would be the size after compression.
            return int(output_of("zfs", "get", "-Hpo", "value", "logicalreferenced", str(zvol.relative_to(_ZVOLS))))
        return _thin_lvm_data_bytes(output_of(*_LVS), device)
    return None


def _thin_lvm_data_bytes(report: str, device: int) -> int | None:
    """Return the data in a thin LVM volume, from the output of `_LVS`. None: it is not known."""
    rows = [line.strip().split(",") for line in report.splitlines() if ",thin," in line]
    origins = {(group, pool, name): origin for _, _, group, name, _, pool, origin, *_ in rows}
    for major, minor, group, _name, _segment_type, pool, origin, size, percent in rows:
        if (int(major), int(minor)) != (os.major(device), os.minor(device)):
            continue
        # A snapshot's origin may itself be a snapshot. Follow that chain until it ends (an empty name) or leaves the
        # thin pool, which LVM calls an external origin.
        external_origin = origin
        while (group, pool, external_origin) in origins:
            external_origin = origins.pop((group, pool, external_origin))
        share = (Fraction(percent) + Fraction("0.01")) / 100  # lvs rounds the percentage, so take its upper bound
        if external_origin:  # `data_percent` does not count the data that is read from an external origin
            return None
        return math.ceil(int(size) * share)
    return None


def _sampled_bytes(device: Device) -> int:
    """Estimate the bytes in nonzero clusters, by reading a random cluster from each of `_SAMPLES` equal parts.

    The random seed is fixed, so that a dry run and the real import get the same estimate.
    """
    clusters = math.ceil(device.size_bytes / CHUNK_BYTES)
    rng = random.Random(0)  # noqa: S311 - it guards nothing
    count = min(clusters, _SAMPLES)
    extents = []
    for part in range(count):
        first_cluster, end_cluster = clusters * part // count, clusters * (part + 1) // count
        offset = CHUNK_BYTES * rng.randrange(first_cluster, end_cluster)
        extents.append(Extent(offset, min(CHUNK_BYTES, device.size_bytes - offset)))
    nonzero_count = sum(data != bytes(len(data)) for data in device.read(extents))
    return device.size_bytes * nonzero_count // count


def _data_bytes_in(path: Path) -> int | None:
    status = path.stat()
    if stat.S_ISBLK(status.st_mode):
        return thin_volume_data_bytes(status.st_rdev)
    # Sum the data extents: the file's block count is too low where ZFS or Btrfs compresses it. A file system without
    # sparse files reports one extent.
    found_bytes = end = 0
    try:
        with path.open("rb", buffering=0) as file:
            while True:
                start = file.seek(end, os.SEEK_DATA)
                end = file.seek(start, os.SEEK_HOLE)
                found_bytes += end - start
    except OSError as error:
        # ENXIO from SEEK_DATA means that no more data follows.
        return found_bytes if error.errno == errno.ENXIO else None
