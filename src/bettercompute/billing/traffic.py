"""Attribute sent bytes to billing terms, and compute a customer's traffic pool. See docs/customers/traffic.md.

A customer's instances share one monthly allowance, the *pool*. Each instance *earns* its plan's traffic for the pool in
proportion to the part of the month that it pays for. For example, an instance with 2 TB on a monthly plan adds 1 TB if
it is deleted halfway through the month. *Overage* is traffic beyond the pool.

An `Interval` is a period in which an instance had one owner and one plan. A `Doubt` is a period that only a host has
reported, and that is not billed until an admin confirms it. An instance with its *own month* has its own allowance and
reset day, outside the pool. Beyond the allowance, a plan either *charges* for traffic or *throttles* it.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import date
from typing import Final, NamedTuple

from bettercompute.billing import charges
from bettercompute.billing.charges import Doubt, Use
from bettercompute.billing.meters import Interval, Kind, Meter
from bettercompute.billing.plans import Plan
from bettercompute.billing.tariff import Tariff
from bettercompute.capacity.deliveries import DAY_MS

__all__: list[str] = []

POOL: Final = "pool"
"""The item of a line for traffic beyond a pool."""
OWN_MONTH: Final = "own-month"
"""The item of a line for traffic beyond the allowance of an instance's own month."""

_HOUR_MS: Final = 3_600_000
_DAYS_MAX: Final = 31


class SentTraffic(NamedTuple):
    """What an instance has sent in a month, under one interval and one price list."""

    interval: Interval
    priced_at_ms: int
    by_day: Sequence[int]
    """The bytes sent on each day of the month. It always has 31 items."""


class Allowance(NamedTuple):
    """The traffic that a month includes, and how much of it is used."""

    allowance_bytes: int
    sent_bytes: int

    def has_reached(self, percent: int) -> bool:
        """Return whether so much of it is used."""
        return self.sent_bytes > 0 and 100 * self.sent_bytes >= percent * self.allowance_bytes


class _PlanPeriod(NamedTuple):
    """A confirmed period in which an instance had one version of a plan."""

    from_ms: int
    until_ms: int
    plan: Plan


class _Earning(NamedTuple):
    """A period in which one instance earns allowance under one version of a plan."""

    from_ms: int
    until_ms: int
    before_bytes: int
    """What the instance had earned in this month, under this plan, at `from_ms`."""
    after_bytes: int
    """The same at `until_ms`."""
    if_kept_bytes: int
    """What `after_bytes` would be if this time had lasted to the month's end."""


def pooled_plan(tariff: Tariff, interval: Interval) -> Plan | None:
    """Return the plan of an interval, if its traffic goes through its owner's pool."""
    plan = tariff.plan_of(interval.meter)
    return plan if plan is not None and plan.traffic_pooled and plan.traffic_bytes is not None else None


def confirmed_bytes_by_day(sent: SentTraffic, month: date, doubts: Sequence[Doubt]) -> Sequence[int]:
    """Return the bytes of each day, or 0 for unconfirmed days, on which only a host has reported the instance."""
    if not doubts:
        return sent.by_day

    def is_whole_day_confirmed(at_ms: int) -> bool:
        # `day=date.max` accepts a confirmation whenever it was given.
        return charges.list_confirmed_periods(at_ms, at_ms + DAY_MS, doubts, day=date.max) == [(at_ms, at_ms + DAY_MS)]

    starts_ms = (charges.start_ms(month) + day * DAY_MS for day in range(_DAYS_MAX))
    return [
        sent_bytes if is_whole_day_confirmed(at_ms) else 0
        for at_ms, sent_bytes in zip(starts_ms, sent.by_day, strict=True)
    ]


def split_bytes_by_interval(
    sent_bytes: int, terms: Mapping[int, Interval], tariff: Tariff, *, since_ms: int, until_ms: int
) -> dict[int, int]:
    """Divide the bytes of one report among the intervals that it spans, which are given by id and in their order.

    The report does not say when the bytes were sent, so owners share them by how long each had the instance. An
    owner's part goes to the strictest plan that it had, because a customer could otherwise time a change of plan to
    get traffic free.
    """
    strictest_id_by_owner: dict[str, int] = {}
    strictest_first = sorted(terms, key=lambda interval_id: _leniency(tariff.plan_of(terms[interval_id].meter)))
    for interval_id in strictest_first:
        strictest_id_by_owner.setdefault(terms[interval_id].owner, interval_id)
    owned_ms: Counter[int] = Counter()
    for interval in terms.values():
        end_ms = until_ms if interval.until_ms is None else interval.until_ms
        owned_ms[strictest_id_by_owner[interval.owner]] += max(end_ms - max(interval.since_ms, since_ms), 0)
    shares = {interval_id: sent_bytes * ms // owned_ms.total() for interval_id, ms in owned_ms.items() if ms}
    # The bytes lost to rounding go to the owner of the newest interval.
    remainder_id = strictest_id_by_owner[terms[max(terms)].owner]
    shares[remainder_id] = shares.get(remainder_id, 0) + sent_bytes - sum(shares.values())
    return {interval_id: share for interval_id, share in shares.items() if share}


@dataclass(frozen=True, slots=True, kw_only=True)
class CustomerTrafficMonth:
    """What one owner has held and sent in a month. An instance that it still has counts as kept to the month's end."""

    month: date
    held: Sequence[Interval]
    """The intervals of the owner's instances, the oldest first."""
    sent: Sequence[SentTraffic]
    tariff: Tariff
    doubts: Mapping[str, Sequence[Doubt]]
    """By instance id."""
    bought_bytes: int = 0
    """What the owner has added to its pool by buying extra traffic or a traffic reset."""
    apart: Sequence[Interval] = ()
    """The owner's current instances that have their own month. They are left out of `held` and `sent`."""

    def pool(self) -> Allowance | None:
        """Return the owner's pool, or None if none of its plans in this month had pooled traffic."""
        earnings = list(self._earnings())
        sent = self._pooled_traffic()
        if not (earnings or sent):
            return None
        return Allowance(_total_earned_bytes(earnings), sum(sum(record.by_day) for record, _ in sent))

    def earned_bytes(self, now_ms: int) -> int:
        """Return the allowance that its pool would have if all its instances were deleted now."""
        return _total_earned_bytes(list(self._earnings(until_ms=now_ms)))

    def ended_at(self, now_ms: int) -> CustomerTrafficMonth:
        """Return the month as it would be if all its instances were deleted now."""
        return replace(
            self,
            held=[
                interval._replace(until_ms=now_ms) if interval.until_ms is None else interval for interval in self.held
            ],
        )

    def own_allowances(self) -> Iterator[tuple[Interval, Allowance]]:
        """Yield each current instance whose plan is not pooled, with that instance's own allowance."""
        sent_bytes: Counter[str] = Counter()
        for record in self.sent:
            if not pooled_plan(self.tariff, record.interval):
                sent_bytes[record.interval.resource_id] += sum(self._confirmed_days(record))
        for held in self.held:
            plan = self.tariff.plan_of(held.meter)
            if held.until_ms is None and plan and not plan.traffic_pooled and plan.traffic_bytes is not None:
                yield held, Allowance(plan.traffic_bytes, sent_bytes[held.resource_id])

    def overage(self) -> Iterator[Use]:
        """Yield the bytes beyond its pool, shared among the instances and prices by what was sent under each."""
        earnings = list(self._earnings())
        sent = self._pooled_traffic()
        allowance_bytes = _total_earned_bytes(earnings)
        if sum(sum(record.by_day) for record, _ in sent) <= allowance_bytes:
            return
        charging = [record for record, plan in sent if not plan.throttle_bits_per_second]
        throttling = [record for record, plan in sent if plan.throttle_bits_per_second]
        overage_bytes = max(self._counted_bytes(charging, throttling, earnings) - allowance_bytes, 0)
        # Attribute the overage to plans that charge first, and only the rest to plans that throttle.
        for group in (charging, throttling):
            billed_bytes = min(overage_bytes, sum(sum(record.by_day) for record in group))
            overage_bytes -= billed_bytes
            for record, share_bytes in _share_by_traffic(billed_bytes, group):
                overage_interval = record.interval._replace(meter=Meter(Kind.TRAFFIC, POOL))
                rate = self.tariff.rate(overage_interval.meter, at_ms=record.priced_at_ms)
                yield charges.charge_of(overage_interval, self.month, rate), share_bytes

    def _counted_bytes(
        self, charging: Sequence[SentTraffic], throttling: Sequence[SentTraffic], earnings: Sequence[_Earning]
    ) -> int:
        """Return how many of the sent bytes count against the pool.

        Under a plan that throttles, bytes beyond the allowance of their day are free. Bytes within that allowance
        count, so they are billed if the customer later deletes the instances that would have earned the allowance.
        """
        start_ms = charges.start_ms(self.month)
        late_bytes = 0
        throttled_by_day = [0] * _DAYS_MAX
        for record in throttling:
            # A report may arrive days after its interval has ended, when the pool has already shrunk. So count its
            # bytes on the interval's last day. If that day was in an earlier month, they count in full.
            interval = record.interval
            if interval.until_ms is None:
                last_day = _DAYS_MAX
            else:
                last_day = (max(interval.until_ms - 1, interval.since_ms) - start_ms) // DAY_MS
            if last_day < 0:
                late_bytes += sum(record.by_day)
                continue
            for day, sent_bytes in enumerate(record.by_day):
                throttled_by_day[min(day, last_day)] += sent_bytes
        counted_bytes = late_bytes
        for day, highest_bytes in enumerate(_highest_allowance_by_day(earnings, start_ms)):
            # The order within a day is unknown, so count throttled traffic first. In the opposite order, a customer
            # could use its allowance twice on that day.
            counted_bytes += min(throttled_by_day[day], max(highest_bytes - counted_bytes, 0))
            counted_bytes += sum(record.by_day[day] for record in charging)
        return counted_bytes

    def _pooled_traffic(self) -> list[tuple[SentTraffic, Plan]]:
        """Return the confirmed traffic that goes through the pool, each record with its plan."""
        planned = ((record, pooled_plan(self.tariff, record.interval)) for record in self.sent)
        confirmed = ((record._replace(by_day=self._confirmed_days(record)), plan) for record, plan in planned if plan)
        return [(record, plan) for record, plan in confirmed if any(record.by_day)]

    def _confirmed_days(self, sent: SentTraffic) -> Sequence[int]:
        return confirmed_bytes_by_day(sent, self.month, self.doubts.get(sent.interval.resource_id, ()))

    def _confirmed_periods(self, interval: Interval, from_ms: int, until_ms: int) -> list[tuple[int, int]]:
        return charges.list_confirmed_periods(
            from_ms, until_ms, self.doubts.get(interval.resource_id, ()), day=date.max
        )

    def _earnings(self, *, until_ms: int | None = None) -> Iterator[_Earning]:
        start_ms, end_ms = charges.start_ms(self.month), charges.start_ms(charges.month_after(self.month))
        until_ms = end_ms if until_ms is None else min(until_ms, end_ms)
        periods_by_instance_and_plan: defaultdict[tuple[str, str], list[_PlanPeriod]] = defaultdict(list)
        for interval in self.held:
            if plan := pooled_plan(self.tariff, interval):
                last_ms = until_ms if interval.until_ms is None else min(interval.until_ms, until_ms)
                # The + 1 keeps an interval that begins exactly at `last_ms`. It has earned nothing yet, but it still
                # has an `if_kept_bytes`.
                confirmed = self._confirmed_periods(interval, max(interval.since_ms, start_ms), last_ms + 1)
                for first_ms, stop_ms in confirmed:
                    in_whole_seconds = _PlanPeriod(first_ms // 1000 * 1000, min(stop_ms, last_ms) // 1000 * 1000, plan)
                    periods_by_instance_and_plan[interval.resource_id, plan.name].append(in_whole_seconds)
        for periods in periods_by_instance_and_plan.values():
            yield from _earn(periods, end_ms=end_ms, month_ms=end_ms - start_ms)
        if self.bought_bytes:
            bought = self.bought_bytes
            yield _Earning(start_ms, end_ms, before_bytes=0, after_bytes=bought, if_kept_bytes=bought)


def _share_by_traffic(total_bytes: int, records: Sequence[SentTraffic]) -> Iterator[tuple[SentTraffic, int]]:
    """Yield each record with its share of `total_bytes`, in proportion to what it has sent.

    Each gets its share of what is left, so that rounding loses no byte.
    """
    left_to_share, left_sent = total_bytes, sum(sum(record.by_day) for record in records)
    for record in records:
        share_bytes = sum(record.by_day) * left_to_share // left_sent
        left_sent -= sum(record.by_day)
        left_to_share -= share_bytes
        yield record, share_bytes


def _earn(periods: Sequence[_PlanPeriod], *, end_ms: int, month_ms: int) -> Iterator[_Earning]:
    """Yield what one instance earns under the versions of one plan. Together they earn at most one month's share."""
    # Divide a month's share into this many units, so that each millisecond earns a whole number under every plan.
    month_units = math.lcm(*(_ms_until_month_is_paid(period.plan, month_ms) for period in periods))
    units_left = month_units
    earned = 0  # in bytes times `month_units`, so that only the yielded values are rounded
    for from_ms, until_ms, plan in periods:
        units_per_ms = month_units // _ms_until_month_is_paid(plan, month_ms)
        traffic_bytes = plan.traffic_bytes or 0
        units = min((until_ms - from_ms) * units_per_ms, units_left)
        units_if_kept = min((end_ms - from_ms) * units_per_ms, units_left)
        yield _Earning(
            from_ms,
            until_ms,
            before_bytes=earned // month_units,
            after_bytes=(earned + units * traffic_bytes) // month_units,
            if_kept_bytes=(earned + units_if_kept * traffic_bytes) // month_units,
        )
        units_left -= units
        earned += units * traffic_bytes


def _ms_until_month_is_paid(plan: Plan, month_ms: int) -> int:
    """Return when an instance has paid for a whole month: early, if its hourly price reaches the monthly cap."""
    if plan.hourly and plan.monthly:
        return min(plan.monthly * _HOUR_MS // plan.hourly, month_ms)
    return month_ms


def _total_earned_bytes(earnings: Sequence[_Earning]) -> int:
    return sum(earning.after_bytes - earning.before_bytes for earning in earnings)


def _highest_allowance_by_day(earnings: Sequence[_Earning], start_ms: int) -> Iterator[int]:
    """Yield the highest allowance that the pool has shown on each day.

    The pool shows an instance's allowance as if the instance were kept to the month's end. So each earning makes two
    steps of (time, change in bytes): up at its start, and down at its end by the part that was not earned.
    """
    steps = [(earning.from_ms, earning.if_kept_bytes - earning.before_bytes) for earning in earnings]
    # An instance that began and ended in one second still had its allowance.
    steps += [
        (max(earning.until_ms, earning.from_ms + 1), earning.after_bytes - earning.if_kept_bytes)
        for earning in earnings
    ]
    steps.sort(reverse=True)  # a stack, with the earliest step on top
    shown_bytes = 0
    for day in range(_DAYS_MAX):
        highest_bytes = shown_bytes
        while steps and steps[-1][0] < start_ms + (day + 1) * DAY_MS:
            shown_bytes += steps.pop()[1]
            highest_bytes = max(highest_bytes, shown_bytes)
        yield highest_bytes


def _leniency(plan: Plan | None) -> tuple[bool, bool, int]:
    """Return a key that sorts no plan first, then plans that charge, those that throttle, and unlimited ones."""
    if plan is None:
        return False, False, -1
    return plan.traffic_bytes is None, plan.throttle_bits_per_second > 0, plan.traffic_bytes or 0
