"""Bearer tokens of the HTTP API: name, role, and the SHA-256 that identifies a token."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import IntEnum
from types import MappingProxyType
from typing import Final

from bettercompute.protocol import tokens
from bettercompute.store import json_columns
from bettercompute.store.database import Queries, Row

TOKEN_PREFIX = tokens.API_TOKEN


class Login(IntEnum):
    """The users that a token may run programs as on a node. Each level includes the lower ones."""

    NONE = 0
    USER = 1
    """The node's ordinary user: `user` of `[access]` in bcd's configuration."""
    ROOT = 2


LOGIN_NAMES: Final = tuple(login.name.lower() for login in Login)

DEFAULT_LOGINS: Final[Mapping[str, Login]] = MappingProxyType(
    {"viewer": Login.NONE, "operator": Login.USER, "admin": Login.ROOT, "shop": Login.NONE, "detector": Login.NONE}
)
"""The default `Login` level of a new token, by its role."""


def sha256_of(token: str) -> bytes:
    """Return the digest that is stored. It identifies the token and cannot be used as one."""
    return hashlib.sha256(token.encode()).digest()


@dataclass(frozen=True, slots=True, kw_only=True)
class ApiToken:
    """A token without its secret. `role` is viewer, operator, admin, shop or detector."""

    token_id: str
    name: str
    """Unique for ever, because work and audit entries refer to it. The second token called `ci` is `ci~2`."""
    role: str
    label_scope: Mapping[str, str] | None
    """Labels that a node must have. None: the token is valid for every node."""
    created_at_ms: int
    created_by: str
    expires_at_ms: int | None
    revoked_at_ms: int | None
    login: Login = Login.NONE
    self_service: bool = False
    """The token's customer may order, change and delete within its quotas."""
    customer_prefix: str | None = None
    """A shop's token reaches the customers whose names begin with this. None: it is not a shop's token."""
    ends_with_maker: bool = False
    """This token is revoked when its creator, the token `created_by`, is revoked."""

    @property
    def given_name(self) -> str:
        """Return the name that it was created with."""
        return self.name.partition("~")[0]

    @property
    def successor_name(self) -> str:
        """Return the name of the next token with the same given name."""
        number = int(self.name.partition("~")[2] or 1)
        return f"{self.given_name}~{number + 1}"


async def create(
    queries: Queries,
    *,
    token_id: str,
    name: str,
    sha256: bytes,
    role: str,
    created_by: str,
    lifetime_ms: int | None = None,
    label_scope: Mapping[str, str] | None = None,
    login: Login | None = None,
    self_service: bool = False,
    customer_prefix: str | None = None,
    ends_with_maker: bool = False,
) -> bool:
    """Insert a token. False: the name is taken.

    `lifetime_ms` None: the token does not expire. `login` None: the role's default.
    """
    row = await queries.fetch_one(
        "api_tokens.insert",
        token_id=token_id,
        name=name,
        sha256=sha256,
        role=role,
        login=(DEFAULT_LOGINS[role] if login is None else login).name.lower(),
        label_scope=None if label_scope is None else json_columns.encode(label_scope),
        created_by=created_by,
        lifetime_ms=lifetime_ms,
        self_service=self_service,
        customer_prefix=customer_prefix,
        ends_with_maker=ends_with_maker,
    )
    return row is not None


async def find(queries: Queries, *, sha256: bytes) -> ApiToken | None:
    """Return the token with this SHA-256, unless it is expired or revoked."""
    token, has_expired = await find_unrevoked(queries, sha256=sha256)
    return None if has_expired else token


async def find_unrevoked(queries: Queries, *, sha256: bytes) -> tuple[ApiToken | None, bool]:
    """Return the token with this SHA-256 unless it is revoked, and whether it has expired by the database's clock."""
    row = await queries.fetch_one("api_tokens.find", sha256=sha256)
    return (None, False) if row is None else (_token(row), row["has_expired"])


async def list_all(queries: Queries) -> list[ApiToken]:
    """Return all tokens, ordered by name."""
    return [_token(row) for row in await queries.fetch("api_tokens.list")]


async def list_page(queries: Queries, *, after: str, page_size: int | None) -> list[ApiToken]:
    """Return the tokens after this name, in order. `page_size` None: all of them."""
    return [_token(row) for row in await queries.fetch("api_tokens.page", after=after, page_size=page_size)]


async def of_owner(queries: Queries, owner: str) -> list[ApiToken]:
    """Return a customer's tokens that are valid, or are less than a day old."""
    return [_token(row) for row in await queries.fetch("api_tokens.of_owner", owner=owner)]


async def of_customers(queries: Queries, names: Collection[str]) -> set[str]:
    """Return the names among `names` that belong, or belonged, to a customer's token."""
    return {row["name"] for row in await queries.fetch("api_tokens.of_customers", names=sorted(names))}


async def newest_named(queries: Queries, *, name: str) -> ApiToken | None:
    """Return the last token that was given this name, or the one that a name such as `ci~2` means."""
    row = await queries.fetch_one("api_tokens.newest_named", name=name)
    return None if row is None else _token(row)


async def revoke(queries: Queries, *, name: str) -> bool:
    """Revoke a token. False: no token has this name, or it is revoked already."""
    return await queries.fetch_one("api_tokens.revoke", name=name) is not None


async def hold_unrevoked(queries: Queries, *, name: str) -> ApiToken | None:
    """Return a token, and keep it from being revoked until the transaction ends. None: it is revoked already."""
    row = await queries.fetch_one("api_tokens.hold_unrevoked", name=name)
    return None if row is None else _token(row)


async def revoke_made_by(queries: Queries, *, names: Collection[str]) -> list[str]:
    """Revoke the tokens with `ends_with_maker` whose creator is in `names`. Return the revoked names."""
    return sorted(row["name"] for row in await queries.fetch("api_tokens.revoke_made_by", names=sorted(names)))


async def revoke_from_links(queries: Queries, *, customer_prefix: str) -> list[str]:
    """Revoke the tokens of these customers' sign-in links, and those made in their sessions. Return their names."""
    return [row["name"] for row in await queries.fetch("api_tokens.revoke_from_links", customer_prefix=customer_prefix)]


async def running_rollouts(queries: Queries, *, name: str) -> list[str]:
    """Return the rollouts that run in a caller's name."""
    return [row["rollout_id"] for row in await queries.fetch("api_tokens.running_rollouts", name=name)]


async def still_allowed(queries: Queries, *, name: str, session_id: str | None) -> bool:
    """Return whether a caller may still act: it is neither revoked nor expired, and its session still exists."""
    [row] = await queries.fetch("api_tokens.still_allowed", name=name, session_id=session_id)
    return bool(row["allowed"])


async def unsent_commands(queries: Queries, *, name: str) -> dict[str, str | None]:
    """Return the ids of a token's pending commands, each with the id of its batch."""
    return {row["id"]: row["batch_id"] for row in await queries.fetch("api_tokens.unsent_commands", name=name)}


async def revoke_join_tokens(queries: Queries, *, name: str, revoked_by: str) -> int:
    """Revoke the usable join tokens that a token has created. Return their number."""
    return len(await queries.fetch("api_tokens.revoke_join_tokens", name=name, revoked_by=revoked_by))


def _token(row: Row) -> ApiToken:
    scope = row["label_scope"]
    return ApiToken(
        **{name: row[name] for name in ApiToken.__dataclass_fields__ if name not in {"label_scope", "login"}},
        login=Login[row["login"].upper()],
        label_scope=None if scope is None else json_columns.decode(scope),
    )
