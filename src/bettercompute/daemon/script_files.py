"""Gives a script a real path while it runs, because Node.js, Python's workers and `dirname "$0"` resolve or reopen it.

Only the user who runs the script can read the file. It lies alone in a folder that only bcd can change. The folder's
name has a hash of the daemon's state folder. So a restarted bcd removes the scripts that it left when it was killed,
but not the scripts of another bcd on the same host.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import struct
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from bettercompute.daemon.access import HostUser

__all__ = ["remove_leftover_scripts", "script_file"]

# /run is in memory, so it works when the disk is full or read-only.
_ROOT_PLACES: Final = (Path("/run"), Path("/var/lib"))
# World-writable folders. They are the last resort, and never used for root, because Node.js loads modules from the
# folders above a script.
_SHARED_PLACES: Final = (Path("/tmp"), Path("/dev/shm"))  # noqa: S108 - used only through mkdtemp
# The tags and permissions of an access ACL, as in <linux/posix_acl.h>.
_ACL_VERSION, _NO_ID = 2, 0xFFFFFFFF
_OWNER, _NAMED_USER, _GROUP, _MASK, _OTHERS = 0x01, 0x02, 0x04, 0x10, 0x20
_READ_AND_EXECUTE = 0o5


@contextlib.contextmanager
def script_file(content: bytes, *, user: HostUser, state_dir: Path) -> Iterator[Path]:
    """Yield the path of a file with this content, and remove it afterwards.

    Raises:
        OSError: the file cannot be written in any of the folders.
    """
    # Prefer places without `noexec`. Under `noexec` an interpreter can read the script, but `exec sudo "$0"` fails.
    last_resorts = (state_dir,) if user.uid == 0 else _SHARED_PLACES
    places = [*sorted(_ROOT_PLACES, key=_is_noexec), *last_resorts]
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
    for place in (*_ROOT_PLACES, *_SHARED_PLACES, state_dir):
        with contextlib.suppress(OSError):
            for folder in place.glob(f"{_prefix(state_dir)}*"):
                if folder.lstat().st_uid == os.geteuid():
                    shutil.rmtree(folder, ignore_errors=True)


def _write(folder: Path, content: bytes, user: HostUser) -> Path:
    path = folder / "script"
    path.write_bytes(content)
    path.chmod(0o500)
    if os.geteuid() == 0 and user.uid != 0:
        try:  # prefer an ACL to chown: as the owner, the user could write to the file and fill /run
            os.setxattr(path, "system.posix_acl_access", _acl_for(user.uid))
        except OSError:  # a file system without ACLs
            os.chown(path, user.uid, user.gid)
    folder.chmod(0o755)  # last: until now the folder has hidden the file
    return path


def _acl_for(uid: int) -> bytes:
    entries = (
        (_OWNER, _READ_AND_EXECUTE, _NO_ID),
        (_NAMED_USER, _READ_AND_EXECUTE, uid),
        (_GROUP, 0, _NO_ID),
        (_MASK, _READ_AND_EXECUTE, _NO_ID),
        (_OTHERS, 0, _NO_ID),
    )
    return struct.pack("<I", _ACL_VERSION) + b"".join(struct.pack("<HHI", *entry) for entry in entries)


def _prefix(state_dir: Path) -> str:
    return f"bcd-script-{hashlib.sha256(os.fsencode(state_dir.absolute())).hexdigest()[:8]}-"


def _is_noexec(place: Path) -> bool:
    try:
        return bool(os.statvfs(place).f_flag & os.ST_NOEXEC)
    except OSError:
        return True
