"""Tickets: who may open which tunnel to which node, signed by the control plane's worker key.

A ticket is an ES256 JWT. The gateway verifies it before it asks the node, and the node verifies it again with the keys
in the `access` section of its signed spec. The worker key also signs commands, but a ticket
cannot pass for one: the signing input of a command begins with `bettercompute.v1/`. See docs/reference/threat-model.md,
"Tunnels".
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from bettercompute.errors import Refused
from bettercompute.pki import certificates, jws
from bettercompute.pki.jwe import base64url, base64url_decode
from bettercompute.pki.jwt import TYPE, sign_jwt
from bettercompute.protocol.limits import EPK_BYTES, KIB
from bettercompute.protocol.statuses import STATUS_OF, Reason, refuse
from bettercompute.protocol.tunnel_requests import TunnelRequest, parse_request, request_fields

LIFETIME_S: Final = 60
# How far the verifier's clock may lag behind the database's clock, which sets a ticket's issue time. A node takes
# its time from the Welcome, so it lags for the whole session by as long as that was under way, or waited for its disk.
SKEW_S: Final = 60
TICKET_CHARS_MAX: Final = 64 * KIB

_HEADER_NAMES: Final = frozenset({"alg", "typ", "kid"})
_CLAIM_NAMES: Final = frozenset({"iss", "aud", "sub", "sid", "jti", "op", "iat", "exp", "request", "epk"})


@dataclass(frozen=True, slots=True, kw_only=True)
class Ticket:
    """The content of a ticket."""

    tunnel_id: str
    node_id: str
    issuer: str
    opened_by: str
    """The name of the API token that requested the tunnel."""
    request: TunnelRequest
    one_use_key: bytes
    """An ephemeral P-256 public key, as an uncompressed point. The node encrypts the tunnel's key to it."""
    issued_at_s: int
    """The issue time, read from the database's clock."""

    @property
    def expires_at_s(self) -> int:
        """Return when the ticket expires."""
        return self.issued_at_s + LIFETIME_S


class TicketFault(StrEnum):
    """Why a ticket is refused. `nodes show` counts the tickets of each fault."""

    MALFORMED = "malformed"
    UNKNOWN_KEY = "unknown-key"
    BAD_SIGNATURE = "bad-signature"
    WRONG_NODE = "wrong-node"
    EXPIRED = "expired"
    USED = "used"


class TicketRefused(Refused):
    """The refusal of a ticket: BAD_PROOF with its fault."""

    def __init__(self, fault: TicketFault, why: str) -> None:
        super().__init__(f"the ticket is refused: {why}", status=STATUS_OF[Reason.BAD_PROOF], reason=Reason.BAD_PROOF)
        self.fault = fault


def sign_ticket(ticket: Ticket, key: ec.EllipticCurvePrivateKey) -> str:
    """Return the ticket as a compact JWT. Refuse one that is too long for a node, with BAD_REQUEST."""
    claims = {
        "iss": ticket.issuer,
        "aud": _audience(ticket.node_id),
        "sub": ticket.opened_by,
        "sid": ticket.tunnel_id,
        "jti": ticket.tunnel_id,
        "op": ticket.request.op,
        "iat": ticket.issued_at_s,
        "exp": ticket.expires_at_s,
        "request": request_fields(ticket.request),
        "epk": base64url(ticket.one_use_key),
    }
    compact = sign_jwt(claims, key)
    if len(compact) > TICKET_CHARS_MAX:
        raise refuse(
            Reason.BAD_REQUEST,
            f"the request makes a ticket of {len(compact)} characters, the limit is {TICKET_CHARS_MAX}: send long "
            "arguments on standard input",
        )
    return compact


def verify_ticket(compact: str, *, key_set: str, issuer: str, node_id: str, now_ms: int) -> Ticket:
    """Verify a ticket against the trusted `key_set` and the expected `issuer` and `node_id`. Return its content.

    `now_ms` is server time. The caller must make sure that no ticket is used twice. Raises `TicketRefused`.
    """
    if len(compact) > TICKET_CHARS_MAX:
        raise TicketRefused(TicketFault.MALFORMED, f"it has more than {TICKET_CHARS_MAX} characters")
    try:
        ticket = jws.parse(compact)
        keys = _keys(key_set)
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise TicketRefused(TicketFault.MALFORMED, "it, or the key set of this node, is malformed") from error
    if ticket.header.keys() != _HEADER_NAMES or ticket.header["typ"] != TYPE:
        raise TicketRefused(TicketFault.MALFORMED, f"its header is not exactly {jws.ALGORITHM}, {TYPE} and a key id")
    key = keys.get(str(ticket.header["kid"]))
    if key is None:
        raise TicketRefused(TicketFault.UNKNOWN_KEY, "it is signed by a key that this node's spec does not list")
    try:
        ticket.verify(key)
    except Refused as refusal:
        raise TicketRefused(TicketFault.BAD_SIGNATURE, refusal.message) from refusal
    return _parse_claims(ticket.claims, issuer=issuer, node_id=node_id, now_s=now_ms / 1000)


def _parse_claims(claims: Mapping[str, Any], *, issuer: str, node_id: str, now_s: float) -> Ticket:
    if claims.keys() != _CLAIM_NAMES:
        raise TicketRefused(TicketFault.MALFORMED, "it does not have exactly the claims of a ticket")
    if claims["iss"] != issuer or claims["aud"] != _audience(node_id):
        raise TicketRefused(TicketFault.WRONG_NODE, "it is from another installation, or for another node")
    issued, expires = claims["iat"], claims["exp"]
    if type(issued) is not int or type(expires) is not int or expires != issued + LIFETIME_S:
        raise TicketRefused(TicketFault.MALFORMED, f"its lifetime is not exactly {LIFETIME_S} s")
    if not issued - SKEW_S <= now_s < expires:
        raise TicketRefused(
            TicketFault.EXPIRED,
            f"it is valid for {LIFETIME_S} s from {issued} s, but the time is {now_s:.0f} s: request a new one",
        )
    if not (isinstance(claims["sid"], str) and claims["sid"] == claims["jti"] and isinstance(claims["sub"], str)):
        raise TicketRefused(TicketFault.MALFORMED, "its sid, jti or sub is wrong")
    try:
        request = parse_request(claims["request"])
        one_use_key = base64url_decode(claims["epk"])
        read_point(one_use_key)
    except (Refused, ValueError, TypeError, AttributeError) as error:
        raise TicketRefused(TicketFault.MALFORMED, "its request or its one-use key is malformed") from error
    if request.op != claims["op"]:
        raise TicketRefused(TicketFault.MALFORMED, "its op does not match its request")
    return Ticket(
        tunnel_id=claims["sid"],
        node_id=node_id,
        issuer=issuer,
        opened_by=claims["sub"],
        request=request,
        one_use_key=one_use_key,
        issued_at_s=issued,
    )


def read_point(point: bytes) -> ec.EllipticCurvePublicKey:
    """Return the key of an uncompressed P-256 point. Raises ValueError for anything else."""
    if len(point) != EPK_BYTES:
        raise ValueError(f"a point has {EPK_BYTES} bytes, not {len(point)}")
    return ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), point)


def write_point(key: ec.EllipticCurvePublicKey) -> bytes:
    """Return the uncompressed point of a key."""
    return key.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)


def _audience(node_id: str) -> str:
    return f"node:{node_id}"


def _key_id(key: ec.EllipticCurvePublicKey) -> str:
    return certificates.spki_sha256(key)


def _keys(key_set: str) -> dict[str, ec.EllipticCurvePublicKey]:
    """Return the P-256 keys of a key set by their computed ids. The `kid` fields in the set are ignored."""
    found = {}
    for entry in json.loads(key_set)["keys"]:
        if (entry.get("kty"), entry.get("crv")) != ("EC", "P-256"):
            continue
        x, y = (int.from_bytes(base64url_decode(entry[name]), "big") for name in ("x", "y"))
        key = ec.EllipticCurvePublicNumbers(x, y, ec.SECP256R1()).public_key()
        found[_key_id(key)] = key
    return found
