"""The trash, where deleted and rebuilt disks wait before they are destroyed.

A file's name says when it came and where from, so a single rename puts it there.
"""

from __future__ import annotations

import contextlib
from datetime import UTC, datetime
from pathlib import Path

from bettercompute.daemon.instances.folders import TRASH, make_folder, move
from bettercompute.world import Clock

__all__ = ["Trash"]


class Trash:
    """The files `TIME_ALLOCATION_NAME` of one folder. Its methods block."""

    def __init__(self, root: Path, clock: Clock) -> None:
        self.folder = root / TRASH
        self._clock = clock

    def put(self, disk: Path) -> None:
        """Move a disk out of the folder of its allocation."""
        make_folder(self.folder, 0o700)
        now = datetime.fromtimestamp(self._clock.now_ms() // 1000, UTC)
        move(disk, self.folder / f"{now:%Y%m%dT%H%M%SZ}_{disk.parent.name}_{disk.name}")

    def disks(self, *, older_than_s: int | None = None) -> list[Path]:
        """Return the disks, the oldest first. A file that somebody else has put there is none."""
        found = []
        for path in sorted(self.folder.glob("*_*_*.qcow2")):
            with contextlib.suppress(ValueError):
                since_s = datetime.fromisoformat(path.name.partition("_")[0]).timestamp()
                if older_than_s is None or self._clock.now_ms() / 1000 - since_s >= older_than_s:
                    found.append(path)
        return found
