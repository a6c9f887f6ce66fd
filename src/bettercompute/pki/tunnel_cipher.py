"""Encrypt a tunnel's frames between the node and the API, so that a gateway can neither read nor inject data.

The node generates an AES-256-GCM key, encrypts it to the API's one-use public key in the tunnel's ticket, and signs it
with the node key. A frame's direction and sequence number form its nonce: an altered, repeated, reordered or missing
frame cannot be decrypted. See docs/reference/threat-model.md, "Tunnels".
"""

from __future__ import annotations

from enum import Enum
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from bettercompute.errors import Refused
from bettercompute.pki import jwe, signatures
from bettercompute.pki.tickets import LIFETIME_S, Ticket, read_point
from bettercompute.protocol import messages
from bettercompute.protocol.envelopes import tunnel_key_input
from bettercompute.protocol.frames import decode_message
from bettercompute.protocol.limits import KIB
from bettercompute.protocol.statuses import Reason, refuse

KEY_BYTES: Final = 32

TUNNEL_KEY: Final = jwe.SealedPurpose(
    typ="bctunnel+jwe",
    content_bytes_max=1 * KIB,
    lifetime_ms_max=LIFETIME_S * 1000,
    refused_as=Reason.BAD_PROOF,
    clock_checked=True,
)


class FrameDirection(Enum):
    """The direction of a frame. The value is the prefix of the frame's nonce."""

    TO_NODE = b"\x00\x00\x00\x01"
    FROM_NODE = b"\x00\x00\x00\x02"


class FrameSealer:
    """Encrypts the frames of one direction, in order."""

    def __init__(self, key: bytes, direction: FrameDirection) -> None:
        self._cipher = AESGCM(key)
        self._direction = direction.value
        self._sequence = 0

    def seal(self, frame: messages.TunnelFrame) -> bytes:
        """Encrypt `frame`, and return it wrapped in a serialized TunnelFrame."""
        nonce = self._direction + self._sequence.to_bytes(8, "big")
        self._sequence += 1
        sealed = self._cipher.encrypt(nonce, frame.SerializeToString(), None)
        return messages.TunnelFrame(sealed=sealed).SerializeToString()


class FrameOpener:
    """Decrypts the frames of one direction, in order."""

    def __init__(self, key: bytes, direction: FrameDirection) -> None:
        self._cipher = AESGCM(key)
        self._direction = direction.value
        self._sequence = 0

    def open(self, message: bytes) -> messages.TunnelFrame:
        """Return the frame in a serialized TunnelFrame.

        Refuses with BAD_PROOF unless this is the next frame that the other end encrypted.
        """
        outer = decode_message(messages.TunnelFrame, message)
        if outer.WhichOneof("frame") != "sealed":
            raise refuse(Reason.BAD_PROOF, "a tunnel frame is not encrypted: it was injected in transit")
        nonce = self._direction + self._sequence.to_bytes(8, "big")
        try:
            plain = self._cipher.decrypt(nonce, outer.sealed, None)
        except InvalidTag:
            raise refuse(Reason.BAD_PROOF, "a tunnel frame was altered, replayed or dropped in transit") from None
        self._sequence += 1
        return decode_message(messages.TunnelFrame, plain)


def offer_key(
    key: bytes, *, ticket: Ticket, compact_ticket: str, node_key: ec.EllipticCurvePrivateKey, now_ms: int
) -> messages.TunnelOpened:
    """Return the node's answer to a ticket: the tunnel's key, which only the ticket's issuer can read."""
    sealed = jwe.seal(
        read_point(ticket.one_use_key),
        TUNNEL_KEY,
        {"tunnel": ticket.tunnel_id, "key": jwe.base64url(key)},
        now_ms=now_ms,
        lifetime_ms=TUNNEL_KEY.lifetime_ms_max,
    )
    signed = tunnel_key_input(tunnel_id=ticket.tunnel_id, ticket=compact_ticket, key=sealed)
    return messages.TunnelOpened(tunnel_id=ticket.tunnel_id, key=sealed, node_sig=signatures.sign(node_key, signed))


def accept_key(
    opened: messages.TunnelOpened,
    *,
    tunnel_id: str,
    compact_ticket: str,
    one_use_key: ec.EllipticCurvePrivateKey,
    node_keys: list[ec.EllipticCurvePublicKey],
    now_ms: int,
) -> bytes:
    """Return the tunnel's key. `node_keys` are those of the node's valid certificates.

    Refuses with BAD_PROOF unless the node signed the answer for this ticket.
    """
    if not opened.key or not opened.HasField("node_sig"):
        raise refuse(
            Reason.BAD_PROOF,
            "the node opened the tunnel without a signed key, and tunnels are always encrypted: its daemon must set "
            "`key` and `node_sig` in `opened` (docs/internals/protocol-tunnels.md)",
        )
    signed = tunnel_key_input(tunnel_id=tunnel_id, ticket=compact_ticket, key=opened.key)
    signatures.verify_pinned(opened.node_sig, node_keys, signed)
    claims = jwe.unseal(one_use_key, TUNNEL_KEY, opened.key, now_ms=now_ms)
    try:
        key = jwe.base64url_decode(str(claims["key"]))
    except (KeyError, ValueError) as error:
        raise _no_key() from error
    if len(key) != KEY_BYTES or claims.get("tunnel") != tunnel_id:
        raise _no_key()
    return key


def _no_key() -> Refused:
    return refuse(Reason.BAD_PROOF, "the node's answer holds no key for this tunnel")
