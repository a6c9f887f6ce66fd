"""Statements of a TPM with any attributes, also those that a TPM would never sign: made from keys in memory."""

from __future__ import annotations

import hashlib

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from bettercompute.pki import tpm
from bettercompute.pki.certificates import CertificateAuthority
from bettercompute.pki.tpm import BOUND_TO_TPM, CURVE_P256, Algorithm, Attribute, with_size_prefix
from bettercompute.protocol import messages
from tests.swtpm import endorse

SIGNS = BOUND_TO_TPM | Attribute.SIGN
ATTESTS = SIGNS | Attribute.RESTRICTED


def uint16(*numbers: int) -> bytes:
    return b"".join(number.to_bytes(2, "big") for number in numbers)


def public_area(key: ec.EllipticCurvePublicKey, attributes: int) -> bytes:
    numbers = key.public_numbers()
    head = uint16(Algorithm.ECC, Algorithm.SHA256) + attributes.to_bytes(4, "big") + with_size_prefix(b"")
    scheme = uint16(Algorithm.NULL, Algorithm.ECDSA, Algorithm.SHA256, CURVE_P256, Algorithm.NULL)
    return (
        head
        + scheme
        + with_size_prefix(numbers.x.to_bytes(32, "big"))
        + with_size_prefix(numbers.y.to_bytes(32, "big"))
    )


def attested(
    csr: bytes,
    key: ec.EllipticCurvePublicKey,
    attester: ec.EllipticCurvePrivateKey,
    *,
    attributes: int = SIGNS,
    attester_attributes: int = ATTESTS,
    magic: int = 0xFF544347,
    certified: bytes | None = None,
) -> messages.KeyAttestation:
    """Say that `attester` has certified `key` for a request."""
    public = public_area(key, attributes)
    name = uint16(Algorithm.SHA256) + hashlib.sha256(certified or public).digest()
    certification = (
        magic.to_bytes(4, "big")
        + uint16(0x8017)
        + with_size_prefix(name)
        + with_size_prefix(hashlib.sha256(csr).digest())
        + bytes(25)
        + with_size_prefix(name)
        + with_size_prefix(name)
    )
    r, s = decode_dss_signature(attester.sign(certification, ec.ECDSA(hashes.SHA256())))
    halves = with_size_prefix(r.to_bytes(32, "big")) + with_size_prefix(s.to_bytes(32, "big"))
    return messages.KeyAttestation(
        attestation_public=public_area(attester.public_key(), attester_attributes),
        key_public=public,
        certification=certification,
        signature=uint16(Algorithm.ECDSA, Algorithm.SHA256) + halves,
    )


class SoftTpm:
    """A TPM in memory: it certifies keys that it has not made, and opens credentials."""

    def __init__(self, manufacturer: CertificateAuthority) -> None:
        self.endorsement_key = rsa.generate_private_key(65537, 2048)
        self.attester = ec.generate_private_key(ec.SECP256R1())
        self.certificate = endorse(manufacturer, self.endorsement_key.public_key())

    @property
    def ek_sha256(self) -> str:
        return tpm.endorsement_sha256(self.endorsement_key.public_key())

    def evidence(self, csr: bytes, key: ec.EllipticCurvePublicKey, **changes: int) -> messages.TpmEvidence:
        return messages.TpmEvidence(
            endorsement_certificates=[self.certificate], key_attestation=attested(csr, key, self.attester, **changes)
        )

    def opened(self, challenge: messages.TpmChallenge) -> bytes:
        """Return the answer to a challenge: what the specification calls ActivateCredential."""
        sha256 = hashes.SHA256()
        oaep = padding.OAEP(mgf=padding.MGF1(algorithm=sha256), algorithm=sha256, label=b"IDENTITY\0")
        seed = self.endorsement_key.decrypt(challenge.encrypted_seed, oaep)
        name = tpm.read_public(public_area(self.attester.public_key(), ATTESTS)).name
        encrypted = challenge.credential[2 + 32 :]
        cipher = Cipher(algorithms.AES(tpm._derive_key(seed, b"STORAGE", name, bits=128)), modes.ECB()).encryptor()
        blocks = [encrypted[at : at + 16] for at in range(0, len(encrypted), 16)]
        plain = b""
        for previous, block in zip([bytes(16), *blocks], blocks, strict=False):
            plain += bytes(a ^ b for a, b in zip(cipher.update(previous), block, strict=False))
        return challenge.head + plain[2:]
