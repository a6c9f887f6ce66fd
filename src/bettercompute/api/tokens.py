"""`/v1/tokens`: join tokens.

A machine presents a *join token* to enrol as a node and get its certificate. The token's *attestor* is the way in which
the machine proves that it may join.
"""

from __future__ import annotations

from typing import Annotated, Literal

from fastapi import APIRouter
from pydantic import Field, ValidationInfo, field_validator
from pydantic_core import PydanticKnownError

from bettercompute.api import callers
from bettercompute.api.auth import Role
from bettercompute.api.context import Context
from bettercompute.api.id_prefixes import TokenId
from bettercompute.api.idempotent import OptionalOnce, create_with_secret
from bettercompute.api.paging import PAGE_ROWS, AfterId, Limit, Page, next_cursor
from bettercompute.api.schemas import TokenShape, token_shape
from bettercompute.api.secret_labels import check_labels
from bettercompute.models.fields import AnyCase, Body, LowerText, Text
from bettercompute.models.secret_fields import Secret
from bettercompute.pki.identity import ROLE_STORAGE
from bettercompute.pki.join_token import NO_SECRET, SECRET_BYTES, parse_token
from bettercompute.protocol.limits import MAX_LABELS
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import join_tokens
from bettercompute.store import tokens
from bettercompute.store.database import Transaction

USES_MAX = 10_000
TTL_MS = 24 * 3_600_000
# A token that stays valid for more than a month is too likely to leak.
TTL_MS_MAX = 31 * 24 * 3_600_000
# A cloud account's token has no secret, and new instances keep using it for years.
CLOUD_TTL_MS_MAX = 3650 * 24 * 3_600_000

# With these attestors, a machine proves its identity by its TPM or its cloud's instance identity document instead of a
# secret.
_WITHOUT_SECRET = frozenset({"tpm", "cloud-iid"})

router = APIRouter(prefix="/v1/tokens", tags=["tokens"])


class MachineRequest(Body):
    """The machine that a credential is for. Omitted fields are not checked."""

    dmi_uuid: Text = ""
    """The product UUID that its firmware reports."""
    serial: Text = ""
    """The product's serial number."""
    board_serial: Text = ""
    """The mainboard's serial number."""
    mac_addresses: Annotated[tuple[Text, ...], Field(max_length=16)] = ()
    """MAC addresses of its NICs."""


class TokenRequest(Body):
    """A join token: for any machine, one machine (`provisioned`), one TPM (`tpm`) or one account (`cloud-iid`)."""

    site: LowerText | None = None
    """The site of the nodes that join. Null: the control plane's default."""
    role: LowerText = "node"
    """The role that their certificates have, such as `node`."""
    node_id: LowerText | None = None
    """The id of the one node that may join. Null: any."""
    attestor: Annotated[Literal["join-token", "provisioned", "tpm", "cloud-iid"], AnyCase] = "join-token"
    """How a machine proves that it may join."""
    ttl_ms: Annotated[int, Field(ge=1_000)] = TTL_MS
    """How long it is valid: at most 31 days, with `cloud-iid` 3,650."""
    machine: MachineRequest | None = None
    """With `provisioned`: the hardware that must match."""
    ek_sha256: Text = ""
    """With `tpm`: the digest of the endorsement key, as `bcd tpm show` prints it."""
    account: Text = ""
    """With `cloud-iid`: the cloud account whose instances may join."""
    uses: Annotated[int, Field(ge=1, le=USES_MAX)] = 1
    """How many machines may join with it."""
    labels: Annotated[dict[Text, Text], Field(max_length=MAX_LABELS)] = Field(default_factory=dict)
    """The labels that its nodes begin with."""
    allowed_kinds: Annotated[list[Text], Field(max_length=64)] | None = None
    """The only kinds of command that its nodes are sent. Null: all. Tunnels and specs are not limited."""

    @field_validator("ttl_ms")
    @classmethod
    def _within_limit(cls, ttl_ms: int, info: ValidationInfo) -> int:
        limit_ms = CLOUD_TTL_MS_MAX if info.data.get("attestor") == "cloud-iid" else TTL_MS_MAX
        if ttl_ms > limit_ms:
            raise PydanticKnownError("less_than_equal", {"le": limit_ms})
        return ttl_ms


class NewTokenShape(TokenShape):
    """A token with its join string, which is shown only once."""

    token: Secret[str]
    """What `bcd join` takes."""
    gateway_urls: list[str]
    """The gateways that the token names, which the machine must reach."""


@router.post("", status_code=201)
async def create(
    request: TokenRequest,
    context: Context,
    caller: callers.Operator,
    once: OptionalOnce = None,
) -> NewTokenShape:
    """Create a join token for one node, or for `uses` nodes."""
    if request.role == ROLE_STORAGE and caller.role is not Role.ADMIN:
        raise refuse(Reason.ACCESS_DENIED, "only an admin may create a join token for a storage agent: ask one")
    await check_labels(context.database, caller, request.labels)
    machine = {} if request.machine is None else request.machine.model_dump()

    async def work(transaction: Transaction, secret: bytes) -> TokenShape:
        token, _ = await join_tokens.create(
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
            allowed_kinds=request.allowed_kinds,
            secret=secret,
            transaction=transaction,
        )
        return token_shape(token)

    # With an idempotency key (`once`), a repeated request gets the same token and the same secret.
    shape, secret = await create_with_secret(context, once, TokenShape, work, size_bytes=SECRET_BYTES)
    if request.attestor in _WITHOUT_SECRET:
        secret = NO_SECRET
    join_string = await join_tokens.join_string(
        context.database, context.join_endpoint, secret=secret, attestor=request.attestor
    )
    return NewTokenShape(**dict(shape), token=join_string, gateway_urls=list(parse_token(join_string).gateway_urls))


@router.get("")
async def list_tokens(
    context: Context,
    _: callers.Operator,
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
) -> Page[TokenShape]:
    """List tokens, the newest first."""
    page = await tokens.list_page(context.database, before=after or tokens.NEWEST, page_size=limit)
    return Page(items=[token_shape(token) for token in page], next=next_cursor(page, limit, lambda last: last.token_id))


@router.get("/{token_id}")
async def get_join_token(token_id: TokenId, context: Context, _: callers.Operator) -> TokenShape:
    """Show a join token without its secret."""
    token = await tokens.get(context.database, token_id=token_id)
    if token is None:
        raise refuse(Reason.NOT_FOUND, f"no token {token_id}: `join-tokens list` shows all tokens")
    return token_shape(token)


@router.delete("/{token_id}")
async def revoke(token_id: TokenId, context: Context, caller: callers.Operator) -> TokenShape:
    """Revoke a join token that is not used up."""
    return token_shape(await join_tokens.revoke(context, token_id=token_id, revoked_by=caller.name))
