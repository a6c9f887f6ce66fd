"""Progress and live output of a running command, sent at most twice a second."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_OUTPUT_BYTES, MAX_SENTENCE_CHARS
from bettercompute.session.node.inputs import HandlerProgressed

# Everything that a command reports within one interval is sent together.
PROGRESS_INTERVAL_S = 0.5


class ProgressReporter:
    """Collects the progress and output of one command and reports them once per interval.

    Nothing is reported while `busy` says that the session is behind. It may be waiting for a slow link or for space
    in the journal, and reports of up to 64 KiB each would pile up in memory.
    """

    def __init__(
        self, command_id: str, report: Callable[[HandlerProgressed], None], *, busy: Callable[[], bool]
    ) -> None:
        self._command_id = command_id
        self._report = report
        self._busy = busy
        self._progress: messages.CommandProgress | None = None
        self._output = bytearray()
        self._offset = 0
        """The offset of the first byte of `_output` in the command's whole output."""
        self._dropped_bytes = 0
        self._timer: asyncio.TimerHandle | None = None
        self._reported_at = float("-inf")

    def set_progress(self, stage: str, percent: int | None) -> None:
        """Replace the progress that has not been reported yet."""
        self._progress = messages.CommandProgress(stage=stage[:MAX_SENTENCE_CHARS])
        if percent is not None:
            self._progress.done = max(0, min(100, percent))
            self._progress.total = 100
            self._progress.unit = "percent"
        self._schedule()

    def add_output(self, data: bytes) -> None:
        """Add output. Between two reports the last 64 KiB are kept; the bytes before them are only counted."""
        self._output += data
        excess_bytes = len(self._output) - MAX_OUTPUT_BYTES
        if excess_bytes > 0:
            del self._output[:excess_bytes]
            self._offset += excess_bytes
            self._dropped_bytes += excess_bytes
        self._schedule()

    def flush(self) -> None:
        """Report pending progress and output now, because they must precede the command's result."""
        if self._timer is not None:
            self._timer.cancel()
            self._report_now()

    def _schedule(self) -> None:
        if self._timer is None:
            loop = asyncio.get_running_loop()
            due_at = max(loop.time(), self._reported_at + PROGRESS_INTERVAL_S)
            self._timer = loop.call_at(due_at, self._report_unless_busy)

    def _report_unless_busy(self) -> None:
        if self._busy():
            self._timer = asyncio.get_running_loop().call_later(PROGRESS_INTERVAL_S, self._report_unless_busy)
        else:
            self._report_now()

    def _report_now(self) -> None:
        self._timer = None
        self._reported_at = asyncio.get_running_loop().time()
        output = None
        if self._output:
            output = messages.CommandOutput(
                offset=self._offset, data=bytes(self._output), dropped_bytes=self._dropped_bytes
            )
            self._offset += len(self._output)
            self._output.clear()
            self._dropped_bytes = 0
        progress, self._progress = self._progress, None
        if progress is not None or output is not None:
            self._report(HandlerProgressed(self._command_id, progress=progress, output=output))
