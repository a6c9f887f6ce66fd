"""The commands of a rollout of `bcd`: the release that each node gets, and whether approvers must sign.

If the version is a downgrade for any node, approvers sign a `daemon.downgrade` for all nodes, because any of them may
change its version before its turn. See docs/fleet/upgrade-bcd.md.

Approvers are the people whose signatures a node requires on dangerous commands. A rollout is `held` if all its commands
were created at its start for them to sign. A node's `subject` is its node id.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from bettercompute import telemetry
from bettercompute.delivery.commands import CommandState
from bettercompute.protocol.capabilities import DOWNGRADE, INSTALLED_PREFIX
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.versions import DOWNGRADE_KIND, UPGRADE_KIND, is_older
from bettercompute.rollouts.workflows import SENT_WITHIN_MS, WorkflowState
from bettercompute.services import downgrades, releases
from bettercompute.services.approvals.pace import check_approvable
from bettercompute.services.commands.enqueue import EnqueueRequest, Targets, enqueue_in
from bettercompute.services.context import ServiceContext
from bettercompute.store import approvers, commands, rollouts
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.releases import Daemon, daemons
from bettercompute.store.rollouts import EndedNode, ReadyNode, StartedNode, StoredRollout
from bettercompute.text.quoting import shown

__all__ = ["plan", "start"]


@dataclass(frozen=True, slots=True)
class _Choice:
    """The payload of each node that can get the version, and the reason why each other node cannot."""

    payloads: dict[str, dict[str, Any]]
    unavailable: dict[str, str]


async def plan(queries: Queries, *, version: str, node_ids: Sequence[str]) -> Mapping[str, Mapping[str, Any]]:
    """Return the payload of each node if approvers must sign, or else {}. Refuse a version that lacks a release."""
    needing_release: list[str] = []
    current_or_pending_versions: set[str] = set()
    for page in rollouts.pages_of(node_ids):
        found = await daemons(queries, node_ids=page)
        needing_release += _nodes_needing_release(found, version=version, node_ids=page)
        for daemon in found:
            current_or_pending_versions.update((daemon.version, *daemon.upgrading_to))
    if needing_release:
        await releases.check_platforms(queries, version=version, node_ids=needing_release)
    is_downgrade = any(is_older(version, than=other) for other in current_or_pending_versions)
    if not is_downgrade or not await downgrades.need_approval(queries):
        return {}
    check_approvable(len(node_ids))
    payloads: dict[str, dict[str, Any]] = {}
    for page in rollouts.pages_of(node_ids):
        choice = await _choose(queries, await daemons(queries, node_ids=page), version=version, node_ids=page)
        if choice.unavailable:
            node_id, why = next(iter(choice.unavailable.items()))
            raise refuse(Reason.CONFLICT, f"approvers sign the release of each node, and for {node_id}, {why}")
        payloads |= choice.payloads
    return payloads


async def start(
    context: ServiceContext, transaction: Transaction, rollout: StoredRollout, nodes: Sequence[ReadyNode]
) -> list[StartedNode]:
    """Send the commands of these nodes. If some cannot get the version, fail those nodes and start no node."""
    if rollout.held:
        return await _start_approved(context, transaction, rollout, nodes)
    version = rollout.version
    node_ids = [node.subject for node in nodes]
    found = await daemons(transaction, node_ids=node_ids)
    choice = await _choose(transaction, found, version=version, node_ids=node_ids)
    # The (reason, message) of each node that fails.
    failures = {node_id: ("no-release", why) for node_id, why in choice.unavailable.items()}
    # Nobody has signed this rollout. A node may have got a newer version since the plan, which makes this a downgrade.
    if await downgrades.need_approval(transaction):
        for daemon in found:
            if is_older(version, than=daemon.version):
                failures[daemon.node_id] = ("approval-required", downgrades.describe_unapproved(daemon, version))
    if failures:
        failed = [
            EndedNode(workflow_id=node.workflow_id, state=WorkflowState.FAILED, reason=failure[0], message=failure[1])
            for node in nodes
            if (failure := failures.get(node.subject))
        ]
        await rollouts.end_workflows(transaction, rollout, failed)
        return []  # the next step decides whether these failures halt the rollout
    # One request has one payload. Nodes that need a different payload start in the rollout's next step.
    payload = choice.payloads[node_ids[0]]
    same_payload = [node for node in nodes if choice.payloads[node.subject] == payload]
    request = replace(_request(rollout, [node.subject for node in same_payload]), payload=payload)
    enqueued = await enqueue_in(context, transaction, request)
    command_ids = {command.node_id: command.id for command in enqueued.commands}
    return [StartedNode(workflow_id=node.workflow_id, command_id=command_ids[node.subject]) for node in same_payload]


async def _start_approved(
    context: ServiceContext, transaction: Transaction, rollout: StoredRollout, nodes: Sequence[ReadyNode]
) -> list[StartedNode]:
    """Release approved commands. A daemon without `daemon.downgrade` gets the approved payload as `daemon.upgrade`."""
    command_ids = {node.subject: node.command_id or "" for node in nodes}
    old_daemon_command_ids = [command_ids[node.subject] for node in nodes if DOWNGRADE not in node.capabilities]
    replaced = [
        command
        for command in await commands.get_many(transaction, command_ids=old_daemon_command_ids)
        if command.kind == DOWNGRADE_KIND and command.state is CommandState.PENDING
    ]
    if replaced:  # send the same payloads as upgrades with the approved deadline, and cancel the downgrades
        request = replace(
            _request(rollout, [command.node_id for command in replaced]),
            payloads_by_node={command.node_id: command.payload for command in replaced},
            not_after_in_ms=max(1, replaced[0].not_after_ms - rollout.now_ms),
            replaces_approved=True,
        )
        enqueued = await enqueue_in(context, transaction, request)
        command_ids |= {command.node_id: command.id for command in enqueued.commands}
        await commands.request_cancel(
            transaction,
            command_ids=[command.command_id for command in replaced],
            requested_by=rollout.created_by,
            reason=f"sent as {UPGRADE_KIND}, because the node's bcd lacks {DOWNGRADE_KIND}",
            draw_id=context.world.ids.uuid7,
            event_type=telemetry.EVENT_COMMAND_FINISHED,
        )
    await approvers.release_step(transaction, batch_id=rollout.rollout_id, command_ids=list(command_ids.values()))
    return [StartedNode(workflow_id=node.workflow_id, command_id=command_ids[node.subject]) for node in nodes]


def _request(rollout: StoredRollout, node_ids: Sequence[str]) -> EnqueueRequest:
    return EnqueueRequest(
        kind=UPGRADE_KIND,
        targets=Targets(node_ids=node_ids),
        asked_by=rollout.created_by,
        timeout_ms=rollout.timeout_ms,
        # A node that disconnects now must not start the command hours later.
        not_after_in_ms=SENT_WITHIN_MS,
        batch_id=rollout.rollout_id,
        begins_batch=not rollout.begun,
    )


def _nodes_needing_release(found: Sequence[Daemon], *, version: str, node_ids: Sequence[str]) -> list[str]:
    """Return the nodes that need a release, because this is not the version that was installed on them by hand."""
    installed = {daemon.node_id for daemon in found if INSTALLED_PREFIX + version in daemon.capabilities}
    return [node_id for node_id in node_ids if node_id not in installed]


async def _choose(queries: Queries, found: Sequence[Daemon], *, version: str, node_ids: Sequence[str]) -> _Choice:
    """Choose each node's payload: its platform's release, or only the version if that was installed on it by hand."""
    choice = _Choice(payloads={node_id: {"target_version": version} for node_id in node_ids}, unavailable={})
    if not (needing_release := _nodes_needing_release(found, version=version, node_ids=node_ids)):
        return choice
    available = await releases.of_version(queries, version)
    platforms = await releases.platforms_of(queries, needing_release)
    for node_id in needing_release:
        platform = platforms.get(node_id)
        if (release := releases.release_for(platform, available)) is not None:
            choice.payloads[node_id] = releases.payload_of(release)
        else:
            del choice.payloads[node_id]
            choice.unavailable[node_id] = (
                "the node has not reported its architecture: run inventory.refresh on it"
                if platform is None
                else f"{version} has no release for {shown(platform)}: `better-compute releases add` adds one"
            )
    return choice
