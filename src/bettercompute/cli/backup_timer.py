"""The systemd timer that backs the control plane up every night, for `install-units --backups`."""

from __future__ import annotations

import os
import pwd
import re
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import Final

from bettercompute.cli import units
from bettercompute.protocol.statuses import Reason, refuse

__all__ = ["KEPT", "SERVICE", "check_folder", "install"]

SERVICE: Final = "better-compute-backup"
# How many nightly backups are kept.
KEPT: Final = 14

# What `ProtectSystem=full` and `ProtectHome=yes` keep the service from writing to.
_PROTECTED: Final = ("/boot", "/efi", "/etc", "/home", "/root", "/run/user", "/usr")
# The backup's unit is derived from the server's, to share its user, environment and sandbox. This matches the lines
# that are dropped: comments, and the directives that suit only a long-running server.
_DROPPED_LINE: Final = re.compile(r"#|(Description|Type|Restart\w*|StartLimit\w+|TimeoutStartSec|WantedBy)=|\[Install]")
_TIMER: Final = """\
[Unit]
Description=Nightly backup of the better-compute control plane

[Timer]
OnCalendar=03:00
RandomizedDelaySec=15min
# A server that was off at night makes its backup when it starts.
Persistent=true

[Install]
WantedBy=timers.target
"""


def check_folder(folder: Path, *, user: str) -> None:
    """Refuse a folder that the backup could not write to. `user` is the account of a system service, else empty."""
    if not str(folder).isprintable():
        raise refuse(Reason.INVALID_CONFIG, f"--backups {str(folder)!a} has a control character: name another folder")
    if user and (top := _protected_parent(folder)):
        problem = f"the service may not write below {top}: name a folder such as /var/backups/better-compute"
    elif file := next((path for path in folder.parents if path.is_file()), None):
        problem = f"{file} is a file: name another folder"
    elif user and (closed := _inaccessible_parent(folder, user=user)):
        problem = f"{user} cannot enter {closed}: run `chmod o+x {shlex.quote(str(closed))}`, or name another folder"
    elif not folder.exists():  # `install` creates it
        return
    elif not folder.is_dir():
        problem = "it is a file: name a folder"
    elif user and not (_has_access(folder, os.W_OK, user=user) and _has_access(folder, os.X_OK, user=user)):
        problem = (
            f"{user} cannot write there: name a new folder such as {shlex.quote(str(folder / 'better-compute'))}, "
            f"or give this one to {user}"
        )
    else:
        return
    raise refuse(Reason.INVALID_CONFIG, f"--backups {folder}: {problem}")


def install(name: str, paths: units.ServicePaths, *, module: str, folder: Path, user: str) -> list[Path]:
    """Create the folder, write the timer and its service, and return their files."""
    command = [module, "db", "backup", "--keep", str(KEPT), str(folder)]
    # The first line is a comment too, but it stays: it tells the operator how to customize the unit.
    header, *lines = units.unit(name, paths, command=command, unit_name=SERVICE).splitlines()
    text = "\n".join([header, *(line for line in lines if not _DROPPED_LINE.match(line))]).rstrip() + "\n"
    # Order the backup after the server, which owns the embedded database.
    text = text.replace(
        "[Unit]\n",
        f"[Unit]\nDescription=Backup of the better-compute control plane\nAfter={name}.service {name}-api.service\n",
    ).replace("[Service]\n", "[Service]\nType=oneshot\nTimeoutStartSec=12h\nNice=10\n")
    timer = paths.units / f"{SERVICE}.timer"
    written = units.install(name, paths, {SERVICE: text}, user=user)
    if not timer.exists():  # keep an existing timer: it names no paths, and the operator may have changed its time
        timer.write_text(_TIMER, encoding="utf-8")
    if not folder.exists():
        units.make_folders(folder.parent, mode=0o755 if user else 0o700)
        folder.mkdir(mode=0o700)
        if user:
            shutil.chown(folder, user, pwd.getpwnam(user).pw_gid)
    return [*written, timer]


def _protected_parent(folder: Path) -> str | None:
    return next((top for top in _PROTECTED if folder.resolve().is_relative_to(top)), None)


def _inaccessible_parent(folder: Path, *, user: str) -> Path | None:
    """Return the first folder on the way to this one that the user cannot enter."""
    # Check the parents of both the resolved path and the given one, from the root down.
    parents = dict.fromkeys([*reversed(folder.resolve().parents), *reversed(folder.parents)])
    return next((path for path in parents if path.exists() and not _has_access(path, os.X_OK, user=user)), None)


def _has_access(path: Path, access: int, *, user: str) -> bool:
    """Try `os.W_OK` or `os.X_OK` as the user, so that groups, ACLs and read-only mounts count."""
    try:
        account = pwd.getpwnam(user)
        tried = subprocess.run(
            ["/usr/bin/test", "-w" if access == os.W_OK else "-x", path],
            user=account.pw_uid,
            group=account.pw_gid,
            extra_groups=os.getgrouplist(user, account.pw_gid),
            check=False,
        )
    except KeyError, OSError:
        # The account does not exist yet, or we are not root. `W_OK` and `X_OK` equal the mode bits for other users.
        return bool(path.stat().st_mode & access)
    return tried.returncode == 0
