"""Marks: snapshots of the WAL position and the key files, which set how far each upload goes.

The continuous backup takes a mark at each interval, and then uploads the write-ahead log (WAL) up to the mark's
position. The key files are uploaded too if they have changed. A *series* is the unbroken log of one run of the server.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import bettercompute
from bettercompute.pki.durable_files import LocalFiles
from bettercompute.server import backup, key_validation
from bettercompute.server.config import ServerConfig
from bettercompute.server.continuous import lineage
from bettercompute.server.continuous.key_files import KeyFiles
from bettercompute.server.key_validation import Files, KeyRequirements
from bettercompute.store import dumps
from bettercompute.store.embedded_log import Receiver

__all__: list[str] = []


@dataclass(frozen=True, slots=True, kw_only=True)
class WalMark:
    """All commits before `at_ms` lie before the position `end`."""

    at_ms: int
    end: int
    keys: bytes | None
    """The key files, packed as a backup file without a database. None: unchanged since the previous mark."""


class WalMarkQueue:
    """The marks of a series that wait for their upload."""

    def __init__(self, config: ServerConfig, *, series: str, dsn: str, role_files: Sequence[str]) -> None:
        self.unreadable: list[Path] = []
        """The files that the last mark could not read. The mark has their last known content, if there is any."""
        self._config = config
        self._series = series
        self._dsn = dsn
        self._role_files = role_files
        self._waiting: list[WalMark] = []
        self.lost: list[str] = []
        """The key files that are missing or damaged. Only earlier uploads have them."""
        self._keys: Mapping[str, bytes] = {}
        """The files in the last mark that had keys."""
        self._lost_roots: set[str] = set()
        self._must_include_keys = True
        self._contents: dict[Path, bytes | None] = {}
        self._lock = asyncio.Lock()

    async def add(self, receiver: Receiver, *, config_path: Path | None, now_ms: int) -> None:
        """Mark this moment. Of a run of marks with the same keys, only the first and the last are kept."""
        async with self._lock:
            end = await receiver.mark(self._series)
            mark = WalMark(at_ms=now_ms, end=end, keys=await self._changed_keys(config_path, now_ms=now_ms))
            if self._waiting and self._waiting[-1].keys is None and mark.keys is None:
                self._waiting.pop()
            self._waiting.append(mark)

    def take(self) -> list[WalMark]:
        """Remove and return the waiting marks, the oldest first."""
        taken, self._waiting = self._waiting, []
        return taken

    def include_keys_in_next_mark(self) -> None:
        """Give the next mark the keys, even if they have not changed."""
        self._must_include_keys = True

    async def _changed_keys(self, config_path: Path | None, *, now_ms: int) -> bytes | None:
        """Return the packed key files, or None if the next mark needs none. This also updates `lost`."""

        def read() -> dict[str, bytes]:
            self.unreadable = []
            return backup.small_parts(self._config, config_path=config_path, read=self._read)

        # While keys are lost, always check again: a database change, such as setting a secret again, can make them
        # unnecessary.
        if read() == self._keys and not (self._must_include_keys or self.lost):
            return None
        # Ask the database before reading the files. A key is written before the database refers to it, so in this order
        # a new key cannot look lost.
        async with lineage.connected(self._dsn) as connection:
            needs = await KeyRequirements.of(connection, files=self._role_files)
        # Read the files through `take_snapshot`, so that they are not caught in the middle of a key rotation.
        snapshot, parts = await dumps.take_snapshot(self._dsn, read=read)
        await snapshot.release()
        lost_before = self.lost
        self.lost = self._lost_in(KeyFiles(parts=parts).folder, needs)
        if (parts, self.lost) == (self._keys, lost_before) and not self._must_include_keys:
            return None
        self._keys, self._must_include_keys = parts, False
        facts = {"release": bettercompute.__version__, "schema": snapshot.schema, "lost": self.lost}
        return KeyFiles(parts=parts, facts=facts).packed(now_ms=now_ms)

    def _lost_in(self, files: Files, needs: KeyRequirements) -> list[str]:
        """Return the names of the lost key files.

        An operator may remove a root CA's key on purpose, to keep it offline. But if it vanishes together with a needed
        file, that was an accident, and the key counts as lost for as long as that file does.
        """
        faults = key_validation.find_faulty_files(files, needs)
        if faults.difference(self.lost):
            self._lost_roots.update(key_validation.find_removed_root_keys(KeyFiles(parts=self._keys).folder, files))
        self._lost_roots = self._lost_roots.difference(files) if faults else set()
        return sorted(faults | self._lost_roots)

    def _read(self, path: Path) -> bytes | None:
        """Read a file, or return its last known content: an unreadable file left by root must not stop the backup."""
        try:
            self._contents[path] = LocalFiles().read(path)
        except OSError:
            self.unreadable.append(path)
        return self._contents.get(path)
