"""Parses /etc/environment and the locale's files as pam_env(8) does."""

from __future__ import annotations

import re
from typing import Final

__all__ = ["parse_environment"]

_ASSIGNMENT: Final = re.compile(r"(?:export[ \t]+)?(\w+)=([^\0]*)", re.ASCII)
_QUOTES: Final = ("'", '"')
# Linux starts no program that has a variable above 128 KiB, and a character has up to 4 bytes.
_LINE_CHARS_MAX: Final = 32_000


def parse_environment(text: str) -> dict[str, str]:
    """Return the variables. This is no shell: nothing is expanded, and `#` begins a comment even within quotes."""
    variables = {}
    for line in text.replace("\\\n", "").split("\n"):
        assignment = _ASSIGNMENT.fullmatch(line.partition("#")[0].strip(" \t"))
        if assignment is None or len(line) > _LINE_CHARS_MAX:
            continue
        name, value = assignment.groups()
        if value.startswith(_QUOTES):
            value = value[1:-1] if value.endswith(_QUOTES) else value[1:]
        variables[name] = value
    return variables
