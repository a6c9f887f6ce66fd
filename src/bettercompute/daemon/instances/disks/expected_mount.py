"""Notice that the file system of the disks is not mounted, by remembering where it was mounted.

An empty mount point looks like a new host's folder, and disks that are written there vanish when the file system
returns. Only paths are remembered, because device numbers change at a boot, and a disk may be replaced.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.kernel_text import MOUNTINFO, MountPoint, mount_points
from bettercompute.pki.durable_files import LocalFiles, replace_file

__all__: list[str] = []

# In the state folder. It holds `[instances] folder` and its mount point, separated by a NUL.
MOUNT_FILE: Final = "instances-mount"


def find_missing_mount(folder: Path, *, record: Path, root: HostRoot) -> Path | None:
    """Return the mount point that held `folder`, if the folder is now on an outer mount. It blocks.

    Otherwise remember the present mount point in the file `record`. Raises `OSError` if a file is unreadable.
    """
    resolved = Path(os.path.realpath(folder))
    present = None
    with contextlib.suppress(FileNotFoundError), (root.folder / MOUNTINFO).open("rb") as mountinfo:
        present = _mount_point_of(resolved, mount_points(mountinfo))
    if present is None:
        return None
    files = LocalFiles()
    stored = files.read(record) or b""
    stored_folder, _, stored_mount = os.fsdecode(stored).partition("\0")
    expected = Path(stored_mount)
    if stored_folder == str(folder) and resolved.is_relative_to(expected) and present in expected.parents:
        return expected
    if (content := os.fsencode(f"{folder}\0{present}")) != stored:
        with contextlib.suppress(OSError):  # a full disk must not stop sales, and the next examination tries again
            replace_file(files, record, content)
    return None


def _mount_point_of(path: Path, mounts: Iterable[MountPoint]) -> Path | None:
    """Return where the file system that holds a resolved path is mounted, or None if the kernel lists none."""
    holder = None
    containing = (mount for mount in mounts if path.is_relative_to(mount.path))
    for mount in sorted(containing, key=lambda mount: len(mount.path)):
        if holder is None or not _is_bound_onto_itself(mount, outer=holder):
            holder = mount
    return None if holder is None else Path(holder.path)


def _is_bound_onto_itself(mount: MountPoint, *, outer: MountPoint) -> bool:
    """Return whether a mount shows the folder that it covers, as those of systemd's `ReadWritePaths=` do."""
    covered = Path(outer.top) / Path(mount.path).relative_to(outer.path)
    return (mount.kind, mount.source, Path(mount.top)) == (outer.kind, outer.source, covered)
