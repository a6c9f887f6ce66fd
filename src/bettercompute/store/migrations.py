"""Apply schema migrations: files named NNNN_name.{expand,contract}.sql, each once, in order, by one runner at a time.

An expand migration is compatible with the previous release and runs first in an upgrade. A contract migration removes
what only the previous release needs, and runs only on request. The runner refuses a file that changed after it was
applied, and a database that a newer release has migrated.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import re
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from bettercompute.errors import Bug, Refused, Unavailable
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import roles
from bettercompute.store.database import DedicatedConnection, Row
from bettercompute.store.errors import LockNotAvailable, StatementFailed
from bettercompute.store.limits import MIGRATION_LIMITS

FOLDER = Path(__file__).parent / "migrations"
# First line of a file that cannot run in a transaction, such as CREATE INDEX CONCURRENTLY. Such a file must hold one
# idempotent statement.
NO_TRANSACTION = "-- no-transaction"
# How long to wait for another runner, which may be building an index on a large table.
LOCK_WAIT_MS = 3_600_000
LOCK_POLL_MS = 100

# IF NOT EXISTS does not see tables that another runner has not committed yet. Creating them then fails with a unique
# violation in the catalogue, a duplicate table or a duplicate type.
_CREATED_CONCURRENTLY = frozenset({"23505", "42P07", "42710"})

_NOT_ALLOWED = "42501"  # SQLSTATE insufficient_privilege
# Nodes and operators write text in any language. Any other encoding would reject some of it.
_ENCODING = "UTF8"
_DATABASE_INFO = """
SELECT current_database() AS name, current_user AS role, current_setting('server_encoding') AS encoding,
       EXISTS (SELECT FROM pg_roles WHERE rolname = $1 AND pg_has_role(oid, 'USAGE')) AS is_gateway
"""

_FILE_NAME = re.compile(r"(?P<version>\d{4})_(?P<name>[a-z0-9_]+)\.(?P<phase>expand|contract)\.sql")
_OWN_TABLES = """
CREATE TABLE IF NOT EXISTS schema_migrations (
  version integer PRIMARY KEY, name text NOT NULL, phase text NOT NULL, checksum text NOT NULL,
  applied_at timestamptz NOT NULL DEFAULT statement_timestamp());
CREATE TABLE IF NOT EXISTS schema_migrations_lock ();
"""


class MigrationPhase(StrEnum):
    """Whether a migration runs before or after the new release is deployed."""

    EXPAND = "expand"
    CONTRACT = "contract"


@dataclass(frozen=True, slots=True)
class Migration:
    """A migration file."""

    version: int
    name: str
    phase: MigrationPhase
    sql: str

    @property
    def checksum(self) -> str:
        """Return the SHA-256 of the file's text."""
        return hashlib.sha256(self.sql.encode()).hexdigest()


@dataclass(frozen=True, slots=True)
class Applied:
    """A migration that the database has recorded."""

    version: int
    name: str
    phase: MigrationPhase
    checksum: str


@dataclass(frozen=True, slots=True)
class SchemaStatus:
    """The migrations of a database, compared with those that this program knows."""

    applied: tuple[Applied, ...]
    pending: tuple[Migration, ...]
    changed: tuple[Applied, ...]
    """Applied migrations whose files have changed since."""
    newer: tuple[Applied, ...]
    """Applied migrations that this program does not know."""


def read(folder: Path = FOLDER) -> list[Migration]:
    """Return the migrations in order. Raises Bug for a wrong file name or a gap in the numbers."""
    found = []
    for path in sorted(folder.glob("*.sql")):
        match = _FILE_NAME.fullmatch(path.name)
        if match is None:
            raise Bug(f"migration {path.name}: not named NNNN_name.expand.sql or NNNN_name.contract.sql")
        found.append(
            Migration(
                int(match["version"]), match["name"], MigrationPhase(match["phase"]), path.read_text(encoding="utf-8")
            )
        )
    if [migration.version for migration in found] != list(range(1, len(found) + 1)):
        raise Bug(f"migrations in {folder} are not numbered from 1 without a gap")
    return found


async def status(dsn: str, *, folder: Path = FOLDER) -> SchemaStatus:
    """Compare the database with the files. Changes nothing."""
    connection = await DedicatedConnection.open(dsn, application_name="better-compute db status")
    try:
        with _explaining_denied_permission(await _database_info(connection)):
            return _compare(await _read_applied(connection), read(folder))
    finally:
        await connection.close()


async def require_current(dsn: str, *, folder: Path = FOLDER) -> None:
    """Refuse a schema that lacks an expand migration, or that a newer release has contracted."""
    schema = await status(dsn, folder=folder)
    _require_unchanged(schema)
    missing = [migration for migration in schema.pending if migration.phase is MigrationPhase.EXPAND]
    if missing:
        raise _refusal(f"the database lacks migration {_title(missing[0])}: run `better-compute db migrate` first")
    contracted = [migration for migration in schema.newer if migration.phase is MigrationPhase.CONTRACT]
    if contracted:
        raise _newer_schema_error(contracted[-1])


async def migrate(dsn: str, *, folder: Path = FOLDER, contract: bool = False) -> list[Migration]:
    """Apply the pending migrations and return them.

    Trailing contract migrations run only if `contract` is true or the database is empty.
    """
    lock_connection = await DedicatedConnection.open(
        dsn, application_name="better-compute db migrate (lock)", limits=MIGRATION_LIMITS
    )
    try:
        info = await _database_info(lock_connection)
        _check_encoding(info)
        with _explaining_denied_permission(info):
            return await _migrate(lock_connection, dsn, folder=folder, contract=contract)
    finally:
        await lock_connection.close()


async def _migrate(lock_connection: DedicatedConnection, dsn: str, *, folder: Path, contract: bool) -> list[Migration]:
    """Migrate on a second connection, because `lock_connection` stays in the transaction that holds the lock."""
    runner = await DedicatedConnection.open(dsn, application_name="better-compute db migrate", limits=MIGRATION_LIMITS)
    try:
        # Check before locking: the lock needs the database owner's rights, which a gateway's login lacks.
        if not await _migrations_to_apply(runner, folder=folder, contract=contract):
            return []
        await _create_own_tables(lock_connection)
        async with _runner_lock(lock_connection):
            # Check again: another runner may have applied them while we waited for the lock.
            pending = await _migrations_to_apply(runner, folder=folder, contract=contract)
            for migration in pending:
                await _apply(runner, migration)
            if pending:
                await roles.refresh(runner)
            return pending
    finally:
        await runner.close()


async def _migrations_to_apply(connection: DedicatedConnection, *, folder: Path, contract: bool) -> list[Migration]:
    schema = _compare(await _read_applied(connection), read(folder))
    _require_unchanged(schema)
    if schema.newer:
        raise _newer_schema_error(schema.newer[-1])
    pending = list(schema.pending)
    is_new_database = not schema.applied
    if contract or is_new_database:
        return pending
    # The previous release may still run, and need what the trailing contract migrations remove.
    while pending and pending[-1].phase is MigrationPhase.CONTRACT:
        pending.pop()
    return pending


async def _database_info(connection: DedicatedConnection) -> Row:
    [row] = await connection.query(_DATABASE_INFO, roles.GATEWAY)
    return row


def _check_encoding(info: Row) -> None:
    if info["encoding"] != _ENCODING:
        raise _refusal(
            f"database {info['name']} is in {info['encoding']}, which cannot store all the characters that nodes and "
            "operators use: create one with CREATE DATABASE ... ENCODING 'UTF8' TEMPLATE template0 OWNER "
            f"{info['role']}, and name it in `database.dsn`; pg_dump and pg_restore can copy the data"
        )


@contextlib.contextmanager
def _explaining_denied_permission(info: Row) -> Iterator[None]:
    """Explain which user must own the database if PostgreSQL denies permission."""
    try:
        yield
    except StatementFailed as failure:
        if failure.sqlstate != _NOT_ALLOWED:
            raise
        if info["is_gateway"]:
            raise refuse(
                Reason.ACCESS_DENIED,
                f"user {info['role']} is a gateway's login, which may not change database {info['name']}: "
                "upgrade a server that runs the API first, and run `better-compute db migrate` there",
            ) from failure
        raise refuse(
            Reason.ACCESS_DENIED,
            f"user {info['role']} may not do this in database {info['name']} ({failure.__cause__}): it must own the "
            f"database and its contents: ALTER DATABASE {info['name']} OWNER TO {info['role']}",
        ) from failure


@contextlib.asynccontextmanager
async def _runner_lock(lock_connection: DedicatedConnection) -> AsyncIterator[None]:
    """Hold the lock that admits one runner. It is a separate table, because migrations write to schema_migrations.

    Waiting runners poll instead of queueing for the lock. A waiting transaction would hold a snapshot, and CREATE INDEX
    CONCURRENTLY of the active runner would wait for that snapshot for ever.
    """
    for _ in range(LOCK_WAIT_MS // LOCK_POLL_MS):
        locked = False
        try:
            async with lock_connection.transaction() as transaction:
                await transaction.script("LOCK TABLE schema_migrations_lock IN ACCESS EXCLUSIVE MODE NOWAIT")
                locked = True
                yield
        except LockNotAvailable:
            if locked:  # the error came from the caller's block, not from taking this lock
                raise
        else:
            return
        await asyncio.sleep(LOCK_POLL_MS / 1000)
    raise Unavailable("another `better-compute db migrate` is still running: try again later", reason=Reason.DATABASE)


async def _apply(connection: DedicatedConnection, migration: Migration) -> None:
    record_as_applied = "INSERT INTO schema_migrations (version, name, phase, checksum) VALUES ($1, $2, $3, $4)"
    row = (migration.version, migration.name, migration.phase.value, migration.checksum)
    if migration.sql.startswith(NO_TRANSACTION):
        await connection.script(migration.sql)
        await connection.query(record_as_applied, *row)
        return
    async with connection.transaction() as transaction:
        await transaction.script(migration.sql)
        await transaction.query(record_as_applied, *row)


async def _create_own_tables(connection: DedicatedConnection) -> None:
    """Create the runner's own tables, with one retry if another runner creates them at the same moment."""
    for last_attempt in (False, True):
        try:
            await connection.script(_OWN_TABLES)
        except StatementFailed as failure:
            if last_attempt or failure.sqlstate not in _CREATED_CONCURRENTLY:
                raise
        else:
            return


async def _read_applied(connection: DedicatedConnection) -> list[Applied]:
    [exists] = await connection.query("SELECT to_regclass('schema_migrations') IS NOT NULL AS found")
    if not exists["found"]:
        return []
    rows = await connection.query("SELECT version, name, phase, checksum FROM schema_migrations ORDER BY version")
    return [Applied(row["version"], row["name"], MigrationPhase(row["phase"]), row["checksum"]) for row in rows]


def _compare(applied: list[Applied], known: list[Migration]) -> SchemaStatus:
    by_version = {migration.version: migration for migration in known}
    done = {row.version for row in applied}
    return SchemaStatus(
        applied=tuple(applied),
        pending=tuple(migration for migration in known if migration.version not in done),
        changed=tuple(
            row for row in applied if row.version in by_version and row.checksum != by_version[row.version].checksum
        ),
        newer=tuple(row for row in applied if row.version not in by_version),
    )


def _title(migration: Migration | Applied) -> str:
    return f"{migration.version:04d}_{migration.name}.{migration.phase.value}"


def _require_unchanged(schema: SchemaStatus) -> None:
    if schema.changed:
        raise _refusal(
            f"migration {_title(schema.changed[0])} was changed after it was applied to this database: "
            "restore the file as released; put schema changes in a new file"
        )


def _newer_schema_error(newest: Applied) -> Refused:
    return _refusal(
        f"the database has migration {_title(newest)}, which this program does not know: "
        "a newer better-compute has migrated it; run that version, or restore an earlier backup"
    )


def _refusal(message: str) -> Refused:
    return refuse(Reason.CONFLICT, message)
