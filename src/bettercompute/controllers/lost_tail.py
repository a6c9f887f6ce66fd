"""The controller that lifts the holds of a new database timeline. See docs/operate/recovery.md."""

from __future__ import annotations

from functools import partial
from typing import Final

from bettercompute.controllers.subjects import SubjectLoop
from bettercompute.errors import Unavailable
from bettercompute.services import recovery
from bettercompute.services.context import ServiceContext
from bettercompute.services.storage import scan
from bettercompute.store import lost_tail

__all__: list[str] = []

_ACTOR: Final = "controller/recovery"


class LostTailController:
    """Scans the pools, and resumes sales and migrations when their hosts have reported."""

    name = "lost-tail"
    interval_ms = 2_000

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._pools = SubjectLoop(self.name, step=self._scan, report=_only_log, world=context.world)

    async def reconcile(self) -> bool:
        """Lift what can be lifted. Return whether to run again at once."""
        held = await lost_tail.holds(self._context.database)
        if held.topics or held.moves:
            await self._context.database.retrying(partial(recovery.lift_holds, self._context, asked_by=_ACTOR))
        return await self._pools.run(held.pools)

    async def _scan(self, pool: str) -> bool:
        step = partial(scan.take_step, self._context, name=pool, asked_by=_ACTOR)
        if problem := await self._context.database.retrying(step):
            raise Unavailable(problem)  # so that the loop backs off
        return False


async def _only_log(_pool: str, _error: str) -> None:
    """The loop has logged it, and `doctor` names the pool."""
