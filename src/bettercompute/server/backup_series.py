"""A folder of backups that are named by their time. One is removed only when enough newer ones replace it."""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from bettercompute.errors import Refused
from bettercompute.server import backup_file

__all__ = ["next_file", "prune"]

_NAME: Final = re.compile(r"better-compute-\d{8}T\d{6}Z\.backup", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Summary:
    """What a backup's manifest says of its content."""

    made_at: datetime
    created_at: datetime | None
    """When its database was created, which no copy or restore changes. None: made by 0.5.0 or older."""
    keys: frozenset[str]
    """The digests of its key files."""
    lost: frozenset[str]
    """The names of the key files that were needed, but missing or damaged when the backup was made."""

    def has_same_database(self, other: _Summary) -> bool:
        """Return whether both have saved the same installation's database."""
        if self.created_at and other.created_at:
            return self.created_at == other.created_at
        # A backup lacks `created_at`, so compare the keys. Shared keys are not enough, because a database may
        # have been recreated with the old keys. So the database must also be older than both backups.
        created_at = self.created_at or other.created_at
        predates_both = created_at is None or created_at.replace(microsecond=0) <= min(self.made_at, other.made_at)
        may_share_keys = not self.keys or not other.keys or not self.keys.isdisjoint(other.keys)
        return predates_both and may_share_keys


def next_file(folder: Path, *, now_ms: int) -> Path:
    """Return the path for a backup of this moment."""
    return folder / f"better-compute-{datetime.fromtimestamp(now_ms / 1000, UTC):%Y%m%dT%H%M%SZ}.backup"


def prune(newest: Path, *, keep: int) -> list[Path]:
    """Remove the obsolete backups in the folder of `newest`, and return their paths.

    A backup is obsolete if at least `keep` newer backups, including `newest`, can replace it: see `_replaces`.
    `newest` stays whatever its name, because the clock may have been set back. Other files stay too.
    """
    newest_summary = _read_summary(newest)
    kept = [newest_summary]
    removed = []
    for path, summary in _other_backups(newest).items():
        if _replaces(newest_summary, summary) and sum(_replaces(newer, summary) for newer in kept) >= keep:
            path.unlink(missing_ok=True)
            removed.append(path)
        else:
            kept.append(summary)
    return removed


def list_other_database_backups(newest: Path) -> list[Path]:
    """Return the backups beside `newest` that have another database, the newest first."""
    own = _read_summary(newest)
    return [
        path
        for path, summary in _other_backups(newest).items()
        if own and summary and not own.has_same_database(summary)
    ]


def _replaces(newer: _Summary | None, older: _Summary | None) -> bool:
    """Return whether `newer` has the same database as `older`, and has lost no key that `older` still has.

    None stands for a damaged backup. It can be replaced by another damaged one, or by any backup that lacks no keys.
    """
    if older is None:
        return newer is None or not newer.lost
    return newer is not None and newer.has_same_database(older) and newer.lost <= older.lost


def _other_backups(newest: Path) -> dict[Path, _Summary | None]:
    """Return the other backups in the folder, the latest name first. None: that backup is damaged."""
    found = {}
    for path in sorted(newest.parent.iterdir(), reverse=True):
        if _NAME.fullmatch(path.name) and path.name != newest.name:
            try:
                found[path] = _read_summary(path)
            except OSError:  # such as one that root has made: its content is unknown
                continue
    return found


def _read_summary(path: Path) -> _Summary | None:
    try:
        facts = backup_file.read_manifest(path)
        return _Summary(
            made_at=datetime.fromisoformat(facts["made_at"]),
            created_at=datetime.fromisoformat(facts["created_at"]) if facts.get("created_at") else None,
            keys=frozenset(
                part["sha256"] for name, part in facts["parts"].items() if name.startswith(backup_file.KEYS)
            ),
            lost=frozenset(facts.get("lost", ())),
        )
    except Refused, KeyError, ValueError, TypeError:
        return None
