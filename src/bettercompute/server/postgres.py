"""Select the database of the control plane: the configured one, or the embedded one in the state folder."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

from bettercompute.pki import keyfiles
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server.config import ServerConfig
from bettercompute.server.keys import OPERATOR_TOKEN_FILE, check_writable
from bettercompute.store import embedded, embedded_keeper
from bettercompute.store.dumps import Facts

# Files of the state folder that exist only once it has had a database.
_TRACES = (OPERATOR_TOKEN_FILE, "last-backup", "continuous-backup/status.json", "postgres/postgres.log")


def describe(config: ServerConfig, facts: Facts) -> str:
    """Return a description of the database for the output of a command."""
    if config.database.dsn:
        return f"database {facts.name} on {facts.server.host}:{facts.server.port}"
    return f"the embedded database in {config.state_path / 'postgres'}"


def require_shared(config: ServerConfig, *, has_gateway: bool) -> None:
    """Refuse a gateway or worker process that belongs to another server, but has no `database.dsn`.

    It must share that server's database, and would otherwise start an empty embedded one.
    """
    # With `internal.host`, this machine serves other hosts' gateways, so it is the main server.
    if config.database.dsn or config.internal.host or embedded.find_running(config.state_path / "postgres"):
        return
    keys = keyfiles.KeyFolder(config.pki_path).names()
    if has_gateway and config.gateway.services_url:
        clue = "gateway.services_url is set"
    elif keyfiles.WORKER in keys and keyfiles.NODE_CA not in keys:
        clue = f"{config.pki_path} holds only a worker's keys"
    else:
        return
    raise refuse(
        Reason.INVALID_CONFIG,
        f"database.dsn is not set, but {clue}, so this process belongs to another server: set dsn under [database] to "
        "the database that the api uses",
    )


def refuse_lost_database(config: ServerConfig) -> None:
    """Refuse to start an empty embedded database if the state folder shows that it once had a database."""
    folder = config.state_path / "postgres"
    clusters = ("cluster", embedded.PREVIOUS)  # an upgrade of PostgreSQL keeps the old data in the second
    if config.database.dsn or any(os.access(folder / name / "PG_VERSION", os.F_OK) for name in clusters):
        return
    if trace := next((name for name in _TRACES if os.access(config.state_path / name, os.F_OK)), None):
        check_writable(folder)  # without permission, this user may just not see the database
        raise refuse(
            Reason.INVALID_CONFIG,
            f"{folder} contains no database, but {config.state_path / trace} shows that this installation had one: "
            "mount its disk, set database.dsn, or restore it with `better-compute db restore FILE --replace` or "
            "`db continuous restore`; `better-compute db migrate` creates an empty one",
        )


@contextlib.contextmanager
def database(config: ServerConfig, *, make: bool = True) -> Iterator[str]:
    """Yield the database's address: `database.dsn`, or that of the embedded server, which runs until the block ends.

    If `make` is false, an embedded database must exist already. Call it in the main thread, outside the event loop.
    Raises Unavailable if the server does not start or does not stay up.
    """
    if config.database.dsn:
        yield config.database.dsn
        return
    folder = config.state_path / "postgres"
    if not make and not embedded.exists(folder):
        raise refuse(
            Reason.INVALID_CONFIG,
            f"database.dsn is not set, and {folder} contains no embedded database: name the configuration with "
            "--config, or create one with `better-compute db migrate`",
        )
    if embedded.find_running(folder) is None:
        check_writable(folder)
    with embedded_keeper.running(folder) as dsn:
        yield dsn
