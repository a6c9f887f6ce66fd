"""Desired state of nodes: the current spec, and the history with its authors.

Bodies and signatures are stored and returned byte for byte. The lock on the node's row guards each new generation.

A node's *spec* is its desired state, and each published version is a *generation*. A *patch* is the difference from an
earlier generation, which a node can receive instead of the whole spec.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from bettercompute.delivery.desired_state import NodeGenerations
from bettercompute.delivery.spec_generations import NewGeneration
from bettercompute.protocol import messages
from bettercompute.store import channels, notifications
from bettercompute.store.database import Queries, Row, Transaction

# Generations kept for each node: some weeks of manual changes, and at most 200 MiB.
KEPT = 50
# The author of the generations that only carry a change of instances. No API token can have this name.
CONTROLLER = "the instances controller"
# The controller's generations have their own limit. Counted in `KEPT`, they would soon displace a busy host's history.
_KEPT_OF_CONTROLLER = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class LockedSpec:
    """A node's desired state while its row is locked, and the database's time."""

    generations: NodeGenerations
    body: messages.DesiredStateBody | None
    """None: no spec was ever published."""
    now_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Generation:
    """A generation in the history."""

    generation: int
    spec_sha256: bytes
    signed: bool
    patch_base_generation: int | None
    changed: tuple[str, ...]
    """The names of the sections that changed."""
    body_bytes: int
    issued_at_ms: int
    issued_by: str
    why: str


@dataclass(frozen=True, slots=True, kw_only=True)
class NewestSpec:
    """A node's current generation, and the daemon's last report on it."""

    node_id: str
    generations: NodeGenerations
    body: bytes
    """Empty: the node has no spec."""
    spec_sha256: bytes
    signed: bool
    issued_at_ms: int | None
    issued_by: str
    why: str
    report: bytes
    """The daemon's last StatusReport. Empty: none yet."""
    reported_at_ms: int | None
    set_generation: int = 0
    """The newest generation whose author is not `CONTROLLER`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SignedSpec:
    """A serialized DesiredStateBody and its signature."""

    body: bytes
    signature: bytes | None


async def lock(transaction: Transaction, *, node_id: str) -> LockedSpec | None:
    """Lock a node's row and return its desired state. None: the node does not exist."""
    return (await lock_many(transaction, node_ids=[node_id])).get(node_id)


async def lock_many(transaction: Transaction, *, node_ids: Sequence[str]) -> dict[str, LockedSpec]:
    """Lock the rows of those of these nodes that exist, and return their desired states."""
    return {
        row["node_id"]: LockedSpec(
            generations=_generations(row),
            body=None if row["spec_body"] is None else messages.DesiredStateBody.FromString(row["spec_body"]),
            now_ms=row["now_ms"],
        )
        for row in await transaction.fetch("specs.lock", node_ids=list(node_ids))
    }


async def publish(
    transaction: Transaction, new: NewGeneration, *, node_id: str, issued_at_ms: int, issued_by: str, why: str
) -> None:
    """Insert the node's next generation and notify the gateways. The caller holds `lock`."""
    await publish_many(transaction, {node_id: new}, issued_at_ms=issued_at_ms, issued_by=issued_by, why=why)


async def publish_many(
    transaction: Transaction, by_node: Mapping[str, NewGeneration], *, issued_at_ms: int, issued_by: str, why: str
) -> None:
    """Like `publish`, for many nodes. The caller holds `lock_many`."""
    node_ids = list(by_node)
    generations = by_node.values()
    await transaction.execute(
        "specs.publish",
        node_ids=node_ids,
        generations=[new.generation for new in generations],
        bodies=[new.body for new in generations],
        spec_sha256s=[new.spec_sha256 for new in generations],
        signatures=[new.signature or None for new in generations],
        signed_unders=[new.signed_under for new in generations],
        patch_bases=[new.patch_base_generation for new in generations],
        patch_bodies=[new.patch_body or None for new in generations],
        patch_signatures=[new.patch_signature or None for new in generations],
        changed=[",".join(new.changed) for new in generations],
        issued_at_ms=issued_at_ms,
        issued_by=issued_by,
        why=why,
    )
    # Prune only the history that has just grown: the controller's generations, or those of all other authors.
    by_controller = issued_by == CONTROLLER
    kept = _KEPT_OF_CONTROLLER if by_controller else KEPT
    to_prune = [node_id for node_id, new in by_node.items() if new.generation > kept]
    if to_prune:
        await transaction.execute(
            "specs.forget_old", node_ids=to_prune, controller=CONTROLLER, by_controller=by_controller, kept=kept
        )
    notifications.notify_after_commit(transaction, {channels.SPECS: node_ids})


async def newest(queries: Queries, *, node_id: str) -> NewestSpec | None:
    """Return a node's current generation. None: the node does not exist."""
    row = await queries.fetch_one("specs.newest", node_id=node_id, controller=CONTROLLER)
    if row is None:
        return None
    return NewestSpec(
        node_id=node_id,
        generations=_generations(row),
        body=row["spec_body"] or b"",
        spec_sha256=row["spec_sha256"] or b"",
        signed=row["signed"],
        issued_at_ms=row["issued_at_ms"],
        issued_by=row["issued_by"],
        why=row["why"],
        report=row["report"] or b"",
        reported_at_ms=row["reported_at_ms"],
        set_generation=row["set_generation"],
    )


async def hosts(queries: Queries, *, node_ids: Sequence[str]) -> list[str]:
    """Return those of these nodes that are enabled for instances or still have some."""
    return [row["node_id"] for row in await queries.fetch("specs.hosts", node_ids=list(node_ids))]


async def signed_reports(queries: Queries, *, node_ids: Sequence[str]) -> dict[str, messages.AttestedReportBody]:
    """Return the newest verified, signed status report of each of these nodes that has sent one."""
    rows = await queries.fetch("specs.signed_reports", node_ids=list(node_ids))
    return {row["node_id"]: messages.AttestedReportBody.FromString(row["attested_body"]) for row in rows}


async def signed(queries: Queries, *, node_id: str) -> SignedSpec | None:
    """Return a node's newest spec, exactly as signed, with its signature. None: the node has no spec."""
    row = await queries.fetch_one("specs.signed", node_id=node_id)
    return None if row is None else SignedSpec(body=row["body"], signature=row["signature"])


async def generation(queries: Queries, *, node_id: str, number: int) -> tuple[Generation, bytes] | None:
    """Return one generation and its body. None: it is not in the history."""
    row = await queries.fetch_one("specs.generation", node_id=node_id, generation=number)
    return None if row is None else (_generation(row), row["body"])


async def history(queries: Queries, *, node_id: str, before: int, page_size: int) -> list[Generation]:
    """Return the generations below `before`, newest first."""
    rows = await queries.fetch("specs.history", node_id=node_id, before=before, page_size=page_size)
    return [_generation(row) for row in rows]


async def overtaken(queries: Queries, *, after: str, page_size: int) -> list[str]:
    """Return the nodes whose daemon knows a higher generation than the database, ordered by id."""
    rows = await queries.fetch("specs.overtaken", after=after, page_size=page_size)
    return [row["node_id"] for row in rows]


async def unsigned(queries: Queries, *, since_ms: int, page_size: int) -> list[str]:
    """Return the nodes whose current spec has no signature and was published at or after a time, oldest first."""
    rows = await queries.fetch("specs.unsigned", since_ms=since_ms, page_size=page_size)
    return [row["node_id"] for row in rows]


async def signatures(queries: Queries, *, after: str, page_size: int) -> list[tuple[str, bytes, int]]:
    """Return a page of node ids, each with its spec's signature and time. The signature is empty if there is none."""
    rows = await queries.fetch("specs.signatures", after=after, page_size=page_size)
    return [(row["node_id"], row["spec_signature"] or b"", row["signed_at_ms"] or 0) for row in rows]


def _generations(row: Row) -> NodeGenerations:
    return NodeGenerations(
        generation=row["spec_generation"],
        observed_generation=row["observed_generation"],
        applied_generation=row["applied_generation"],
    )


def _generation(row: Row) -> Generation:
    return Generation(
        generation=row["generation"],
        spec_sha256=row["spec_sha256"],
        signed=row["signed"],
        patch_base_generation=row["patch_base"],
        changed=tuple(row["changed"]),
        body_bytes=row["body_bytes"],
        issued_at_ms=row["issued_at_ms"],
        issued_by=row["issued_by"],
        why=row["why"],
    )
