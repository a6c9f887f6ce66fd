"""`instance.verify`: restore a backup into scratch space, and say whether that has worked."""

from __future__ import annotations

from bettercompute.daemon.handlers import Handler, HandlerContext, HandlerDependencies, InstanceHost
from bettercompute.daemon.handlers._instances import InstanceHandler
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import VERIFY_KIND

__all__ = ["create_handler"]


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return InstanceHandler(VERIFY_KIND, dependencies.instances, _verify)


async def _verify(host: InstanceHost, context: HandlerContext) -> messages.InstanceVerifyResult:
    payload = context.payload
    assert isinstance(payload, messages.InstanceVerifyPayload), "the kind table names the payload"
    return await host.verify(payload, secret=context.secret, progress=context.progress)
