"""Reads the host's settings for logins. They are reread for each program that bcd starts, so no reload is needed."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from bettercompute.daemon.login.environment import parse_environment
from bettercompute.daemon.login.limits import Account, Limit, parse_limits
from bettercompute.daemon.login.umask import DEFAULT_UMASK, parse_umask

__all__ = ["LoginSettings", "read_login_settings"]

# A later file wins. The locale is in the second on Red Hat and SUSE, and in the third on Debian and Ubuntu.
_ENVIRONMENT_FILES: Final = ("etc/environment", "etc/locale.conf", "etc/default/locale")
# The PAM configuration of sshd, and the files that distributions include in it.
_PAM_FILES: Final = ("sshd", "common-session", "password-auth", "postlogin")
_FILE_BYTES_MAX: Final = 1 << 20
_DEFAULT_NR_OPEN: Final = 1 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class LoginSettings:
    """What the host has set for the logins of one account."""

    environment: Mapping[str, str] = field(default_factory=dict, hash=False)
    limits: Sequence[Limit] = ()
    priority: int | None = None
    """The nice value. None: that of bcd."""
    umask: int = DEFAULT_UMASK


def read_login_settings(account: Account, *, root: Path = Path("/")) -> LoginSettings:
    """Read the settings of an account. A missing or unreadable file counts as empty. It blocks."""
    limit_files = [root / "etc/security/limits.conf", *sorted(root.glob("etc/security/limits.d/[!.]*.conf"))]
    limits, priority = parse_limits(
        "\n".join(map(_text, limit_files)),
        account,
        # Debian and its descendants patch pam_limits so that `*` and group lines do not apply to root.
        root_by_name_only=(root / "etc/debian_version").exists(),
        files_max=int(_text(root / "proc/sys/fs/nr_open") or _DEFAULT_NR_OPEN),
    )
    return LoginSettings(
        environment=parse_environment("\n\n".join(_text(root / name) for name in _ENVIRONMENT_FILES)),
        limits=limits,
        priority=priority,
        umask=parse_umask(
            pam="\n".join(_text(root / "etc/pam.d" / name) for name in _PAM_FILES),
            login_defs=_text(root / "etc/login.defs"),
        ),
    )


def _text(path: Path) -> str:
    try:
        with path.open("rb") as file:
            data = file.read(_FILE_BYTES_MAX)
    except OSError:
        return ""
    # Drop a UTF-8 byte order mark and Windows line ends.
    return os.fsdecode(data.removeprefix(b"\xef\xbb\xbf").replace(b"\r\n", b"\n"))
