"""Take a step for each running node of a rollout that drains its hosts. See docs/vms/patching-hosts.md.

Each host is drained of its VMs, runs the rollout's command, and then returns to service. A `Turn` is one host's way
through these phases.
"""

from __future__ import annotations

from typing import Final

from bettercompute.controllers.rollout_clocks import Clocks, waiting_for_gateway
from bettercompute.controllers.rollout_watch import HostHealth
from bettercompute.rollouts.draining import Phase
from bettercompute.rollouts.pace import RolloutState
from bettercompute.rollouts.windows import earliest_start, parse_window
from bettercompute.rollouts.workflows import WorkflowType, next_step
from bettercompute.services import occupancy
from bettercompute.services.context import ServiceContext
from bettercompute.services.storage import brakes
from bettercompute.services.workflow_types import WORK
from bettercompute.services.workflow_types.drain import Turn
from bettercompute.store import failing_vms, rollout_watch, rollouts
from bettercompute.store.database import Transaction
from bettercompute.store.rollouts import StoredRollout

__all__ = ["take_steps"]

_HEALTHY: Final = HostHealth(failed={}, in_doubt={}, pool_faults={})


async def take_steps(
    context: ServiceContext,
    transaction: Transaction,
    rollout: StoredRollout,
    clocks: Clocks,
    health: HostHealth = _HEALTHY,
) -> bool:
    """Advance each running node of a locked rollout. Return whether any has changed."""
    nodes = await rollouts.running(transaction, rollout_id=rollout.rollout_id, overdue_after_ms=0)
    await occupancy.lock_disturbed_hosts(transaction, [node.subject for node in nodes])
    turns = [Turn(context, rollout, node) for node in nodes]
    why_over_limit = await _why_over_limit(transaction, rollout, health, running=len(turns))
    needed_for_failover = await brakes.hosts_needed_for_failover(transaction) if turns else {}
    has_changed = False
    failed_on_target: str | None = None
    # Hosts that are still draining come last, because a failure of a host that is further along holds them back.
    for turn in sorted(turns, key=lambda turn: turn.phase is Phase.DRAINING):
        if turn.phase is Phase.COMMAND:
            # `excusing` discounts the time during which dispatch was paused.
            status = clocks.excusing(WORK[rollout.type].snapshot(rollout, turn.node))
            step = await waiting_for_gateway(transaction, rollout, next_step(WorkflowType.DRAIN, status))
            has_changed |= await turn.after_command(transaction, step)
            continue
        held = await _why_held(transaction, rollout, clocks) or why_over_limit
        # This reads all the rollout's nodes, so the turns share the result. The returning hosts are enabled by now.
        if failed_on_target is None and turn.phase is Phase.DRAINING and not held:
            failed_on_target = await failing_vms.describe_broken_target(transaction, rollout)
        has_changed |= await turn.take_step(
            transaction,
            held=held,
            others=[other for other in turns if other is not turn],
            paused_until_ms=clocks.paused_until_ms,
            failover_waits=turn.node.subject in needed_for_failover,
            failed_on_target=failed_on_target or "",
        )
        # The first command creates the rollout's batch of commands and sets `begun` in the database. Our copy of the
        # row may be stale now, so leave the other nodes to the next step.
        if not rollout.begun and has_changed:
            break
    if has_changed:
        await rollouts.touch(transaction, rollout_id=rollout.rollout_id)
    return has_changed


async def _why_over_limit(transaction: Transaction, rollout: StoredRollout, health: HostHealth, *, running: int) -> str:
    """Return why the running nodes exceed the concurrency limit. Empty: they do not.

    A host that goes offline or comes into doubt after its change counts against the limit again. A broken host often
    fails only when it gets VMs, and by then the next host's turn has begun.
    """
    if not running:
        return ""
    offline_ids = {node.workflow_id for node in await rollout_watch.offline(transaction, rollout)}
    changed_ids = offline_ids.union(health.in_doubt.values())
    if not changed_ids or running + len(changed_ids) <= rollout.at_once:
        return ""
    if offline_ids:
        return "it waits for a node that has disconnected after its change"
    if health.pool_faults and not rollout.ignores_ceph:
        return f"it waits for Ceph (see `rollouts resume --ignore-ceph`): {min(health.pool_faults.values())}"
    return "it waits for a changed host whose VMs, or what they need, are not back"


async def _why_held(transaction: Transaction, rollout: StoredRollout, clocks: Clocks) -> str:
    """Return why neither a migration nor a command may begin. Empty: they may."""
    if rollout.state != RolloutState.RUNNING:
        return f"the rollout is {rollout.state}"
    # A verdict says why the whole rollout must wait or be cancelled.
    if clocks.verdict is not None:
        return clocks.verdict.message
    progress = await rollouts.progress(transaction, rollout_id=rollout.rollout_id)
    if progress.canaries_failed or progress.failed > rollout.failures_max:
        return "too many nodes have failed"
    if rollout.hours:
        start_ms = earliest_start(parse_window(rollout.hours), rollout.now_ms, duration_ms=rollout.timeout_ms)
        return "" if start_ms == rollout.now_ms else f"it waits for the window {rollout.hours}"
    return ""
