"""Read how much of its traffic allowance an instance has used, and its overage.

An instance either has its *own month*, a period that begins on its reset day and has its own allowance, or shares its
owner's *pool* for the calendar month. A *portion* is the traffic of one day under one plan.

*Overage* is traffic beyond the allowance. *Doubts* are periods whose charges a database restore has left unconfirmed.

A counter's `service` is the whole `TrafficTermsHistory`. An *interval* is a period in which an instance's billing did
not change, and a `Tariff` gives the plans and prices.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import date, timedelta

from bettercompute.billing import charges
from bettercompute.billing.charges import Charge, Doubt
from bettercompute.billing.meters import Kind, Meter
from bettercompute.billing.plans import Plan
from bettercompute.billing.service_months import (
    AllowancePeriod,
    DailyTraffic,
    PeriodUsage,
    Service,
    TrafficTermsHistory,
)
from bettercompute.billing.tariff import Tariff
from bettercompute.billing.traffic import OWN_MONTH, Allowance, SentTraffic, confirmed_bytes_by_day, pooled_plan
from bettercompute.store import intervals, traffic_periods
from bettercompute.store.database import Queries

__all__: list[str] = []


@dataclass(frozen=True, slots=True, kw_only=True)
class Counter:
    """The traffic of one instance, up to the end of a day."""

    service: TrafficTermsHistory
    """The history of the instance's reset days, extra traffic and resets."""
    portions: Sequence[DailyTraffic]
    day: date

    def period(self, owner: str) -> AllowancePeriod:
        """Return the instance's own month, or the calendar month if it is in a pool."""
        if self.service.has_own_month(owner, self.day):
            return self._counted(owner).history.period_of(self.day)
        return AllowancePeriod(self.day.replace(day=1), charges.month_after(self.day))

    def tally(self, owner: str) -> PeriodUsage:
        """Sum the traffic of the current period. An order that has moved to another client keeps its counter."""
        history, portions = self._counted(owner)
        return history.tally(self.period(owner), portions, last_day=self.day)

    def counted(self, owner: str) -> list[DailyTraffic]:
        """Return the portions that count against the instance's current allowance under this owner."""
        return list(self._counted(owner).portions)

    def _counted(self, owner: str) -> Service:
        if self.service.has_own_month(owner, self.day):
            return self.service.service_of(owner, self.day, self.portions)
        return Service(self.service, [portion for portion in self.portions if portion.interval.owner == owner])

    def allowance(self, owner: str, plan: Plan) -> Allowance:
        """Return the current period's allowance under a plan, and the bytes that count against it."""
        history = self._counted(owner).history
        allowance_bytes = history.allowance_bytes(self.period(owner), plan, owner=owner, day=self.day)
        tally = self.tally(owner)
        # If the allowance has grown, bytes that were billed or throttled as overage before do not count against it.
        has_allowance_left = self.service.has_own_month(owner, self.day) and tally.included_bytes < allowance_bytes
        return Allowance(allowance_bytes, tally.included_bytes if has_allowance_left else tally.sent_bytes)


async def counters(
    queries: Queries, services: Mapping[str, TrafficTermsHistory], day: date, tariff: Tariff
) -> dict[str, Counter]:
    """Return the counters of some instances, with their traffic since the start of the previous calendar month."""
    if not services:
        return {}
    previous_month = (day.replace(day=1) - timedelta(days=1)).replace(day=1)
    sent = await traffic_periods.list_sent_since(queries, services, from_month=previous_month)
    doubts = await intervals.doubts(queries, services)
    return {
        instance_id: Counter(
            service=service, portions=list(_portions(sent[instance_id], tariff, doubts[instance_id])), day=day
        )
        for instance_id, service in services.items()
    }


async def counter_of(queries: Queries, instance_id: str, day: date, tariff: Tariff) -> Counter:
    """Return the counter of any instance."""
    services = await traffic_periods.get_terms_and_resets(queries, [instance_id])
    service = services.get(instance_id, TrafficTermsHistory())
    return (await counters(queries, {instance_id: service}, day, tariff))[instance_id]


async def overage(queries: Queries, instance_ids: Collection[str], day: date, tariff: Tariff) -> dict[Charge, int]:
    """Return the bytes that instances have sent beyond their own allowances in a calendar month, up to a day."""
    found: dict[Charge, int] = {}
    services = await traffic_periods.get_terms_and_resets(queries, instance_ids)
    for counter in (await counters(queries, services, day, tariff)).values():
        for portion in counter.service.overage_of_month(counter.portions, last_day=day):
            overage_interval = portion.interval._replace(meter=Meter(Kind.TRAFFIC, OWN_MONTH))
            rate = tariff.rate(overage_interval.meter, at_ms=portion.priced_at_ms)
            charge = charges.charge_of(overage_interval, day.replace(day=1), rate)
            found[charge] = found.get(charge, 0) + portion.sent_bytes
    return found


def _portions(
    rows: Sequence[tuple[date, SentTraffic]], tariff: Tariff, doubts: Sequence[Doubt]
) -> Iterator[DailyTraffic]:
    for month, sent in rows:
        # Only a plan with `traffic_pooled` and an allowance counts, also for an instance that has its own month.
        if plan := pooled_plan(tariff, sent.interval):
            for day_index, sent_bytes in enumerate(confirmed_bytes_by_day(sent, month, doubts)):
                if sent_bytes:
                    yield DailyTraffic(
                        month + timedelta(days=day_index), sent.interval, plan, sent.priced_at_ms, sent_bytes
                    )
