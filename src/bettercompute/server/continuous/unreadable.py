"""Distinguish an unreadable file from a storage outage.

Storage with checksums never returns wrong bytes. It answers a read of a corrupt file with the same errors as in an
outage, such as 503 or EIO.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable
from typing import Final

from bettercompute.errors import BetterComputeError
from bettercompute.server.continuous.target import FILE_BYTES_MAX, Target, may_be_transient

__all__: list[str] = []

# The delays between attempts to read a file. After a permanent error there is only one retry.
RETRY_DELAYS_S: Final = (1, 2, 4, 8, 15, 15, 15)
_PROBED_FILES_MAX: Final = 5


class DamageDetectingTarget:
    """A target in which a file is damaged if it keeps failing while others of its kind can be read.

    A damaged file reads as empty, so callers reject it: it matches no checksum and does not parse. If the other files
    fail too, the storage has an outage, and the error is raised.
    """

    def __init__(self, target: Target, *, note: Callable[[str], None]) -> None:
        self._target = target
        self._note = note
        self._damaged: set[str] = set()
        self._last_read: dict[str, str] = {}
        """The last file of each kind that was read successfully. Trying it first avoids a listing."""

    async def names(self, folder: str) -> list[str]:
        """See `Target`."""
        return await self._target.names(folder)

    async def write(self, file: str, content: bytes) -> None:
        """See `Target`."""
        await self._target.write(file, content)

    async def delete(self, file: str) -> None:
        """See `Target`."""
        await self._target.delete(file)

    async def read(self, file: str, *, bytes_max: int) -> bytes | None:
        """See `Target`."""
        tries = 0
        while True:
            try:
                return await self._read(file, bytes_max)
            except (BetterComputeError, OSError) as error:
                if not await self._can_read_other_files(file):
                    raise
                if file in self._damaged:
                    return b""
                if tries >= (len(RETRY_DELAYS_S) if may_be_transient(error) else 1):
                    self._note(f"warning: {file} counts as damaged, because other files can be read: {error}")
                    self._damaged.add(file)
                    return b""
                if not tries and may_be_transient(error):
                    self._note(f"retrying for up to {sum(RETRY_DELAYS_S)} seconds: {file}: {error}")
            await asyncio.sleep(RETRY_DELAYS_S[tries])
            tries += 1

    async def _read(self, file: str, bytes_max: int) -> bytes | None:
        content = await self._target.read(file, bytes_max=bytes_max)
        self._damaged.discard(file)
        if content:
            self._last_read[_kind_of(file)] = file
        return content

    async def _can_read_other_files(self, file: str) -> bool:
        """Return whether other files can be read.

        Only files of the same kind count, if there are any: a bad network or a policy may let small files pass.
        """
        kind = _kind_of(file)
        last_read = self._last_read.get(kind)
        if last_read is not None and last_read != file and await self._is_readable(last_read):
            return True
        others: list[str] = []
        with contextlib.suppress(BetterComputeError, OSError):
            listed = await self._target.names(f"{file.rpartition('/')[0]}/")
            others = sorted(set(listed) - {file}, reverse=True)
        others = [other for other in others if _kind_of(other) == kind] or others
        # Probe a sample that is spread evenly over the listing.
        step = math.ceil(len(others) / _PROBED_FILES_MAX) or 1
        for other in others[::step]:
            if await self._is_readable(other):
                return True
        return False

    async def _is_readable(self, file: str) -> bool:
        try:
            return bool(await self._read(file, FILE_BYTES_MAX))
        except BetterComputeError, OSError:
            return False


def _kind_of(file: str) -> str:
    """Return the path up to its first hyphen, such as `SERVER/SERIES/log` or `heads/SERVER` (see `catalog`)."""
    return file.partition("-")[0]
