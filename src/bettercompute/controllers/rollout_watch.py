"""Watch a rollout's nodes after their change: fail the harmed ones, and count those that still occupy a slot.

A *slot* is one unit of the rollout's concurrency limit. A changed node keeps its slot while it is offline, *recovering*
because its VMs or their resources are not back, or *resting* in the configured pause after its change. A node also
rests while its failed script may still reboot it.
*Canaries* are the nodes that are changed first. During the *soak* that follows, they must stay connected and develop
no new faults.

A turn changes a whole machine, so a node also fails for the VM host beside it. `store.blamed_turn` defines which turn
answers for a fault, and for how long.

The watch goes on while a rollout is paused or halted, so that no harm is missed when it is resumed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TypeAlias

from bettercompute.rollouts import draining, failing_vms, resource_losses, soak
from bettercompute.rollouts.pace import CANARY_RETURN_MS, RolloutProgress, RolloutState, return_within_ms
from bettercompute.rollouts.soak import CanaryMemory
from bettercompute.rollouts.workflows import ON_MACHINES, EndWorkflow, WorkflowState, WorkflowType
from bettercompute.store import capacity, rollout_watch, rollouts
from bettercompute.store import failing_vms as stored_failing_vms
from bettercompute.store import resource_losses as stored_losses
from bettercompute.store.database import Transaction
from bettercompute.store.failing_vms import ChangedHost
from bettercompute.store.rollouts import EndedNode, ReadyNode, StoredRollout
from bettercompute.text.quantities import format_duration
from bettercompute.vms import lacks

__all__ = ["remember_faults", "watched_progress"]

AfterHarm: TypeAlias = Callable[[Transaction, StoredRollout, Sequence[str]], Awaitable[Mapping[str, str]]]
"""Gets the ids of the nodes that have just failed after their change, and returns what to append to their messages."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostHealth:
    """What the VMs, the resources and the fences of the changed hosts show."""

    failed: dict[str, EndedNode]
    """By the id of the node that has had the turn."""
    in_doubt: dict[str, str]
    """By host id, the workflows that keep their slots until that host's VMs or resources are back."""
    pool_faults: dict[str, str]
    """By host id, why it is not to blame for the loss of its pool."""

    def excuses_pool(self, node_id: str) -> bool:
        """Return whether a canary's soak must ignore its unreachable pool."""
        return node_id in self.in_doubt or node_id in self.pool_faults


async def healthiest_first(
    transaction: Transaction, rollout: StoredRollout, nodes: Sequence[ReadyNode]
) -> list[ReadyNode]:
    """Order the candidates for canaries. A node that is broken already cannot show that the change breaks it.

    A spec keeps the order. The node that it has broken is judged again, so repeating it harms no further node.
    """
    if rollout.type in (WorkflowType.SPEC, WorkflowType.FOLLOW):
        return list(nodes)
    node_ids = [node.subject for node in nodes]
    faults = await rollout_watch.count_faults(transaction, node_ids)
    # A disabled host raises no condition for its missing requirements.
    for host in await capacity.hosts(transaction, node_ids=node_ids):
        if host.room.runtimes and lacks.in_the_way(host.room.lacks, runtime=host.room.runtimes[0]):
            faults[host.node_id] += 1
    return sorted(nodes, key=lambda node: (not node.canary, faults[node.subject]))


async def remember_faults(transaction: Transaction, rollout: StoredRollout, canaries: Sequence[ReadyNode]) -> None:
    """Store the faults that canaries have before their change, so that the soak does not blame the change."""
    if rollout.soak_ms:
        workflow_ids = [node.workflow_id for node in canaries]
        found = await rollout_watch.canaries(
            transaction, rollout, state=WorkflowState.WAITING, workflow_ids=workflow_ids
        )
        await rollout_watch.remember(
            transaction, {workflow_id: soak.before_attempt(*canary) for workflow_id, canary in found.items()}
        )


async def judge_changed_hosts(
    transaction: Transaction, rollout: StoredRollout, *, after_harm: AfterHarm | None
) -> HostHealth:
    """Fail the changed nodes that are unhealthy, or have rebooted without a command.

    A drained host is watched until the rollout ends: it is empty during its turn and its soak, so a kernel or a QEMU
    that crashes under VMs shows only later.
    """
    rebooted = await _fail_rebooted_nodes(transaction, rollout, after_harm=after_harm)
    health = await _fail_unhealthy_hosts(transaction, rollout, after_harm=after_harm)
    return replace(health, failed=rebooted | health.failed)


async def _fail_unhealthy_hosts(
    transaction: Transaction, rollout: StoredRollout, *, after_harm: AfterHarm | None
) -> HostHealth:
    """Fail the changed hosts whose VMs fail, that have lost a resource, or that were fenced."""
    hosts = await stored_failing_vms.on_changed_hosts(transaction, rollout)
    resources = await _judge_resource_losses(transaction, rollout)
    failed = resources.failed | _unhealthy_hosts(rollout, hosts) | await _fenced_hosts(transaction, rollout)
    await _record_harm(transaction, rollout, failed, after_harm=after_harm)
    return replace(resources, failed=failed, in_doubt=resources.in_doubt | _hosts_awaiting_vms(hosts))


async def _fenced_hosts(transaction: Transaction, rollout: StoredRollout) -> dict[str, EndedNode]:
    """Return the failures of the changed hosts that were fenced. Their VMs have left, so no other check sees harm."""
    message = "it was fenced from a storage pool since its change, which has stopped its VMs there"
    return {
        host.subject: _failure(host.workflow_id, "unhealthy", message, is_host_beside=host.node_id != host.subject)
        for host in await rollout_watch.fenced(transaction, rollout)
    }


async def _judge_resource_losses(transaction: Transaction, rollout: StoredRollout) -> HostHealth:
    """Decide for each changed host that lacks a resource whether the change is at fault."""
    found = await stored_losses.during(transaction, rollout)
    failed, in_doubt, pool_faults, excused_ids = {}, {}, {}, []
    for loss in found.losses:
        if (workflow_id := loss.workflow_id) is None:
            continue
        if why := found.why_pool_is_at_fault(loss):
            pool_faults[loss.node_id] = why
            excused_ids.append(workflow_id)
            if not rollout.ignores_ceph:
                in_doubt[loss.node_id] = workflow_id
        elif resource_losses.has_lasted(loss, now_ms=rollout.now_ms):
            failed[loss.subject] = _failure(
                workflow_id, "unhealthy", resource_losses.describe(loss), is_host_beside=loss.node_id != loss.subject
            )
        else:
            in_doubt[loss.node_id] = workflow_id
    await stored_losses.excuse(transaction, excused_ids, now_ms=rollout.now_ms)
    return HostHealth(failed=failed, in_doubt=in_doubt, pool_faults=pool_faults)


def _failure(workflow_id: str, reason: str, message: str, *, is_host_beside: bool) -> EndedNode:
    """Return the failure of a changed node. Name no host beside it, because restricted tokens can read the message."""
    prefix = "the VM host on its machine: " if is_host_beside else ""
    return EndedNode(workflow_id=workflow_id, state=WorkflowState.FAILED, reason=reason, message=prefix + message)


async def _fail_rebooted_nodes(
    transaction: Transaction, rollout: StoredRollout, *, after_harm: AfterHarm | None
) -> dict[str, EndedNode]:
    """Fail the changed nodes that have rebooted without a command, and return their failures by node id."""
    rebooted = await rollout_watch.rebooted(transaction, rollout)
    # An `excused` reboot is not the change's fault. Store that boot, so that only a later one counts.
    await rollout_watch.remember_boots(transaction, [node.workflow_id for node in rebooted if node.excused])
    message = "it rebooted after its turn, and no command had asked for that"
    if rollout.type == WorkflowType.DRAIN and draining.reboot_wait_ms(rollout.kind, watch_ms=rollout.watch_ms):
        message = "it rebooted after its turn; if the script has scheduled that, begin a rollout with a longer --watch"
    failed = {
        node.subject: EndedNode(
            workflow_id=node.workflow_id, state=WorkflowState.FAILED, reason="unstable", message=message
        )
        for node in rebooted
        if not node.excused
    }
    await _record_downtime(transaction, rollout, failed, after_harm=after_harm)
    return failed


async def watched_progress(
    transaction: Transaction,
    rollout: StoredRollout,
    *,
    after_harm: AfterHarm | None = None,
) -> RolloutProgress:
    """Record the failures of changed nodes, and return the progress of a locked rollout.

    A changed node fails if it crashes or stays offline, if its VMs or their resources fail, or if it fails its soak.
    """
    if rollout.type != WorkflowType.DRAIN:  # drained hosts were looked at before their turns took a step
        await _fail_rebooted_nodes(transaction, rollout, after_harm=after_harm)
    health = await _fail_unhealthy_hosts(transaction, rollout, after_harm=after_harm)
    progress = await rollouts.progress(transaction, rollout_id=rollout.rollout_id)
    # `watch_ms` is the time after its change in which a node's disconnect counts against the rollout.
    return_ms = return_within_ms(rollout.watch_ms)
    message = f"it disconnected after its change, and did not come back within {format_duration(return_ms)}"
    lost: dict[str, EndedNode] = {}  # by node id
    offline_ids = []
    doubted_ids = set(health.in_doubt.values())
    offline = await rollout_watch.offline(transaction, rollout)
    await rollout_watch.remember_cut_off(
        transaction, [node.workflow_id for node in offline if _is_cut_off(node, rollout)]
    )
    for node in offline:
        is_host_beside = node.node_id != node.subject
        # `excused`: the outage has another cause, such as all gateways being down, or a reboot by another command.
        if not node.excused and rollout.now_ms >= node.since_ms + return_ms:
            lost[node.subject] = _failure(node.workflow_id, "lost", message, is_host_beside=is_host_beside)
        elif is_host_beside:  # the node itself is connected, so nothing else would keep its soak from ending
            doubted_ids.add(node.workflow_id)
        else:
            offline_ids.append(node.workflow_id)
    await _record_downtime(transaction, rollout, lost, after_harm=after_harm)
    failed: dict[str, EndedNode] = {}
    updated_memories: dict[str, CanaryMemory] = {}
    # Read the canaries only if the one that was changed last is still soaking. Otherwise none is.
    if _is_soaking(rollout, progress, changed_for_ms=rollout.now_ms - progress.last_canary_ended_at_ms):
        canaries = await rollout_watch.canaries(transaction, rollout, state=WorkflowState.SUCCEEDED)
        for workflow_id, (memory, canary) in canaries.items():
            if not _is_soaking(rollout, progress, changed_for_ms=canary.changed_for_ms):
                continue
            # The result is either the canary's failure, or what to remember about it for the next step.
            judged = soak.excuse_late_pool(canary) if health.excuses_pool(canary.node_id) else canary
            verdict = soak.judge(memory, judged, soak_ms=rollout.soak_ms)
            if isinstance(verdict, EndWorkflow):
                failed[canary.node_id] = EndedNode(
                    workflow_id=workflow_id, state=verdict.state, reason=verdict.reason, message=verdict.message
                )
            elif verdict != memory:
                updated_memories[workflow_id] = verdict
    await rollout_watch.remember(transaction, updated_memories)
    await _record_harm(transaction, rollout, failed, after_harm=after_harm)
    if lost or failed or updated_memories:
        progress = await rollouts.progress(transaction, rollout_id=rollout.rollout_id)
    awaited = await rollout_watch.awaiting_reboot(transaction, rollout, except_ids=offline_ids)
    failed_ids = {node.workflow_id for node in (health.failed | lost | failed).values()}
    recovering_ids = doubted_ids.difference(failed_ids, offline_ids)
    counted_ids = [*offline_ids, *awaited, *recovering_ids]
    resting, pause_ends_ms = await rollout_watch.resting(transaction, rollout, except_ids=counted_ids)
    first_end_ms = min(filter(None, [pause_ends_ms, *awaited.values()]), default=None)
    return replace(
        progress,
        canaries_unknown=await _are_canaries_unknown(transaction, rollout, progress),
        offline=len(offline_ids),
        recovering=len(recovering_ids),
        pool_fault="" if rollout.ignores_ceph else min(health.pool_faults.values(), default=""),
        resting=resting + len(awaited),
        pause_ends_ms=first_end_ms,
    )


async def _are_canaries_unknown(transaction: Transaction, rollout: StoredRollout, progress: RolloutProgress) -> bool:
    """Return whether an outage of the control plane still hides what has become of a changed canary.

    For some minutes after it, a dead node counts as connected, and a healthy one may not have reconnected yet.
    """
    if progress.past_canaries or not progress.canaries_good or rollout.type in ON_MACHINES:
        return False
    if progress.canaries_lost:
        return not await rollout_watch.has_steady_gateway(transaction, since_ms=rollout.now_ms - CANARY_RETURN_MS)
    return await rollout_watch.has_silent_canary(transaction, rollout_id=rollout.rollout_id)


def _is_cut_off(node: rollout_watch.OfflineNode, rollout: StoredRollout) -> bool:
    """Return whether a node of a rollout with a soak has been offline for longer than a change of gateway takes."""
    is_unexplained = not node.excused and node.node_id == node.subject
    return rollout.soak_ms > 0 and is_unexplained and rollout.now_ms - node.since_ms > soak.GATEWAY_CHANGE_MS


def _is_soaking(rollout: StoredRollout, progress: RolloutProgress, *, changed_for_ms: int) -> bool:
    """Return whether a canary is judged: until the other nodes start, and for its own soak if its turn came later."""
    return rollout.soak_ms > 0 and (not progress.past_canaries or changed_for_ms < rollout.soak_ms)


def _unhealthy_hosts(rollout: StoredRollout, hosts: Sequence[ChangedHost]) -> dict[str, EndedNode]:
    """Return by node id the failures of the changed hosts on which too many VMs have crashed or failed."""
    # A host that has just booted may fail to start its VMs at first. A drained one has passed a check since.
    settle_ms = 0 if rollout.type == WorkflowType.DRAIN else min(soak.SETTLE_MS, rollout.soak_ms or soak.SETTLE_MS)
    return {
        host.subject: _failure(
            host.workflow_id,
            "unhealthy",
            f"VMs have failed on it since its change: {failing_vms.describe(host.vms)}",
            is_host_beside=host.node_id != host.subject,
        )
        for host in hosts
        if host.changed_for_ms >= settle_ms and failing_vms.is_host_at_fault(host.vms, running=host.running)
    }


def _hosts_awaiting_vms(hosts: Sequence[ChangedHost]) -> dict[str, str]:
    """Return by node id the workflows of the changed hosts that fail unless their VMs come back."""
    return {
        host.node_id: host.workflow_id
        for host in hosts
        if failing_vms.is_host_in_doubt(host.vms, awaited=host.awaited, running=host.running)
    }


async def _record_downtime(
    transaction: Transaction, rollout: StoredRollout, failed: Mapping[str, EndedNode], *, after_harm: AfterHarm | None
) -> None:
    """Store the failures of offline or rebooted nodes. An outage of their site counts too, but disables no host."""
    drained_ids = list(failed) if rollout.type == WorkflowType.DRAIN else []
    spared_ids = await rollout_watch.in_site_outage(transaction, rollout, drained_ids)
    note = "; other nodes of its site went down at the same time, so the rollout does not disable the host"
    spared = {
        node_id: replace(failed[node_id], message=failed[node_id].message + note) for node_id in sorted(spared_ids)
    }
    await _record_harm(transaction, rollout, spared, after_harm=None)
    blamed = {node_id: node for node_id, node in failed.items() if node_id not in spared_ids}
    await _record_harm(transaction, rollout, blamed, after_harm=after_harm)


async def _record_harm(
    transaction: Transaction, rollout: StoredRollout, failed: Mapping[str, EndedNode], *, after_harm: AfterHarm | None
) -> None:
    """Store the failures of changed nodes, which are given by node id."""
    if not failed:
        return
    notes = await after_harm(transaction, rollout, list(failed)) if after_harm else {}
    ended = [replace(node, message=node.message + notes.get(node_id, "")) for node_id, node in failed.items()]
    await rollouts.end_workflows(transaction, rollout, ended)
    if rollout.state == RolloutState.HALTED:
        await rollout_watch.mark_after_halt(transaction, [node.workflow_id for node in ended])
    await rollouts.touch(transaction, rollout_id=rollout.rollout_id)
