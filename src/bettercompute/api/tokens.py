"""`/v1/tokens`: join tokens."""

from __future__ import annotations

from typing import Annotated, Literal

from fastapi import APIRouter, Depends
from pydantic import Field, ValidationInfo, field_validator
from pydantic_core import PydanticKnownError

from bettercompute.api.auth import Principal, Role, require
from bettercompute.api.context import Context
from bettercompute.api.fields import AnyCase, Body, LowerText, Text
from bettercompute.api.id_prefixes import TokenId
from bettercompute.api.paging import PAGE_ROWS, AfterId, Limit, Page
from bettercompute.api.schemas import TokenShape, token_shape
from bettercompute.api.secret_labels import check_labels
from bettercompute.pki.join_token import parse_token
from bettercompute.protocol.limits import MAX_LABELS
from bettercompute.services import join_tokens
from bettercompute.store import tokens

USES_MAX = 10_000
TTL_MS = 24 * 3_600_000
# A token that stays valid for more than a month is too likely to leak.
TTL_MS_MAX = 31 * 24 * 3_600_000
# A cloud account's token has no secret, and new instances keep using it for years.
CLOUD_TTL_MS_MAX = 3650 * 24 * 3_600_000

router = APIRouter(prefix="/v1/tokens", tags=["tokens"])


class MachineRequest(Body):
    """The machine that a credential is for. Omitted fields are not checked."""

    dmi_uuid: Text = ""
    serial: Text = ""
    board_serial: Text = ""
    mac_addresses: Annotated[tuple[Text, ...], Field(max_length=16)] = ()


class TokenRequest(Body):
    """A join token: for any machine, one machine (`provisioned`), one TPM (`tpm`) or one account (`cloud-iid`)."""

    site: LowerText | None = None
    role: LowerText = "node"
    node_id: LowerText | None = None
    attestor: Annotated[Literal["join-token", "provisioned", "tpm", "cloud-iid"], AnyCase] = "join-token"
    ttl_ms: Annotated[int, Field(ge=1_000, description="At most 31 days, with `cloud-iid` 3,650.")] = TTL_MS
    machine: MachineRequest | None = None
    ek_sha256: Text = ""
    account: Text = ""
    uses: Annotated[int, Field(ge=1, le=USES_MAX)] = 1
    labels: Annotated[dict[Text, Text], Field(max_length=MAX_LABELS)] = Field(default_factory=dict)

    @field_validator("ttl_ms")
    @classmethod
    def _within_limit(cls, ttl_ms: int, info: ValidationInfo) -> int:
        limit_ms = CLOUD_TTL_MS_MAX if info.data.get("attestor") == "cloud-iid" else TTL_MS_MAX
        if ttl_ms > limit_ms:
            raise PydanticKnownError("less_than_equal", {"le": limit_ms})
        return ttl_ms


class NewTokenShape(TokenShape):
    """A token with its join string, which is shown only once."""

    token: str
    gateway_urls: list[str]


@router.post("", status_code=201)
async def create(
    request: TokenRequest, context: Context, caller: Annotated[Principal, Depends(require(Role.OPERATOR))]
) -> NewTokenShape:
    """Create a join token for one node, or for `uses` nodes."""
    await check_labels(context.database, caller, request.labels)
    machine = {} if request.machine is None else request.machine.model_dump()
    token, text = await join_tokens.create(
        context,
        context.join_endpoint,
        site=request.site or context.site,
        role=request.role,
        node_id=request.node_id,
        lifetime_ms=request.ttl_ms,
        attestor=request.attestor,
        machine={name: value for name, value in machine.items() if value},
        ek_sha256=request.ek_sha256,
        account=request.account,
        uses=request.uses,
        labels=request.labels,
        created_by=caller.name,
    )
    return NewTokenShape(
        **token_shape(token).model_dump(), token=text, gateway_urls=list(parse_token(text).gateway_urls)
    )


@router.get("")
async def list_tokens(
    context: Context,
    _: Annotated[Principal, Depends(require(Role.OPERATOR))],
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
) -> Page[TokenShape]:
    """List tokens, the newest first."""
    page = await tokens.list_page(context.database, before=after or tokens.NEWEST, page_size=limit)
    return Page(items=[token_shape(token) for token in page], next=page[-1].token_id if len(page) == limit else None)


@router.delete("/{token_id}")
async def revoke(
    token_id: TokenId, context: Context, caller: Annotated[Principal, Depends(require(Role.OPERATOR))]
) -> TokenShape:
    """Revoke a join token that is not used up."""
    return token_shape(await join_tokens.revoke(context, token_id=token_id, revoked_by=caller.name))
