"""Pools, transactions and dedicated connections of PostgreSQL.

Callers run named statements (`store.statements`). `store.errors` lists the errors. A transaction that conflicts with
another is repeated only by `Database.retrying`, because the caller must know that its work can be repeated.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol, TypeAlias, TypeVar, cast

import asyncpg

from bettercompute.errors import BetterComputeError, Bug, StaleRead, Unavailable
from bettercompute.protocol.statuses import Reason
from bettercompute.store import dsn as addresses
from bettercompute.store.clock import SteadyTime
from bettercompute.store.connect import CLIENT_GRACE_MS, CheckedConnection, connect_to_primary, leads_to_pooler
from bettercompute.store.errors import POOLER_IS_FULL, Conflict, ReadOnly, translate_errors
from bettercompute.store.limits import NO_LIMITS, RoleLimits
from bettercompute.store.statements import Statement, statements
from bettercompute.world import Clock, RandomSource

ACQUIRE_TIMEOUT_MS = 5_000
POOL_SIZE = 10
IDLE_CONNECTION_MS = 300_000
# No limit. asyncpg would close a connection after 50,000 statements, which is some minutes of load. Each new connection
# prepares and plans every statement again while others wait for it. The server limits the memory of a connection
# anyway.
QUERIES_MAX = 2**62
# An idle connection is checked with a query, because a proxy may answer TCP keep-alive probes for a dead server.
PROBE_S = 20.0
# With several hosts, how often a process checks which one is the primary.
PRIMARY_CHECK_S = 20.0
# A retry usually resolves a conflict with another transaction. Five conflicts in a row point to a different problem.
RETRY_ATTEMPTS = 5
RETRY_DELAY_MS = 20

T = TypeVar("T")
Listener = Callable[[str], None]


class Row(Protocol):
    """A row of a result, with values by column name."""

    def __getitem__(self, column: str, /) -> Any: ...

    def keys(self) -> Iterator[str]:
        """Return the column names."""
        ...

    def values(self) -> Iterator[Any]:
        """Return the values in the order of the columns."""
        ...


class _RollBack(Exception):
    """Rolls back a transaction whose work has succeeded, for `Database.rolling_back`."""


def _statement(name: str) -> Statement:
    statement = statements().get(name)
    if statement is None:
        raise Bug(f"there is no statement {name} in store/queries")
    return statement


class Queries:
    """Runs named statements. Subclasses provide the connection."""

    async def _run(self, sql: str, arguments: Sequence[Any]) -> list[Row]:
        raise NotImplementedError

    async def fetch(self, name: str, /, **arguments: Any) -> list[Row]:
        """Run the named statement and return its rows. Raises Bug if the arguments do not match the statement's."""
        statement = _statement(name)
        return await self._run(statement.sql, statement.bind(arguments))

    async def fetch_one(self, name: str, /, **arguments: Any) -> Row | None:
        """Run the named statement and return its row, or None. Raises Bug for more than one row."""
        rows = await self.fetch(name, **arguments)
        if len(rows) > 1:
            raise Bug(f"statement {name} returned {len(rows)} rows where one was expected")
        return rows[0] if rows else None

    async def fetch_each(self, name: str, arguments: Sequence[Mapping[str, Any]], /) -> list[Row]:
        """Run the named statement once for each set of arguments, and return all rows in that order."""
        return [row for values in arguments for row in await self.fetch(name, **values)]

    async def execute(self, name: str, /, **arguments: Any) -> None:
        """Run the named statement for its effect."""
        await self.fetch(name, **arguments)

    async def query(self, sql: str, *arguments: Any) -> list[Row]:
        """Run SQL that is not a named statement. Only for migrations, dumps, roles, connection probes and tests."""
        return await self._run(sql, arguments)

    def note_audited(self, audit_id: str) -> None:
        """Take note of an audit entry that was just written, for `Database.on_audited`."""


class Transaction(Queries):
    """An open transaction. Code inside it awaits only this connection, so that no lock is held during other waits."""

    def __init__(self, connection: _Connection) -> None:
        self._connection = connection
        self.deferred: list[tuple[str, Mapping[str, Any]]] = []
        """The statements of `after_commit`, with their arguments."""
        self.audit_id = ""
        """The last audit entry that it has written."""

    async def _run(self, sql: str, arguments: Sequence[Any]) -> list[Row]:
        with translate_errors():
            return cast("list[Row]", await self._connection.fetch(sql, *arguments))

    async def fetch_each(self, name: str, arguments: Sequence[Mapping[str, Any]], /) -> list[Row]:
        """Like `Queries.fetch_each`, but pipelined: all runs take one round trip."""
        if len(arguments) <= 1:
            return await super().fetch_each(name, arguments)
        statement = _statement(name)
        bound = [statement.bind(values) for values in arguments]
        with translate_errors():
            return cast("list[Row]", await self._connection.fetchmany(statement.sql, bound))

    def note_audited(self, audit_id: str) -> None:
        """Keep the id until the commit."""
        self.audit_id = audit_id

    def after_commit(self, name: str, /, **arguments: Any) -> None:
        """Run the named statement on the same connection after the commit. It may get lost, for example in a crash."""
        self.deferred.append((name, arguments))

    async def script(self, sql: str) -> None:
        """Run several statements without arguments, as migrations do."""
        with translate_errors():
            await self._connection.execute(sql)


# These classes are generic only in the type stubs.
_Connection: TypeAlias = "asyncpg.Connection[asyncpg.Record] | asyncpg.pool.PoolConnectionProxy[asyncpg.Record]"


@contextlib.asynccontextmanager
async def _transaction(connection: _Connection, on_audited: Callable[[str], None]) -> AsyncIterator[Transaction]:
    """Commit at the end of the block. Roll back after any exception, also after a cancellation."""
    with translate_errors():
        driver_transaction = connection.transaction()
        await driver_transaction.start()
    transaction = Transaction(connection)
    try:
        yield transaction
    except BaseException:
        # If the rollback fails, the connection is lost and the server rolls back by itself. That failure must not
        # replace a cancellation, or the task would go on running.
        with contextlib.suppress(asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError, OSError):
            await driver_transaction.rollback()
        raise
    with translate_errors():
        await driver_transaction.commit()
    if transaction.audit_id:
        on_audited(transaction.audit_id)
    for name, arguments in transaction.deferred:
        with contextlib.suppress(Unavailable):  # the commit stands, so the caller must not retry
            await transaction.execute(name, **arguments)


class Database(Queries):
    """A pool of connections to the primary."""

    def __init__(
        self,
        pool: asyncpg.Pool[asyncpg.Record],
        *,
        dsn: str,
        dice: RandomSource,
        pool_size: int,
        time: SteadyTime | None = None,
    ) -> None:
        self._pool = pool
        # Serves callers first come, first served. The pool itself gives a free connection to a new caller even if
        # others are waiting, so under load some callers would wait until their timeout.
        self._slots = asyncio.Semaphore(pool_size)
        self._dice = dice
        self._time = time
        self._primary_check: asyncio.Task[None] | None = None
        self._is_behind_pooler = False
        self.dsn = dsn
        self.pool_size = pool_size
        self.on_audited: Callable[[str], None] = lambda _: None
        """Called with the id of an audit entry of each commit that has one."""

    @classmethod
    async def open(
        cls,
        dsn: str,
        *,
        dice: RandomSource,
        application_name: str,
        pool_size: int = POOL_SIZE,
        pool_size_min: int = 1,
        limits: RoleLimits = NO_LIMITS,
        rehearsed: Sequence[str] = (),
        clock: Clock | None = None,
        on_connect: Callable[[DedicatedConnection], Awaitable[None]] | None = None,
    ) -> Database:
        """Connect. Raises Unavailable if the server is unreachable or a standby, and Refused if it is too old.

        `clock` is this host's clock, which protects connections against jumps of the server's clock (`store.clock`).

        `rehearsed` names the statements that warm up each new connection: it runs them with NULL for every argument and
        rolls back. Such a pool opens all its connections at once and keeps them. Preparing and planning a statement
        costs more than running it a hundred times, so without the warm-up, nodes that connect all at once would wait
        seconds for the answer to their Hello, the first message of a session.

        `on_connect` runs on each new connection of the pool before its first use.
        """

        address = addresses.read(dsn)

        async def connect(*_: object, **options: Any) -> asyncpg.Connection[asyncpg.Record]:
            connection = await connect_to_primary(address, application_name=application_name, limits=limits, **options)
            try:
                if on_connect is not None:
                    await on_connect(DedicatedConnection(connection))
                with translate_errors():  # or the pool logs a traceback for each attempt
                    await _warm_up(connection, rehearsed)
            except BaseException:
                connection.terminate()
                raise
            return connection

        keeps_all_open = bool(rehearsed)
        with translate_errors():
            pool = await asyncpg.create_pool(
                min_size=pool_size if keeps_all_open else min(pool_size_min, pool_size),
                max_size=pool_size,
                max_inactive_connection_lifetime=0 if keeps_all_open else IDLE_CONNECTION_MS / 1000,  # 0: no limit
                max_queries=QUERIES_MAX,
                connect=connect,
                connection_class=CheckedConnection,
                reset=_skip_reset,
            )
        time = None if clock is None else SteadyTime(clock)
        database = cls(pool, dsn=dsn, dice=dice, pool_size=pool_size, time=time)
        database._is_behind_pooler = leads_to_pooler(address)  # known only now that the pool has connected
        if len(address.servers) > 1:
            database._primary_check = asyncio.create_task(
                database._check_primary(application_name), name="database-primary"
            )
        return database

    async def _check_primary(self, application_name: str) -> None:
        """Open and close a connection from time to time, to notice that another host was promoted.

        When `connect_to_primary` finds a new primary, it closes the connections to the old one.
        """
        while True:
            await asyncio.sleep(self._dice.uniform(PRIMARY_CHECK_S / 2, PRIMARY_CHECK_S))
            with contextlib.suppress(BetterComputeError):
                connection = await self.dedicated(application_name=f"{application_name} primary?")
                await connection.close()

    def note_audited(self, audit_id: str) -> None:
        """Pass on the id of a committed audit entry."""
        self.on_audited(audit_id)

    async def close(self) -> None:
        """Close the pool. Connections in use are closed after `CLIENT_GRACE_MS`."""
        if self._primary_check is not None:
            self._primary_check.cancel()
        try:
            async with asyncio.timeout(CLIENT_GRACE_MS / 1000):
                await self._pool.close()
        except TimeoutError, asyncpg.PostgresError, asyncpg.InterfaceError, OSError:
            self._pool.terminate()

    async def dedicated(self, *, application_name: str, limits: RoleLimits = NO_LIMITS) -> DedicatedConnection:
        """Connect to the same database outside the pool. Raises like `open`."""
        return await DedicatedConnection.open(
            self.dsn, application_name=application_name, limits=limits, time=self._time
        )

    @contextlib.asynccontextmanager
    async def transaction(self) -> AsyncIterator[Transaction]:
        """Open a READ COMMITTED transaction. It commits at the end of the block and rolls back after any exception."""
        async with self._acquired() as connection, _transaction(connection, self.note_audited) as transaction:
            yield transaction

    async def retrying(self, work: Callable[[Transaction], Awaitable[T]], *, attempts: int = RETRY_ATTEMPTS) -> T:
        """Run `work` in a transaction, and repeat it after a conflict. Only for work that can be repeated.

        A `StaleRead` counts as a conflict. If `work` relies on a value that was read before the transaction, that value
        is stale in every attempt, and the caller gets the last `StaleRead`.
        """
        for attempt in range(1, attempts + 1):
            try:
                async with self.transaction() as transaction:
                    return await work(transaction)
            except Conflict, StaleRead:
                if attempt == attempts:
                    raise
                await asyncio.sleep(self._dice.uniform(0, RETRY_DELAY_MS * 2**attempt) / 1000)
        raise Bug(f"retrying with {attempts} attempts")

    async def rolling_back(self, work: Callable[[Transaction], Awaitable[T]]) -> T:
        """Return what `retrying` would, but keep nothing that `work` has written."""
        results: list[T] = []

        async def work_then_roll_back(transaction: Transaction) -> None:
            results.append(await work(transaction))
            raise _RollBack

        with contextlib.suppress(_RollBack):
            await self.retrying(work_then_roll_back)
        return results[0]

    @contextlib.asynccontextmanager
    async def _acquired(self) -> AsyncIterator[asyncpg.pool.PoolConnectionProxy[asyncpg.Record]]:
        try:
            async with asyncio.timeout(ACQUIRE_TIMEOUT_MS / 1000):
                await self._slots.acquire()
        except TimeoutError:
            message = f"all connections to the database have been in use for {ACQUIRE_TIMEOUT_MS} ms"
            raise Unavailable(message, reason=Reason.DATABASE) from None
        try:
            connection = await self._take_connection()
            try:
                if self._time is not None:
                    with translate_errors():
                        # The pool returns a proxy with the methods of the connection.
                        await cast("CheckedConnection", connection).keep_clock(self._time)
                yield connection
            except BaseException as error:
                await self._release_after(error, connection)
                raise
            await self._release(connection)
        finally:
            self._slots.release()

    async def _take_connection(self) -> asyncpg.pool.PoolConnectionProxy[asyncpg.Record]:
        """Take an idle connection, or open one. The caller holds a slot, so only opening can take long."""
        with translate_errors():
            try:
                # With its own timeout argument, the pool would create a task for each call.
                async with asyncio.timeout(ACQUIRE_TIMEOUT_MS / 1000):
                    return await self._pool.acquire()
            except TimeoutError:
                if self._is_behind_pooler:
                    raise Unavailable(POOLER_IS_FULL, reason=Reason.DATABASE) from None
                raise

    async def _release(self, connection: asyncpg.pool.PoolConnectionProxy[asyncpg.Record]) -> None:
        """Return a connection to the pool. If that fails, the pool closes it."""
        with translate_errors():
            await self._pool.release(connection, timeout=ACQUIRE_TIMEOUT_MS / 1000)

    async def _release_after(
        self, error: BaseException, connection: asyncpg.pool.PoolConnectionProxy[asyncpg.Record]
    ) -> None:
        """Return a connection whose use has ended with `error`."""
        if isinstance(error, ReadOnly):
            # A session that began while the database was read-only stays so, even when the database no longer is.
            with contextlib.suppress(asyncpg.InterfaceError):  # it is closed already
                connection.terminate()
        try:
            await self._release(connection)
        except BetterComputeError:
            # This failure must not replace a cancellation, or the cancelled task would go on running.
            if not isinstance(error, asyncio.CancelledError):
                raise

    async def _run(self, sql: str, arguments: Sequence[Any]) -> list[Row]:
        async with self._acquired() as connection:
            with translate_errors():
                return cast("list[Row]", await connection.fetch(sql, *arguments))


class DedicatedConnection(Queries):
    """A connection outside the pool, for LISTEN, the gateway's lease and migrations."""

    def __init__(self, connection: asyncpg.Connection[asyncpg.Record], *, time: SteadyTime | None = None) -> None:
        self._connection = connection
        self._time = time
        self.lost = asyncio.Event()
        connection.add_termination_listener(lambda _: self.lost.set())

    @classmethod
    async def open(
        cls, dsn: str, *, application_name: str, limits: RoleLimits = NO_LIMITS, time: SteadyTime | None = None
    ) -> DedicatedConnection:
        """Connect. Raises like `Database.open`."""
        connection = await connect_to_primary(addresses.read(dsn), application_name=application_name, limits=limits)
        return cls(connection, time=time)

    @property
    def server(self) -> addresses.ServerInfo:
        """The server that this connection leads to."""
        driver = cast("Any", self._connection)  # the driver has no public attribute for it
        if isinstance(driver._addr, str):  # noqa: SLF001 - a socket: FOLDER/.s.PGSQL.PORT
            folder, _, name = driver._addr.rpartition("/")  # noqa: SLF001
            return addresses.ServerInfo(host=folder, port=int(name.rpartition(".")[2]), timeline=driver.timeline)
        host, port = driver._addr  # noqa: SLF001
        ip = driver._transport.get_extra_info("peername")[0]  # noqa: SLF001
        return addresses.ServerInfo(host=host, port=port, ip=ip, timeline=driver.timeline)

    async def keep_clock(self) -> None:
        """Send this host's time to PostgreSQL unless that was done recently (see `store.clock`).

        Call it before statements that store or compare times.
        """
        if self._time is not None:
            with translate_errors():
                await cast("CheckedConnection", self._connection).keep_clock(self._time)

    async def until_lost(self) -> None:
        """Return when the connection is lost. Raises Unavailable when the server does not answer on it."""
        while not self.lost.is_set():
            try:
                async with asyncio.timeout(PROBE_S):
                    await self.lost.wait()
            except TimeoutError:
                async with _response_deadline():
                    await self.query("SELECT 1")

    async def listen(self, channel: str, listener: Listener) -> None:
        """Call `listener` on the event loop with the payload of each notification, until the connection is lost."""
        async with _response_deadline():
            with translate_errors():
                await self._connection.add_listener(channel, lambda _c, _p, _n, payload: listener(str(payload)))

    @contextlib.asynccontextmanager
    async def transaction(self) -> AsyncIterator[Transaction]:
        """Open a transaction on this connection."""
        async with _transaction(self._connection, self.note_audited) as transaction:
            yield transaction

    async def script(self, sql: str) -> None:
        """Run statements without arguments. Several of them run in one implicit transaction."""
        with translate_errors():
            await self._connection.execute(sql)

    async def close(self) -> None:
        """Close the connection. Do not wait long if the server does not answer."""
        try:
            await self._connection.close(timeout=CLIENT_GRACE_MS / 1000)
        except TimeoutError, asyncpg.PostgresError, asyncpg.InterfaceError, OSError:
            self._connection.terminate()

    async def _run(self, sql: str, arguments: Sequence[Any]) -> list[Row]:
        with translate_errors():
            return cast("list[Row]", await self._connection.fetch(sql, *arguments))


@contextlib.asynccontextmanager
async def _response_deadline() -> AsyncIterator[None]:
    """Raise Unavailable if the server does not answer in time, for connections without a statement timeout."""
    try:
        async with asyncio.timeout(PROBE_S):
            yield
    except TimeoutError:
        message = f"the database has not answered for {PROBE_S:.0f} s on the connection that receives notifications"
        raise Unavailable(message, reason=Reason.DATABASE) from None


async def _warm_up(connection: _Connection, names: Sequence[str]) -> None:
    if not names:
        return
    transaction = connection.transaction()
    await transaction.start()
    try:
        for name in names:
            statement = statements()[name]
            await connection.fetch(statement.sql, *[None] * len(statement.arguments))
    finally:
        await transaction.rollback()


async def _skip_reset(_connection: _Connection) -> None:
    """Skip the RESET ALL at each release, which costs a round trip. Nothing changes a pooled connection's settings."""


class CachedReads(Queries):
    """Runs each distinct statement once. For one request that only reads, and repeats a query for many items."""

    def __init__(self, queries: Queries) -> None:
        self._queries = queries
        self._rows: dict[tuple[str, str], list[Row]] = {}

    async def fetch(self, name: str, /, **arguments: Any) -> list[Row]:
        """Return the rows that the named statement first returned for these arguments."""
        if (key := (name, repr(arguments))) not in self._rows:
            self._rows[key] = await self._queries.fetch(name, **arguments)
        return list(self._rows[key])
