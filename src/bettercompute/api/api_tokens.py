"""`/v1/api-tokens`: create, list and revoke API tokens. Each has a role, a label scope and a lifetime."""

from __future__ import annotations

import re
from dataclasses import asdict
from typing import Annotated, Literal

from fastapi import APIRouter, Depends, Query
from fastapi.responses import JSONResponse
from pydantic import AfterValidator, BaseModel, Field

from bettercompute.api.auth import Principal, Role, require
from bettercompute.api.context import Context
from bettercompute.api.fields import AnyCase, Body, Id, Text
from bettercompute.api.schemas import rfc3339
from bettercompute.delivery.selectors import OWNER_LABEL
from bettercompute.services import api_tokens as services
from bettercompute.store import api_tokens
from bettercompute.store.api_tokens import ApiToken, Login

TTL_MS_MAX = 3_660 * 24 * 3_600_000
LABELS_MAX = 16
NAME = r"^[A-Za-z0-9][A-Za-z0-9._@-]{0,62}$"

router = APIRouter(prefix="/v1/api-tokens", tags=["api-tokens"])


def _check_name(text: str) -> str:
    name = text.strip()
    if re.fullmatch(NAME, name) is None:
        raise ValueError("write 1 to 63 letters, digits and any of . _ @ - that begin with a letter or digit")
    return name


class ApiTokenRequest(Body):
    """A token for a person or a program."""

    name: Annotated[str, AfterValidator(_check_name), Field(json_schema_extra={"pattern": NAME})]
    role: Annotated[Literal["viewer", "operator", "admin"], AnyCase] = "viewer"
    ttl_ms: Annotated[int | None, Field(ge=60_000, le=TTL_MS_MAX)] = None
    """None: until it is revoked."""
    labels: Annotated[dict[Text, Text], Field(max_length=LABELS_MAX, default_factory=dict)]
    """The token is valid only for nodes with all of these labels. Empty: every node."""
    login: Annotated[Literal["none", "user", "root"] | None, AnyCase] = None
    """The account on a node that the token may run programs as. None: the role's default, see docs/access.md."""
    owner: Text | None = None
    """The token is valid only for the instances of this customer, see docs/customers.md."""


class ApiTokenShape(BaseModel):
    """A token without its secret."""

    name: str
    role: str
    labels: dict[str, str] | None
    created_at: str | None
    created_by: str
    expires_at: str | None
    revoked_at: str | None
    login: str
    """`none`, `user` or `root`."""
    owner: str | None = None


class NewApiTokenShape(ApiTokenShape):
    """A token with its secret, which is shown only once."""

    token: str


Admin = Annotated[Principal, Depends(require(Role.ADMIN))]


@router.post("", status_code=201)
async def create(request: ApiTokenRequest, context: Context, caller: Admin) -> NewApiTokenShape:
    """Create a token. Its name appears in the audit log and cannot be reused."""
    token, text = await services.create(
        context,
        name=request.name,
        role=request.role,
        lifetime_ms=request.ttl_ms,
        labels=request.labels,
        created_by=caller.name,
        login=None if request.login is None else Login[request.login.upper()],
        owner=request.owner,
    )
    return NewApiTokenShape(**_shape(token).model_dump(), token=text)


@router.get("")
async def list_api_tokens(context: Context, _: Admin) -> list[ApiTokenShape]:
    """List tokens by name; secrets are not kept, and never shown."""
    return [_shape(token) for token in await api_tokens.list_all(context.database)]


@router.delete("/{name}", status_code=204, response_model=None, responses={200: {"model": services.RevokedToken}})
async def revoke(
    name: Id,
    context: Context,
    caller: Admin,
    keep_work: Annotated[bool, Query(description="Keep its unsent commands and unused join tokens.")] = False,
    report: Annotated[bool, Query(description="Answer 200 with what was cancelled, instead of 204.")] = False,
) -> JSONResponse | None:
    """Revoke a token, with its unsent commands and unused join tokens. It is refused from the next request on."""
    revoked = await services.revoke(context, name=name, revoked_by=caller.name, keep_work=keep_work)
    return JSONResponse(asdict(revoked)) if report else None


def _shape(token: ApiToken) -> ApiTokenShape:
    return ApiTokenShape(
        name=token.name,
        role=token.role,
        labels=None if token.label_scope is None else dict(token.label_scope),
        created_at=rfc3339(token.created_at_ms),
        created_by=token.created_by,
        expires_at=rfc3339(token.expires_at_ms),
        revoked_at=rfc3339(token.revoked_at_ms),
        login=token.login.name.lower(),
        owner=(token.label_scope or {}).get(OWNER_LABEL),
    )
