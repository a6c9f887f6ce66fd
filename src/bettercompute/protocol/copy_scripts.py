"""Recognize the scripts that `cp` runs on nodes. Only their exact text counts: a label could be put on any program."""

from __future__ import annotations

import hashlib
import shlex
from collections.abc import Sequence
from typing import Final

__all__ = ["describe_copy"]

# The SHA-256 of the script of each release, the newest last. The audit log and older command lines have earlier ones.
_UPLOADS: Final = (
    "c73dec9cda51c48117c87d9ed494554acf7bf7b01caddc5db6a7d29de5a99870",
    "973b54fc87dd59269c117b36567cb7371da99c014b7f7b228ded0ed514480bd6",
    "10bc9e8a074de5d6bc3e065603b22456d5d9173c12b87bdb5ba4c75c4b94a1a8",
)
_DOWNLOADS: Final = (
    "80b09fd34e37ac32fd99d36d9e2f50b5fbc2c029bcb16a97209af8ad974fa204",
    "d3f6b2118ddf2ab855df35731f24692aaa955d12c136f0a17de39e2ebc30e978",
    "80dafa40f09abab977dd905da2ce5a032a38d3f7c630378e40aba487dad21529",
)


def describe_copy(argv: Sequence[str]) -> str | None:
    """Describe what a `cp` script copies. None: it is another program."""
    match argv:
        case ["sh", "-c", script, _, path, _, *_] if _digest(script) in _UPLOADS:
            return f"cp to {shlex.quote(path or '.')}"
        case ["sh", "-c", script, _, path, _] if _digest(script) in _DOWNLOADS:
            return f"cp from {shlex.quote(path or '.')}"
        case _:
            return None


def _digest(script: str) -> str:
    return hashlib.sha256(script.encode(errors="replace")).hexdigest()
