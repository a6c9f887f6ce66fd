"""Wait for the work that a restart of the daemon would cut off."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from typing import Final

from bettercompute.daemon.handlers import HandlerCancelled, HandlerContext, HandlerFailed

__all__ = ["wait_until_idle"]

_POLL_S: Final = 0.5
_NAMED_MAX: Final = 3


async def wait_until_idle(
    context: HandlerContext, running: Callable[[], Sequence[str]], *, until: float, cure: str
) -> None:
    """Return once `running`, which lists the work in progress, returns nothing.

    At `until`, a time on the event loop's clock, fail with the reason `inhibited` and the advice in `cure`.
    """
    reported = ""
    while not context.cancelled.is_set():
        if not (work := running()):
            return
        names = ", ".join(work[:_NAMED_MAX])
        if len(work) > _NAMED_MAX:
            names += f" and {len(work) - _NAMED_MAX} more"
        if asyncio.get_running_loop().time() >= until:
            raise HandlerFailed("inhibited", f"it would interrupt {names}: {cure}")
        if names != reported:
            reported = names
            await context.progress(f"waiting for {names}")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_POLL_S):
                await context.cancelled.wait()
    raise HandlerCancelled
