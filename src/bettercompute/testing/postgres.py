"""A real PostgreSQL for tests: one server for each process, and a new migrated database for each test."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import shutil
import signal
import tempfile
from collections.abc import Coroutine, Iterator
from pathlib import Path

from bettercompute.store import embedded, migrations
from bettercompute.store.database import Queries
from bettercompute.testing.thread_connection import ThreadConnection

# Without fsync, because tests kill processes but never the operating system.
CHEAP_SETTINGS = {
    "fsync": "off",
    "shared_buffers": "32MB",
    "max_wal_size": "256MB",
    "wal_level": "minimal",
    "max_wal_senders": "0",
    "autovacuum": "off",
}
TEMPLATE = "bc_template"
MEMORY = Path("/dev/shm")  # noqa: S108 - only the parent of a folder made by mkdtemp
MEMORY_PREFIX = "bc-tests-"
# Free space needed to use /dev/shm. A server with its databases and WAL takes 300 MB, and several may run.
MEMORY_BYTES_MIN = 3 * 1024**3


class TestServer:
    """An embedded server that hands out databases."""

    __test__ = False

    def __init__(self, server: embedded.EmbeddedPostgres) -> None:
        self._server = server
        self._numbers = itertools.count(1)
        self._admin = ThreadConnection(self.dsn_of("postgres"), application_name="tests")
        self._admin.script(f"CREATE DATABASE {TEMPLATE}")
        _run(migrations.migrate(self.dsn_of(TEMPLATE)))

    @property
    def server(self) -> embedded.EmbeddedPostgres:
        """Return the server's process. A test that stops or kills a server must start its own by `embedded.start`."""
        return self._server

    def dsn_of(self, name: str) -> str:
        """Return the address of one of the server's databases."""
        return self._server.dsn.replace(f"/{embedded.DATABASE_NAME}?", f"/{name}?")

    def create_database(self, *, migrated: bool = True) -> str:
        """Create a database, empty or as a copy of the migrated template (40 ms), and return its address."""
        name = f"test_{next(self._numbers)}"
        template = TEMPLATE if migrated else "template0"
        # FILE_COPY takes half the time of the default strategy, WAL_LOG.
        self._admin.script(f"CREATE DATABASE {name} TEMPLATE {template} STRATEGY FILE_COPY")
        return self.dsn_of(name)

    def drop_database(self, dsn: str) -> None:
        """Drop a database and close its connections."""
        without_query = dsn.rpartition("?")[0]
        name = without_query.rpartition("/")[2]
        self._admin.script(f"DROP DATABASE IF EXISTS {name} WITH (FORCE)")

    def close(self) -> None:
        """Close the connection to the server."""
        self._admin.close()


@contextlib.contextmanager
def primary_and_standby(fallback: Path) -> Iterator[tuple[embedded.EmbeddedPostgres, embedded.EmbeddedPostgres]]:
    """Yield two servers with the same data, but without replication. After `promote` both accept writes."""
    settings = {**CHEAP_SETTINGS, "wal_level": "replica", "hot_standby": "on"}
    with scratch(fallback) as folder, contextlib.ExitStack() as stack:
        primary = embedded.start(folder / "old", settings=settings, initdb_options=("--no-sync",))
        stack.callback(primary.stop)
        primary.stop()  # its files are copied while it is down, and then it starts again
        old, new = (folder / name / "cluster" for name in ("old", "new"))
        shutil.copytree(old, new)
        for path in [new, *new.rglob("*")]:
            shutil.chown(path, old.stat().st_uid)
        (new / "standby.signal").touch()
        primary.start()
        standby = embedded.start(folder / "new", settings=settings)
        stack.callback(standby.stop)
        yield primary, standby


def promote(standby: embedded.EmbeddedPostgres) -> None:
    """Promote a standby, as `pg_ctl promote` does. Returns before the promotion is complete."""
    (standby.data_dir / "cluster" / "promote").touch()
    os.kill(standby.process_id, signal.SIGUSR1)


@contextlib.contextmanager
def scratch(fallback: Path) -> Iterator[Path]:
    """Yield a folder for a test server's data: in memory if there is space (20 times faster), else `fallback`.

    It also removes the folders of killed processes, so that memory does not leak.
    """
    if not MEMORY.is_dir() or not os.access(MEMORY, os.W_OK) or shutil.disk_usage(MEMORY).free < MEMORY_BYTES_MIN:
        yield fallback
        return
    for leftover in MEMORY.glob(f"{MEMORY_PREFIX}*"):
        with contextlib.suppress(OSError):  # it belongs to another user, or was removed just now
            # If no process holds the folder's lock, its server's owner has died.
            if (leftover / "lock").exists() and embedded.is_free(leftover):
                shutil.rmtree(leftover, ignore_errors=True)
    folder = Path(tempfile.mkdtemp(prefix=MEMORY_PREFIX, dir=MEMORY))
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@contextlib.contextmanager
def serve(data_dir: Path) -> Iterator[TestServer]:
    """Run a server with cheap settings until the block ends. Main thread only."""
    server = embedded.start(data_dir, settings=CHEAP_SETTINGS, initdb_options=("--no-sync",))
    try:
        test_server = TestServer(server)
        try:
            yield test_server
        finally:
            test_server.close()
    finally:
        server.stop()


async def move_clock(queries: Queries, *, offset_ms: int) -> None:
    """Set `compute_now()` to the server's clock plus an offset, for every session of this database at once."""
    await _replace_clock(queries, f"statement_timestamp() + {offset_ms:d} * interval '1 millisecond'")


async def freeze_clock(queries: Queries, *, now_ms: int) -> None:
    """Freeze `compute_now()` at a fixed time, for every session of this database at once."""
    await _replace_clock(queries, f"timestamptz 'epoch' + {now_ms:d} * interval '1 millisecond'")


async def _replace_clock(queries: Queries, expression: str) -> None:
    await queries.query(
        "CREATE OR REPLACE FUNCTION compute_now() RETURNS timestamptz LANGUAGE sql STABLE PARALLEL SAFE "
        f"AS $$ SELECT {expression} $$"
    )


def _run(coroutine: Coroutine[object, object, object]) -> None:
    loop = asyncio.SelectorEventLoop()
    try:
        loop.run_until_complete(coroutine)
    finally:
        loop.close()
