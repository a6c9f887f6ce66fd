"""`capacity.check`: try out whether the host can run guests. It fails, with its result, if any check has failed."""

from __future__ import annotations

from collections.abc import Callable

from bettercompute.daemon.handlers import (
    CheckedHost,
    Handler,
    HandlerCancelled,
    HandlerContext,
    HandlerDependencies,
    HandlerFailed,
)
from bettercompute.daemon.tasks import run_with_background
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import CHECK_KIND, KINDS, encode_result

__all__ = ["create_handler"]


class _CapacityCheck:
    kind = CHECK_KIND

    def __init__(self, instances: Callable[[], object]) -> None:
        self._instances = instances

    async def run(self, context: HandlerContext) -> bytes:
        async def until_cancelled() -> None:
            await context.cancelled.wait()
            raise HandlerCancelled

        host = self._instances()
        if not isinstance(host, CheckedHost) or not host.hosts:
            cure = "install libvirt and restart bcd, or check `[instances] runtime`"
            raise HandlerFailed("no-runtime", f"this node has no runtime: {cure}")
        checks = await run_with_background(host.check(), until_cancelled())
        result = encode_result(KINDS[self.kind], messages.CapacityCheckResult(checks=checks))
        if failed := [check for check in checks if check.outcome == "failed"]:
            raise HandlerFailed(failed[0].reason, failed[0].message, result=result)
        return result


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return _CapacityCheck(dependencies.instances)
