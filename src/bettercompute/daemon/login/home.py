"""The home of `bcd-run`, which bcd makes at its first use, because systemd-sysusers makes no homes.

`bcd-run` is the ordinary (unprivileged) account under which bcd runs users' programs.
"""

from __future__ import annotations

import contextlib
import os
import pwd
from pathlib import Path
from typing import Final

__all__ = ["ordinary_home"]

# Not below bcd's state folder, which only root may enter.
_HOME: Final = Path("/var/lib/bcd-run")


def ordinary_home(entry: pwd.struct_passwd, *, home: Path = _HOME) -> str:
    """Return the account's home, and create it if necessary. A home that the host's owner has set is left alone."""
    # The first releases created the account with the home `/`, and systemd-sysusers never changes an account.
    if entry.pw_dir not in {"", "/", str(home)}:
        return entry.pw_dir
    with contextlib.suppress(OSError):  # a full or read-only disk must not prevent a login
        home.mkdir(0o700, exist_ok=True)
        if home.lstat().st_uid == 0:  # bcd has just made it as root
            os.chown(home, entry.pw_uid, entry.pw_gid, follow_symlinks=False)
    return str(home) if home.is_dir() else "/"
