"""`/v1/api-tokens`: create, list and revoke API tokens. Each has a role, a label scope and a lifetime.

`caller.owner` is the customer whose token made the request, and None for the provider's tokens. A token's `actor` is
its unique name. It differs from the name that the user gave if that name was used before.
"""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

from fastapi import APIRouter, Path, Query
from fastapi.responses import JSONResponse

from bettercompute.api import callers
from bettercompute.api.auth import Principal, refuse_customer
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.idempotent import OptionalOnce, create_with_secret
from bettercompute.api.paging import PAGE_ROWS_MAX
from bettercompute.delivery.selectors import OWNER_LABEL
from bettercompute.models.api_tokens import ApiTokenRequest, ApiTokenShape, NewApiTokenShape, RevokedToken
from bettercompute.models.fields import Id
from bettercompute.models.times import rfc3339
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import api_tokens as services
from bettercompute.services.customers import tokens as customer_tokens
from bettercompute.store import api_tokens
from bettercompute.store.api_tokens import ApiToken, Login
from bettercompute.store.database import Transaction

router = APIRouter(prefix="/v1/api-tokens", tags=["api-tokens"])

_Name = Annotated[Id, Path(description="The token's name. It means the last token that was given this name.")]


@router.post("", status_code=201)
async def create(
    request: ApiTokenRequest, context: Context, caller: callers.AdminOrSelfService, once: OptionalOnce = None
) -> NewApiTokenShape:
    """Create a token. It may have the name of a revoked one, and is then another `actor`.

    A self-service customer makes tokens like its own, which expire no later than its token or session. Their names end
    with `:OWNER`. If `GET /v1/me` has `portal_token_days`, a session's tokens may last that long instead.
    """
    customer_may_create = request.role in {"viewer", "operator"} and request.owner in (None, caller.owner)
    if caller.owner is not None and not customer_may_create:
        raise refuse_customer(caller)

    async def work(transaction: Transaction, secret: bytes) -> ApiTokenShape:
        if caller.owner is not None:
            return await create_for_customer(context, transaction, request, caller=caller, secret=secret)
        token, _ = await services.create(
            context,
            name=request.name,
            role=request.role,
            lifetime_ms=request.ttl_ms,
            labels=request.labels,
            created_by=caller.name,
            login=None if request.login is None else Login[request.login.upper()],
            owner=request.owner,
            self_service=request.self_service,
            customer_prefix=request.customer_prefix,
            secret=secret,
            transaction=transaction,
        )
        return _shape(token, caller)

    # This draws the secret and runs `work` with it, once for each idempotency key.
    shape, secret = await create_with_secret(context, once, ApiTokenShape, work, size_bytes=services.SECRET_BYTES)
    return NewApiTokenShape(**dict(shape), token=services.token_text(secret))


@router.get("")
async def list_api_tokens(
    context: Context,
    _: callers.AdminOrSelfService,
    after: Annotated[Id | None, Query(description="The `actor` of the previous page's last token.")] = None,
    limit: Annotated[int | None, Query(ge=1, le=PAGE_ROWS_MAX, description="Rows per page. Default: all.")] = None,
) -> list[ApiTokenShape]:
    """List tokens by name; secrets are not kept, and never shown."""
    caller = _  # the parameter was released as `_`, and renaming it would break Python callers
    if caller.owner is None:
        page = await api_tokens.list_page(context.database, after=after or "", page_size=limit)
    else:
        own_tokens = await api_tokens.of_owner(context.database, caller.owner)
        page = [token for token in own_tokens if token.name > (after or "")][:limit]
    return [_shape(token, caller) for token in page]


@router.get("/{name}")
async def get_api_token(name: _Name, context: Context, _: callers.AdminOrSelfService) -> ApiTokenShape:
    """Show a token without its secret. A revoked one has `revoked_at`."""
    caller = _  # the parameter was released as `_`
    token = await api_tokens.newest_named(context.database, name=await _full_name(context, name, caller))
    if token is None:
        raise refuse(Reason.NOT_FOUND, f"no token {name}: `api-tokens list` shows all tokens")
    return _shape(token, caller)


@router.delete("/{name}", status_code=204, response_model=None, responses={200: {"model": RevokedToken}})
async def revoke(
    name: _Name,
    context: Context,
    caller: callers.AdminOrSelfServiceEvenSuspended,
    keep_work: Annotated[bool, Query(description="Keep its unsent commands, unused join tokens and webhooks.")] = False,
    report: Annotated[bool, Query(description="Answer 200 with what was cancelled, instead of 204.")] = False,
) -> JSONResponse | None:
    """Revoke a token, with its unsent commands and unused join tokens. It is refused from the next request on."""
    revoked = await services.revoke(
        context, name=await _full_name(context, name, caller), revoked_by=caller.name, keep_work=keep_work
    )
    return JSONResponse(asdict(revoked)) if report else None


async def create_for_customer(
    context: ApiContext, transaction: Transaction, request: ApiTokenRequest, *, caller: Principal, secret: bytes
) -> ApiTokenShape:
    """Create the token that a self-service customer asks for."""
    assert caller.owner is not None
    token = await customer_tokens.create(
        context,
        transaction,
        owner=caller.owner,
        name=request.name,
        role=request.role,
        lifetime_ms=request.ttl_ms,
        created_by=caller.name,
        secret=secret,
        ends_at_ms=caller.expires_at_ms,
        # A token made in a portal session may outlast that session, and last up to this many days. 0: it may not.
        lasting_days=0 if caller.session_id is None else context.portal_token_days,
    )
    return _shape(token, caller)


async def _full_name(context: ApiContext, name: str, caller: Principal) -> str:
    """Return the token's full name. A customer may leave out `:OWNER`, and finds only its own tokens."""
    if caller.owner is None:
        return name
    return (await customer_tokens.find(context.database, name, owner=caller.owner)).name


def _shape(token: ApiToken, caller: Principal) -> ApiTokenShape:
    return ApiTokenShape(
        name=token.given_name,
        actor=token.name,
        role=token.role,
        labels=None if token.label_scope is None else dict(token.label_scope),
        created_at=rfc3339(token.created_at_ms),
        created_by=token.created_by if caller.owner is None else "",
        expires_at=rfc3339(token.expires_at_ms),
        revoked_at=rfc3339(token.revoked_at_ms),
        login=token.login.name.lower(),
        owner=(token.label_scope or {}).get(OWNER_LABEL),
        self_service=token.self_service,
        customer_prefix=token.customer_prefix,
        # The token whose revocation also revokes this one.
        ends_with=token.created_by if token.ends_with_maker else None,
    )
