"""Read the facts that explain why a command is waiting, and abandon a command in flight."""

from __future__ import annotations

from collections.abc import Iterable

from bettercompute.delivery.commands import CommandState
from bettercompute.delivery.pending_reasons import Approvals, Holder, WaitingFacts
from bettercompute.protocol import messages
from bettercompute.store import approvers, channels, commands, dispatch_pauses
from bettercompute.store.database import Queries, Transaction

ABANDONED_REASON = "abandoned"
# The most commands to list as holders of a credit (one of the node's slots for commands). A lane has at most eight
# credits, but a session whose credits were reduced may still hold more.
HOLDERS_MAX = 32
# Commands ahead in the queue are counted only up to this number.
AHEAD_MAX = 10_000


async def facts(queries: Queries, *, command_id: str) -> WaitingFacts | None:
    """Return the facts that decide why a command waits. None: the command does not exist."""
    row = await queries.fetch_one(
        "pending_reasons.facts", command_id=command_id, holders_max=HOLDERS_MAX, ahead_max=AHEAD_MAX
    )
    if row is None:
        return None
    # `holders` are the commands that hold a credit. `abandoned` ones were given up, but may still hold one on the node.
    decoded = {"state", "capabilities", "allowed_kinds", "holders", "abandoned", "approval", "pauses"}
    allowed = row["allowed_kinds"]
    return WaitingFacts(
        **{name: row[name] for name in WaitingFacts.__dataclass_fields__ if name not in decoded},
        state=CommandState(row["state"]),
        capabilities=frozenset(row["capabilities"]),
        allowed_kinds=None if allowed is None else frozenset(allowed),
        holders=_holders(row["holders"]),
        abandoned=_holders(row["abandoned"]),
        approval=await _approvals(queries, row["approval_batch_id"]),
        pauses=tuple(await dispatch_pauses.in_force(queries)),
    )


def _holders(rows: Iterable[tuple[str, str, int]]) -> tuple[Holder, ...]:
    return tuple(
        Holder(command_id=command_id, kind=kind, state=CommandState(state)) for command_id, kind, state in rows
    )


async def _approvals(queries: Queries, batch_id: str | None) -> Approvals | None:
    """Return the approvals of a batch that waits for them."""
    if batch_id is None:
        return None
    batch = await approvers.batch(queries, batch_id=batch_id)
    approver_set = await approvers.current(queries)
    if batch is None or batch.state != approvers.WAITING:
        return None
    signer_key_ids = [messages.Signature.FromString(signature).kid for signature in batch.signatures]
    approver_key_ids = approver_set.kids if approver_set else frozenset()
    names = approver_set.names if approver_set else {}
    return Approvals(
        batch_id=batch_id,
        approved_by=tuple(names.get(key_id) or key_id for key_id in signer_key_ids if key_id in approver_key_ids),
        required=approver_set.approvers.threshold if approver_set else 0,
    )


async def abandon(
    transaction: Transaction, *, command_id: str, abandoned_by: str, why: str, outbox_id: str, event_type: str
) -> bool:
    """Fail a command in flight, publish the event, and ask its node to stop it. False: it is not in flight."""
    row = await transaction.fetch_one(
        "pending_reasons.abandon",
        command_id=command_id,
        reason=ABANDONED_REASON,
        message=f"abandoned by {abandoned_by}: {why}; its outcome on the node is not known",
        outbox_id=outbox_id,
        event_type=event_type,
    )
    if row is None:
        return False
    await commands.notify_finished(transaction, command_ids=[command_id])
    await commands.notify_dispatch(transaction, node_ids=[row["node_id"]])
    await transaction.execute("outbox.notify", channel=channels.OUTBOX, payload="")
    return True
