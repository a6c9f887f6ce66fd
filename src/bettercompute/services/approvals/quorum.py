"""Decide which runs (batches of commands) need approval, and hold their commands back until they have it.

Approvers sign a Merkle root over all commands of a run, so each command carries its proof. Nodes verify approvals
themselves (`pki.quorum`): a check that is missing here only means that the node refuses the command later. See
docs/operate/approvals.md.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from bettercompute import telemetry
from bettercompute.pki.quorum import ApproverSet, batch_leaf, each_batch_proof, scope_root
from bettercompute.protocol.kinds import KINDS, CommandKind
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.context import ServiceContext
from bettercompute.store import approvers as stored_approvers
from bettercompute.store import outbox
from bettercompute.store.commands import NewCommand
from bettercompute.store.database import Queries, Transaction


async def approvers_for(queries: Queries, kind: CommandKind, *, unbatched: bool = False) -> ApproverSet | None:
    """Return the set that must approve a run of this kind; None: it needs no approval.

    With `unbatched`, the run skips approval and counts against the set's hourly allowance. Refuses with CONFLICT if the
    set has no allowance.
    """
    # A tier says how far a command's damage reaches. The approvers are needed only for the tiers that their set covers.
    if not kind.destructive:
        return None
    current_set = await stored_approvers.current(queries)
    if (
        current_set is None
        or not current_set.approvers.keys
        or kind.destructive_tiers.isdisjoint(current_set.approvers.tiers)
    ):
        return None
    if not unbatched:
        return current_set.approvers
    if not current_set.approvers.unbatched_per_hour:
        raise refuse(
            Reason.CONFLICT,
            f"the approver set does not allow {kind.name} without approval: run it without --unbatched and have it "
            "approved",
        )
    return None


def hold_with_proofs(commands: Sequence[NewCommand]) -> tuple[list[NewCommand], bytes]:
    """Return the commands with their Merkle proofs, and the Merkle root.

    Each is held back by setting its `not_before_ms` to its expiry. They are sorted by id. The tree's leaves have this
    order, and approvers read the commands in it.
    """
    waiting, root = hold_lazily(commands)
    return list(waiting), root


def hold_lazily(commands: Sequence[NewCommand]) -> tuple[Iterator[NewCommand], bytes]:
    """Like `hold_with_proofs`, but make each proof only when the iterator yields its command."""
    ordered = sorted(commands, key=lambda command: command.command_id)
    leaves = [
        batch_leaf(command_id=command.command_id, node_id=command.node_id, kind=command.kind, body=command.body)
        for command in ordered
    ]
    waiting = (
        replace(command, batch_proof=proof.SerializeToString(deterministic=True), not_before_ms=command.not_after_ms)
        for command, proof in zip(ordered, each_batch_proof(leaves), strict=True)
    )
    return waiting, scope_root(leaves)


async def open_batch(
    transaction: Transaction,
    commands: Sequence[NewCommand],
    *,
    batch_id: str,
    root: bytes,
    trust_domain: str,
    stepwise: bool,
    needs_approval: bool = True,
) -> None:
    """Record that these commands are held until they are approved, released in steps (`stepwise`), or both."""
    first = commands[0]
    kinds = {command.kind for command in commands}
    await stored_approvers.insert_batch(
        transaction,
        batch_id=batch_id,
        kind=", ".join(name for name in KINDS if name in kinds),
        scope_root=root,
        scope_size=len(commands),
        not_after_ms=first.not_after_ms,
        trust_domain=trust_domain,
        asked_by=first.created_by,
        stepwise=stepwise,
    )
    if not needs_approval:
        await stored_approvers.decide_batch(
            transaction,
            batch_id=batch_id,
            state=stored_approvers.APPROVED,
            decided_by=first.created_by,
            why="it needs no approval",
        )


async def announce_waiting(context: ServiceContext, transaction: Transaction, *, batch_id: str) -> None:
    """Notify approvers of a new batch. The event omits the payloads of the commands, which may be scripts."""
    batch = await stored_approvers.batch(transaction, batch_id=batch_id)
    if batch is not None and batch.state == stored_approvers.WAITING:
        payload = {"batchId": batch_id, "kind": batch.kind, "commands": batch.scope_size, "by": batch.asked_by}
        event = outbox.NewEvent(
            id=context.world.ids.uuid7(), type=telemetry.EVENT_APPROVAL_WAITING, node_id=None, payload=payload
        )
        await outbox.publish(transaction, [event])


def check_stepwise(*, batch_id: str | None) -> None:
    """Refuse a `stepwise` request that adds to the batch `batch_id`: such a run has all its commands from the start."""
    if batch_id is not None:
        raise refuse(
            Reason.CONFLICT,
            f"`stepwise` cannot add to batch {batch_id}: begin a batch with all nodes, or add to this one without it",
        )


async def refuse_adding(queries: Queries, *, batch_id: str, approvers: ApproverSet | None) -> None:
    """Refuse to add commands that need approval, or to add to a batch that was held: approvers sign whole batches."""
    if approvers is not None or await stored_approvers.batch(queries, batch_id=batch_id) is not None:
        raise refuse(
            Reason.CONFLICT,
            f"batch {batch_id} is approved as a whole and takes no further commands: name all nodes when you start it, "
            "with `stepwise` to run on a few at a time",
        )
