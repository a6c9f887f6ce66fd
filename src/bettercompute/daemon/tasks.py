"""Race and cancel tasks, so that none outlives the call that started it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Any, TypeVar

__all__ = ["cancel_all", "run_all", "run_with_background", "wait_for_event"]

_T = TypeVar("_T")


async def run_with_background(work: Coroutine[None, None, _T], endless: Coroutine[None, None, None]) -> _T:
    """Return the result of `work`. `endless` runs concurrently; if it raises, `work` is cancelled."""
    main, background = asyncio.ensure_future(work), asyncio.ensure_future(endless)
    try:
        await asyncio.wait({main, background}, return_when=asyncio.FIRST_COMPLETED)
        if not main.done():
            background.result()  # raises its error, if it has failed
        return await main
    finally:
        await cancel_all(main, background)


async def run_all(*coroutines: Coroutine[None, None, object]) -> None:
    """Return when all have ended. The first error ends the others."""
    tasks = [asyncio.ensure_future(work) for work in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
        for task in done:
            task.result()
    finally:
        await cancel_all(*tasks)


async def cancel_all(*tasks: asyncio.Future[Any]) -> None:
    """Cancel tasks and wait until they have ended. Their errors are dropped."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def wait_for_event(event: asyncio.Event, *, timeout_s: float | None) -> bool:
    """Wait until the event is set or the time is over. Clear the event, and return whether it was set."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    was_set = event.is_set()
    event.clear()
    return was_set
