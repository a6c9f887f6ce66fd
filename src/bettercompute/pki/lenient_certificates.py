"""Find certificates in files and TPMs, and name them, without insisting on strict DER. Nothing here verifies.

`cryptography` refuses what manufacturers of TPMs really issue: Nuvoton's names have an unsorted set, and Intel spells
out default values. A signature covers those bytes, so they are passed on as they are and never encoded again.
"""

from __future__ import annotations

import base64
import re
from dataclasses import dataclass

from cryptography import x509

from bettercompute.pki import ber
from bettercompute.pki.certificates import CERTIFICATE_BYTES_MAX

__all__ = ["AnyCertificate", "Summary", "split", "summarize"]

AnyCertificate = x509.Certificate | bytes
"""A certificate, or the bytes of one that only OpenSSL reads."""

_DEPTH_MAX = 8  # the parameters of RSA-PSS are 6 levels deep
_NAME_CHARS_MAX = 300
_VERSION_TAG, _BMP_STRING = 0xA0, 0x1E
_SEQUENCE_STARTS = (b"\x30\x81", b"\x30\x82")  # with a length of one or two bytes
_PEM_BODY = re.compile(rb"-----BEGIN (?:X509 )?CERTIFICATE-----([^-]*)")
_ATTRIBUTE_NAMES = {
    bytes([0x55, 0x04, number]): name for number, name in {3: "CN", 6: "C", 7: "L", 8: "ST", 10: "O", 11: "OU"}.items()
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Summary:
    """What a certificate claims. The names are for people, in the order of RFC 4514."""

    issuer: str
    subject: str
    key_der: bytes
    """The SubjectPublicKeyInfo."""


def split(data: bytes) -> list[bytes]:
    """Return the entries of PEM text, or of DER certificates that follow each other and may end in padding.

    A damaged entry keeps its place, so that a message can give its number.
    """
    entries = []
    while data.startswith(_SEQUENCE_STARTS):
        header_bytes = 2 + data[1] - 0x80
        end = header_bytes + int.from_bytes(data[2:header_bytes], "big")
        entries.append(data[:end])
        data = data[end:]
    # Windows saves text as UTF-16, and Google publishes its certificates as JSON strings.
    text = data.replace(b"\0", b"").replace(rb"\n", b"\n").replace(rb"\u003d", b"=")
    return entries or [_decode(body) for body in _PEM_BODY.findall(text)]


def summarize(der: bytes) -> Summary:
    """Return the names and the key of a certificate. Raises `ValueError` for anything else."""
    if len(der) > CERTIFICATE_BYTES_MAX:
        raise ValueError(f"it has {len(der)} bytes, the limit is {CERTIFICATE_BYTES_MAX}")
    try:
        signed, _, _ = ber.read(der, depth_max=_DEPTH_MAX).children
        _, _, issuer, _, subject, key, *_ = (field for field in signed.children if field.encoded[0] != _VERSION_TAG)
        return Summary(issuer=_name(issuer), subject=_name(subject), key_der=key.encoded)
    except ValueError:
        raise ValueError("it is truncated, or not a certificate") from None


def _decode(body: bytes) -> bytes:
    try:
        return base64.b64decode(body)
    except ValueError:
        return b""


def _name(name: ber.Element) -> str:
    parts = ("+".join(map(_attribute, part.children)) for part in reversed(name.children))
    return ",".join(parts)[:_NAME_CHARS_MAX]


def _attribute(attribute: ber.Element) -> str:
    kind, value = attribute.children
    text = value.content.decode("utf-16-be" if value.encoded[0] == _BMP_STRING else "utf-8", errors="replace")
    escaped = re.sub(r'[,+"\\<>;]', r"\\\g<0>", "".join(filter(str.isprintable, text)))
    return f"{_ATTRIBUTE_NAMES.get(kind.content, kind.content.hex())}={escaped}"
