"""Build the embedded database from a base backup and the write-ahead log that follows it.

A *position* is an LSN in that log.
"""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
import tarfile
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import dumps, embedded_binaries
from bettercompute.store.database import DedicatedConnection
from bettercompute.store.embedded import EmbeddedPostgres
from bettercompute.store.embedded_log import SEGMENT_BYTES, segment_of

__all__: list[str] = []

BASE: Final = "base.tar"
_LOG: Final = "log"
_REPLAYED: Final = """SELECT (pg_last_wal_replay_lsn() - '0/0')::bigint AS position,
       floor(extract(epoch FROM pg_last_xact_replay_timestamp()) * 1000)::bigint AS commit_ms"""
# A line of pg_waldump for the end of a transaction. The groups are the high and low half of the LSN, and the time.
# ABORT counts too, because PostgreSQL dates a replay by its last transaction, even one that was rolled back.
_COMMIT: Final = re.compile(rb"rmgr: [^:]*:[^:]*:[^:]* lsn: (\w+)/(\w+), prev \S+ desc: (?:COMMIT|ABORT) (\S+ \S+) UTC")


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplayTarget:
    """The target of a replay: it ends before the first commit that is both after `position` and after `time_ms`.

    PostgreSQL's own `recovery_target_time` would stop too early if a commit before `position` has a timestamp after
    `time_ms`, because the clock was ahead at that time.
    """

    position: int
    time_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplayResult:
    """How far a replay got."""

    position: int
    commit_ms: int | None
    """The time of the last commit, if there was one."""
    is_cut: bool
    """The log is damaged at `position`."""


def add_log(data_dir: Path, data: bytes, *, start: int) -> None:
    """Put a chunk of the log into its segment."""
    path = data_dir / _LOG / segment_of(start)
    path.parent.mkdir(exist_ok=True)
    path.touch(mode=0o600)
    with path.open("r+b") as file:
        file.truncate(SEGMENT_BYTES)
        file.seek(start % SEGMENT_BYTES)
        file.write(data)


def replay(data_dir: Path, *, end: int, until: ReplayTarget | None) -> ReplayResult:
    """Make a cluster of `BASE` and the added log, which goes up to the position `end`.

    With `until`, the replay stops before the first commit after that target. If there is none, it reads the whole log.
    """
    cluster = data_dir / "cluster"
    _extract(data_dir / BASE, cluster)
    (data_dir / BASE).unlink()
    [timeline] = re.findall(r"(?m)^START TIMELINE: (\d+)$", (cluster / "backup_label").read_text(encoding="utf-8"))
    for segment in list((data_dir / _LOG).iterdir()):
        segment.rename(cluster / "pg_wal" / f"{int(timeline):08X}{segment.name}")
    (cluster / "recovery.signal").touch()
    # The restore command `false` always fails, which makes PostgreSQL read the segments from pg_wal.
    settings = {"restore_command": "false", "recovery_target_action": "promote", "recovery_target_timeline": "current"}
    stop_position = None if until is None else _first_commit_after(cluster, until, timeline=int(timeline), end=end)
    if stop_position:
        settings |= {"recovery_target_lsn": _lsn(stop_position), "recovery_target_inclusive": "off"}
    server = EmbeddedPostgres(data_dir, settings=settings, initdb_options=())
    server.start_copy()
    try:
        replayed_position, commit_ms = asyncio.run(_read_replay_progress(server.dsn))
    finally:
        server.stop()
    if until and commit_ms and commit_ms > until.time_ms:
        problem = "the replay ended with a commit that is dated later than --until, so nothing was restored"
        raise refuse(Reason.CONFLICT, f"{problem}: give a time that is some seconds earlier or later")
    if stop_position:  # it was reached, or PostgreSQL would have failed
        return ReplayResult(position=stop_position, commit_ms=commit_ms, is_cut=False)
    # Without a target, PostgreSQL treats a bad record as the end of the log.
    return ReplayResult(position=min(replayed_position, end), commit_ms=commit_ms, is_cut=replayed_position < end)


def _first_commit_after(cluster: Path, until: ReplayTarget, *, timeline: int, end: int) -> int | None:
    program = embedded_binaries.of_major((cluster / "PG_VERSION").read_text(encoding="ascii").strip()) / "pg_waldump"
    first, last = (f"{timeline:08X}{segment_of(position)}" for position in (until.position, end - 1))
    options = ("--rmgr=Transaction", f"--start={_lsn(until.position)}", first, last)
    target_time = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=until.time_ms)
    # Ignore the exit status: pg_waldump always fails at the end of the log.
    with subprocess.Popen(
        [program, *options],
        cwd=cluster / "pg_wal",
        env={"LC_ALL": "C", "TZ": "UTC"},
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    ) as process:
        for found in filter(None, map(_COMMIT.match, process.stdout or ())):
            lsn_high, lsn_low, timestamp = found.groups()
            if datetime.fromisoformat(f"{timestamp.decode()}Z") > target_time:
                return int(lsn_high, 16) << 32 | int(lsn_low, 16)
    return None


def _lsn(position: int) -> str:
    return f"{position >> 32:X}/{position & 0xFFFFFFFF:X}"


async def _read_replay_progress(dsn: str) -> tuple[int, int | None]:
    connection = await DedicatedConnection.open(dsn, application_name=dumps.APPLICATION)
    try:
        [row] = await connection.query(_REPLAYED)
        return row["position"], row["commit_ms"]
    finally:
        await connection.close()


def _extract(file: Path, cluster: Path) -> None:
    """Extract a base backup with path checks, because root may run this. It may hold only files and folders."""
    cluster.mkdir(mode=0o700)
    with tarfile.open(file, mode="r:") as archive:
        for member in archive:
            path = cluster / member.name
            if not path.resolve().is_relative_to(cluster.resolve()) or not (member.isdir() or member.isfile()):
                raise refuse(Reason.CONFLICT, f"the base backup holds {member.name!r}, which is no file of a database")
            if (source := archive.extractfile(member)) is None:  # a folder
                path.mkdir(mode=0o700, exist_ok=True)
            else:
                path.touch(mode=0o600)
                with path.open("wb") as copy:
                    shutil.copyfileobj(source, copy)
