"""Read the lease rows of the other gateways, to learn how full each is and whether one has room."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import structlog

from bettercompute.errors import BetterComputeError
from bettercompute.session.gateway import admission
from bettercompute.session.gateway.handover import GatewayLoad
from bettercompute.store import leases
from bettercompute.store.database import Database

log = structlog.get_logger("bettercompute.gateway.peers")

POLL_S = 5.0
"""The session count in a lease row may lag by one renewal."""


class GatewayPeers:
    """The other live gateways that accept sessions."""

    def __init__(self, database: Database, *, own: Callable[[], str]) -> None:
        """`own` returns the current id of this gateway."""
        self._database = database
        self._own_gateway_id = own
        self.loads: tuple[GatewayLoad, ...] = ()
        self.room_elsewhere = False
        """Another gateway has room for the streams that this one refuses."""

    async def run(self) -> None:
        """Read until cancelled."""
        while True:
            try:
                await self.read()
            except BetterComputeError as error:
                log.info("the other gateways' leases were not read", error=error.message)
            await asyncio.sleep(POLL_S)

    async def read(self) -> None:
        """Read the lease rows."""
        self.loads = tuple(
            GatewayLoad(sessions=lease.stream_count, sessions_max=lease.stream_limit)
            for lease in await leases.list_all(self._database)
            if lease.live and not lease.draining and lease.name != self._own_gateway_id()
        )
        self.room_elsewhere = any(
            admission.has_room(streams=load.sessions, streams_max=load.sessions_max) for load in self.loads
        )
