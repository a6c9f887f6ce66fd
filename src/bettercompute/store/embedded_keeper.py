"""Keep the embedded PostgreSQL running for as long as a program uses it.

Several processes of one installation may share the server. When the process that started it ends, another one starts
it again.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import structlog

from bettercompute.errors import BetterComputeError, Refused, Unavailable
from bettercompute.protocol.statuses import Reason
from bettercompute.store import embedded
from bettercompute.store.embedded import EmbeddedPostgres

POLL_S = 0.5
# A server that ran for this long and then ended is started again at once. After shorter runs the delay doubles.
STEADY_S = 60.0
# After this many restarts in a row the program ends, too, so that the service manager or a person sees it.
RESTARTS_MAX = 5

_log = structlog.get_logger("bettercompute.store.embedded")


@contextlib.contextmanager
def running(data_dir: Path) -> Iterator[str]:
    """Yield the address of the server that keeps its data in `data_dir`. Start it whenever it does not run.

    Must be called by the main thread. If the server keeps failing, this process gets SIGTERM, and the end of the block
    raises Unavailable.
    """
    server, dsn = _start_or_share(data_dir.absolute())
    keeper = _Keeper(server, dsn=dsn)
    keeper.start()
    try:
        yield dsn
    finally:
        keeper.stopping.set()
        keeper.join()
        server.stop()
    if keeper.failure is not None:
        raise keeper.failure


def _start_or_share(data_dir: Path) -> tuple[EmbeddedPostgres, str]:
    """Start the server, or wait for the one that another process is starting, such as `db backup`."""
    while (dsn := embedded.find_running(data_dir)) is None:
        try:
            server = embedded.start(data_dir)
        except Refused:
            if not _is_starting_or_ready(data_dir):
                raise
            _log.warning("waiting for the embedded PostgreSQL that another process starts", folder=str(data_dir))
            time.sleep(POLL_S)
        else:
            return server, server.dsn
    # Another process runs the server. The keeper starts this object only if that server ends.
    return EmbeddedPostgres(data_dir, settings={}, initdb_options=()), dsn


def _is_starting_or_ready(data_dir: Path) -> bool:
    # In this order, so that a server which becomes ready in between is not missed.
    return embedded.is_starting(data_dir) or embedded.find_running(data_dir) is not None


def _restart_delay_s(exits_in_a_row: int) -> float:
    """Return no delay after the first exit, and then 1, 2, 4, ... seconds."""
    return 2.0 ** (exits_in_a_row - 2) if exits_in_a_row > 1 else 0


class _Keeper(threading.Thread):
    """Restarts the server from a thread, because a start with recovery would block the event loop."""

    def __init__(self, server: EmbeddedPostgres, *, dsn: str) -> None:
        super().__init__(name="embedded-postgres", daemon=True)
        self.stopping = threading.Event()
        self.failure: Unavailable | None = None
        self._server = server
        self._dsn = dsn

    def run(self) -> None:
        """Watch the server until the program no longer needs it."""
        exits_in_a_row = 0
        started_at = time.monotonic()
        while not self.stopping.wait(POLL_S):
            if self._server.running() or embedded.find_running(self._server.data_dir) == self._dsn:
                continue
            if embedded.is_starting(self._server.data_dir):  # another process has restarted it
                continue
            ran_steadily = time.monotonic() - started_at >= STEADY_S
            exits_in_a_row = 1 if ran_steadily else exits_in_a_row + 1
            if not embedded.exists(self._server.data_dir):  # a start would make an empty database
                self._give_up(f"the embedded PostgreSQL's data is gone from {self._server.data_dir}")
                return
            if exits_in_a_row > RESTARTS_MAX:
                log = self._server.data_dir / "postgres.log"
                tried = f"{RESTARTS_MAX} restarts in a row"
                self._give_up(f"the embedded PostgreSQL keeps exiting after {tried}: see the end of {log}")
                return
            _log.warning("the embedded PostgreSQL exited: restarting it", folder=str(self._server.data_dir))
            if self.stopping.wait(_restart_delay_s(exits_in_a_row)):
                return
            started_at = time.monotonic()
            try:
                self._server.start(thread_outlives_server=True)
            except (BetterComputeError, OSError) as error:
                _log.warning("the embedded PostgreSQL did not start", error=str(error))
            else:
                _log.warning("the embedded PostgreSQL is running again", took_s=round(time.monotonic() - started_at, 1))

    def _give_up(self, problem: str) -> None:
        self.failure = Unavailable(problem, reason=Reason.DATABASE)
        _log.error("exiting because the database is unavailable", error=problem)
        os.kill(os.getpid(), signal.SIGTERM)
