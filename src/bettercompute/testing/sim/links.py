"""Simulated connections to the database with asyncpg's interface, and the pool for the production `Database`.

A *link* is one such connection. The *fate* of a statement or COMMIT is chosen by the injected faults: it succeeds, or
the connection is lost before or after the server has run it. A server that is *down* refuses connections, and a
*silent* one drops all packets.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable
from typing import Any, cast

from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store.connect import CLIENT_GRACE_MS, CONNECT_TIMEOUT_MS
from bettercompute.store.database import POOL_SIZE, Database, DedicatedConnection, Row
from bettercompute.store.limits import NO_LIMITS, RoleLimits
from bettercompute.testing.sim.database_state import Fate
from bettercompute.testing.sim.postgres import SimulatedServer
from bettercompute.testing.sim.process import PROCESS
from bettercompute.world import RandomSource

# How long a client without a timeout waits for a silent server. The real limit is that of TCP.
SILENCE_S = 900.0


class SimulatedConnection:
    """A simulated connection with asyncpg's interface."""

    def __init__(self, server: SimulatedServer, *, client: str, timeout_s: float | None) -> None:
        self.client = client
        self.lost = False
        self._server = server
        self._timeout_s = timeout_s
        self._termination_listeners: list[Callable[[Any], None]] = []
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()
        self.process = PROCESS.get()
        self._connection_number = server.enter(self)  # registers it with the server, until `terminate`

    # asyncpg's interface

    def add_termination_listener(self, listener: Callable[[Any], None]) -> None:
        """Call `listener` once the connection is lost."""
        self._termination_listeners.append(listener)

    async def add_listener(self, channel: str, listener: Callable[..., None]) -> None:
        """LISTEN."""
        await self.travel()
        # asyncpg passes a listener the connection, the sender's pid, the channel and the payload.
        self._server.listen(self._connection_number, channel, self, lambda payload: listener(self, 0, channel, payload))

    async def fetch(self, sql: str, *arguments: Any) -> list[Row]:
        """Run a statement. Outside a transaction it has latency, and the connection may be lost before or after it."""
        if self._server.inside(self):  # this connection has the open transaction
            return self._server.run(self, sql, arguments)
        await self.travel()
        fate = self._server.state.fate(self.client)
        if fate == Fate.LOST_BEFORE:
            raise self.break_off("before its statement")
        rows = self._server.run(self, sql, arguments)
        if fate == Fate.LOST_AFTER:
            raise self.break_off("after its statement")
        await self.travel()
        return rows

    async def fetchmany(self, sql: str, arguments: list[list[Any]]) -> list[Row]:
        """Run a statement of a transaction once for each list of arguments."""
        return [row for values in arguments for row in await self.fetch(sql, *values)]

    async def execute(self, sql: str) -> None:
        """Run a statement without arguments."""
        await self.fetch(sql)

    def transaction(self) -> SimulatedTransaction:
        """Return a transaction to start."""
        return SimulatedTransaction(self, self._server)

    async def close(self, *, timeout: float | None = None) -> None:
        """Close."""
        del timeout
        self.terminate()

    def terminate(self) -> None:
        """Close at once."""
        self.lost = True
        self._server.leave(self._connection_number)

    # The network to the server

    async def travel(self) -> None:
        """Wait for the latency of one direction. Raises `OSError` or `TimeoutError` if the server does not answer."""
        state = self._server.state
        if not self.lost and not state.down and not state.silent:
            await asyncio.sleep(state.latency_s())
        # A fault may have begun during the sleep, so these are not `elif` branches.
        if state.silent and not self.lost:
            await asyncio.sleep(self._timeout_s if self._timeout_s is not None else SILENCE_S)
            raise TimeoutError("the server does not answer")
        if self.lost or state.down:
            raise self.break_off("in transit")

    def break_off(self, where: str) -> OSError:
        """Close the connection and return the error for its user."""
        self.lose()
        return ConnectionResetError(f"the connection was lost {where}")

    def lose(self) -> None:
        """Close the connection. Its user gets an error at the next use; termination listeners are called now."""
        if not self.lost:
            self.terminate()
            for listener in self._termination_listeners:
                self._loop.call_soon(listener, self, context=self._context)

    def hear(self, listener: Callable[[str], None], payload: str) -> None:
        """Deliver a notification after the latency, unless the connection is closed by then."""
        if not self._server.state.silent:
            latency_s = self._server.state.latency_s()
            self._loop.call_later(latency_s, self._deliver, listener, payload, context=self._context)

    def _deliver(self, listener: Callable[[str], None], payload: str) -> None:
        if not self.lost:
            listener(payload)


class SimulatedTransaction:
    """A transaction with asyncpg's interface."""

    def __init__(self, link: SimulatedConnection, server: SimulatedServer) -> None:
        self._link = link
        self._server = server

    async def start(self) -> None:
        """Begin after the latency. No other transaction can run until this one ends."""
        await self._link.travel()
        self._server.begin(self._link)

    async def commit(self) -> None:
        """Commit. The connection may be lost before or after it."""
        fate = self._server.state.fate(self._link.client)
        self._server.end(self._link, commit=fate != Fate.LOST_BEFORE)
        if fate != Fate.FINE:
            raise self._link.break_off("at its COMMIT")
        await self._link.travel()

    async def rollback(self) -> None:
        """Roll back."""
        self._server.end(self._link, commit=False)


class SimulatedPool:
    """The part of asyncpg's pool that `Database` uses."""

    def __init__(self, server: SimulatedServer, *, client: str, limits: RoleLimits) -> None:
        self._server = server
        self._client = client
        self._limits = limits
        self._idle: list[SimulatedConnection] = []

    async def acquire(self) -> SimulatedConnection:
        """Return an idle connection, or a new one."""
        while self._idle:
            link = self._idle.pop()
            if not link.lost:
                return link
        return await connect(self._server, client=self._client, limits=self._limits)

    async def release(self, link: SimulatedConnection, *, timeout: float) -> None:
        """Keep a connection for the next user."""
        del timeout
        if not link.lost:
            self._idle.append(link)

    async def close(self) -> None:
        """Close."""
        self.terminate()

    def terminate(self) -> None:
        """Close at once."""
        for link in self._idle:
            link.terminate()


async def connect(server: SimulatedServer, *, client: str, limits: RoleLimits) -> SimulatedConnection:
    """Open a connection. Raises `OSError` or `TimeoutError`."""
    timeout_ms = limits.statement_timeout_ms
    link = SimulatedConnection(
        server, client=client, timeout_s=None if timeout_ms is None else (timeout_ms + CLIENT_GRACE_MS) / 1000
    )
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_MS / 1000):
            # One round trip.
            await link.travel()
            await link.travel()
    except BaseException:
        link.terminate()
        raise
    return link


class SimulatedDatabase(Database):
    """The production `Database` on simulated connections."""

    def __init__(
        self,
        server: SimulatedServer,
        *,
        dice: RandomSource,
        client: str,
        pool_size: int = POOL_SIZE,
        limits: RoleLimits = NO_LIMITS,
    ) -> None:
        pool = SimulatedPool(server, client=client, limits=limits)
        super().__init__(cast("Any", pool), dsn="simulated", dice=dice, pool_size=pool_size)
        self._server = server
        self._client = client

    async def dedicated(self, *, application_name: str, limits: RoleLimits = NO_LIMITS) -> DedicatedConnection:
        """Connect outside the pool."""
        del application_name
        try:
            link = await connect(self._server, client=self._client, limits=limits)
        except (OSError, TimeoutError) as error:
            raise refuse(Reason.DATABASE, f"the database cannot be reached: {error}") from error
        return DedicatedConnection(cast("Any", link))
