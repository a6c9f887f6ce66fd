"""The failover controller: fences dead hosts, and restarts their pooled VMs. See docs/storage/failover.md.

A *fence* makes Ceph refuse an offline host, so that its VMs can safely start elsewhere. A *pooled* VM has its disks in
a Ceph pool. To *place* a VM is to choose a new host for it.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from bettercompute.controllers.instance_workflows import WorkflowLoop
from bettercompute.controllers.subjects import SubjectLoop
from bettercompute.services.context import ServiceContext
from bettercompute.services.storage import failover, fences, fencing, restarts
from bettercompute.store import fences as stored_fences
from bettercompute.store import pools
from bettercompute.store.fences import Fence
from bettercompute.workflows import fence
from bettercompute.workflows.fence import Stage

__all__: list[str] = []

NAME: Final = "failover"
IDLE_INTERVAL_MS = 5_000
BUSY_INTERVAL_MS = 1_000


class FailoverController:
    """Begins and steps the fence of each offline host, places the VMs of fenced hosts, and ensures they start."""

    name = NAME

    def __init__(self, context: ServiceContext) -> None:
        self._context, self._database = context, context.database
        self._fences = WorkflowLoop(NAME, context, {stored_fences.TYPE: fencing.take_step})
        self._restarts = WorkflowLoop(NAME, context, {restarts.TYPE: restarts.take_step})
        self._vms_to_run = SubjectLoop(NAME, step=self._restart, report=_only_log, world=context.world)
        self._stopped_vms = SubjectLoop(NAME, step=self._restart, report=_only_log, world=context.world)
        self._deleted_vms = SubjectLoop(NAME, step=self._finish_deletion, report=_only_log, world=context.world)
        self._fenced_at_last_placement: list[Fence] = []
        self._placement_due_ms = 0
        self.interval_ms = IDLE_INTERVAL_MS

    async def reconcile(self) -> bool:
        """Take a step for each offline host and its VMs. Return whether work was left for the next run."""
        has_failover = any(pool.failover for pool in await pools.list_all(self._database))
        if has_failover:
            for node_id in await stored_fences.list_hosts_to_fence(self._database, offline_ms=fence.OFFLINE_MS):
                await self._database.retrying(partial(fences.begin, self._context, node_id=node_id))
        has_more_to_fence = await self._fences.run()
        # A fence is open until it is lifted. Skip the query if the loop has just found no running fence workflow.
        open_fences = await stored_fences.list_unlifted(self._database) if self._fences.is_busy else []
        self.interval_ms = _poll_interval_ms(open_fences, has_failover=has_failover)
        has_more_to_place = await self._place_if_due(open_fences)
        return has_more_to_fence or has_more_to_place

    async def _place_if_due(self, open_fences: list[Fence]) -> bool:
        """Place VMs and step their restarts, if the set of `FENCED` fences has changed or the next attempt is due.

        Attempts are limited because VMs may wait for days, and each attempt reads the whole fleet.
        Return whether work is left.
        """
        clock = self._context.world.clock
        fenced = [open_fence for open_fence in open_fences if open_fence.state is Stage.FENCED]
        if fenced == self._fenced_at_last_placement and clock.monotonic_ms() < self._placement_due_ms:
            return False
        has_more_to_place = await self._place(sorted({open_fence.node_id for open_fence in open_fences}))
        has_more_to_restart = await self._restarts.run()
        has_more_to_delete = await self._finish_deletions(sorted({open_fence.node_id for open_fence in fenced}))
        has_more = has_more_to_place or has_more_to_restart or has_more_to_delete
        self._fenced_at_last_placement = fenced
        self._placement_due_ms = 0 if has_more else clock.monotonic_ms() + IDLE_INTERVAL_MS
        return has_more

    async def _place(self, node_ids: list[str]) -> bool:
        """Place the VMs of fenced hosts, starting with those that should run. Return whether work is left."""
        stranded = [vm for node_id in node_ids for vm in await failover.list_fenced_vms(self._database, node_id)]
        stranded.sort(key=failover.restart_sort_key)
        has_more_to_run = await self._vms_to_run.run([vm.instance_id for vm in stranded if failover.should_run(vm)])
        if has_more_to_run:
            return True
        # Before stopped VMs are placed, reserve the hosts that a VM which should run may still need.
        for node_id in node_ids:
            await self._database.retrying(partial(failover.reserve_candidate_hosts, node_id=node_id))
        return await self._stopped_vms.run([vm.instance_id for vm in stranded if not failover.should_run(vm)])

    async def _restart(self, instance_id: str) -> bool:
        """Place one VM. Return False, which tells `SubjectLoop` that no further step is due at once."""
        await self._database.retrying(partial(failover.restart, self._context, instance_id=instance_id))
        return False

    async def _finish_deletions(self, node_ids: list[str]) -> bool:
        """End the deleted VMs of fenced hosts. Return whether work is left."""
        ids_per_host = [await failover.list_unconfirmed_deletions(self._database, node_id) for node_id in node_ids]
        return await self._deleted_vms.run([instance_id for ids in ids_per_host for instance_id in ids])

    async def _finish_deletion(self, instance_id: str) -> bool:
        """End one deleted VM. Return False, as `_restart` does."""
        await self._database.retrying(partial(failover.finish_deletion, self._context, instance_id=instance_id))
        return False


def _poll_interval_ms(open_fences: list[Fence], *, has_failover: bool) -> int:
    """Poll fastest only while a fence is in progress, because a dead host may stay fenced for weeks."""
    if any(open_fence.state is not Stage.FENCED for open_fence in open_fences):
        return BUSY_INTERVAL_MS
    return 2 * BUSY_INTERVAL_MS if has_failover else IDLE_INTERVAL_MS


async def _only_log(_subject: str, _error: str) -> None:
    """Do nothing: the loop has logged the error, and `doctor` shows that the VM is down."""
