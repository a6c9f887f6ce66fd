"""Spread work on many sessions over many turns of the event loop.

Whatever else the gateway has to do, such as a handshake, a cancel or a health check, waits for the current turn. So a
turn must not grow with the number of sessions. See docs/gateway.md, "Turns".
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from typing import Final, TypeVar

__all__ = ["SESSIONS_PER_TURN", "TurnGate", "in_turns"]

SESSIONS_PER_TURN: Final = 100
"""A frame costs 0.1 to 0.2 ms, sent or received."""

_Item = TypeVar("_Item")


async def in_turns(items: Iterable[_Item]) -> AsyncIterator[_Item]:
    """Yield the items, and let other tasks run after each `SESSIONS_PER_TURN` of them."""
    for number, item in enumerate(items):
        if number and number % SESSIONS_PER_TURN == 0:
            await asyncio.sleep(0)
        yield item


class TurnGate:
    """Lets at most `SESSIONS_PER_TURN` tasks pass in one turn. The others wait, and pass in the order of arrival."""

    def __init__(self) -> None:
        self._places = asyncio.Semaphore(SESSIONS_PER_TURN)

    async def enter(self) -> None:
        """Return at once if this turn has room, else in a later turn."""
        await self._places.acquire()
        asyncio.get_running_loop().call_soon(self._places.release)
