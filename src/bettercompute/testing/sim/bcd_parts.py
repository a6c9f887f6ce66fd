"""Replacements for the disk, the handlers and the link to Ceph of a simulated bcd."""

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
from bettercompute.daemon.simulated_ceph import CephState, SimulatedCeph
from bettercompute.protocol.kinds import KINDS
from bettercompute.testing.sim.node import DURATIONS_S

STORAGE_HANDLERS = [
    module.create_handler
    for module in (storage_check, storage_disk, storage_fence, storage_fence_force, storage_status, storage_unfence)
]
"""A simulated storage agent runs the real handlers."""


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
        # An empty commit is the journal's probe for free space. `REFUSABLE` writes are new commands and events.
        if self._full() and (not writes or any(isinstance(write, REFUSABLE) for write in writes)):
            raise JournalFullError("the disk is full", disk=True)
        super().apply(writes)
        if self._wrote is not None:
            self._wrote(writes)


class AgentLink(SimulatedCeph):
    """The cluster as one storage agent reaches it."""

    def __init__(self, ceph: SimulatedCeph) -> None:
        super().__init__(ceph.clock)
        self.state, self.latency_s = ceph.state, ceph.latency_s
        self.fails_after_s: float | None = None
        """While the link is broken, how long each call takes to fail. None: the link works."""

    async def waits_for(self, condition: Callable[[CephState], object]) -> bool:
        """Simulate one request to Ceph. While the link is broken, return False, which means that it has timed out."""
        if self.fails_after_s is None:
            return await super().waits_for(condition)
        await asyncio.sleep(self.fails_after_s)
        return False


@dataclass(frozen=True, slots=True)
class SimulatedHandler:
    """A handler that only waits for the command's duration."""

    kind: str
    began: Callable[[HandlerContext], None]
    """Called when a command starts."""
    padding: bytes = b""

    async def run(self, context: HandlerContext) -> bytes:
        """Wait for the end of the command, or for its cancel."""
        self.began(context)
        try:
            async with asyncio.timeout(DURATIONS_S[self.kind]):
                await context.cancelled.wait()
        except TimeoutError:  # the command has run for its whole duration, and succeeds
            return KINDS[self.kind].result().SerializeToString() + self.padding
        raise HandlerCancelled
