"""Work on many rows a slice at a time, so that other requests wait for one slice and not for the whole fleet."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import TypeVar

__all__ = ["paced_slices", "slices"]

_Item = TypeVar("_Item")


def slices(items: Sequence[_Item], size: int) -> Iterator[Sequence[_Item]]:
    """Yield the items in order, at most `size` at a time, for work that awaits a statement for each slice."""
    return (items[first : first + size] for first in range(0, len(items), size))


async def paced_slices(items: Sequence[_Item], size: int) -> AsyncIterator[Sequence[_Item]]:
    """Like `slices`, for work that awaits nothing: other tasks run between two slices. Not for a transaction."""
    for number, chunk in enumerate(slices(items, size)):
        if number > 0:
            await asyncio.sleep(0)
        yield chunk
