"""Attestor `discovery`: an unknown machine proves that it has the secret from a site agent's boot script.

A site agent is a node that network-boots the machines of its site into a ramdisk.

The site agent signs an assertion with its node key. It contains the machine's MAC address and the digest of the
secret, and is valid for a few minutes. The agent needs a currently valid certificate, and can vouch only for its own
site. The machine presents the assertion, answers a challenge with the secret, and becomes a ramdisk node. Its id is
derived from site and MAC address, so it is the same at each boot. An assertion admits one machine, once. See
docs/install/joining.md, "Other proofs than a token".
"""

from __future__ import annotations

import base64
import hashlib
import hmac
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.pki import discovery
from bettercompute.pki.discovery import VerifiedAssertion
from bettercompute.pki.identity import ROLE_RAMDISK
from bettercompute.protocol import messages
from bettercompute.protocol.envelopes import SignaturePurpose, part
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import certificate_lookup
from bettercompute.services.attestors import machine
from bettercompute.services.attestors.challenges import Challenges, SealedSecret
from bettercompute.services.attestors.port import Deferral, Grant, JoinContext
from bettercompute.services.issuing import IssuedIdentity, Issuer, Request, check_still_valid, find_previous_identity
from bettercompute.store import certificates as stored_certificates
from bettercompute.store import identities, nodes, replay, specs
from bettercompute.store.database import Transaction

NAME = "discovery"
_ID_BYTES = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class DiscoveryClaim:
    """`VerifiedEvidence`: a sealed secret, the assertion that vouches for it, and the machine that presents both."""

    sealed: SealedSecret = field(repr=False)
    evidence: bytes = field(repr=False)
    request: Request
    hardware: Mapping[str, Any]
    challenges: Challenges
    issuer: Issuer

    @property
    def sealed_to(self) -> ec.EllipticCurvePublicKey:
        """The join-encryption key that the boot script pins."""
        return self.sealed.sealed_to

    async def redeem(self, transaction: Transaction, context: JoinContext) -> Grant | IssuedIdentity | Deferral:
        """Verify the assertion, challenge the machine, and admit it once."""
        assertion = discovery.verify_assertion(
            self.evidence,
            roots=[authority.certificate for authority in self.issuer.keys.node_cas],
            trust_domain=self.issuer.installation.trust_domain,
            now_ms=context.now_ms,
        )
        self._check_machine(assertion)
        await _check_agent(transaction, assertion, now_ms=context.now_ms)
        if self.sealed.answered is None:
            return self.challenges.give(self.sealed, self.request, now_ms=context.now_ms)
        await self.challenges.use(transaction, self.sealed.answered, context)
        node_id = discovered_node_id(site=assertion.site_agent.site, mac_address=assertion.mac_address)
        await _check_agent_of_machine(transaction, agent_id=assertion.site_agent.node_id, ramdisk_id=node_id)
        first_use = await replay.consume(
            transaction,
            purpose=SignaturePurpose.DISCOVERY_ASSERTION,
            jti=hashlib.sha256(assertion.body).hexdigest(),
            expires_at_ms=assertion.not_after_ms,
        )
        if not first_use:  # a machine whose response was lost repeats its request, and gets the same identity
            issued = await find_previous_identity(
                transaction, node_id=node_id, request=self.request, now_ms=context.now_ms
            )
            if issued is None:
                raise refuse(Reason.ATTESTATION, "the discovery assertion was used before: boot the machine again")
            return issued
        node = await nodes.get(transaction, node_id=node_id)
        if node is not None and node.attestor != NAME:
            raise refuse(Reason.CONFLICT, f"node {node_id} has joined with attestor {node.attestor}: forget it first")
        return Grant(
            node_id=node_id,
            site=assertion.site_agent.site,
            role=ROLE_RAMDISK,
            tenant_controlled=False,
            allowed_kinds=None,
            granted_by=f"node/{assertion.site_agent.node_id}",
        )

    def _check_machine(self, assertion: VerifiedAssertion) -> None:
        if not hmac.compare_digest(hashlib.sha256(self.sealed.secret).digest(), assertion.nonce_sha256):
            raise refuse(Reason.BAD_PROOF, "the secret does not match the boot script in the assertion")
        addresses = [str(address).lower() for address in self.hardware.get("mac_addresses", ())]
        if assertion.mac_address not in addresses:
            raise refuse(Reason.ATTESTATION, f"the assertion is for machine {assertion.mac_address}, not this one")
        uuid = str(self.hardware.get("dmi_uuid", "")).lower()
        if assertion.uuid and uuid and assertion.uuid != uuid:
            raise refuse(
                Reason.ATTESTATION,
                f"the assertion is for the machine with UUID {assertion.uuid[:64]!a}, not {uuid[:64]!a}",
            )


@dataclass(frozen=True, slots=True)
class DiscoveryAttestor:
    """Opens sealed secrets and answers to challenges. `redeem` verifies the assertion, using the database's time."""

    challenges: Challenges
    issuer: Issuer

    def examine(self, request: messages.JoinRequest, csr: Request, *, role: str) -> DiscoveryClaim:
        """Decrypt the sealed secret, and read the machine's hardware claims."""
        if role != ROLE_RAMDISK:
            raise refuse(Reason.ROLE_MISMATCH, f"a discovered machine joins as {ROLE_RAMDISK}, not as {role}")
        if request.node_id:
            raise refuse(
                Reason.NODE_MISMATCH,
                f"a discovered machine gets its id from JoinService and cannot request {request.node_id}",
            )
        return DiscoveryClaim(
            sealed=self.challenges.examine(request, csr, role=role),
            evidence=request.evidence,
            request=csr,
            hardware=machine.claims_of(request),
            challenges=self.challenges,
            issuer=self.issuer,
        )


async def _check_agent(transaction: Transaction, assertion: VerifiedAssertion, *, now_ms: int) -> None:
    """Refuse a site agent that is unknown or quarantined, or whose certificate is no longer valid."""
    agent_id = assertion.site_agent.node_id
    agent = await nodes.get(transaction, node_id=agent_id)
    # `assertion.shown` is the certificate that the agent has presented.
    certificate = await stored_certificates.find(transaction, serial=assertion.shown.serial)
    if agent is not None and certificate is None:
        # The certificate may be missing after a database restore. Storing it again is safe: the assertion is recent,
        # and proves that the agent has the key.
        certificate = (await certificate_lookup.look_up(transaction, assertion.shown)).certificate
    if agent is None or certificate is None or certificate.node_id != agent_id:
        raise refuse(Reason.ATTESTATION, f"site agent {agent_id}, which signed the assertion, is not known here")
    if agent.quarantined_at_ms is not None:
        raise refuse(Reason.ATTESTATION, f"site agent {agent_id}, which signed the assertion, is quarantined")
    check_still_valid(certificate, identity_generation=agent.identity_generation, now_ms=now_ms)


async def _check_agent_of_machine(transaction: Transaction, *, agent_id: str, ramdisk_id: str) -> None:
    """Refuse a site agent that vouches for a registered machine which it is not meant to boot.

    Any operator can join a site agent, so having joined proves little. The agent's spec must have the section `site`,
    which only the control plane writes, and only for agents that boot machines.
    """
    assigned_agent_id = await identities.agent_of_ramdisk(transaction, ramdisk_id=ramdisk_id)
    # None: the machine is not registered. Empty: it is registered, without naming a particular agent.
    if assigned_agent_id is None:
        return
    newest = await specs.newest(transaction, node_id=agent_id)
    boots_machines = newest is not None and messages.DesiredStateBody.FromString(newest.body).full.HasField("site")
    if not boots_machines or assigned_agent_id not in {"", agent_id}:
        raise refuse(
            Reason.ATTESTATION, f"site agent {agent_id}, which signed the assertion, does not boot this machine"
        )


def discovered_node_id(*, site: str, mac_address: str) -> str:
    """Return the id of a discovered machine: the same at each boot, and different at each site."""
    digest = hashlib.sha256(part(site.encode()) + part(mac_address.encode())).digest()
    return f"m-{base64.b32encode(digest[:_ID_BYTES]).decode().lower()}"
