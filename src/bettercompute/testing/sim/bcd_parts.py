"""Replacements for the disk and the handlers of a simulated bcd."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from bettercompute.daemon.handlers import (
    HandlerCancelled,
    HandlerContext,
    storage_check,
    storage_disk,
    storage_fence,
    storage_fence_force,
    storage_status,
    storage_unfence,
)
from bettercompute.daemon.journal.database import JournalDatabase
from bettercompute.daemon.journal.records import REFUSABLE, JournalFullError, JournalLimits, Write
from bettercompute.protocol.kinds import KINDS
from bettercompute.testing.sim.node import DURATIONS_S

STORAGE_HANDLERS = [
    module.create_handler
    for module in (storage_check, storage_disk, storage_fence, storage_fence_force, storage_status, storage_unfence)
]
"""A storage agent runs the real ones."""


class FillableDisk(JournalDatabase):
    """The production journal on a disk that can be full. `wrote` is called with every commit."""

    def __init__(
        self,
        folder: Path,
        *,
        limits: JournalLimits,
        full: Callable[[], bool],
        wrote: Callable[[Sequence[Write]], None] | None,
    ) -> None:
        super().__init__(folder, limits=limits)
        self._full = full
        self._wrote = wrote

    def apply(self, writes: Sequence[Write]) -> None:
        """Refuse new work while the disk is full. Other writes succeed, because they use the journal's reserve."""
        if self._full() and (not writes or any(isinstance(write, REFUSABLE) for write in writes)):
            raise JournalFullError("the disk is full", disk=True)
        super().apply(writes)
        if self._wrote is not None:
            self._wrote(writes)


@dataclass(frozen=True, slots=True)
class SimulatedHandler:
    """A handler that only waits for the command's duration."""

    kind: str
    began: Callable[[HandlerContext], None]
    padding: bytes = b""

    async def run(self, context: HandlerContext) -> bytes:
        """Wait for the end of the command, or for its cancel."""
        self.began(context)
        try:
            async with asyncio.timeout(DURATIONS_S[self.kind]):
                await context.cancelled.wait()
        except TimeoutError:
            return KINDS[self.kind].result().SerializeToString() + self.padding
        raise HandlerCancelled
