"""Close the days of the ledger, and add up a month's costs so far. See docs/customers/billing.md.

*Closing* a day computes its ledger lines and stores them. The cost of days that are still open is computed on demand.
A `Reckoning` computes a day's lines in steps, one page at a time. A `Place` is the step and the cursor within it.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date, timedelta
from typing import Final

from bettercompute import telemetry
from bettercompute.billing import charges
from bettercompute.billing.amounts import format_amount
from bettercompute.billing.charges import InvoiceItem
from bettercompute.billing.traffic import CustomerTrafficMonth
from bettercompute.capacity.deliveries import DAY_MS
from bettercompute.services.context import ServiceContext
from bettercompute.services.ledger.reckoning import FIRST, INTERVALS, Place, Reckoning
from bettercompute.services.ledger.traffic import months_of
from bettercompute.store import catalog, intervals, ledger, lost_time
from bettercompute.store.database import Database, Transaction
from bettercompute.store.ledger import LedgerState
from bettercompute.store.lost_time import LostTime

__all__ = ["Costs", "close_page", "costs", "due_at_ms", "is_due"]

# How long after its end a day stays open, so that the hosts' last reports for it can arrive.
_GRACE_MS: Final = 3_600_000
_DAY: Final = timedelta(days=1)


@dataclass(frozen=True, slots=True, kw_only=True)
class Costs:
    """An owner's costs of one month so far."""

    state: LedgerState
    month: date
    sums: dict[InvoiceItem, tuple[int, int]]
    """The quantity and the amount of each invoice item, up to now."""
    booked: int
    """The part of the total amount that is already stored in ledger lines."""
    traffic: CustomerTrafficMonth | None = None

    @property
    def amount(self) -> int:
        """Return the total amount of all items."""
        return sum(amount for _, amount in self.sums.values())


def due_at_ms(state: LedgerState) -> int:
    """Return when the next day is closed."""
    return charges.start_ms(state.unclosed_day) + DAY_MS + _GRACE_MS


def is_due(state: LedgerState) -> bool:
    """Return whether there is a day to close.

    A restored database closes none, because it would bill resources that were deleted after its backup.
    """
    return not state.is_restored and state.now_ms >= due_at_ms(state)


def find_days_due_in_lost_time(state: LedgerState, lost: LostTime) -> tuple[date, date] | None:
    """Return the first and the last day that became due for closing between a backup and its restore, if any."""
    first = min(state.unclosed_day, charges.day_at(lost.since_ms - _GRACE_MS))
    last = charges.day_at(lost.until_ms - _GRACE_MS) - _DAY
    first = max(first, charges.day_at(state.began_at_ms))
    return (first, last) if first <= last else None


async def close_page(context: ServiceContext, transaction: Transaction) -> bool:
    """Store the next page of lines of a day that is due, and the position reached. False: no day is due."""
    state = await ledger.lock(transaction)
    if not is_due(state):
        return False
    day, place = state.unclosed_day, _place_in(state)
    # This is the day's first page. Stop billing servers that are no longer rented.
    if state.closing_step is None:
        await intervals.end_void_rentals(transaction, day=day)
    reckoning = Reckoning(state=state, tariff=await catalog.tariff(transaction))
    page = await reckoning.page(transaction, day, place)
    await ledger.add(transaction, page.lines, page.totals)
    if place.step == INTERVALS:
        # Mark the usage intervals that need no more lines after this day.
        await intervals.settle(transaction, page.resource_ids, day=day)
    # `following` is the position of the next page, or None if the day is complete.
    step, after = page.following or (None, "")
    await ledger.advance(transaction, open_day=day + _DAY, step=step, after=after)
    if page.following is None:
        lines, amount = await ledger.day_sum(transaction, day)
        payload = {"day": day.isoformat(), "lines": lines, "amount": format_amount(amount), "currency": state.currency}
        lost = await lost_time.get(transaction)
        # The day was due before the restore, so it may have been closed and announced once already.
        payload["restored"] = lost is not None and due_at_ms(state) <= lost.until_ms
        await context.announce(transaction, telemetry.EVENT_LEDGER_DAY_CLOSED, payload)
    return True


async def costs(database: Database, owner: str, *, month: date | None) -> Costs:
    """Return an owner's lines of a month, or of this one, with what its open days would add if they ended now."""
    async with database.transaction() as transaction:
        return await sum_month_costs(transaction, await ledger.read_one_moment(transaction), owner, month=month)


async def sum_month_costs(transaction: Transaction, state: LedgerState, owner: str, *, month: date | None) -> Costs:
    """Like `costs`, in a transaction that sees one moment or holds the ledger's lock."""
    today = charges.day_at(state.now_ms)
    month = month or today.replace(day=1)
    until_day = charges.month_after(month)
    sums = await ledger.sums(transaction, owner=owner, month=month, until_day=until_day)
    booked = sum(amount for _, amount in sums.values())
    reckoning = Reckoning(state=state, tariff=await catalog.tariff(transaction), owner=owner)
    day, place = state.unclosed_day, _place_in(state)
    while month <= today and day <= today and day < until_day:
        page = await reckoning.page(transaction, day, place)
        if day >= month:  # open days of an earlier month are computed only for the running totals
            for line in page.lines:
                quantity, amount = sums.get(line.item, (0, 0))
                sums[line.item] = quantity + line.quantity, amount + line.amount
        day, place = (day, page.following) if page.following else (day + _DAY, FIRST)
    traffic = (await months_of(transaction, [owner], month, reckoning.tariff))[owner]
    return Costs(state=state, month=month, sums=sums, booked=booked, traffic=traffic)


def _place_in(state: LedgerState) -> Place:
    return FIRST if state.closing_step is None else Place(state.closing_step, state.closing_after)
