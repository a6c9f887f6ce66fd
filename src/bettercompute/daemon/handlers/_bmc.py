"""What the handlers for BMCs share. The site agent does the work, and a failure keeps what was learned before it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from bettercompute.daemon.handlers import BmcCommands, HandlerContext, HandlerFailed, SiteAgent
from bettercompute.protocol.kinds import KINDS, encode_result

__all__ = ["BmcHandler"]


@dataclass(frozen=True, slots=True)
class BmcHandler:
    """The handler of one kind."""

    kind: str
    site: Callable[[], SiteAgent | None]
    method: Callable[[BmcCommands], Callable[[HandlerContext, Any, Any], Awaitable[None]]]
    """Picks the method that takes this kind's payload and result."""

    async def run(self, context: HandlerContext) -> bytes:
        """Run the command."""
        site, kind = self.site(), KINDS[self.kind]
        if site is None:
            raise HandlerFailed("no-boot-server", "this site agent serves no machines: set `interface` under [boot]")
        result = kind.result()
        try:
            await self.method(site.bmcs)(context, context.payload, result)
        except HandlerFailed as failure:
            raise HandlerFailed(failure.reason, failure.message, result=encode_result(kind, result)) from None
        return encode_result(kind, result)
