"""`boot.prepareRamdisk`: a site agent fetches and verifies a ramdisk and an image, before any machine goes down."""

from __future__ import annotations

from collections.abc import Callable

from bettercompute.daemon.handlers import (
    Handler,
    HandlerCancelled,
    HandlerContext,
    HandlerDependencies,
    HandlerFailed,
    SiteAgent,
)
from bettercompute.daemon.tasks import run_with_background
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS, PREPARE_KIND, encode_result

__all__ = ["create_handler"]


class _PrepareRamdisk:
    kind = PREPARE_KIND

    def __init__(self, site: Callable[[], SiteAgent | None]) -> None:
        self._site = site

    async def run(self, context: HandlerContext) -> bytes:
        async def until_cancelled() -> None:
            await context.cancelled.wait()
            raise HandlerCancelled

        payload, site = context.payload, self._site()
        assert isinstance(payload, messages.site.BootPrepareRamdiskPayload), "the kind table names the payload"
        if site is None:
            raise HandlerFailed("no-boot-server", "this site agent has no boot network: set `interface` under [boot]")
        result = await run_with_background(site.prepare(payload, progress=context.progress), until_cancelled())
        return encode_result(KINDS[self.kind], result)


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return _PrepareRamdisk(dependencies.site)
