"""Follow a VM that has failed over until its guest runs, and try other hosts if it does not start.

A new host that cannot start the VM still has keys to its disks, and is not fenced (blocked by Ceph). So the VM leaves
by an ordinary cold migration, which waits for that host to confirm that the guest is off.
See docs/storage/failover.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from bettercompute.capacity.placement import Destination
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.services.context import ServiceContext
from bettercompute.services.migration import moves, relocation
from bettercompute.services.network import reassignments
from bettercompute.services.storage.fences import ACTOR
from bettercompute.store import capacity, controller_runs, fences, instance_workflows, instances, pool_disks
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.instances import Instance
from bettercompute.vms.states import State, is_paused
from bettercompute.workflows.data import WorkflowData
from bettercompute.workflows.fence import FenceData, RestartBlocker

__all__: list[str] = []

TYPE: Final = "restart"
MIGRATE_AFTER_FAILED_MS = 4_000
"""How long a VM may stay failed before it migrates. Its host has tried three starts by then.

The wait doubles with each host that is tried, because the fault may be in the VM itself.
"""
_STARTING_MS_MAX: Final = 120_000
_PAUSE_MS_MAX: Final = 300_000


@dataclass(frozen=True, kw_only=True)
class RestartData(WorkflowData):
    """What the workflow remembers."""

    source: str = ""
    """The fenced host."""
    tried: Sequence[str] = ()
    """The hosts to which the workflow has migrated the VM in this round."""
    since_ms: int = 0
    """When the wait for the current host began: after the failover, a migration, or the wait for its disks."""


def subject_of(instance_id: str) -> str:
    """Return the subject of a VM's restart. It differs from a migration's subject, so that both can run at once."""
    return f"{TYPE}/{instance_id}"


def instance_id_of(workflow: Workflow) -> str:
    """Return the VM of a restart."""
    return workflow.subject.partition("/")[2]


async def begin(
    context: ServiceContext, transaction: Transaction, instance_id: str, *, source: str, now_ms: int
) -> None:
    """Begin to watch a VM's restart, unless the workflow of an earlier failover still does."""
    workflow = Workflow(
        workflow_id=context.world.ids.uuid7(), type=TYPE, subject=subject_of(instance_id), asked_by=ACTOR
    )
    await instance_workflows.begin(transaction, workflow.with_data(RestartData(source=source, since_ms=now_ms)))


async def take_step(context: ServiceContext, transaction: Transaction, workflow: Workflow) -> bool:
    """Take a step of a restart, as an `engine.TakeStep`. Return False, because no further step can follow at once.

    The workflow lists no host, so that a migration can lock the hosts that it needs.
    """
    if (after := await _advance(context, transaction, workflow)) != workflow:
        await instance_workflows.update(transaction, after)
    return False


async def _advance(context: ServiceContext, transaction: Transaction, workflow: Workflow) -> Workflow:
    """Return the workflow after one step: end it if the VM needs no more help, or else wait, or migrate the VM."""
    vm = await instances.get(transaction, instance_id_of(workflow))
    if vm is None or workflow.restored:  # after a database restore, the guest may have run for days since
        return replace(workflow, state=WorkflowState.CANCELLED, reason="", message="")
    # During a migration, the VM is stopped only because of that migration.
    if await reassignments.find_running_migration(transaction, vm):
        return workflow
    # If a migration has ended since `vm` was read, `vm` is stale. Leave the decision to the next step.
    if vm != await instances.get(transaction, vm.instance_id):
        return workflow
    # `state` is also `STARTING` while a running guest takes a change that needs no restart. `steady_state` is not.
    is_down = vm.steady_state in (State.STARTING, State.FAILED) and not is_paused(vm.state, reason=vm.reason)
    should_run = vm.entry.state == messages.INSTANCE_STATE_RUNNING
    if not is_down or not should_run:
        await _record_final_host(transaction, vm, source=RestartData.of(workflow.data).source)
        return replace(workflow, state=WorkflowState.SUCCEEDED, reason="", message="")
    data = RestartData.of(workflow.data)
    now_ms = await controller_runs.now_ms(transaction)
    # A disk still lacks its Ceph key (`user`) or its content (`filled`). That time does not count against the host.
    if vm.state is State.STARTING and not all(disk.user and disk.filled for disk in vm.entry.pool.disks):
        problem = await _disk_problem(transaction, vm)
        waiting = replace(workflow, reason=RestartBlocker.AGENT_FAILS if problem else "", message=problem)
        return waiting.with_data(replace(data, since_ms=now_ms))
    waited_ms = now_ms - max(data.since_ms, vm.state_since_ms)
    if vm.state is State.STARTING and waited_ms < _STARTING_MS_MAX:
        return workflow
    # The start has failed or timed out. Show why, and migrate the VM after a pause.
    problem = f"it does not start on {vm.node_id}: {vm.message or 'the host has not said why'}"
    workflow = replace(workflow, reason=RestartBlocker.START_FAILS, message=problem)
    pause_ms = min(MIGRATE_AFTER_FAILED_MS * 2 ** len(data.tried), _PAUSE_MS_MAX)
    if waited_ms < pause_ms:
        return workflow
    # Set a savepoint, so that a refused migration can be undone and its locks released.
    await capacity.begin_attempt(transaction)
    try:
        target = await _migrate(context, transaction, vm, avoid=data.tried)
    except Refused as refused:
        await capacity.end_attempt(transaction, keep=False)
        workflow = replace(workflow, message=f"{problem}. It cannot leave: {refused.message}")
        # After the longest pause, begin a new round, in which the hosts that were tried are candidates again.
        if data.tried and waited_ms >= _PAUSE_MS_MAX:
            return workflow.with_data(replace(data, tried=()))
        return workflow
    return workflow.with_data(replace(data, tried=[*data.tried, target], since_ms=now_ms))


async def _record_final_host(transaction: Transaction, vm: Instance, *, source: str) -> None:
    """Record the VM's final host in the fence workflow, which displays it."""
    await capacity.lock(transaction, node_ids=[source])
    if (fencing := await fences.find_running_workflow(transaction, source)) is not None:
        data = FenceData.of(fencing.data)
        if vm.instance_id in data.restarted and data.restarted[vm.instance_id] != vm.node_id:
            noted = replace(data, restarted={**data.restarted, vm.instance_id: vm.node_id})
            await instance_workflows.update(transaction, fencing.with_data(noted))


async def _disk_problem(queries: Queries, vm: Instance) -> str:
    """Return the problem that keeps one of the VM's disks waiting. Empty: none is known."""
    found = await pool_disks.get_many(queries, [disk.disk_id for disk in vm.entry.pool.disks])
    return next((f"it waits for its keys: {disk.problem}" for disk in found if disk.problem), "")


async def _migrate(context: ServiceContext, transaction: Transaction, vm: Instance, *, avoid: Sequence[str]) -> str:
    """Begin the VM's migration to a host that is not in `avoid`, and return that host."""
    # The VM may get other public ports. As it is down, it may use failover capacity and ignore its spread group.
    anywhere = Destination(new_ports=True, is_down=True)
    needed = await relocation.demand(
        transaction, vm.entry, anywhere, avoid=[vm.node_id, *avoid], is_off=vm.state is State.OFF
    )
    target = await relocation.choose(transaction, vm.entry, needed)
    await moves.begin(context, transaction, vm, replace(anywhere, node_id=target), asked_by=ACTOR)
    return target
