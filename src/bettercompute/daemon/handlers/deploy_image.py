"""`deploy.image`: write an image onto disks of a machine in its ramdisk. The work is in `daemon.ramdisk.deployment`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from bettercompute.daemon.handlers import Handler, HandlerContext, HandlerDependencies, HandlerFailed
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import IMAGE_KIND, KINDS, encode_result

if TYPE_CHECKING:
    from bettercompute.daemon.ramdisk.machine import Machine

__all__ = ["create_handler"]


@dataclass(frozen=True, slots=True)
class _DeployImage:
    machine: Machine | None
    kind: str = IMAGE_KIND

    async def run(self, context: HandlerContext) -> bytes:
        payload = context.payload
        assert isinstance(payload, messages.DeployImagePayload), "the kind table names the payload"
        if self.machine is None:
            raise HandlerFailed("wrong-boot", "only `bcd ramdisk` writes images: use `machines deploy`")
        # Imported late, because an idle daemon must stay small.
        from bettercompute.daemon.ramdisk.deployment import deploy

        return encode_result(KINDS[self.kind], await deploy(context, self.machine, payload))


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return _DeployImage(dependencies.machine)
