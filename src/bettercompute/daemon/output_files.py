"""The long output of scripts, kept in files on the node until somebody asks for it.

A result carries only the end of each stream. It also lists the hash of each chunk of the file, under the node's
signature, so that the chunks need no signature of their own. The protocol calls a chunk a *piece*.
See docs/fleet/scripts.md, "The whole output".
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import shutil
import threading
from pathlib import Path
from typing import Final
from urllib.parse import quote

from bettercompute.protocol import messages
from bettercompute.protocol.limits import (
    MAX_KEPT_OUTPUT_BYTES,
    MAX_OUTPUT_BYTES,
    MIB,
    OUTPUT_KEPT_MS,
    OUTPUT_PIECE_BYTES,
)
from bettercompute.world import World

__all__ = ["OutputFile", "OutputFiles", "prune_regularly"]

FOLDER_BYTES_MAX: Final = 512 * MIB
# Output must never fill a disk.
DISK_FREE_BYTES_MIN: Final = 256 * MIB
PRUNE_EVERY_S: Final = 3_600.0


class OutputFiles:
    """The folder with the files of all scripts. Its methods block."""

    def __init__(self, state_dir: Path) -> None:
        self._folder = state_dir / "output"

    def path(self, command_id: str, *, stderr: bool) -> Path:
        """Return the file of one stream."""
        return self._folder / f"{quote(command_id, safe='')}.{'stderr' if stderr else 'stdout'}"

    def read_piece(self, command_id: str, *, stderr: bool, number: int) -> bytes:
        """Return a chunk of a stream. Raises `OSError`."""
        with self.path(command_id, stderr=stderr).open("rb") as file:
            file.seek(number * OUTPUT_PIECE_BYTES)
            return file.read(OUTPUT_PIECE_BYTES)

    def prune(self, *, now_ms: int) -> None:
        """Delete the files that are too old, and the oldest ones beyond the folder's limit."""
        found = []
        with contextlib.suppress(OSError):
            for path in self._folder.iterdir():
                with contextlib.suppress(FileNotFoundError):  # a concurrent prune has deleted it
                    found.append((path.stat(), path))
        total_bytes = 0
        newest_first = sorted(found, key=lambda item: -item[0].st_mtime_ns)
        for status, path in newest_first:
            total_bytes += max(status.st_size, OUTPUT_PIECE_BYTES // 4)  # a minimum size limits the file count
            if total_bytes > FOLDER_BYTES_MAX or status.st_mtime * 1000 < now_ms - OUTPUT_KEPT_MS:
                with contextlib.suppress(OSError):
                    path.unlink()


async def prune_regularly(state_dir: Path, world: World) -> None:
    """Delete old output until cancelled, because the next script may never come."""
    files = OutputFiles(state_dir)
    while True:
        await asyncio.to_thread(files.prune, now_ms=world.clock.now_ms())
        await asyncio.sleep(PRUNE_EVERY_S)


class OutputFile:
    """Keeps the beginning of one stream in a file, and its end in memory for the command's result.

    A stream that fits into the result never touches the disk.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._unwritten = bytearray()
        self._hashes: list[bytes] = []
        self._kept_bytes = 0
        self._cut_by = ""  # why the file is incomplete: "limit" or "disk"
        self._tail = b""
        self._size_bytes = 0
        self._writing = threading.Lock()  # the thread of a cancelled `add` may still write when `finish` begins

    async def add(self, data: bytes) -> None:
        """Append output. What exceeds the limit or the disk is dropped, so that the program goes on."""
        self._tail = (self._tail + data)[-MAX_OUTPUT_BYTES:]
        self._size_bytes += len(data)
        if self._cut_by:
            return
        remaining_bytes = MAX_KEPT_OUTPUT_BYTES - self._kept_bytes - len(self._unwritten)
        self._unwritten += data[:remaining_bytes]
        if len(data) > remaining_bytes:
            self._cut_by = "limit"
        if len(self._unwritten) >= OUTPUT_PIECE_BYTES:
            await asyncio.to_thread(self._write, at_least_bytes=OUTPUT_PIECE_BYTES)

    async def finish(self) -> messages.ScriptOutput:
        """Write the rest, and return the end of the stream with a description of the file."""
        if self._size_bytes > MAX_OUTPUT_BYTES:
            await asyncio.to_thread(self._write, at_least_bytes=1)
        return messages.ScriptOutput(
            data=self._tail,
            dropped_bytes=self._size_bytes - len(self._tail),
            kept_bytes=self._kept_bytes,
            piece_sha256=self._hashes,
            cut_by=self._cut_by,
        )

    def _write(self, *, at_least_bytes: int) -> None:
        with self._writing:
            while len(self._unwritten) >= at_least_bytes:
                self._write_chunk()

    def _write_chunk(self) -> None:
        chunk = self._unwritten[:OUTPUT_PIECE_BYTES]
        del self._unwritten[:OUTPUT_PIECE_BYTES]
        if self._try_append(chunk):
            self._hashes.append(hashlib.sha256(chunk).digest())
            self._kept_bytes += len(chunk)
        else:
            self._cut_by = "disk"
            self._unwritten.clear()

    def _try_append(self, chunk: bytearray) -> bool:
        try:
            self._path.parent.mkdir(mode=0o700, exist_ok=True)
            if shutil.disk_usage(self._path.parent).free < DISK_FREE_BYTES_MIN:
                return False
            # Only the first chunk creates the file: one that was pruned meanwhile must not come back with a hole.
            flags = os.O_WRONLY | (os.O_APPEND if self._kept_bytes else os.O_CREAT | os.O_TRUNC)
            with open(os.open(self._path, flags, 0o600), "wb") as file:  # noqa: PTH123 - a descriptor
                file.write(chunk)
                file.flush()
                os.fdatasync(file.fileno())
        except OSError:
            return False
        return True
