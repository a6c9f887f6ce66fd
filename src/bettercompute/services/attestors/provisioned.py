"""Attestor `provisioned`: a machine joins as a given node with a credential that was put on its disk beforehand.

The credential is a token for one node and one machine: the machine that an operator named, or else the one on which the
node joined before. The machine first answers a challenge. The join is deferred while the node has a live session, which
may belong to the OS installer or to a machine that must not be replaced. See docs/install/joining.md, "Other proofs
than a token".

An *attestor* checks one kind of proof of a joining node's identity. *Sealed* means encrypted to the control plane.
*Hardware claims* are the identifiers that a machine states, such as its UUID, serial number and MAC addresses.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.pki import join_token
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.attestors import machine
from bettercompute.services.attestors.challenges import Challenges, SealedSecret
from bettercompute.services.attestors.join_token import grant_of, require_previous_identity
from bettercompute.services.attestors.port import Deferral, Grant, JoinContext
from bettercompute.services.issuing import IssuedIdentity, Request
from bettercompute.store import nodes, tokens
from bettercompute.store.database import Transaction
from bettercompute.store.nodes import Node

NAME = "provisioned"
REASON_CONNECTED = "node-connected"
RETRY_AFTER_S = 15
# A session is live if it was seen within three heartbeat intervals, plus the time that storing a heartbeat may take.
# Gateways use the same rule when a node connects.
_LIVE_INTERVALS = 3
_LIVE_SLACK_MS = 15_000


@dataclass(frozen=True, slots=True, kw_only=True)
class ProvisionedClaim:
    """`VerifiedEvidence`: a sealed credential, and the machine that presents it."""

    sealed: SealedSecret = field(repr=False)
    request: Request
    role: str
    asked_node_id: str | None
    hardware: Mapping[str, Any]
    challenges: Challenges

    @property
    def sealed_to(self) -> ec.EllipticCurvePublicKey:
        """The join-encryption key that the credential pins."""
        return self.sealed.sealed_to

    async def redeem(self, transaction: Transaction, context: JoinContext) -> Grant | IssuedIdentity | Deferral:
        """Challenge and check the machine, defer while the node has a live session, then redeem the credential."""
        secret_sha256 = bytes.fromhex(join_token.secret_sha256(self.sealed.secret))
        expected = await tokens.expected(transaction, secret_sha256=secret_sha256, attestor=NAME)
        if self.sealed.answered is None:  # the machine has not been challenged yet
            return self.challenges.give(self.sealed, self.request, now_ms=context.now_ms)
        # A used credential skips these checks: below, it is refused unless the request is a repeat.
        if not expected.used:
            node = await nodes.get(transaction, node_id=expected.node_id)
            self._check_machine(expected.node_id, expected.machine, node)
            if node is not None and _is_live(node, now_ms=context.now_ms):
                return Deferral(
                    reason=REASON_CONNECTED,
                    message=f"node {node.node_id} has a live session: its credential can be used once the session ends",
                    retry_after_s=RETRY_AFTER_S,
                )
        await self.challenges.use(transaction, self.sealed.answered, context)
        # `drawn_node_id` is a newly generated id, for a token that names no node.
        redeemed = await tokens.redeem(
            transaction,
            secret_sha256=secret_sha256,
            csr_sha256=self.request.sha256,
            role=self.role,
            drawn_node_id=context.drawn_node_id,
            asked_node_id=self.asked_node_id,
            source=context.source,
            attestor=NAME,
        )
        if redeemed.again:  # this same request has redeemed the credential before
            return await require_previous_identity(transaction, redeemed.node_id, self.request, now_ms=context.now_ms)
        return grant_of(redeemed)

    def _check_machine(self, node_id: str, token_claims: Mapping[str, Any], node: Node | None) -> None:
        expected = machine.identifying_claims(token_claims)
        if not expected and node is not None:  # the operator named no machine, so expect the one that joined before
            expected = machine.identifying_claims(node.hardware_claims)
        if not expected:
            raise refuse(
                Reason.ATTESTATION,
                f"no hardware is recorded for node {node_id}: create its credential with --machine-uuid, "
                "--machine-serial or --machine-mac",
            )
        difference = machine.difference(expected, self.hardware)
        if difference:
            raise refuse(
                Reason.ATTESTATION,
                f"this is not the machine that the credential of node {node_id} is for: {difference}; make one for it",
            )


@dataclass(frozen=True, slots=True)
class ProvisionedAttestor:
    """Decrypts the credential in a join request, and verifies its challenge answer if it has one."""

    challenges: Challenges

    def examine(self, request: messages.JoinRequest, csr: Request, *, role: str) -> ProvisionedClaim:
        """Decrypt the sealed credential, and read the machine's hardware claims."""
        return ProvisionedClaim(
            sealed=self.challenges.examine(request, csr, role=role),
            request=csr,
            role=role,
            asked_node_id=request.node_id or None,
            hardware=machine.claims_of(request),
            challenges=self.challenges,
        )


def _is_live(node: Node, *, now_ms: int) -> bool:
    session = node.session
    if session.gateway_id is None or session.last_seen_ms is None:
        return False
    return now_ms - session.last_seen_ms <= _LIVE_INTERVALS * session.heartbeat_interval_ms + _LIVE_SLACK_MS
