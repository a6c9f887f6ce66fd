"""Begin the workflow that fences a host. `services.storage.fencing` takes its steps. See docs/storage/failover.md.

A *fence* makes Ceph refuse a host's IP address, so that the host's VMs can safely restart elsewhere.

Each fence has a number, which is never reused. It begins in the stage `LOOKING`, in which a storage agent checks
whether the host still has disks open. It is *lifted* when Ceph accepts the host again.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from bettercompute.capacity.placement import KEPT_FOR_FAILOVER, Demand
from bettercompute.protocol import messages
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.store import (
    capacity,
    controller_runs,
    fences,
    instance_workflows,
    instances,
    pool_disks,
    pools,
    recovery,
)
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.fences import Fence
from bettercompute.store.instance_workflows import Workflow
from bettercompute.workflows.fence import NO_OPEN_DISK_MESSAGE, FenceData, Stage

__all__: list[str] = []

ACTOR: Final = "controller/failover"


async def begin(context: ServiceContext, transaction: Transaction, *, node_id: str) -> Workflow | None:
    """Return the workflow that fences a host in every pool in which it has a disk. None: it has no disk."""
    await capacity.lock(transaction, node_ids=[node_id])
    if (running := await fences.find_running_workflow(transaction, node_id)) is not None:
        return running
    disk_ids = [
        attachment.disk_id
        for attachment in await pool_disks.attachments(transaction, node_id=node_id)
        if not attachment.released
    ]
    pool_names = sorted({disk.pool for disk in await pool_disks.get_many(transaction, disk_ids)})
    has_created_fences = await create_in_pools(transaction, pool_names, node_id=node_id)
    if not has_created_fences:
        return None
    return await _begin_workflow(context, transaction, node_id, why=NO_OPEN_DISK_MESSAGE)


async def create_in_pools(transaction: Transaction, names: Sequence[str], *, node_id: str) -> bool:
    """Give a locked host a fence with a new number in these pools. Return whether it uses any of them."""
    hosts = [host for host in await pools.hosts(transaction, node_id=node_id) if host.pool in names]
    # Use at least the current time, so that a restored database does not repeat a fence number.
    last_number = await fences.last_number(transaction, node_id, pools=names)
    number = max(last_number + 1, await controller_runs.now_ms(transaction))
    for host in hosts:
        fence = Fence(pool=host.pool, node_id=node_id, number=number, address=host.address, state=Stage.LOOKING)
        await fences.put(transaction, fence)
    return bool(hosts)


async def force_fence(
    context: ServiceContext, transaction: Transaction, node_id: str, *, asked_by: str, why: str, evicts: bool = False
) -> None:
    """Fence a host that is declared lost, even if Ceph still hears from it.

    With `evicts`, the host is fenced even though it is connected to the control plane.
    """
    if (workflow := await begin(context, transaction, node_id=node_id)) is None:
        return
    data = FenceData.of(workflow.data)
    if any(fence.state is Stage.LOOKING for fence in await fences.list_unlifted(transaction, node_id=node_id)):
        data = replace(data, forced_by=asked_by, why=why)
    else:
        # This fence is past `LOOKING`, so it is too late to force it. Force the next one, when this workflow ends.
        data = replace(data, next_forced_by=asked_by, next_why=why)
    await instance_workflows.update(transaction, workflow.with_data(replace(data, evicts=evicts or data.evicts)))


async def pool_statuses(queries: Queries, node_id: str) -> Sequence[messages.PoolStatus]:
    """Return what a host has last reported about its pools."""
    # No node condition is of interest here. `statement` is the host's last report.
    host = await instances.host(queries, node_id, condition="")
    return () if host is None or host.statement is None else host.statement.pools


async def exclude_reserved_hosts(queries: Queries, needed: Demand) -> Demand:
    """Exclude from a placement request the hosts that are reserved for the waiting VMs of a fenced host."""
    reserved = {
        node_id
        for fence_data in await fences.list_running_workflow_data(queries)
        for node_id in fence_data.reserved_hosts
    }
    if not reserved or needed.booking_id:  # a booking can use no other host
        return needed
    # Allow a request that names its target and leaves a reserved host: an operator is rearranging those hosts' VMs.
    leaves_reserved_host = not reserved.isdisjoint(needed.avoid)  # a migration avoids the host that it leaves
    if needed.node_id and leaves_reserved_host:
        return needed
    node_ids, _ = await capacity.node_ids(queries)
    # Each item of `only` is a reason for rejecting hosts, and the hosts that are still allowed.
    return replace(needed, only=(*needed.only, (KEPT_FOR_FAILOVER, frozenset(node_ids) - reserved)))


async def restore_from_agent_records(
    context: ServiceContext, transaction: Transaction, pool: str, recorded: Sequence[messages.StorageFence]
) -> None:
    """Replace a pool's fences in a restored database with those that a storage agent has recorded.

    If a fence was lifted since the backup, its host runs its VMs again, so the stale fence must not restart them
    elsewhere. The fence of a removed host is adopted too, because Ceph still refuses its IP address.
    """
    known = [known_fence for known_fence in await fences.list_unlifted(transaction) if known_fence.pool == pool]
    recorded_by_host = {record.node_id: record for record in recorded}
    node_ids = sorted({*recorded_by_host, *(known_fence.node_id for known_fence in known)})
    await capacity.lock(transaction, node_ids=node_ids)
    # Lift all of the backup's fences. Those that the agent still has are put back below.
    for old in known:
        await fences.put(transaction, replace(old, state=Stage.LIFTED))
    for node_id in node_ids:
        workflow = await fences.find_running_workflow(transaction, node_id)
        if (recorded_fence := recorded_by_host.get(node_id)) is not None:
            # Request the fence again, so that the agent's answer is handled in the usual way.
            fence = Fence(
                pool=pool,
                node_id=node_id,
                number=recorded_fence.number,
                address=recorded_fence.address,
                state=Stage.LOOKING,
            )
            await fences.put(transaction, fence)
            workflow = workflow or await _begin_workflow(
                context, transaction, node_id, why="the storage agent had recorded it"
            )
        if workflow is not None:
            # Discard the backup's requests to the agent, their answers, and any order to force the fence.
            data = replace(FenceData.of(workflow.data), forced_by="", forced_command_id="", withdrawn_pools=())
            data = replace(data, request="", command_id="", answer="", cleared_at_ms=None)
            data = replace(data, evicts=False, next_forced_by="")
            await instance_workflows.update(transaction, workflow.with_data(data))
            # Workflows from a restored backup are on hold. Let this one continue.
            await recovery.release(transaction, [workflow.workflow_id])
    # Have the controller update these hosts' specs.
    await room.mark(transaction, node_ids)


async def _begin_workflow(context: ServiceContext, transaction: Transaction, node_id: str, *, why: str) -> Workflow:
    workflow = Workflow(
        workflow_id=context.world.ids.uuid7(),
        type=fences.TYPE,
        subject=fences.subject_of(node_id),
        node_ids=[node_id],
        asked_by=ACTOR,
        step=Stage.LOOKING,
        data=FenceData(why=why).stored(),
    )
    stored = await instance_workflows.begin(transaction, workflow)
    assert stored is not None, "the host is locked"
    return stored
