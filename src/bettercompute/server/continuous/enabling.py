"""Turn the continuous backup on, after trying its target, and take a target over after a fork.

The *target* is the folder or bucket that holds the backup. A *series* is the unbroken write-ahead log (WAL) that one
run of the server uploads, with its base backups. A *fork* arises when the target has series whose data this database
lacks, as after an old image of the server was booted. Those series are the *rivals*, and taking the target over marks
them as abandoned.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import pwd
import secrets
import shlex
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

from bettercompute.errors import BetterComputeError, Unavailable
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server import postgres
from bettercompute.server.config import ServerConfig
from bettercompute.server.continuous import lineage, recorded_settings, settings
from bettercompute.server.continuous.catalog import HEADS, Series
from bettercompute.server.continuous.heads import HeadReader
from bettercompute.server.continuous.histories import may_share_installation
from bettercompute.server.continuous.progress import Progress
from bettercompute.server.continuous.settings import Settings
from bettercompute.server.continuous.target import Target, is_bucket, mount_point_of, open_target
from bettercompute.server.continuous.unreadable import DamageDetectingTarget
from bettercompute.services.backups.stores import check_recovery_key
from bettercompute.services.doctor.finding import ArchiveStatus
from bettercompute.store import embedded, migrations

__all__: list[str] = []

# A command waits for the server until this much time has passed without progress.
_STALL_S: Final = 120
# The most uploads that may be kept. Each is one file, and our listing of a bucket stops at a million files.
_UPLOADS_MAX: Final = 7 * 86_400
# The former target may be dead, which is a usual reason to leave it.
_FORMER_TARGET_TIMEOUT_S: Final = 10


def require_embedded(config: ServerConfig) -> None:
    """Refuse a configuration with a PostgreSQL of the operator's own."""
    if config.database.dsn:
        raise refuse(
            Reason.INVALID_CONFIG,
            "database.dsn is set, and the continuous backup is for the embedded database: use your PostgreSQL's own "
            "tools, such as pgBackRest, and `db backup` for the keys",
        )


def enable(
    config: ServerConfig, chosen: Settings, *, days_given: bool = True, note: Callable[[str], None] = lambda _: None
) -> bool:
    """Turn the continuous backup on, wait for a running server's first backup, and return whether it completed.

    `days_given` is false if the operator did not pass --keep-days. `chosen.keep_days` then comes from the local
    settings, which may be outdated, so a larger value that is recorded in the target replaces it.
    """
    require_embedded(config)
    if not config.pki_path.exists():
        problem = f"{config.state_path} holds no installation"
        raise refuse(Reason.INVALID_CONFIG, f"{problem}: name the configuration with --config")
    _check_file_count(chosen)
    target = open_target(chosen.target, region=chosen.region, login=chosen.login)
    if chosen.recovery_key:
        check_recovery_key(chosen.recovery_key)
    server = settings.server_name(config)
    if not is_bucket(chosen.target):
        _make_folder(Path(chosen.target), state=config.state_path)
        _check_service_may_write(Path(chosen.target), server=server, state=config.state_path)
        chosen = replace(chosen, mount_point=mount_point_of(Path(chosen.target)))
    elif not chosen.recovery_key:
        fix = "give --recovery-key age1..., from `age-keygen -o recovery.key`"
        raise refuse(Reason.BAD_REQUEST, f"a backup in a bucket is always encrypted: {fix}")
    asyncio.run(_check_write_and_read(target, folder=f"{server}/"))
    reader = DamageDetectingTarget(target, note=note)
    _refuse_foreign_target(config, reader)
    if not days_given and (recorded := asyncio.run(recorded_settings.read(reader, server))):
        chosen = replace(chosen, keep_days=max(chosen.keep_days, recorded.keep_days))
        _check_file_count(chosen)
    with _as_service_user(config.state_path):
        asyncio.run(_mark_former_target(config, chosen, note=note))
        # Write this record after that mark. If the former target is this one under another address, it undoes the mark.
        asyncio.run(recorded_settings.write(target, server, chosen))
    settings.write(config, chosen)
    # `saved_ms` stays 0 until the first base backup is in the target.
    return _await_status(config, lambda status: bool(status.saved_ms), note=note)


def _check_file_count(chosen: Settings) -> None:
    shortest_s = math.ceil(chosen.keep_days * 86_400 / _UPLOADS_MAX)
    if chosen.interval_s < shortest_s:
        problem = f"--keep-days {chosen.keep_days} would keep more than {_UPLOADS_MAX:,} files"
        raise refuse(Reason.BAD_REQUEST, f"{problem}: give --interval {shortest_s} or more")


async def _mark_former_target(config: ServerConfig, chosen: Settings, *, note: Callable[[str], None]) -> None:
    """Record in the former target that the backup has left it.

    An old disk image of this server would write there again, and only this record tells it that the target is outdated.
    """
    try:
        if (before := settings.read(config)) and before.target != chosen.target:
            former = open_target(before.target, region=before.region, login=before.login)
            async with asyncio.timeout(_FORMER_TARGET_TIMEOUT_S):
                await recorded_settings.write(former, settings.server_name(config), chosen, is_left=True)
    except BetterComputeError, OSError:
        note("warning: the former target cannot be marked as outdated, so take it out of your recovery plan")


def take_over(config: ServerConfig, *, confirm: Callable[[str], None], note: Callable[[str], None]) -> list[str]:
    """Declare this database's history the right one. Return the series that were abandoned for it."""
    if (chosen := settings.read(config)) is None:
        raise refuse(Reason.CONFLICT, "the continuous backup is off: turn it on with `db continuous enable TARGET`")
    target = open_target(chosen.target, region=chosen.region, login=chosen.login)
    all_series = asyncio.run(HeadReader().read(DamageDetectingTarget(target, note=note)))
    with postgres.database(config, make=False) as dsn:
        own = _own_series(config, dsn)
        rivals = lineage.find_conflicting_series(own, all_series)
        if not all(may_share_installation(own, rival) for rival in rivals):
            fix = "give each installation a target of its own"
            raise refuse(Reason.CONFLICT, f"{lineage.describe_conflict(own, rivals)}: {fix}")
        if not rivals:
            return []
        confirm(f"{lineage.describe_conflict(own, rivals)}: restores will leave them out, and they expire")
        before = settings.read_status(config) or ArchiveStatus()
        asyncio.run(lineage.mark_series_abandoned(dsn, rivals))

    def is_settled(status: ArchiveStatus) -> bool:
        # `serve` has begun a new series, and has either saved it or run into another conflict.
        return status.series != before.series and (status.saved_series == status.series or bool(status.conflict))

    if not _await_status(config, is_settled, note=note):
        note("the target learns of it when `serve` has saved its next changes")
    elif (status := settings.read_status(config)) and status.conflict:
        raise refuse(Reason.CONFLICT, f"{status.conflict}, so another server still writes: stop it, and run this again")
    return [rival.name for rival in rivals]


def _own_series(config: ServerConfig, dsn: str) -> Series:
    """Return the still empty series that this database would begin now, to compare with those in a target."""
    asyncio.run(migrations.require_current(dsn))
    return asyncio.run(lineage.read_next_series(dsn, server=settings.server_name(config)))


def _refuse_foreign_target(config: ServerConfig, target: Target) -> None:
    """Refuse a target with another installation's backup, which may be about to be restored onto this one."""
    all_series = asyncio.run(HeadReader().read(target))
    saved = [series for series in all_series if series.end]  # `end` is 0 if a series has saved no WAL
    if not saved or any(series.server == settings.server_name(config) for series in saved):
        return
    if embedded.exists(config.state_path / "postgres"):
        with postgres.database(config, make=False) as dsn:
            own = _own_series(config, dsn)
        assert own.origin is not None
        # A restored server has a new name. Accept the target if it has this installation's id, or a series whose data
        # this database contains.
        if any(other.installation == own.installation or other.name in own.origin.contains for other in saved):
            return
    problem = f"the target holds the backup of another installation, which server {saved[0].server} has written"
    raise refuse(Reason.CONFLICT, f"{problem}: restore it with `db continuous restore`, or name another folder")


def _await_status(
    config: ServerConfig, is_done: Callable[[ArchiveStatus], bool], *, note: Callable[[str], None]
) -> bool:
    """Wait until a running server's status satisfies `is_done`, and return whether it did."""
    progress = Progress(note)
    base_bytes = 0
    deadline_s = time.monotonic() + _STALL_S
    while time.monotonic() < deadline_s and embedded.find_running(config.state_path / "postgres"):
        status = settings.read_status(config) or ArchiveStatus()
        if is_done(status):
            return True
        if problem := status.problem or status.base_problem:
            raise Unavailable(f"the continuous backup is on, but fails and will be retried: {problem}")
        if status.base_bytes > base_bytes:
            base_bytes, deadline_s = status.base_bytes, time.monotonic() + _STALL_S
            progress.say(f"the base backup has got to {base_bytes / 1e6:,.0f} MB; `serve` goes on without this command")
        time.sleep(0.1)  # `serve` is another process, and answers only through the status file
    return False


def _make_folder(folder: Path, *, state: Path) -> None:
    """Create the target folder.

    Root gives the folder to the service's user, and makes new parent folders searchable whatever the umask.
    """
    if folder.resolve().is_relative_to(state.resolve()):
        raise refuse(Reason.BAD_REQUEST, f"{folder} would be lost with {state}: name a folder on another disk")
    for path in reversed([path for path in (folder, *folder.parents) if not path.exists()]):
        path.mkdir()
        path.chmod(0o700 if path == folder else 0o755)
    if os.getuid() == 0 and not any(folder.iterdir()) and folder.stat().st_uid == 0:
        os.chown(folder, state.stat().st_uid, state.stat().st_gid)


def _service_user(state: Path) -> tuple[str, int, list[int]] | None:
    """Return the name, uid and group ids of the user who runs `serve`.

    None: this process does not run as root, or `serve` does too.
    """
    user = state.stat().st_uid
    if os.getuid() != 0 or user == 0:
        return None
    try:
        entry = pwd.getpwuid(user)
    except KeyError:
        return str(user), user, [state.stat().st_gid]
    return entry.pw_name, user, os.getgrouplist(entry.pw_name, entry.pw_gid)


@contextlib.contextmanager
def _as_service_user(state: Path) -> Iterator[None]:
    """Act as the service's user, who must own the target's files. On NFS, root may be unable to chown them later."""
    with contextlib.ExitStack() as restore:
        if service := _service_user(state):
            _, user, groups = service
            restore.callback(os.setgroups, os.getgroups())
            os.setgroups(groups)
            restore.callback(os.setegid, os.getegid())
            os.setegid(groups[0])
            restore.callback(os.seteuid, os.geteuid())
            os.seteuid(user)
        yield


def _check_service_may_write(folder: Path, *, server: str, state: Path) -> None:
    """Check access as the service's user. Root could write even to the folder of an old server with another uid."""
    if (service := _service_user(state)) is None:
        return
    name, user, groups = service
    for path in filter(Path.exists, (folder, folder / HEADS, folder / server)):
        test = ["/bin/sh", "-c", 'test -r "$0" && test -w "$0" && test -x "$0"', str(path)]
        if subprocess.run(test, user=user, group=groups[0], extra_groups=groups, check=False).returncode:
            fix = f"run `chown -R {name} {shlex.quote(str(folder))}`, and let that user enter its parent folders"
            raise refuse(Reason.CONFLICT, f"`serve` runs as {name}, who may not write to {path}: {fix}")


async def _check_write_and_read(target: Target, *, folder: str) -> None:
    name, content = f"{folder}trial-{secrets.token_hex(4)}.txt", b"trial"
    await target.write(name, content)
    works = await target.read(name, bytes_max=100) == content and name in await target.names(folder)
    await target.delete(name)
    if not works:
        raise refuse(Reason.CONFLICT, "the target does not list and return a test file: choose another")
