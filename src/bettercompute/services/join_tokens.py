"""Create and revoke join tokens, and credentials for single machines.

A node joins the control plane with a token. The token's *attestor* is the way in which the machine proves its identity.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_der_public_key

from bettercompute.delivery.selectors import check_label
from bettercompute.pki import cloud_documents, join_token, rotation
from bettercompute.pki.identity import check_node_id, check_role, check_site
from bettercompute.pki.rotation import KeyStage, Purpose, TrustedKey
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import gateways
from bettercompute.services.allowed_kinds import parse_allowed_kinds
from bettercompute.services.attestors import discovery
from bettercompute.services.context import JoinEndpoint, ServiceContext
from bettercompute.store import tokens, trust
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.tokens import Token
from bettercompute.world import Ids


async def create(
    context: ServiceContext,
    endpoint: JoinEndpoint,
    *,
    site: str,
    role: str,
    node_id: str | None,
    lifetime_ms: int,
    attestor: str,
    machine: Mapping[str, Any],
    ek_sha256: str = "",
    account: str = "",
    uses: int,
    labels: Mapping[str, str],
    created_by: str,
    allowed_kinds: Sequence[str] | None = None,
    secret: bytes | None = None,
    transaction: Transaction | None = None,
) -> tuple[Token, str]:
    """Create a token for `uses` machines. Return it with its text, which is not stored.

    Attestor `provisioned` takes the expected hardware identifiers in `machine`. Attestor `tpm` takes the digest of the
    TPM's endorsement key in `ek_sha256`, and `cloud-iid` takes the cloud account in `account`. The text of a `tpm` or
    `cloud-iid` token has no secret and is the same for all machines. The nodes that join are sent only commands of
    `allowed_kinds`; None allows all. `secret` defaults to random bytes, and `transaction` to one of its own.
    """
    if node_id is not None:
        check_node_id(node_id)
        if uses > 1:
            raise refuse(
                Reason.BAD_REQUEST, f"a token for node {node_id} is valid for one machine: leave out uses or node_id"
            )
    for key, value in labels.items():
        check_label(key, value)
    check_site(site)
    check_role(role)
    kinds = parse_allowed_kinds(allowed_kinds)
    if attestor == "join-token" and machine:
        raise refuse(Reason.BAD_REQUEST, "a join token is valid for any machine: use attestor provisioned to name one")
    if attestor != "provisioned" and machine:
        raise refuse(Reason.BAD_REQUEST, f"attestor {attestor} checks no serial, UUID or address: leave them out")
    if attestor in {"provisioned", "tpm"} and node_id is None:
        raise refuse(Reason.BAD_REQUEST, f"a token of attestor {attestor} is for one node: set node_id")
    secret = secret or context.world.ids.random_bytes(join_token.SECRET_BYTES)
    lookup_sha256 = bytes.fromhex(join_token.secret_sha256(secret))
    # The two parsers also refuse an option that comes with the wrong attestor, or an attestor without its option.
    if attestor == "tpm" or ek_sha256:
        secret, lookup_sha256 = join_token.NO_SECRET, _parse_ek_sha256(attestor, ek_sha256)
    if attestor == cloud_documents.ATTESTOR or account:
        account = _parse_account(attestor, account, node_id=node_id)
        secret, lookup_sha256 = join_token.NO_SECRET, cloud_documents.account_sha256(account)
    token_id = context.world.ids.uuid7()
    async with context.transaction(transaction) as transaction:
        text = await join_string(transaction, endpoint, secret=secret, attestor=attestor)
        # Such a token is looked up by its TPM or cloud account, so it replaces an earlier token for the same one.
        if secret == join_token.NO_SECRET:
            await tokens.replace_expected(transaction, secret_sha256=lookup_sha256, replaced_by=created_by)
        if attestor == "tpm" and node_id is not None:
            # Revoke the node's earlier TPM tokens. They need no secret, so a TPM that was registered by mistake could
            # otherwise still join as this node.
            await tokens.revoke_tpms(transaction, node_id=node_id, revoked_by=created_by)
        await tokens.create(
            transaction,
            tokens.NewToken(
                token_id=token_id,
                secret_sha256=lookup_sha256,
                site=site,
                role=role,
                created_by=created_by,
                lifetime_ms=lifetime_ms,
                node_id=node_id,
                allowed_kinds=kinds,
                attestor=attestor,
                machine=machine,
                account=account or None,
                uses=uses,
                labels=labels,
            ),
        )
        await context.record(transaction, actor=created_by, action="token.create", target=f"token/{token_id}")
        token = await tokens.get(transaction, token_id=token_id)
    assert token is not None, "it was just inserted"
    return token, text


async def join_string(queries: Queries, endpoint: JoinEndpoint, *, secret: bytes, attestor: str) -> str:
    """Return the text that `bcd join` takes: the secret, with the gateways and keys that are in use now."""
    endpoint = _with_current_keys(endpoint, await trust.keys(queries))
    urls = await gateways.urls_for_nodes(queries, endpoint.gateway_urls)
    return join_token.format_token(
        join_token.JoinToken(
            secret=secret,
            # Released versions of bcd refuse a token with more URLs. The join response contains the others.
            gateway_urls=urls[: join_token.GATEWAY_URLS_MAX],
            serving_ca_pins=endpoint.serving_ca_pins,
            join_signing_key=endpoint.join_signing_key,
            join_encryption_key=endpoint.join_encryption_key,
            attestor=attestor,
        )
    )


async def discovery_string(queries: Queries, endpoint: JoinEndpoint, *, ids: Ids) -> str:
    """Return a join string for one boot of a ramdisk. Nothing is stored: a site agent's assertion makes it valid."""
    secret = ids.random_bytes(join_token.SECRET_BYTES)
    return await join_string(queries, endpoint, secret=secret, attestor=discovery.NAME)


async def revoke(context: ServiceContext, *, token_id: str, revoked_by: str) -> Token:
    """Revoke a token that has uses left. Refuses an unknown token and one that is used up."""
    async with context.database.transaction() as transaction:
        if await tokens.revoke(transaction, token_id=token_id, revoked_by=revoked_by):
            await context.record(transaction, actor=revoked_by, action="token.revoke", target=f"token/{token_id}")
    token = await tokens.get(context.database, token_id=token_id)
    if token is None:
        raise refuse(Reason.NOT_FOUND, f"no token {token_id}: `join-tokens list` shows all tokens")
    if token.used_at_ms is not None:
        raise refuse(
            Reason.CONFLICT,
            f"token {token_id} is spent: node {token.used_node_id} joined with it; to remove its access, revoke the "
            "node",
        )
    return token


def _parse_ek_sha256(attestor: str, ek_sha256: str) -> bytes:
    """Normalize the digest of an endorsement key, which tools format in different ways."""
    if attestor != "tpm":
        raise refuse(Reason.BAD_REQUEST, f"ek_sha256 names a TPM: use attestor tpm, not {attestor}")
    # Drop white space, colons and a leading `sha256:`.
    digits = re.sub(r"[\s:]|^sha256:", "", ek_sha256.strip().lower())
    if re.fullmatch(r"[0-9a-f]{64}", digits) is None:
        raise refuse(
            Reason.BAD_REQUEST,
            f"ek_sha256 is the SHA-256 of the TPM's endorsement key, 64 hex digits, not {ek_sha256[:80]!a}: "
            "`bcd tpm show` prints it on the machine",
        )
    return bytes.fromhex(digits)


def _parse_account(attestor: str, account: str, *, node_id: str | None) -> str:
    if attestor != cloud_documents.ATTESTOR:
        raise refuse(Reason.BAD_REQUEST, f"account is for cloud instances: use attestor cloud-iid, not {attestor}")
    if node_id is not None:
        raise refuse(Reason.BAD_REQUEST, "a cloud instance uses its instance id as node id: leave out node_id")
    return cloud_documents.parse_account(account)


def _with_current_keys(endpoint: JoinEndpoint, keys: Sequence[TrustedKey]) -> JoinEndpoint:
    """Return the endpoint with the join keys in use and every trusted serving CA, for a new token."""
    join_keys = rotation.in_stage(keys, Purpose.JOIN_SIGNING, KeyStage.CURRENT)
    pins = tuple(key.key_sha256 for key in rotation.trusted(keys, Purpose.SERVING_CA))
    if not join_keys or not pins:
        return endpoint
    return JoinEndpoint(
        gateway_urls=endpoint.gateway_urls,
        serving_ca_pins=pins,
        join_signing_key=_public_key(join_keys[0].public_der),
        join_encryption_key=_public_key(join_keys[0].companion_der),  # it is stored with its signing key
    )


def _public_key(spki_der: bytes) -> ec.EllipticCurvePublicKey:
    key = load_der_public_key(spki_der)
    assert isinstance(key, ec.EllipticCurvePublicKey), "it was checked before it was stored"
    return key
