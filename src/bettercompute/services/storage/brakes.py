"""Name what keeps each pooled VM from running again, for `doctor` and the alert. See docs/storage/failover.md.

A *pooled* VM has its disks in a Ceph pool. Its *failover* first *fences* its host, which makes Ceph refuse that host,
and then restarts the VM elsewhere. A *brake* is a reason why the failover of a VM waits.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from bettercompute.services.storage import failover, restarts
from bettercompute.store import fences, instance_workflows, instances, pools
from bettercompute.store.database import Queries
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.instances import Instance
from bettercompute.store.pools import Pool
from bettercompute.workflows import fence
from bettercompute.workflows.fence import FenceData, RestartBlocker, Stage

__all__: list[str] = []

# docs/reference/failures.md explains each `RestartBlocker`.
_INTENTIONAL_BRAKES: Final = (
    RestartBlocker.WATCHED,
    RestartBlocker.OWN_OUTAGE,
    RestartBlocker.REBOOTING,
    RestartBlocker.NO_FAILOVER,
)


@dataclass(frozen=True, slots=True)
class BlockedFailover:
    """A VM that should run, and the reason why its failover is held back."""

    node_id: str
    instance_id: str
    brake: RestartBlocker
    message: str
    is_fault: bool = True
    """False: its host is not fenced, and the failover holds back on purpose."""


async def list_blocked_failovers(queries: Queries) -> list[BlockedFailover]:
    """Return the VMs whose failover waits. One whose failover is in progress is left out."""
    waiting = await _failing_restarts(queries)
    # Add the VMs that are still on an unreachable or fenced host.
    pool_by_name = {pool.name: pool for pool in await pools.list_all(queries)}
    # The stage of each fence that is not lifted, by node id and pool name.
    stages = {
        (open_fence.node_id, open_fence.pool): open_fence.state for open_fence in await fences.list_unlifted(queries)
    }
    hosts_with_fence = {node_id for node_id, _ in stages}
    for node_id in sorted(hosts_with_fence.union(await fences.list_unreachable_pool_hosts(queries))):
        fencing = await fences.find_running_workflow(queries, node_id)
        for vm in await failover.select_vms_to_run(queries, await failover.list_pooled_vms(queries, node_id)):
            if (pool := pool_by_name.get(vm.entry.pool.name)) is None:
                continue
            stage = stages.get((node_id, pool.name))
            blocker, message = _brake_on(vm, pool, fencing, stage)
            if blocker is RestartBlocker.POOL_UNREACHABLE and vm.instance_id in waiting:
                continue  # its failover tries the next host by itself
            if blocker is not None:
                is_fault = stage is Stage.FENCED or blocker not in _INTENTIONAL_BRAKES
                waiting[vm.instance_id] = BlockedFailover(node_id, vm.instance_id, blocker, message, is_fault)
    # Read the unreachable hosts again. A host that was offline at the first read and has connected since would
    # otherwise be reported as connected but cut off from Ceph.
    unreachable_hosts = await fences.list_unreachable_pool_hosts(queries) if waiting else []
    return [
        blocked
        for blocked in waiting.values()
        if blocked.brake is not RestartBlocker.POOL_UNREACHABLE or blocked.node_id in unreachable_hosts
    ]


async def hosts_needed_for_failover(queries: Queries) -> dict[str, str]:
    """Return the hosts of each pool in which a VM's failover waits for capacity, with a sentence that says so."""
    short_pools: set[str] = set()
    for fencing in await instance_workflows.running_of_type(queries, fences.TYPE):
        data = FenceData.of(fencing.data)
        waiting_ids = [vm_id for vm_id in data.waiting if data.brakes.get(vm_id) == RestartBlocker.NO_CAPACITY]
        vms = await instances.get_many(queries, waiting_ids) if waiting_ids else []
        short_pools |= {vm.entry.pool.name for vm in vms if failover.should_run(vm)}
    return {
        host.node_id: f"a VM of pool {pool} waits for capacity to fail over"
        for pool in sorted(short_pools)
        for host in await pools.hosts(queries, pool=pool)
    }


async def _failing_restarts(queries: Queries) -> dict[str, BlockedFailover]:
    """Return, by instance id, the VMs whose restart on another host has begun, and is failing."""
    failing: dict[str, BlockedFailover] = {}
    for workflow in await instance_workflows.running_of_type(queries, restarts.TYPE):
        if workflow.reason and (vm := await instances.get(queries, restarts.instance_id_of(workflow))):
            is_agent_fault = workflow.reason == RestartBlocker.AGENT_FAILS
            brake = RestartBlocker.AGENT_FAILS if is_agent_fault else RestartBlocker.START_FAILS
            failing[vm.instance_id] = BlockedFailover(vm.node_id, vm.instance_id, brake, workflow.message)
    return failing


def _brake_on(
    vm: Instance, pool: Pool, fencing: Workflow | None, stage: Stage | None
) -> tuple[RestartBlocker | None, str]:
    """Return the VM's brake, or None, and a message. `fencing` is the running fence workflow of its host."""
    if pool.unscanned:  # a restored database has not read the storage agents' records of the disks yet
        return RestartBlocker.RESTORED, f"the database was restored: run `better-compute pools scan {pool.name}`"
    if fencing is None:
        fix = f"`better-compute capacity lost {vm.node_id}` restarts its pooled VMs elsewhere"
        is_host_connected = vm.host_away_since_ms is None
        if is_host_connected:  # so it counts as unreachable only because it cannot reach Ceph
            return RestartBlocker.POOL_UNREACHABLE, f"Ceph does not answer the host: if it answers the others, {fix}"
        brake = None if pool.failover else RestartBlocker.NO_FAILOVER  # with failover, a fence begins by itself
        return brake, f"pool {pool.name} has no failover: {fix}"
    if stage is Stage.FENCED:
        data = FenceData.of(fencing.data)
        # By instance id, `brakes` has the reason why a VM has not left, and `waiting` has the message.
        return fence.restart_blocker_of(data.brakes.get(vm.instance_id, "")), data.waiting.get(vm.instance_id, "")
    return fence.restart_blocker_of(fencing.reason), fencing.message
