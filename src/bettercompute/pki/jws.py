"""Compact JWS with ES256 and JSON claims (RFC 7515), for tickets and for the proofs of WebSocket sessions.

Each use has a `typ` and claims of its own, which its module checks. No JWS can pass for a signed command: the signing
input of a command begins with `bettercompute.v1/`, and that of a JWS never does.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.pki import signatures
from bettercompute.pki.jwe import base64url, base64url_decode

ALGORITHM: Final = "ES256"


@dataclass(frozen=True, slots=True)
class Jws:
    """A parsed JWS. Trust none of it before `verify` succeeds."""

    header: Mapping[str, Any]
    claims: Mapping[str, Any]
    signature: bytes
    signed: bytes
    """The bytes that the signature covers: the encoded header and claims."""

    def verify(self, key: ec.EllipticCurvePublicKey) -> None:
        """Refuse a JWS that this key did not sign, with BAD_PROOF."""
        signatures.verify_raw(key, self.signature, self.signed)


def sign(header: Mapping[str, Any], claims: Mapping[str, Any], key: ec.EllipticCurvePrivateKey) -> str:
    """Return the compact form. The algorithm is added to `header`."""
    parts = ({"alg": ALGORITHM, **header}, claims)
    signed = ".".join(base64url(json.dumps(part, separators=(",", ":")).encode()) for part in parts)
    return f"{signed}.{base64url(signatures.sign_raw(key, signed.encode()))}"


def parse(compact: str, *, algorithm: str = ALGORITHM) -> Jws:
    """Parse a compact JWS of two JSON objects without repeated names. Raises ValueError for anything else."""
    signed, _, signature = compact.rpartition(".")
    if signed.count(".") != 1:
        raise ValueError("not a compact JWS")
    header, claims = map(_json_object, signed.split("."))
    if header.get("alg") != algorithm:
        raise ValueError(f"not signed by {algorithm}")
    return Jws(header, claims, base64url_decode(signature), signed.encode())


def _json_object(part: str) -> dict[str, Any]:
    try:
        value = json.loads(base64url_decode(part), object_pairs_hook=_reject_duplicate_keys)
    except RecursionError:
        raise ValueError("too deeply nested") from None
    if not isinstance(value, dict):
        raise ValueError("not a JSON object")  # noqa: TRY004 - callers expect ValueError
    return value


def _reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = dict(pairs)
    if len(members) != len(pairs):
        raise ValueError("a name is repeated")
    return members
