"""The common handler of the BMC commands. A failed command still returns the part of its result that it has filled.

The site agent, which is bcd on a site's management network, talks to the BMC. With `payload.bmc.record`, the result
also has a recording: the BMC's answers and the conclusions drawn from them (verdicts), for a later replay.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import urlsplit

from bettercompute.daemon.handlers import BmcCommands, HandlerContext, HandlerFailed, SiteAgent
from bettercompute.daemon.handlers._recorded import (
    RecordingStep,
    message_to_full_dict,
    pack_recording,
    recording_context,
)
from bettercompute.protocol.kinds import BMC_CONSOLE_KIND, BMC_ROTATE_KIND, KINDS, encode_result

__all__ = ["BmcHandler"]

# `bmc.rotate` sends a new password, and `bmc.console` shows a screen that may be a customer's.
_NEVER_RECORDED: Final = frozenset({BMC_ROTATE_KIND, BMC_CONSOLE_KIND})


@dataclass(frozen=True, slots=True)
class BmcHandler:
    """The handler of one command kind."""

    kind: str
    site: Callable[[], SiteAgent | None]
    method: Callable[[BmcCommands], Callable[[HandlerContext, Any, Any], Awaitable[None]]]
    """Picks the method that takes this kind's payload and result."""

    async def run(self, context: HandlerContext) -> bytes:
        """Run the command."""
        site = self.site()
        kind = KINDS[self.kind]
        if site is None:
            raise HandlerFailed("no-boot-server", "this site agent serves no machines: set `interface` under [boot]")
        result = kind.result()
        try:
            await self._call_and_record(site.bmcs, context, context.payload, result)
        except HandlerFailed as failure:
            raise HandlerFailed(failure.reason, failure.message, result=encode_result(kind, result)) from None
        return encode_result(kind, result)

    async def _call_and_record(self, bmcs: BmcCommands, context: HandlerContext, payload: Any, result: Any) -> None:
        if not payload.bmc.record or self.kind in _NEVER_RECORDED:
            await self.method(bmcs)(context, payload, result)
            return
        step = bmc_recording_step(self.kind, payload)
        try:
            with step.running():
                await self.method(bmcs)(recording_context(context), payload, result)
        finally:
            step.verdicts |= bmc_verdicts(result)
            result.contact.recording = await asyncio.to_thread(pack_recording, step)


def bmc_recording_step(kind: str, payload: Any) -> RecordingStep:
    """Return a command's recording step, without the certificate digest, by which anybody could find the BMC."""
    recorded_payload = copy.deepcopy(payload)
    recorded_payload.bmc.ClearField("certificate_sha256")
    step = RecordingStep(kind, recorded_payload)
    # Mark the BMC's user and host as values that identify the machine, like its serial numbers.
    step.tape.identifiers |= {payload.bmc.user, urlsplit(payload.bmc.url).hostname or ""}
    return step


def bmc_verdicts(result: Any) -> dict[str, Any]:
    """Return what a command has concluded about a BMC."""
    verdicts = message_to_full_dict(result)
    for field in ("certificate_sha256", "recording"):
        verdicts.get("contact", {}).pop(field, None)
    return verdicts
