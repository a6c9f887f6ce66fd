"""A standard error stream that never fails. It waits a second for a stalled reader, then drops log lines.

The disk may be full, the reader of a pipe may have ended or stopped reading, a terminal may be paused, or standard
error may be closed. Without this module, each of these would raise an error or block wherever the program logs.
structlog, `logging`, warnings and tracebacks all use this stream. See docs/operate/operations.md, "Is everything
well?".
"""

from __future__ import annotations

import io
import os
import select
import stat
import sys
from typing import BinaryIO, TextIO, cast

# Wait this long, once, for a slow reader. After that, drop lines at once until it reads again.
STALLED_MS = 1_000
# A pipe or socket that is ready accepts this many bytes without blocking.
_READY_BYTES = 4_096
_LOST_REPORT = b'{"event": "log lines could not be written", "level": "warning", "lost": %d}\n'


def standard_error() -> TextIO:
    """Replace `sys.stderr` by a stream that never fails, and return it. A test's or caller's own stream is kept."""
    if sys.stderr is sys.__stderr__:
        # Python sets `sys.stderr` to None if the process has started with descriptor 2 closed.
        descriptor = 2 if sys.stderr is not None else os.open(os.devnull, os.O_WRONLY)
        _reopen_closed_descriptors()
        sys.stderr = text_stream(descriptor)
    return sys.stderr


def text_stream(descriptor: int) -> TextIO:
    """Return a text stream for `descriptor` that drops and counts what cannot be written."""
    # No buffered layer, as with `python -u`: each line is one write, and no failed write is left in a buffer to be
    # retried at exit.
    raw = cast("BinaryIO", _LossyWriter(descriptor))
    return io.TextIOWrapper(raw, encoding="utf-8", errors="backslashreplace", line_buffering=True)


class _LossyWriter(io.RawIOBase):
    def __init__(self, descriptor: int) -> None:
        super().__init__()
        self._descriptor = descriptor
        self._lost_writes = 0
        self._ends_mid_line = False
        status = os.fstat(descriptor)
        self._may_stall = not stat.S_ISREG(status.st_mode)
        self._poll = select.poll()
        self._poll.register(descriptor, select.POLLOUT)

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def writable(self) -> bool:
        return True

    def write(self, data: bytes) -> int:  # type: ignore[override]  # only ever given bytes
        report = b""
        if self._lost_writes:
            # End a line that was written in part, so that the report is a JSON line of its own.
            report = b"\n" if self._ends_mid_line else b""
            report += _LOST_REPORT % self._lost_writes
        if self._try_write(report + data):
            self._lost_writes = 0
        else:
            self._lost_writes += 1
        return len(data)

    def _try_write(self, data: bytes) -> bool:
        unwritten = memoryview(data)
        try:
            while unwritten:
                wait_ms = 0 if self._lost_writes else STALLED_MS
                if self._may_stall and not self._poll.poll(wait_ms):
                    return False
                count = os.write(self._descriptor, unwritten[:_READY_BYTES] if self._may_stall else unwritten)
                self._ends_mid_line = unwritten[count - 1] != ord("\n")
                unwritten = unwritten[count:]
        except OSError:
            return False
        return True


def _reopen_closed_descriptors() -> None:
    """Open /dev/null for closed standard descriptors.

    Otherwise the next file or socket to be opened could become descriptor 1 or 2, and receive the program's output.
    """
    for descriptor in range(3):
        try:
            os.fstat(descriptor)
        except OSError:
            opened = os.open(os.devnull, os.O_RDWR)
            if opened != descriptor:
                os.dup2(opened, descriptor)
                os.close(opened)
            os.set_inheritable(descriptor, True)
