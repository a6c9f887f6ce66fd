"""The interface of attestors: `examine` checks evidence without any effect, `redeem` uses it in a transaction.

Redeeming ends in a `Grant`, a refusal or a `Deferral`. After a deferral the caller repeats the same certificate
request, later or with the answer to a challenge. A deferral writes nothing, so unknown callers cannot create rows. See
docs/joining.md, "Other proofs than a token".
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Protocol

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.protocol import messages
from bettercompute.services.issuing import IssuedIdentity, Request
from bettercompute.store.database import Transaction


@dataclass(frozen=True, slots=True, kw_only=True)
class Grant:
    """What the evidence allows: who the node is, as what it joins, and who is answerable for it."""

    node_id: str
    site: str
    role: str
    tenant_controlled: bool
    allowed_kinds: tuple[str, ...] | None
    granted_by: str
    """For the audit log, for example `token/018f...`."""
    labels: Mapping[str, str] = field(default_factory=dict)
    """What the node is labelled with, beside the labels that it has."""
    attestation_key_sha256: str | None = None
    """The attestation key of the TPM that holds the node's key. Its certificate names it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Deferral:
    """Not yet. Without a challenge the caller waits `retry_after_s`, with one it answers at once."""

    reason: str
    message: str
    retry_after_s: int = 0
    challenge: bytes = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class Moment:
    """What a transaction knows of a Join beside the evidence."""

    now_ms: int
    """The database's time."""
    drawn_node_id: str
    """The node's, unless the evidence fixes one."""
    source: str
    """From where it was called."""


class VerifiedEvidence(Protocol):
    """Evidence that was examined and found good, and not used yet."""

    @property
    def sealed_to(self) -> ec.EllipticCurvePublicKey | None:
        """The key to which the secret was sealed. It selects the key that signs the answer. None: no secret."""
        ...

    async def redeem(self, transaction: Transaction, moment: Moment) -> Grant | IssuedIdentity | Deferral:
        """Use the evidence up, or refuse and say why.

        An `IssuedIdentity` is what the same request got before: it gets it again, and nothing happens.
        """
        ...


class Attestor(Protocol):
    """One way to be believed."""

    def examine(self, request: messages.JoinRequest, csr: Request, *, role: str) -> VerifiedEvidence:
        """Check the evidence as far as that needs no database; refuse and say what is wrong with it."""
        ...
