"""Compute the ledger lines of a day, one page at a time.

Closing a day stores these lines. A query for the cost so far only sums them. Each day goes through `_STEPS`: resource
intervals, GPU bookings, traffic per instance, and finally the owners' traffic pools.

A *charge* is one billed item of one resource in one month. A *use* is a pair of a charge and the quantity to add to it.
*Doubts* are periods whose charges a database restore has left unconfirmed. *Overage* is traffic beyond an allowance,
which is either an instance's own or its owner's shared *pool*.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from datetime import date, timedelta
from typing import Final, NamedTuple

from bettercompute.billing import charges
from bettercompute.billing.charges import Charge, Line, Total, Use
from bettercompute.billing.meters import Interval, Kind, Meter
from bettercompute.billing.tariff import Tariff
from bettercompute.billing.traffic import pooled_plan
from bettercompute.capacity.deliveries import DAY_MS
from bettercompute.services.ledger import allowances, coverage
from bettercompute.services.ledger.traffic import months_of
from bettercompute.store import bookings, customers, intervals, ledger, traffic, traffic_periods
from bettercompute.store.database import Queries
from bettercompute.store.ledger import LedgerState
from bettercompute.store.traffic import DailyUsage

__all__ = ["FIRST", "INTERVALS", "Page", "Place", "Reckoning"]

INTERVALS: Final = "intervals"
_POOLS: Final = "pools"
_STEPS: Final = (INTERVALS, "bookings", "traffic", _POOLS)
PAGE_ROWS: Final = 1_000
# For this long after a booking's end, a node that reconnects can still report what it has delivered.
_BOOKING_CORRECTION_WINDOW_MS: Final = 35 * DAY_MS


class Place(NamedTuple):
    """A position in the computation of a day: the step, and the paging cursor within it."""

    step: str
    after: str = ""


FIRST: Final = Place(_STEPS[0])


@dataclass(frozen=True, slots=True, kw_only=True)
class Page:
    """The lines of some resources for one day."""

    resource_ids: Collection[str]
    lines: list[Line]
    totals: dict[Charge, Total]
    """The new totals of the charges that this page has changed."""
    following: Place | None
    """Where the next page begins. None: the day has no more."""


@dataclass(slots=True, kw_only=True)
class Reckoning:
    """Computes consecutive pages, and keeps running totals in memory so that the pages need not be stored."""

    state: LedgerState
    tariff: Tariff
    owner: str | None = None
    """None: compute the lines of all owners."""
    _totals: dict[bytes, Total] = field(default_factory=dict)
    """The running totals, by charge id."""
    _sent_bytes: Counter[tuple[str, date]] = field(default_factory=Counter)
    """The traffic counted so far, by instance id and month."""
    _instance_charges: defaultdict[tuple[str, date], set[bytes]] = field(default_factory=lambda: defaultdict(set))
    """The ids of the charges for an instance's plans, by instance id and month."""

    async def page(self, queries: Queries, day: date, place: Place) -> Page:
        """Return the next lines of a day, up to its end or up to now."""
        page = await self._page(queries, day, place)
        # A line's *service* is the shop's order on whose invoice it appears.
        return replace(page, lines=await coverage.with_services(queries, page.lines, day))

    async def _page(self, queries: Queries, day: date, place: Place) -> Page:
        if place.step == _POOLS:
            return await self._pools(queries, day, place.after)
        until_ms = min(charges.start_ms(day) + DAY_MS, self.state.now_ms)
        if place.step == INTERVALS:
            row_ids, uses, covered = await self._intervals(queries, day, until_ms, place.after)
            same_plan = await self._charges_of_same_plan(queries, uses, until_ms)
            lines, totals = charges.book(uses, self._totals, day=day, same_plan=same_plan)
            lines = coverage.split_lines_by_coverage(lines, uses, covered=covered)
        else:
            read = self._bookings if place.step == "bookings" else self._traffic
            row_ids, uses = await read(queries, day, until_ms, place.after)
            lines, totals = charges.book(uses, self._totals, day=day)
        following = self._next_place(day, place.step, row_ids)
        return Page(resource_ids=set(row_ids), lines=lines, totals=totals, following=following)

    def _next_place(self, day: date, step: str, row_ids: Sequence[str]) -> Place | None:
        """Return where to go on after a page: in the same step if it was full, else in the next. None: day complete."""
        next_step = _STEPS[_STEPS.index(step) + 1]
        if len(row_ids) >= PAGE_ROWS:
            return Place(step, row_ids[-1])
        if next_step == _POOLS and not self._settles_pools(day):
            return None
        return Place(next_step)

    def _settles_pools(self, day: date) -> bool:
        """Return whether a day is the last of its month, or the last so far. Pools are billed only on such a day."""
        return (day + timedelta(days=1)).day == 1 or day == charges.day_at(self.state.now_ms)

    async def _intervals(
        self, queries: Queries, day: date, until_ms: int, after: str
    ) -> tuple[list[str], list[Use], list[Use]]:
        """Return the ids of the next intervals, their uses, and the uses that shops' orders pay for."""
        found = await intervals.unsettled(queries, owner=self.owner, after=after, page_size=PAGE_ROWS)
        ids = [interval.resource_id for interval in found]
        doubts = await intervals.doubts(queries, set(ids))

        def uses_of(billed: Sequence[Interval]) -> list[Use]:
            return [
                use
                for interval in billed
                for use in charges.of_interval(
                    interval, self.tariff, doubts[interval.resource_id], day=day, until_ms=until_ms
                )
            ]

        uses = uses_of(found)
        covered = uses_of(await coverage.covered_parts(queries, found))
        await self._load_totals(queries, set(ids), {charge.month for charge, _ in uses})
        return ids, uses, covered

    async def _bookings(self, queries: Queries, day: date, until_ms: int, after: str) -> tuple[list[str], list[Use]]:
        """Return the ids of the next GPU bookings, and their uses."""
        began_ms = self.state.began_at_ms  # when the ledger began
        times = {"from_ms": max(until_ms - _BOOKING_CORRECTION_WINDOW_MS, began_ms), "until_ms": until_ms}
        ids = await ledger.bookings(queries, owner=self.owner, day=day, after=after, page_size=PAGE_ROWS, **times)
        found = await bookings.get_many(queries, ids)
        doubts = await intervals.doubts(queries, ids)
        models = await ledger.models(
            queries, [allocation.allocation_id for booking in found for allocation in booking.allocations]
        )
        uses: list[Use] = []
        for booking in found:
            booking_id = booking.booking_id
            for allocation in booking.allocations:
                for model, device_ids in models.get(allocation.allocation_id, {}).items():
                    meter = Meter(Kind.BOOKING, model or booking.model)
                    # The empty strings are the interval's `name` and its `reference` to a shop's order.
                    booked = Interval(
                        booking_id, booking.owner, "", "", meter, max(allocation.starts_at_ms, began_ms), until_ms
                    )
                    uses += charges.of_booking(
                        booked,
                        allocation.delivery,
                        device_ids,
                        self.tariff,
                        doubts[booking_id],
                        day=day,
                        made_at_ms=booking.created_at_ms,
                    )
        await self._load_totals(queries, ids, {charge.month for charge, _ in uses})
        return ids, uses

    async def _traffic(self, queries: Queries, day: date, _until_ms: int, after: str) -> tuple[list[str], list[Use]]:
        """Return the ids of the next instances that have sent traffic, and the uses that no pool bills."""
        sent = await ledger.traffic(queries, owner=self.owner, day=day, after=after, page_size=PAGE_ROWS)
        shares_by_instance = await traffic.of_day(queries, sent, day)
        month = day.replace(day=1)
        shares: list[DailyUsage] = []
        # The value is None for an instance that has had no billing interval.
        for last_interval, sent_bytes in filter(None, sent.values()):
            instance_shares = shares_by_instance[last_interval.resource_id]
            # A share is the traffic under one interval and price list. `_pools` bills the shares of pooled plans.
            shares += [share for share in instance_shares if not pooled_plan(self.tariff, share.interval)]
            # Workers of 0.3.0 do not record the plan and prices of traffic. Bill the bytes that they have recorded
            # under the terms in force at the day's end.
            if (rest_bytes := sent_bytes - sum(share.sent_bytes for share in instance_shares)) > 0:
                shares.append(DailyUsage(last_interval, None, rest_bytes))
        ids = {share.interval.resource_id for share in shares}
        doubts = await intervals.doubts(queries, ids)
        await self._load_totals(queries, ids, [month])
        uses: list[Use] = []
        for interval, priced_at_ms, sent_bytes in shares:
            instance_id = interval.resource_id
            for charge, used_bytes in charges.of_traffic(
                interval,
                self.tariff,
                doubts[instance_id],
                day=day,
                sent_bytes=sent_bytes,
                earlier_bytes=self._sent_bytes[instance_id, month],
                priced_at_ms=priced_at_ms,
            ):
                self._sent_bytes[instance_id, month] += used_bytes
                # A transferred instance's traffic under another owner counts above, but is not billed to this one.
                if self._includes_owner(interval.owner):
                    uses.append((charge, used_bytes))
        return list(sent), uses + await self._own_allowance_overage(queries, list(sent), day)

    async def _own_allowance_overage(self, queries: Queries, instance_ids: Sequence[str], day: date) -> list[Use]:
        """Return the month's unbilled overage of the instances that have their own allowance.

        That includes the overage of days that a worker of release 0.5.0 has closed.
        """
        owed = await allowances.overage(queries, instance_ids, day, self.tariff)
        await self._load_totals(queries, {charge.resource_id for charge in owed}, [day.replace(day=1)])
        return [
            (charge, max(sent_bytes - self._totals.get(charge.charge_id, Total()).used, 0))
            for charge, sent_bytes in owed.items()
            if self._includes_owner(charge.owner)
        ]

    def _includes_owner(self, owner: str) -> bool:
        return self.owner is None or self.owner == owner

    async def _pools(self, queries: Queries, day: date, first: str) -> Page:
        """Return the overage of the next owners' pools. Unlike the other steps' cursors, `first` is inclusive."""
        month = day.replace(day=1)
        if self.owner is None:
            await traffic_periods.allow_traffic_pool_billing(queries)
            owners, following = await traffic.owners(queries, month, first=first, page_size=PAGE_ROWS)
        else:
            owners = [self.owner] if self.owner >= first else []
            following = None
        found = await months_of(queries, owners, month, self.tariff)
        if day == charges.day_at(self.state.now_ms):
            # Treat a terminating account's instances as ended now: they are deleted a few at a time, but the shop reads
            # the final sums at once.
            for owner in await customers.terminating(queries, [name for name, usage in found.items() if usage.sent]):
                found[owner] = found[owner].ended_at(self.state.now_ms)
        uses = (use for usage in found.values() for use in usage.overage())
        lines, totals = charges.book(uses, self._totals, day=day)
        return Page(
            resource_ids=(), lines=lines, totals=totals, following=Place(_POOLS, following) if following else None
        )

    async def _charges_of_same_plan(
        self, queries: Queries, uses: Sequence[Use], until_ms: int
    ) -> dict[Charge, list[bytes]]:
        """Map each charge of an instance that changed plans to the ids of its month's charges for the same plan.

        The versions of a plan are charged separately, but share one monthly price.
        """
        plan_charges = {charge for charge, _ in uses if charge.kind == Kind.INSTANCE and charge.plan_version}
        for charge in plan_charges:
            self._instance_charges[charge.resource_id, charge.month].add(charge.charge_id)
        with_several_plans = [
            charge for charge in plan_charges if len(self._instance_charges[charge.resource_id, charge.month]) > 1
        ]
        if not with_several_plans:
            return {}
        from_ms = charges.start_ms(min(charge.month for charge in with_several_plans))
        ids = {charge.resource_id for charge in with_several_plans}
        history = await intervals.history(queries, ids, from_ms=from_ms, until_ms=until_ms)
        return {
            charge: charges.list_same_plan_charge_ids(charge, history.get(charge.resource_id, ()), self.tariff)
            for charge in with_several_plans
        }

    async def _load_totals(self, queries: Queries, resource_ids: Collection[str], months: Collection[date]) -> None:
        """Read the stored totals of these resources and months into memory, unless they are there already."""
        if not (resource_ids and months):
            return
        for stored in await ledger.totals(queries, resource_ids, months):
            if stored.charge_id not in self._totals:
                self._totals[stored.charge_id] = stored.total
                if stored.kind == Kind.TRAFFIC:
                    self._sent_bytes[stored.resource_id, stored.month] += stored.total.used
                elif stored.kind == Kind.INSTANCE:
                    self._instance_charges[stored.resource_id, stored.month].add(stored.charge_id)
