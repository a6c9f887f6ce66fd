"""The pool controller, which manages the disks in Ceph pools. See docs/internals/storage-design.md.

It is the only sender of `storage.disk` commands. These go to *storage agents*, the nodes that carry them out in Ceph.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from bettercompute.controllers.subjects import SubjectLoop
from bettercompute.services.context import ServiceContext
from bettercompute.services.storage import reconciler
from bettercompute.store import pool_disks

__all__: list[str] = []

NAME: Final = "pools"
# It also runs when a disk changes, and when a command ends.
_INTERVAL_MS: Final = 2_000
_BATCH: Final = 200
# A step returns this to `SubjectLoop`, so that the controller does not run again at once for its subject.
_NO_MORE_WORK: Final = False


class PoolsController:
    """Reconciles the storage agents' records with the disks in the database, and requests each pool's status."""

    name = NAME
    interval_ms = _INTERVAL_MS

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._pools = SubjectLoop(NAME, step=self._step_pool, report=_only_log, world=context.world)
        self._disks = SubjectLoop(NAME, step=self._step_disk, report=_only_log, world=context.world)

    async def reconcile(self) -> bool:
        """Take a step for each pool and disk that is due. Return whether there may be more."""
        pool_names, disk_ids = await pool_disks.list_due_pools_and_disks(self._context.database, page_size=_BATCH)
        has_more_pools = await self._pools.run(pool_names)
        has_more_disks = await self._disks.run(disk_ids)
        return has_more_pools or has_more_disks

    async def _step_pool(self, name: str) -> bool:
        await self._context.database.retrying(partial(reconciler.reconcile_pool, self._context, name=name))
        return _NO_MORE_WORK

    async def _step_disk(self, disk_id: str) -> bool:
        await self._context.database.retrying(partial(reconciler.reconcile_disk, self._context, disk_id=disk_id))
        return _NO_MORE_WORK


async def _only_log(_subject: str, _error: str) -> None:
    """Do nothing: the loop has logged the error, and `pools show` lists the disks that wait."""
