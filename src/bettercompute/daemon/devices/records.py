"""Store the state of GPU assignments as named documents, one file each.

They are kept outside bcd's journal (its local database), because a damaged journal is moved aside and started afresh.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

from bettercompute.pki.durable_files import LocalFiles, make_folders, replace_file

__all__ = ["FileRecords"]


class FileRecords:
    """Implements `ports.Records` in a folder, which it makes with the first write."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._files = LocalFiles()

    async def read_all(self) -> dict[str, bytes]:
        """Return all documents. Files with a dot in their name are left over from unfinished writes, and skipped."""

        def read() -> dict[str, bytes]:
            names = [name for name in self._files.names(self._folder) if "." not in name]
            return {name: self._files.read(self._folder / name) or b"" for name in names}

        return await asyncio.to_thread(read)

    async def write(self, name: str, document: bytes) -> None:
        """Store a document, or remove an empty one. If cancelled, wait for the thread, so that writes stay in order."""

        def write() -> None:
            if document:
                make_folders(self._files, self._folder)
                replace_file(self._files, self._folder / name, document)
            else:
                self._files.remove(self._folder / name)

        future = asyncio.get_running_loop().run_in_executor(None, write)
        try:
            await asyncio.shield(future)
        except asyncio.CancelledError:
            await asyncio.gather(future, return_exceptions=True)
            raise
