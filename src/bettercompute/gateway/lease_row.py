"""The lease's row in the database, over a connection of its own. All of it runs on the lease's thread.

Each renewal also reports the health of the gateway: its clock, the age of its revocation list, and how long its serving
certificate is valid. See docs/internals/gateway.md, "Lease and fence".
"""

from __future__ import annotations

from collections.abc import Callable

import structlog

from bettercompute.store import leases
from bettercompute.store.database import Database, DedicatedConnection
from bettercompute.store.leases import Health, NewLease
from bettercompute.store.limits import LEASE_LIMITS

log = structlog.get_logger("bettercompute.gateway.lease_row")


class LeaseRow:
    """Claims the row once, then renews it; connects again after a failure."""

    def __init__(
        self, database: Database, lease: NewLease, *, draining: Callable[[], bool], health: Callable[[], Health]
    ) -> None:
        """Each renewal reports what `draining` and `health` return."""
        self.claimed = False
        self.stamp = b""
        """The database's newest stamp at the last renewal."""
        self.drain_requested_by = lease.drain_requested_by
        """The operator who asked the gateway to drain, as the last renewal read it."""
        self._database = database
        self._lease = lease
        self._draining = draining
        self._health = health
        self._connection: DedicatedConnection | None = None
        self._timeline: str | None = None

    async def extend(self, *, streams: int) -> bool:
        """Claim or renew the row. False: it was retired, or the database may have lost commits."""
        if self._connection is None:
            self._connection = await self._database.dedicated(
                application_name=f"{self._lease.name} lease", limits=LEASE_LIMITS
            )
        await self._connection.keep_clock()
        if not self.claimed:
            # An earlier claim may have committed though its reply was lost, so this is an upsert by name and token.
            claimed = await leases.claim(self._connection, self._lease)
            self.claimed = claimed and self._same_database(await leases.timeline(self._connection))
            # A process with siblings renews at once, to learn of its server's drain before it admits a session.
            if not (self.claimed and self._lease.server):
                return self.claimed
        renewal = await leases.renew(
            self._connection,
            name=self._lease.name,
            token=self._lease.token,
            stream_count=streams,
            draining=self._draining(),
            health=self._health(),
            stamp=self.stamp,
        )
        if renewal is None or not self._same_database(renewal.timeline):
            return False
        if renewal.lacks_stamp:
            # The nodes must show their stamps in a Hello before they get newer ones.
            log.error("the database lacks a state that it had: it was rolled back, so every session ends")
            return False
        self.stamp = renewal.stamp
        self.drain_requested_by = renewal.drain_requested_by
        return True

    def _same_database(self, timeline: str) -> bool:
        """Return whether the database is on the same PostgreSQL timeline as when the lease was claimed.

        A standby that was promoted, or a backup that was restored, may lack facts that were acked to nodes. Such a loss
        is only detected at a node's next Hello. So the gateway retires its id, which makes every node reconnect.
        """
        if self._timeline is None:
            self._timeline = timeline
        if timeline == self._timeline:
            return True
        log.error(
            "the database is on another timeline: it may lack the last commits, so every session ends",
            timeline=timeline,
            before=self._timeline,
        )
        return False

    async def release(self) -> None:
        """Retire the row at an orderly stop."""
        if self.claimed and self._connection is not None:
            await leases.release(self._connection, name=self._lease.name, token=self._lease.token)

    async def disconnect(self) -> None:
        """Close the connection; the next attempt opens another."""
        connection, self._connection = self._connection, None
        if connection is not None:
            await connection.close()
