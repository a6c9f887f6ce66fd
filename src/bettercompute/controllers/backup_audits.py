"""The controller that audits each needed backup once a day. See docs/vms/backup-recovery.md.

It runs in the api role, which alone can read backup storage logins. If several API processes run it, each
claims different backups.

An audit checks that the storage still has the manifest and every part of a backup. It reads no disk data.
"""

from __future__ import annotations

from bettercompute.controllers.subjects import SubjectLoop
from bettercompute.services.backups import audits, chains
from bettercompute.services.backups.stores import client_of
from bettercompute.services.context import ServiceContext
from bettercompute.store import backup_audits, stores

__all__ = []


class BackupAuditsController:
    """Audits each backup storage separately, so that one that is down does not delay the others' audits."""

    name = "backup-audits"
    interval_ms = 3_000

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._loop = SubjectLoop(self.name, step=self._step, report=self._report, world=context.world)

    async def reconcile(self) -> bool:
        """Advance a few audits in each backup storage. Return whether there may be more."""
        found = await stores.every(self._context.database, configured=self._context.backup_store)
        return await self._loop.run([store.name for store in found])

    async def _step(self, store_name: str) -> bool:
        """Advance the due audits of one storage. Return whether there may be more."""
        context = self._context
        if due := await backup_audits.claim_due(context.database, store_name, page_size=audits.BACKUPS_AT_ONCE):
            store = await chains.store_named(context, context.database, store_name)
            await audits.advance_audits(context, client_of(context, store), due)
        return bool(due)

    async def _report(self, name: str, error: str) -> None:
        """Do nothing: each backup records its error, and `doctor store.backups` fails if a store is down."""
