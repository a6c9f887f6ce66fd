"""Attestor `tpm`: an operator has registered the machine's TPM, and that TPM has generated the node key.

The token is found by the SHA-256 of the TPM's endorsement key, so the machine needs no secret. The challenge is a
credential that only this TPM can decrypt. It holds an HMAC over the TPM's endorsement key and attestation key, so that
a machine cannot answer for another TPM. The node's certificate then names the attestation key, which must certify each
later node key. See docs/install/joining.md, "Other proofs than a token".
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from cryptography.hazmat.primitives.asymmetric import ec, rsa

from bettercompute.errors import Refused
from bettercompute.pki import join_challenge, tpm
from bettercompute.pki.join_challenge import JoinChallenge
from bettercompute.pki.lenient_certificates import AnyCertificate
from bettercompute.pki.tpm import PublicArea
from bettercompute.protocol import messages
from bettercompute.protocol.frames import decode_message
from bettercompute.protocol.limits import MAX_JOIN_BYTES
from bettercompute.protocol.statuses import Reason
from bettercompute.services.attestors.challenges import REASON_CHALLENGE, Challenges
from bettercompute.services.attestors.join_token import grant_of, require_previous_identity
from bettercompute.services.attestors.port import Deferral, Grant, JoinContext
from bettercompute.services.issuing import IssuedIdentity, Request, find_previous_identity
from bettercompute.store import tokens
from bettercompute.store.database import Transaction

NAME = "tpm"


@dataclass(frozen=True, slots=True, kw_only=True)
class TpmClaim:
    """`VerifiedEvidence` that a TPM generated the request's key."""

    endorsement_key: rsa.RSAPublicKey
    attestation_key: PublicArea
    request: Request
    role: str
    asked_node_id: str | None
    answered: JoinChallenge | None
    """The challenge that this request answers. None: the machine has not been challenged yet."""
    sealed_to: ec.EllipticCurvePublicKey
    """The join key of ours to which the machine has encrypted its token."""
    challenges: Challenges

    async def redeem(self, transaction: Transaction, context: JoinContext) -> Grant | IssuedIdentity | Deferral:
        """Find the token for this TPM, challenge the TPM, and use the token.

        A `Deferral` carries the challenge, and an `IssuedIdentity` answers a request that was granted before.
        """
        digest = tpm.endorsement_sha256(self.endorsement_key)
        try:
            expected = await tokens.expected(transaction, secret_sha256=bytes.fromhex(digest), attestor=NAME)
        except Refused as refusal:
            if refusal.reason != Reason.TOKEN_UNKNOWN:
                raise
            raise tpm.refuse_tpm(
                "it is not registered: run `better-compute join-tokens create --attestor tpm --node-id NODE "
                f"--ek-sha256 {digest}`"
            ) from None
        if self.answered is None:
            return self._challenge(now_ms=context.now_ms)
        await self.challenges.use(transaction, self.answered, context)
        # A machine cannot tell that its token was replaced, because all TPM tokens have the same text. So it may repeat
        # a request that the old token has already granted.
        issued = await find_previous_identity(
            transaction, node_id=expected.node_id, request=self.request, now_ms=context.now_ms
        )
        if issued is not None:
            return issued
        redeemed = await tokens.redeem(
            transaction,
            secret_sha256=bytes.fromhex(digest),
            csr_sha256=self.request.sha256,
            role=self.role,
            drawn_node_id=context.drawn_node_id,
            asked_node_id=self.asked_node_id,
            source=context.source,
            attestor=NAME,
        )
        if redeemed.again:  # this same request has redeemed the token before
            return await require_previous_identity(transaction, redeemed.node_id, self.request, now_ms=context.now_ms)
        return replace(grant_of(redeemed), attestation_key_sha256=self.attestation_key.sha256.hex())

    def _challenge(self, *, now_ms: int) -> Deferral:
        full_challenge = self.challenges.make(
            self.request,
            sealed_to=self.sealed_to,
            now_ms=now_ms,
            bound_data=_key_digests(self.endorsement_key, self.attestation_key),
        )
        # `head` is sent in the clear. `secret` is the challenge's HMAC, which only this TPM can decrypt.
        head, secret = join_challenge.split(full_challenge)
        credential, encrypted_seed = tpm.make_credential(
            self.endorsement_key,
            attestation_key=self.attestation_key,
            secret=secret,
            seed=self.challenges.world.ids.random_bytes(tpm.SEED_BYTES),
        )
        challenge = messages.TpmChallenge(head=head, credential=credential, encrypted_seed=encrypted_seed)
        return Deferral(
            reason=REASON_CHALLENGE,
            message=f"attestor {NAME} asks the TPM to open a credential",
            challenge=challenge.SerializeToString(),
        )


@dataclass(frozen=True, slots=True)
class TpmAttestor:
    """Verifies evidence from TPMs of the listed manufacturers."""

    challenges: Challenges
    manufacturers: Sequence[AnyCertificate]
    require_certificate: bool = True
    """False: the digest that an operator registered is enough, and no manufacturer is asked."""

    def examine(self, request: messages.JoinRequest, csr: Request, *, role: str) -> TpmClaim:
        """Verify the endorsement certificate, the certification of the request's key, and any answer."""
        # This token has no secret. Decrypting it only shows which of our join keys the machine trusts.
        _, key = self.challenges.open(request.sealed_token, csr, role=role)
        evidence = decode_message(messages.TpmEvidence, request.evidence, limit=MAX_JOIN_BYTES)
        endorsement_key = self._endorsement_key(evidence)
        attestation_key = tpm.verify_key(evidence.key_attestation, csr_der=csr.csr_der, public_key=csr.public_key)
        answered = None
        if request.challenge_answer:
            answered = self.challenges.read(
                request.challenge_answer, csr, bound_data=_key_digests(endorsement_key, attestation_key)
            )
        return TpmClaim(
            endorsement_key=endorsement_key,
            attestation_key=attestation_key,
            request=csr,
            role=role,
            asked_node_id=request.node_id or None,
            answered=answered,
            sealed_to=key.public_key(),
            challenges=self.challenges,
        )

    def _endorsement_key(self, evidence: messages.TpmEvidence) -> rsa.RSAPublicKey:
        if not self.require_certificate:
            return tpm.claimed_endorsement(evidence)
        key = tpm.verify_endorsement(
            evidence.endorsement_certificates, roots=self.manufacturers, now_ms=self.challenges.world.clock.now_ms()
        )
        if evidence.endorsement_key and evidence.endorsement_key != tpm.endorsement_der(key):
            raise tpm.refuse_tpm(
                "its endorsement certificate is for another key: set `certificate` under [tpm] in bcd's configuration "
                "to the one that the manufacturer has for this TPM"
            )
        return key


def _key_digests(endorsement_key: rsa.RSAPublicKey, attestation_key: PublicArea) -> bytes:
    return bytes.fromhex(tpm.endorsement_sha256(endorsement_key)) + attestation_key.sha256
