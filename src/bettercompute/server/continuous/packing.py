"""Pack and unpack a *chunk*: one uploaded file of the continuous backup.

The data is compressed with gzip. An Ed25519 signature of the chunk's name and the compressed data is appended. If there
is a recovery key, an age public key, the result is encrypted for it.

Anybody can encrypt for a public key, so only the signature shows who wrote a chunk. Chunks of format 1 are unsigned.
"""

from __future__ import annotations

import gzip
import zlib
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

import pyrage
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server.continuous.catalog import Chunk

__all__: list[str] = []

_SIGNATURE_BYTES: Final = 64


def pack(chunk: Chunk, data: bytes, *, key: Ed25519PrivateKey, recovery_key: str) -> bytes:
    """Return the bytes to store."""
    # Large chunks come when the server is busy, and get the fastest compression.
    packed = gzip.compress(data, compresslevel=1 if len(data) > 1 << 20 else 6)
    packed += key.sign(_signed(chunk, packed))
    if recovery_key:
        packed = pyrage.encrypt(packed, [pyrage.x25519.Recipient.from_str(recovery_key)])
    return packed


def unpack(chunk: Chunk, stored: bytes, *, identities: Sequence[Any], signer: bytes | None) -> bytes:
    """Return a chunk's data. Without `signer`, its signature is not checked."""
    if identities and not chunk.is_encrypted:  # anybody who can write to the target could have made it
        raise refuse(Reason.CONFLICT, f"{chunk.name} is not encrypted: if you expect that, leave --recovery-key out")
    try:
        packed = pyrage.decrypt(stored, list(identities)) if chunk.is_encrypted else stored
        if signer is not None:
            packed, signature = packed[:-_SIGNATURE_BYTES], packed[-_SIGNATURE_BYTES:]
            Ed25519PublicKey.from_public_bytes(signer).verify(signature, _signed(chunk, packed))
    except pyrage.DecryptError:
        problem = "the backup is encrypted for another key" if identities else "the backup is encrypted"
        fix = "give --recovery-key FILE, with the secret half of the key that `db continuous enable` had"
        raise refuse(Reason.BAD_REQUEST, f"{problem}: {fix}") from None
    except InvalidSignature:
        server = chunk.series.partition("/")[0]
        fix = f"each server has its own, so give the one of server {server}; if you did, the file is forged"
        raise refuse(Reason.CONFLICT, f"{chunk.name} is not from this signer, so nothing was restored: {fix}") from None
    return zlib.decompress(packed, wbits=31)  # gzip format; unlike `gzip`, zlib ignores a trailing signature


def _signed(chunk: Chunk, compressed: bytes) -> bytes:
    """Return the bytes to sign, without the digest in the name, because the digest covers the signature."""
    return f"{replace(chunk, digest='').name}\n".encode() + compressed
