"""When the embedded database was last backed up. `db backup` leaves an empty file for `doctor`."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from bettercompute.server.config import ServerConfig
from bettercompute.services.doctor.finding import Unsaved

__all__ = ["note_backup", "unsaved"]

_FILE: Final = "last-backup"


def note_backup(config: ServerConfig) -> None:
    """Note that a backup has just succeeded. A full disk must not turn that into a failure."""
    path = config.state_path / _FILE
    with suppress(OSError):
        # Recreated, because both root and the service's user write it, and root must not follow a symlink.
        path.unlink(missing_ok=True)
        path.touch(exist_ok=False)


def unsaved(config: ServerConfig) -> Unsaved | None:
    """Return the time since which changes are not backed up. None: the database is not the embedded one."""
    if not config.database.dsn:
        # Without a backup, count from the creation of the database: PostgreSQL writes PG_VERSION only then.
        for name in (_FILE, "postgres/cluster/PG_VERSION"):
            with suppress(OSError):
                since_ms = (config.state_path / name).stat().st_mtime_ns // 1_000_000
                return Unsaved(since_ms=since_ms, has_backup=name == _FILE)
    return None
