"""The database of a simulation: a real PostgreSQL behind simulated connections on virtual time.

The production `Database` runs unmodified on these connections. All of them share one real connection. A transaction
takes no virtual time, so transactions run one after another, in the order of their latencies, and never wait for locks.
Latency is added before BEGIN and after COMMIT. A fault can close a connection before or after the COMMIT: then the
client does not know the outcome. `compute_now()` returns the virtual time. See docs/internals/testing.md, "Simulator".

A repeated query is answered from a cache, without PostgreSQL, until a trigger reports a write to one of its tables: see
query_cache.py. A *link* is a simulated connection.
"""

from __future__ import annotations

import asyncio
import contextlib
from asyncio.events import _get_running_loop, _set_running_loop
from asyncio.tasks import _enter_task, _leave_task
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

from bettercompute.errors import Bug
from bettercompute.store import lost_tail, recovery
from bettercompute.store.database import DedicatedConnection, Row
from bettercompute.testing.sim import query_cache
from bettercompute.testing.sim.database_state import DatabaseState
from bettercompute.testing.sim.machine import SimulatedClock
from bettercompute.testing.sim.process import SimulatedProcess
from bettercompute.testing.sim.query_cache import QueryCache
from bettercompute.testing.thread_connection import ThreadConnection

T = TypeVar("T")

_CLOCK = """
CREATE OR REPLACE FUNCTION compute_now() RETURNS timestamptz LANGUAGE sql STABLE PARALLEL SAFE
  AS $$ SELECT timestamptz 'epoch' + current_setting('sim.now_ms')::bigint * interval '1 millisecond' $$;
CREATE OR REPLACE FUNCTION database_timeline() RETURNS text LANGUAGE sql STABLE
  AS $$ SELECT current_setting('sim.timeline') $$;
"""

# With tables this small, planning a statement costs more than running it.
_FAST_SETTINGS = "SET plan_cache_mode = force_generic_plan; SET jit = off; SET synchronous_commit = off;"

# The client name of queries that do not belong to the simulated system.
SIMULATOR = "simulator"


@dataclass(frozen=True, slots=True)
class Notification:
    """A committed NOTIFY."""

    channel: str
    payload: str


class ServerConnection:
    """The one real connection. It has an event loop of its own, and a call blocks until PostgreSQL has answered.

    That loop runs in the same thread, inside a callback of the simulation's loop. A thread of its own would cost two
    context switches for each statement, which is most of the time of a statement on a busy machine.
    """

    def __init__(self, dsn: str, *, channels: Sequence[str], on_written: Callable[[str], None]) -> None:
        self._channels = channels
        self._on_written = on_written
        self._notifications: list[Notification] = []
        with _outside_the_simulation():
            self._connection = ThreadConnection(dsn, application_name="simulator")
            self._connection.run(self._listen)

    def call(self, work: Callable[[DedicatedConnection], Awaitable[T]]) -> T:
        """Run a coroutine on the connection to its end."""
        with _outside_the_simulation():
            return self._connection.drive(work)

    def heard(self) -> list[Notification]:
        """Return the notifications that were committed since the last call."""
        notifications, self._notifications = self._notifications, []
        return notifications

    def close(self) -> None:
        """Close the connection."""
        with _outside_the_simulation():
            self._connection.close()

    async def _listen(self, connection: DedicatedConnection) -> None:
        await connection.script(_FAST_SETTINGS)
        for channel in self._channels:
            await connection.listen(channel, self._listener_for(channel))
        await connection.listen(query_cache.CHANNEL, self._on_written)

    def _listener_for(self, channel: str) -> Callable[[str], None]:
        # PostgreSQL sends a session's own notifications before the answer to its COMMIT, so none comes late.
        return lambda payload: self._notifications.append(Notification(channel, payload))


@contextlib.contextmanager
def _outside_the_simulation() -> Iterator[None]:
    """Allow another event loop to run in this thread while the simulation's is blocked."""
    loop = _get_running_loop()
    task = None if loop is None else asyncio.current_task(loop)
    if loop is not None and task is not None:
        _leave_task(loop, task)
    _set_running_loop(None)
    try:
        yield
    finally:
        _set_running_loop(loop)
        if loop is not None and task is not None:
            _enter_task(loop, task)


class ClientConnection(Protocol):
    """A simulated connection, as the server uses it."""

    client: str
    process: SimulatedProcess | None

    def terminate(self) -> None:
        """Close it without calling its listeners."""
        ...

    def lose(self) -> None:
        """Close it and call its termination listeners."""
        ...

    def hear(self, listener: Callable[[str], None], payload: str) -> None:
        """Deliver a notification."""
        ...


class SimulatedServer:
    """The database server of the simulated system."""

    def __init__(self, dsn: str, *, clock: SimulatedClock, channels: Sequence[str]) -> None:
        self.state = DatabaseState()
        self.timeline = 1
        """PostgreSQL's timeline, which rises with each promotion of a standby and each restore."""
        self.statements = 0
        self.transactions = 0
        self.on_commit: Callable[[str, list[Notification]], None] = lambda _client, _notifications: None
        """Called after every transaction, even one that was rolled back, with its client and its notifications."""
        self._clock = clock
        self._open_link: ClientConnection | None = None
        """The connection whose transaction is open."""
        self._has_sent_begin = False
        """Whether BEGIN was sent for the open transaction. It is sent with the first statement that is not cached."""
        self._writes_at_begin = 0
        """The cache's count of writes when the current transaction began."""
        self._results: list[tuple[str, Sequence[Any], list[Row]]] = []
        """The SQL, arguments and result of each statement of the open transaction, to be cached at its end."""
        self._settings: tuple[int, int] | None = None
        """The virtual time and the timeline that are set on the real connection. None: unknown."""
        self._read_only: bool | None = None
        """Whether the real connection is set to read-only. None: unknown."""
        self._links: dict[int, ClientConnection] = {}
        # By channel, and then by connection number: the connection and its callback for a payload.
        self._listeners: dict[str, dict[int, tuple[ClientConnection, Callable[[str], None]]]] = {}
        self._last_link_number = 0
        self._cache = QueryCache(frozenset(), frozenset())  # `_set_up_database` replaces it
        self._connection = ServerConnection(dsn, channels=channels, on_written=self._written)
        self._set_up_database()

    def _set_up_database(self) -> None:
        """Install the virtual clock, a fixed HMAC key, and the triggers that report writes. Then make the cache."""
        call = self._connection.call
        call(lambda connection: connection.script(_CLOCK))
        # The migrations make this HMAC key random, but a run must depend only on its seed.
        call(lambda connection: connection.script("UPDATE arrival_key SET secret = 'the same for each run of a seed'"))
        tables = [row["relname"] for row in call(lambda connection: connection.query(query_cache.TABLES))]
        volatile = [row["name"] for row in call(lambda connection: connection.query(query_cache.VOLATILE))]
        call(lambda connection: connection.script(query_cache.triggers(tables)))
        self._cache = QueryCache(frozenset(tables), frozenset(volatile))

    def _written(self, table: str) -> None:
        self._cache.written(table)

    def close(self) -> None:
        """Close the real connection."""
        self._connection.close()

    def now_ms(self) -> int:
        """Return compute_now()."""
        return self._clock.now_ms()

    def query(self, sql: str, *arguments: Any) -> list[Row]:
        """Read tables from outside the simulated system. This takes no virtual time."""
        self._prepare(SIMULATOR)
        rows: list[Row] = self._connection.call(lambda connection: connection.query(sql, *arguments))
        self._discard_notifications()
        return rows

    def write(self, sql: str, *arguments: Any) -> list[Row]:
        """Change rows from outside the simulated system, as a normal transaction. This takes no virtual time."""
        self._prepare(SIMULATOR)
        rows: list[Row] = self._connection.call(lambda connection: connection.query(sql, *arguments))
        self._after_transaction(SIMULATOR)
        return rows

    def script(self, sql: str) -> None:
        """Run a script from outside the simulated system, without notifications. This takes no virtual time."""
        self._prepare(SIMULATOR)
        self._connection.call(lambda connection: connection.script(sql))
        self._discard_notifications()
        self._cache.forget()

    def mark_restored(self) -> None:
        """Do what `db restore` does after it has loaded a backup. This takes no virtual time."""
        self._prepare(SIMULATOR)
        self._connection.call(recovery.mark)
        self._discard_notifications()
        self._cache.forget()

    def notice_lost_tail(self) -> None:
        """Do what the first connection of an API or a worker does on a new timeline. This takes no virtual time.

        It detects whether a promotion has lost the latest commits (the tail), and if so puts work on hold.
        """
        self._prepare(SIMULATOR)
        self._connection.call(lost_tail.detect_and_set_holds)
        self._discard_notifications()
        self._cache.forget()

    def _discard_notifications(self) -> None:
        self._connection.heard()

    def restart(self) -> None:
        """Close every connection, as a restart does."""
        for link in list(self._links.values()):
            link.lose()

    def drop(self, process: SimulatedProcess) -> None:
        """Close the connections of a killed process."""
        for link in list(self._links.values()):
            if link.process is process:
                link.terminate()

    # For simulated connections

    def enter(self, link: ClientConnection) -> int:
        """Register a connection and return its number."""
        self._last_link_number += 1
        self._links[self._last_link_number] = link
        return self._last_link_number

    def leave(self, number: int) -> None:
        """Remove a connection."""
        self._links.pop(number, None)
        for listeners in self._listeners.values():
            listeners.pop(number, None)

    def listen(self, number: int, channel: str, link: ClientConnection, listener: Callable[[str], None]) -> None:
        """Call `listener` with every notification of a channel."""
        self._listeners.setdefault(channel, {})[number] = (link, listener)

    def inside(self, link: ClientConnection) -> bool:
        """Return whether the open transaction belongs to this connection."""
        return self._open_link is link

    def begin(self, link: ClientConnection) -> None:
        """Begin the one open transaction."""
        if self._open_link is not None:
            raise Bug(
                f"{link.client} begins a transaction inside one of {self._open_link.client}: something other than the "
                "connection was awaited between BEGIN and COMMIT"
            )
        self._open_link = link
        self._has_sent_begin = False
        self._start_tracking_changes()

    def end(self, link: ClientConnection, *, commit: bool) -> None:
        """Commit or roll back the open transaction."""
        if self._open_link is not link:
            raise Bug(f"{link.client} ends a transaction that is not open")
        self._open_link = None
        if self._has_sent_begin:
            if not commit:
                self._settings = self._read_only = None  # SET is undone with the rest
            self._connection.call(lambda connection: connection.script("COMMIT" if commit else "ROLLBACK"))
        if commit:
            self._cache_results()
        self._after_transaction(link.client)

    def run(self, link: ClientConnection, sql: str, arguments: Sequence[Any]) -> list[Row]:
        """Run one statement, in the open transaction of this connection or in one of its own."""
        in_transaction = self._open_link is link
        if self._open_link is not None and not in_transaction:
            raise Bug(f"{link.client} runs a statement inside a transaction of {self._open_link.client}")
        self.statements += 1
        # A transaction can use the cache until it has sent BEGIN. After that it may have writes that are uncommitted.
        bypasses_cache = (in_transaction and self._has_sent_begin) or self.state.read_only
        cached = None if bypasses_cache else self._cache.answer(sql, arguments)
        if cached is not None:
            rows = cached
        elif in_transaction:
            if not self._has_sent_begin:
                self._prepare(link.client, begin=True)
                self._has_sent_begin = True
            rows = self._connection.call(lambda connection: connection.query(sql, *arguments))
            self._results.append((sql, arguments, rows))
        else:  # the statement is a transaction of its own
            self._start_tracking_changes()
            self._prepare(link.client)
            rows = self._connection.call(lambda connection: connection.query(sql, *arguments))
            self._results.append((sql, arguments, rows))
            self._cache_results()
        if not in_transaction:
            self._after_transaction(link.client)
        return rows

    def _start_tracking_changes(self) -> None:
        self._writes_at_begin = self._cache.changes
        self._results.clear()

    def _cache_results(self) -> None:
        """Cache the results of a transaction that has changed nothing."""
        if self._cache.changes == self._writes_at_begin:
            for result in self._results:
                self._cache.keep(*result)

    def _prepare(self, client: str, *, begin: bool = False) -> None:
        """Set the real connection's virtual time, timeline and write mode. With `begin`, also send BEGIN."""
        now_ms = self.now_ms()
        settings = (now_ms, self.timeline)
        sql = self._switch_write_mode(client) + ("BEGIN;" if begin else "")
        if self._settings != settings:
            sql += f"SET sim.now_ms = '{now_ms}'; SET sim.timeline = '{self.timeline}';"
        if sql:
            self._connection.call(lambda connection: connection.script(sql))
            self._settings = settings

    def _switch_write_mode(self, client: str) -> str:
        """Record the session as read-only or writable, and return the SQL to make it so. Empty: it is already."""
        read_only = self.state.read_only and client != SIMULATOR  # the simulator may always write
        if read_only == self._read_only:
            return ""
        self._read_only = read_only
        return f"SET default_transaction_read_only = {'on' if read_only else 'off'};"

    def _after_transaction(self, client: str) -> None:
        """Count a transaction and deliver its notifications. One that was rolled back has none."""
        self.transactions += 1
        notifications = self._connection.heard()
        for notification in notifications:
            for link, listener in list(self._listeners.get(notification.channel, {}).values()):
                link.hear(listener, notification.payload)
        self.on_commit(client, notifications)
