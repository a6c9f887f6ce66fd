"""Cancel the pending work of older rollouts when a newer change targets the same nodes.

A *part* is a section of a spec, or one field of it. A *follower* is a rollout that keeps applying to new nodes that
match its selector. See docs/fleet/rollouts.md.
"""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute import telemetry
from bettercompute.protocol.versions import UPGRADE_KIND
from bettercompute.rollouts.superseding import inner_parts, parts_left
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.services.context import ServiceContext
from bettercompute.store import commands, followers, rollouts, superseding
from bettercompute.store.database import Transaction
from bettercompute.store.rollouts import StoredRollout

__all__ = ["apply_overrides", "supersede_parts", "supersede_upgrades"]

# A failed node is included, so that `--retry-failed` cannot bring a withdrawn value back.
_UNFINISHED = (WorkflowState.WAITING, WorkflowState.RUNNING, WorkflowState.FAILED)


async def supersede_parts(
    context: ServiceContext,
    transaction: Transaction,
    older: Sequence[StoredRollout],
    *,
    node_ids: Sequence[str],
    parts: Sequence[str],
    asked_by: str,
    message: str,
    follower_id: str = "",
) -> None:
    """Take these parts of the spec, on these nodes, out of the locked spec rollouts `older`.

    `follower_id` is the id of the newer rollout, if the newer change comes from a follower.
    """
    command_ids: list[str] = []
    for rollout in older:
        remaining = parts_left(rollout.sections, parts)
        # The newer change replaces a whole part of the rollout, or a field inside one of its sections.
        if len(remaining) < len(rollout.sections) or inner_parts(remaining, parts):
            command_ids += await _supersede(
                transaction, rollout, node_ids, _UNFINISHED, parts=parts, remaining=remaining, message=message
            )
            # A follower may match these nodes only later. Record the newer change for `apply_overrides`.
            is_follower = rollout.follows is not None
            for page in rollouts.pages_of(node_ids if is_follower else ()):
                await followers.override(
                    transaction,
                    rollout_id=rollout.rollout_id,
                    node_ids=page,
                    parts=parts,
                    follower_id=follower_id,
                    message=message,
                )
    await _cancel(context, transaction, command_ids, asked_by=asked_by, message=message)


async def apply_overrides(transaction: Transaction, follower: StoredRollout, *, node_ids: Sequence[str]) -> None:
    """Remove from a locked follower the parts that newer changes set on these nodes before they matched it."""
    for newer in await followers.overrides(transaction, rollout_id=follower.rollout_id, node_ids=node_ids):
        parts = [newer.part]
        remaining = parts_left(follower.sections, parts)
        await _supersede(
            transaction, follower, newer.node_ids, _UNFINISHED, parts=parts, remaining=remaining, message=newer.message
        )


async def supersede_upgrades(
    context: ServiceContext,
    transaction: Transaction,
    older: Sequence[StoredRollout],
    *,
    node_ids: Sequence[str],
    version: str,
    asked_by: str,
    message: str,
) -> None:
    """Take these nodes out of the locked upgrades `older`, and cancel their commands that lead to another version."""
    command_ids = await superseding.upgrade_commands(transaction, kind=UPGRADE_KIND, node_ids=node_ids, version=version)
    for rollout in older:
        # An older upgrade to the same version loses only the nodes that it has not started.
        states = (WorkflowState.WAITING,) if rollout.version == version else _UNFINISHED
        command_ids += await _supersede(transaction, rollout, node_ids, states, message=message)
    await _cancel(context, transaction, command_ids, asked_by=asked_by, message=message)


async def _cancel(
    context: ServiceContext, transaction: Transaction, command_ids: Sequence[str], *, asked_by: str, message: str
) -> None:
    if command_ids:
        await commands.request_cancel(
            transaction,
            command_ids=sorted(set(command_ids)),
            requested_by=asked_by,
            reason=message,
            draw_id=context.world.ids.uuid7,
            event_type=telemetry.EVENT_COMMAND_FINISHED,
        )


async def _supersede(
    transaction: Transaction,
    rollout: StoredRollout,
    node_ids: Sequence[str],
    states: Sequence[str],
    *,
    parts: Sequence[str] = (),
    remaining: Sequence[str] = (),
    message: str,
) -> list[str]:
    """Mark a rollout's nodes in these states as superseded, and return the commands to cancel.

    The newer change sets `parts`, and the rollout still applies the `remaining` ones. A waiting node with no parts left
    is skipped, and the command that was prepared for it is returned. The controller stops the work on running nodes.
    """
    # One item for each skipped node. None: no command was prepared for it.
    skipped_command_ids: list[str | None] = []
    for page in rollouts.pages_of(node_ids):
        marked = await superseding.mark(
            transaction,
            rollout_id=rollout.rollout_id,
            node_ids=page,
            states=states,
            parts=parts,
            left_parts=remaining,
            superseded_by=message,
            revision=rollout.revision + 1,
        )
        skipped_command_ids += [node.command_id for node in marked if node.state == WorkflowState.SKIPPED]
    if skipped_command_ids:
        await rollouts.touch(transaction, rollout_id=rollout.rollout_id)
    return [command_id for command_id in skipped_command_ids if command_id is not None]
