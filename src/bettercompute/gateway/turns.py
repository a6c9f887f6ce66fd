"""Spread work on many sessions over many turns of the event loop.

Whatever else the gateway has to do, such as a handshake, a cancel or a health check, waits for the current turn. So a
turn must not grow with the number of sessions. See docs/internals/gateway.md, "Turns".
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterable
from typing import Final, TypeVar

__all__ = ["SESSIONS_PER_TURN", "TurnGate", "in_turns"]

SESSIONS_PER_TURN: Final = 32
"""A frame costs 0.1 to 0.2 ms, sent or received. Several sweeps share a turn, and a new connection needs four turns."""

_Item = TypeVar("_Item")


async def in_turns(items: Iterable[_Item]) -> AsyncIterator[_Item]:
    """Yield the items, and let other tasks run after each `SESSIONS_PER_TURN` of them."""
    for number, item in enumerate(items):
        if number and number % SESSIONS_PER_TURN == 0:
            await asyncio.sleep(0)
        yield item


class TurnGate:
    """Admits `SESSIONS_PER_TURN` tasks in each turn. The others wait, and pass in the order of arrival.

    A semaphore would be dearer, and would take two turns to hand a place on.
    """

    def __init__(self) -> None:
        self._admitted = 0
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def enter(self) -> None:
        """Return at once if this turn has room, else in a later turn."""
        if self._admitted < SESSIONS_PER_TURN:
            self._admit()
            return
        waiter = asyncio.get_running_loop().create_future()
        self._waiting.append(waiter)
        await waiter

    def _admit(self) -> None:
        if not self._admitted:
            asyncio.get_running_loop().call_soon(self._begin_turn)
        self._admitted += 1

    def _begin_turn(self) -> None:
        self._admitted = 0
        while self._waiting and self._admitted < SESSIONS_PER_TURN:
            waiter = self._waiting.popleft()
            if not waiter.cancelled():
                waiter.set_result(None)
                self._admit()
