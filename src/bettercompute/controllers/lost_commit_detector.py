"""Detect in an API or worker process whether a database failover has lost commits.

The process regularly writes a stamp, a row with a random nonce, and remembers it. If the database may have lost
commits, the process sets holds, which block risky work (see `controllers.lost_tail`).

Every requested change, whether by a person or by a plan, has an audit entry. PostgreSQL loses only the end of its
write-ahead log. So if the database has this process's last stamp and the audit entries that the process wrote
since, it has every change that this process has acknowledged. If every process confirms this after a failover, nothing
was lost. See `store.history_stamps`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from typing import Final

from bettercompute.controllers.loop import ControllerLoop
from bettercompute.errors import BetterComputeError
from bettercompute.store import database_rollbacks, history_stamps, lost_tail
from bettercompute.store.database import Database, DedicatedConnection
from bettercompute.store.history_stamps import Stamp, Verdict
from bettercompute.world import World

__all__: list[str] = []

# The least time between two stamps. Nodes store the newest stamp, so each new one costs them a disk write.
_STAMP_GAP_MS: Final = 1_000
# How many recent audit ids to remember. The last id alone is not enough, because concurrent commits return in any
# order. So keep as many as the largest connection pool has connections.
_AUDIT_IDS_MAX: Final = 1_000
_STOP_WAIT_S: Final = 2.0


class LostCommitDetector:
    """Writes this process's stamps, and checks each new database connection against the last one.

    Pass `check` to the connection pool as its `on_connect`, and then call `start`. The detector is a `Controller` that
    runs in a loop of its own.
    """

    name = "witness"
    interval_ms = history_stamps.INTERVAL_MS

    def __init__(self, world: World) -> None:
        self._world = world
        self._process_id = world.ids.random_bytes(8).hex()
        self._loop = ControllerLoop(self, world=world)
        self._stamp: Stamp | None = None
        self._unstamped_audit_ids: deque[str] = deque(maxlen=_AUDIT_IDS_MAX)
        self._database: Database
        self._task: asyncio.Task[None]

    async def start(self, database: Database) -> None:
        """Make the first stamp, which shows that this process runs. Call it before the process changes anything."""
        self._database = database
        database.on_audited = self._remember_audit_id
        await self._make_stamp()
        self._task = asyncio.create_task(self._loop.run(), name="controller-witness")

    async def stop(self) -> None:
        """Make the last stamp, so that no later failover waits for this process. Call it after its last change."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        with contextlib.suppress(BetterComputeError, OSError, TimeoutError):
            async with asyncio.timeout(_STOP_WAIT_S):
                await self._make_stamp(is_last=True)

    async def reconcile(self) -> bool:
        """Make a stamp. Return False, because no work is left for another run."""
        await self._make_stamp()
        return False

    async def check(self, connection: DedicatedConnection) -> None:
        """Set the holds before a new connection is used, if it leads to a database that may have lost commits.

        Every case calls `detect_and_set_holds`, which sets none unless the database is on a new timeline or was
        loaded from a dump. The cases differ in what this process can add about its own commits.
        """
        stamp = self._stamp
        audit_ids = set(self._unstamped_audit_ids)
        if stamp is None:  # this process is starting, and has no commits to look for
            await lost_tail.detect_and_set_holds(connection)
            return
        stamp_shows_no_loss = await history_stamps.compare_with_database(connection, stamp) is Verdict.NO_LOSS
        has_own_commits = stamp_shows_no_loss and await history_stamps.are_audited(connection, audit_ids)
        if has_own_commits:
            # The commits of other processes may still be missing, so a new timeline gets its holds all the same. If
            # this process was the only one running, passing its id spares the holds that a long outage would get.
            await lost_tail.detect_and_set_holds(connection, intact_process=self._process_id)
            await lost_tail.record_commits_intact(connection, self._process_id)
            return
        # A commit of this process is missing. The stamp also reveals a rollback that began no new timeline.
        await lost_tail.detect_and_set_holds(connection)
        async with connection.transaction() as transaction:
            await database_rollbacks.detect_from_stamp(transaction, stamp, witness="A process of the control plane")
            await lost_tail.record_missing_commit(transaction)

    def _remember_audit_id(self, audit_id: str) -> None:
        self._unstamped_audit_ids.append(audit_id)
        self._loop.poke(gap_ms=_STAMP_GAP_MS)

    async def _make_stamp(self, *, is_last: bool = False) -> None:
        ids_before_stamp = set(self._unstamped_audit_ids)
        nonce = self._world.ids.random_bytes(history_stamps.NONCE_BYTES)
        async with self._database.transaction() as transaction:
            stamp = await history_stamps.make(transaction, made_by=self._process_id, nonce=nonce, is_last=is_last)
        self._stamp = stamp
        # A database that has the new stamp also has these earlier entries, so they need no check of their own.
        while self._unstamped_audit_ids and self._unstamped_audit_ids[0] in ids_before_stamp:
            self._unstamped_audit_ids.popleft()
