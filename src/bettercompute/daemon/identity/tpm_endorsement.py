"""Collect this machine's endorsement key and the certificates for it, from the TPM or from a file."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import structlog
from cryptography.hazmat.primitives.asymmetric import rsa

from bettercompute.daemon.identity.tpm import Tpm
from bettercompute.pki import lenient_certificates
from bettercompute.pki.lenient_certificates import Summary
from bettercompute.pki.tpm import CHAIN_LENGTH_MAX
from bettercompute.protocol.statuses import Reason, refuse

__all__ = ["Endorsement", "read_certificate_file", "read_endorsement"]

_log = structlog.get_logger("bcd.join")


@dataclass(frozen=True, slots=True, kw_only=True)
class Endorsement:
    """What a machine shows of its TPM. The control plane decides whether that is enough."""

    key: rsa.RSAPublicKey
    chain: tuple[bytes, ...]
    """The certificate of the key, then those of its issuers."""
    issuer: str = ""
    """Who has certified the key. Empty: `problem` says why nobody has."""
    problem: str = ""


def read_endorsement(tpm: Tpm, *, configured: bytes) -> Endorsement:
    """Ask the TPM. `configured` holds certificates to use in place of the TPM's own."""
    key = tpm.endorsement_key()
    modulus = key.public_numbers().n.to_bytes(key.key_size // 8, "big")
    chain = lenient_certificates.split(configured) or tpm.endorsement_chain()
    if not chain:
        return Endorsement(key=key, chain=(), problem="the TPM has no certificate")
    for der in chain:
        # Manufacturers encode the key's algorithm in several ways, and a file may begin with the root.
        if (summary := _summary(der)) is not None and modulus in summary.key_der:
            issuers = (other for other in chain if other != der)
            return Endorsement(key=key, chain=(der, *issuers)[:CHAIN_LENGTH_MAX], issuer=summary.issuer)
    holder = "the file tpm.certificate" if configured else "the TPM"
    fault = "cannot be read" if _summary(chain[0]) is None else "is for another key"
    return Endorsement(key=key, chain=tuple(chain), problem=f"the certificate in {holder} {fault}")


def read_certificate_file(path: Path | None) -> bytes:
    """Return the certificates of a PEM or DER file in DER, one after the other. Damaged ones are logged and skipped."""
    if path is None:
        return b""
    try:
        entries = lenient_certificates.split(path.read_bytes())
    except OSError as error:
        raise refuse(Reason.INVALID_CONFIG, f"tpm.certificate {path} cannot be read: {error.strerror}") from None
    readable = [der for der in entries if _summary(der) is not None]
    fix = "download it again from the TPM's manufacturer"
    if not readable:
        raise refuse(Reason.INVALID_CONFIG, f"tpm.certificate {path} holds no PEM or DER certificate: {fix}")
    for number, der in enumerate(entries, start=1):
        if der not in readable:
            _log.warning(f"tpm.certificate {path}: certificate {number} cannot be read and is skipped: {fix}")
    return b"".join(readable)


def _summary(der: bytes) -> Summary | None:
    try:
        return lenient_certificates.summarize(der)
    except ValueError:
        return None
