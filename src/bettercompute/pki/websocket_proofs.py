"""The proofs with which a node and a gateway authenticate each other over a WebSocket.

A proxy that terminates TLS does not forward the node's certificate. So each end signs a JWS over the node's random
nonce, with its certificate chain in the header. The node's proof also names the gateway's host and the SHA-256 of the
first message, and can be used only once. The proofs authenticate only the start of the session: the proxy can still
read and alter later traffic. See docs/internals/protocol.md, "WebSocket".
"""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.errors import Refused
from bettercompute.pki import certificates, jws, possession
from bettercompute.pki.certificates import Use
from bettercompute.pki.jwe import base64url, base64url_decode
from bettercompute.pki.possession import VerifiedChain
from bettercompute.protocol.limits import KIB, MAX_NAME_CHARS, SHA256_BYTES
from bettercompute.protocol.statuses import Reason, refuse

NODE_TYPE: Final = "bc-agent-proof+jwt"
GATEWAY_TYPE: Final = "bc-gateway-proof+jwt"
LIFETIME_S_MAX: Final = 120
# HTTP libraries read header lines of up to 8 KiB.
PROOF_CHARS_MAX: Final = 7 * KIB
_NONCE: Final = re.compile(r"[A-Za-z0-9_-]{22,128}")


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeClaims:
    """The claims in a node's proof."""

    node_id: str
    host: str
    """The gateway's host, as the node dials it, without a port."""
    nonce: str
    proof_id: str
    """A single-use id that prevents replays."""
    first_message_sha256: bytes
    """Empty: the proof does not cover the first message."""
    issued_at_s: int
    """The issue time, by the control plane's clock."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProvenNode:
    """A verified proof of a node."""

    claims: NodeClaims
    certificate: VerifiedChain
    expires_at_ms: int


def is_nonce(text: str) -> bool:
    """Return whether a nonce has 22 to 128 characters of base64url."""
    return _NONCE.fullmatch(text) is not None


def sign_node_proof(claims: NodeClaims, *, key: ec.EllipticCurvePrivateKey, chain_der: Sequence[bytes]) -> str:
    """Return the node's proof as a compact JWT."""
    fields: dict[str, Any] = {
        "sub": claims.node_id,
        "aud": claims.host,
        "nonce": claims.nonce,
        "jti": claims.proof_id,
        "iat": claims.issued_at_s,
        "exp": claims.issued_at_s + LIFETIME_S_MAX,
    }
    if claims.first_message_sha256:
        fields["hsh"] = base64url(claims.first_message_sha256)
    return _sign(NODE_TYPE, fields, key=key, chain_der=chain_der)


def verify_node_proof(
    compact: str, *, nonce: str, host: str, roots: Sequence[x509.Certificate], trust_domain: str, now_ms: int
) -> ProvenNode:
    """Verify a node's proof and return its claims. The caller must ensure that no proof is used twice.

    Raises `Refused`: BAD_PROOF, or the reason why the certificate is invalid.
    """
    proof, chain_der = _parse(compact, NODE_TYPE)
    certificate = possession.verify_presented_chain(chain_der, roots=roots, trust_domain=trust_domain, now_ms=now_ms)
    proof.verify(certificate.public_key)
    try:
        claims = NodeClaims(
            node_id=_text(proof.claims, "sub"),
            host=_audience(proof.claims),
            nonce=_text(proof.claims, "nonce"),
            proof_id=_text(proof.claims, "jti"),
            first_message_sha256=base64url_decode(str(proof.claims.get("hsh", ""))),
            issued_at_s=_seconds(proof.claims, "iat"),
        )
        expires_at_s = _seconds(proof.claims, "exp")
    except ValueError as error:
        raise _bad_proof(f"its claims are malformed: {error}") from error
    possession.check_clock_skew(claims.issued_at_s * 1000, now_ms=now_ms)
    if not claims.issued_at_s < expires_at_s <= claims.issued_at_s + LIFETIME_S_MAX or now_ms >= expires_at_s * 1000:
        raise _bad_proof(f"it has expired, or is valid for more than {LIFETIME_S_MAX} s")
    if claims.node_id != certificate.identity.node_id:
        raise _bad_proof("its node id does not match its certificate")
    if claims.host != host:
        raise _bad_proof(f"it is for the host {claims.host!a}, but this gateway is {host}: check `[websocket] url`")
    if claims.nonce != nonce or not is_nonce(nonce):
        raise _bad_proof("it is for another nonce, or the nonce is not 22 to 128 characters of base64url")
    if len(claims.first_message_sha256) not in (0, SHA256_BYTES):
        raise _bad_proof("its hsh claim is not a SHA-256")
    return ProvenNode(claims=claims, certificate=certificate, expires_at_ms=expires_at_s * 1000)


def sign_gateway_proof(
    *, node_id: str, nonce: str, issued_at_s: int, key: ec.EllipticCurvePrivateKey, chain_der: Sequence[bytes]
) -> str:
    """Return the gateway's answer to a node's nonce as a compact JWS."""
    return _sign(GATEWAY_TYPE, {"sub": node_id, "nonce": nonce, "iat": issued_at_s}, key=key, chain_der=chain_der)


def verify_gateway_proof(
    compact: str, *, node_id: str, nonce: str, serving_ca_pins: Collection[str], now_ms: int
) -> x509.Certificate:
    """Return the certificate of the gateway that answered. A pinned serving CA must have issued it.

    `now_ms` is the timestamp of the node's own proof. The caller must check the certificate's dates against the time in
    the gateway's Welcome message.
    """
    proof, chain_der = _parse(compact, GATEWAY_TYPE)
    chain = [certificates.load_certificate(der) for der in chain_der]
    pinned = [certificate for certificate in chain if certificates.spki_sha256(certificate) in serving_ca_pins]
    if not pinned:
        raise refuse(
            Reason.BAD_CERTIFICATE,
            "the gateway's proof does not come from the pinned serving CA: this is not our gateway, or its CA was "
            "replaced",
        )
    leaf_expiry_ms = certificates.not_after_ms(chain[0])
    leaf = certificates.verify_chain(chain_der, roots=pinned, use=Use.SERVER, now_ms=leaf_expiry_ms)
    public_key = leaf.public_key()
    assert isinstance(public_key, ec.EllipticCurvePublicKey), "verify_chain accepts only P-256"
    proof.verify(public_key)
    if (proof.claims.get("sub"), proof.claims.get("nonce")) != (node_id, nonce):
        raise _bad_proof("it answers another node, or another nonce")
    try:
        issued_at_s = _seconds(proof.claims, "iat")
    except ValueError as error:
        raise _bad_proof(str(error)) from error
    possession.check_clock_skew(issued_at_s * 1000, now_ms=now_ms)
    return leaf


def _sign(kind: str, claims: Mapping[str, Any], *, key: ec.EllipticCurvePrivateKey, chain_der: Sequence[bytes]) -> str:
    compact = jws.sign({"typ": kind, "x5c": [base64.b64encode(der).decode() for der in chain_der]}, claims, key)
    if len(compact) > PROOF_CHARS_MAX:
        raise refuse(
            Reason.INVALID_CONFIG,
            f"the certificate chain makes a proof of {len(compact)} characters, but the header limit is "
            f"{PROOF_CHARS_MAX}: issue a certificate with fewer names",
        )
    return compact


def _parse(compact: str, kind: str) -> tuple[jws.Jws, list[bytes]]:
    """Return a proof of this kind, not verified yet, and its chain."""
    if len(compact) > PROOF_CHARS_MAX:
        raise _bad_proof(f"it has {len(compact)} characters, the limit is {PROOF_CHARS_MAX}")
    try:
        proof = jws.parse(compact)
        x5c = proof.header.get("x5c")
        names = proof.header.keys() - {"kid"}  # many JWT libraries add a `kid`, but only the chain names the key
        if names != {"alg", "typ", "x5c"} or proof.header["typ"] != kind or not isinstance(x5c, list):
            raise ValueError(f"its header must have alg {jws.ALGORITHM}, typ {kind}, x5c, and at most a kid besides")
        chain_der = [base64.b64decode(str(item), validate=True) for item in x5c]
        if not 1 <= len(chain_der) <= certificates.CHAIN_LENGTH_MAX:
            raise ValueError(f"its chain does not have 1 to {certificates.CHAIN_LENGTH_MAX} certificates")
    except (ValueError, binascii.Error) as error:
        raise _bad_proof(str(error)) from error
    return proof, chain_der


def _text(claims: Mapping[str, Any], name: str) -> str:
    value = claims.get(name)
    if not isinstance(value, str) or not 0 < len(value) <= MAX_NAME_CHARS or not value.isprintable():
        raise ValueError(f"{name} is not a string of 1 to {MAX_NAME_CHARS} characters")
    return value


def _audience(claims: Mapping[str, Any]) -> str:
    """Return the one audience, which may be written as a list (RFC 7519, 4.1.3).

    A proof for several hosts is refused, because it could be used once at each.
    """
    audience = claims.get("aud")
    if not isinstance(audience, list):
        return _text(claims, "aud")
    if len(audience) != 1:
        raise ValueError(f"aud names {len(audience)} hosts, but a proof is for exactly one")
    return _text({"aud": audience[0]}, "aud")


def _seconds(claims: Mapping[str, Any], name: str) -> int:
    value = claims.get(name)
    if type(value) is not int or not 0 <= value < 1 << 40:
        raise ValueError(f"{name} is not a timestamp in seconds")
    return value


def _bad_proof(why: str) -> Refused:
    return refuse(Reason.BAD_PROOF, f"the proof is refused: {why}")
