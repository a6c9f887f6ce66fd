"""Gives a script a real path while it runs, because Node.js, Python's workers and `dirname "$0"` resolve or reopen it.

The file is its user's and closed to others. It lies alone in a folder that only bcd can change. The folder's name
identifies the daemon, so the next one removes what a killed one left, and nothing of another bcd on the same host.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from bettercompute.daemon.access import HostUser

__all__ = ["remove_leftover_scripts", "script_file"]

# /run is in memory, so it works when the disk is full or read-only.
_ROOT_PLACES: Final = (Path("/run"), Path("/var/lib"))
# These come last: Node.js loads modules from the folders above a script, and here every user can write.
_SHARED_PLACES: Final = (Path("/tmp"), Path("/dev/shm"))  # noqa: S108 - used only through mkdtemp


@contextlib.contextmanager
def script_file(content: bytes, *, user: HostUser, state_dir: Path) -> Iterator[Path]:
    """Yield the path of a file with this content, and remove it afterwards.

    Raises:
        OSError: no place takes the file.
    """
    # An interpreter reads the file on a `noexec` mount too, but `exec sudo "$0"` needs another.
    places = [*sorted(_ROOT_PLACES, key=_is_noexec), *_SHARED_PLACES]
    for place in places:
        with contextlib.ExitStack() as stack:
            try:
                folder = Path(tempfile.mkdtemp(prefix=_prefix(state_dir), dir=place))
                stack.callback(shutil.rmtree, folder, ignore_errors=True)
                path = _write(folder, content, user)
            except OSError:
                if place == places[-1]:
                    raise
                continue
            yield path
            return


def remove_leftover_scripts(state_dir: Path) -> None:
    """Remove the scripts of an earlier daemon with this state folder."""
    for place in (*_ROOT_PLACES, *_SHARED_PLACES):
        with contextlib.suppress(OSError):
            for folder in place.glob(f"{_prefix(state_dir)}*"):
                if folder.lstat().st_uid == os.geteuid():
                    shutil.rmtree(folder, ignore_errors=True)


def _write(folder: Path, content: bytes, user: HostUser) -> Path:
    path = folder / "script"
    path.write_bytes(content)
    path.chmod(0o500)
    if os.geteuid() == 0:
        os.chown(path, user.uid, user.gid)
    folder.chmod(0o755)  # last: until now the folder has hidden the file
    return path


def _prefix(state_dir: Path) -> str:
    return f"bcd-script-{hashlib.sha256(os.fsencode(state_dir.absolute())).hexdigest()[:8]}-"


def _is_noexec(place: Path) -> bool:
    try:
        return bool(os.statvfs(place).f_flag & os.ST_NOEXEC)
    except OSError:
        return True
