"""Attestor `join-token`: the node has the secret of an operator's token. One UPDATE redeems it, so it is used once."""

from __future__ import annotations

from dataclasses import dataclass, field

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.errors import Refused
from bettercompute.pki import join_token
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.attestors.port import Grant, JoinContext
from bettercompute.services.issuing import IssuedIdentity, Request, find_previous_identity
from bettercompute.services.keys import KeySource
from bettercompute.store import tokens
from bettercompute.store.database import Transaction
from bettercompute.store.tokens import RedeemedToken
from bettercompute.world import Clock


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinTokenClaim:
    """`VerifiedEvidence`: the digest of a token's secret, which the machine had encrypted for this request."""

    secret_sha256: bytes = field(repr=False)
    request: Request
    role: str
    asked_node_id: str | None
    sealed_to: ec.EllipticCurvePublicKey
    """The join-encryption key in the token. The join-signing key paired with it signs the response."""

    async def redeem(self, transaction: Transaction, context: JoinContext) -> Grant | IssuedIdentity:
        """Use the token, or refuse: unknown, used, expired, revoked, for another role or another node."""
        redeemed = await tokens.redeem(
            transaction,
            secret_sha256=self.secret_sha256,
            csr_sha256=self.request.sha256,
            role=self.role,
            # A newly generated id, which is used if no other is specified.
            drawn_node_id=context.drawn_node_id,
            asked_node_id=self.asked_node_id,
            source=context.source,
        )
        if redeemed.role != self.role:
            raise tokens.wrong_role_error(redeemed.token_id, token_role=redeemed.role, asked_role=self.role)
        if self.asked_node_id is not None and redeemed.node_id != self.asked_node_id:
            # The exception rolls the redemption back. A token without a node id must not let a machine replace a node.
            raise _wrong_node_error(redeemed, requested_id=self.asked_node_id)
        if redeemed.again:  # this same certificate request has redeemed the token before
            return await require_previous_identity(transaction, redeemed.node_id, self.request, now_ms=context.now_ms)
        return grant_of(redeemed)


def _wrong_node_error(redeemed: RedeemedToken, *, requested_id: str) -> Refused:
    token = f"join token {redeemed.token_id}"
    if redeemed.again:
        return refuse(
            Reason.TOKEN_NODE,
            f"{token} was used by this machine as node {redeemed.node_id}: join without a node id, or with "
            "another token",
        )
    return refuse(
        Reason.TOKEN_NODE,
        f"node {requested_id} already exists, and {token} is not for it: join without a node id; only a "
        f"machine that replaces node {requested_id} needs a token made with `join-tokens create --node-id "
        f"{requested_id}`",
    )


def grant_of(redeemed: RedeemedToken) -> Grant:
    """Return the rights of a token that was just redeemed."""
    return Grant(
        node_id=redeemed.node_id,
        site=redeemed.site,
        role=redeemed.role,
        tenant_controlled=redeemed.tenant_controlled,
        allowed_kinds=redeemed.allowed_kinds,
        granted_by=f"token/{redeemed.token_id}",
        labels=redeemed.labels,
    )


async def require_previous_identity(
    transaction: Transaction, node_id: str, request: Request, *, now_ms: int
) -> IssuedIdentity:
    """Return the identity that the same request got before. Refuse if `nodes forget` has since removed its node."""
    issued = await find_previous_identity(transaction, node_id=node_id, request=request, now_ms=now_ms)
    if issued is None:
        raise refuse(Reason.TOKEN_USED, f"node {node_id}, which used this token, was forgotten: make another token")
    return issued


@dataclass(frozen=True, slots=True)
class JoinTokenAttestor:
    """The `Attestor` that decrypts and checks join tokens."""

    keys: KeySource
    clock: Clock

    def examine(self, request: messages.JoinRequest, csr: Request, *, role: str) -> JoinTokenClaim:
        """Decrypt the token and check that it was encrypted for this request and role.

        During a rotation of the join keys it may be encrypted for either of two keys.
        """
        first_refusal: Refused | None = None
        for key in self.keys.read().join_encryption_keys:
            try:
                proof = join_token.open_proof(
                    key, request.sealed_token, csr_der=csr.csr_der, role=role, now_ms=self.clock.now_ms()
                )
            except Refused as refused:
                first_refusal = first_refusal or refused
                continue
            return JoinTokenClaim(
                secret_sha256=bytes.fromhex(join_token.secret_sha256(proof.secret)),
                request=csr,
                role=role,
                asked_node_id=request.node_id or None,
                sealed_to=key.public_key(),
            )
        assert first_refusal is not None, "at least one key was tried"
        raise first_refusal
