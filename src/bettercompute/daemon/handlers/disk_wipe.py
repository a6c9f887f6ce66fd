"""`disk.wipe`: wipe the named disks of a machine in its ramdisk."""

from __future__ import annotations

from dataclasses import dataclass

from bettercompute.daemon.handlers import Handler, HandlerContext, HandlerDependencies, HandlerFailed, Ramdisk
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS, WIPE_KIND, encode_result

__all__ = ["create_handler"]


@dataclass(frozen=True, slots=True)
class _DiskWipe:
    ramdisk: Ramdisk | None
    kind: str = WIPE_KIND

    async def run(self, context: HandlerContext) -> bytes:
        payload = context.payload
        assert isinstance(payload, messages.DiskWipePayload), "the kind table names the payload"
        if self.ramdisk is None:
            raise HandlerFailed("wrong-boot", "only a ramdisk wipes disks: use `better-compute machines wipe`")
        return encode_result(KINDS[self.kind], await self.ramdisk.wipe(context, payload))


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return _DiskWipe(dependencies.ramdisk)
