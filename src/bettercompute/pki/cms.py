"""Read a signed message with one signer and SHA-256 (CMS SignedData, RFC 5652), as AWS signs identity documents.

`cryptography` makes such messages but does not verify them, and AWS writes BER with indefinite lengths, not DER. No
algorithm or certificate that the message names is used: the caller verifies it with its own keys.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

from bettercompute.pki import ber

DEPTH_MAX = 16  # AWS messages are 10 levels deep

_OCTETS, _SET, _SIGNED_ATTRIBUTES = 0x04, 0x31, 0xA0
# The attribute message-digest (section 11.2) in DER, without the 32-byte digest that ends it.
_DIGEST_ATTRIBUTE = bytes.fromhex("302f 06092a864886f70d010904 3122 0420")


@dataclass(frozen=True, slots=True, kw_only=True)
class SignedMessage:
    """A parsed message. Its content can be trusted only if `signature` verifies for `signed`."""

    content: bytes
    signed: bytes
    """The bytes that the signature covers: attributes that include the digest of `content`."""
    signature: bytes


def parse(data: bytes) -> SignedMessage:
    """Parse a message whose signed attributes hold the digest of its content. Raises `ValueError` for any other."""
    _, wrapped = ber.read(data, depth_max=DEPTH_MAX).children
    (signed_data,) = wrapped.children
    _, _, encapsulated, *_, signers = signed_data.children
    _, payload = encapsulated.children
    (signer,) = signers.children
    _, _, _, attributes, _, signature, *_ = signer.children
    if (attributes.encoded[0], signature.encoded[0]) != (_SIGNED_ATTRIBUTES, _OCTETS):
        raise ValueError("it has no signed attributes")
    digest = _DIGEST_ATTRIBUTE + hashlib.sha256(payload.content).digest()
    if not any(attribute.encoded == digest for attribute in attributes.children):
        raise ValueError("its content does not match the signed SHA-256")
    # Section 5.4: the signature covers the attributes with their tag replaced by that of a SET.
    signed = bytes([_SET]) + attributes.encoded[1:]
    return SignedMessage(content=payload.content, signed=signed, signature=signature.content)
