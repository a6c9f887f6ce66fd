"""Challenges of JoinService. They need no storage, and each is valid for one certificate request.

A challenge contains its expiry and a MAC over the attestor and the certificate request. So issuing a challenge stores
nothing. The MAC key is derived from the join-encryption key, so any instance of JoinService can verify a challenge,
even after a restart. The database ensures that each challenge is used only once. See docs/install/joining.md, "Other
proofs than a token".
"""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from dataclasses import dataclass

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from bettercompute.errors import Refused
from bettercompute.protocol.envelopes import part, sha256
from bettercompute.protocol.limits import MAX_TIME_MS
from bettercompute.protocol.statuses import Reason, refuse

LIFETIME_MS = 120_000  # a machine answers at once, so this allows two slow round trips
NONCE_BYTES = 16
_VERSION = b"\x01"
_TIME_BYTES = 8
_MAC_BYTES = 32
CHALLENGE_BYTES = len(_VERSION) + _TIME_BYTES + NONCE_BYTES + _MAC_BYTES
_INFO = b"bettercompute.v1/join-challenge"


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinChallenge:
    """A challenge whose MAC was verified for this request."""

    nonce: str
    """The challenge's id, in hex. The database records it when the challenge is used."""
    expires_at_ms: int


def make_challenge(
    key: ec.EllipticCurvePrivateKey,
    *,
    attestor: str,
    csr_der: bytes,
    nonce: bytes,
    expires_at_ms: int,
    bound_data: bytes = b"",
) -> bytes:
    """Return a challenge that is bound to one attestor, one certificate request and `bound_data`."""
    assert len(nonce) == NONCE_BYTES, "a nonce has 16 bytes"
    head = _VERSION + expires_at_ms.to_bytes(_TIME_BYTES, "big") + nonce
    return head + _mac(key, head, attestor=attestor, csr_der=csr_der, bound_data=bound_data)


def read_challenge(
    keys: Sequence[ec.EllipticCurvePrivateKey],
    challenge: bytes,
    *,
    attestor: str,
    csr_der: bytes,
    bound_data: bytes = b"",
) -> JoinChallenge:
    """Verify a challenge that one of `keys` made for this attestor, request and `bound_data`. Refuse any other.

    The caller must check that it has not expired and was not used before.
    """
    if len(challenge) != CHALLENGE_BYTES or not challenge.startswith(_VERSION):
        raise _refused(
            f"its version is unknown or its length is wrong ({len(challenge)} bytes, expected {CHALLENGE_BYTES})"
        )
    head, mac = split(challenge)
    macs = [_mac(key, head, attestor=attestor, csr_der=csr_der, bound_data=bound_data) for key in keys]
    if not any(hmac.compare_digest(expected, mac) for expected in macs):
        raise _refused("it was altered, or issued for another request or by another installation")
    expires_at_ms = int.from_bytes(head[1 : 1 + _TIME_BYTES], "big")
    assert expires_at_ms <= MAX_TIME_MS, "the MAC proves that this service chose the time"
    return JoinChallenge(nonce=head[1 + _TIME_BYTES :].hex(), expires_at_ms=expires_at_ms)


def split(challenge: bytes) -> tuple[bytes, bytes]:
    """Split a challenge into its public part and its MAC, which the TPM attestor encrypts for the machine's TPM."""
    return challenge[:-_MAC_BYTES], challenge[-_MAC_BYTES:]


def _mac(key: ec.EllipticCurvePrivateKey, head: bytes, *, attestor: str, csr_der: bytes, bound_data: bytes) -> bytes:
    secret = key.private_numbers().private_value.to_bytes(32, "big")
    mac_key = HKDF(algorithm=hashes.SHA256(), length=32, salt=None, info=_INFO).derive(secret)
    mac_input = part(attestor.encode()) + part(sha256(csr_der)) + part(head) + (part(bound_data) if bound_data else b"")
    return hmac.digest(mac_key, mac_input, "sha256")


def _refused(why: str) -> Refused:
    return refuse(Reason.BAD_PROOF, f"the answer does not belong to a valid challenge: {why}; request a new one")
