"""Approvals for destructive commands: approver sets, batch approvals, and the hourly allowance without approval.

Approvers are operators with keys of their own. A daemon accepts a new approver set only if the current set has signed
it. It runs a destructive command only if enough approvers signed the command's batch, or within an hourly allowance.
Neither a gateway nor the control plane can bypass this. See docs/operate/approvals.md.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_der_public_key

from bettercompute.errors import Refused
from bettercompute.pki import certificates, signatures
from bettercompute.protocol import messages
from bettercompute.protocol.envelopes import (
    approver_set_content,
    approver_set_signing_input,
    batch_approval_input,
    part,
    sha256,
)
from bettercompute.protocol.kinds import CommandKind
from bettercompute.protocol.statuses import Reason, refuse

APPROVERS_MAX = 16  # bounds the cost of verifying an approval
EPOCH_STEP_MAX = 1_000  # the largest epoch increase per change, so that one mistake cannot use up all epochs
BATCH_COMMANDS_MAX = 1 << 20
# The most hashes in a Merkle proof: the height of the largest tree.
PATH_MAX = BATCH_COMMANDS_MAX.bit_length() - 1
HOUR_MS = 60 * 60 * 1000
UNBATCHED_PER_HOUR_MAX = 1_000

_LEAF, _NODE = b"\x00", b"\x01"


@dataclass(frozen=True, slots=True, kw_only=True)
class ApproverSet:
    """The approvers' keys, the required number of signatures, the tiers that need them, and the hourly allowance."""

    epoch: int
    """The version of the set. It rises with each change."""
    keys: tuple[bytes, ...]
    """SubjectPublicKeyInfo in DER, sorted and distinct. Empty: approvals are off."""
    threshold: int
    tiers: tuple[int, ...]
    """Sorted DestructiveTier values: how far a command's damage reaches. A later release may add tiers."""
    unbatched_per_hour: int = 0
    """How many destructive commands a node may run per hour without an approval."""

    @property
    def sha256(self) -> bytes:
        """The digest of the set in Hello and StatusReport. Empty without keys."""
        return sha256(self._content()) if self.keys else b""

    def signing_input(self, *, trust_domain: str) -> bytes:
        """The content that the approvers of the previous set sign."""
        return approver_set_signing_input(epoch=self.epoch, content=self._content(), trust_domain=trust_domain)

    def _content(self) -> bytes:
        return approver_set_content(
            approver_keys=self.keys,
            approver_threshold=self.threshold,
            quorum_tiers=self.tiers,
            unbatched_destructive_per_hour=self.unbatched_per_hour,
        )


NO_APPROVERS = ApproverSet(epoch=0, keys=(), threshold=0, tiers=())
"""The set of an installation without approvers. No command needs an approval, and the first set needs no signature."""


def approver_set_of(bundle: messages.TrustBundle) -> ApproverSet:
    """Return the bundle's approver set. Refuse an invalid one with BAD_REQUEST."""
    if not bundle.approver_keys:
        has_settings = bundle.approver_threshold or bundle.quorum_tiers or bundle.unbatched_destructive_per_hour
        if has_settings:
            raise _bad_set("a threshold, tiers or an hourly limit without approver keys")
        return ApproverSet(epoch=bundle.approver_set_epoch, keys=(), threshold=0, tiers=())
    return make_approver_set(
        bundle.approver_keys,
        epoch=bundle.approver_set_epoch,
        threshold=bundle.approver_threshold,
        tiers=bundle.quorum_tiers,
        unbatched_per_hour=bundle.unbatched_destructive_per_hour,
    )


def make_approver_set(
    keys: Iterable[bytes], *, epoch: int, threshold: int, tiers: Iterable[int], unbatched_per_hour: int = 0
) -> ApproverSet:
    """Return a set with at least one approver, in canonical order. Refuse values outside the limits."""
    distinct = tuple(sorted(set(keys)))
    if not 1 <= len(distinct) <= APPROVERS_MAX:
        raise _bad_set(f"{len(distinct)} keys: a set has 1 to {APPROVERS_MAX}")
    for spki in distinct:
        approver_key(spki)
    if not 1 <= threshold <= len(distinct):
        raise _bad_set(f"a threshold of {threshold}: with {len(distinct)} approvers it must be 1 to {len(distinct)}")
    if not 0 <= unbatched_per_hour <= UNBATCHED_PER_HOUR_MAX:
        raise _bad_set(f"{unbatched_per_hour} unbatched commands per hour: the limit is 0 to {UNBATCHED_PER_HOUR_MAX}")
    if epoch < 1:
        raise _bad_set("epoch 0 is reserved for an installation without approvers: the first set has epoch 1")
    return ApproverSet(
        epoch=epoch,
        keys=distinct,
        threshold=threshold,
        tiers=tuple(sorted(set(tiers))),
        unbatched_per_hour=unbatched_per_hour,
    )


def approver_key(spki: bytes) -> ec.EllipticCurvePublicKey:
    """Parse an approver's SubjectPublicKeyInfo (DER). Refuse a key that is not on P-256."""
    try:
        key = load_der_public_key(spki)
    except (ValueError, UnsupportedAlgorithm) as error:
        raise _bad_set("a key is not a SubjectPublicKeyInfo in DER") from error
    if not isinstance(key, ec.EllipticCurvePublicKey) or not certificates.is_p256(key):
        raise _bad_set("a key is not on P-256")
    return key


class SetChange(StrEnum):
    """What a daemon does with the approver set of a newer bundle. It accepts the rest of the bundle in every case."""

    SAME = "same"
    TAKE = "take"
    NOT_SIGNED = "not-signed"
    EPOCH_BEHIND = "epoch-behind"
    EPOCH_TOO_FAR = "epoch-too-far"


def check_set_change(
    held: ApproverSet, offered: ApproverSet, offered_signatures: Sequence[messages.Signature], *, trust_domain: str
) -> SetChange:
    """Return what to do with an offered set. `held` is the node's current one.

    The offered set needs a higher epoch and the signatures of enough *current* approvers, even if nothing but the epoch
    differs.
    """
    if offered == held:
        return SetChange.SAME
    if offered.epoch <= held.epoch:
        return SetChange.EPOCH_BEHIND
    if offered.epoch > held.epoch + EPOCH_STEP_MAX:
        return SetChange.EPOCH_TOO_FAR
    if (
        held.keys
        and approvers_who_signed(held, offered_signatures, offered.signing_input(trust_domain=trust_domain))
        < held.threshold
    ):
        return SetChange.NOT_SIGNED
    return SetChange.TAKE


def approvers_who_signed(
    approvers: ApproverSet, offered_signatures: Sequence[messages.Signature], signing_input: bytes
) -> int:
    """Count the approvers whose signature is valid. Invalid signatures are ignored.

    Each key counts once, because anybody can derive a second valid signature (r, n - s) from an ECDSA signature.
    """
    keys = {certificates.spki_sha256(key): key for key in map(approver_key, approvers.keys)}
    signer_kids: set[str] = set()
    # Limit the number of signatures, because each costs a verification.
    for signature in offered_signatures[: 2 * APPROVERS_MAX]:
        key = keys.get(signature.kid)
        if key is None or signature.kid in signer_kids:
            continue
        try:
            signatures.verify(signature, key, signing_input)
        except Refused:
            continue
        signer_kids.add(signature.kid)
    return len(signer_kids)


# Batches: a Merkle tree as in RFC 6962, with one leaf for each command


def batch_leaf(*, command_id: str, node_id: str, kind: str, body: bytes) -> bytes:
    """Return the leaf hash of a command in a batch."""
    content = b"".join((part(command_id.encode()), part(node_id.encode()), part(kind.encode()), sha256(body)))
    return hashlib.sha256(_LEAF + content).digest()


def scope_root(leaves: Sequence[bytes]) -> bytes:
    """Return the root hash over the leaves of a batch, in their order."""
    return _levels(leaves)[-1][0]


def batch_proofs(leaves: Sequence[bytes]) -> list[messages.BatchProof]:
    """Return the Merkle proof of each leaf."""
    return list(each_batch_proof(leaves))


def each_batch_proof(leaves: Sequence[bytes]) -> Iterator[messages.BatchProof]:
    """Yield the Merkle proof of each leaf."""
    levels = _levels(leaves)
    return (
        messages.BatchProof(
            leaf_index=index,
            path=[
                level[sibling]
                for height, level in enumerate(levels[:-1])
                if (sibling := (index >> height) ^ 1) < len(level)
            ],
        )
        for index in range(len(leaves))
    )


def _levels(leaves: Sequence[bytes]) -> list[list[bytes]]:
    """Return the levels of the tree, leaves first.

    A node without a sibling moves up unchanged. This gives the shape of RFC 6962, whose left part always has the
    largest possible power of two.
    """
    if not 1 <= len(leaves) <= BATCH_COMMANDS_MAX:
        raise refuse(Reason.BAD_REQUEST, f"a batch of {len(leaves)} commands: it must have 1 to {BATCH_COMMANDS_MAX}")
    levels = [list(leaves)]
    while len(levels[-1]) > 1:
        below = levels[-1]
        paired = [_parent(left, right) for left, right in zip(below[::2], below[1::2], strict=False)]
        levels.append([*paired, below[-1]] if len(below) % 2 else paired)
    return levels


def _parent(left: bytes, right: bytes) -> bytes:
    return hashlib.sha256(_NODE + left + right).digest()


def proves(leaf: bytes, proof: messages.BatchProof, *, root: bytes, size: int) -> bool:
    """Return whether the proof places `leaf` in the tree with this size and root (RFC 9162, 2.1.3.2)."""
    index, last = proof.leaf_index, size - 1
    if not 0 <= index <= last < BATCH_COMMANDS_MAX or len(proof.path) > PATH_MAX:
        return False
    digest = leaf
    for sibling in proof.path:
        if last == 0:
            return False
        if index % 2 or index == last:
            digest = _parent(sibling, digest)
            while index % 2 == 0 and index:
                index, last = index >> 1, last >> 1
        else:
            digest = _parent(digest, sibling)
        index, last = index >> 1, last >> 1
    return last == 0 and digest == root


# Decisions of a daemon on a destructive command


@dataclass(frozen=True, slots=True)
class UnbatchedRuns:
    """Times of destructive commands that a node ran without an approval. The clock includes suspended time."""

    boot_id: str
    at_ms: tuple[int, ...] = ()

    def after_boot(self, boot_id: str) -> UnbatchedRuns:
        """Return the times to use in the boot `boot_id`. After a reboot they are all 0, where the new clock starts.

        It is not known how long the machine was off. So each command counts against the allowance for a full hour after
        the boot.
        """
        return self if boot_id == self.boot_id else UnbatchedRuns(boot_id, (0,) * len(self.at_ms))

    def ran(self, *, now_ms: int) -> UnbatchedRuns:
        """Add a command, and drop those older than one hour."""
        return UnbatchedRuns(self.boot_id, (*self.recent(now_ms=now_ms), now_ms))

    def recent(self, *, now_ms: int) -> tuple[int, ...]:
        """Return the times within the last hour."""
        return tuple(at_ms for at_ms in self.at_ms if at_ms > now_ms - HOUR_MS)


class Approval(StrEnum):
    """The reason why a command may run."""

    NOT_NEEDED = "not-needed"
    BATCH = "batch"
    UNBATCHED = "unbatched"
    """Within the hourly allowance. The caller must record it durably before the command starts."""


def check_approval(
    command: messages.Command,
    body: messages.CommandBody,
    kind: CommandKind,
    *,
    approvers: ApproverSet,
    trust_domain: str,
    unbatched: UnbatchedRuns,
    server_time_ms: int,
    monotonic_ms: int,
) -> Approval:
    """Return the reason why the command may run. Refuse with ACCESS_DENIED if it lacks a required approval.

    `monotonic_ms` includes suspended time and counts from the boot `unbatched.boot_id`.
    """
    if not approvers.keys or kind.destructive_tiers.isdisjoint(approvers.tiers):
        return Approval.NOT_NEEDED
    if not command.HasField("batch_approval"):
        used = len(unbatched.recent(now_ms=monotonic_ms))
        if used < approvers.unbatched_per_hour:
            return Approval.UNBATCHED
        raise _not_approved(
            f"{kind.name} is destructive and has no batch approval; {used} of "
            f"{approvers.unbatched_per_hour} unbatched runs per hour are used: have {approvers.threshold} approvers "
            "sign the batch (`better-compute approve`)"
        )
    approval = command.batch_approval
    if server_time_ms >= approval.not_after_ms:
        raise _not_approved(f"the approval of batch {approval.batch_id!r} expired at {approval.not_after_ms} ms")
    leaf = batch_leaf(command_id=body.command_id, node_id=body.node_id, kind=body.kind, body=command.body)
    if not proves(leaf, command.batch_proof, root=approval.scope_root, size=approval.scope_size):
        raise _not_approved(f"the command is not part of the approved batch {approval.batch_id!r}")
    signing_input = batch_approval_input(approval, trust_domain=trust_domain)
    signer_count = approvers_who_signed(approvers, approval.signatures, signing_input)
    if signer_count < approvers.threshold:
        raise _not_approved(
            f"batch {approval.batch_id!r} is signed by {signer_count} approvers of this node's set (epoch "
            f"{approvers.epoch}); it needs {approvers.threshold}"
        )
    return Approval.BATCH


def _not_approved(why: str) -> Refused:
    return refuse(Reason.ACCESS_DENIED, why)


def _bad_set(why: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, f"the approver set is refused: {why}")
