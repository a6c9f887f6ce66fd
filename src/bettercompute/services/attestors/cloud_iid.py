"""Attestor `cloud-iid`: a document signed by the cloud proves that the machine is in a registered account.

The join token is looked up by cloud account, so the machine needs no secret. The node is named after the instance. Any
process of an instance can get its document, so an instance joins once and never replaces a node. See
docs/install/joining.md, "Instances in a cloud".
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.errors import Refused
from bettercompute.pki import cloud_documents
from bettercompute.pki.cloud_documents import Cloud, Instance, refuse_instance
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.attestors.challenges import Challenges
from bettercompute.services.attestors.join_token import grant_of
from bettercompute.services.attestors.port import Grant, JoinContext
from bettercompute.services.issuing import IssuedIdentity, Request, find_previous_identity
from bettercompute.store import audit, nodes, replay, tokens
from bettercompute.store.database import Transaction
from bettercompute.store.tokens import RedeemedToken

NAME = cloud_documents.ATTESTOR

CloudSigners = Callable[[Cloud], Sequence[x509.Certificate]]
"""Returns the current certificates with which a cloud signs its identity documents."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CloudClaim:
    """The `VerifiedEvidence` of a cloud instance with a verified identity document."""

    instance: Instance
    request: Request
    role: str
    sealed_to: ec.EllipticCurvePublicKey
    """The join key for which the machine encrypted its request. It selects the key that signs the response."""

    async def redeem(self, transaction: Transaction, context: JoinContext) -> Grant | IssuedIdentity:
        """Redeem the document and its account's token. A repeated request gets the identity that it got before."""
        node_id = self.instance.instance_id
        expires_at_ms = self.instance.expires_at_ms
        fix = f"join it with a token from `better-compute join-tokens create --node-id {node_id}`"
        # Do this before any other query, so that a concurrent join of the same instance waits here until ours ends.
        first_use = await replay.consume(transaction, purpose=NAME, jti=node_id, expires_at_ms=expires_at_ms)
        issued = await find_previous_identity(transaction, node_id=node_id, request=self.request, now_ms=context.now_ms)
        if issued is not None:
            return issued
        redeemed = await self._redeem_token(transaction, context)
        # Also refuse a request that redeemed the token before (`again`): this join would not count as a use of it.
        if not first_use or redeemed.again or await _has_joined(transaction, node_id):
            raise refuse_instance(f"{node_id} has joined before, and an instance joins once: {fix}")
        if expires_at_ms <= context.now_ms:
            raise refuse_instance(
                "its identity document has expired; it is valid for only an hour (on aws, from the instance's start): "
                f"{fix}"
            )
        return grant_of(redeemed)

    async def _redeem_token(self, transaction: Transaction, context: JoinContext) -> RedeemedToken:
        try:
            return await tokens.redeem(
                transaction,
                secret_sha256=cloud_documents.account_sha256(self.instance.account),
                csr_sha256=self.request.sha256,
                role=self.role,
                drawn_node_id=self.instance.instance_id,  # the node's id, unless the token names one
                asked_node_id=None,
                source=context.source,
                attestor=NAME,
            )
        except Refused as refusal:
            if refusal.reason != Reason.TOKEN_UNKNOWN:
                raise
            raise refuse_instance(
                "its account is not registered: if it is yours, run "
                f"`better-compute join-tokens create --attestor {NAME} --account {self.instance.account} --uses N`"
            ) from None


async def _has_joined(transaction: Transaction, node_id: str) -> bool:
    """Return whether the node exists or was removed (`node.forget`), which only the audit log keeps for good."""
    return bool(
        await nodes.existing(transaction, node_ids=[node_id])
        or await audit.list_page(transaction, target=f"node/{node_id}", action="node.forget", page_size=1)
    )


@dataclass(frozen=True, slots=True)
class CloudAttestor:
    """The `Attestor` that verifies the identity documents of cloud instances."""

    challenges: Challenges
    signers: CloudSigners

    def examine(self, request: messages.JoinRequest, csr: Request, *, role: str) -> CloudClaim:
        """Decrypt the document and verify its signature."""
        # This token has no secret. Decrypting it only shows which of our join keys the machine trusts.
        _, key = self.challenges.open(request.sealed_token, csr, role=role)
        now_ms = self.challenges.world.clock.now_ms()
        document = cloud_documents.unseal(request.evidence, key=key, csr_der=csr.csr_der, now_ms=now_ms)
        instance = cloud_documents.verify(document, signers=self.signers(document.cloud), csr_der=csr.csr_der)
        if request.node_id not in {"", instance.instance_id}:
            raise refuse(
                Reason.NODE_MISMATCH,
                f"the node id must be the instance id, {instance.instance_id}, not {request.node_id}: "
                "leave out --node-id",
            )
        return CloudClaim(instance=instance, request=csr, role=role, sealed_to=key.public_key())
