"""Describe a script command's payload, for `approve` and `commands show`."""

from __future__ import annotations

import base64
import hashlib
import shlex
from collections.abc import Mapping
from typing import Any, Final

from bettercompute.cli import output

KINDS: Final = frozenset({"script.run", "script.user", "script.root"})


def describe(payload: Mapping[str, Any]) -> dict[str, str]:
    """Return each part of the payload in full, formatted so that it cannot pose as the CLI's own output.

    Multi-line values get a marker on each line. Control and invisible characters are replaced.
    """
    words, script = payload.get("argv", []), payload.get("script", "")
    variables = [
        f"{variable['name']}={variable.get('value_ref') or variable.get('value', '')}"
        for variable in payload.get("variables", [])
    ]
    parts = {
        "user": payload.get("user", ""),
        "arguments" if script else "program": shlex.join(words),
        "script": script,
        "variables": "\n".join(variables),
        "directory": payload.get("directory", ""),
        "input": _input(payload.get("input", "")),
    }
    return {name: _quote_lines(text) for name, text in parts.items() if text}


def _input(encoded: str) -> str:
    try:
        data = base64.b64decode(encoded, validate=True)
    except ValueError:  # the API truncates it in listings
        return encoded
    try:
        return data.decode()
    except UnicodeDecodeError:
        return f"{len(data):,} bytes of binary data, SHA-256 {hashlib.sha256(data).hexdigest()}"


def _quote_lines(text: str) -> str:
    lines = [output.printable(line) for line in text.removesuffix("\n").split("\n")]
    return lines[0] if len(lines) == 1 else "\n".join(f"| {line}" for line in lines)
