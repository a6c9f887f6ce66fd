"""The controller of backup plans and of verifications. See docs/vms/backups.md."""

from __future__ import annotations

from functools import partial
from typing import Final

from bettercompute.controllers.subjects import SubjectLoop
from bettercompute.protocol.limits import BULK_CREDITS
from bettercompute.services.backups import expiry, schedule, verification
from bettercompute.services.context import ServiceContext
from bettercompute.store import backup_plans, backups

__all__ = ["BackupPlansController"]

_PAGE: Final = 200


class BackupPlansController:
    """Starts due backups, processes finished backups and verifications, and removes expired backups."""

    name = "backup-plans"
    interval_ms = 5_000

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._loop = SubjectLoop(self.name, step=self._step, report=self._report, world=context.world)

    async def reconcile(self) -> bool:
        """Take the steps that are due. Return whether there may be more."""
        database = self._context.database
        # `places` limits the concurrent backups per host to the number of bulk commands that a host runs at once.
        # A further backup would wait in the host's queue, and block other work on its instance meanwhile.
        # The values are backup ids under `verified`, and instance ids under the other keys.
        ids_by_step = {
            "verified": await backups.verified_lately(database, page_size=_PAGE),
            "ended": await backup_plans.to_finish(database, page_size=_PAGE),
            "expired": await expiry.list_due(database, page_size=_PAGE),
            "due": await backup_plans.to_begin(database, places=BULK_CREDITS, page_size=_PAGE),
        }
        subjects = [f"{step}/{key}" for step, ids in ids_by_step.items() for key in ids]
        made_progress = await self._loop.run(subjects)
        overdue_count = await database.retrying(partial(schedule.announce_overdue, self._context, page_size=_PAGE))
        has_full_page = any(len(ids) == _PAGE for ids in ids_by_step.values())
        return overdue_count == _PAGE or (made_progress and has_full_page)

    async def _step(self, subject: str) -> bool:
        """Take the step that a subject such as `due/ID` names. Return True, so that `reconcile` sees the progress."""
        step, _, key = subject.partition("/")
        if step == "due":
            await schedule.begin(self._context, key)
        elif step == "expired":
            await self._context.database.retrying(partial(expiry.remove_expired, self._context, instance_id=key))
        elif step == "ended":
            await self._context.database.retrying(partial(schedule.finish, self._context, instance_id=key))
        else:  # "verified"
            await self._context.database.retrying(partial(verification.finish, self._context, backup_id=key))
        return True

    async def _report(self, subject: str, error: str) -> None:
        """Do nothing: the loop has logged the error, and if it persists, the backup is reported as overdue."""
