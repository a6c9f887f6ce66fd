"""Shut down the original VM of an import (the source), and check that it stays off.

The `ImportRecord` is a local file that notes each change before it is made. So if the command is killed, it can repeat
any step, and a rollback knows what to undo.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from bettercompute.api_access.patience import pauses
from bettercompute.cli.instances.importing.records import ImportRecord
from bettercompute.cli.instances.importing.source import Source
from bettercompute.cli.waiting import deadline
from bettercompute.errors import Refused, Unavailable
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.system import system_world
from bettercompute.text.quantities import format_duration

__all__: list[str] = []

# How long to retry locking the source. Proxmox holds the configuration's lock while it cleans up after a shutdown.
_LOCK_MS: Final = 60_000
# How often to check that the source is off. No guest can boot and shut down again between two checks.
_WATCH_S: Final = 2.0


def shut_down(source: Source, record: ImportRecord, *, timeout_ms: int) -> None:
    """Disable the source VM's autostart, and shut it down. If that fails, restore the autostart and raise."""
    is_running = not source.is_off()
    has_autostart = source.has_autostart()
    record.had_autostart |= has_autostart
    if is_running:
        record.shutdown_at_ms = system_world().clock.now_ms()
        record.is_locked = False  # it runs, so somebody has removed any lock that an earlier run had set
    record.save()
    was_shutdown_requested = False
    try:
        if has_autostart:
            source.set_autostart(on=False)
        if is_running:
            was_shutdown_requested = True
            _wait_until_off(source, timeout_ms=timeout_ms)
    except Refused, Unavailable:
        record.shutdown_timed_out |= was_shutdown_requested
        if record.had_autostart:
            source.set_autostart(on=True)
        record.had_autostart, record.shutdown_at_ms = False, None
        record.save()
        raise


def _wait_until_off(source: Source, *, timeout_ms: int) -> None:
    until_s = deadline(timeout_ms)
    detail = ""
    try:
        source.request_shutdown(timeout_s=math.ceil(timeout_ms / 1000))
    except (Refused, Unavailable) as error:
        # Keep waiting: the guest may have received this request anyway, or one from an earlier run that was killed.
        detail = f"; {error.problem}"
    if not _poll_ignoring_errors(source.is_off, until_s=until_s):
        problem = f"it has not shut down within {format_duration(timeout_ms)}, and its power was not cut{detail}"
        fix = "it may still shut down, so look at its console; then repeat the command, or give a longer --timeout"
        raise conflict(Code.WRONG_STATE, problem, fix)


def _poll_ignoring_errors(condition: Callable[[], bool], *, until_s: float) -> bool:
    schedule = pauses(until_s=until_s, longest_s=0.5)
    while True:
        with contextlib.suppress(Refused, Unavailable):
            if condition():
                return True
        if (pause_s := next(schedule, None)) is None:
            return False
        time.sleep(pause_s)


def lock(source: Source, record: ImportRecord) -> None:
    """Make the source's platform refuse to start it."""

    def attempt() -> bool:
        source.lock()
        return True

    record.is_locked = True
    record.save()
    if not _poll_ignoring_errors(attempt, until_s=deadline(_LOCK_MS)):
        attempt()  # the time is up, so this last attempt raises its error


@contextlib.contextmanager
def check_source_stays_off(source: Source, files: Sequence[str]) -> Iterator[None]:
    """Refuse at the end of a block if the source has run during it, or one of these files was written."""
    has_run, is_over = threading.Event(), threading.Event()

    def watch() -> None:
        while not is_over.wait(_WATCH_S):
            with contextlib.suppress(Refused, Unavailable):
                if not source.is_off():
                    has_run.set()

    written_at = _modification_times(files)
    _refuse_unless(is_untouched=source.is_off())
    watcher = threading.Thread(target=watch, daemon=True)
    watcher.start()
    try:
        yield
    finally:
        is_over.set()
        watcher.join()
    _refuse_unless(is_untouched=source.is_off() and not has_run.is_set() and written_at == _modification_times(files))


def _modification_times(files: Sequence[str]) -> list[int]:
    """Return the mtimes of the regular files. A device's is meaningless, because udev touches it when it is closed."""
    return [path.stat().st_mtime_ns for path in map(Path, files) if path.is_absolute() and path.is_file()]


def _refuse_unless(*, is_untouched: bool) -> None:
    if not is_untouched:
        problem = "it was started again or its disk was written, so the instance was not started"
        raise conflict(Code.CHANGED_MEANWHILE, problem, "find out what did that, and repeat the command")
