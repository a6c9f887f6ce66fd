"""Wait for the answers to requests that this node sends over its session."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, Generic, TypeVar

ANSWER_S: Final = 10.0

Answer = TypeVar("Answer")


class Answers(Generic[Answer]):
    """The pending requests of one kind."""

    def __init__(self) -> None:
        self._waiting: dict[str, asyncio.Future[Answer]] = {}

    async def wait(self, request_id: str, *, ask: Callable[[], None]) -> Answer | None:
        """Send a request and return its answer. Return None on a timeout."""
        future = self._waiting[request_id] = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(ANSWER_S):
                ask()
                answer: Answer = await future
                return answer
        except TimeoutError:
            return None
        finally:
            del self._waiting[request_id]

    def deliver(self, request_id: str, answer: Answer) -> None:
        """Deliver an answer to its request. An unsolicited answer is ignored."""
        future = self._waiting.get(request_id)
        if future is not None and not future.done():
            future.set_result(answer)
