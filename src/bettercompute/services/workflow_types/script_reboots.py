"""Make a rollout wait for the reboot that its script has scheduled or begun. See docs/fleet/rollouts.md.

A node reports that reboot in the script's result, so a script that reboots nothing waits for nothing. Without a drain,
the node then stays `running` until it is back, as it does for `node.reboot`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from bettercompute.protocol import messages
from bettercompute.protocol.frames import ProtocolError
from bettercompute.protocol.kinds import KINDS, decode_result
from bettercompute.rollouts.ceph_servers import reports_reboots
from bettercompute.rollouts.draining import may_reboot_node
from bettercompute.rollouts.pace import RolloutState
from bettercompute.rollouts.waiting import describe_moment
from bettercompute.rollouts.workflows import WorkflowState, WorkflowType
from bettercompute.session.resume import INTERRUPTED
from bettercompute.store import capacity, drains, rollout_watch, rollouts
from bettercompute.store.database import Transaction
from bettercompute.store.occupancy import hosts_beside
from bettercompute.store.rollouts import EndedNode, RunningNode, StoredRollout

__all__: list[str] = []

# `shutdown -r HH:MM` is at most a day away. A node that claims more must not keep its slot for longer.
_DELAY_MS_MAX: Final = 25 * 3_600_000
_SOON_MS: Final = 3_600_000


async def record(transaction: Transaction, rollout: StoredRollout, nodes: Sequence[RunningNode]) -> list[RunningNode]:
    """Store when the finished scripts of these nodes reboot them. Return those nodes, with the new data."""
    if not nodes or not rollout.watch_ms or not reports_reboots(rollout.kind):
        return []
    due_ms = {
        workflow_id: rollout.now_ms + delay_ms
        for workflow_id, delay_ms in (await _reboot_delays_ms(transaction, rollout, nodes)).items()
        if _is_awaited(rollout, delay_ms)
    }
    due_ms |= dict.fromkeys(await _interrupted_by_reboot(transaction, nodes), rollout.now_ms)
    notes = {key: f"its script has scheduled a reboot for {describe_moment(at_ms)}" for key, at_ms in due_ms.items()}
    await rollout_watch.schedule_reboots(transaction, rollout, due_ms=due_ms, notes=notes)
    rebooting = [node for node in nodes if node.workflow_id in due_ms]
    return [replace(node, data={**node.data, "reboot_due_ms": due_ms[node.workflow_id]}) for node in rebooting]


async def note_first_reboot(transaction: Transaction, rollout: StoredRollout, rebooting: Sequence[RunningNode]) -> bool:
    """Let a rollout count as one that reboots, if these nodes are the first to show that. Return whether they are."""
    is_first = bool(rebooting) and rollout.reboots_since_ms is None
    if is_first:
        await rollout_watch.mark_rebooting(transaction, rollout_id=rollout.rollout_id)
    return is_first


async def keep_hosts_empty(transaction: Transaction, rollout: StoredRollout, nodes: Sequence[RunningNode]) -> bool:
    """Keep customers off the hosts that these finished commands may yet reboot. Return whether there are any.

    This outlasts the turn and the rollout. Without `skip_occupied`, the operator has accepted that VMs go down, and a
    whole fleet may be due to reboot at night.
    """
    if not nodes or not rollout.skip_occupied or not may_reboot_node(rollout.kind):
        return False
    pending = await _may_yet_reboot(transaction, rollout, nodes)
    command_ids = {node.subject: node.command_id for node in nodes if node.workflow_id in pending and node.command_id}
    if not command_ids:
        return False
    for node_id, host_ids in (await hosts_beside(transaction, list(command_ids))).items():
        command_ids |= dict.fromkeys(host_ids, command_ids[node_id])
    await capacity.set_reboot_pending(transaction, command_ids=command_ids)
    return True


async def _may_yet_reboot(transaction: Transaction, rollout: StoredRollout, nodes: Sequence[RunningNode]) -> set[str]:
    """Return the workflows whose command has reported a reboot, or has timed out, so that nobody knows."""
    reported = await _reboot_delays_ms(transaction, rollout, nodes) if reports_reboots(rollout.kind) else {}
    return {node.workflow_id for node in nodes if node.workflow_id in reported or node.command_reason == "timeout"}


async def end_waits(transaction: Transaction, rollout: StoredRollout) -> None:
    """End the turns that need wait no longer for their reboot. The watch fails a node that is offline by then."""
    if rollout.reboots_since_ms is None:
        return
    are_slots_needed = await _must_keep_slots(transaction, rollout)
    has_rebooted = await rollout_watch.finished_waits(transaction, rollout, are_slots_needed=are_slots_needed)
    ended = [EndedNode(workflow_id=workflow_id, state=WorkflowState.SUCCEEDED) for workflow_id in has_rebooted]
    await rollouts.end_workflows(transaction, rollout, ended)
    pending_ids = [workflow_id for workflow_id, is_back in has_rebooted.items() if not is_back]
    await rollout_watch.allow_for_reboots(transaction, rollout, pending_ids)  # other rollouts must still spare Ceph
    if ended:
        await rollouts.touch(transaction, rollout_id=rollout.rollout_id)


async def _must_keep_slots(transaction: Transaction, rollout: StoredRollout) -> bool:
    """Return whether anything depends on the turns that await a reboot. If not, the rollout ends before the reboots.

    A failed node may be retried, and then needs a slot. A host that was chosen for being empty gets customers after
    its reboot, so the rollout sees it back first.
    """
    if rollout.state == RolloutState.CANCELLED:
        return False
    progress = await rollouts.progress(transaction, rollout_id=rollout.rollout_id)
    return bool(progress.waiting or progress.ever_failed or rollout.skip_occupied)


async def _interrupted_by_reboot(transaction: Transaction, nodes: Sequence[RunningNode]) -> list[str]:
    """Return the workflows whose node rebooted while the script ran, so that no result could report the reboot."""
    return [
        node.workflow_id
        for node in nodes
        if node.command_reason == INTERRUPTED
        and await drains.has_rebooted_since(transaction, command_id=node.command_id)
    ]


def _is_awaited(rollout: StoredRollout, delay_ms: int) -> bool:
    """Return whether a node's turn includes a reboot that is this far away.

    Without a drain, a distant reboot is meant for a maintenance window, as in `shutdown -r 02:00`. Waiting for it would
    move the other nodes' reboots to later nights.
    """
    return rollout.type == WorkflowType.DRAIN or delay_ms <= max(_SOON_MS, rollout.watch_ms)


async def _reboot_delays_ms(
    transaction: Transaction, rollout: StoredRollout, nodes: Sequence[RunningNode]
) -> dict[str, int]:
    """Return by workflow id how soon the nodes reboot whose results report a reboot."""
    results = await rollout_watch.results(transaction, [node.workflow_id for node in nodes])
    return {
        workflow_id: delay_ms
        for workflow_id, result in results.items()
        if (delay_ms := _reboot_delay_ms(rollout.kind, result)) is not None
    }


def _reboot_delay_ms(kind: str, encoded: bytes) -> int | None:
    try:
        result = decode_result(KINDS[kind], encoded)
    except ProtocolError:
        return None
    assert isinstance(result, messages.ScriptResult), "the kind `reports_reboots`"
    return min(result.reboot_in_ms, _DELAY_MS_MAX) if result.HasField("reboot_in_ms") else None
