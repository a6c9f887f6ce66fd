"""How far a download has come, so that a new connection resumes where a broken one has stopped."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from http import HTTPStatus
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import httpx

__all__: list[str] = []


class DownloadProgress:
    """The position in one file. The caller checks its hash, because the file may change between connections."""

    def __init__(self) -> None:
        self.offset = 0
        self._now_s = asyncio.get_running_loop().time
        self._advanced_at_s = self._now_s()

    @property
    def headers(self) -> dict[str, str]:
        """The headers that request the rest of the file."""
        return {"Range": f"bytes={self.offset}-"} if self.offset else {}

    @property
    def stalled_s(self) -> float:
        """The time since the last new byte."""
        return self._now_s() - self._advanced_at_s

    async def iter_new_chunks(self, answer: httpx.Response, chunk_bytes: int | None = None) -> AsyncIterator[bytes]:
        """Yield only the bytes not received yet. A server without range support sends the whole file again."""
        position = self.offset if answer.status_code == HTTPStatus.PARTIAL_CONTENT else 0
        async for chunk in answer.aiter_raw(chunk_bytes):
            position += len(chunk)
            if position > self.offset:
                new_bytes = position - self.offset
                yield chunk[-new_bytes:]
                self.offset, self._advanced_at_s = position, self._now_s()
