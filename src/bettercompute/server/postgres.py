"""Select the database of the control plane: the configured one, or the embedded one in the state folder."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from bettercompute.pki import keyfiles
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server.config import ServerConfig
from bettercompute.server.keys import check_writable
from bettercompute.store import embedded, embedded_keeper
from bettercompute.store.dumps import Facts


def describe(config: ServerConfig, facts: Facts) -> str:
    """Return a description of the database for the output of a command."""
    if config.database.dsn:
        return f"database {facts.name} on {facts.server.host}:{facts.server.port}"
    return f"the embedded database in {config.state_path / 'postgres'}"


def require_shared(config: ServerConfig, *, has_gateway: bool) -> None:
    """Refuse to start an empty embedded database for a process without the API that belongs to another server."""
    if config.database.dsn or config.internal.host or embedded.find_running(config.state_path / "postgres"):
        return
    keys = keyfiles.KeyFolder(config.pki_path).names()
    if has_gateway and config.gateway.services_url:
        sign = "gateway.services_url is set"
    elif keyfiles.WORKER in keys and keyfiles.NODE_CA not in keys:
        sign = f"{config.pki_path} holds only a worker's keys"
    else:
        return
    raise refuse(
        Reason.INVALID_CONFIG,
        f"database.dsn is not set, but {sign}, so this process belongs to another server: set dsn under [database] to "
        "the database that the api uses",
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
