"""`/v1/users`: list, revoke and restore the people who have signed in with a company account."""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Depends
from pydantic import BaseModel

from bettercompute.api.auth import Principal, Role, require
from bettercompute.api.context import Context
from bettercompute.api.fields import Body, Id
from bettercompute.api.schemas import rfc3339
from bettercompute.services import users as services
from bettercompute.services.api_tokens import RevokedToken
from bettercompute.store import users

__all__ = ["router"]

router = APIRouter(prefix="/v1/users", tags=["users"])

_Admin = Annotated[Principal, Depends(require(Role.ADMIN))]


class UserShape(BaseModel):
    """A person with the rights of the latest sign-in."""

    name: str
    """As in the audit log: `user/NAME`. Paths take the part after the slash."""
    role: str
    login: str
    labels: dict[str, str] | None
    signed_in_at: str | None
    revoked_at: str | None


class RevokeUserRequest(Body):
    """How to revoke a user."""

    keep_work: bool = False
    """Keep the user's unsent commands and unused join tokens."""


class RestoreUserRequest(Body):
    """How to restore a user."""

    new_account: bool = False
    """Give the name to the next account of the issuer that signs in with it."""


@router.get("")
async def list_users(context: Context, _: _Admin) -> list[UserShape]:
    """List everybody who has signed in, by name."""
    return [
        UserShape(
            name=user.name,
            role=user.rights.role,
            login=user.rights.login.name.lower(),
            labels=None if user.rights.label_scope is None else dict(user.rights.label_scope),
            signed_in_at=rfc3339(user.signed_in_at_ms),
            revoked_at=rfc3339(user.revoked_at_ms),
        )
        for user in await users.list_all(context.database)
    ]


@router.post("/{name}/revoke")
async def revoke_user(name: Id, request: RevokeUserRequest, context: Context, caller: _Admin) -> RevokedToken:
    """End a user's sessions and tunnels, pause the user's rollouts, and refuse further sign-ins."""
    return await services.revoke(
        context, name=users.PREFIX + name.lower(), revoked_by=caller.name, keep_work=request.keep_work
    )


@router.post("/{name}/restore", status_code=204)
async def restore_user(name: Id, request: RestoreUserRequest, context: Context, caller: _Admin) -> None:
    """Let a revoked user sign in again. What the revocation has ended or paused stays so."""
    await services.restore(
        context, name=users.PREFIX + name.lower(), restored_by=caller.name, new_account=request.new_account
    )
