"""Verify what a node has signed, with the certificates that the control plane issued to it.

Gateways relay these requests, but cannot forge them, because they cannot add certificates to the database.
"""

from __future__ import annotations

from bettercompute.pki import attestation, signatures
from bettercompute.protocol import messages
from bettercompute.store import certificates
from bettercompute.store.database import Queries


async def check_node_signature(
    queries: Queries, signature: messages.Signature, signing_input: bytes, *, node_id: str, now_ms: int
) -> None:
    """Refuse with BAD_PROOF unless this node signed the request with a valid certificate."""
    chains = [
        certificate.chain
        for certificate in await certificates.of_node(queries, node_id=node_id)
        if certificate.revoked_at_ms is None and certificate.not_after_ms > now_ms
    ]
    signatures.verify_pinned(signature, attestation.public_keys(chains), signing_input)
