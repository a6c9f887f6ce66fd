"""End commands early: ask the node to stop, or give up on a node that does not answer.

See docs/internals/delivery.md, "Commands".
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from bettercompute import telemetry
from bettercompute.delivery.commands import TERMINAL, CommandState
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.commands.unknown import no_batch, no_command
from bettercompute.services.context import ServiceContext
from bettercompute.store import approvers, commands, pending_reasons
from bettercompute.store.commands import CancelOutcome
from bettercompute.store.database import Transaction


@dataclass(frozen=True, slots=True, kw_only=True)
class CancelResult:
    """The outcome of the request, and the command's state after it."""

    outcome: CancelOutcome
    state: CommandState


async def cancel(context: ServiceContext, *, command_id: str, cancelled_by: str, reason: str = "") -> CancelResult:
    """End a pending command, or ask the node to stop a command in flight; a command that has ended stays as it is."""
    async with context.database.transaction() as transaction:
        outcomes = await commands.request_cancel(
            transaction,
            command_ids=[command_id],
            requested_by=cancelled_by,
            reason=reason,
            draw_id=context.world.ids.uuid7,
            event_type=telemetry.EVENT_COMMAND_FINISHED,
        )
        outcome = outcomes[command_id]
        if outcome is CancelOutcome.UNKNOWN:
            raise no_command(command_id)
        await context.record(
            transaction,
            actor=cancelled_by,
            action="command.cancel",
            target=f"command/{command_id}",
            why=reason,
            details={"outcome": outcome.value},
        )
        [command] = await commands.states(transaction, command_ids=[command_id])
    return CancelResult(outcome=outcome, state=command.state)


async def cancel_batch(
    context: ServiceContext, *, batch_id: str, cancelled_by: str, reason: str = "", only_unacked: bool = False
) -> tuple[list[str], list[str]]:
    """Cancel a batch's unfinished commands. Return two lists of ids: (cancelled at once, asked to stop).

    A batch that waits for approvals is marked as refused: it has nothing left to approve. With `only_unacked`, commands
    that their nodes have acknowledged keep running.
    """
    async with context.database.transaction() as transaction:
        await withdraw_approval(
            transaction, batch_id=batch_id, cancelled_by=cancelled_by, why=reason or f"cancelled by {cancelled_by}"
        )
        found = await commands.states_of_batch(transaction, batch_id=batch_id)
        if not found:
            raise no_batch(batch_id)
        outcomes = await commands.request_cancel(
            transaction,
            command_ids=[command.command_id for command in found if command.state not in TERMINAL],
            requested_by=cancelled_by,
            reason=reason,
            draw_id=context.world.ids.uuid7,
            event_type=telemetry.EVENT_COMMAND_FINISHED,
            only_unacked=only_unacked,
        )
        cancelled = [command_id for command_id, outcome in outcomes.items() if outcome is CancelOutcome.CANCELLED]
        requested = [command_id for command_id, outcome in outcomes.items() if outcome is CancelOutcome.REQUESTED]
        if cancelled or requested:
            await context.record(
                transaction,
                actor=cancelled_by,
                action="batch.cancel",
                target=f"batch/{batch_id}",
                why=reason,
                details={"cancelled": len(cancelled), "requested": len(requested)},
            )
    return cancelled, requested


async def abandon(context: ServiceContext, *, command_id: str, abandoned_by: str, reason: str) -> None:
    """Fail an in-flight command without waiting for its node. Later reports from the node are dropped.

    Refuses with CONFLICT if the command is not in flight.
    """
    async with context.database.transaction() as transaction:
        ended = await pending_reasons.abandon(
            transaction,
            command_id=command_id,
            abandoned_by=abandoned_by,
            why=reason,
            outbox_id=context.world.ids.uuid7(),
            event_type=telemetry.EVENT_COMMAND_FINISHED,
        )
        if not ended:
            found = await commands.states(transaction, command_ids=[command_id])
            if not found:
                raise no_command(command_id)
            state = found[0].state
            fix = "cancel it instead" if state is CommandState.PENDING else "nothing is left to abandon"
            raise refuse(Reason.CONFLICT, f"command {command_id} is {state.name.lower()}, not in flight: {fix}")
        await context.record(
            transaction, actor=abandoned_by, action="command.abandon", target=f"command/{command_id}", why=reason
        )


async def withdraw_approval(transaction: Transaction, *, batch_id: str, cancelled_by: str, why: str) -> None:
    """Mark a batch as refused if it still waits for approvers, so that they are no longer asked to sign it."""
    approval = await approvers.lock_batch(transaction, batch_id=batch_id)
    if approval is not None and approval.state == approvers.WAITING:
        await approvers.decide_batch(
            transaction, batch_id=batch_id, state=approvers.REFUSED, decided_by=cancelled_by, why=why
        )


async def cancel_commands(
    context: ServiceContext, transaction: Transaction, command_ids: Sequence[str], *, asked_by: str, why: str
) -> None:
    """Cancel these commands in the caller's transaction."""
    if command_ids:
        await commands.request_cancel(
            transaction,
            command_ids=command_ids,
            requested_by=asked_by,
            reason=why,
            draw_id=context.world.ids.uuid7,
            event_type=telemetry.EVENT_COMMAND_FINISHED,
        )
