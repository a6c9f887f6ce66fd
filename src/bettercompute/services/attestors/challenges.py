"""Challenges of the attestors `provisioned` and `discovery`: a machine proves that it has the secret now.

An attestor is a way in which a joining machine proves its identity.

Every request carries the secret, encrypted (sealed) to the control plane. That alone could be a replay, so the first
request only gets a challenge. The second adds an answer: the same secret again, sealed together with that challenge.
So a recorded request is useless, and the machine needs no correct clock. Issuing a challenge stores nothing. The
join's transaction records the challenge, so each is accepted only once, across processes and restarts. See
docs/install/joining.md, "Other proofs than a token".
"""

from __future__ import annotations

import hmac
from dataclasses import dataclass, field

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.errors import Refused
from bettercompute.pki import join_challenge, join_token
from bettercompute.pki.join_challenge import JoinChallenge
from bettercompute.protocol import messages
from bettercompute.protocol.frames import decode_message
from bettercompute.protocol.limits import MAX_JOIN_BYTES
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.attestors.port import Deferral, JoinContext
from bettercompute.services.issuing import Request
from bettercompute.services.keys import KeySource
from bettercompute.store import replay
from bettercompute.store.database import Transaction
from bettercompute.world import World

REASON_CHALLENGE = "challenge"
REPLAY_PURPOSE = "join-challenge"


@dataclass(frozen=True, slots=True, kw_only=True)
class SealedSecret:
    """What `Challenges.examine` has found in a join request, whose secret came sealed."""

    secret: bytes = field(repr=False)
    """Already decrypted."""
    sealed_to: ec.EllipticCurvePublicKey
    """The control plane's join-encryption key to which the machine has encrypted the secret."""
    answered: JoinChallenge | None
    """The challenge that this request answers. None: the machine has not been challenged yet."""


@dataclass(frozen=True, slots=True)
class Challenges:
    """Issues challenges for one attestor and reads their answers."""

    attestor: str
    keys: KeySource
    world: World

    def examine(self, request: messages.JoinRequest, csr: Request, *, role: str) -> SealedSecret:
        """Decrypt the request's secret, and verify its answer to a challenge if it has one."""
        secret, key = self.open(request.sealed_token, csr, role=role)
        if not request.challenge_answer:
            return SealedSecret(secret=secret, sealed_to=key.public_key(), answered=None)
        answer = decode_message(messages.SealedChallengeAnswer, request.challenge_answer, limit=MAX_JOIN_BYTES)
        answered = self.read(answer.challenge, csr)
        answered_secret, _ = self.open(answer.sealed_secret, csr, role=role, challenge=answer.challenge)
        if not hmac.compare_digest(answered_secret, secret):
            raise refuse(
                Reason.BAD_PROOF, "the challenge was answered with a different secret from the one in the request"
            )
        return SealedSecret(secret=secret, sealed_to=key.public_key(), answered=answered)

    def give(self, sealed: SealedSecret, csr: Request, *, now_ms: int) -> Deferral:
        """Return the response that asks the machine to answer a new challenge."""
        return Deferral(
            reason=REASON_CHALLENGE,
            message=f"attestor {self.attestor} requires a fresh proof",
            challenge=self.make(csr, sealed_to=sealed.sealed_to, now_ms=now_ms),
        )

    def make(
        self, csr: Request, *, sealed_to: ec.EllipticCurvePublicKey, now_ms: int, bound_data: bytes = b""
    ) -> bytes:
        """Make a challenge that is valid only for this request and `bound_data`.

        Only the attestor `tpm` passes `bound_data`: the digests of the TPM's keys, so that no other TPM can answer.
        """
        # `open` tries all keys (`keys.read()`), also retired ones. `sealed_to` is still among those in use, because
        # `_check_join_key_not_retired` in services/join.py has refused any other request.
        keys_in_use = self.keys.held().join_encryption_keys
        [key] = [key for key in keys_in_use if key.public_key() == sealed_to]
        return join_challenge.make_challenge(
            key,
            attestor=self.attestor,
            csr_der=csr.csr_der,
            nonce=self.world.ids.random_bytes(join_challenge.NONCE_BYTES),
            expires_at_ms=now_ms + join_challenge.LIFETIME_MS,
            bound_data=bound_data,
        )

    def read(self, challenge: bytes, csr: Request, *, bound_data: bytes = b"") -> JoinChallenge:
        """Verify that `make` created this challenge for the same request and `bound_data`, and return it."""
        return join_challenge.read_challenge(
            self.keys.read().join_encryption_keys,
            challenge,
            attestor=self.attestor,
            csr_der=csr.csr_der,
            bound_data=bound_data,
        )

    async def use(self, transaction: Transaction, answered: JoinChallenge, context: JoinContext) -> None:
        """Mark a challenge as used. Refuse one that has expired or was used."""
        if answered.expires_at_ms <= context.now_ms:
            late_ms = context.now_ms - answered.expires_at_ms
            raise refuse(
                Reason.BAD_PROOF,
                f"the challenge expired {late_ms} ms ago (it is valid for {join_challenge.LIFETIME_MS} ms): request a "
                "new one",
            )
        if not await replay.consume(
            transaction, purpose=REPLAY_PURPOSE, jti=answered.nonce, expires_at_ms=answered.expires_at_ms
        ):
            raise refuse(
                Reason.BAD_PROOF, "the challenge was answered before and can be used only once: request a new one"
            )

    def open(
        self, compact: str, csr: Request, *, role: str, challenge: bytes = b""
    ) -> tuple[bytes, ec.EllipticCurvePrivateKey]:
        """Decrypt a sealed secret (a compact JWE), and return it with the join-encryption key that opened it.

        During a rotation there are two such keys.
        """
        first_refusal: Refused | None = None
        for key in self.keys.read().join_encryption_keys:
            try:
                proof = join_token.open_proof(
                    key,
                    compact,
                    csr_der=csr.csr_der,
                    role=role,
                    now_ms=self.world.clock.now_ms(),
                    challenge=challenge,
                )
            except Refused as refused:
                first_refusal = first_refusal or refused
                continue
            return proof.secret, key
        assert first_refusal is not None, "at least one key was tried"
        raise first_refusal
