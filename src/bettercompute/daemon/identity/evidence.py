"""The evidence in a join request: one class for each attestor (a way to prove a machine's identity).

Each fills in its part of the request, and answers the challenge if its attestor sends one. Secrets are sealed:
encrypted for the control plane's JoinService and bound to this one certificate request. See docs/install/joining.md,
"Other proofs than a token".
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Protocol

from bettercompute.daemon.identity.tpm import Tpm
from bettercompute.daemon.identity.tpm_key import TpmKey
from bettercompute.errors import BetterComputeError, Refused
from bettercompute.pki import cloud_documents, join_token, lenient_certificates
from bettercompute.pki.identity import role_of
from bettercompute.pki.join_token import JOIN_TOKEN, JoinToken
from bettercompute.protocol import messages
from bettercompute.protocol.frames import decode_message
from bettercompute.protocol.limits import MAX_JOIN_BYTES
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.world import Clock

PROVISIONED = "provisioned"
DISCOVERY = "discovery"
TPM = "tpm"
CLOUD = cloud_documents.ATTESTOR


class Evidence(Protocol):
    """The evidence for one attestor."""

    @property
    def attestor(self) -> str:
        """The attestor that verifies it."""
        ...

    def show(self, request: messages.JoinRequest) -> None:
        """Fill in the attestor and its evidence. The request already has its CSR and its role."""
        ...

    def answer(self, challenge: bytes, request: messages.JoinRequest) -> bytes:
        """Return the answer to a challenge, for the request that `show` filled in."""
        ...

    def cures(self, error: BetterComputeError) -> bool:
        """Return whether to retry at once, because the refusal supplies missing data such as the server time."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenEvidence:
    """The secret of a join token, sealed."""

    token: JoinToken = field(repr=False)
    clock: Clock
    attestor: str = JOIN_TOKEN

    def show(self, request: messages.JoinRequest) -> None:
        """Seal the secret for this request."""
        request.attestor = self.attestor
        request.sealed_token = join_token.seal_proof(
            self.token.secret,
            join_encryption_key=self.token.join_encryption_key,
            csr_der=request.csr,
            role=required_role(request.role),
            now_ms=self.clock.now_ms(),
        )

    def answer(self, challenge: bytes, request: messages.JoinRequest) -> bytes:  # noqa: ARG002 - interface
        """Refuse: this attestor sends no challenge."""
        raise unsupported_challenge(self.attestor)

    def cures(self, error: BetterComputeError) -> bool:  # noqa: ARG002 - interface
        """Return False: the evidence does not depend on the refusal."""
        return False


@dataclass(frozen=True, slots=True, kw_only=True)
class SealedEvidence:
    """A secret that is sealed again for a challenge: a provisioned credential, or a boot script's assertion."""

    token: JoinToken = field(repr=False)
    clock: Clock
    attestor: str
    assertion: bytes = field(default=b"", repr=False)
    """For `discovery`: the assertion that the site agent has signed."""

    def show(self, request: messages.JoinRequest) -> None:
        """Add the assertion, and the secret sealed for this request."""
        request.attestor, request.evidence = self.attestor, self.assertion
        request.sealed_token = self._seal(request)

    def answer(self, challenge: bytes, request: messages.JoinRequest) -> bytes:
        """Seal the secret for this challenge."""
        sealed = self._seal(request, challenge=challenge)
        return messages.SealedChallengeAnswer(challenge=challenge, sealed_secret=sealed).SerializeToString()

    def cures(self, error: BetterComputeError) -> bool:  # noqa: ARG002 - interface
        """Return False: the evidence does not depend on the refusal."""
        return False

    def _seal(self, request: messages.JoinRequest, *, challenge: bytes = b"") -> str:
        return join_token.seal_proof(
            self.token.secret,
            join_encryption_key=self.token.join_encryption_key,
            csr_der=request.csr,
            role=required_role(request.role),
            now_ms=self.clock.now_ms(),
            challenge=challenge,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class TpmEvidence:
    """The TPM's attestation of the key that it generated.

    The join token has no secret. A sealed proof is still sent, to show which control-plane key the token pins.
    """

    token: JoinToken
    clock: Clock
    key: TpmKey
    tpm: Tpm
    certificate_der: bytes
    """The certificate of the endorsement key, then those of its issuers. Empty: there is none."""
    attestor: str = TPM
    endorsement_key_der: bytes = b""

    def show(self, request: messages.JoinRequest) -> None:
        """Have the TPM certify the key for this request."""
        TokenEvidence(token=self.token, clock=self.clock, attestor=self.attestor).show(request)
        request.evidence = messages.TpmEvidence(
            endorsement_certificates=lenient_certificates.split(self.certificate_der),
            endorsement_key=self.endorsement_key_der,
            key_attestation=self.key.attest(request.csr),
        ).SerializeToString()

    def answer(self, challenge: bytes, request: messages.JoinRequest) -> bytes:  # noqa: ARG002 - interface
        """Have the TPM decrypt the challenge (TPM2_ActivateCredential)."""
        decoded = decode_message(messages.TpmChallenge, challenge, limit=MAX_JOIN_BYTES)
        return decoded.head + self.tpm.open_credential(decoded.credential, decoded.encrypted_seed)

    def cures(self, error: BetterComputeError) -> bool:  # noqa: ARG002 - interface
        """Return False: the evidence does not depend on the refusal."""
        return False


@dataclass(frozen=True, slots=True, kw_only=True)
class CloudEvidence(TokenEvidence):
    """The document that a cloud has signed for this instance, sealed like a secret."""

    document: cloud_documents.Document
    attestor: str = CLOUD

    def show(self, request: messages.JoinRequest) -> None:
        """Seal the document for this request."""
        TokenEvidence.show(self, request)
        request.evidence = cloud_documents.seal(
            self.document, key=self.token.join_encryption_key, csr_der=request.csr, now_ms=self.clock.now_ms()
        )


def required_role(agent_role: messages.AgentRole.ValueType) -> str:
    """Return the name of the role in a request of this daemon."""
    role = role_of(agent_role)
    assert role is not None, "the role was checked when the request was made"
    return role


def unsupported_challenge(attestor: str) -> Refused:
    """Return the error for a challenge that this version cannot answer."""
    return refuse(
        Reason.ATTESTATION,
        f"the control plane sent a challenge for attestor {attestor}, which this bcd cannot answer: upgrade bcd",
    )
