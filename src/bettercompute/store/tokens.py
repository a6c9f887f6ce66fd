"""Join tokens. One atomic statement redeems a token before anything else happens; a refusal says why.

A *join token* lets a machine join as a node and get its first certificate. Its *attestor* is the method that verifies
the machine: a secret, a TPM, or a cloud's identity document. To *redeem* a token is to spend one of its uses.
"""

from __future__ import annotations

import hmac
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from bettercompute.errors import Refused
from bettercompute.pki.join_token import JOIN_TOKEN
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import json_columns
from bettercompute.store.database import Queries, Row, Transaction
from bettercompute.store.errors import Conflict

# Sorts after every id.
NEWEST = "\uffff"


@dataclass(frozen=True, slots=True, kw_only=True)
class NewToken:
    """A new token. It is found by the SHA-256 of its secret, of a TPM's endorsement key or of a cloud's account."""

    token_id: str
    """UUIDv7: tokens are listed by it."""
    secret_sha256: bytes
    site: str
    role: str
    created_by: str
    lifetime_ms: int
    tenant_controlled: bool = False
    """A tenant controls the machine, so it gets no secrets and no workload tokens."""
    node_id: str | None = None
    """None: JoinService chooses the node id."""
    allowed_kinds: tuple[str, ...] | None = None
    """The only kinds of command that its nodes are sent. None: no restriction."""
    attestor: str = JOIN_TOKEN
    """`provisioned` is a credential for one machine, `tpm` expects one TPM. Both must name the node."""
    machine: Mapping[str, Any] = field(default_factory=dict)
    """The machine that the operator expects: fields of HardwareClaims."""
    account: str | None = None
    """For attestor `cloud-iid`: the account whose instances may join."""
    uses: int = 1
    """Number of machines that may join. A token that names its node allows one."""
    labels: Mapping[str, str] = field(default_factory=dict)
    """Labels for the nodes that join with this token."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Token:
    """A token without its secret."""

    token_id: str
    site: str
    role: str
    tenant_controlled: bool
    node_id: str | None
    allowed_kinds: tuple[str, ...] | None
    expires_at_ms: int
    created_at_ms: int
    created_by: str
    used_at_ms: int | None
    """When its last allowed use was spent."""
    used_node_id: str | None
    used_source: str | None
    revoked_at_ms: int | None
    revoked_by: str | None
    expired: bool
    attestor: str
    uses: int
    uses_left: int
    labels: Mapping[str, str]
    account: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpectedMachine:
    """The node and the machine that a credential was made for. `used`: it was redeemed before."""

    node_id: str
    machine: Mapping[str, Any]
    used: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class RedeemedToken:
    """The rights that a token grants. `again`: this is a retry of a certificate request that already redeemed it."""

    token_id: str
    site: str
    role: str
    tenant_controlled: bool
    allowed_kinds: tuple[str, ...] | None
    node_id: str
    labels: Mapping[str, str]
    again: bool


async def create(queries: Queries, token: NewToken) -> int:
    """Insert a token. Return its expiry in Unix milliseconds."""
    [row] = await queries.fetch(
        "tokens.insert",
        token_id=token.token_id,
        secret_sha256=token.secret_sha256,
        site=token.site,
        role=token.role,
        tenant_controlled=token.tenant_controlled,
        node_id=token.node_id,
        allowed_kinds=None if token.allowed_kinds is None else list(token.allowed_kinds),
        lifetime_ms=token.lifetime_ms,
        created_by=token.created_by,
        attestor=token.attestor,
        machine=json_columns.encode(token.machine),
        account=token.account,
        uses=token.uses,
        labels=json_columns.encode(token.labels),
    )
    return int(row["expires_at_ms"])


async def redeem(
    transaction: Transaction,
    *,
    secret_sha256: bytes,
    csr_sha256: bytes,
    role: str,
    drawn_node_id: str,
    asked_node_id: str | None,
    source: str,
    attestor: str = JOIN_TOKEN,
) -> RedeemedToken:
    """Redeem a token for one certificate request, or refuse with the reason.

    The node gets the id that the token names, or else `drawn_node_id`, which the caller has generated. `asked_node_id`
    is the id that the machine requests, and `source` is the machine's address. If several requests redeem at once, one
    wins and the others wait for its transaction.
    """
    row = await transaction.fetch_one(
        "tokens.redeem",
        secret_sha256=secret_sha256,
        csr_sha256=csr_sha256,
        role=role,
        node_id=drawn_node_id,
        asked_node_id=asked_node_id,
        source=source,
        attestor=attestor,
    )
    if row is None:
        return await _recognize_retry_or_refuse(
            transaction,
            secret_sha256=secret_sha256,
            csr_sha256=csr_sha256,
            role=role,
            asked_node_id=asked_node_id,
            attestor=attestor,
        )
    # A token for several machines records each use, so that a retry is recognized. The insert returns no row if the
    # same request arrives twice at once.
    if row["uses"] > 1:
        use = {"token_id": row["token_id"], "csr_sha256": csr_sha256, "node_id": row["used_node_id"], "source": source}
        new_use = await transaction.fetch_one("tokens.record_use", **use)
        if new_use is None:
            raise Conflict(f"join token {row['token_id']} is being redeemed by the same request: try again")
    return _redeemed(row, node_id=row["used_node_id"], again=False)


async def _recognize_retry_or_refuse(
    transaction: Transaction,
    *,
    secret_sha256: bytes,
    csr_sha256: bytes,
    role: str,
    asked_node_id: str | None,
    attestor: str,
) -> RedeemedToken:
    """Answer a request that has redeemed nothing. If the same CSR has redeemed the token before, it is a retry."""
    row = await transaction.fetch_one("tokens.find_by_secret", secret_sha256=secret_sha256)
    row = _require_token(row, attestor=attestor)
    if row["revoked_at_ms"] is not None:
        raise refuse(Reason.TOKEN_REVOKED, f"join token {row['token_id']} was revoked: make another one")
    # The token's row records only its last allowed use. Earlier uses of a token for several machines have their own.
    if row["used_at_ms"] is not None and hmac.compare_digest(row["used_csr_sha256"], csr_sha256):
        return _redeemed(row, node_id=row["used_node_id"], again=True)
    use = await transaction.fetch_one("tokens.find_use", token_id=row["token_id"], csr_sha256=csr_sha256)
    if use is not None:
        return _redeemed(row, node_id=use["node_id"], again=True)
    _require_redeemable(row, role=role, asked_node_id=asked_node_id)
    # No reason to refuse applies any more, so the row has changed between the statements.
    raise refuse(Reason.CONFLICT, f"join token {row['token_id']} changed just now: try again")


async def expected(queries: Queries, *, secret_sha256: bytes, attestor: str) -> ExpectedMachine:
    """Return the machine that a credential was made for. Refuses an unknown credential or one of another attestor."""
    row = await queries.fetch_one("tokens.find_by_secret", secret_sha256=secret_sha256)
    row = _require_token(row, attestor=attestor)
    return ExpectedMachine(
        node_id=row["node_id"], machine=json_columns.decode(row["machine"]), used=row["used_at_ms"] is not None
    )


def _require_token(row: Row | None, *, attestor: str) -> Row:
    if row is None:
        raise refuse(Reason.TOKEN_UNKNOWN, "this join token is not known here: make one with `join-tokens create`")
    if row["attestor"] != attestor:
        raise refuse(
            Reason.ATTESTATION,
            f"join token {row['token_id']} is for attestor {row['attestor']}, not {attestor}: "
            "join with that attestor, or make another token",
        )
    return row


def wrong_role_error(token_id: str, *, token_role: str, asked_role: str) -> Refused:
    """Return the refusal of a join with a token for another role."""
    return refuse(
        Reason.TOKEN_ROLE,
        f"join token {token_id} is for role {token_role}, not {asked_role}: join with `--role {token_role}`, or make a "
        f"token for role {asked_role}",
    )


def _require_redeemable(row: Row, *, role: str, asked_node_id: str | None) -> None:
    token = f"join token {row['token_id']}"
    is_used_up = row["used_at_ms"] is not None  # only a token's last allowed use sets it
    if is_used_up and row["uses"] > 1:
        raise refuse(Reason.TOKEN_USED, f"{token} was used by {row['uses']} machines, its limit: make another one")
    if is_used_up:
        raise refuse(
            Reason.TOKEN_USED,
            f"{token} was used by node {row['used_node_id']}; it is valid for only one machine: make another one",
        )
    if row["expired"]:
        raise refuse(Reason.TOKEN_EXPIRED, f"{token} has expired: make another one")
    if row["role"] != role:
        raise wrong_role_error(row["token_id"], token_role=row["role"], asked_role=role)
    both_name_a_node = row["node_id"] is not None and asked_node_id is not None
    if both_name_a_node and row["node_id"] != asked_node_id:
        raise refuse(
            Reason.TOKEN_NODE, f"{token} is for node {row['node_id']}, not {asked_node_id}: make one for this node"
        )


async def get(queries: Queries, *, token_id: str) -> Token | None:
    """Return one token."""
    row = await queries.fetch_one("tokens.get", token_id=token_id)
    return None if row is None else _token(row)


async def list_page(queries: Queries, *, before: str = NEWEST, page_size: int) -> list[Token]:
    """Return the next older tokens before the id `before`, newest first."""
    return [_token(row) for row in await queries.fetch("tokens.list", before=before, page_size=page_size)]


async def replace_expected(transaction: Transaction, *, secret_sha256: bytes, replaced_by: str) -> None:
    """Free a digest for a new token, because an operator registers the same TPM or cloud account again.

    The old token gets another digest, and is revoked unless it is used up.
    """
    await transaction.execute("tokens.replace", secret_sha256=secret_sha256, replaced_by=replaced_by)


async def revoke_tpms(transaction: Transaction, *, node_id: str, revoked_by: str) -> None:
    """Revoke the unused tokens that expect a TPM for this node."""
    await transaction.execute("tokens.revoke_tpms", node_id=node_id, revoked_by=revoked_by)


async def revoke(queries: Queries, *, token_id: str, revoked_by: str) -> bool:
    """Revoke a token. False: no unused and unrevoked token has this id."""
    return await queries.fetch_one("tokens.revoke", token_id=token_id, revoked_by=revoked_by) is not None


def _redeemed(row: Row, *, node_id: str, again: bool) -> RedeemedToken:
    return RedeemedToken(
        token_id=row["token_id"],
        site=row["site"],
        role=row["role"],
        tenant_controlled=row["tenant_controlled"],
        allowed_kinds=_kinds(row),
        node_id=node_id,
        labels=json_columns.decode(row["labels"]),
        again=again,
    )


def _token(row: Row) -> Token:
    plain = {name: row[name] for name in Token.__dataclass_fields__ if name not in {"allowed_kinds", "labels"}}
    return Token(**plain, allowed_kinds=_kinds(row), labels=json_columns.decode(row["labels"]))


def _kinds(row: Row) -> tuple[str, ...] | None:
    return None if row["allowed_kinds"] is None else tuple(row["allowed_kinds"])
