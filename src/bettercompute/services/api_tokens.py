"""Create and revoke API tokens."""

from __future__ import annotations

from collections.abc import Mapping

from bettercompute.delivery.selectors import SYSTEM_PREFIX, check_label
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.context import ServiceContext
from bettercompute.store import api_tokens
from bettercompute.store.api_tokens import DEFAULT_LOGINS, ApiToken, Login

SECRET_BYTES = 24


async def create(
    context: ServiceContext,
    *,
    name: str,
    role: str,
    lifetime_ms: int | None,
    labels: Mapping[str, str],
    created_by: str,
    login: Login | None = None,
) -> tuple[ApiToken, str]:
    """Create an API token, limited to nodes with these labels. Return it with its secret, which is not stored.

    `login` is the account that the token may run programs as. Its default depends on the role. Refuses a name that was
    ever used, because the audit log identifies tokens by name.
    """
    for key, value in labels.items():
        if not key.startswith(SYSTEM_PREFIX):
            check_label(key, value)
    if labels and role == "admin":
        raise refuse(
            Reason.BAD_REQUEST, "an admin token covers the whole installation and cannot have labels: use role operator"
        )
    login = DEFAULT_LOGINS[role] if login is None else login
    if login and role == "viewer":
        raise refuse(
            Reason.BAD_REQUEST,
            f"a viewer runs no programs, so it cannot have login {login.name.lower()}: use role operator",
        )
    secret = api_tokens.TOKEN_PREFIX + context.world.ids.random_bytes(SECRET_BYTES).hex()
    async with context.database.transaction() as transaction:
        created = await api_tokens.create(
            transaction,
            token_id=context.world.ids.uuid7(),
            name=name,
            sha256=api_tokens.sha256_of(secret),
            role=role,
            created_by=created_by,
            lifetime_ms=lifetime_ms,
            label_scope=labels or None,
            login=login,
        )
        if not created:
            raise refuse(Reason.CONFLICT, f"the token name {name} is in use or was used before: choose another")
        await context.record(
            transaction,
            actor=created_by,
            action="api-token.create",
            target=f"api-token/{name}",
            details={"role": role, "login": login.name.lower(), "labels": labels},
        )
    token = await api_tokens.find(context.database, sha256=api_tokens.sha256_of(secret))
    assert token is not None, "the transaction committed"
    return token, secret


async def revoke(context: ServiceContext, *, name: str, revoked_by: str) -> None:
    """Refuse every later request with this token."""
    async with context.database.transaction() as transaction:
        if not await api_tokens.revoke(transaction, name=name):
            raise refuse(Reason.NOT_FOUND, f"no token {name} is active: `api-token list` shows all tokens")
        await context.record(transaction, actor=revoked_by, action="api-token.revoke", target=f"api-token/{name}")
