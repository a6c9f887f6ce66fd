"""Begin and end API sessions.

A session is a short-lived bearer token that stands in for an API token or a signed-in user, so that a browser need not
store a long-lived secret.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, Protocol, runtime_checkable

from bettercompute.protocol import tokens
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.context import ServiceContext
from bettercompute.store import api_sessions, api_tokens
from bettercompute.store.api_sessions import Session
from bettercompute.store.database import Transaction

# One working day. After that, a token stolen from the browser is useless.
LIFETIME_MS: Final = 12 * 3_600_000
SECRET_BYTES: Final = 24
# The limit per API token. Sessions from sign-in links and from single sign-on have no limit, because a billing
# system or an identity provider authorizes each one.
_SESSIONS_MAX: Final = 100


@runtime_checkable
class SessionCaller(Protocol):
    """The token of a request: `api.auth.Principal`."""

    @property
    def name(self) -> str:
        """Return the name of the API token."""
        ...

    @property
    def token_id(self) -> str:
        """Return the id of the API token."""
        ...

    @property
    def session_id(self) -> str | None:
        """Return the id of the session. None: the request came with the API token itself."""
        ...


async def begin(context: ServiceContext, caller: SessionCaller) -> tuple[Session, str]:
    """Create a session for the caller's API token, and return it with its secret. A session cannot create another."""
    if caller.session_id is not None:
        raise refuse(Reason.ACCESS_DENIED, "a session cannot begin another one: sign in with an API token")
    async with context.database.transaction() as transaction:
        running = await api_sessions.list_all(transaction, token_id=caller.token_id, page_size=_SESSIONS_MAX)
        if len(running) == _SESSIONS_MAX:
            problem = f"the token of {caller.name} has {_SESSIONS_MAX} sessions, which is the limit"
            raise refuse(Reason.CONFLICT, f"{problem}: sign out of some, or use the token itself as the bearer")
        return await create(context, transaction, caller_id=caller.token_id, name=caller.name)


async def create(
    context: ServiceContext,
    transaction: Transaction,
    *,
    caller_id: str,
    name: str,
    details: Mapping[str, Any] | None = None,
    ends_with: str | None = None,
) -> tuple[Session, str]:
    """Create a session for an API token or a user, and return it with its secret. `details` go into the audit log.

    `ends_with` names the admin whose sign-in link opens it.
    """
    secret = tokens.SESSION + context.world.ids.random_bytes(SECRET_BYTES).hex()
    session = await api_sessions.insert(
        transaction,
        session_id=context.world.ids.uuid7(),
        token_id=caller_id,
        sha256=api_tokens.sha256_of(secret),
        lifetime_ms=LIFETIME_MS,
        person=context.person,
        ends_with=ends_with,
    )
    await context.record(
        transaction, actor=name, action="session.begin", target=f"session/{session.session_id}", details=details
    )
    return session, secret


async def end(context: ServiceContext, *, session_id: str, token_id: str | None, ended_by: str) -> None:
    """End a session. With `token_id`, only if the session belongs to that API token."""
    async with context.database.transaction() as transaction:
        if not await api_sessions.delete(transaction, session_id=session_id, token_id=token_id):
            raise refuse(Reason.NOT_FOUND, f"you have no session {session_id}: it may have ended")
        await context.record(transaction, actor=ended_by, action="session.end", target=f"session/{session_id}")
