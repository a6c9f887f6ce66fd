"""The rotation schedule of the keys that sign workload tokens.

A key is published an hour before its first use, because verifiers cache the key set. It stays published for two hours
after its last use, because tokens are valid for one hour.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Final

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.pki import keyfiles

HOUR_S: Final = 3_600
# How long a key is published before it starts to sign.
PUBLISHED_BEFORE_USE_S: Final = HOUR_S
# The age at which a key gets a successor.
ROTATION_PERIOD_S: Final = 90 * 24 * HOUR_S
# How long a key stays published after its successor has started to sign.
KEPT_S: Final = 2 * HOUR_S


@dataclass(frozen=True, slots=True)
class TokenKey:
    """A signing key and its creation time."""

    key: ec.EllipticCurvePrivateKey = field(repr=False)
    made_at_s: int


def renewed(
    keys: Sequence[TokenKey], *, now_s: int, make: Callable[[], ec.EllipticCurvePrivateKey]
) -> tuple[TokenKey, ...]:
    """Return the keys to publish now, oldest first. Add a new key if one is due."""
    published = [
        entry
        for entry, successor in zip_longest(keys, keys[1:])
        if successor is None or now_s < successor.made_at_s + PUBLISHED_BEFORE_USE_S + KEPT_S
    ]
    if not published or now_s >= published[-1].made_at_s + ROTATION_PERIOD_S:
        published.append(TokenKey(make(), now_s))
    return tuple(published)


def signing_key(keys: Sequence[TokenKey], *, now_s: int) -> TokenKey:
    """Return the newest key that has been published for long enough. The very first key is used at once."""
    usable = [entry for entry in keys if now_s >= entry.made_at_s + PUBLISHED_BEFORE_USE_S]
    return usable[-1] if usable else keys[0]


def write_keys(keys: Sequence[TokenKey]) -> bytes:
    """Serialize the keys for storage."""
    rows = [{"made_at_s": entry.made_at_s, "pem": keyfiles.key_to_pem(entry.key).decode()} for entry in keys]
    return json.dumps(rows).encode()


def read_keys(stored: bytes) -> tuple[TokenKey, ...]:
    """Return the keys that `write_keys` has written."""
    return tuple(
        TokenKey(keyfiles.key_from_pem(row["pem"].encode(), name="a stored signing key"), int(row["made_at_s"]))
        for row in json.loads(stored)
    )
