"""`machine.check`: test the hardware of a machine that runs the ramdisk, without writing to a disk.

With `payload.record`, the result also has a recording of the hardware's answers, for a later replay. It begins with a
survey, which reads the hardware before the tests.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from bettercompute.daemon.handlers import Handler, HandlerContext, HandlerDependencies, HandlerFailed
from bettercompute.daemon.handlers._recorded import RecordingStep, message_to_full_dict, record_check_after_survey
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS, MACHINE_CHECK_KIND, encode_result

__all__: list[str] = []


@runtime_checkable
class CheckableRamdisk(Protocol):
    """A `Ramdisk` that can test its machine."""

    async def check(
        self, context: HandlerContext, payload: messages.MachineCheckPayload
    ) -> messages.MachineCheckResult:
        """Test the machine's hardware."""
        ...


@dataclass(frozen=True, slots=True)
class _MachineCheck:
    ramdisk: object
    survey: Callable[[], Awaitable[RecordingStep]] | None
    kind: str = MACHINE_CHECK_KIND

    async def run(self, context: HandlerContext) -> bytes:
        payload = context.payload
        assert isinstance(payload, messages.MachineCheckPayload), "the kind table names the payload"
        if not isinstance(self.ramdisk, CheckableRamdisk):
            raise HandlerFailed("wrong-boot", "only a ramdisk checks a machine: use `better-compute machines check`")
        if not (payload.record and self.survey):
            return encode_result(KINDS[self.kind], await self.ramdisk.check(context, payload))
        step = RecordingStep(self.kind, payload)
        result = messages.MachineCheckResult()
        try:
            async with record_check_after_survey(await self.survey(), step, context, result):
                result.checks.extend((await self.ramdisk.check(context, payload)).checks)
                step.verdicts["checks"] = list(map(message_to_full_dict, result.checks))
        except HandlerFailed as failure:  # a failed check still returns its recording
            raise HandlerFailed(
                failure.reason, failure.message, result=encode_result(KINDS[self.kind], result)
            ) from None
        return encode_result(KINDS[self.kind], result)


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return _MachineCheck(dependencies.ramdisk, dependencies.survey)
