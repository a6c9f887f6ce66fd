"""Agree with the node on the checksum that finds damage in the bytes that `cp` sends.

The tunnel keeps attackers out, so the checksum need only detect accidental damage. GMAC with a fixed key works like a
128-bit CRC, and is much faster than SHA-256. Anybody can forge it, so it is never used to skip sending a file.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Final, Protocol

from bettercompute.cli.copy_dialogue import Dialogue
from bettercompute.cli.copy_resuming import DIGEST_FUNCTION

__all__: list[str] = []

_KEY: Final = bytes(16)
_NONCE: Final = bytes(12)
# A test vector: the node uses GMAC only if its `openssl` computes this value for a single newline.
_GMAC_OF_NEWLINE: Final = "187BC2F1CC922C9EEC6FEFBF89393DA7"

CHECKSUM: Final = r"([0-9a-f]{64}|[0-9A-F]{32})\b.*"
"""Matches what `$checksum` prints."""
CHECKSUM_FUNCTIONS: Final = f"""{DIGEST_FUNCTION}\
checksum=digest
gmac() {{ openssl mac -cipher AES-128-GCM -macopt hexkey:{_KEY.hex()} -macopt hexiv:{_NONCE.hex()} GMAC; }}
agree() {{ [ "$(echo | gmac)" != {_GMAC_OF_NEWLINE} ] || checksum=gmac; echo $checksum; }} 2>/dev/null
"""
"""Shell functions for the node. `$checksum` names the one in use: `digest` (SHA-256), until `agree` picks `gmac`."""


class Checksum(Protocol):
    """The checksum of one stream."""

    def update(self, data: bytes, /) -> None:
        """Add bytes."""

    def hexdigest(self) -> str:
        """End the stream, and return the checksum as the node prints it."""


def negotiate_checksum(dialogue: Dialogue) -> Callable[[], Checksum]:
    """Switch the script from SHA-256 to GMAC if its node has OpenSSL 3. Return the agreed checksum's constructor."""
    dialogue.request("agree")
    if dialogue.answer("(gmac|digest)") == ("gmac",):
        return _Gmac
    return hashlib.sha256


class _Gmac:
    """A `Checksum` by GMAC: the tag of AES-GCM over data that is authenticated, and not encrypted."""

    def __init__(self) -> None:
        # Imported late: the copy of a small file must start fast.
        from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

        self._context = Cipher(algorithms.AES(_KEY), modes.GCM(_NONCE)).encryptor()

    def update(self, data: bytes, /) -> None:
        self._context.authenticate_additional_data(data)

    def hexdigest(self) -> str:
        self._context.finalize()
        return self._context.tag.hex().upper()
