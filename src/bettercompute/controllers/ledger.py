"""The controllers of the ledger, traffic, spending limits and suspended customers. See docs/customers/billing.md."""

from __future__ import annotations

import contextlib
from functools import partial
from typing import Final

from bettercompute.controllers.subjects import SubjectLoop
from bettercompute.errors import Refused
from bettercompute.services import spending
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import metering, suspension
from bettercompute.services.ledger import days
from bettercompute.services.network import throttle
from bettercompute.store import customers, ledger

__all__ = ["LedgerController", "SuspensionsController"]

_CUSTOMERS_MAX: Final = 1_000
_THROTTLES_MAX: Final = 100
_SUMS_MAX: Final = 100


class LedgerController:
    """Closes the finished days of the billing ledger.

    It also starts metering the instances whose rows were written by an older release, which did not meter them.
    """

    name = "ledger"
    interval_ms = 60_000

    def __init__(self, context: ServiceContext) -> None:
        self._context = context

    async def reconcile(self) -> bool:
        """Do one page of work. Return whether there may be more."""
        database = self._context.database
        has_more_to_meter = await database.retrying(metering.catch_up)
        if has_more_to_meter:
            return True
        has_day_to_close = days.is_due(await ledger.state(database))
        return has_day_to_close and await database.retrying(partial(days.close_page, self._context))


class TrafficController:
    """Compares each customer's traffic with its allowance, publishes the events, and sets and lifts throttles."""

    name = "traffic"
    interval_ms = 60_000

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._first = ""
        """The paging cursor: the first customer of the next page."""

    async def reconcile(self) -> bool:
        """Check one page of customers. Return whether there are more."""
        context = self._context
        first = self._first
        changed = 0
        checked = await context.database.retrying(partial(throttle.check_page, context, first=first))
        # Advance the cursor before changing throttles, so that a page that keeps failing cannot block later pages.
        self._first = checked.following or ""
        # `due` has the instances whose throttle must change, each with whether its allowance is used up.
        for instance_id, is_used_up in checked.due.items():
            with contextlib.suppress(Refused):  # the instance is migrating or being deleted; a later pass retries
                update_throttle = partial(
                    throttle.update_instance_throttle, context, instance_id=instance_id, is_used_up=is_used_up
                )
                changed += await context.database.retrying(update_throttle)
            if changed == _THROTTLES_MAX:
                self._first = first  # the next run checks this page again, for the remaining throttles
                return True
        return checked.following is not None


class SpendingController:
    """Compares the cost of customers with their spending limits.

    Each run sums the month's cost of a limited number of customers. So with more customers, the checks take longer
    instead of adding load to the worker.
    """

    name = "spending"
    interval_ms = 10_000

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._loop = SubjectLoop(self.name, step=self._step, report=self._report, world=context.world)

    async def reconcile(self) -> bool:
        """Check the customers that are due."""
        return await self._loop.run(await customers.spending_due(self._context.database, page_size=_SUMS_MAX))

    async def _step(self, name: str) -> bool:
        await self._context.database.retrying(partial(spending.enforce_limit, self._context, name=name))
        return False  # no further step is due at once

    async def _report(self, name: str, error: str) -> None:
        """Do nothing: the loop has logged it."""


class SuspensionsController:
    """Applies or lifts a customer's suspension on the instances that the API request did not handle itself."""

    name = "suspensions"
    interval_ms = 5_000

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._loop = SubjectLoop(self.name, step=self._step, report=self._report, world=context.world)

    async def reconcile(self) -> bool:
        """Take a step for each customer with a pending change. Return whether more can follow at once."""
        return await self._loop.run(await customers.unsettled(self._context.database, page_size=_CUSTOMERS_MAX))

    async def _step(self, name: str) -> bool:
        return await self._context.database.retrying(partial(suspension.take_step, self._context, name=name))

    async def _report(self, name: str, error: str) -> None:
        """Do nothing: the loop has logged it, and `customers show` lists the guests that are not off."""
