"""Sign-in sessions of the API. Each belongs to an API token or a user, and has that owner's rights.

In a user's session, `token_id` is the user's name.
"""

from __future__ import annotations

from dataclasses import dataclass

from bettercompute.store import json_columns
from bettercompute.store.api_tokens import ApiToken, Login
from bettercompute.store.database import Queries, Row


@dataclass(frozen=True, slots=True, kw_only=True)
class Session:
    """A session without its secret. `name` is that of its API token or user."""

    session_id: str
    token_id: str
    name: str
    created_at_ms: int
    expires_at_ms: int
    person: str = ""
    """The person named by the sign-in link that created the session."""


async def insert(
    queries: Queries,
    *,
    session_id: str,
    token_id: str,
    sha256: bytes,
    lifetime_ms: int,
    person: str = "",
    ends_with: str | None = None,
) -> Session:
    """Insert a session. It never outlives its API token."""
    [row] = await queries.fetch(
        "api_sessions.insert",
        session_id=session_id,
        token_id=token_id,
        sha256=sha256,
        lifetime_ms=lifetime_ms,
        person=person,
        ends_with=ends_with,
    )
    return _session(row)


async def find(queries: Queries, *, sha256: bytes) -> tuple[Session, ApiToken] | None:
    """Return the session with this SHA-256 and its owner as an ApiToken, unless either has expired or ended."""
    row = await queries.fetch_one("api_sessions.find", sha256=sha256)
    if row is None:
        return None
    return _session(row), ApiToken(
        token_id=row["token_id"],
        name=row["name"],
        role=row["role"],
        label_scope=None if row["label_scope"] is None else json_columns.decode(row["label_scope"]),
        login=Login[row["login"].upper()],
        created_at_ms=row["caller_created_at_ms"],
        created_by=row["created_by"],
        expires_at_ms=row["caller_expires_at_ms"],
        revoked_at_ms=None,
    )


async def list_all(
    queries: Queries, *, token_id: str | None = None, before: str | None = None, page_size: int | None = None
) -> list[Session]:
    """Return the sessions that have not expired, newest first. `token_id`: only those of one API token."""
    rows = await queries.fetch("api_sessions.list", token_id=token_id, before=before, page_size=page_size)
    return [_session(row) for row in rows]


async def delete(queries: Queries, *, session_id: str, token_id: str | None = None) -> bool:
    """Delete a session. False: there is none, or it belongs to another API token."""
    return await queries.fetch_one("api_sessions.delete", session_id=session_id, token_id=token_id) is not None


async def delete_expired(queries: Queries) -> int:
    """Delete expired sessions. Return their number."""
    return len(await queries.fetch("api_sessions.delete_expired"))


async def add_link(
    queries: Queries, *, sha256: bytes, token_id: str, lifetime_ms: int, person: str = "", ends_with: str | None = None
) -> int:
    """Store a link that begins one session of a token. Return when it expires."""
    [row] = await queries.fetch(
        "api_sessions.add_link",
        sha256=sha256,
        token_id=token_id,
        lifetime_ms=lifetime_ms,
        person=person,
        ends_with=ends_with,
    )
    return int(row["expires_at_ms"])


async def use_link(queries: Queries, *, sha256: bytes) -> tuple[str, str, str, str | None] | None:
    """Consume a valid sign-in link. Return the id and the name of its token, its person and its `ends_with`."""
    row = await queries.fetch_one("api_sessions.use_link", sha256=sha256)
    return None if row is None else (row["token_id"], row["name"], row["person"], row["ends_with"])


async def end_links_of(queries: Queries, admin: str) -> None:
    """Delete the sign-in links that an admin's token or user has requested, and the sessions that they have opened."""
    # Two statements, so that the second sees the session of a link that was used while the first waited for it.
    await queries.execute("api_sessions.delete_links_of", admin=admin)
    await queries.execute("api_sessions.delete_opened_by", admin=admin)


def _session(row: Row) -> Session:
    return Session(**{name: row[name] for name in Session.__dataclass_fields__})
