"""The workflow `command`: one command on each node.

A rollout is `held` if all its commands were created at its start, for approvers to sign. Each is then released when its
node's turn comes. A node is *occupied* if a customer depends on it. A node's `subject` is its node id.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from bettercompute.delivery.pending_reasons import WaitingFor, describe_missing_capability
from bettercompute.protocol.kinds import KINDS
from bettercompute.protocol.versions import RELEASE_KINDS, UPGRADE_KIND
from bettercompute.rollouts.draining import HOST_HAS_TURN, HOST_IS_EXCLUDED, may_reboot_node
from bettercompute.rollouts.workflows import (
    SENT_WITHIN_MS,
    WorkflowState,
)
from bettercompute.services import occupancy
from bettercompute.services.commands.enqueue import (
    EnqueueRequest,
    enqueue_in,
    kind_named,
    plan_run,
)
from bettercompute.services.commands.old_daemons import describe_too_old, list_too_old_nodes
from bettercompute.services.commands.targets import Targets
from bettercompute.services.context import ServiceContext
from bettercompute.services.machines.requests import IN_USE
from bettercompute.services.secrets.rules import check_references
from bettercompute.services.superseding import supersede_upgrades
from bettercompute.services.workflow_types.work import ACTOR, Plan, RolloutRequest, Work, cancel_commands
from bettercompute.store import approvers, drains, rollouts, superseding
from bettercompute.store.api_tokens import Login
from bettercompute.store.database import Transaction
from bettercompute.store.occupancy import hosts_beside
from bettercompute.store.rollouts import (
    EndedNode,
    ReadyNode,
    StartedNode,
    StoredRollout,
)

__all__ = ["CommandWork", "fail_incapable", "send"]


class CommandWork(Work):
    """Runs the same command on each node."""

    async def lock_older(self, transaction: Transaction, request: RolloutRequest) -> list[StoredRollout]:
        """Lock the older upgrade rollouts, if the command installs a release."""
        installs = kind_named(request.kind).name in RELEASE_KINDS
        return await superseding.lock(transaction, kind=UPGRADE_KIND) if installs else []

    async def plan(self, context: ServiceContext, transaction: Transaction, request: RolloutRequest) -> Plan:
        """Check the command, its secrets and its targets."""
        command = request.as_command()
        run = await plan_run(transaction, command)
        node_ids = [node.node_id for node in run.nodes]
        await check_references(context, transaction, run.payload, node_ids=node_ids, caller=command)
        occupied = await _describe_occupied(transaction, node_ids) if request.skip_occupied else {}
        has_node_to_run_on = len(occupied) < len(node_ids)
        return Plan(
            kind=run.kind.name,
            nodes=run.nodes,
            timeout_ms=request.timeout_ms or run.kind.timeout_ms,
            needs_approval=run.approvers is not None and has_node_to_run_on,
            occupied=occupied,
        )

    async def supersede(
        self,
        context: ServiceContext,
        transaction: Transaction,
        request: RolloutRequest,
        plan: Plan,
        *,
        older: Sequence[StoredRollout],
        message: str,
    ) -> None:
        """End older upgrades of the same nodes, if the command installs a release."""
        if plan.kind in RELEASE_KINDS:
            await supersede_upgrades(
                context,
                transaction,
                older,
                node_ids=[node.node_id for node in plan.nodes],
                version=request.version or str(request.payload.get("target_version")),
                asked_by=request.asked_by,
                message=message,
            )

    async def start(
        self, context: ServiceContext, transaction: Transaction, rollout: StoredRollout, nodes: Sequence[ReadyNode]
    ) -> list[StartedNode]:
        """Queue the commands, or release those that approvers have signed."""
        if rollout.skip_occupied and await _skip_occupied(context, transaction, rollout, nodes):
            return []  # the next step starts other nodes instead of the skipped ones
        if may_reboot_node(rollout.kind) and await _skip_nodes_beside_hosts(context, transaction, rollout, nodes):
            return []
        if await fail_incapable(context, transaction, rollout, nodes):
            return []  # the next step decides whether these failures halt the rollout
        return await send(context, transaction, rollout, nodes)


async def send(
    context: ServiceContext, transaction: Transaction, rollout: StoredRollout, nodes: Sequence[ReadyNode]
) -> list[StartedNode]:
    """Give these nodes the rollout's command."""
    if rollout.held:  # the commands exist already: they were created up front for approval
        held_command_ids = [node.command_id for node in nodes if node.command_id is not None]
        await approvers.release_step(transaction, batch_id=rollout.rollout_id, command_ids=held_command_ids)
        return [StartedNode(workflow_id=node.workflow_id, command_id=node.command_id) for node in nodes]
    payload, _ = await rollouts.payload_and_spec(transaction, rollout_id=rollout.rollout_id)
    return await _enqueue(context, transaction, rollout, nodes, payload)


async def _describe_occupied(transaction: Transaction, node_ids: Sequence[str]) -> dict[str, str]:
    """Return the message for each occupied node. Omit customer names, because restricted tokens can read it."""
    found = await occupancy.disturbed_through(transaction, node_ids)
    return {node_id: usage.anonymous().describe() for node_id, usage in found.items() if usage.is_occupied}


async def _skip_occupied(
    context: ServiceContext, transaction: Transaction, rollout: StoredRollout, nodes: Sequence[ReadyNode]
) -> bool:
    """Skip the nodes that have got a customer since the rollout began. Return whether there were any."""
    usage = await _describe_occupied(transaction, [node.subject for node in nodes])
    return await skip_nodes(context, transaction, rollout, nodes, reason=IN_USE, messages=usage)


async def _skip_nodes_beside_hosts(
    context: ServiceContext, transaction: Transaction, rollout: StoredRollout, nodes: Sequence[ReadyNode]
) -> bool:
    """Skip the nodes through which the command must not reach a host's machine. Return whether there were any."""
    beside = await hosts_beside(transaction, [node.subject for node in nodes])
    messages = {
        node.subject: message
        for node in nodes
        if node.subject in beside
        and (message := await _why_left_to_host(transaction, rollout, node, host_ids=beside[node.subject]))
    }
    return await skip_nodes(context, transaction, rollout, nodes, reason=IN_USE, messages=messages)


async def _why_left_to_host(
    transaction: Transaction, rollout: StoredRollout, node: ReadyNode, *, host_ids: Sequence[str]
) -> str:
    """Return why a node on the machine of these hosts gets no turn. Empty: it gets one."""
    if await drains.is_excluded(transaction, host_ids, rollout_id=rollout.rollout_id):
        return HOST_IS_EXCLUDED
    if rollout.kind != "node.reboot":  # a script may be meant for each node
        return ""
    # A canary that a selector has chosen gets no replacement, so it yields only to a host that is a canary too.
    is_named = node.canary and rollout.canaries_named
    has_turn = await drains.has_turn(transaction, host_ids, rollout_id=rollout.rollout_id, as_canary=is_named)
    return HOST_HAS_TURN if has_turn else ""


async def skip_nodes(
    context: ServiceContext,
    transaction: Transaction,
    rollout: StoredRollout,
    nodes: Sequence[ReadyNode],
    *,
    reason: str,
    messages: Mapping[str, str],
) -> bool:
    """Skip those of `nodes` whose id has a message, and cancel their held commands. Return whether there were any."""
    chosen = [node for node in nodes if node.subject in messages]
    skipped = [
        EndedNode(
            workflow_id=node.workflow_id, state=WorkflowState.SKIPPED, reason=reason, message=messages[node.subject]
        )
        for node in chosen
    ]
    await rollouts.end_workflows(transaction, rollout, skipped)
    held_command_ids = [node.command_id for node in chosen if node.command_id is not None]
    why = "its node is in use" if reason == IN_USE else f"its node was skipped as {reason}"
    await cancel_commands(context, transaction, held_command_ids, asked_by=ACTOR, why=why)
    return bool(chosen)


async def fail_incapable(
    context: ServiceContext, transaction: Transaction, rollout: StoredRollout, nodes: Sequence[ReadyNode]
) -> bool:
    """Fail the nodes that lack the capability that the command needs. Return whether there were any."""
    kind = KINDS[rollout.kind]
    # No capability announces this kind of command, so check whether the node's bcd is too old for it.
    if kind.capability is None:
        old = set(await list_too_old_nodes(transaction, kind, [node.subject for node in nodes]))
        incapable = [node for node in nodes if node.subject in old]
        message = describe_too_old(kind, nodes="the node")
    else:
        incapable = [node for node in nodes if kind.capability not in node.capabilities]
        message = describe_missing_capability(kind.name, kind.capability, node="the node")
    if not incapable:
        return False
    reason = WaitingFor.CAPABILITY_MISSING
    failed = [
        EndedNode(workflow_id=node.workflow_id, state=WorkflowState.FAILED, reason=reason, message=message)
        for node in incapable
    ]
    await rollouts.end_workflows(transaction, rollout, failed)
    held_command_ids = [node.command_id for node in incapable if node.command_id is not None]
    await cancel_commands(context, transaction, held_command_ids, asked_by=ACTOR, why=message)
    return True


async def _enqueue(
    context: ServiceContext,
    transaction: Transaction,
    rollout: StoredRollout,
    nodes: Sequence[ReadyNode],
    payload: Mapping[str, Any],
) -> list[StartedNode]:
    result = await enqueue_in(
        context,
        transaction,
        EnqueueRequest(
            kind=rollout.kind,
            payload=payload,
            targets=Targets(node_ids=[node.subject for node in nodes]),
            asked_by=rollout.created_by,
            # The permission to run programs was checked when the rollout began. The controller pauses it if the
            # operator's token is revoked.
            login=Login.ROOT,
            timeout_ms=rollout.timeout_ms,
            # A node that disconnects now must not start the command hours later.
            not_after_in_ms=SENT_WITHIN_MS,
            batch_id=rollout.rollout_id,
            begins_batch=not rollout.begun,
            # This skips approval. The commands count against the hourly number that approvers allow without one.
            unbatched=rollout.unbatched,
        ),
    )
    by_node = {command.node_id: command.id for command in result.commands}
    return [StartedNode(workflow_id=node.workflow_id, command_id=by_node[node.subject]) for node in nodes]
