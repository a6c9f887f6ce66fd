"""Connect to the primary of a PostgreSQL cluster, even if several hosts claim to be the primary.

After a failover an old primary may still accept writes. The host with the newest timeline (PostgreSQL's count of
promotions) is the real one, and this process closes its connections to older ones.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import ssl
import threading
from collections.abc import Coroutine, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any, cast

import asyncpg

from bettercompute.errors import Unavailable
from bettercompute.pki.web_trust import as_lenient_as_curl
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import clock as session_clock
from bettercompute.store.clock import SteadyTime
from bettercompute.store.dsn import Address
from bettercompute.store.errors import POOLER_IS_FULL, SHARED_CONNECTION, STANDBY, connecting
from bettercompute.store.limits import RoleLimits

SERVER_VERSION_MIN = 15
CONNECT_TIMEOUT_MS = 10_000
# The client waits this much longer than the server's timeout, so that the server's error arrives.
CLIENT_GRACE_MS = 2_000
# Enough for every named statement on each connection.
PREPARED_STATEMENTS_MAX = 512
KEEPALIVE_IDLE_S, KEEPALIVE_INTERVAL_S, KEEPALIVE_PROBES = 10, 5, 3
# How long to wait for the other hosts after the first has answered: an old primary may be the fastest.
OTHER_HOSTS_WAIT_S = 1.0
# The timeout for detecting a pooler that shares server connections between clients, or has none free.
POOLER_WAIT_S = 3.0

# Not structlog, which would write into the standard output of a command.
_log = logging.getLogger(__name__)

# asyncpg's class is generic for the type checker only.
if TYPE_CHECKING:
    _DriverConnection = asyncpg.Connection[asyncpg.Record]
else:
    _DriverConnection = asyncpg.Connection


class CheckedConnection(_DriverConnection):
    """A connection that knows the server's timeline, and when its session last got this host's time."""

    timeline = 0
    _clock_read_at_ms: int | None = None

    async def keep_clock(self, time: SteadyTime) -> None:
        """Report this host's time to the session if the last report is too old. See `store.clock`."""
        read_at_ms = self._clock_read_at_ms
        if read_at_ms is None or time.monotonic_ms() - read_at_ms >= session_clock.REPORT_EVERY_MS:
            self._clock_read_at_ms = await session_clock.keep(self.fetch, time)


_APPLY_SETTINGS = """
SELECT pg_backend_pid() AS process, pg_is_in_recovery() AS is_standby,
       current_setting('transaction_read_only')::boolean AS is_read_only,
       (SELECT count(set_config(name, value, false)) FROM unnest($1::text[], $2::text[]) AS given (name, value)) AS made
"""
_SESSION_START = "SELECT now(), (SELECT backend_start FROM pg_stat_get_activity(pg_backend_pid())) AS started_at"
# The first 8 hexadecimal digits of a WAL file's name are its timeline.
_TIMELINE = """
SELECT (SELECT system_identifier FROM pg_control_system())::text AS cluster,
       ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::bigint AS timeline
"""
# These override settings that the administrator made for the database or the user. They are applied after connecting,
# because a pooler refuses connection parameters that it does not know.
_SETTINGS = {
    "timezone": "UTC",
    "datestyle": "ISO",
    "default_transaction_isolation": "read committed",
    "lock_timeout": "0",
    "idle_session_timeout": "0",
    # The server must also notice a dead client: a dead listener blocks the notification queue for all others, and
    # the open transactions of a dead host keep their locks. 15 s is as long as a gateway's lease.
    "tcp_keepalives_idle": "5",
    "tcp_keepalives_interval": "5",
    "tcp_keepalives_count": "2",
    "tcp_user_timeout": "15000",
}


async def connect_to_primary(
    address: Address, *, application_name: str, limits: RoleLimits, **options: Any
) -> asyncpg.Connection[asyncpg.Record]:
    """Connect to the primary. If several hosts accept writes, choose the one that was promoted last."""
    command_timeout = None
    if limits.statement_timeout_ms:
        command_timeout = (limits.statement_timeout_ms + CLIENT_GRACE_MS) / 1000
    options = {
        **options,
        "connection_class": CheckedConnection,
        "timeout": CONNECT_TIMEOUT_MS / 1000,
        "command_timeout": command_timeout,
        "statement_cache_size": PREPARED_STATEMENTS_MAX,
        # A prepared statement lives as long as its connection, because preparing costs a round trip.
        "max_cached_statement_lifetime": 0,
    }
    settings = {**address.settings, **_SETTINGS, "application_name": application_name, **limits.startup_settings()}

    async def attempt(server: Mapping[str, Any], *, first_try_at: datetime | None = None) -> _Candidate:
        """Connect to one host, and check that it is a primary that we can use."""
        # The driver recognizes a standby by its greeting, but a pooler repeats the greeting of its first connection
        # even after a failover. So accept any server here, and test `is_standby` below. Only if the address names no
        # host does the driver pick the primary, from the hosts that the environment names.
        wanted = "any" if "host" in server else "primary"
        with connecting(server):
            driver_options = {**server, **_tls(address), **options, "target_session_attrs": wanted}
            connection = await asyncpg.connect(**driver_options)
        try:
            _check_version(connection)
            with connecting(server):
                _keep_alive(connection)
                major = connection.get_server_version().major
                all_settings = {**settings, **limits.settings_of_version(major)}
                row = await _apply_settings(connection, all_settings, server=server)
                if row["is_standby"]:
                    raise Unavailable(STANDBY, reason=Reason.DATABASE)
                # If the process ids differ, a connection pooler is in between.
                is_pooled = row["process"] != connection.get_server_pid()
                if is_pooled and server not in _SESSION_POOLERS:
                    await _refuse_transaction_pooler(connection, driver_options)
                    _SESSION_POOLERS.append(server)
                if is_pooled and row["is_read_only"]:
                    first_try_at = await _end_older_session(connection, than=first_try_at)
                if not connection.is_closed():
                    return await _with_timeline(connection)
        except BaseException:
            connection.terminate()
            raise
        # `_end_older_session` has closed an outdated read-only session, so ask the pooler for another.
        return await attempt(server, first_try_at=first_try_at)

    candidate = await _newest([attempt(server) for server in address.servers])
    is_old_primary = not _TIMELINES.admit(candidate)
    if is_old_primary:
        candidate.connection.terminate()
        raise Unavailable(
            f"the database that answers is an old primary (timeline {candidate.timeline}): a standby was promoted "
            "since; stop it, or make it a standby of the new one; if it was restored on purpose, restart this program",
            reason=Reason.DATABASE,
        )
    cast("CheckedConnection", candidate.connection).timeline = candidate.timeline
    return candidate.connection


async def connect_to_host(
    address: Address, server: Mapping[str, Any], *, application_name: str
) -> asyncpg.Connection[asyncpg.Record]:
    """Connect to one host of the address, even a standby or an old primary. Only for reading that host's state."""
    with connecting(server):
        options: dict[str, Any] = {**server, **_tls(address), "target_session_attrs": "any"}
        connection: asyncpg.Connection[asyncpg.Record] = await asyncpg.connect(**options)
        try:
            await _apply_settings(connection, {**address.settings, "application_name": application_name}, server=server)
        except BaseException:
            connection.terminate()
            raise
    return connection


async def _apply_settings(
    connection: asyncpg.Connection[asyncpg.Record], settings: Mapping[str, str], *, server: Mapping[str, Any]
) -> asyncpg.Record:
    """Run a connection's first query. A full pooler accepts the login, and keeps this query waiting."""
    is_pooler = server in _SESSION_POOLERS
    # Log the cause early, because some callers give up before the timeout, such as the renewal of a lease.
    warning = asyncio.get_running_loop().call_later(POOLER_WAIT_S, _log.warning, POOLER_IS_FULL) if is_pooler else None
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_MS / 1000):
            row = await connection.fetchrow(_APPLY_SETTINGS, list(settings), list(settings.values()))
    except TimeoutError:
        other_cause = "" if is_pooler else "the login succeeded, but no query is answered. Either PostgreSQL hangs, or "
        raise Unavailable(f"{other_cause}{POOLER_IS_FULL}", reason=Reason.DATABASE) from None
    finally:
        if warning is not None:
            warning.cancel()
    assert row is not None, "an aggregate returns one row"
    return row


async def _end_older_session(connection: asyncpg.Connection[asyncpg.Record], *, than: datetime | None) -> datetime:
    """End a pooler's server connection if it began before `than`. Return `than`, which defaults to the server's time.

    A session keeps the `default_transaction_read_only` that its database had at its start, and a pooler hands such a
    session out long after that setting is gone. Only a new session shows whether the database is still read-only.
    """
    row = await connection.fetchrow(_SESSION_START)
    assert row is not None, "a SELECT without FROM returns one row"
    limit: datetime = than or row["now"]
    if row["started_at"] is not None and row["started_at"] < limit:
        await connection.execute("BEGIN")  # a pooler does not reuse a connection that is left in a transaction
        connection.terminate()
    return limit


def _tls(address: Address) -> dict[str, Any]:
    """Check the TLS files, and return the TLS context for `sslrootcert=system`, which the driver does not support."""
    for name, path in address.files.items():
        if not os.access(path, os.R_OK):
            raise refuse(
                Reason.INVALID_CONFIG,
                f"the address of the database (`database.dsn`): {name} names {path}, which this program cannot read: "
                "correct the path or the file's permissions",
            )
    # `client_certificate` is None unless `sslrootcert=system`. With that, it is empty if there is no certificate.
    uses_system_roots = address.client_certificate is not None
    if not uses_system_roots:
        return {}
    context = as_lenient_as_curl(ssl.create_default_context())
    context.set_alpn_protocols(["postgresql"])
    if address.client_certificate:
        context.load_cert_chain(**address.client_certificate)
    return {"ssl": context}


@dataclass(frozen=True, slots=True)
class _Candidate:
    """A connection with its cluster and timeline. Timeline 0: the server does not report it."""

    connection: asyncpg.Connection[asyncpg.Record]
    cluster: str = ""
    timeline: int = 0


async def _with_timeline(connection: asyncpg.Connection[asyncpg.Record]) -> _Candidate:
    try:
        row = await connection.fetchrow(_TIMELINE)
    except asyncpg.PostgresError:  # some managed servers lack these functions
        return _Candidate(connection)
    assert row is not None, "a SELECT without FROM returns one row"
    return _Candidate(connection, row["cluster"], row["timeline"])


async def _newest(attempts: Sequence[Coroutine[Any, Any, _Candidate]]) -> _Candidate:
    """Return the connection with the newest timeline and close the others. Raises if no host can be used."""
    if len(attempts) == 1:
        return await attempts[0]
    tasks = [asyncio.create_task(attempt) for attempt in attempts]
    newest: _Candidate | None = None
    try:
        waiting = set(tasks)
        # Wait for the first host that can be used, and then briefly for the others.
        while waiting and not any(task.done() and task.exception() is None for task in tasks):
            _, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        if waiting:
            await asyncio.wait(waiting, timeout=OTHER_HOSTS_WAIT_S)
        candidates = [task.result() for task in tasks if task.done() and task.exception() is None]
        newest = max(candidates, key=lambda other: other.timeline, default=None)
    finally:
        for task in tasks:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
        for result in results:
            if isinstance(result, _Candidate) and result is not newest:
                result.connection.terminate()
    if newest is None:
        raise _all_failed([result for result in results if isinstance(result, BaseException)])
    return newest


def _all_failed(errors: Sequence[BaseException]) -> BaseException:
    """Return the first error that retrying would not fix, if any. Otherwise return one error that quotes them all."""
    messages = dict.fromkeys(str(error) for error in errors)
    for error in errors:
        if not isinstance(error, Unavailable):
            return error
    if len(messages) == 1:
        return errors[0]
    return Unavailable(f"none of the database's hosts can be used: {'; '.join(messages)}", reason=Reason.DATABASE)


class _Timelines:
    """The newest timeline of each cluster that this process has seen, and its open connections."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # a gateway renews its lease in another thread
        self._newest: dict[str, int] = {}
        self._open: dict[Any, tuple[_Candidate, asyncio.AbstractEventLoop]] = {}

    def admit(self, candidate: _Candidate) -> bool:
        """Register a connection, and close those with an older timeline. False: the connection itself is too old."""
        if not candidate.timeline:
            return True
        with self._lock:
            if candidate.timeline < self._newest.get(candidate.cluster, 0):
                return False
            self._newest[candidate.cluster] = candidate.timeline
            older = [
                (other.connection, loop)
                for other, loop in self._open.values()
                if other.cluster == candidate.cluster and other.timeline < candidate.timeline
            ]
            self._open[id(candidate.connection)] = candidate, asyncio.get_running_loop()
        candidate.connection.add_termination_listener(self._forget)
        for connection, loop in older:
            with contextlib.suppress(RuntimeError):  # its event loop is closed
                loop.call_soon_threadsafe(connection.terminate)
        return True

    def _forget(self, connection: Any) -> None:
        with self._lock:
            self._open.pop(id(connection), None)


_TIMELINES = _Timelines()


# Poolers known to run in session mode. They are not checked again, because the check takes a second connection from a
# pool that may be small.
_SESSION_POOLERS: list[Mapping[str, Any]] = []


def leads_to_pooler(address: Address) -> bool:
    """Return whether an earlier connection has found a pooler at this address."""
    return any(server in _SESSION_POOLERS for server in address.servers)


async def _refuse_transaction_pooler(
    connection: asyncpg.Connection[asyncpg.Record], options: Mapping[str, Any]
) -> None:
    """Refuse a pooler that shares one server connection between clients.

    The check opens a second client, and compares the server processes that run the queries of the two.
    """
    query = "SELECT pg_backend_pid()"
    other = await asyncpg.connect(**options)
    try:
        # A timeout passes the check: the second client is waiting because the first keeps its server connection.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(POOLER_WAIT_S):
                for _ in range(3):
                    own_process = await connection.fetchval(query)
                    async with other.transaction():
                        other_process = await other.fetchval(query)
                        # A sharing pooler gives our process to the other client, or gives us another process meanwhile.
                        if other_process == own_process or await connection.fetchval(query) != own_process:
                            raise refuse(Reason.CONFLICT, SHARED_CONNECTION)
    finally:
        other.terminate()


def _keep_alive(connection: asyncpg.Connection[asyncpg.Record]) -> None:
    """Let the kernel detect a server host that has disappeared."""
    transport = cast("Any", connection)._transport  # noqa: SLF001 - the driver has no option for it
    loop_socket = transport.get_extra_info("socket")
    if loop_socket is None or loop_socket.family == socket.AF_UNIX:
        return
    # The event loop's socket object accepts no options, so set them through a duplicate.
    with socket.socket(fileno=os.dup(loop_socket.fileno())) as duplicate:
        duplicate.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        duplicate.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE_S)
        duplicate.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_INTERVAL_S)
        duplicate.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)
        silence_ms = (KEEPALIVE_IDLE_S + KEEPALIVE_INTERVAL_S * KEEPALIVE_PROBES) * 1000
        duplicate.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, silence_ms)


def _check_version(connection: asyncpg.Connection[asyncpg.Record]) -> None:
    version = connection.get_server_version()
    if version.major < SERVER_VERSION_MIN:
        raise refuse(
            Reason.CONFLICT,
            f"the database is PostgreSQL {version.major}, at least {SERVER_VERSION_MIN} is needed: upgrade the server",
        )
