"""Build the exact bytes that signatures cover (docs/internals/protocol.md, "Signatures").

    input = "bettercompute.v1/" || purpose || 0x00 || part_1 || ... || part_n,    part = uint32_be(len(bytes)) || bytes

The purpose separates domains: a signature for one purpose is invalid for any other. Bodies are signed as their wire
bytes, so verifying needs no re-encoding. Each purpose has a function that fixes the parts, their order and their types.
Ids are UTF-8, counts and states are big-endian with 32 bits, and times are milliseconds in big-endian with 64 bits.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from enum import StrEnum

from bettercompute.protocol import messages
from bettercompute.protocol.frames import ProtocolError

PREFIX = b"bettercompute.v1/"


class SignaturePurpose(StrEnum):
    """The purpose of a signature."""

    COMMAND = "command"
    DESIRED_STATE = "desired-state"
    JOIN_RESPONSE = "join-response"
    TRUST_BUNDLE = "trust-bundle"
    ATTESTED_REPORT = "attested-report"
    COMMAND_UPDATE = "command-update"
    SECRET_REQUEST = "secret-request"  # noqa: S105 - a purpose, not a secret
    SECRET_VALUE = "secret-value"  # noqa: S105 - as above
    WORKLOAD_TOKEN = "workload-token"  # noqa: S105 - as above
    RENEW_POP = "renew-pop"
    X509POP = "x509pop"
    DISCOVERY_ASSERTION = "discovery-assertion"
    BATCH_APPROVAL = "batch-approval"
    APPROVER_SET = "approver-set"
    TUNNEL_KEY = "tunnel-key"
    RELEASE = "release"


def signing_input(purpose: SignaturePurpose, *parts: bytes) -> bytes:
    """Return the bytes that a signature covers. Use the functions below, which pass the right parts."""
    return b"".join((PREFIX, purpose.encode("ascii"), b"\x00", *map(part, parts)))


def part(content: bytes) -> bytes:
    """Return one part: its length, then its bytes. The length makes the boundaries between parts unambiguous."""
    return uint32_be(len(content)) + content


def uint32_be(number: int) -> bytes:
    """Return a count or a state in 4 bytes.

    Raises:
        ProtocolError: the number, which may come from the peer, does not fit.
    """
    return _unsigned(number, size_bytes=4)


def uint64_be(number: int) -> bytes:
    """Return an epoch in 8 bytes.

    Raises:
        ProtocolError: the number, which may come from the peer, does not fit.
    """
    return _unsigned(number, size_bytes=8)


def timestamp(time_ms: int) -> bytes:
    """Return Unix milliseconds in 8 bytes.

    Raises:
        ProtocolError: the time, which may come from the peer, is before 1970.
    """
    return uint64_be(time_ms)


def _unsigned(number: int, *, size_bytes: int) -> bytes:
    try:
        return number.to_bytes(size_bytes, "big")
    except OverflowError as error:
        raise ProtocolError(f"{number} cannot be signed: it must be from 0 to {2 ** (8 * size_bytes) - 1}") from error


def sha256(content: bytes) -> bytes:
    """Return the SHA-256 of long content, for use in a part."""
    return hashlib.sha256(content).digest()


def command_input(body: bytes) -> bytes:
    """Return the input for Command.body, signed by a worker key."""
    return signing_input(SignaturePurpose.COMMAND, body)


def desired_state_input(body: bytes) -> bytes:
    """Return the input for DesiredState.body, signed by a worker key."""
    return signing_input(SignaturePurpose.DESIRED_STATE, body)


def join_response_input(body: bytes) -> bytes:
    """Return the input for JoinResponse.body or RenewResponse.body, signed by the join-signing key."""
    return signing_input(SignaturePurpose.JOIN_RESPONSE, body)


def trust_bundle_input(body: bytes) -> bytes:
    """Return the input for SignedTrustBundle.body, signed by the join-signing key."""
    return signing_input(SignaturePurpose.TRUST_BUNDLE, body)


def attested_report_input(body: bytes) -> bytes:
    """Return the input for AttestedReport.body, signed by the node key."""
    return signing_input(SignaturePurpose.ATTESTED_REPORT, body)


def discovery_assertion_input(body: bytes) -> bytes:
    """Return the input for SignedDiscoveryAssertion.body, signed by the site agent's node key."""
    return signing_input(SignaturePurpose.DISCOVERY_ASSERTION, body)


def command_update_input(*, command_id: str, state: int, result: bytes) -> bytes:
    """Return the input for a terminal CommandUpdate, signed by the node key: command id, final state and result."""
    return signing_input(SignaturePurpose.COMMAND_UPDATE, command_id.encode(), uint32_be(state), sha256(result))


def secret_request_input(request: messages.SecretRequest) -> bytes:
    """Return the input for a SecretRequest without its signature, signed by the node key."""
    return signing_input(
        SignaturePurpose.SECRET_REQUEST,
        request.request_id.encode(),
        request.ref.encode(),
        request.workflow_id.encode(),
        request.step_id.encode(),
        request.allocation_id.encode(),
        request.epk,
    )


def secret_value_input(*, ref: str, epk: bytes, value: bytes) -> bytes:
    """Return the input for the value that answers the SecretRequest with this one-use key, signed by a worker key."""
    return signing_input(SignaturePurpose.SECRET_VALUE, ref.encode(), epk, value)


def workload_token_input(request: messages.WorkloadTokenRequest) -> bytes:
    """Return the input for a WorkloadTokenRequest without its signature, signed by the node key."""
    return signing_input(
        SignaturePurpose.WORKLOAD_TOKEN,
        request.request_id.encode(),
        request.instance_id.encode(),
        request.audience.encode(),
        request.epk,
    )


def tunnel_key_input(*, tunnel_id: str, ticket: str, key: str) -> bytes:
    """Return the input for TunnelOpened.key, signed by the node key. It is bound to the ticket that it answers."""
    return signing_input(SignaturePurpose.TUNNEL_KEY, tunnel_id.encode(), sha256(ticket.encode()), key.encode())


def release_input(file_sha256: bytes) -> bytes:
    """Return the input for a release of `bcd`, signed by a release key: the SHA-256 of its file."""
    return signing_input(SignaturePurpose.RELEASE, file_sha256)


def renew_pop_input(*, csr: bytes, node_id: str, client_time_ms: int) -> bytes:
    """Return the input for a RenewRequest, signed by the current node key."""
    return signing_input(SignaturePurpose.RENEW_POP, sha256(csr), node_id.encode(), timestamp(client_time_ms))


def x509pop_input(*, csr: bytes, node_id: str, client_time_ms: int) -> bytes:
    """Return the input for a re-join with X509PopEvidence, signed by the key of a possibly expired certificate."""
    return signing_input(SignaturePurpose.X509POP, sha256(csr), node_id.encode(), timestamp(client_time_ms))


def batch_approval_input(approval: messages.BatchApproval, *, trust_domain: str) -> bytes:
    """Return the input for a BatchApproval, signed by approvers. The verifier uses its own trust domain."""
    return signing_input(
        SignaturePurpose.BATCH_APPROVAL,
        approval.batch_id.encode(),
        approval.scope_root,
        uint32_be(approval.scope_size),
        timestamp(approval.not_after_ms),
        trust_domain.encode(),
    )


def approver_set_content(
    *,
    approver_keys: Iterable[bytes],
    approver_threshold: int,
    quorum_tiers: Iterable[int],
    unbatched_destructive_per_hour: int,
) -> bytes:
    """Return an approver set as bytes: the sorted keys, the threshold, the sorted tiers and the hourly limit.

    Keys are SubjectPublicKeyInfo in DER. The order of keys and tiers in the bundle does not matter.

    Raises:
        ProtocolError: a key is so short that it could be mistaken for a number.
    """
    keys = sorted(set(approver_keys))
    for key in keys:
        if len(key) <= len(uint32_be(0)):
            raise ProtocolError(f"an approver key of {len(key)} bytes is not a SubjectPublicKeyInfo")
    numbers = (approver_threshold, *sorted(set(quorum_tiers)), unbatched_destructive_per_hour)
    return b"".join(map(part, (*keys, *map(uint32_be, numbers))))


def approver_set_sha256(bundle: messages.TrustBundle) -> bytes:
    """Return the digest of a bundle's approver set, as in Hello and StatusReport. Empty without approver keys."""
    if not bundle.approver_keys:
        return b""
    return sha256(_bundle_set_content(bundle))


def approver_set_input(bundle: messages.TrustBundle, *, trust_domain: str) -> bytes:
    """Return the input for the bundle's approver set and epoch, signed by the approvers of the previous set."""
    content = _bundle_set_content(bundle)
    return approver_set_signing_input(epoch=bundle.approver_set_epoch, content=content, trust_domain=trust_domain)


def approver_set_signing_input(*, epoch: int, content: bytes, trust_domain: str) -> bytes:
    """Return the input for an approver set, given as `approver_set_content`, and its epoch."""
    return signing_input(SignaturePurpose.APPROVER_SET, uint64_be(epoch), sha256(content), trust_domain.encode())


def _bundle_set_content(bundle: messages.TrustBundle) -> bytes:
    return approver_set_content(
        approver_keys=bundle.approver_keys,
        approver_threshold=bundle.approver_threshold,
        quorum_tiers=bundle.quorum_tiers,
        unbatched_destructive_per_hour=bundle.unbatched_destructive_per_hour,
    )
