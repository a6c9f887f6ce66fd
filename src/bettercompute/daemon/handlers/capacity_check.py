"""`capacity.check`: try out whether the host can run guests and hand GPUs over. If not, it fails with its result."""

from __future__ import annotations

from collections.abc import Callable

from bettercompute.daemon.handlers import (
    CheckedHost,
    GpuHost,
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

    def __init__(self, instances: Callable[[], object], devices: Callable[[], GpuHost | None]) -> None:
        self._instances = instances
        self._devices = devices

    async def run(self, context: HandlerContext) -> bytes:
        async def until_cancelled() -> None:
            await context.cancelled.wait()
            raise HandlerCancelled

        host, gpus, checks = self._instances(), self._devices(), list[messages.HostCheck]()
        if isinstance(host, CheckedHost) and host.hosts:
            checks += await run_with_background(host.check(), until_cancelled())
        elif gpus is None:
            cure = "install libvirt and restart bcd, or check `[instances] runtime`"
            raise HandlerFailed("no-runtime", f"this node has no runtime: {cure}")
        try:
            # A cancel does not interrupt it, or the GPU would be left without its settings.
            checks += [] if gpus is None else await gpus.check()
        except HandlerFailed as refusal:
            if not checks:
                raise
            checks.append(
                messages.HostCheck(name="gpus", outcome="skipped", reason=refusal.reason, message=refusal.message)
            )
        result = encode_result(KINDS[self.kind], messages.CapacityCheckResult(checks=checks))
        if failed := [check for check in checks if check.outcome == "failed"]:
            raise HandlerFailed(failed[0].reason, failed[0].message, result=result)
        return result


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return _CapacityCheck(dependencies.instances, dependencies.devices)
