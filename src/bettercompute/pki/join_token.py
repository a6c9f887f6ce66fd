"""The join token that `join-tokens create` prints, and the proof that a node has it.

The token contains everything that a new node needs to join: the secret, the gateways' addresses, the pin of the serving
CA, and the two public join keys. It consists of binary fields in base64url with a prefix and a checksum, so that a
truncated token can be distinguished from an unknown one.

The node sends the secret only as a JWE, encrypted to the join-encryption key. The JWE also contains the SHA-256 of the
certificate request, and the role. So the gateway that forwards it can neither read the secret nor use it for another
request. See docs/install/joining.md.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from bettercompute.errors import Refused
from bettercompute.pki import jwe
from bettercompute.pki.certificates import is_p256
from bettercompute.protocol import tokens
from bettercompute.protocol.addresses import PORT_MAX, is_gateway_url
from bettercompute.protocol.statuses import Reason, refuse

PREFIX = tokens.JOIN_TOKEN
JOIN_TOKEN = "join-token"  # noqa: S105 - an attestor's name
SECRET_BYTES = 32  # 256 random bits cannot be guessed, so a plain SHA-256 is safe to store
NO_SECRET = bytes(SECRET_BYTES)
"""The secret in tokens whose attestor needs none. All machines can then use the same token text."""
GATEWAY_URLS_MAX = 8
GATEWAY_URL_CHARACTERS_MAX = 255  # the length of a field is one byte
PINS_MAX = 4  # a rotation of the serving CA needs two; the rest is headroom
TOKEN_CHARACTERS_MAX = 4096
PROOF_LIFETIME_MS = jwe.JOIN_TOKEN.lifetime_ms_max

_CHECKSUM_BYTES = 4
_FIELD_SECRET = 1
_FIELD_GATEWAY_URL = 2
_FIELD_SERVING_CA_PIN = 3
_FIELD_JOIN_SIGNING_KEY = 4
_FIELD_JOIN_ENCRYPTION_KEY = 5
_FIELD_ATTESTOR = 6
_FIELDS = frozenset(range(_FIELD_SECRET, _FIELD_ATTESTOR + 1))
_ATTESTOR = re.compile(r"[a-z0-9][a-z0-9-]{0,31}", re.ASCII)
_SHA256_HEX = re.compile(r"[0-9a-f]{64}", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinToken:
    """The content of a token. `serving_ca_pins` are SHA-256 values of public keys in hex; any one may match."""

    secret: bytes = field(repr=False)
    gateway_urls: tuple[str, ...]
    serving_ca_pins: tuple[str, ...]
    join_signing_key: ec.EllipticCurvePublicKey
    join_encryption_key: ec.EllipticCurvePublicKey
    attestor: str = JOIN_TOKEN
    """The attestor that the token is for."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinProof:
    """The content of a decrypted proof: the secret, and the request and role that it is for."""

    secret: bytes = field(repr=False)
    csr_sha256: str
    role: str
    sealed_at_ms: int
    """The node's clock, which may be wrong. Only for information."""


def secret_sha256(secret: bytes) -> str:
    """Return the digest of a secret in hex, as it is stored."""
    return hashlib.sha256(secret).hexdigest()


def format_token(token: JoinToken) -> str:
    """Return the token as text."""
    assert len(token.secret) == SECRET_BYTES, "a secret has 32 bytes"
    assert 1 <= len(token.serving_ca_pins) <= PINS_MAX, "a token pins at least one serving CA"
    fields = [(_FIELD_SECRET, token.secret)]
    fields += [(_FIELD_GATEWAY_URL, check_gateway_url(url).encode()) for url in _checked_urls(token.gateway_urls)]
    fields += [(_FIELD_SERVING_CA_PIN, bytes.fromhex(pin)) for pin in token.serving_ca_pins]
    fields += [
        (_FIELD_JOIN_SIGNING_KEY, point_bytes(token.join_signing_key)),
        (_FIELD_JOIN_ENCRYPTION_KEY, point_bytes(token.join_encryption_key)),
    ]
    if token.attestor != JOIN_TOKEN:  # omit the default, because older versions of bcd refuse the field
        fields.append((_FIELD_ATTESTOR, token.attestor.encode()))
    body = b"".join(bytes([number, len(value)]) + value for number, value in fields)
    return PREFIX + jwe.base64url(body + _checksum(body))


def parse_token(text: str) -> JoinToken:
    """Parse a token. Refuse an invalid one with INVALID_ARGUMENT and what is wrong with it.

    White space is ignored, because terminals and mail programs break long lines.
    """
    text = tokens.clean(text)
    if not text:
        raise _malformed("it is empty")
    if text.startswith(tokens.API_TOKEN):
        raise refuse(Reason.TOKEN_MALFORMED, tokens.NOT_FOR_JOINING)
    if not text.startswith(PREFIX) or len(text) > TOKEN_CHARACTERS_MAX:
        raise _malformed(f"it does not begin with {PREFIX}, or is longer than {TOKEN_CHARACTERS_MAX} characters")
    try:
        data = jwe.base64url_decode(text.removeprefix(PREFIX))
    except ValueError as error:
        raise _malformed("it has invalid characters, or is truncated") from error
    body, checksum = data[:-_CHECKSUM_BYTES], data[-_CHECKSUM_BYTES:]
    if _checksum(body) != checksum:
        raise _malformed("its checksum is wrong: a part is missing or was altered")
    values: dict[int, list[bytes]] = {number: [] for number in _FIELDS}
    for number, value in _fields(body):
        if number not in values:
            raise _malformed(f"it has a field {number} that this version does not know: upgrade bcd")
        values[number].append(value)
    return _token(values)


def check_gateway_url(url: str) -> str:
    """Return `url` if a token can contain it. Refuse others with INVALID_ARGUMENT."""
    if len(url) <= GATEWAY_URL_CHARACTERS_MAX and is_gateway_url(url):
        return url
    raise refuse(
        Reason.INVALID_NAME,
        f"{url[:GATEWAY_URL_CHARACTERS_MAX]!a} is not a gateway URL: write https://HOST:PORT in ASCII, an "
        f"IPv6 address in brackets, the port from 1 to {PORT_MAX}, at most {GATEWAY_URL_CHARACTERS_MAX} characters",
    )


def seal_proof(
    secret: bytes,
    *,
    join_encryption_key: ec.EllipticCurvePublicKey,
    csr_der: bytes,
    role: str,
    now_ms: int,
    challenge: bytes = b"",
) -> str:
    """Encrypt a token's secret for one certificate request, role and optional challenge.

    `now_ms` is the node's clock.
    """
    claims = {
        "secret": jwe.base64url(secret),
        "csr_sha256": hashlib.sha256(csr_der).hexdigest(),
        "role": role,
    }
    if challenge:
        claims["challenge_sha256"] = hashlib.sha256(challenge).hexdigest()
    return jwe.seal(join_encryption_key, jwe.JOIN_TOKEN, claims, now_ms=max(now_ms, 0), lifetime_ms=PROOF_LIFETIME_MS)


def open_proof(
    key: ec.EllipticCurvePrivateKey, compact: str, *, csr_der: bytes, role: str, now_ms: int, challenge: bytes = b""
) -> JoinProof:
    """Decrypt a proof and check that it is for this request, role and challenge.

    Refuse others with INVALID_ARGUMENT.
    """
    claims = jwe.unseal(key, jwe.JOIN_TOKEN, compact, now_ms=now_ms)
    secret, csr_sha256, sealed_role, sealed_at_ms = (
        claims.get(name) for name in ("secret", "csr_sha256", "role", "iat_ms")
    )
    if not (isinstance(secret, str) and isinstance(csr_sha256, str) and isinstance(sealed_role, str)):
        raise _malformed("its sealed form lacks the secret, the request's hash or the role")
    assert isinstance(sealed_at_ms, int), "unseal checks the times"
    try:
        secret_bytes = jwe.base64url_decode(secret)
    except ValueError as error:
        raise _malformed("its secret is not base64url") from error
    if len(secret_bytes) != SECRET_BYTES:
        raise _malformed(f"its secret has {len(secret_bytes)} bytes, a secret has {SECRET_BYTES}")
    if csr_sha256 != hashlib.sha256(csr_der).hexdigest():
        raise _malformed(
            "it was sealed for another certificate request, which was replaced between node and JoinService"
        )
    if claims.get("challenge_sha256") != (hashlib.sha256(challenge).hexdigest() if challenge else None):
        raise _malformed("it was sealed for another challenge")
    if sealed_role != role:
        raise _malformed(f"it was sealed for role {sealed_role[:40]!a}, but the request asks for {role!r}")
    return JoinProof(secret=secret_bytes, csr_sha256=csr_sha256, role=sealed_role, sealed_at_ms=sealed_at_ms)


def point_bytes(public_key: ec.EllipticCurvePublicKey) -> bytes:
    """Return a P-256 public key as a compressed point of 33 bytes."""
    assert is_p256(public_key), "all our keys are on P-256"
    return public_key.public_bytes(Encoding.X962, PublicFormat.CompressedPoint)


def key_from_point(data: bytes) -> ec.EllipticCurvePublicKey:
    """Return the P-256 public key of a point in X9.62 form. Raises ValueError if the point is not on the curve."""
    return ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), data)


def _token(values: dict[int, list[bytes]]) -> JoinToken:
    try:
        (secret,) = values[_FIELD_SECRET]
        (signing_point,) = values[_FIELD_JOIN_SIGNING_KEY]
        (encryption_point,) = values[_FIELD_JOIN_ENCRYPTION_KEY]
        (attestor,) = values[_FIELD_ATTESTOR] or [JOIN_TOKEN.encode()]
        token = JoinToken(
            secret=secret,
            gateway_urls=tuple(value.decode("ascii") for value in values[_FIELD_GATEWAY_URL]),
            serving_ca_pins=tuple(value.hex() for value in values[_FIELD_SERVING_CA_PIN]),
            join_signing_key=key_from_point(signing_point),
            join_encryption_key=key_from_point(encryption_point),
            attestor=attestor.decode("ascii"),
        )
    except ValueError as error:
        raise _malformed("a field is missing, repeated or not a point on P-256") from error
    pins_valid = all(_SHA256_HEX.fullmatch(pin) for pin in token.serving_ca_pins)
    if len(secret) != SECRET_BYTES or not pins_valid or not 1 <= len(token.serving_ca_pins) <= PINS_MAX:
        raise _malformed("its secret or pin has the wrong length")
    for url in _checked_urls(token.gateway_urls):
        check_gateway_url(url)
    if _ATTESTOR.fullmatch(token.attestor) is None:
        raise _malformed("the name of its attestor is invalid")
    return token


def _checked_urls(urls: Sequence[str]) -> Sequence[str]:
    if not 1 <= len(urls) <= GATEWAY_URLS_MAX:
        raise _malformed(f"it names {len(urls)} gateway URLs, the limit is 1 to {GATEWAY_URLS_MAX}")
    return urls


def _fields(body: bytes) -> Iterator[tuple[int, bytes]]:
    position = 0
    while position < len(body):
        number, length = body[position], body[position + 1] if position + 1 < len(body) else 0
        value = body[position + 2 : position + 2 + length]
        if position + 2 > len(body) or len(value) != length:
            raise _malformed("its last field is truncated")
        yield number, value
        position += 2 + length


def _checksum(body: bytes) -> bytes:
    return hashlib.sha256(PREFIX.encode() + body).digest()[:_CHECKSUM_BYTES]


def _malformed(why: str) -> Refused:
    return refuse(
        Reason.TOKEN_MALFORMED,
        f"the join token is malformed: {why}; copy the whole string that `better-compute join-tokens create` printed",
    )
