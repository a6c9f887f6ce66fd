"""Turn the continuous backup on, after trying its target."""

from __future__ import annotations

import asyncio
import math
import os
import time
from pathlib import Path
from typing import Final

from bettercompute.errors import Unavailable
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server.config import ServerConfig
from bettercompute.server.continuous import settings
from bettercompute.server.continuous.settings import Settings
from bettercompute.server.continuous.target import Target, is_bucket, open_target
from bettercompute.services.backups.stores import check_recovery_key
from bettercompute.store import embedded

__all__: list[str] = []

_FIRST_BACKUP_S: Final = 120
# A listing of a bucket ends at a million files, and each upload is one.
_UPLOADS_MAX: Final = 7 * 86_400


def require_embedded(config: ServerConfig) -> None:
    """Refuse a configuration with a PostgreSQL of the operator's own."""
    if config.database.dsn:
        raise refuse(
            Reason.INVALID_CONFIG,
            "database.dsn is set, and the continuous backup is for the embedded database: use your PostgreSQL's own "
            "tools, such as pgBackRest, and `db backup` for the keys",
        )


def enable(config: ServerConfig, chosen: Settings) -> bool:
    """Turn it on, and wait for a running server's first backup. Return whether that is complete."""
    require_embedded(config)
    if not config.pki_path.exists():
        problem = f"{config.state_path} holds no installation"
        raise refuse(Reason.INVALID_CONFIG, f"{problem}: name the configuration with --config")
    if (shortest_s := math.ceil(chosen.keep_days * 86_400 / _UPLOADS_MAX)) > chosen.interval_s:
        problem = f"--keep-days {chosen.keep_days} would keep more than {_UPLOADS_MAX:,} files"
        raise refuse(Reason.BAD_REQUEST, f"{problem}: give --interval {shortest_s} or more")
    target = open_target(chosen.target, region=chosen.region, login=chosen.login)
    if chosen.recovery_key:
        check_recovery_key(chosen.recovery_key)
    if not is_bucket(chosen.target):
        _make_folder(Path(chosen.target), state=config.state_path)
    elif not chosen.recovery_key:
        fix = "give --recovery-key age1..., from `age-keygen -o recovery.key`"
        raise refuse(Reason.BAD_REQUEST, f"a backup in a bucket is always encrypted: {fix}")
    asyncio.run(_try_out(target, folder=f"{settings.server_name(config)}/"))
    settings.write(config, chosen)
    deadline_s = time.monotonic() + _FIRST_BACKUP_S
    while time.monotonic() < deadline_s and embedded.find_running(config.state_path / "postgres"):
        status = settings.read_status(config)
        if status is not None and status.saved_ms:
            return True
        if status is not None and status.problem:
            raise Unavailable(f"the continuous backup is on, but fails and will be retried: {status.problem}")
        time.sleep(0.1)  # `serve` is another process, and answers only through the status file
    return False


def _make_folder(folder: Path, *, state: Path) -> None:
    """Root makes it for the service's user, who must get through its parents whatever the umask is."""
    if folder.resolve().is_relative_to(state.resolve()):
        raise refuse(Reason.BAD_REQUEST, f"{folder} would be lost with {state}: name a folder on another disk")
    for path in reversed([path for path in (folder, *folder.parents) if not path.exists()]):
        path.mkdir()
        path.chmod(0o700 if path == folder else 0o755)
    if os.getuid() == 0 and not any(folder.iterdir()) and folder.stat().st_uid == 0:
        os.chown(folder, state.stat().st_uid, state.stat().st_gid)


async def _try_out(target: Target, *, folder: str) -> None:
    name = f"{folder}trial.txt"
    for content in (b"first", b"second"):  # a series' head is replaced
        await target.write(name, content)
    works = await target.read(name, bytes_max=100) == content and name in await target.names(folder)
    await target.delete(name)
    if not works:
        raise refuse(Reason.CONFLICT, "the target does not replace, list and return a test file: choose another")
