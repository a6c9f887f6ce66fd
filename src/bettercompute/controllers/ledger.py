"""The controllers of the ledger and of suspended customers. See docs/customers/billing.md."""

from __future__ import annotations

from functools import partial
from typing import Final

from bettercompute.controllers.subjects import SubjectLoop
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import metering, suspension
from bettercompute.services.ledger import days
from bettercompute.store import customers, ledger

__all__ = ["LedgerController", "SuspensionsController"]

_CUSTOMERS_MAX: Final = 1_000


class LedgerController:
    """Counts the instances that an earlier release has written, and closes the days that are due."""

    name = "ledger"
    interval_ms = 60_000

    def __init__(self, context: ServiceContext) -> None:
        self._context = context

    async def reconcile(self) -> bool:
        """Do one page of work. Return whether there may be more."""
        database = self._context.database
        if await database.retrying(metering.catch_up):
            return True
        return days.is_due(await ledger.state(database)) and await database.retrying(
            partial(days.close_page, self._context)
        )


class SuspensionsController:
    """Takes a customer's suspension, or its end, to the instances that the request itself has not reached."""

    name = "suspensions"
    interval_ms = 5_000

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._loop = SubjectLoop(self.name, step=self._step, report=self._report, world=context.world)

    async def reconcile(self) -> bool:
        """Take a step for each such customer. Return whether more can follow at once."""
        return await self._loop.run(await customers.unsettled(self._context.database, page_size=_CUSTOMERS_MAX))

    async def _step(self, name: str) -> bool:
        return await self._context.database.retrying(partial(suspension.take_step, self._context, name=name))

    async def _report(self, name: str, error: str) -> None:
        """Do nothing: the loop has logged it, and `customers show` lists the guests that are not off."""
