"""A PostgreSQL server that one test may stop, promote and copy."""

import contextlib

from bettercompute.store import embedded
from bettercompute.testing import postgres


@contextlib.contextmanager
def running(folder):
    settings = {**postgres.CHEAP_SETTINGS, "wal_level": "replica", "hot_standby": "on"}
    server = embedded.start(folder, settings=settings, initdb_options=("--no-sync",))
    try:
        yield server
    finally:
        server.stop()
