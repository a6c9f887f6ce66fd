"""Look up the certificate that a node presents to renew, to rejoin, or to vouch for another machine.

A restored database lacks the certificates issued since the backup, but their nodes must not be locked out. Such a
certificate is recorded when its node proves possession of the key, and is then treated like any other. This does not
apply if it is older than the node's identity, or than a certificate that the node has used: then it was replaced, not
lost. See docs/install/joining.md, "Renewal and return".
"""

from __future__ import annotations

from dataclasses import dataclass

from bettercompute.pki.possession import REPLAY_KEPT_MS, VerifiedChain
from bettercompute.protocol.envelopes import SignaturePurpose
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import certificates as stored_certificates
from bettercompute.store import nodes, replay
from bettercompute.store.certificates import NEW_TOKEN, StoredCertificate
from bettercompute.store.database import Transaction
from bettercompute.store.nodes import Node


@dataclass(frozen=True, slots=True, kw_only=True)
class PresentedCertificate:
    """An existing node that is neither quarantined nor revoked, and its stored certificate."""

    node: Node
    certificate: StoredCertificate


async def look_up(transaction: Transaction, presented: VerifiedChain) -> PresentedCertificate:
    """Return the node and its certificate, or refuse an unknown, quarantined or revoked node.

    Locks the node's session row, as connecting and revocation do.

    The caller decides whether the certificate is still valid for the request.
    """
    node_id = presented.identity.node_id
    if not await nodes.lock_session(transaction, node_id=node_id):
        raise refuse(Reason.NOT_JOINED, f"node {node_id} has not joined here: {NEW_TOKEN}")
    node = await nodes.get(transaction, node_id=node_id)
    assert node is not None, "every session row has a node row"
    if node.quarantined_at_ms is not None:
        raise refuse(Reason.QUARANTINED, f"node {node_id} is quarantined ({node.quarantine_reason}): {NEW_TOKEN}")
    if node.revoked_at_ms is not None:
        raise refuse(Reason.REVOKED, f"node {node_id} was revoked by {node.revoked_by}: {NEW_TOKEN}")
    certificate = await stored_certificates.find(transaction, serial=presented.serial)
    if certificate is None:
        certificate = await stored_certificates.insert_missing(
            transaction, presented, identity_generation=node.identity_generation
        )
    elif certificate.node_id != node_id:
        raise refuse(
            Reason.BAD_CERTIFICATE, f"certificate {presented.serial} is recorded for a node other than {node_id}"
        )
    return PresentedCertificate(node=node, certificate=certificate)


async def use_proof(transaction: Transaction, *, purpose: SignaturePurpose, proof_sha256: str, now_ms: int) -> None:
    """Consume a proof. Refuse with BAD_PROOF if any process has already accepted it."""
    expires_at_ms = now_ms + REPLAY_KEPT_MS
    if not await replay.consume(transaction, purpose=purpose, jti=proof_sha256, expires_at_ms=expires_at_ms):
        raise refuse(Reason.BAD_PROOF, "the proof was used before: make a new one each time")
