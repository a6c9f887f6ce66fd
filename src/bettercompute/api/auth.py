"""Authentication and authorization: bearer tokens with one of three roles and an optional label scope."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from enum import IntEnum

from starlette.requests import HTTPConnection

from bettercompute.errors import Bug
from bettercompute.protocol import tokens
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import api_sessions, api_tokens
from bettercompute.store.api_tokens import Login
from bettercompute.store.database import Queries

TOKEN_CHARACTERS_MAX = 512


class Role(IntEnum):
    """A token's permissions. Each role includes the roles before it."""

    VIEWER = 1
    OPERATOR = 2
    ADMIN = 3


@dataclass(frozen=True, slots=True)
class Principal:
    """The authenticated caller."""

    name: str
    role: Role
    labels: Mapping[str, str] | None = None
    """The labels that a node must have to be in scope, see `label_scopes`. None: every node."""
    login: Login = Login.NONE
    """The account on a node that the caller may run programs as, see `services.access.check_login`."""
    token_id: str = ""
    session_id: str | None = None
    """The caller's web console session. None: the request used an API token directly."""
    expires_at_ms: int | None = None

    @property
    def scope_text(self) -> str:
        """Return the scope as a selector."""
        return ",".join(f"{key}={value}" for key, value in sorted((self.labels or {}).items()))


async def authenticate(queries: Queries, authorization: str) -> Principal:
    """Return the caller that an `authorization` header identifies. Raises `Refused` without a valid token."""
    scheme, _, token = authorization.partition(" ")
    if token.strip().startswith(tokens.JOIN_TOKEN):
        raise refuse(Reason.UNAUTHENTICATED, tokens.NOT_FOR_THE_API)
    if scheme.lower() != "bearer" or not token or len(token) > TOKEN_CHARACTERS_MAX:
        raise refuse(Reason.UNAUTHENTICATED, "a bearer token is needed")
    token = token.strip()
    sha256, session = api_tokens.sha256_of(token), None
    if token.startswith(tokens.SESSION):
        signed_in = await api_sessions.find(queries, sha256=sha256)
        if signed_in is None:
            raise refuse(Reason.UNAUTHENTICATED, "this session has ended: sign in again")
        session, api_token = signed_in
    else:
        by_digest = await api_tokens.find(queries, sha256=sha256)
        if by_digest is None:
            raise refuse(Reason.UNAUTHENTICATED, "this token is not known")
        api_token = by_digest
    return Principal(
        name=api_token.name,
        role=Role[api_token.role.upper()],
        labels=api_token.label_scope,
        login=api_token.login,
        token_id=api_token.token_id,
        session_id=None if session is None else session.session_id,
        expires_at_ms=api_token.expires_at_ms if session is None else session.expires_at_ms,
    )


def require(role: Role, *, scoped: bool = False) -> Callable[[HTTPConnection], Awaitable[Principal]]:
    """Return a dependency that provides the caller, as authenticated by the middleware. Refuses roles below `role`.

    Only a `scoped` route accepts a token with a label scope. It must enforce that scope through `label_scopes`.
    """

    async def principal(request: HTTPConnection) -> Principal:
        caller = getattr(request.state, "principal", None)
        if not isinstance(caller, Principal):
            raise Bug(f"{request.url.path} asks for a role, and no caller was authenticated for it")
        if caller.role < role:
            needed = role.name.lower()
            raise refuse(
                Reason.ACCESS_DENIED,
                f"{caller.name} is {caller.role.name.lower()}; this needs {needed}: an administrator can create a "
                f"token with `better-compute api-token create NAME --role {needed}`",
            )
        if caller.labels is not None and not scoped:
            raise refuse(
                Reason.ACCESS_DENIED,
                f"the token of {caller.name} is for nodes with {caller.scope_text} only, but this request covers all "
                "nodes: use one without a label scope",
            )
        return caller

    return principal
