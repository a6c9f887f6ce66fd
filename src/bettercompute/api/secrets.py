"""`/v1/secrets`: the secrets that the control plane itself stores. No route returns a value."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterable
from typing import Annotated

from fastapi import APIRouter, Path, Query
from pydantic import Field

from bettercompute.api import callers
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.paging import PAGE_ROWS, Limit, Page, next_cursor
from bettercompute.models.fields import Body, Id, Text
from bettercompute.models.model import Model, Time
from bettercompute.models.secret_fields import Secret
from bettercompute.models.times import rfc3339
from bettercompute.protocol.limits import MAX_LABELS
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.secrets.references import STORED_SCHEME
from bettercompute.services.secrets.stored import VALUE_BYTES_MAX, SecretStore
from bettercompute.store import secrets, stores
from bettercompute.store.secrets import StoredSecret

# The limit in base64, plus a margin. A slightly oversized value then reaches the store, whose refusal states its size.
VALUE_CHARACTERS_MAX = VALUE_BYTES_MAX * 4 // 3 + 1024

router = APIRouter(prefix="/v1/secrets", tags=["secrets"])

_Name = Annotated[Id, Path(description="The secret's name.")]


class SecretRequest(Body):
    """A secret and the nodes that may use it."""

    value: Secret[Annotated[str, Field(max_length=VALUE_CHARACTERS_MAX)]]
    """The secret's bytes, in base64."""
    labels: Annotated[dict[Text, Text], Field(max_length=MAX_LABELS)] | None = None
    """Only nodes that carry all of these may use it. Empty: every node. Left out: the same nodes as before."""


class SecretShape(Model):
    """A secret without its value."""

    name: str
    """Commands and specs refer to it as `secret://NAME`."""
    labels: dict[str, str]
    """Only nodes that carry all of these may use it. Empty: every node."""
    created_at: Time | None
    """When it was first set."""
    updated_at: Time | None
    """When it was last set."""
    updated_by: str
    """The token or user that last set it."""
    login_of: str | None = None
    """The backup storage whose login it is. No node gets such a secret, whatever its labels are."""


class ResealedShape(Model):
    """How many secrets were re-encrypted with the first key of `secrets.key`."""

    resealed: int
    """How many were under another key before."""


@router.get("")
async def list_secrets(
    context: Context,
    _: callers.Operator,
    after: Annotated[Id | None, Query(description="The previous page's `next`.")] = None,
    limit: Limit = PAGE_ROWS,
) -> Page[SecretShape]:
    """List secrets by name."""
    page = await secrets.list_page(context.database, after=after or "", page_size=limit)
    return Page(items=await _shapes(context, page), next=next_cursor(page, limit, lambda last: last.name))


@router.get("/{name}")
async def get_secret(name: _Name, context: Context, _: callers.Operator) -> SecretShape:
    """Show a secret without its value."""
    stored = await secrets.get(context.database, name=name)
    if stored is None:
        raise refuse(Reason.NOT_FOUND, f"no secret {name}: `secrets list` shows all secrets")
    return (await _shapes(context, [stored]))[0]


@router.put("/{name}")
async def put(name: _Name, request: SecretRequest, context: Context, caller: callers.Admin) -> SecretShape:
    """Create or replace a secret. Running commands get the new value from now on."""
    try:
        value = base64.b64decode(request.value, validate=True)
    except binascii.Error, ValueError:
        raise refuse(Reason.BAD_REQUEST, "value is not base64: encode the secret's bytes") from None
    await _secret_store(context).put(context, name=name, value=value, labels=request.labels, set_by=caller.name)
    stored = await secrets.get(context.database, name=name)
    if stored is None:
        raise refuse(Reason.NOT_FOUND, f"secret {name} was deleted meanwhile")
    return (await _shapes(context, [stored]))[0]


@router.delete("/{name}", status_code=204)
async def delete(name: _Name, context: Context, caller: callers.Admin) -> None:
    """Delete a secret."""
    await _secret_store(context).delete(context, name=name, deleted_by=caller.name)


@router.post("/reseal")
async def reseal(context: Context, caller: callers.Admin) -> ResealedShape:
    """Seal every secret under the first key of `secrets.key`. It may be repeated."""
    return ResealedShape(resealed=await _secret_store(context).reseal(context, asked_by=caller.name))


async def _shapes(context: ApiContext, found: Iterable[StoredSecret]) -> list[SecretShape]:
    # A backup storage names the secret that is its login by a reference, such as `secret://NAME`.
    backup_stores = await stores.every(context.database, configured=None)
    store_name_by_reference = {store.authorization: store.name for store in backup_stores}
    return [
        SecretShape(
            name=secret.name,
            labels=dict(secret.labels),
            created_at=rfc3339(secret.created_at_ms),
            updated_at=rfc3339(secret.updated_at_ms),
            updated_by=secret.updated_by,
            login_of=store_name_by_reference.get(STORED_SCHEME + secret.name),
        )
        for secret in found
    ]


def _secret_store(context: ApiContext) -> SecretStore:
    if context.secrets is None:
        raise refuse(Reason.UNAVAILABLE, "this process stores no secrets: ask one that `better-compute serve` runs")
    return context.secrets
