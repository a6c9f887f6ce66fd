"""Desired state: which generation the gateway offers, and whether the daemon accepts it.

A generation is a whole NodeSpec, stored and signed as bytes. A patch replaces one section of a base generation.
The gateway relays the stored bytes and never re-encodes them. Generations only rise. Outside its journal, the daemon
records the highest one that it has applied, so a restored disk or a lying gateway cannot bring back an older spec. See
docs/internals/delivery.md, "Inventory and desired state".
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

# The largest bigint of the database.
GENERATION_MAX: Final = 2**63 - 1
# How far a daemon's generation may be ahead of the database's. A restored database is behind its daemons by the specs
# published since the backup. A larger lead is not credible: a faulty daemon must not use up the generations of its
# node.
GENERATION_LEAP_MAX: Final = 1_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredSpec:
    """A node's newest generation in the database: the full body, and the patch from the one before, if there is one."""

    generation: int
    body: bytes
    """A serialized `DesiredStateBody` with `full`."""
    signature: bytes = b""
    """The serialized `Signature` over `body`; empty when specs are not signed."""
    patch_base_generation: int | None = None
    patch_body: bytes = b""
    patch_signature: bytes = b""


@dataclass(frozen=True, slots=True)
class Offer:
    """The contents of a `DesiredState` frame."""

    body: bytes
    signature: bytes


def due_at_welcome(*, generation: int, has_spec: bool, applied_generation: int, spec_sha256: bytes) -> bool:
    """Return whether a full spec follows Welcome: the stored one is newer, or the daemon has none."""
    return has_spec and (generation > applied_generation or not spec_sha256)


def offer(
    spec: StoredSpec,
    *,
    offered_generation: int,
    applied_generation: int,
    requested: bool,
    full_only: bool,
    signed_only: bool,
) -> Offer | None:
    """Return the frame of a generation, or None. Each is offered once in a session, unless the daemon requests it.

    A patch is sent only to a daemon that has applied exactly its base, and never as the answer to a request.
    A signed-only session gets no unsigned spec.
    """
    if spec.generation <= offered_generation and not requested:
        return None
    patch_fits = bool(spec.patch_body) and spec.patch_base_generation == applied_generation
    if patch_fits and not (requested or full_only) and (spec.patch_signature or not signed_only):
        return Offer(spec.patch_body, spec.patch_signature)
    if signed_only and not spec.signature:
        return None
    return Offer(spec.body, spec.signature)


class SpecVerdict(StrEnum):
    """What the daemon does with a desired state."""

    TAKE = "take"
    HELD = "held"
    """The daemon has it already."""
    GENERATION_BEHIND = "generation-behind"
    BASE_MISMATCH = "base-mismatch"
    """A patch with another base than the applied spec: request the full spec."""
    WRONG_NODE = "wrong-node"
    WRONG_TRUST_DOMAIN = "wrong-trust-domain"
    EMPTY = "empty"
    """Neither a full spec nor a patch."""
    BAD_GENERATION = "bad-generation"
    """No generation, or one that does not fit the database."""
    UNREADABLE = "unreadable"
    """The bytes cannot be decoded as a desired state."""
    BAD_SIGNATURE = "bad-signature"
    """Not signed, or not under a root of this node's trust bundle."""
    HASH_MISMATCH = "hash-mismatch"
    """The patched spec differs from the sender's: request the full spec."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HeldSpec:
    """The daemon's state when a desired state arrives.

    The observed generation is the newest that the daemon has read. The applied generation is the one in effect.
    """

    node_id: str
    trust_domain: str
    observed_generation: int
    applied_generation: int
    floor_generation: int
    """The highest generation ever applied, from identity.json."""
    holds_spec: bool


def recipient_mismatch(owner_id: str, owner_domain: str, *, node_id: str, trust_domain: str) -> SpecVerdict | None:
    """Return the verdict on a body for another node or trust domain; None: it is for this node."""
    if node_id != owner_id:
        return SpecVerdict.WRONG_NODE
    if trust_domain and owner_domain and trust_domain != owner_domain:
        return SpecVerdict.WRONG_TRUST_DOMAIN
    return None


def spec_verdict(
    held: HeldSpec, *, node_id: str, trust_domain: str, generation: int, full: bool, patch_base_generation: int | None
) -> SpecVerdict:
    """Return what to do with a body whose signature is good. It has either `full` or a patch base."""
    mismatch = recipient_mismatch(held.node_id, held.trust_domain, node_id=node_id, trust_domain=trust_domain)
    if mismatch is not None:
        return mismatch
    if not 0 < generation <= GENERATION_MAX:
        return SpecVerdict.BAD_GENERATION
    if generation < max(held.floor_generation, held.applied_generation):
        return SpecVerdict.GENERATION_BEHIND
    if full:
        return SpecVerdict.HELD if held.holds_spec and generation <= held.observed_generation else SpecVerdict.TAKE
    if patch_base_generation is None:
        return SpecVerdict.EMPTY
    if held.holds_spec and generation <= held.observed_generation:
        return SpecVerdict.HELD
    # The daemon must also hold the base: if it has read a newer generation without applying it, the patch does not fit.
    if not held.holds_spec or {held.applied_generation, held.observed_generation} != {patch_base_generation}:
        return SpecVerdict.BASE_MISMATCH
    return SpecVerdict.TAKE


# The daemon requests the full spec after these verdicts.
ASK_FOR_FULL = frozenset({SpecVerdict.BASE_MISMATCH, SpecVerdict.HASH_MISMATCH})


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeGenerations:
    """A node's generations in the database. The daemon has reported the observed and the applied one."""

    generation: int
    observed_generation: int
    applied_generation: int


def known_at_hello(*, generation: int, spec_sha256: bytes, observed_generation: int, held_sha256: bytes) -> int:
    """Return the generation that a daemon has read, according to its Hello and the database.

    After a database restore, a daemon may hold a different spec under the node's current generation number. It would
    ignore the current spec as already read. So treat the daemon as one generation ahead. Then the control plane
    publishes the spec again under a higher number.
    """
    conflicting = 0 < generation == observed_generation and held_sha256 and spec_sha256 and held_sha256 != spec_sha256
    return observed_generation + 1 if conflicting else observed_generation


def overtaken_by(held: NodeGenerations) -> int | None:
    """Return the daemon's generation if it is above the database's, otherwise None.

    It happens after the database was restored from a backup. The daemon would refuse or ignore the next spec.
    """
    reported = max(held.observed_generation, held.applied_generation)
    return reported if held.generation < reported <= held.generation + GENERATION_LEAP_MAX else None


def next_generation(held: NodeGenerations) -> int:
    """Return the generation of the next spec: above both the database's and the daemon's."""
    return (overtaken_by(held) or held.generation) + 1
