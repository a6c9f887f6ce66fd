"""A folder of backups that are named by their time, of which only the newest are kept."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

__all__ = ["next_file", "prune"]

_NAME: Final = re.compile(r"better-compute-\d{8}T\d{6}Z\.backup", re.ASCII)


def next_file(folder: Path, *, now_ms: int) -> Path:
    """Return the path for a backup of this moment."""
    return folder / f"better-compute-{datetime.fromtimestamp(now_ms / 1000, UTC):%Y%m%dT%H%M%SZ}.backup"


def prune(newest: Path, *, keep: int) -> list[Path]:
    """Remove the oldest backups beside `newest` until `keep` are left, and return them. Other files stay.

    `newest` stays whatever its name, because the clock may have been set back.
    """
    others = [path for path in newest.parent.iterdir() if _NAME.fullmatch(path.name) and path.name != newest.name]
    removed = sorted(others, reverse=True)[keep - 1 :]
    for path in removed:
        path.unlink(missing_ok=True)
    return removed
