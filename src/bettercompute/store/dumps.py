"""Dump and restore a whole database with PostgreSQL's own programs.

A dump is a consistent snapshot, however long it takes. A restore is one transaction: it succeeds completely or changes
nothing.
"""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import islice
from typing import IO, TypeVar

from bettercompute.errors import Unavailable
from bettercompute.protocol.statuses import Reason
from bettercompute.store import client_programs, migrations, recovery, roles, trust
from bettercompute.store.client_programs import ClientPrograms
from bettercompute.store.database import DedicatedConnection, Queries
from bettercompute.store.dsn import ServerInfo

APPLICATION = "better-compute db"
CHUNK_BYTES = 1 << 20

T = TypeVar("T")

_FACTS = """
SELECT current_database() AS name,
       current_setting('server_version_num')::integer / 10000 AS major,
       coalesce((SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()), false) AS encrypted,
       (SELECT count(*) FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
         WHERE n.nspname NOT LIKE 'pg\\_%' AND n.nspname <> 'information_schema'
           AND c.relkind IN ('r', 'p', 'v', 'm', 'S')) AS relations,
       to_regclass('schema_migrations') IS NOT NULL AS is_ours,
       ARRAY(SELECT DISTINCT application_name || coalesce(' at ' || host(client_addr), '') FROM pg_stat_activity
              WHERE datname = current_database() AND application_name LIKE 'better-compute%'
                AND application_name NOT LIKE 'better-compute db%'
              ORDER BY 1 LIMIT 5) AS connected_processes
"""
_SCHEMA = (
    "SELECT max(version) AS schema, extract(epoch FROM min(applied_at))::float8 AS created_s FROM schema_migrations"
)
_BEGIN = b"BEGIN;\nSET client_min_messages = error;\nSET lock_timeout = '10s';\n"
_COMMIT_AND_ANALYZE = b"\nCOMMIT;\n\\set ON_ERROR_STOP 0\nANALYZE;\n"
# Empties the database. The schema gets the same owner as in a new database, so that later dumps do not differ.
_EMPTY_DATABASE = """DROP SCHEMA public CASCADE;
CREATE SCHEMA public AUTHORIZATION pg_database_owner;
GRANT USAGE ON SCHEMA public TO PUBLIC;
"""
# Without a cluster id, `lost_tail.detect_and_set_holds` treats the database as a dump loaded into another cluster.
_CLEAR_CLUSTER_ID = b"""
DO $$ BEGIN
  IF to_regclass('public.database_identity') IS NOT NULL THEN UPDATE public.database_identity SET cluster = ''; END IF;
END $$;
"""
# PostgreSQL 17 and newer write this line into each dump. Older servers do not know the setting.
_UNKNOWN_BEFORE_17 = b"SET transaction_timeout = 0;\n"
_HEAD_LINES = 60  # that line is looked for only in this many first lines


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """Properties of a database, needed before a dump or a restore."""

    name: str
    major: int
    """The server's major version."""
    encrypted: bool
    """The connection uses TLS."""
    relations: int
    """The number of tables, views and sequences outside the system schemas. 0: the database is empty."""
    is_ours: bool
    """The database contains an installation of better-compute."""
    connected_processes: tuple[str, ...]
    """The first five connected processes of the control plane."""
    server: ServerInfo
    """The primary server. The DSN may list several hosts."""


class Snapshot:
    """A snapshot of a database. Other connections can read it until `release`."""

    def __init__(
        self,
        name: str,
        *,
        server: ServerInfo,
        schema: int,
        transaction: contextlib.AsyncExitStack,
        created_at: str = "",
        queries: Queries | None = None,
    ) -> None:
        self.name = name
        self.server = server
        """Only this server has the snapshot."""
        self.schema = schema
        """The newest migration."""
        self.created_at = created_at
        """The time of the first migration. It identifies a database, even one recreated in the same cluster."""
        self.queries = queries
        """Queries that see the same data as a dump of this snapshot."""
        self._transaction = transaction

    async def release(self) -> None:
        """Release the snapshot."""
        await self._transaction.aclose()


async def inspect(dsn: str) -> Facts:
    """Return the properties of a database."""
    connection = await DedicatedConnection.open(dsn, application_name=APPLICATION)
    try:
        [row] = await connection.query(_FACTS)
        return Facts(
            name=row["name"],
            major=row["major"],
            encrypted=row["encrypted"],
            relations=row["relations"],
            is_ours=row["is_ours"],
            connected_processes=tuple(row["connected_processes"]),
            server=connection.server,
        )
    finally:
        await connection.close()


async def take_snapshot(dsn: str, *, read: Callable[[], T]) -> tuple[Snapshot, T]:
    """Take a snapshot, and return it with the result of `read`.

    A backup passes a `read` that reads the key folder. Both run under the lock of key rotations, so the keys match the
    snapshot.
    """
    async with contextlib.AsyncExitStack() as stack:
        connection = await DedicatedConnection.open(dsn, application_name=APPLICATION)
        stack.push_async_callback(connection.close)
        await connection.script("SET idle_in_transaction_session_timeout = 0")
        transaction = await stack.enter_async_context(connection.transaction())
        await transaction.script("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SAVEPOINT turn")
        await trust.lock(transaction)
        # The first query after the lock takes the snapshot. Rolling back to the savepoint releases only the lock.
        [row] = await transaction.query(_SCHEMA)
        read_result = read()
        await transaction.script("ROLLBACK TO SAVEPOINT turn; RELEASE SAVEPOINT turn")
        [exported] = await transaction.query("SELECT pg_export_snapshot() AS snapshot")
        snapshot = Snapshot(
            exported["snapshot"],
            server=connection.server,
            schema=row["schema"],
            created_at=datetime.fromtimestamp(row["created_s"] or 0, UTC).isoformat(),
            queries=transaction,
            transaction=stack.pop_all(),  # keeps the transaction and the connection open until `Snapshot.release`
        )
        return snapshot, read_result


@contextlib.contextmanager
def dump(dsn: str, programs: ClientPrograms, *, snapshot: Snapshot) -> Iterator[IO[bytes]]:
    """Yield the stream of a dump. Raises Unavailable with pg_dump's error if the dump is incomplete."""
    address = client_programs.address(dsn, snapshot.server)
    # A higher compression level takes four times as long and saves a tenth of the size.
    options = (
        "--format=custom",
        "--compress=1",
        "--no-owner",
        "--no-privileges",
        "--no-password",
        f"--snapshot={snapshot.name}",
    )
    with (
        tempfile.TemporaryFile() as errors,
        subprocess.Popen(
            programs.command("pg_dump", *options, f"--dbname={address.connection}"),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=errors,
            env=address.environment,
        ) as process,
    ):
        assert process.stdout is not None
        try:
            yield process.stdout
        except BaseException:
            process.terminate()
            raise
        process.stdout.close()
        if process.wait() != 0:
            raise _failed("pg_dump", errors)


def load(dsn: str, source: IO[bytes], *, dumped_by: int, into: Facts, as_restored: bool = False) -> None:
    """Replace the contents of a database by a dump, in one transaction. `dumped_by` is pg_dump's major version.

    A thread feeds `source` to pg_restore, which turns it into SQL. This function passes that SQL on to psql, between
    BEGIN and COMMIT.

    `as_restored`: the next connection pauses the work that lost changes could affect (see `store.recovery`), even if
    `finish_restore` never runs.
    """
    # Only psql talks to the server, so a dump can also be restored to an older server.
    restore_programs = client_programs.find(major=dumped_by, encrypted=False)
    psql_programs = client_programs.find(major=into.major, encrypted=into.encrypted)
    address = client_programs.address(dsn, into.server)
    with (
        tempfile.TemporaryFile() as pg_restore_errors,
        tempfile.TemporaryFile() as psql_errors,
        subprocess.Popen(
            restore_programs.command("pg_restore", "--no-owner", "--no-privileges", "--file=-"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=pg_restore_errors,
        ) as pg_restore,
        subprocess.Popen(
            psql_programs.command(
                *("psql", "-X", "-q", "-v", "ON_ERROR_STOP=1", "--no-password", "--file=-"),
                f"--dbname={address.connection}",
            ),
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=psql_errors,
            env=address.environment,
        ) as psql,
    ):
        assert pg_restore.stdin is not None
        assert pg_restore.stdout is not None
        assert psql.stdin is not None
        feeder = threading.Thread(target=_feed, args=(source, pg_restore.stdin), name="feeder of pg_restore")
        feeder.start()
        try:
            with contextlib.suppress(BrokenPipeError):
                psql.stdin.write(_BEGIN)
                if into.relations:
                    psql.stdin.write(_EMPTY_DATABASE.encode())
                _copy_sql(pg_restore.stdout, psql.stdin, server_major=into.major)
                pg_restore.stdout.close()
                # If pg_restore has failed, no COMMIT is sent, and the server rolls everything back.
                if pg_restore.wait() == 0:
                    if as_restored:
                        psql.stdin.write(_CLEAR_CLUSTER_ID)
                    psql.stdin.write(_COMMIT_AND_ANALYZE)
        except BaseException:
            psql.kill()
            raise
        finally:
            pg_restore.stdout.close()
            feeder.join()
            with contextlib.suppress(BrokenPipeError):
                psql.stdin.close()
        if psql.wait() != 0:
            raise _failed("psql", psql_errors)
        if pg_restore.wait() != 0:
            raise _failed("pg_restore", pg_restore_errors)


async def finish_restore(dsn: str, *, restored: ServerInfo) -> None:
    """Prepare a restored database for use.

    This migrates it, grants the privileges that dumps lack, pauses unfinished work and retires the gateways' leases.
    Raises Unavailable if another server became the primary after the restore began.
    """
    connection = await DedicatedConnection.open(dsn, application_name=APPLICATION)
    try:
        if connection.server.timeline != restored.timeline:
            raise Unavailable(
                "a standby of the database was promoted during the restore, and may lack part of the backup: "
                "restore it again",
                reason=Reason.DATABASE,
            )
        await migrations.migrate(dsn)
        await roles.refresh(connection)
        await recovery.mark(connection)
        await recovery.end_all_sessions(connection)
    finally:
        await connection.close()


def _copy_sql(sql: IO[bytes], destination: IO[bytes], *, server_major: int) -> None:
    """Copy a dump's SQL, without the line that a server before PostgreSQL 17 would refuse."""
    for line in islice(sql, _HEAD_LINES):
        if server_major >= 17 or line != _UNKNOWN_BEFORE_17:
            destination.write(line)
    shutil.copyfileobj(sql, destination, CHUNK_BYTES)


def _feed(source: IO[bytes], pipe: IO[bytes]) -> None:
    with contextlib.suppress(OSError), pipe:
        shutil.copyfileobj(source, pipe, CHUNK_BYTES)


def _failed(program: str, errors: IO[bytes]) -> Unavailable:
    errors.seek(0)
    text = errors.read(100_000).decode(errors="replace").strip()
    first_error = next((line for line in text.splitlines() if "error" in line.lower()), text[:500])
    return Unavailable(f"{program} failed: {first_error or 'it printed no error'}", reason=Reason.DATABASE)
