"""`disk.wipe`: wipe the named disks of a machine in its ramdisk."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from bettercompute.daemon.handlers import Handler, HandlerContext, HandlerDependencies, HandlerFailed
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS, WIPE_KIND, encode_result

if TYPE_CHECKING:
    from bettercompute.daemon.ramdisk.machine import Machine

__all__ = ["create_handler"]


@dataclass(frozen=True, slots=True)
class _DiskWipe:
    machine: Machine | None
    kind: str = WIPE_KIND

    async def run(self, context: HandlerContext) -> bytes:
        if self.machine is None:
            raise HandlerFailed("wrong-boot", "only a ramdisk wipes disks: use `better-compute machines wipe`")
        from bettercompute.daemon.ramdisk.wipe import wipe

        payload = context.payload
        assert isinstance(payload, messages.DiskWipePayload), "the kind table names the payload"
        return encode_result(KINDS[self.kind], await wipe(context, self.machine, payload))


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return _DiskWipe(dependencies.machine)
