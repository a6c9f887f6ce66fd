"""Read a signed message with one signer and SHA-256 (CMS SignedData, RFC 5652), as AWS signs identity documents.

`cryptography` makes such messages but does not verify them, and AWS writes BER with indefinite lengths, not DER. No
algorithm or certificate that the message names is used: the caller verifies it with its own keys.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

DEPTH_MAX = 16  # AWS messages are 10 levels deep

_OCTETS, _SET, _SIGNED_ATTRIBUTES = 0x04, 0x31, 0xA0
_CONSTRUCTED = 0x20
_INDEFINITE = 0x80
_END_OF_CONTENT = b"\0\0"
# The attribute message-digest (section 11.2) in DER, without the 32-byte digest that ends it.
_DIGEST_ATTRIBUTE = bytes.fromhex("302f 06092a864886f70d010904 3122 0420")


@dataclass(frozen=True, slots=True, kw_only=True)
class SignedMessage:
    """A parsed message. Its content can be trusted only if `signature` verifies for `signed`."""

    content: bytes
    signed: bytes
    """The bytes that the signature covers: attributes that include the digest of `content`."""
    signature: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class _Element:
    encoded: bytes
    content: bytes
    """For a constructed element: the contents of its children, joined."""
    children: tuple[_Element, ...] = ()


def parse(data: bytes) -> SignedMessage:
    """Parse a message whose signed attributes hold the digest of its content. Raises `ValueError` for any other."""
    _, wrapped = _read(data, depth=0).children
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


def _read(data: bytes, *, depth: int) -> _Element:
    """Return the element at the start of `data`."""
    if depth > DEPTH_MAX:
        raise ValueError(f"it nests more than {DEPTH_MAX} elements")
    tag, length = data[:2]
    offset, indefinite = 2, length == _INDEFINITE
    if length > _INDEFINITE:
        offset += length - _INDEFINITE
        length = int.from_bytes(data[2:offset], "big")
    end = len(data) if indefinite else offset + length
    if end > len(data) or (indefinite and not tag & _CONSTRUCTED):
        raise ValueError("an element is truncated")
    if not tag & _CONSTRUCTED:
        return _Element(encoded=data[:end], content=data[offset:end])
    children: list[_Element] = []
    while not (data.startswith(_END_OF_CONTENT, offset) if indefinite else offset == end):
        children.append(_read(data[offset:end], depth=depth + 1))
        offset += len(children[-1].encoded)
    return _Element(
        encoded=data[: offset + len(_END_OF_CONTENT) if indefinite else end],
        content=b"".join(child.content for child in children),
        children=tuple(children),
    )
