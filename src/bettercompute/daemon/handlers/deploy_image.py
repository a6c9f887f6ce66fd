"""`deploy.image`: write an image onto disks of a machine in its ramdisk."""

from __future__ import annotations

from dataclasses import dataclass

from bettercompute.daemon.handlers import Handler, HandlerContext, HandlerDependencies, HandlerFailed, Ramdisk
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import IMAGE_KIND, KINDS, encode_result

__all__ = ["create_handler"]


@dataclass(frozen=True, slots=True)
class _DeployImage:
    ramdisk: Ramdisk | None
    kind: str = IMAGE_KIND

    async def run(self, context: HandlerContext) -> bytes:
        payload = context.payload
        assert isinstance(payload, messages.DeployImagePayload), "the kind table names the payload"
        if self.ramdisk is None:
            raise HandlerFailed("wrong-boot", "only a ramdisk writes images: use `better-compute machines deploy`")
        return encode_result(KINDS[self.kind], await self.ramdisk.deploy(context, payload))


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return _DeployImage(dependencies.ramdisk)
