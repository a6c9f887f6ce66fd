"""Finds the umask that pam_umask(8) sets."""

from __future__ import annotations

import re
from typing import Final

__all__ = ["DEFAULT_UMASK", "parse_umask"]

DEFAULT_UMASK: Final = 0o022
_OPTION: Final = re.compile(r"\bumask=([0-7]{1,4})\b")
_SETTING: Final = re.compile(r"^[ \t]*UMASK[ \t=]+([0-7]{1,4})\b", re.MULTILINE)


def parse_umask(*, pam: str, login_defs: str) -> int:
    """Return the host's umask where it is stricter than the default. Without the module, login.defs has no effect."""
    for line in pam.split("\n"):
        _, module, options = line.partition("#")[0].partition("pam_umask.so")
        if module:
            found = _OPTION.search(options) or _SETTING.search(login_defs)
            return DEFAULT_UMASK | (int(found[1], 8) & 0o777 if found else 0)
    return DEFAULT_UMASK
