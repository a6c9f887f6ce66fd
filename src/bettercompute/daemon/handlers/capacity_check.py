"""`capacity.check`: test whether the host can run VMs and assign GPUs. A failed check still returns its result."""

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
from bettercompute.daemon.handlers._recorded import RecordingStep, record_check_after_survey
from bettercompute.daemon.tasks import run_with_background
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import CHECK_KIND, KINDS, encode_result

__all__ = ["create_handler"]


class _CapacityCheck:
    kind = CHECK_KIND

    def __init__(self, dependencies: HandlerDependencies) -> None:
        self._instances: Callable[[], object] = dependencies.instances
        self._devices = dependencies.devices
        self._survey = dependencies.survey
        self._find_unfinished_reboot = dependencies.find_unfinished_reboot

    async def run(self, context: HandlerContext) -> bytes:
        payload = context.payload
        assert isinstance(payload, messages.CapacityCheckPayload), "the kind table names the payload"
        kind = KINDS[self.kind]
        result = messages.CapacityCheckResult()
        try:
            if payload.only_reboot:
                await self._check_reboot(result)
            elif payload.record and self._survey is not None:
                # The survey records the hardware's state. It comes first, because the check's reset erases GPU errors.
                async with record_check_after_survey(await self._survey(), RecordingStep(self.kind), context, result):
                    await self._check(context, result)
            else:
                await self._check(context, result)
        except HandlerFailed as failure:
            raise HandlerFailed(failure.reason, failure.message, result=encode_result(kind, result)) from None
        return encode_result(kind, result)

    async def _check_reboot(self, result: messages.CapacityCheckResult) -> None:
        if self._find_unfinished_reboot is None:
            raise HandlerFailed("unsupported", "this daemon cannot see a scheduled reboot")
        if (found := await self._find_unfinished_reboot()) is not None:
            result.checks.append(found)

    async def _check(self, context: HandlerContext, result: messages.CapacityCheckResult) -> None:
        async def until_cancelled() -> None:
            await context.cancelled.wait()
            raise HandlerCancelled

        host, gpus = self._instances(), self._devices()
        checks: list[messages.HostCheck] = []
        if isinstance(host, CheckedHost) and host.hosts:  # the node has a runtime for VMs
            checks += await run_with_background(host.check(), until_cancelled())
        elif gpus is None:
            fix = "install libvirt and restart bcd, or check `[instances] runtime`"
            raise HandlerFailed("no-runtime", f"this node has no runtime: {fix}")
        try:
            # The GPU check is not cancellable, because stopping midway would leave the GPU's settings unrestored.
            checks += [] if gpus is None else await gpus.check()
        except HandlerFailed as refusal:
            # The host does not let bcd manage its GPUs. That fails the command only if there were no checks for VMs.
            if not checks:
                raise
            checks.append(
                messages.HostCheck(name="gpus", outcome="skipped", reason=refusal.reason, message=refusal.message)
            )
        result.checks.extend(checks)
        if failed := [check for check in checks if check.outcome == "failed"]:
            raise HandlerFailed(failed[0].reason, failed[0].message)


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return _CapacityCheck(dependencies)
