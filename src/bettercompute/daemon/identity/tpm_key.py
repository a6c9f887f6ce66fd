"""A node key held by the TPM, as a drop-in replacement for a key in memory.

It can sign wherever `cryptography` accepts a private key. Its file has the form `TSS2 PRIVATE KEY` (ASN.1 Specification
for TPM 2.0 Key Files), which tpm2-openssl reads for TLS. The file works only with the TPM that made it.
"""

from __future__ import annotations

import base64
import hashlib
import textwrap
from pathlib import Path
from typing import NoReturn

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import Prehashed, encode_dss_signature

from bettercompute.daemon.identity.tpm import OWNER, KeyBlob, Tpm
from bettercompute.pki import keyfiles
from bettercompute.pki.identity_file import damaged_error
from bettercompute.pki.tpm import Reader, read_public, with_size_prefix
from bettercompute.protocol import messages

# What `cryptography` signs.
Buffer = bytes | bytearray | memoryview

_BEGIN = b"-----BEGIN TSS2 PRIVATE KEY-----\n"
_END = b"-----END TSS2 PRIVATE KEY-----\n"
_SEQUENCE, _BOOLEAN, _INTEGER, _OCTETS, _OBJECT, _EMPTY_PASSWORD = 0x30, 0x01, 0x02, 0x04, 0x06, 0xA0
_LOADABLE_KEY = bytes.fromhex("6781050a0103")  # 2.23.133.10.1.3


class TpmKey(ec.EllipticCurvePrivateKey):
    """A P-256 key in a TPM. Signing blocks for as long as the TPM takes."""

    def __init__(self, tpm: Tpm, blob: KeyBlob) -> None:
        self._tpm = tpm
        self._blob = blob
        self._public_key = read_public(blob.public).key

    @property
    def device(self) -> Path:
        """The TPM's device."""
        return self._tpm.device

    def check(self) -> None:
        """Refuse with TPM_UNUSABLE if this machine's TPM cannot use the key."""
        self._tpm.sign(self._blob, bytes(hashlib.sha256().digest_size))

    def attest(self, csr_der: bytes) -> messages.KeyAttestation:
        """Have the TPM certify this key for a certificate request."""
        return self._tpm.attest(self._blob, csr_der=csr_der)

    def sign(self, data: Buffer, signature_algorithm: ec.EllipticCurveSignatureAlgorithm) -> bytes:
        """Sign with ECDSA and SHA-256."""
        algorithm = signature_algorithm.algorithm
        prehashed = isinstance(algorithm, Prehashed)
        assert prehashed or isinstance(algorithm, hashes.SHA256), "all our signatures use SHA-256"
        return encode_dss_signature(
            *self._tpm.sign(self._blob, bytes(data) if prehashed else hashlib.sha256(data).digest())
        )

    def public_key(self) -> ec.EllipticCurvePublicKey:
        """Return the public key."""
        return self._public_key

    @property
    def curve(self) -> ec.EllipticCurve:
        """The curve, P-256."""
        return self._public_key.curve

    @property
    def key_size(self) -> int:
        """The size in bits."""
        return self.curve.key_size

    def private_bytes(
        self,
        encoding: serialization.Encoding,
        format: serialization.PrivateFormat,  # noqa: A002 - the base class's parameter name
        encryption_algorithm: serialization.KeySerializationEncryption,
    ) -> bytes:
        """Return the content of the key's file, whose private part only the TPM can read."""
        del format, encryption_algorithm  # the TPM has one format, and has encrypted the key
        assert encoding is serialization.Encoding.PEM, "key files are PEM"
        parts = (
            _element(_OBJECT, _LOADABLE_KEY),
            _element(_EMPTY_PASSWORD, _element(_BOOLEAN, b"\xff")),
            _element(_INTEGER, OWNER.to_bytes(4, "big")),
            _element(_OCTETS, with_size_prefix(self._blob.public)),
            _element(_OCTETS, with_size_prefix(self._blob.private)),
        )
        text = base64.b64encode(_element(_SEQUENCE, b"".join(parts))).decode("ascii")
        return _BEGIN + "\n".join(textwrap.wrap(text, 64)).encode() + b"\n" + _END

    def exchange(
        self,
        algorithm: ec.ECDH,  # noqa: ARG002 - required by the base class
        peer_public_key: ec.EllipticCurvePublicKey,  # noqa: ARG002 - as above
    ) -> NoReturn:
        """Refuse: the key only signs."""
        raise AssertionError("a node key only signs")

    def private_numbers(self) -> NoReturn:
        """Refuse: the private key does not leave the TPM."""
        raise AssertionError("a key does not leave its TPM")

    def __copy__(self) -> TpmKey:
        return self

    def __deepcopy__(self, memo: dict[int, object]) -> TpmKey:
        return self


def attestation_of(key: ec.EllipticCurvePrivateKey, csr_der: bytes) -> bytes:
    """Return the serialized KeyAttestation of a certificate request's key. Empty for a key outside a TPM."""
    return key.attest(csr_der).SerializeToString() if isinstance(key, TpmKey) else b""


def read_key(data: bytes, *, name: str, tpm: Tpm) -> ec.EllipticCurvePrivateKey:
    """Return the key of a PEM file, which may be in the TPM. `name` identifies the file in errors."""
    if not data.startswith(_BEGIN):
        return keyfiles.key_from_pem(data, name=name)
    try:
        der = base64.b64decode(data.removeprefix(_BEGIN).partition(b"-----")[0])
        content = Reader(_content(Reader(der), _SEQUENCE))
        for tag in (_OBJECT, _EMPTY_PASSWORD, _INTEGER):
            _content(content, tag)
        public, private = (Reader(_content(content, _OCTETS)).sized() for _ in range(2))
        return TpmKey(tpm, KeyBlob(public=public, private=private))
    except ValueError as error:
        raise damaged_error(name, f"it is not a TPM key: {error}") from None


def _element(tag: int, content: bytes) -> bytes:
    """Return one element in DER."""
    if len(content) < 0x80:
        return bytes([tag, len(content)]) + content
    return (
        bytes([tag, 0x82]) + with_size_prefix(content)
        if len(content) > 0xFF
        else bytes([tag, 0x81, len(content)]) + content
    )


def _content(reader: Reader, tag: int) -> bytes:
    """Return the content of the next element in DER, which must have this tag."""
    found, length = reader.take(2)
    if found != tag:
        raise ValueError(f"it has an element {found:#x} in the place of {tag:#x}")
    return reader.take(int.from_bytes(reader.take(length - 0x80), "big") if length >= 0x80 else length)
