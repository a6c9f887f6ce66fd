"""Long polling: delay a response until its work has ended, at a bounded cost to the database and to other requests."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from bettercompute.api import finished
from bettercompute.api.context import ApiContext
from bettercompute.store import channels

__all__: list[str] = []

_Answer = TypeVar("_Answer")

# The most requests that wait at once. It is half of one customer's limit of concurrent requests, so that a program with
# many long polls can still make other requests.
_HELD_MAX: Final = 32
# Any event wakes all waiting requests. Together they read the database at most this often.
_READS_PER_SECOND_MAX: Final = 100
_PAUSE_S_MIN: Final = 0.05


class LongPollRequests:
    """The requests of one API process that wait for events."""

    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._held = 0  # how many requests are waiting

    async def until(
        self, read: Callable[[], Awaitable[_Answer]], is_done: Callable[[_Answer], bool], *, wait_ms: int
    ) -> _Answer:
        """Read after each event, until the answer `is_done` or time is up. If too many requests wait, read once."""
        if not wait_ms or self._held >= _HELD_MAX:
            return await read()
        clock = self._context.world.clock
        deadline_ms = clock.monotonic_ms() + wait_ms
        self._held += 1
        try:
            while True:
                # Subscribe before reading, so that an event during the read is not missed.
                published = self._context.finished.next_notification(channels.STREAM)
                answer = await read()
                if is_done(answer) or (left_ms := deadline_ms - clock.monotonic_ms()) <= 0:
                    return answer
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(min(left_ms / 1000, finished.POLL_S)):
                        # The more requests wait, the longer each pauses before it reads again.
                        await asyncio.sleep(max(_PAUSE_S_MIN, self._held / _READS_PER_SECOND_MAX))
                        await published.wait()
        finally:
            self._held -= 1
