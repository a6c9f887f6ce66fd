"""Copy the running embedded database: its write-ahead log with pg_receivewal, and its files with pg_basebackup.

A *position* is an LSN, and a *mark* is a log record that `Receiver.mark` writes. A *fingerprint* is a hash of the log
just before a mark. A *series* is one sequence of files of the continuous backup (see `backup_lineage`).
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import subprocess
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path
from typing import Final

from bettercompute.errors import BetterComputeError, Unavailable
from bettercompute.protocol.statuses import Reason
from bettercompute.store import backup_lineage, embedded
from bettercompute.store.database import DedicatedConnection

__all__: list[str] = []

SEGMENT_BYTES: Final = 16 << 20
_PART_BYTES: Final = 8 << 20
_FINGERPRINT_BYTES: Final = 8192
_RECORD_START_BYTES: Final = 8
_SLOT: Final = "continuous_backup"
APPLICATION: Final = "better-compute db continuous"

_COMMIT_AND_GET_POSITION: Final = "SELECT (pg_logical_emit_message(true, 'mark', '') - '0/0')::bigint AS position"
_FINGERPRINT: Final = """SELECT encode(sha256(convert_to($1, 'UTF8') || pg_read_binary_file($1, $2, $3, true)), 'hex')
    AS digest"""
_KILL_WAL_SENDER: Final = "SELECT pg_terminate_backend(active_pid, 5000) FROM pg_replication_slots WHERE slot_name = $1"
_DROP_SLOT: Final = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = $1"


def segment_of(position: int) -> str:
    """Return the name of the WAL segment that contains this position, without its eight leading timeline digits."""
    return f"{position >> 32:08X}{(position & 0xFFFFFFFF) // SEGMENT_BYTES:08X}"


def _segment_file_name(connection: DedicatedConnection, position: int) -> str:
    return f"{connection.server.timeline:08X}{segment_of(position)}"


async def _fingerprint(connection: DedicatedConnection, end: int) -> str:
    """Hash the last bytes before `end`, within one segment. Empty: PostgreSQL no longer has that segment."""
    segment_start = (end - 1) // SEGMENT_BYTES * SEGMENT_BYTES
    start = max(end - _FINGERPRINT_BYTES, segment_start)
    path = f"pg_wal/{_segment_file_name(connection, start)}"
    [row] = await connection.query(_FINGERPRINT, path, start % SEGMENT_BYTES, end - start)
    return row["digest"] or ""


async def may_continue(connection: DedicatedConnection, end: int, *, fingerprint: str) -> bool:
    """Return whether the database's log may continue a backup that ends at the position `end` with this fingerprint.

    It may not if the database was put back to an earlier state, and has written a different log since.
    """
    if fingerprint and (found := await _fingerprint(connection, end)):
        return found == fingerprint
    # No fingerprints can be compared, so check only that the log has reached `end`.
    [row] = await connection.query(_COMMIT_AND_GET_POSITION)
    return bool(row["position"] >= end)


class Receiver:
    """A running pg_receivewal and its folder. Positions are LSNs. Commits never wait for it."""

    def __init__(
        self, connection: DedicatedConnection, process: asyncio.subprocess.Process, spool: Path, *, is_resumed: bool
    ) -> None:
        self.is_resumed = is_resumed
        """It continues the log that was saved before, and does not begin anew."""
        self._connection = connection
        self._process = process
        self._spool = spool
        self._connection_lock = asyncio.Lock()

    async def mark(self, series: str) -> int:
        """Commit a transaction, then write a mark for this series, and return the position at which the mark ends.

        A restore needs the mark, because a replay must end exactly at a record. It needs the commit, because a replay
        to a point in time stops only when it finds a commit after that time.
        """
        async with self._connection_lock:
            await self._connection.query(_COMMIT_AND_GET_POSITION)
            return await backup_lineage.write_log_marker(self._connection, series)

    async def fingerprint(self, end: int) -> str:
        """Return a hash of the timeline and of the log just before a mark. Empty: PostgreSQL no longer has that log.

        Those bytes hold the times of commits, so a database with another history has another hash.
        """
        async with self._connection_lock:
            return await _fingerprint(self._connection, end)

    async def wait_until_received(self, mark: int) -> None:
        """Wait until the folder has the log up to a mark.

        The mark's commit record follows it, and a log file begins as zeros. So any nonzero byte at the mark's end
        proves its arrival. pg_receivewal's own progress reports are not used, because they stop while the clock is set
        back.
        """
        while not self._has_record_at(mark):
            if self._process.returncode is not None:
                raise await _failure("pg_receivewal", self._process)
            await asyncio.sleep(0.1)

    def _has_record_at(self, position: int) -> bool:
        try:
            return any(self.read(position, position + _RECORD_START_BYTES))
        except FileNotFoundError:
            return False

    def read(self, start: int, end: int) -> bytes:
        """Return the log from `start` to `end`, or to the end of the segment if that comes first."""
        path = self._spool / _segment_file_name(self._connection, start)
        try:
            file = path.with_suffix(".partial").open("rb")
        except FileNotFoundError:  # it is renamed when it is full
            file = path.open("rb")
        with file:
            file.seek(start % SEGMENT_BYTES)
            return file.read(min(end - start, SEGMENT_BYTES))

    def discard(self, *, before: int) -> None:
        """Delete the full segments before a position."""
        for path in self._spool.iterdir():
            is_full = not path.suffix  # the segment that is being written ends in .partial
            if is_full and path.name[8:] < segment_of(before):  # the first 8 digits are the timeline
                path.unlink()


@contextlib.asynccontextmanager
async def receiving(dsn: str, spool: Path, *, since: int, fingerprint: str) -> AsyncIterator[Receiver]:
    """Receive the log until the block ends, into a folder that exists for that time.

    It resumes at the position `since` if the log there has this fingerprint. Otherwise it begins now.
    """
    async with contextlib.AsyncExitStack() as stack:
        connection = await DedicatedConnection.open(dsn, application_name=APPLICATION)
        stack.push_async_callback(connection.close)
        # A killed process may have left its replication slot behind.
        await _drop_slot(connection)
        stack.push_async_callback(_drop_slot, connection)
        # A replication slot begins at the last checkpoint.
        await connection.script("CHECKPOINT")
        await connection.query("SELECT pg_create_physical_replication_slot($1, true)::text", _SLOT)
        shutil.rmtree(spool, ignore_errors=True)
        await asyncio.to_thread(spool.mkdir, mode=0o700)
        stack.callback(shutil.rmtree, spool, ignore_errors=True)
        is_resumed = bool(fingerprint) and fingerprint == await _fingerprint(connection, since)
        if is_resumed:
            # pg_receivewal resumes at the segment for which it finds a .partial file.
            (spool / f"{_segment_file_name(connection, since)}.partial").touch()
        # Nothing reads the folder after a crash, so it needs no fsync, which would compete with the commits.
        options = (f"--slot={_SLOT}", f"--directory={spool}", "--no-sync", "--no-loop", "--status-interval=1")
        process = await stack.enter_async_context(_running("pg_receivewal", dsn, *options))
        yield Receiver(connection, process, spool, is_resumed=is_resumed)


async def base_backup(dsn: str) -> AsyncGenerator[bytes]:
    """Yield a tar file of the cluster in parts. Restoring it needs the log that was written while it was made."""
    options = ("--pgdata=-", "--format=tar", "--wal-method=none", "--checkpoint=fast", "--no-manifest")
    async with _running("pg_basebackup", dsn, *options) as process:
        assert process.stdout is not None
        try:
            while True:
                yield await process.stdout.readexactly(_PART_BYTES)
        except asyncio.IncompleteReadError as end_of_output:
            if await process.wait() != 0:
                raise await _failure("pg_basebackup", process) from None
            yield end_of_output.partial


async def _drop_slot(connection: DedicatedConnection) -> None:
    # A failure does no harm: `max_slot_wal_keep_size` limits how much log a leftover slot keeps on disk.
    with contextlib.suppress(BetterComputeError):
        await connection.query(_KILL_WAL_SENDER, _SLOT)
        await connection.query(_DROP_SLOT, _SLOT)


@contextlib.asynccontextmanager
async def _running(program: str, dsn: str, *options: str) -> AsyncIterator[asyncio.subprocess.Process]:
    process = await asyncio.create_subprocess_exec(
        *embedded.client_command(program, f"--dbname={dsn}", "--no-password", *options),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        # No timeout: after a jump of the clock, the server would conclude that the program has stopped answering.
        env={"LC_ALL": "C", "PGOPTIONS": "-c wal_sender_timeout=0"},
        start_new_session=True,  # the program must survive Ctrl-C, to receive the rest of the log
    )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


async def _failure(program: str, process: asyncio.subprocess.Process) -> Unavailable:
    assert process.stderr is not None
    stderr = " ".join((await process.stderr.read()).decode(errors="replace").split())
    return Unavailable(f"{program} exited with {process.returncode}: {stderr[-500:]}", reason=Reason.DATABASE)
