"""The trash, where deleted and rebuilt disks wait before they are destroyed.

A file's name holds its deletion time and its allocation, so a single rename puts it there. An allocation is an
instance's place on this host. UEFI variables and TPM states count as disks here.
"""

from __future__ import annotations

import contextlib
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

from bettercompute.daemon.instances.disks.reflinks import private_bytes
from bettercompute.daemon.instances.folders import COPY_PREFIX, TRASH, make_folder, move
from bettercompute.world import Clock

__all__ = ["Trash"]

_DISK_SUFFIX: Final = ".qcow2"


class _Disk(NamedTuple):
    path: Path
    since_s: float
    """When it was put into the trash."""
    allocation_id: str
    name: str


class Trash:
    """The files `TIME_ALLOCATION_NAME` of one folder. Its methods block."""

    def __init__(self, root: Path, clock: Clock) -> None:
        self.folder = root / TRASH
        self._clock = clock

    def put(self, disk: Path, *, name: str = "") -> None:
        """Move a disk, UEFI variables or a TPM state into the trash. `name` replaces the file's own name."""
        make_folder(self.folder, 0o700)
        now = datetime.fromtimestamp(self._clock.now_ms() // 1000, UTC)
        move(disk, self.folder / f"{now:%Y%m%dT%H%M%SZ}_{disk.parent.name}_{name or disk.name}")

    def disks(self, *, older_than_s: int | None = None) -> list[Path]:
        """Return the disks, the oldest first. Files with foreign names are ignored."""
        now_s = self._clock.now_ms() / 1000
        return [disk.path for disk in self._read() if older_than_s is None or now_s - disk.since_s >= older_than_s]

    def copies(self) -> list[Path]:
        """Return the files that were copied from a disk that stayed in use."""
        return [disk.path for disk in self._read() if disk.name.startswith(COPY_PREFIX)]

    def giving_way(self) -> list[Path]:
        """Return the disks in eviction order.

        A customer who rebuilds again and again must neither push out the disks of others nor fill the host. So an
        allocation's intermediate root disks (all but its oldest and its newest) go first, beginning with the disk that
        was in use for the shortest time. After that, the allocation that has the most bytes in the trash always loses
        its oldest disk.
        """
        allocations: dict[str, list[_Disk]] = {}
        for disk in self._read():
            allocations.setdefault(disk.allocation_id, []).append(disk)
        intermediate: list[tuple[float, Path]] = []  # lifetime, path
        # Sort keys: `held_bytes` (negated, so that the largest comes first), deletion time, path.
        others: list[tuple[int, float, Path]] = []
        for disks in allocations.values():
            roots = [disk for disk in disks if disk.name.startswith("root-") and disk.path.suffix == _DISK_SUFFIX]
            # A root disk was in use from the deletion of the previous one until its own.
            lifetimes_s = {disk.path: disk.since_s - before.since_s for before, disk in pairwise(roots[:-1])}
            intermediate += [(lifetime_s, path) for path, lifetime_s in lifetimes_s.items()]
            held_bytes = 0  # of this disk and the newer disks of its allocation
            for disk in reversed([disk for disk in disks if disk.path not in lifetimes_s]):
                held_bytes += private_bytes(disk.path)
                others.append((-held_bytes, disk.since_s, disk.path))
        return [path for _, path in sorted(intermediate)] + [path for _, _, path in sorted(others)]

    def _read(self) -> list[_Disk]:
        disks = []
        for path in (path for suffix in (_DISK_SUFFIX, ".tpm", ".vars") for path in self.folder.glob(f"*_*_*{suffix}")):
            time, allocation_id, name = path.name.split("_", 2)
            with contextlib.suppress(ValueError):
                disks.append(_Disk(path, datetime.fromisoformat(time).timestamp(), allocation_id, name))
        # Within one second, root-9 comes before root-10, and a disk before the TPM state that may hold its key.
        return sorted(disks, key=lambda disk: (disk.since_s, len(disk.path.stem), disk.path))
