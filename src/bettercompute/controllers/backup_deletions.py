"""The controller that deletes streamed backups which nothing needs. See docs/vms/backups.md, "Delete backups".

It runs in the api role, which alone can read backup storage logins. If several API processes run it, each
claims different backups.

A streamed backup is stored as a manifest and, for each disk, a series of objects called *parts*.
"""

from __future__ import annotations

import asyncio
from itertools import islice
from typing import Final

import structlog

from bettercompute.errors import BetterComputeError
from bettercompute.services.backups import chains
from bettercompute.services.backups.stores import client_of
from bettercompute.services.context import ServiceContext
from bettercompute.services.secrets.backups import forget_key
from bettercompute.store import backups
from bettercompute.store.backups import Backup

__all__ = ["BackupDeletionsController"]

_log = structlog.get_logger("bettercompute.controllers.backup_deletions")

# All requests of a run are concurrent, so it ends within its time limit even if the store answers nothing.
_BACKUPS_PER_RUN: Final = 4
_PARTS_PER_BACKUP: Final = 16


class BackupDeletionsController:
    """Deletes some parts of a few backups in each run, and tries again later if the store refuses."""

    name = "backup-deletions"
    interval_ms = 2_000

    def __init__(self, context: ServiceContext) -> None:
        self._context = context

    async def reconcile(self) -> bool:
        """Delete a batch. Return whether there may be more."""
        claimed = await backups.claim_unwanted(self._context.database, page_size=_BACKUPS_PER_RUN)
        made_progress = await asyncio.gather(*map(self._try_to_delete, claimed))
        return any(made_progress)

    async def _try_to_delete(self, backup: Backup) -> bool:
        try:
            await self._delete_some(backup)
        except BetterComputeError as error:
            _log.warning("a backup cannot be deleted from its backup storage", store=backup.store, error=error.message)
            await backups.set_error(self._context.database, backup.backup_id, error.message)
            return False
        return True

    async def _delete_some(self, backup: Backup) -> None:
        database = self._context.database
        store = await chains.store_named(self._context, database, backup.store)
        client = client_of(self._context, store)
        parts_left = list(backup.parts)
        # Delete the manifest first, so that no scan adopts a half-deleted backup.
        await client.delete(store.manifest_name(backup.backup_id))
        # `backup.parts` is the number of remaining parts of each disk. Deleting from the end keeps that count valid.
        positions = (
            (disk_number, part) for disk_number, count in enumerate(backup.parts) for part in reversed(range(count))
        )
        names = []
        for disk_number, part in islice(positions, _PARTS_PER_BACKUP):
            names.append(store.part_name(backup.backup_id, disk_number, part))
            parts_left[disk_number] = part
        for error in await asyncio.gather(*map(client.delete, names), return_exceptions=True):
            if error is not None:
                raise error
        if any(parts_left):
            await backups.set_parts_left(database, backup.backup_id, parts_left)
            return
        async with database.transaction() as transaction:
            await backups.forget(transaction, backup.backup_id)
            await forget_key(transaction, backup.backup_id)
