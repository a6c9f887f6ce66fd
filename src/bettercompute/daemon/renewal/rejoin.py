"""Joining again with an expired certificate: a Join with the attestor `x509pop`, without an operator.

The new key and its request are on disk before they are sent. After a crash or a lost answer the daemon sends the same
request again and gets the same certificate. Each attempt makes a new proof. Its timestamp is the server's time, as
learned from a refusal or the session. The host's clock serves if it is ahead of the last stored server time. Pinned
keys and gateway
URLs come from the expired identity. See docs/install/joining.md, "Renewal and return".
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

import structlog

from bettercompute import __version__
from bettercompute.daemon.identity.evidence import unsupported_challenge
from bettercompute.daemon.identity.join_attempt import Dial, JoinAttempt, JoinClaims, Route
from bettercompute.daemon.identity.server_time import ReportedServerTime
from bettercompute.daemon.identity.store import IdentityStore, LoadedIdentity, Machine, RequestPurpose
from bettercompute.daemon.identity.tpm_key import attestation_of
from bettercompute.daemon.session.dial import DialSettings
from bettercompute.errors import BetterComputeError
from bettercompute.pki import signatures
from bettercompute.protocol import messages
from bettercompute.protocol.envelopes import x509pop_input
from bettercompute.protocol.statuses import Reason
from bettercompute.world import World

X509POP = "x509pop"

log = structlog.get_logger("bcd.rejoin")


@dataclass(slots=True, kw_only=True)
class X509PopEvidence:
    """The expired certificate, and a proof of possession of its key."""

    identity: LoadedIdentity = field(repr=False)
    server_time_ms: Callable[[int | None], int]
    """Returns the time for a proof, from the server time in the last refusal if there was one."""
    reported: ReportedServerTime
    key_attestation: bytes = b""
    """Proof that the TPM generated the new key, if it also generated the current one."""
    attestor: str = X509POP

    def show(self, request: messages.JoinRequest) -> None:
        """Prove possession of the key for this request."""
        at_ms = self.server_time_ms(self.reported.now_ms())
        signing_input = x509pop_input(csr=request.csr, node_id=self.identity.record.node_id, client_time_ms=at_ms)
        evidence = messages.X509PopEvidence(
            certificate_chain=self.identity.chain_der,
            client_time_ms=at_ms,
            proof=signatures.sign(self.identity.key, signing_input),
            key_attestation=self.key_attestation,
        )
        request.attestor, request.evidence = self.attestor, evidence.SerializeToString()

    def answer(self, challenge: bytes, request: messages.JoinRequest) -> bytes:  # noqa: ARG002 - interface
        """Refuse: this attestor sends no challenge."""
        raise unsupported_challenge(self.attestor)

    def cures(self, error: BetterComputeError) -> bool:
        """Return whether a retry can help: the proof had a wrong timestamp, and the refusal has the right one."""
        return error.reason == Reason.BAD_PROOF and self.reported.read(error)


@dataclass(frozen=True, slots=True, kw_only=True)
class RejoinParts:
    """The parts of the daemon that a re-join needs."""

    world: World
    identities: IdentityStore
    machine: Machine
    hardware: Callable[[], messages.HardwareClaims]
    settings: Callable[[], DialSettings]
    server_time_ms: Callable[[int | None], int]
    dial: Dial | None


async def rejoin(identity: LoadedIdentity, parts: RejoinParts) -> LoadedIdentity:
    """Join again with the expired `identity`, store the new one and return it.

    Waits as long as no gateway can be reached. Raises permanent errors.
    """
    record, settings = identity.record, parts.settings()
    log.warning("the certificate has expired: re-joining with it", serial=record.certificate_serial)
    request = await asyncio.to_thread(
        parts.identities.pending, RequestPurpose.REJOIN, label=record.certificate_serial, in_tpm=identity.in_tpm
    )
    route = Route(
        gateway_urls=settings.gateway_url or tuple(dict.fromkeys((*record.known_urls, *record.former_urls))),
        serving_ca_pins=identity.trust.content.serving_ca_pins,
        join_signing_keys=identity.trust.content.join_signing_keys,
        server_name=settings.server_name or None,
        environment=settings.environment or {},
        websocket=settings.websocket,
    )
    claims = JoinClaims(role=record.role, node_id=record.node_id, daemon_version=__version__, hardware=parts.hardware())
    evidence = X509PopEvidence(
        identity=identity,
        key_attestation=await asyncio.to_thread(attestation_of, request.key, request.csr_der),
        server_time_ms=parts.server_time_ms,
        reported=ReportedServerTime(parts.world.clock),
    )
    attempt = JoinAttempt(route, claims, evidence, request, world=parts.world, dial=parts.dial, held=identity.trust)
    issued = await attempt.until_answered(give_up_after_ms=None)
    rejoined = await asyncio.to_thread(
        parts.identities.install,
        RequestPurpose.REJOIN,
        request,
        issued,
        machine=parts.machine,
        replacing=record.certificate_serial,
    )
    log.info(
        "joined again",
        node_id=rejoined.record.node_id,
        serial=rejoined.record.certificate_serial,
        generation=rejoined.record.identity_generation,
    )
    return rejoined
