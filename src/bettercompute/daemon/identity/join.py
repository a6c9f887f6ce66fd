"""Joining with an operator's token.

The key and its certificate request are on disk before anything is sent. After a lost answer, a crash or a deferral the
daemon sends the same request again and gets the same certificate. The token is encrypted for the control plane's
JoinService. The token names a signing key, and the answer is accepted only if that key has signed it for this request.
Then the identity is stored in one step. See docs/install/joining.md.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field

import structlog

from bettercompute.daemon.config import WebSocketSettings
from bettercompute.daemon.identity import evidence
from bettercompute.daemon.identity.evidence import (
    DISCOVERY,
    CloudEvidence,
    Evidence,
    SealedEvidence,
    TokenEvidence,
    TpmEvidence,
)
from bettercompute.daemon.identity.join_attempt import Dial, JoinAttempt, JoinClaims, Route
from bettercompute.daemon.identity.store import IdentityStore, LoadedIdentity, Machine, PendingRequest, RequestPurpose
from bettercompute.daemon.identity.tpm import Tpm
from bettercompute.daemon.identity.tpm_endorsement import read_endorsement
from bettercompute.daemon.identity.tpm_key import TpmKey
from bettercompute.errors import Refused
from bettercompute.pki import join_token
from bettercompute.pki.identity import check_role
from bettercompute.pki.join_token import JoinToken
from bettercompute.pki.tpm import endorsement_der
from bettercompute.pki.trust import Trust
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.world import Clock, World

# How long a join is retried: long enough for ten thousand machines that join at once, and short enough for a
# provisioning tool to wait.
GIVE_UP_AFTER_MS = 10 * 60 * 1000

ATTESTORS = (join_token.JOIN_TOKEN, evidence.PROVISIONED, evidence.DISCOVERY, evidence.TPM, evidence.CLOUD)

log = structlog.get_logger("bcd.join")


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinSettings:
    """The settings of a join, from the command line, the configuration and the machine."""

    token: str = field(repr=False)
    daemon_version: str
    role: str = "node"
    node_id: str = ""
    """Empty: the token or JoinService names the node."""
    attestor: str = ""
    """Empty: the attestor that the token names."""
    evidence: bytes = field(default=b"", repr=False)
    """What the attestor needs in addition to the token."""
    tpm_certificate: bytes = b""
    """The certificates of the TPM's endorsement key and its issuers, in DER. Empty: the TPM holds them."""
    metadata_url: str = ""
    """Empty: the metadata service of the cloud."""
    hardware: messages.HardwareClaims = field(default_factory=messages.HardwareClaims)
    machine: Machine = field(default_factory=Machine)
    gateway_url: tuple[str, ...] = ()
    """Empty: the addresses in the token."""
    server_name: str | None = None
    environment: Mapping[str, str] = field(default_factory=dict)
    """The environment variables, which name the proxies."""
    websocket: WebSocketSettings = field(default_factory=WebSocketSettings)
    give_up_after_ms: int = GIVE_UP_AFTER_MS
    rejoin: bool = False
    """Replace the present identity."""


async def join(
    store: IdentityStore, settings: JoinSettings, *, world: World, dial: Dial | None = None
) -> LoadedIdentity:
    """Join, store the identity and return it.

    Retries all gateways until `give_up_after_ms`, and then raises the error of the last attempt. Raises
    `Refused` at once for a permanent error.
    """
    token = join_token.parse_token(settings.token)
    check_role(settings.role)
    attestor = _checked_attestor(settings, token)
    current_trust = await asyncio.to_thread(_current_trust, store, rejoin=settings.rejoin)
    # A join that fails while an image is built leaves its key in the image. Tie the key to this machine, so that clones
    # of the image do not share it. Containers share a DMI uuid, and careless images a machine id.
    machine = settings.machine
    label = f"{join_token.secret_sha256(token.secret)}{machine.dmi_uuid or ''}{machine.machine_id or ''}"
    request = await asyncio.to_thread(store.pending, RequestPurpose.JOIN, label=label, in_tpm=attestor == evidence.TPM)
    proof = await _evidence(settings, token, request, tpm=store.tpm, clock=world.clock)
    route = Route(
        gateway_urls=settings.gateway_url or token.gateway_urls,
        serving_ca_pins=token.serving_ca_pins,
        join_signing_keys=(token.join_signing_key,),
        server_name=settings.server_name,
        environment=settings.environment,
        websocket=settings.websocket,
    )
    claims = JoinClaims(
        role=settings.role,
        node_id=settings.node_id,
        daemon_version=settings.daemon_version,
        hardware=settings.hardware,
    )
    attempt = JoinAttempt(route, claims, proof, request, world=world, dial=dial, held=current_trust)
    try:
        issued = await attempt.until_answered(give_up_after_ms=settings.give_up_after_ms)
    except Refused:
        if token.secret == join_token.NO_SECRET:
            # The stored request is looked up by `label`, which is the same for all tokens without a secret. Drop it, or
            # a join with the next token would reuse it even after its certificate has expired.
            await asyncio.to_thread(store.drop_pending, RequestPurpose.JOIN)
        raise
    identity = await asyncio.to_thread(store.install, RequestPurpose.JOIN, request, issued, machine=settings.machine)
    log.debug("joined", node_id=identity.record.node_id, site=identity.record.site, role=identity.record.role)
    return identity


def attestor_of(requested: str, token: JoinToken) -> str:
    """Return the attestor of a join: the one that the user asks for, else the token's."""
    return requested.strip().lower() or token.attestor


def _checked_attestor(settings: JoinSettings, token: JoinToken) -> str:
    """Return the attestor of a join. Refuse settings that do not fit it, before a key is made."""
    attestor = attestor_of(settings.attestor, token)
    if attestor not in ATTESTORS:
        raise refuse(
            Reason.ATTESTOR_UNKNOWN, f"attestor {attestor[:40]!a} is not known to bcd: use {', '.join(ATTESTORS)}"
        )
    if settings.evidence and attestor != DISCOVERY:
        raise refuse(Reason.BAD_REQUEST, f"attestor {attestor} takes no evidence other than the token: leave it out")
    if not settings.evidence and attestor == DISCOVERY:
        raise refuse(
            Reason.BAD_REQUEST, f"attestor {attestor} needs the site agent's assertion: pass it with --evidence-file"
        )
    if attestor == evidence.CLOUD and token.attestor != attestor:
        raise refuse(
            Reason.ATTESTATION,
            f"this token is for attestor {token.attestor}, not {attestor}: leave out --attestor, or create one with "
            f"`better-compute join-tokens create --attestor {attestor}`",
        )
    return attestor


async def _evidence(
    settings: JoinSettings, token: JoinToken, request: PendingRequest, *, tpm: Tpm, clock: Clock
) -> Evidence:
    match attestor_of(settings.attestor, token):
        case join_token.JOIN_TOKEN:
            return TokenEvidence(token=token, clock=clock)
        case evidence.TPM:
            assert isinstance(request.key, TpmKey), "the request was created with in_tpm"
            endorsement = await asyncio.to_thread(read_endorsement, tpm, configured=settings.tpm_certificate)
            return TpmEvidence(
                token=token,
                clock=clock,
                key=request.key,
                tpm=tpm,
                certificate_der=b"".join(endorsement.chain),
                endorsement_key_der=endorsement_der(endorsement.key),
            )
        case evidence.CLOUD:
            # Imported late, because most nodes need no HTTP client.
            from bettercompute.daemon.identity.cloud_metadata import fetch_document

            document = await fetch_document(settings.metadata_url, csr_der=request.csr_der)
            return CloudEvidence(token=token, clock=clock, document=document)
        case attestor:
            return SealedEvidence(token=token, clock=clock, attestor=attestor, assertion=settings.evidence)


def _current_trust(store: IdentityStore, *, rejoin: bool) -> Trust | None:
    """Return the trust bundle of the present identity. Refuse to replace that identity unless `rejoin` is set."""
    try:
        identity = store.load()
    except Refused:
        return None  # damaged: the new identity replaces it
    if identity is None:
        return None
    if not rejoin:
        raise refuse(
            Reason.CONFLICT,
            f"this node has joined already, as {identity.record.node_id}: start it with `bcd node`, "
            "or give it a new identity with `bcd rejoin TOKEN`",
        )
    return identity.trust
