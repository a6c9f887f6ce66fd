"""Run both directions of a tunnel concurrently."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


async def run_with_background(work: Coroutine[None, None, T], endless: Coroutine[None, None, None]) -> T:
    """Return the result of `work`. `endless` runs concurrently; if it raises, `work` is cancelled."""
    main, background = asyncio.ensure_future(work), asyncio.ensure_future(endless)
    try:
        await asyncio.wait({main, background}, return_when=asyncio.FIRST_COMPLETED)
        if not main.done():
            background.result()
        return await main
    finally:
        await _cancel_all(main, background)


async def run_all(*coroutines: Coroutine[None, None, object]) -> None:
    """Return when all have ended. The first error ends the others."""
    tasks = [asyncio.ensure_future(work) for work in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
        for task in done:
            task.result()
    finally:
        await _cancel_all(*tasks)


async def _cancel_all(*tasks: asyncio.Future[Any]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
