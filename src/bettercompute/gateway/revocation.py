"""The revocation feed: the certificates and nodes that this gateway must not serve.

It holds the revoked serials, and the nodes that an operator has locked or revoked. Every gateway sees a change within
5 s. A change carries the start time of its transaction, so it can appear after newer ones. Each poll therefore reads
the last 60 s again, and a full reload once a minute catches even slower commits. See docs/internals/gateway.md,
"Batches".
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

import structlog

from bettercompute.errors import BetterComputeError, Refused
from bettercompute.gateway.registry import SessionRegistry
from bettercompute.gateway.server_time import ServerTime
from bettercompute.gateway.session import LiveSession
from bettercompute.gateway.turns import in_turns
from bettercompute.protocol import messages
from bettercompute.session import node_locks as lock_rules
from bettercompute.session.gateway.inputs import NodeLocked, NodeRevoked
from bettercompute.session.revocation_notices import revocation_notice
from bettercompute.session.tunnels import TunnelReason, refuse_tunnel
from bettercompute.store import certificates, node_locks
from bettercompute.store.certificates import RevokedCertificate
from bettercompute.store.database import Database
from bettercompute.store.node_locks import NodeStanding
from bettercompute.world import World

log = structlog.get_logger("bettercompute.gateway.revocation")

POLL_S = 5.0
OVERLAP_MS = 60_000
RELOAD_MS = 60_000
# No transaction of the API lasts longer, so a change that is this much older than a read was seen by it.
_SETTLED_MS = 120_000


class RevocationFeed:
    """The revoked, unexpired serials, and the nodes that are locked or revoked."""

    def __init__(self, database: Database, *, server_time: ServerTime, world: World) -> None:
        self._database = database
        self._server_time = server_time
        self._world = world
        self._serials: dict[str, RevokedCertificate] = {}
        self._nodes: dict[str, NodeStanding] = {}
        self._newest_ms = 0
        self._server_read_at_ms = 0
        self._reloaded_at_ms: int | None = None
        self._read_at_ms: int | None = None
        self.first_read = asyncio.Event()
        self._woken = asyncio.Event()
        self._registry: SessionRegistry | None = None
        self.after_read: Callable[[], None] = lambda: None
        """Called after each successful `read`."""

    @property
    def age_ms(self) -> int | None:
        """Return the time since the last successful `read` began; None before the first."""
        return None if self._read_at_ms is None else self._world.clock.monotonic_ms() - self._read_at_ms

    def notice(self, serial: str) -> messages.RevocationNotice | None:
        """Return the notice for the holder of a revoked certificate; None when it is not known to be revoked."""
        row = self._serials.get(serial)
        return None if row is None else _notice(row)

    def locked(self, node_id: str) -> Refused | None:
        """Return the error with which to refuse a locked node; None when it is not known to be locked."""
        node = self._nodes.get(node_id)
        if node is None:
            return None
        now_ms = self._server_time.now_ms()
        lock = lock_rules.in_force(node.lock, now_ms=now_ms)
        if lock is None:
            return None
        return lock_rules.refuse_locked(node_id, lock, now_ms=now_ms, drawn=self._world.dice.uniform(0, 1))

    def access_refusal(self, node_id: str, *, serial: str) -> Refused | None:
        """Return why a node may not use tunnels or download releases; None if it may."""
        node = self._nodes.get(node_id)
        if serial in self._serials or (node is not None and node.revocation is not None):
            return refuse_tunnel(TunnelReason.REVOKED, f"{node_id} was revoked")
        if node is not None and lock_rules.in_force(node.lock, now_ms=self._server_time.now_ms()) is not None:
            return refuse_tunnel(TunnelReason.NODE_LOCKED, f"{node_id} was locked")
        return None

    def attach(self, registry: SessionRegistry) -> None:
        """End the sessions of this registry when their certificate is revoked or their node is locked."""
        self._registry = registry

    def check(self, session: LiveSession) -> None:
        """End a session if its certificate is known to be revoked or its node is known to be locked.

        Ignore a cached revocation of the node itself: a re-join may have lifted it, and Hello has just checked the
        database.
        """
        row = self._serials.get(session.state.certificate_serial)
        refused = self.locked(session.node_id)
        if row is not None:
            session.handle(NodeRevoked(_notice(row)))
        elif refused is not None:
            session.handle(NodeLocked(refused.message, refused.pushback_ms or 0))

    def poke(self) -> None:
        """Read again now."""
        self._woken.set()

    async def run(self) -> None:
        """Read until cancelled, every 5 s and when poked."""
        while True:
            try:
                await self.read()
            except BetterComputeError as error:
                log.warning("revocations not read", error=error.message)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_S):
                    await self._woken.wait()
            self._woken.clear()

    async def read(self) -> None:
        """Read recent changes, or everything once a minute, and end the affected sessions."""
        now_ms = self._world.clock.monotonic_ms()
        full_reload = self._reloaded_at_ms is None or now_ms - self._reloaded_at_ms >= RELOAD_MS
        # A change may be dated in the future, if the database's clock was ahead. That must not hide later changes.
        server_now_ms = self._server_time.now_ms()
        newest_ms = min(self._newest_ms, server_now_ms)
        # Without this, each poll would read the newest change again for ever, and it may be that of a whole fleet.
        settled_ms = min(self._server_read_at_ms, server_now_ms) - _SETTLED_MS
        since_ms = 0 if full_reload else max(0, newest_ms - OVERLAP_MS, settled_ms)
        rows = await certificates.revoked_since(self._database, since_ms=since_ms)
        if full_reload:
            nodes = await node_locks.barred(self._database)
            self._serials, self._nodes = {}, {}
            self._reloaded_at_ms = now_ms
        else:
            nodes = await node_locks.changed_since(self._database, since_ms=since_ms)
        self._apply_changes(rows, nodes)
        self._read_at_ms, self._server_read_at_ms = now_ms, server_now_ms
        self.first_read.set()
        if self._registry is not None:
            await self._end_sessions(self._registry, rows, nodes)
        self.after_read()

    async def _end_sessions(
        self, registry: SessionRegistry, rows: list[RevokedCertificate], nodes: list[NodeStanding]
    ) -> None:
        # Looked up before the first turn ends: a node that joins again meanwhile must keep its new session.
        barred = [(node, found) for node in nodes if (found := registry.get(node.node_id)) is not None]
        # Only sessions take turns: a long list of revoked certificates must not delay the locks behind it.
        revoked = [(row, session) for row in rows for session in registry.with_serial(row.serial)]
        async for row, session in in_turns(revoked):
            session.handle(NodeRevoked(_notice(row)))
        async for node, node_session in in_turns(barred):
            if node.revocation is not None:
                notice = lock_rules.revoked_notice(node.node_id, node.revocation)
                notice.serials[:] = [node_session.state.certificate_serial]
                node_session.handle(NodeRevoked(notice))
            else:
                self.check(node_session)

    def _apply_changes(self, rows: list[RevokedCertificate], nodes: list[NodeStanding]) -> None:
        for row in rows:
            self._serials[row.serial] = row
            self._newest_ms = max(self._newest_ms, row.revoked_at_ms)
        for node in nodes:
            self._newest_ms = max(self._newest_ms, node.changed_at_ms)
            if node.lock is None and node.revocation is None:
                self._nodes.pop(node.node_id, None)
            else:
                self._nodes[node.node_id] = node


def _notice(row: RevokedCertificate) -> messages.RevocationNotice:
    return revocation_notice(
        serial=row.serial, node_id=row.node_id, reason=row.revocation_reason, kept=row.revocation_notice or b""
    )
