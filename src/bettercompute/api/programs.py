"""Summarize in one line the script that a command runs on nodes, for lists of runs and for timelines."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from typing import Any, Final

from bettercompute.protocol.kinds import KINDS
from bettercompute.services import scripts
from bettercompute.store.api_tokens import Login
from bettercompute.text.quoting import printable

__all__ = ["program_of"]

CHARACTERS_MAX: Final = 80


def program_of(kind: str, payload: Mapping[str, Any], *, login: Login) -> str:
    """Return a script's first line of code, or its command line.

    `login` is the account on nodes that the caller's token may use. The result is empty if `kind` runs no script, or if
    a token with that login may not see the script.
    """
    if not scripts.is_script(KINDS.get(kind)) or not scripts.is_shown(kind, login=login):
        return ""
    lines = [line for line in str(payload.get("script") or "").splitlines() if line.strip()]
    # Skip comments and lines such as `set -eu`, unless the script has nothing else.
    code = [line for line in lines if not line.lstrip().startswith(("#", "set -"))] or lines
    first = printable(code[0] if code else shlex.join(map(str, payload.get("argv") or ()))[: 2 * CHARACTERS_MAX])
    is_cut = len(code) > 1 or len(first) > CHARACTERS_MAX
    return f"{first[:CHARACTERS_MAX]} …" if is_cut else first
