"""Attested results: the signatures with which a node confirms the results of its commands and its status.

A gateway forwards results and could forge them. For attested command kinds, the node signs the command's id, final
state and exact result. It also signs a dated part of each status report, the *statement*. The control plane verifies
both with the certificates that it issued to the node, and does not rely on the gateway.
See docs/reference/threat-model.md, "Attested results".
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from google.protobuf.message import DecodeError

from bettercompute.errors import Refused
from bettercompute.pki import possession, signatures
from bettercompute.pki.identity import UNREADABLE
from bettercompute.pki.possession import VerifiedChain
from bettercompute.protocol import messages
from bettercompute.protocol.envelopes import attested_report_input, command_update_input

AHEAD_MAX_MS = 2 * 3_600_000
"""How far in the future a statement may be dated.

A node takes its time from gateways. If its host clock is correct, they can shift that time by one hour at most.
"""


class Attestation(StrEnum):
    """The result of verifying a node's signature."""

    NONE = "none"
    """This kind needs no signature."""
    EXPECTED = "expected"
    """The command has not ended, or its signature is not verified yet."""
    VERIFIED = "verified"
    """The node signed exactly this content."""
    UNSIGNED = "unsigned"
    """The signature is missing, so a gateway may have forged the content."""
    FORGED = "forged"
    """The signature does not match the node and the content."""


@dataclass(frozen=True, slots=True)
class AttestationVerdict:
    """A verdict. `reason` says why it is UNSIGNED or FORGED, or why a VERIFIED statement is ignored."""

    attestation: Attestation
    reason: str = ""


def public_keys(chains_pem: Sequence[bytes]) -> tuple[ec.EllipticCurvePublicKey, ...]:
    """Return the public keys of a node's certificate chains (PEM, leaf first). Unreadable certificates are skipped."""
    found: list[ec.EllipticCurvePublicKey] = []
    for chain in chains_pem:
        try:
            key = x509.load_pem_x509_certificate(chain).public_key()
        except UNREADABLE:
            continue
        if isinstance(key, ec.EllipticCurvePublicKey):
            found.append(key)
    return tuple(found)


def verify_update(
    *, command_id: str, state: int, result: bytes, signature: bytes, keys: Sequence[ec.EllipticCurvePublicKey]
) -> AttestationVerdict:
    """Return whether the node signed the stored result of a command."""
    if not signature:
        return AttestationVerdict(Attestation.UNSIGNED, "it has no node signature")
    covered = command_update_input(command_id=command_id, state=state, result=result)
    return _verify(signature, covered, keys)


def verify_report(
    report: messages.StatusReport,
    *,
    node_id: str,
    newest_ms: int,
    now_ms: int,
    keys: Sequence[ec.EllipticCurvePublicKey],
) -> AttestationVerdict:
    """Return whether a status report contains a statement that the node signed.

    A signed statement is VERIFIED even if it is not the newest, because an honest node's time can go back after a
    restart, a change of the host's clock or the loss of its journal.
    """
    if not report.HasField("attested"):
        return AttestationVerdict(Attestation.UNSIGNED, "it has no signed statement from the node")
    verdict = _verify(report.attested.signature.SerializeToString(), attested_report_input(report.attested.body), keys)
    if verdict.attestation is not Attestation.VERIFIED:
        return verdict
    try:
        body = messages.AttestedReportBody.FromString(report.attested.body)
    except DecodeError:
        return AttestationVerdict(Attestation.FORGED, "the statement does not decode")
    if body.node_id != node_id:
        return AttestationVerdict(Attestation.FORGED, f"the statement belongs to node {body.node_id[:64]!a}")
    if body.at_ms > now_ms + AHEAD_MAX_MS:
        return AttestationVerdict(
            Attestation.VERIFIED, f"ignored: its time {body.at_ms} ms is in the future (now: {now_ms} ms)"
        )
    if not is_newest(body.at_ms, newest_ms=newest_ms, now_ms=now_ms):
        return AttestationVerdict(
            Attestation.VERIFIED, f"ignored: its time {body.at_ms} ms is before the latest, {newest_ms} ms"
        )
    return verdict


def is_newest(at_ms: int, *, newest_ms: int, now_ms: int) -> bool:
    """Return whether a statement with this time replaces the newest known one.

    A gateway can replay an old statement, which must not hide a newer one. A statement from the future is ignored,
    because it would hide everything that the node reports until then. For the same reason, a stored statement no longer
    counts if it is from the future, for example because the control plane's clock was wrong.
    """
    future_limit_ms = now_ms + AHEAD_MAX_MS
    return at_ms <= future_limit_ms and (at_ms >= newest_ms or newest_ms > future_limit_ms)


def signer_certificate(
    signature: messages.Signature,
    covered: bytes,
    *,
    node_id: str,
    roots: Sequence[x509.Certificate],
    trust_domain: str,
    now_ms: int,
) -> VerifiedChain | None:
    """Return the certificate attached to a signature, if its key made that signature. None: the signature is invalid.

    The database may lack this certificate after a restore. The caller must check that the node is not revoked.
    """
    if not signature.certificate_chain:
        return None
    try:
        certificate = possession.verify_presented_chain(
            list(signature.certificate_chain), roots=roots, trust_domain=trust_domain, now_ms=now_ms
        )
        possession.verify_proof(certificate, covered, signature)
    except Refused:
        return None
    return certificate if certificate.identity.node_id == node_id else None


def _verify(signature: bytes, covered: bytes, keys: Sequence[ec.EllipticCurvePublicKey]) -> AttestationVerdict:
    try:
        signatures.verify_pinned(messages.Signature.FromString(signature), keys, covered)
    except DecodeError:
        return AttestationVerdict(Attestation.FORGED, "the signature does not decode")
    except Refused as refused:
        return AttestationVerdict(Attestation.FORGED, refused.message)
    return AttestationVerdict(Attestation.VERIFIED)
