"""Write the ends of sessions to the database, in batches: a gateway that stops closes thousands of sessions at once.

A failed write is retried while the lease lasts, and then dropped. The Liveness controller later cleans up the stale
session row. See docs/internals/sessions.md, "The end".
"""

from __future__ import annotations

import asyncio

import structlog

from bettercompute import telemetry
from bettercompute.errors import BetterComputeError, Unavailable
from bettercompute.gateway.fact_writer import FactWriter
from bettercompute.gateway.fence import LeaseFence
from bettercompute.protocol.statuses import Reason
from bettercompute.store import sessions
from bettercompute.store.database import Database
from bettercompute.store.sessions import Disconnect, FencingToken, SessionKey
from bettercompute.world import World

log = structlog.get_logger("bettercompute.gateway.disconnects")

BATCH_MAX = 500
RETRY_S = 0.5
# How long a disconnect waits for its session's facts (results, events, status) to be written. A database outage must
# not delay it forever.
FACTS_WAIT_S = 12.0


class DisconnectWriter:
    """Records each session's disconnect after its queued facts are written."""

    def __init__(
        self, database: Database, *, lease: FencingToken, fence: LeaseFence, facts: FactWriter, world: World
    ) -> None:
        self._database = database
        self._lease = lease
        self._fence = fence
        self._facts = facts
        self._world = world
        self._ready: list[tuple[int, Disconnect]] = []
        """Disconnects to write, each with the lease term of its session."""
        self._waiting: set[asyncio.Task[None]] = set()
        self._woken = asyncio.Event()
        self._progress = asyncio.Event()
        self._writing = False

    def add(self, key: SessionKey, *, reason: str, lease_term: int) -> None:
        """Record a session's disconnect as soon as its facts are written or have failed."""
        disconnect = Disconnect(key=key, reason=reason, outbox_id=self._world.ids.uuid7())
        if self._facts.pending(key.node_id):
            task = asyncio.create_task(self._add_later(lease_term, disconnect), name="disconnect-after-facts")
            self._waiting.add(task)
            task.add_done_callback(self._waiting.discard)
        else:
            self._add_now(lease_term, disconnect)

    async def _add_later(self, lease_term: int, disconnect: Disconnect) -> None:
        try:
            async with asyncio.timeout(FACTS_WAIT_S):
                await self._facts.settled(disconnect.key.node_id)
        except TimeoutError:
            log.warning(
                "recording a disconnect although the node's reports are not stored yet", node_id=disconnect.key.node_id
            )
        self._add_now(lease_term, disconnect)

    def _add_now(self, lease_term: int, disconnect: Disconnect) -> None:
        self._ready.append((lease_term, disconnect))
        self._woken.set()

    @property
    def idle(self) -> bool:
        """Return whether everything added has been written or given up."""
        return not self._ready and not self._waiting and not self._writing

    async def progress(self) -> None:
        """Wait until something has been written or given up."""
        self._progress.clear()
        await self._progress.wait()

    async def run(self) -> None:
        """Write until cancelled, then drop the disconnects that still wait for their facts."""
        try:
            while True:
                await self._woken.wait()
                self._woken.clear()
                while self._ready:
                    self._writing = True
                    try:
                        await self._write()
                    finally:
                        self._writing = False
                        self._progress.set()
        finally:
            waiting = [*self._waiting]
            for task in waiting:
                task.cancel()
            await asyncio.gather(*waiting, return_exceptions=True)

    async def _write(self) -> None:
        batch, self._ready = self._ready[:BATCH_MAX], self._ready[BATCH_MAX:]
        # A node may disconnect twice in one batch. Only its newest epoch can match, and a statement updates a row once.
        newest = {
            disconnect.key.node_id: (term, disconnect)
            for term, disconnect in sorted(batch, key=lambda entry: entry[1].key.epoch)
        }
        while disconnects := [disconnect for term, disconnect in newest.values() if self._fence.holds(term)]:
            try:
                await sessions.disconnect(
                    self._database, lease=self._lease, ends=disconnects, event_type=telemetry.EVENT_NODE_DISCONNECTED
                )
            except Unavailable as error:
                if error.reason == Reason.FENCED:
                    return
                await asyncio.sleep(self._world.dice.uniform(RETRY_S / 2, RETRY_S))
            except BetterComputeError:
                log.exception("disconnects not written", nodes=len(disconnects))
                return
            else:
                return
