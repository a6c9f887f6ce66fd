"""The received messages of one call, in order, until its end."""

from __future__ import annotations

import asyncio
from collections import deque

from bettercompute.transport.calls import CallEnded


class Inbox:
    """Queue of received messages with one reader. Flow control bounds it."""

    __slots__ = ("_end", "_ended", "_messages", "_waiter")

    def __init__(self) -> None:
        self._messages: deque[bytes] = deque()
        self._ended = False
        self._end: CallEnded | None = None
        self._waiter: asyncio.Future[None] | None = None

    def put(self, message: bytes) -> None:
        """Add a message. Messages after the end are ignored."""
        if not self._ended:
            self._messages.append(message)
            self._wake()

    def end(self, end: CallEnded | None) -> None:
        """Record the end of the call.

        `end` is None for a normal end, or the error that aborted the call. An error replaces a normal end that has not
        been read yet.
        """
        if not self._ended or (self._end is None and end is not None):
            self._ended = True
            self._end = end
            self._wake()

    async def get(self) -> bytes | None:
        """Return the next message, or None at the normal end.

        After an abort, it returns the messages that are still queued, and then raises `CallEnded`.
        """
        while not self._messages:
            if self._ended:
                if self._end is not None:
                    raise CallEnded(self._end.kind, self._end.message)
                return None
            assert self._waiter is None, "a call has only one reader"
            self._waiter = asyncio.get_running_loop().create_future()
            try:
                await self._waiter
            finally:
                self._waiter = None
        return self._messages.popleft()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)
