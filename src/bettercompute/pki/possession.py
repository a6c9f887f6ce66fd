"""Proof of possession: a node presents its certificate and proves with a signature that it has the private key.

Three things use it: renewals, the re-join of an expired node, and assertions of site agents. They differ in the signed
content and in the time at which the chain must be valid. The caller must check in the database that the certificate is
not revoked or replaced. See docs/install/joining.md, "Renewal and return".
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.pki import certificates, signatures, tpm
from bettercompute.pki.certificates import Use
from bettercompute.pki.identity import NodeIdentity, identity_of
from bettercompute.protocol import messages
from bettercompute.protocol.frames import decode_message
from bettercompute.protocol.limits import MAX_JOIN_BYTES
from bettercompute.protocol.statuses import Reason, refuse

# How far a proof's timestamp may differ from server time, in either direction.
PROOF_WINDOW_MS = 60 * 1000
# How long a used proof is remembered, to detect replays.
REPLAY_KEPT_MS = 120 * 1000  # twice the window, because a proof may be early and its replay late

assert REPLAY_KEPT_MS >= 2 * PROOF_WINDOW_MS, "a proof must not be forgotten while it would still be accepted"


@dataclass(frozen=True, slots=True, kw_only=True)
class VerifiedChain:
    """A certificate of one of our node CAs, with its chain. Presenting it proves nothing without a signature."""

    identity: NodeIdentity
    chain_der: tuple[bytes, ...]
    public_key: ec.EllipticCurvePublicKey
    serial: str
    not_before_ms: int
    not_after_ms: int


def verify_presented_chain(
    chain_der: Sequence[bytes], *, roots: Sequence[x509.Certificate], trust_domain: str, now_ms: int | None = None
) -> VerifiedChain:
    """Verify a chain (leaf first, not empty) and return its content.

    Without `now_ms`, verify at the end of the leaf's validity period, so that an expired certificate passes.
    """
    if now_ms is None:
        now_ms = certificates.not_after_ms(certificates.load_certificate(chain_der[0]))
    leaf = certificates.verify_chain(chain_der, roots=roots, use=Use.CLIENT, now_ms=now_ms)
    identity = identity_of(leaf)
    if identity.trust_domain != trust_domain:
        raise refuse(Reason.BAD_CERTIFICATE, f"the certificate is for trust domain {identity.trust_domain}, not ours")
    public_key = leaf.public_key()
    assert isinstance(public_key, ec.EllipticCurvePublicKey), "verify_chain accepts only P-256"
    return VerifiedChain(
        identity=identity,
        chain_der=tuple(chain_der),
        public_key=public_key,
        serial=certificates.serial_text(leaf),
        not_before_ms=certificates.not_before_ms(leaf),
        not_after_ms=certificates.not_after_ms(leaf),
    )


def check_new_key(
    certificate: VerifiedChain, key_attestation: bytes, *, csr_der: bytes, public_key: ec.EllipticCurvePublicKey
) -> None:
    """If a certificate names a TPM's attestation key, check that this key certifies the next node key.

    Otherwise the node's identity could move from the TPM to a key in a file, which can be copied. Refuses with
    ATTESTATION.
    """
    expected_sha256 = certificate.identity.attestation_key_sha256
    if expected_sha256 is None:
        return
    if not key_attestation:
        raise tpm.refuse_tpm(f"the key of certificate {certificate.serial} is in a TPM, but the new key is not")
    attestation = decode_message(messages.KeyAttestation, key_attestation, limit=MAX_JOIN_BYTES)
    attestation_key = tpm.verify_key(attestation, csr_der=csr_der, public_key=public_key)
    if attestation_key.sha256.hex() != expected_sha256:
        raise tpm.refuse_tpm(f"it is not the TPM of certificate {certificate.serial}: join again with a new token")


def check_clock_skew(client_time_ms: int, *, now_ms: int) -> None:
    """Refuse a proof whose time differs too much from the server's, with BAD_PROOF."""
    skew_ms = abs(now_ms - client_time_ms)
    if skew_ms > PROOF_WINDOW_MS:
        raise refuse(
            Reason.BAD_PROOF,
            f"the proof is {skew_ms} ms from server time, the limit is {PROOF_WINDOW_MS}: use the server's time",
        )


def verify_proof(certificate: VerifiedChain, signing_input: bytes, proof: messages.Signature) -> str:
    """Verify a proof and return its id in hex. Refuse one that the certificate's key did not sign, with BAD_PROOF.

    The id is the digest of the signed content. The signature cannot be the id, because each ECDSA signature has a
    second valid form.
    """
    signatures.verify(proof, certificate.public_key, signing_input)
    return hashlib.sha256(signing_input).hexdigest()
