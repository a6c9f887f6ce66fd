"""Work out the lines of a day, a page at a time. Closing a day stores them, and the cost so far only adds them up."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from datetime import date
from typing import Final, NamedTuple

from bettercompute.billing import charges
from bettercompute.billing.charges import Charge, Line, Total, Use
from bettercompute.billing.meters import Interval, Kind, Meter
from bettercompute.billing.tariff import Tariff
from bettercompute.capacity.deliveries import DAY_MS
from bettercompute.store import bookings, intervals, ledger
from bettercompute.store.database import Queries
from bettercompute.store.ledger import LedgerState

__all__ = ["FIRST", "INTERVALS", "Page", "Place", "Reckoning"]

INTERVALS: Final = "intervals"
_STEPS: Final = (INTERVALS, "bookings", "traffic")
PAGE_ROWS: Final = 1_000
# For so long after a booking's end, a node that comes back can say what it has delivered.
_CORRECTED_MS: Final = 35 * DAY_MS


class Place(NamedTuple):
    """How far the work on a day has got."""

    step: str
    after: str = ""


FIRST: Final = Place(_STEPS[0])


@dataclass(frozen=True, slots=True, kw_only=True)
class Page:
    """The lines of some resources for one day."""

    resource_ids: Collection[str]
    lines: list[Line]
    totals: dict[Charge, Total]
    following: Place | None
    """None: the day has no more."""


@dataclass(slots=True, kw_only=True)
class Reckoning:
    """Pages that build on each other, whether they are stored or not."""

    state: LedgerState
    tariff: Tariff
    owner: str | None = None
    _totals: dict[bytes, Total] = field(default_factory=dict)
    _sent_bytes: Counter[tuple[str, date]] = field(default_factory=Counter)

    async def page(self, queries: Queries, day: date, place: Place) -> Page:
        """Return the next lines of a day, up to its end or up to now."""
        until_ms = min(charges.start_ms(day) + DAY_MS, self.state.now_ms)
        read = dict(zip(_STEPS, (self._intervals, self._bookings, self._traffic), strict=True))[place.step]
        row_ids, uses = await read(queries, day, until_ms, place.after)
        lines, totals = charges.book(uses, self._totals, day=day)
        later = _STEPS[_STEPS.index(place.step) + 1 :]
        following = Place(place.step, row_ids[-1]) if len(row_ids) >= PAGE_ROWS else Place(later[0]) if later else None
        return Page(resource_ids=set(row_ids), lines=lines, totals=totals, following=following)

    async def _intervals(self, queries: Queries, day: date, until_ms: int, after: str) -> tuple[list[str], list[Use]]:
        found = await intervals.unsettled(queries, owner=self.owner, after=after, page_size=PAGE_ROWS)
        ids = [interval.resource_id for interval in found]
        doubts = await intervals.doubts(queries, set(ids))
        uses = [
            use
            for one in found
            for use in charges.of_interval(one, self.tariff, doubts[one.resource_id], day=day, until_ms=until_ms)
        ]
        await self._load(queries, set(ids), {charge.month for charge, _ in uses})
        return ids, uses

    async def _bookings(self, queries: Queries, day: date, until_ms: int, after: str) -> tuple[list[str], list[Use]]:
        began_ms = self.state.began_at_ms
        times = {"from_ms": max(until_ms - _CORRECTED_MS, began_ms), "until_ms": until_ms}
        ids = await ledger.bookings(queries, owner=self.owner, day=day, after=after, page_size=PAGE_ROWS, **times)
        found, doubts = await bookings.get_many(queries, ids), await intervals.doubts(queries, ids)
        models = await ledger.models(queries, [one.allocation_id for booking in found for one in booking.allocations])
        uses: list[Use] = []
        for booking in found:
            key = booking.booking_id
            for one in booking.allocations:
                for model, device_ids in models.get(one.allocation_id, {}).items():
                    meter = Meter(Kind.BOOKING, model or booking.model)
                    booked = Interval(key, booking.owner, "", "", meter, max(one.starts_at_ms, began_ms), until_ms)
                    uses += charges.of_booking(
                        booked,
                        one.delivery,
                        device_ids,
                        self.tariff,
                        doubts[key],
                        day=day,
                        made_at_ms=booking.created_at_ms,
                    )
        await self._load(queries, ids, {charge.month for charge, _ in uses})
        return ids, uses

    async def _traffic(self, queries: Queries, day: date, _until_ms: int, after: str) -> tuple[list[str], list[Use]]:
        sent = await ledger.traffic(queries, owner=self.owner, day=day, after=after, page_size=PAGE_ROWS)
        doubts, month = await intervals.doubts(queries, sent), day.replace(day=1)
        await self._load(queries, sent, [month])
        uses: list[Use] = []
        for instance, sent_bytes in filter(None, sent.values()):
            key = instance.resource_id
            its = list(
                charges.of_traffic(
                    instance,
                    self.tariff,
                    doubts[key],
                    day=day,
                    sent_bytes=sent_bytes,
                    earlier_bytes=self._sent_bytes[key, month],
                )
            )
            self._sent_bytes[key, month] += sum(used for _, used in its)
            uses += its
        return list(sent), uses

    async def _load(self, queries: Queries, resource_ids: Collection[str], months: Collection[date]) -> None:
        for stored in await ledger.totals(queries, resource_ids, months) if resource_ids and months else ():
            if stored.charge_id not in self._totals:
                self._totals[stored.charge_id] = stored.total
                if stored.kind == Kind.TRAFFIC:
                    self._sent_bytes[stored.resource_id, stored.month] += stored.total.used
