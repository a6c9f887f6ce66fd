"""Check the signatures that approvers send, before any is stored."""

from __future__ import annotations

from collections.abc import Iterable

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.errors import Refused
from bettercompute.pki import certificates, signatures
from bettercompute.pki.quorum import approver_key
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse


def check_approver(signature: messages.Signature, *, approver_keys: Iterable[bytes], signing_input: bytes) -> None:
    """Refuse with ACCESS_DENIED unless the signer has one of these keys (SubjectPublicKeyInfo in DER)."""
    for key in map(approver_key, approver_keys):
        if certificates.spki_sha256(key) == signature.kid:
            return check_signature(signature, key=key, signing_input=signing_input)
    raise refuse(Reason.ACCESS_DENIED, "the signature is not from an approver who may sign this")


def check_signature(signature: messages.Signature, *, key: ec.EllipticCurvePublicKey, signing_input: bytes) -> None:
    """Refuse with ACCESS_DENIED if the signature does not verify."""
    try:
        signatures.verify(signature, key, signing_input)
    except Refused as refused:
        raise refuse(Reason.ACCESS_DENIED, refused.message) from refused
