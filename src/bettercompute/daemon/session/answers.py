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
        """Send a request and return its answer. None: none came in time."""
        waiting = self._waiting[request_id] = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(ANSWER_S):
                ask()
                answer: Answer = await waiting
                return answer
        except TimeoutError:
            return None
        finally:
            del self._waiting[request_id]

    def deliver(self, request_id: str, answer: Answer) -> None:
        """Deliver an answer to its request. An unsolicited answer is ignored."""
        waiting = self._waiting.get(request_id)
        if waiting is not None and not waiting.done():
            waiting.set_result(answer)
