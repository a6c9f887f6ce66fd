"""The controller that examines missing stamps, and lifts the holds of a new timeline. See docs/operate/recovery.md.

The lost tail is the last commits that a database failover or restore may have dropped. A stamp is a record that proves
how far the database's history went (see `store.history_stamps`). A hold blocks sales, migrations or a pool's work
until the hosts have reported their state. Holds are set when PostgreSQL starts a new timeline.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from bettercompute.controllers.subjects import SubjectLoop
from bettercompute.errors import Unavailable
from bettercompute.services import recovery
from bettercompute.services.context import ServiceContext
from bettercompute.services.storage import scan
from bettercompute.store import database_rollbacks, history_stamps, lost_tail

__all__: list[str] = []

_ACTOR: Final = "controller/recovery"
_STAMPS_PAGE: Final = 500


class LostCommitsController:
    """Scans the pools, and resumes sales and migrations when their hosts have reported."""

    name = "lost-tail"
    interval_ms = 2_000

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._pools = SubjectLoop(self.name, step=self._scan, report=_only_log, world=context.world)

    async def reconcile(self) -> bool:
        """Lift the holds that are no longer needed. Return whether to run again at once."""
        await self._examine_stamps()
        holds = await lost_tail.get_active_holds(self._context.database)
        # `topics` (such as bookings) and `moves` are the holds on sales and on migrations. `may_be_lossless` means that
        # no process or node has found a lost commit so far.
        if holds.topics or holds.moves or holds.may_be_lossless:
            await self._context.database.retrying(
                partial(recovery.lift_timeline_restrictions, self._context, asked_by=_ACTOR)
            )
        return await self._pools.run(holds.pools)

    async def _examine_stamps(self) -> None:
        """Check the stamps that nodes have reported but the database lacks, since they may prove a rollback."""
        database = self._context.database
        for node_id, data in (await history_stamps.list_awaiting_review(database, page_size=_STAMPS_PAGE)).items():
            if (stamp := history_stamps.parse(data)) is not None:
                await database.retrying(
                    partial(database_rollbacks.detect_from_stamp, stamp=stamp, witness=f"The node {node_id}")
                )
            await history_stamps.mark_reviewed(database, node_id, data)

    async def _scan(self, pool: str) -> bool:
        step = partial(scan.take_step, self._context, name=pool, asked_by=_ACTOR)
        if problem := await self._context.database.retrying(step):
            raise Unavailable(problem)  # so that the loop backs off
        return False  # the scan's next step can wait for the next run


async def _only_log(_pool: str, _error: str) -> None:
    """Do nothing: the loop has logged the error, and `doctor` names the pool."""
