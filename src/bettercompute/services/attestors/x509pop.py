"""Attestor `x509pop`: a node whose certificate has expired proves that it has its key, and joins again by itself.

The proof covers the new certificate request, the node id and the time. It is accepted once, within 60 s of the
database's time. The certificate must belong to the node's current identity, and must be neither revoked nor superseded.
It may be at most 72 h past its expiry, because an older key may have changed hands. Outages of the control plane do not
count, since no node could renew then. A certificate that is still valid is refused and must be renewed instead, so that
a gateway cannot force one re-join after another.

A repeated request gets the same certificate, or a new one for the same key if the first expired unused. So a node that
crashed before it stored the answer is not locked out. See docs/install/joining.md, "Renewal and return".
"""

from __future__ import annotations

from dataclasses import dataclass

from bettercompute.pki import possession
from bettercompute.pki.possession import VerifiedChain
from bettercompute.protocol import messages
from bettercompute.protocol.envelopes import SignaturePurpose, x509pop_input
from bettercompute.protocol.frames import decode_message
from bettercompute.protocol.limits import MAX_JOIN_BYTES
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import certificate_lookup
from bettercompute.services.attestors.port import Grant, JoinContext
from bettercompute.services.issuing import REASON_REJOINED, IssuedIdentity, Issuer, Request, issued_before
from bettercompute.store import certificates as stored_certificates
from bettercompute.store import uptime
from bettercompute.store.certificates import StoredCertificate
from bettercompute.store.database import Queries, Transaction

NAME = "x509pop"
# How long after its expiry a certificate still allows a re-join.
EXPIRED_MAX_MS = 72 * 3_600_000
# How long before the expiry a re-join is accepted, to allow for clock skew. More would let a gateway force re-joins.
EARLY_MS = 60_000
_NEW_TOKEN = "join again with a new token"  # noqa: S105 - a hint, not a secret


async def grace_ms(queries: Queries) -> int:
    """Return how long ago a certificate may have expired for a re-join now."""
    return await uptime.elapsed_ms_for_uptime(queries, EXPIRED_MAX_MS)


@dataclass(frozen=True, slots=True, kw_only=True)
class X509PopClaim:
    """`VerifiedEvidence` that a node has its key. The database decides whether its certificate allows a re-join."""

    shown: VerifiedChain
    """The certificate that the node presented."""
    request: Request
    client_time_ms: int
    proof_sha256: str
    issuer: Issuer
    sealed_to: None = None
    """The key for which a claim's secret was encrypted. This attestor has no secret."""

    async def redeem(self, transaction: Transaction, context: JoinContext) -> Grant | IssuedIdentity:
        """Let the node rejoin, or refuse. Takes the same lock as Hello, Renew and revocation."""
        await self._check_times(transaction, context.now_ms)
        found = await certificate_lookup.look_up(transaction, self.shown)
        node_id = found.node.node_id
        generation = found.node.identity_generation
        certificate = found.certificate
        # A re-join revokes the old certificate. Let that case pass for now, because this may be a repeated request.
        if certificate.revoked_at_ms is not None and certificate.revocation_reason != REASON_REJOINED:
            raise self._refused(Reason.REVOKED, f"was revoked ({certificate.revocation_reason})")
        previous = await issued_before(transaction, node_id=node_id, request=self.request)
        if previous is not None and _is_current_and_unused(previous, identity_generation=generation):
            # The node repeats its request, for example because it crashed before it had stored our answer.
            if previous.not_after_ms > context.now_ms:
                return IssuedIdentity.of(previous)
            await self._use_proof(transaction, now_ms=context.now_ms)
            return await self._reissue(transaction, previous, now_ms=context.now_ms)
        self._check_newest(certificate, identity_generation=generation)
        await self._use_proof(transaction, now_ms=context.now_ms)
        assert self.shown.identity.role is not None, "examine compared the roles"
        return Grant(
            node_id=node_id,
            site=self.shown.identity.site,
            role=self.shown.identity.role,
            tenant_controlled=self.shown.identity.tenant_controlled,
            allowed_kinds=certificate.allowed_kinds,
            granted_by=f"node/{node_id}",
            attestation_key_sha256=self.shown.identity.attestation_key_sha256,
        )

    async def _check_times(self, transaction: Transaction, now_ms: int) -> None:
        possession.check_clock_skew(self.client_time_ms, now_ms=now_ms)
        if now_ms < self.shown.not_after_ms - EARLY_MS:
            raise refuse(
                Reason.CONFLICT,
                f"certificate {self.shown.serial} of node {self.shown.identity.node_id} is still valid: connect with "
                "it, and renew it",
            )
        if now_ms > self.shown.not_after_ms + await grace_ms(transaction):
            hours = (now_ms - self.shown.not_after_ms) // 3_600_000
            raise self._refused(
                Reason.CERTIFICATE_EXPIRED,
                f"expired {hours} h ago, and the limit for rejoining with it, not counting outages of the control "
                f"plane, is {EXPIRED_MAX_MS // 3_600_000} h",
            )

    def _check_newest(self, certificate: StoredCertificate, *, identity_generation: int) -> None:
        if certificate.identity_generation != identity_generation:
            raise self._refused(Reason.OLD_GENERATION, "belongs to an older identity of the node")
        if certificate.superseded_at_ms is not None:
            raise self._refused(Reason.SUPERSEDED_CERTIFICATE, "was replaced by a newer one")
        if certificate.revoked_at_ms is not None:
            raise self._refused(Reason.REVOKED, f"was revoked ({certificate.revocation_reason})")

    async def _use_proof(self, transaction: Transaction, *, now_ms: int) -> None:
        await certificate_lookup.use_proof(
            transaction, purpose=SignaturePurpose.X509POP, proof_sha256=self.proof_sha256, now_ms=now_ms
        )

    async def _reissue(self, transaction: Transaction, previous: StoredCertificate, *, now_ms: int) -> IssuedIdentity:
        """Reissue a certificate that expired unused. This is safe, because only the key's holder can use it."""
        await stored_certificates.withdraw(transaction, serial=previous.serial)
        return await self.issuer.issue(
            transaction,
            self.shown.identity,
            self.request,
            identity_generation=previous.identity_generation,
            allowed_kinds=previous.allowed_kinds,
            now_ms=now_ms,
        )

    def _refused(self, reason: Reason, why: str) -> Exception:
        return refuse(
            reason, f"certificate {self.shown.serial} of node {self.shown.identity.node_id} {why}: {_NEW_TOKEN}"
        )


@dataclass(frozen=True, slots=True)
class X509PopAttestor:
    """Verifies that a node has the private key of its certificate, which may have expired."""

    issuer: Issuer

    def examine(self, request: messages.JoinRequest, csr: Request, *, role: str) -> X509PopClaim:
        """Verify the chain as of just before the leaf expired, the identity, and the proof signed by the leaf's key."""
        evidence = decode_message(messages.X509PopEvidence, request.evidence, limit=MAX_JOIN_BYTES)
        chain_der = list(evidence.certificate_chain)
        if not chain_der:
            raise refuse(Reason.ATTESTATION, f"the evidence of {NAME} holds no certificate: send the chain, leaf first")
        certificate = possession.verify_presented_chain(
            chain_der,
            roots=[authority.certificate for authority in self.issuer.keys.node_cas],
            trust_domain=self.issuer.installation.trust_domain,
        )
        identity = certificate.identity
        if identity.role != role:
            raise refuse(
                Reason.ROLE_MISMATCH,
                f"the certificate is for role {identity.role}, and the request asks for {role}: a re-join cannot "
                "change the role",
            )
        if request.node_id not in {"", identity.node_id}:
            raise refuse(
                Reason.NODE_MISMATCH,
                f"the certificate is node {identity.node_id}'s, and the request is for {request.node_id}",
            )
        possession.check_new_key(certificate, evidence.key_attestation, csr_der=csr.csr_der, public_key=csr.public_key)
        signing_input = x509pop_input(csr=csr.csr_der, node_id=identity.node_id, client_time_ms=evidence.client_time_ms)
        return X509PopClaim(
            shown=certificate,
            request=csr,
            client_time_ms=evidence.client_time_ms,
            proof_sha256=possession.verify_proof(certificate, signing_input, evidence.proof),
            issuer=self.issuer,
        )


def _is_current_and_unused(previous: StoredCertificate, *, identity_generation: int) -> bool:
    """Return whether the certificate that this request got before is still current and unused."""
    return (
        previous.identity_generation == identity_generation
        and previous.revoked_at_ms is None
        and previous.superseded_at_ms is None
        and previous.first_used_at_ms is None
    )
