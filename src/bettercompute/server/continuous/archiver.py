"""Run the continuous backup beside the control plane, whenever it is turned on.

The continuous backup uploads the embedded database's write-ahead log (WAL) and base backups to a *target*: a folder or
a bucket. A *series* is one unbroken stretch of that log, which one `SeriesWriter` writes. A new series begins after
each restart, failure or change of the target.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import threading
import time
from typing import TYPE_CHECKING, Final

import structlog

from bettercompute.errors import BetterComputeError
from bettercompute.server import key_validation
from bettercompute.server.config import ServerConfig
from bettercompute.server.continuous import settings
from bettercompute.server.continuous.settings import Settings
from bettercompute.store import embedded

if TYPE_CHECKING:
    from bettercompute.server.continuous.writer import SeriesWriter

__all__: list[str] = []

_POLL_S: Final = 0.5
_PAUSE_AFTER_ERROR_S: Final = 10
_RETRY_S_MAX: Final = 300
# A series that has run for this long resets the retry delay.
_STEADY_S: Final = 600
# An unreachable target delays the server's shutdown by no more than this.
_LAST_UPLOAD_S: Final = 10

_log = structlog.get_logger("bettercompute.server.continuous")


class Archiver:
    """Runs the backup in its own thread and event loop, so that compression and slow disks delay no session."""

    def __init__(self, config: ServerConfig, *, dsn: str) -> None:
        self._config = config
        self._dsn = dsn
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="continuous-backup", daemon=True)
        self._settings: Settings | None = None
        self._writer: SeriesWriter | None = None
        self._role_files: list[str] = []
        """The worker's and gateway's key files at the start. The backup reports one that vanishes later as lost."""

    def start(self) -> None:
        """Start the thread that runs the backup whenever it is turned on, if the database is the embedded one."""
        # A configured `dsn` may name the embedded database too.
        if not self._config.database.dsn or embedded.find_running(self._config.state_path / "postgres") == self._dsn:
            self._role_files = key_validation.files_of_roles(self._config.pki_path)
            self._thread.start()

    async def stop(self) -> None:
        """Upload the rest of the WAL, and stop the thread."""
        self._stopping.set()
        if self._thread.is_alive():
            await asyncio.to_thread(self._thread.join, 2 * _LAST_UPLOAD_S)

    def _run(self) -> None:
        while not self._stopping.wait(_POLL_S):
            try:
                if current := settings.read(self._config):
                    self._run_with_lock(current)
            except Exception:  # noqa: BLE001 - it is logged, and the thread must go on
                _log.exception("the continuous backup cannot start")
                self._stopping.wait(_PAUSE_AFTER_ERROR_S)

    def _run_with_lock(self, current: Settings) -> None:
        """Write under a lock. Of several processes that share the database, another takes over when this one ends."""
        lock = os.open(settings.folder_of(self._config), os.O_RDONLY | os.O_DIRECTORY)
        try:
            with contextlib.suppress(BlockingIOError):  # another process has the lock, and `_run` tries again
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                asyncio.run(self._write_until_changed(current))
        finally:
            os.close(lock)

    async def _write_until_changed(self, current: Settings) -> None:
        """Write until the server stops, the backup is turned off, or its target or recovery key changes."""
        stopping = asyncio.Event()
        self._settings, self._writer = current, None
        writing = asyncio.create_task(self._write(stopping))
        while not (writing.done() or self._stopping.is_set()):
            can_continue = self._reload_settings()
            if not can_continue:
                break
            await asyncio.wait([writing], timeout=_POLL_S)
        stopping.set()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_LAST_UPLOAD_S):
                await writing

    def _reload_settings(self) -> bool:
        """Reread the settings, and return whether the current series can continue.

        It continues with new S3 credentials, so that no WAL that waits for its upload is lost.
        """
        before, current = self._settings, settings.read(self._config)
        if not (before and current) or (current.target, current.recovery_key) != (before.target, before.recovery_key):
            return False
        if current != before and self._writer is not None:
            self._writer.adopt(current)
        self._settings = current
        return True

    async def _write(self, stopping: asyncio.Event) -> None:
        """Write one series after another until `stopping` is set, with a growing pause after each that fails."""
        from bettercompute.server.continuous.writer import SeriesWriter  # most processes never need it

        pause_s = 0
        may_follow = True  # the new series may continue the previous one's log and inherit its base backup
        while self._settings and not stopping.is_set():
            self._writer = writer = SeriesWriter(
                self._config, self._settings, dsn=self._dsn, stopping=stopping, role_files=self._role_files
            )
            began_s = time.monotonic()
            try:
                await writer.run(may_follow=may_follow)
                pause_s = 0  # it has ended without a failure, after a stop or a take-over, so the backoff starts over
            except* (BetterComputeError, OSError) as errors:
                writer.report(problem=str(errors.exceptions[0]))
            # If the writer discarded unsent WAL to save the disk, continuing from that WAL would fill the disk again.
            may_follow = not writer.has_dropped_log
            # Each series makes a base backup, so short ones must not follow each other quickly.
            was_steady = time.monotonic() - began_s > _STEADY_S
            pause_s = 1 if was_steady or pause_s == 0 else min(2 * pause_s, _RETRY_S_MAX)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await stopping.wait()
