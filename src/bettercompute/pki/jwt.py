"""Create ES256 JSON Web Tokens, and the key set that verifies them.

Tunnel tickets and workload tokens are JWTs. `pki.tickets` verifies tickets, and is stricter than a JWT library.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any, Final

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.pki import certificates, jws
from bettercompute.pki.jwe import base64url

ALGORITHM: Final = jws.ALGORITHM
TYPE: Final = "JWT"


def sign_jwt(claims: Mapping[str, Any], key: ec.EllipticCurvePrivateKey) -> str:
    """Return the compact form of a signed token."""
    return jws.sign({"typ": TYPE, "kid": certificates.spki_sha256(key.public_key())}, claims, key)


def make_key_set(keys: Iterable[ec.EllipticCurvePublicKey]) -> str:
    """Return the JSON Web Key Set of these keys, serialized deterministically."""
    entries = []
    for key in keys:
        numbers = key.public_numbers()
        x, y = (base64url(number.to_bytes(32, "big")) for number in (numbers.x, numbers.y))
        kid = certificates.spki_sha256(key)
        entries.append({"kty": "EC", "crv": "P-256", "x": x, "y": y, "kid": kid, "alg": ALGORITHM})
    entries.sort(key=lambda entry: entry["kid"])
    return json.dumps({"keys": entries}, separators=(",", ":"), sort_keys=True)
