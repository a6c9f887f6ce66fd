"""Translate the driver's errors into the product's own, each with its cause and its fix.

Temporary errors become `Unavailable`, and conflicts between transactions become `Conflict`. Any other error of a
statement is a `StatementFailed`.
"""

from __future__ import annotations

import contextlib
import logging
import ssl
from collections.abc import Iterator, Mapping
from typing import Any

import asyncpg

from bettercompute.errors import BetterComputeError, Bug, Refused, Unavailable
from bettercompute.protocol.statuses import Reason, refuse


class Conflict(Unavailable):
    """Another transaction got in the way (SQLSTATE 40001, 40P01). The whole transaction can be repeated."""


class LockNotAvailable(Unavailable):
    """Another transaction holds a lock that a statement requested with NOWAIT (SQLSTATE 55P03)."""


class ReadOnly(Unavailable):
    """The session takes no writes (SQLSTATE 25006). A new session may."""


class StatementFailed(Bug):
    """PostgreSQL refused a statement because of its content: a violated constraint, a bad value or wrong SQL."""

    def __init__(self, message: str, *, sqlstate: str, constraint: str | None) -> None:
        super().__init__(message)
        self.sqlstate = sqlstate
        self.constraint = constraint


# Transient errors. Class 08: connection; 53: resources; 57: operator, shutdown, cancelled by a timeout.
_TRANSIENT_CLASSES = ("08", "53", "57")
_TRANSIENT_STATES = frozenset({"25P03", "25P04"})  # idle timeout, transaction timeout
_READ_ONLY = "25006"
# A prepared statement is missing, or exists already, because another client used the same server connection.
_SHARED_CONNECTION_STATES = frozenset({"26000", "42P05"})
SHARED_CONNECTION = (
    "the address of the database leads to a pooler (such as PgBouncer) that shares one connection between several "
    "clients, and this program needs connections of its own: set pool_mode = session there, or name the server itself "
    "in `database.dsn`"
)
STANDBY = "the database is a standby: it takes no writes"
# A pooler also keeps its clients waiting while its server is down, and a client cannot tell the two cases apart.
POOLER_IS_FULL = (
    "the database's pooler (such as PgBouncer) has no free connection: raise its default_pool_size to what all servers "
    "need together (docs/install/postgresql.md), or lower `database.pool_size`; if the pool is large enough, check "
    "that the pooler reaches PostgreSQL"
)
# Fixes for errors while connecting, by SQLSTATE. All count as transient: an administrator may be changing the password.
_CONNECT_ERRORS = {
    "28P01": "correct user and password in `database.dsn`",
    "28000": "correct the user in `database.dsn`, or allow it in the server's pg_hba.conf",
    "3D000": "correct the database's name in `database.dsn`, or create it: CREATE DATABASE name OWNER user",
    "42501": "permit this user to connect: GRANT CONNECT ON DATABASE name TO user",
    "42704": "remove the name that the server does not know from `database.dsn`",
    "22023": "correct the value in `database.dsn`",
}
_CONFLICTS = frozenset({"40001", "40P01"})
# Phrases in asyncpg's messages about a closed connection or pool.
_CLOSED = ("closed", "closing", "released back to the pool")


class _WithoutTraceback(logging.Filter):
    """Logs our errors as one sentence. asyncpg's pool would log a traceback for each failed connection attempt."""

    def filter(self, record: logging.LogRecord) -> bool:
        if record.exc_info and isinstance(record.exc_info[1], BetterComputeError):
            record.msg, record.args = "%s: %s", (record.getMessage(), record.exc_info[1].message)
            record.exc_info = None
        return True


logging.getLogger("asyncpg.pool").addFilter(_WithoutTraceback())


@contextlib.contextmanager
def translate_errors(*, connecting_to: str = "") -> Iterator[None]:
    """Translate asyncpg's errors. `connecting_to` is the host to name if a new connection cannot reach it."""
    try:
        yield
    except asyncpg.PostgresError as error:
        raise _translate(error) from error
    except asyncpg.TargetServerAttributeNotMatched as error:
        raise Unavailable(STANDBY, reason=Reason.DATABASE) from error
    except asyncpg.InterfaceError as error:
        # asyncpg raises this class for closed connections and pools, and also for programming errors.
        if not any(phrase in str(error) for phrase in _CLOSED):
            raise Bug(f"a database connection was used wrongly: {error}") from error
        raise Unavailable(f"the database connection is lost: {error}", reason=Reason.DATABASE) from error
    except ssl.SSLCertVerificationError as error:
        raise Unavailable(
            f"the database's certificate is not trusted ({error.verify_message}): name the authority that issued it "
            "with sslrootcert=FILE in `database.dsn`, or write sslrootcert=system if this host trusts it",
            reason=Reason.DATABASE,
        ) from error
    except (OSError, TimeoutError, asyncpg.InternalClientError) as error:
        text = getattr(error, "strerror", None) or str(error)
        text = text or ("it does not answer" if isinstance(error, TimeoutError) else type(error).__name__)
        if connecting_to:
            text = f"{text} ({connecting_to}): start it there, or correct `database.dsn`"
        raise Unavailable(f"the database cannot be reached: {text}", reason=Reason.DATABASE) from error


@contextlib.contextmanager
def connecting(server: Mapping[str, Any]) -> Iterator[None]:
    """Translate errors while connecting into a sentence with the fix. None of them is a bug of this program."""
    try:
        with translate_errors(connecting_to=server.get("host", "the host that the environment names")):
            yield
    except StatementFailed as failure:  # the server has answered with an error, such as a wrong password
        fix = _CONNECT_ERRORS.get(failure.sqlstate, "see the server's log")
        if "Peer authentication" in str(failure.__cause__):
            fix = f"run the command as the service's user (`runuser -u better-compute -- ...`), or {fix}"
        raise Unavailable(
            f"the database refused the connection: {failure.__cause__}: {fix}", reason=Reason.DATABASE
        ) from failure
    except (Bug, ValueError) as error:  # the driver has rejected its arguments, which come from the address
        cause = str(error.__cause__ or error).partition("\n")[0]
        if "root certificate" in cause:
            cause += (
                ": name the authority that issued the server's certificate with sslrootcert=FILE, or write "
                "sslrootcert=system if this host trusts it"
            )
        raise refuse(Reason.INVALID_CONFIG, f"the address of the database (`database.dsn`): {cause}") from error


def _translate(error: asyncpg.PostgresError) -> Unavailable | Refused | StatementFailed:
    sqlstate = error.sqlstate or ""
    if sqlstate in _SHARED_CONNECTION_STATES:
        return refuse(Reason.CONFLICT, SHARED_CONNECTION)
    if sqlstate == _READ_ONLY:
        return ReadOnly(
            f"the database takes no writes now ({error}): it is a standby, or default_transaction_read_only is on",
            reason=Reason.DATABASE,
        )
    if sqlstate.startswith("08") and "query_wait_timeout" in str(error):  # PgBouncer's own limit on waiting
        return Unavailable(POOLER_IS_FULL, reason=Reason.DATABASE)
    if isinstance(error, asyncpg.InvalidCachedStatementError):
        return Conflict(f"the schema changed after a statement was prepared: {error}", reason=Reason.DATABASE)
    if sqlstate in _CONFLICTS:
        return Conflict(f"the database asks to repeat the transaction: {error}", reason=Reason.DATABASE)
    if sqlstate == "55P03":
        return LockNotAvailable(f"another transaction holds a lock: {error}", reason=Reason.DATABASE)
    if sqlstate.startswith(_TRANSIENT_CLASSES) or sqlstate in _TRANSIENT_STATES:
        return Unavailable(f"the database cannot serve this now: {error}", reason=Reason.DATABASE)
    constraint = getattr(error, "constraint_name", None)
    return StatementFailed(f"PostgreSQL {sqlstate}: {error}", sqlstate=sqlstate, constraint=constraint)
