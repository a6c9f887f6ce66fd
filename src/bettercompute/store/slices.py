"""Work on many rows a slice at a time, so that other requests wait for one slice and not for the whole fleet."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import TypeVar

__all__ = ["slices"]

_Item = TypeVar("_Item")


async def slices(items: Sequence[_Item], size: int) -> AsyncIterator[Sequence[_Item]]:
    """Yield the items in order, at most `size` at a time. Other tasks run between two slices."""
    for first in range(0, len(items), size):
        if first:
            await asyncio.sleep(0)
        yield items[first : first + size]
