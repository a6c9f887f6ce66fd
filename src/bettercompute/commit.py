"""The commit that this program was built from.

It is shown beside the version and never compared: releases are named and ordered by `__version__` alone.
"""

from __future__ import annotations

import subprocess
from functools import cache
from pathlib import Path

__all__ = ["STAMP", "describe_version", "own_commit"]

STAMP = "COMMIT"
"""The file of the package into which a build writes its commit."""

_PACKAGE = Path(__file__).resolve().parent
_DIGITS = 8


@cache
def own_commit() -> str:
    """Return the commit that the build recorded, or that of the checkout in which this runs. Empty: unknown."""
    checkout = _PACKAGE.parents[1]
    try:
        is_in_checkout = (checkout / ".git").exists() and _PACKAGE.parent.name == "src"
        if not is_in_checkout:
            return (_PACKAGE / STAMP).read_text(encoding="utf-8").strip()
        command = ["git", "-C", str(checkout), "rev-parse", "HEAD"]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout[:_DIGITS]
    except (OSError, subprocess.CalledProcessError):
        return ""


def describe_version(version: str, *, commit: str) -> str:
    """Return a version as people read it, such as `0.2.0 (commit 0bf9964e)`."""
    return f"{version} (commit {commit})" if commit else version
