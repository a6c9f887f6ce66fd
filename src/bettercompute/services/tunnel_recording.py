"""Record terminal output as asciicast v2, for `asciinema play`. Keystrokes are not recorded.

A disk that is full or hangs ends the recording, not the terminal: people must get into nodes when something is broken.
"""

from __future__ import annotations

import asyncio
import codecs
import contextlib
import io
import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

import structlog

from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.tunnel_requests import TerminalSize
from bettercompute.world import Clock

WRITE_TIMEOUT_S: Final = 5.0
"""A write that takes longer than this ends the recording."""

_log = structlog.get_logger(__name__)


def prepare_folder(folder: Path) -> None:
    """Create the folder for recordings. Refuse an unusable one now, before a recording is lost."""
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        usable = os.access(folder, os.W_OK | os.X_OK)
        why = "this process may not write there"
    except OSError as error:
        usable, why = False, str(error.strerror)
    if not usable:
        raise refuse(
            Reason.INVALID_CONFIG,
            f"recordings = {str(folder)!r} under [tunnels]: {why}; choose another folder, or leave it empty to turn "
            "recording off",
        )


class TerminalRecording:
    """The recording of one terminal. No method raises: `problem` says why a recording is incomplete."""

    def __init__(self, path: Path, *, clock: Clock, size: TerminalSize, title: str) -> None:
        self.path = path
        self.problem = ""
        self._clock = clock
        self._started_ms = clock.monotonic_ms()
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._file: io.FileIO | None = None
        self._header = {
            "version": 2,
            "width": size.columns,
            "height": size.rows,
            "timestamp": clock.now_ms() // 1000,
            "title": title,
        }

    async def begin(self) -> None:
        """Create the file, for its owner only."""
        await self._run_in_thread(self._create)

    async def output(self, data: bytes) -> None:
        """Record what the terminal shows."""
        text = self._decoder.decode(data)
        if text:
            await self._event("o", text)

    async def resized(self, *, rows: int, columns: int) -> None:
        """Record a new size."""
        await self._event("r", f"{columns}x{rows}")

    async def end(self) -> None:
        """Close the file."""
        await self._run_in_thread(self._close)

    async def _event(self, kind: str, text: str) -> None:
        elapsed_s = (self._clock.monotonic_ms() - self._started_ms) / 1000
        await self._run_in_thread(lambda: self._write([elapsed_s, kind, text]))

    async def _run_in_thread(self, work: Callable[[], None]) -> None:
        """Work in a thread, because a disk may hang. Nothing more is done once the recording has failed."""
        if self.problem:
            return
        try:
            async with asyncio.timeout(WRITE_TIMEOUT_S):
                await asyncio.to_thread(self._run_catching, work)
        except TimeoutError:
            self._fail(f"a disk write hung for {WRITE_TIMEOUT_S:g} s")

    def _run_catching(self, work: Callable[[], None]) -> None:
        try:
            work()
        except OSError as error:
            self._fail(error.strerror or str(error))
        if self.problem:  # also set if this thread hung and timed out
            with contextlib.suppress(OSError):
                self._close()

    def _fail(self, why: str) -> None:
        self.problem = f"the recording ends early: {why}"
        _log.warning("the recording of a terminal ends early", path=str(self.path), why=why)

    def _create(self) -> None:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW
        self._file = io.FileIO(os.open(self.path, flags, 0o600), "w")
        self._write(self._header)

    def _write(self, value: object) -> None:
        assert self._file is not None, "it is written after `begin`"
        line = (json.dumps(value, ensure_ascii=False, separators=(",", ":")) + "\n").encode()
        while line:
            line = line[self._file.write(line) :]

    def _close(self) -> None:
        if self._file is not None:
            self._file.close()
