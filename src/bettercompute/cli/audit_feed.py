"""Read the audit log forwards, each entry once, for `audit --follow`, `--after` and `--cursor-file`.

The *cursor* is the id of the audit entry after which reading resumes. A *cursor file* keeps it between runs.
"""

from __future__ import annotations

import contextlib
import io
import itertools
import os
import signal
import stat
import sys
import time
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

from bettercompute.cli.client import PAGE_ROWS, ApiClient
from bettercompute.cli.waiting import retry
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text import files
from bettercompute.text.uuids import is_uuid

__all__ = ["entries"]

_POLL_S: Final = 1.0


def entries(
    client: ApiClient, filters: Mapping[str, Any], *, after: str | None, cursor_file: Path | None, follow: bool
) -> Iterator[Any]:
    """Yield entries, the oldest first. The caller prints each before it asks for the next.

    An id in the cursor file overrides `after`, so that a service can restart with an unchanged command line.
    """
    if after is not None and not is_uuid(after):
        raise refuse(Reason.BAD_REQUEST, "--after is not the id of an audit entry: `audit --json` shows them as `id`")
    if cursor_file is not None:
        after = _load_cursor(cursor_file) or after
        _save_cursor(cursor_file, after)  # a file that cannot be written must fail before anything is printed
    # With no starting point given, skip the existing entries and print only new ones.
    from_now = after is None and cursor_file is None and "since" not in filters
    # The first request is not retried, because the API's address may be wrong.
    page = client.get("/v1/audit/feed", **filters, after=after, from_now=from_now or None, limit=PAGE_ROWS)
    while True:
        # The caller prints the page while this block is suspended. Only after that does the cursor move.
        with _uninterrupted() if cursor_file else contextlib.nullcontext():
            yield from page["items"]
            sys.stdout.flush()
            if cursor_file is not None and page["resume_after"] != after:
                _sync_output()
                _save_cursor(cursor_file, page["resume_after"])
        after = page["resume_after"]
        if page["next"] is None:  # the end of the log, for now
            if not follow:
                return
            time.sleep(_POLL_S)
        read = partial(client.get, "/v1/audit/feed", **filters, after=after, limit=PAGE_ROWS)
        page = retry(read, itertools.repeat(_POLL_S)) if follow else read()


@contextlib.contextmanager
def _uninterrupted() -> Iterator[None]:
    """Hold back the signals that stop a service, so that the cursor never lags behind what was printed."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM, signal.SIGHUP})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _sync_output() -> None:
    """Sync standard output if it is a file, so that a power cut cannot leave the cursor ahead of the entries."""
    with contextlib.suppress(io.UnsupportedOperation):
        if stat.S_ISREG(os.fstat(sys.stdout.fileno()).st_mode):
            os.fsync(sys.stdout.fileno())


def _load_cursor(path: Path) -> str | None:
    """Return the id in a cursor file. None: the file is missing or empty. Refuses a file with other content."""
    if not path.exists():
        return None
    try:
        text = files.read(path, limit_bytes=1024).strip().lower() if path.is_file() else None
    except ValueError:
        text = None
    if text is None or (text and not is_uuid(text)):
        raise refuse(
            Reason.BAD_REQUEST,
            f"{path} is not a cursor file, which holds the id of one audit entry: name a file that does not exist yet",
        )
    return text or None


def _save_cursor(path: Path, after: str | None) -> None:
    temporary_path = path.resolve().with_name(f".{path.name}.new")
    try:
        with temporary_path.open("w", encoding="ascii") as file:
            file.write(f"{after}\n" if after else "")
            file.flush()
            os.fsync(file.fileno())
        temporary_path.replace(path.resolve())
    except OSError as error:
        raise refuse(Reason.BAD_REQUEST, f"the cursor file {path} cannot be written: {error.strerror}") from None
