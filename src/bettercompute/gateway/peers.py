"""Read the lease rows of the other gateways, to learn their addresses, and how full each is."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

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
        self.urls: tuple[str, ...] = ()
        """The addresses of the live gateways, including this one."""
        self.on_urls: Callable[[tuple[str, ...]], Awaitable[None]] | None = None
        """Awaited when `urls` has changed. So after `refresh`, every session has been sent the list."""
        self._reading = asyncio.Lock()

    async def run(self) -> None:
        """Read until cancelled."""
        while True:
            await self.refresh()
            await asyncio.sleep(POLL_S)

    async def refresh(self) -> None:
        """Read the lease rows if the database answers. One read at a time, so that an older answer never wins."""
        try:
            async with self._reading:
                await self.read()
        except BetterComputeError as error:
            log.info("the other gateways' leases were not read", error=error.message)

    async def read(self) -> None:
        """Read the lease rows."""
        gateways = await leases.list_all(self._database)
        self.loads = tuple(
            GatewayLoad(sessions=lease.stream_count, sessions_max=lease.stream_limit)
            for lease in gateways
            if lease.live and not lease.draining and lease.name != self._own_gateway_id()
        )
        self.room_elsewhere = any(
            admission.has_room(streams=load.sessions, streams_max=load.sessions_max) for load in self.loads
        )
        urls = leases.live_urls(gateways)
        if urls and set(urls) != set(self.urls):
            self.urls = urls
            if self.on_urls is not None:
                await self.on_urls(urls)
