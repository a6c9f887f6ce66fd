"""The places up to which the log is uploaded, each with the keys of its time."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import bettercompute
from bettercompute.pki.durable_files import LocalFiles
from bettercompute.server import backup, backup_file
from bettercompute.server.backup_file import KEYS
from bettercompute.server.config import ServerConfig
from bettercompute.store import dumps
from bettercompute.store.embedded_log import Receiver

__all__: list[str] = []

# No rotation removes these, and none can be kept offline.
_LASTING: Final = (
    *("serving-ca.pem", "command-root.pem", "node-ca.pem", "node-ca.key"),
    *("join-signing.key", "join-encryption.key", "secrets.key"),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Mark:
    """All commits before `at_ms` lie before the position `end`."""

    at_ms: int
    end: int
    keys: bytes | None
    """A backup file without a database. None: the keys are those of the mark before."""


class Marks:
    """The marks of a series that wait for their upload."""

    def __init__(self, config: ServerConfig, *, series: str, dsn: str) -> None:
        self.unreadable: list[Path] = []
        """The files that the last mark could not read. It has them as they were before, or not at all."""
        self._config = config
        self._series = series
        self._dsn = dsn
        self._waiting: list[Mark] = []
        self.lost: list[str] = []
        """The key files that have vanished. The marks have them as they were before."""
        self._keys: Mapping[str, bytes] = {}
        self._repeats_keys = True
        self._contents: dict[Path, bytes | None] = {}
        self._turn = asyncio.Lock()

    async def add(self, receiver: Receiver, *, config_path: Path | None, now_ms: int) -> None:
        """Mark this moment. Of a run of marks with the same keys, only the first and the last are kept."""
        async with self._turn:
            end = await receiver.mark(self._series)
            mark = Mark(at_ms=now_ms, end=end, keys=await self._changed_keys(config_path, now_ms=now_ms))
            if self._waiting and self._waiting[-1].keys is None and mark.keys is None:
                self._waiting.pop()
            self._waiting.append(mark)

    def take(self) -> list[Mark]:
        """Return those that wait, the oldest first."""
        taken, self._waiting = self._waiting, []
        return taken

    def repeat_keys(self) -> None:
        """Give the next mark the keys, even if they have not changed."""
        self._repeats_keys = True

    async def _changed_keys(self, config_path: Path | None, *, now_ms: int) -> bytes | None:
        def read() -> dict[str, bytes]:
            self.unreadable = []
            return self._with_lost_keys(backup.small_parts(self._config, config_path=config_path, read=self._read))

        if read() == self._keys and not self._repeats_keys:
            return None
        snapshot, parts = await dumps.take_snapshot(self._dsn, read=read)  # not in the middle of a rotation
        await snapshot.release()
        file = io.BytesIO()
        writer = backup_file.BackupWriter(file, now_s=now_ms // 1000)
        for name, data in parts.items():
            writer.add(name, data)
        writer.finish({"release": bettercompute.__version__, "schema": snapshot.schema})
        self._keys, self._repeats_keys = parts, False
        return file.getvalue()

    def _with_lost_keys(self, parts: dict[str, bytes]) -> dict[str, bytes]:
        """A key folder that was deleted or emptied by mistake must not replace the saved one."""
        self.lost = [name for name in _LASTING if self._keys.get(KEYS + name) and not parts.get(KEYS + name)]
        return {**self._keys, **{name: data for name, data in parts.items() if data}} if self.lost else parts

    def _read(self, path: Path) -> bytes | None:
        """A file that root has left in the key folder must not stop the log."""
        try:
            self._contents[path] = LocalFiles().read(path)
        except OSError:
            self.unreadable.append(path)
        return self._contents.get(path)
