"""Verify a certificate chain with OpenSSL, which checks signatures over the bytes as they were issued.

This is for the certificates of TPMs: `cryptography` reads only strict DER, and refuses the critical policies that
STMicroelectronics and Intel give their authorities. Only the control plane has pyOpenSSL, so import this module late.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime

from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, load_der_public_key
from OpenSSL import crypto

from bettercompute.pki import lenient_certificates
from bettercompute.pki.lenient_certificates import AnyCertificate

__all__ = ["ChainError", "NotValidNowError", "load", "verify"]

_NOT_YET_VALID, _EXPIRED = 9, 10  # X509_V_ERR_CERT_NOT_YET_VALID, X509_V_ERR_CERT_HAS_EXPIRED


class ChainError(Exception):
    """The chain does not lead to a root. The text is OpenSSL's reason, and the certificate that it is about."""


class NotValidNowError(ChainError):
    """A certificate of the chain has expired, or is not valid yet."""


def load(der: bytes) -> crypto.X509:
    """Parse a certificate. Raises `ValueError` for anything else."""
    lenient_certificates.summarize(der)  # bounds its size, and makes sure that an error can name it
    try:
        certificate = crypto.load_certificate(crypto.FILETYPE_ASN1, der)
        certificate.get_pubkey()  # parsed on first use
    except crypto.Error:
        raise ValueError("it is not a certificate with a known kind of key") from None
    return certificate


def verify(chain_der: Sequence[bytes], *, roots: Sequence[AnyCertificate], now_ms: int) -> PublicKeyTypes:
    """Return the key of the first certificate, if the others lead from it to a root, in any order.

    A root need not be self-signed. Raises `ChainError`, or `ValueError` if the first certificate cannot be read.
    """
    leaf = load(chain_der[0])
    store = crypto.X509Store()  # a new one each time, because a store keeps the first time that it is given
    store.set_flags(crypto.X509StoreFlags.PARTIAL_CHAIN)
    store.set_time(datetime.fromtimestamp(now_ms / 1000, UTC))
    for root in _load_roots(tuple(roots)):
        store.add_cert(root)
    try:
        crypto.X509StoreContext(store, leaf, _readable(chain_der[1:])).verify_certificate()
        return load_der_public_key(crypto.dump_publickey(crypto.FILETYPE_ASN1, leaf.get_pubkey()))
    except crypto.X509StoreContextError as error:
        raise _explain(error) from None
    except crypto.Error:
        raise ValueError("OpenSSL cannot use its key") from None


@functools.lru_cache(maxsize=1)  # a bundle has hundreds of roots, and anybody may ask to join
def _load_roots(roots: tuple[AnyCertificate, ...]) -> list[crypto.X509]:
    return _readable([root if isinstance(root, bytes) else root.public_bytes(Encoding.DER) for root in roots])


def _readable(entries: Sequence[bytes]) -> list[crypto.X509]:
    found = []
    for der in entries:
        with suppress(ValueError):  # the chain may not need it
            found.append(load(der))
    return found


def _explain(error: crypto.X509StoreContextError) -> ChainError:
    code, depth, reason = error.errors
    certificate = error.certificate
    try:
        summary = lenient_certificates.summarize(crypto.dump_certificate(crypto.FILETYPE_ASN1, certificate))
    except crypto.Error:
        return ChainError(f"OpenSSL says {reason!r}")
    which = f"the certificate of {summary.subject!a} by {summary.issuer!a}" if depth else "its certificate"
    if code in {_NOT_YET_VALID, _EXPIRED}:
        begin, end = _day(certificate.get_notBefore()), _day(certificate.get_notAfter())
        return NotValidNowError(f"{which} is valid only from {begin} to {end}")
    return ChainError(f"OpenSSL says {reason!r} of {which}")


def _day(time: bytes | None) -> str:
    text = (time or b"").decode("ascii", errors="replace")
    return f"{text[:4]}-{text[4:6]}-{text[6:8]}"
