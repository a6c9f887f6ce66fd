"""The systemd timer that backs the control plane up every night, for `install-units --backups`."""

from __future__ import annotations

import pwd
import re
import shlex
import shutil
import stat
from pathlib import Path
from typing import Final

from bettercompute.cli import units
from bettercompute.protocol.statuses import Reason, refuse

__all__ = ["KEPT", "SERVICE", "check_folder", "install"]

SERVICE: Final = "better-compute-backup"
KEPT: Final = 14

# What `ProtectSystem=full` and `ProtectHome=yes` keep the service from writing to.
_PROTECTED: Final = ("/boot", "/efi", "/etc", "/home", "/root", "/run/user", "/usr")
# The backup runs as the server does, with its user, environment and sandbox, but once and without these directives.
_FOR_A_SERVER: Final = re.compile(r"#|(Description|Type|Restart\w*|StartLimit\w+|TimeoutStartSec|WantedBy)=|\[Install]")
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
    if user and (top := next((top for top in _PROTECTED if folder.resolve().is_relative_to(top)), None)):
        problem = f"the service may not write below {top}: name a folder such as /var/backups/better-compute"
    elif not folder.exists():
        return
    elif not folder.is_dir():
        problem = "it is a file: name a folder"
    elif user and not _is_writable(folder, by=user):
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
    header, *lines = units.unit(name, paths, command=command, unit_name=SERVICE).splitlines()
    text = "\n".join([header, *(line for line in lines if not _FOR_A_SERVER.match(line))]).rstrip() + "\n"
    # After the server, which owns the embedded database.
    text = text.replace(
        "[Unit]\n",
        f"[Unit]\nDescription=Backup of the better-compute control plane\nAfter={name}.service {name}-api.service\n",
    ).replace("[Service]\n", "[Service]\nType=oneshot\nTimeoutStartSec=12h\nNice=10\n")
    timer = paths.units / f"{SERVICE}.timer"
    written = units.install(name, paths, {SERVICE: text}, user=user)
    if not timer.exists():  # it holds no path, and the operator may have chosen another time
        timer.write_text(_TIMER, encoding="utf-8")
    if not folder.exists():
        folder.mkdir(mode=0o700, parents=True)
        if user:
            shutil.chown(folder, user, pwd.getpwnam(user).pw_gid)
    return [*written, timer]


def _is_writable(folder: Path, *, by: str) -> bool:
    status = folder.stat()
    try:
        account = pwd.getpwnam(by)
    except KeyError:  # the account is created later
        return bool(status.st_mode & stat.S_IWOTH)
    return status.st_uid == account.pw_uid or bool(status.st_mode & (stat.S_IWGRP | stat.S_IWOTH))
