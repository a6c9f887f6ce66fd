"""Approver sets, and the batches that wait for approval.

An *approver set* lists the keys of the people who must sign dangerous commands, and how many signatures are needed. Its
*epoch* is its version number. A *batch* is a group of commands that approvers sign together, by signing the root of a
Merkle tree over them. To *release* a command lets it be sent to its node.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from bettercompute.pki.certificates import spki_sha256
from bettercompute.pki.quorum import EPOCH_STEP_MAX, ApproverSet, approver_key
from bettercompute.store import json_columns
from bettercompute.store.commands import notify_dispatch
from bettercompute.store.database import Queries, Row, Transaction

SETS_SHOWN_MAX = 50
BATCHES_SHOWN_MAX = 500
UNKNOWN_IDS_SHOWN_MAX = 5

PROPOSED = "proposed"
CURRENT = "current"
WITHDRAWN = "withdrawn"

WAITING = "waiting"
APPROVED = "approved"
REFUSED = "refused"
EXPIRED = "expired"
"""Shown for a waiting batch past its deadline. It is computed on reading and never stored."""
SHOWN_STATES = (WAITING, APPROVED, REFUSED, EXPIRED)


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredSet:
    """An approver set that is in force, proposed or replaced."""

    approvers: ApproverSet
    names: Mapping[str, str]
    """Display names of the keys, by `kid`."""
    signatures: tuple[bytes, ...]
    """Serialized Signatures of the set."""
    state: str
    proposed_at_ms: int
    proposed_by: str
    why: str
    decided_at_ms: int | None

    @property
    def kids(self) -> frozenset[str]:
        """Return the ids of the keys whose signatures count in this set."""
        return frozenset(spki_sha256(approver_key(spki)) for spki in self.approvers.keys)


@dataclass(frozen=True, slots=True, kw_only=True)
class ApprovalBatch:
    """A batch whose commands are held back: until approvers sign it, until their step is released, or both."""

    batch_id: str
    kind: str
    scope_root: bytes
    """The root of the Merkle tree over the batch's commands."""
    scope_size: int
    not_after_ms: int
    trust_domain: str
    state: str
    asked_by: str
    asked_at_ms: int
    signatures: tuple[bytes, ...]
    decided_at_ms: int | None
    decided_by: str | None
    why: str
    stepwise: bool
    """Its commands are sent in steps that the operator releases."""
    now_ms: int
    """The time at which the row was read."""

    @property
    def shown_state(self) -> str:
        """Return the state to show to users."""
        return EXPIRED if self.state == WAITING and self.now_ms >= self.not_after_ms else self.state


@dataclass(frozen=True, slots=True, kw_only=True)
class ScopedCommand:
    """One command of a batch, with the fields of its Merkle leaf."""

    command_id: str
    node_id: str
    kind: str
    body: bytes
    machine: str = ""
    """The machine whose ramdisk the node is, or whose BMC the payload names. It is no part of the leaf."""


async def current(queries: Queries) -> StoredSet | None:
    """Return the set in force. None: there never was one."""
    return await _in_state(queries, CURRENT)


async def proposed(queries: Queries) -> StoredSet | None:
    """Return the set that waits for signatures."""
    return await _in_state(queries, PROPOSED)


async def sets(queries: Queries) -> list[StoredSet]:
    """Return the sets, newest first, without withdrawn ones."""
    return [_set(row) for row in await queries.fetch("approvers.sets", sets_max=SETS_SHOWN_MAX)]


async def next_epoch(transaction: Transaction) -> int:
    """Return an epoch that every node accepts: higher than any that the database or a node knows."""
    # After a restore, nodes may know newer sets than the database. But a false report must not use up all epochs, so
    # the query ignores reports above `believed_max`. The first run thus reads only the database's epoch, and the second
    # adds the reports that are plausibly close to it.
    stored = await transaction.fetch_one("approvers.highest_epoch", believed_max=0)
    stored_epoch = 0 if stored is None else stored["epoch"]
    with_reports = await transaction.fetch_one("approvers.highest_epoch", believed_max=stored_epoch + EPOCH_STEP_MAX)
    return (stored_epoch if with_reports is None else int(with_reports["epoch"])) + 1


async def propose(
    transaction: Transaction, approvers: ApproverSet, *, names: Mapping[str, str], proposed_by: str, why: str
) -> None:
    """Insert a proposed set. The caller holds `store.trust.lock`."""
    await transaction.execute(
        "approvers.propose",
        epoch=approvers.epoch,
        approver_keys=list(approvers.keys),
        threshold=approvers.threshold,
        tiers=list(approvers.tiers),
        unbatched_per_hour=approvers.unbatched_per_hour,
        names=json_columns.encode(names),
        proposed_by=proposed_by,
        why=why,
    )


async def sign(transaction: Transaction, *, epoch: int, signature: bytes) -> None:
    """Add a signature to a set."""
    await transaction.execute("approvers.sign", epoch=epoch, signature=signature)


async def put_in_force(transaction: Transaction, *, epoch: int) -> None:
    """Put the proposed set in force and replace the previous one."""
    await transaction.execute("approvers.replace")
    await transaction.execute("approvers.decide", epoch=epoch, state=CURRENT)


async def withdraw(transaction: Transaction, *, epoch: int) -> None:
    """Withdraw a proposal."""
    await transaction.execute("approvers.decide", epoch=epoch, state=WITHDRAWN)


async def insert_batch(
    transaction: Transaction,
    *,
    batch_id: str,
    kind: str,
    scope_root: bytes,
    scope_size: int,
    not_after_ms: int,
    trust_domain: str,
    asked_by: str,
    stepwise: bool = False,
) -> None:
    """Insert a batch that waits for approvals."""
    await transaction.execute(
        "approvers.insert_batch",
        batch_id=batch_id,
        kind=kind,
        scope_root=scope_root,
        scope_size=scope_size,
        not_after_ms=not_after_ms,
        trust_domain=trust_domain,
        asked_by=asked_by,
        stepwise=stepwise,
    )


async def batch(queries: Queries, *, batch_id: str) -> ApprovalBatch | None:
    """Return one batch. None: it does not exist, or it neither needs approval nor is stepwise."""
    return (await batches_by_id(queries, [batch_id])).get(batch_id)


async def batches_by_id(queries: Queries, batch_ids: Sequence[str]) -> dict[str, ApprovalBatch]:
    """Return batches by id, omitting the ids for which `batch` would return None."""
    rows = await queries.fetch("approvers.batch", batch_ids=list(batch_ids)) if batch_ids else []
    return {row["batch_id"]: _batch(row) for row in rows}


async def lock_batch(transaction: Transaction, *, batch_id: str) -> ApprovalBatch | None:
    """Lock one batch and return it."""
    await transaction.fetch("approvers.lock_batch", batch_id=batch_id)
    return await batch(transaction, batch_id=batch_id)


async def waiting_batches(
    queries: Queries, *, after: str | None = None, page_size: int = BATCHES_SHOWN_MAX
) -> list[ApprovalBatch]:
    """Return the waiting batches, the first to expire first. `after` is the id of the last one seen."""
    return [_batch(row) for row in await queries.fetch("approvers.waiting_batches", after=after, batches_max=page_size)]


async def sign_batch(transaction: Transaction, *, batch_id: str, signatures: Sequence[bytes]) -> None:
    """Replace the signatures of a batch."""
    await transaction.execute("approvers.sign_batch", batch_id=batch_id, signatures=list(signatures))


async def decide_batch(transaction: Transaction, *, batch_id: str, state: str, decided_by: str, why: str = "") -> None:
    """Record that a batch was approved or refused."""
    await transaction.execute("approvers.decide_batch", batch_id=batch_id, state=state, decided_by=decided_by, why=why)


async def release(transaction: Transaction, *, batch_id: str, approval: bytes, stepwise: bool) -> int:
    """Attach the approval to a batch's pending commands and release them. Return how many can be sent.

    A stepwise batch releases none: `release_step` does.
    """
    rows = await transaction.fetch("approvers.release", batch_id=batch_id, batch_approval=approval, stepwise=stepwise)
    if stepwise:
        return 0
    await notify_dispatch(transaction, node_ids=[row["node_id"] for row in rows])
    return len(rows)


async def release_step(transaction: Transaction, *, batch_id: str, command_ids: Sequence[str]) -> int:
    """Release these commands of an approved batch. Return how many of them were still held."""
    rows = await transaction.fetch("approvers.release_step", batch_id=batch_id, command_ids=list(command_ids))
    await notify_dispatch(transaction, node_ids=[row["node_id"] for row in rows])
    return len(rows)


async def not_of_batch(queries: Queries, *, batch_id: str, command_ids: Sequence[str]) -> list[str]:
    """Return the first few of these commands that do not belong to the batch."""
    rows = await queries.fetch(
        "approvers.not_of_batch", batch_id=batch_id, command_ids=list(command_ids), named_max=UNKNOWN_IDS_SHOWN_MAX
    )
    return [row["command_id"] for row in rows]


async def held_of(queries: Queries, *, batch_id: str) -> list[str]:
    """Return the commands of a batch that are not released yet."""
    return [row["command_id"] for row in await queries.fetch("approvers.held_commands", batch_id=batch_id)]


async def pending_of(queries: Queries, *, batch_id: str) -> list[str]:
    """Return the commands of a batch that are still pending, whether they are released or not."""
    return [row["command_id"] for row in await queries.fetch("approvers.open_commands", batch_id=batch_id)]


async def scope(queries: Queries, *, batch_id: str, after: str, page_size: int) -> list[ScopedCommand]:
    """Return the next commands of a batch, in the order of its Merkle leaves."""
    rows = await queries.fetch("approvers.scope", batch_id=batch_id, after=after, page_size=page_size)
    return [ScopedCommand(**{name: row[name] for name in ScopedCommand.__dataclass_fields__}) for row in rows]


async def _in_state(queries: Queries, state: str) -> StoredSet | None:
    row = await queries.fetch_one("approvers.set_in_state", state=state)
    return None if row is None else _set(row)


def _set(row: Row) -> StoredSet:
    names: Any = json_columns.decode(row["names"])
    return StoredSet(
        approvers=ApproverSet(
            epoch=row["epoch"],
            keys=tuple(row["approver_keys"]),
            threshold=row["threshold"],
            tiers=tuple(row["tiers"]),
            unbatched_per_hour=row["unbatched_per_hour"],
        ),
        names=names,
        signatures=tuple(row["signatures"]),
        state=row["state"],
        proposed_at_ms=row["proposed_at_ms"],
        proposed_by=row["proposed_by"],
        why=row["why"],
        decided_at_ms=row["decided_at_ms"],
    )


def _batch(row: Row) -> ApprovalBatch:
    plain = {name: row[name] for name in ApprovalBatch.__dataclass_fields__ if name != "signatures"}
    return ApprovalBatch(**plain, signatures=tuple(row["signatures"]))
