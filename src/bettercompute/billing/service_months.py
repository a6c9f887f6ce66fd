"""Count an instance's traffic by its own month, with a whole allowance in each. See docs/customers/traffic.md.

Traffic counts against the allowance that applied when it was reported, so later changes neither bill nor refund it.

An instance's *own month* runs from one reset day to the next, such as from the 15th to the 15th. An instance without a
reset day shares its owner's traffic *pool*, which runs by calendar months. *Overage* is traffic beyond the allowance.
A `TrafficTermsHistory` is the traffic history of one instance. An instance that is sold again has several *services*,
each with its own periods and counter.

*Extra traffic* is allowance bought on top of the plan's. A *portion* is a `DailyTraffic`: some or all of one day's
bytes.
"""

from __future__ import annotations

import calendar
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import date, timedelta
from typing import NamedTuple

from bettercompute.billing import charges
from bettercompute.billing.meters import Interval
from bettercompute.billing.plans import Plan

__all__: list[str] = []


class TrafficTerms(NamedTuple):
    """How an instance's traffic is counted for one owner, from a day on."""

    owner: str
    day: date
    first_month: date
    """The calendar month from which the instance joins or leaves the pool, which is billed by whole months."""
    reset_day: int
    """0: the instance is in its owner's pool."""
    extra_bytes: int
    after_bytes: int = 0
    """How much the instance had sent on `day` when these terms began."""


class TrafficReset(NamedTuple):
    """A request to count from zero again."""

    owner: str
    day: date
    after_bytes: int
    """What the instance had sent on that day."""
    pool_bytes: int
    """The allowance that the reset adds to the month's pool. The pool's counter is shared, so it is not zeroed."""


class AllowancePeriod(NamedTuple):
    """The days that share one allowance."""

    first_day: date
    resets_on: date
    month_days: int = 0
    """If not 0, this is a short period up to a new reset day, and gets its share of a month with this many days."""

    def part_of(self, monthly_bytes: int) -> int:
        """Return the prorated allowance. Otherwise each change of the reset day would give a free allowance."""
        days = (self.resets_on - self.first_day).days
        return monthly_bytes * days // self.month_days if self.month_days else monthly_bytes


class DailyTraffic(NamedTuple):
    """What an instance has sent on one day, under one plan with an allowance and one price list."""

    day: date
    interval: Interval
    plan: Plan
    priced_at_ms: int
    sent_bytes: int


@dataclass(slots=True)
class PeriodUsage:
    """The traffic of an allowance period, added up to the end of some day."""

    sent_bytes: int = 0
    """The bytes sent since the period's start or its last reset."""
    included_bytes: int = 0
    """The part of `sent_bytes` that the allowance has covered."""
    overage: list[DailyTraffic] = field(default_factory=list)
    """The traffic to bill. A reset does not clear it."""

    def add(self, portion: DailyTraffic, *, allowance_bytes: int) -> None:
        """Count further bytes. Earlier overage does not use up an allowance that is raised later."""
        within_bytes = min(portion.sent_bytes, max(allowance_bytes - self.included_bytes, 0))
        self.sent_bytes += portion.sent_bytes
        self.included_bytes += within_bytes
        if portion.sent_bytes > within_bytes and not portion.plan.throttle_bits_per_second:
            self.overage.append(portion._replace(sent_bytes=portion.sent_bytes - within_bytes))


@dataclass(frozen=True, slots=True)
class TrafficTermsHistory:
    """All terms and resets that one instance has had, the oldest first."""

    terms: Sequence[TrafficTerms] = ()
    resets: Sequence[TrafficReset] = ()

    def has_own_month(self, owner: str, day: date) -> bool:
        """Return whether the instance is outside an owner's pool in the calendar month of a day."""
        reset_days = [term.reset_day for term in self.terms if term.owner == owner and term.first_month <= day]
        return bool(reset_days and reset_days[-1])

    def extra_bytes(self, owner: str, first_day: date, last_day: date) -> int:
        """Return the most extra traffic that an owner has had on these days."""
        owner_terms = [term for term in self.terms if term.owner == owner and term.day <= last_day]
        earlier_count = sum(term.day < first_day for term in owner_terms)
        # Start with the last terms that began before `first_day`, because they still applied on that day.
        terms_in_force = owner_terms[max(earlier_count - 1, 0) :]
        return max((term.extra_bytes for term in terms_in_force), default=0)

    def pool_bytes(self, owner: str, month: date) -> int:
        """Return what extra traffic and resets add to an owner's pool."""
        last_day = charges.month_after(month) - timedelta(days=1)
        resets = (reset for reset in self.resets if reset.owner == owner and month <= reset.day <= last_day)
        return self.extra_bytes(owner, month, last_day) + sum(reset.pool_bytes for reset in resets)

    def allowance_bytes(self, period: AllowancePeriod, plan: Plan, *, owner: str, day: date) -> int:
        """Return what a period includes under a plan, as of a day."""
        return period.part_of((plan.traffic_bytes or 0) + self.extra_bytes(owner, day, day))

    def service_of(self, owner: str, day: date, portions: Sequence[DailyTraffic]) -> Service:
        """Return the service that an owner has on a day, with its share of the instance's portions."""
        return self._service(self._service_number(owner, day), portions)

    def _numbered_terms(self) -> Iterator[tuple[int, TrafficTerms]]:
        """Yield all terms with the number of their service.

        A service's number is the index of its first terms. A transfer normally puts the instance into the new owner's
        pool. So if the terms before and after it both have a reset day, the order went along, and its service goes on.
        A former owner who gets the instance back without the order resumes its own service, and gains no allowance.
        """
        number_by_owner: dict[str, int] = {}
        for index, term in enumerate(self.terms):
            previous = self.terms[index - 1] if index else None
            if previous is not None and term.reset_day and previous.reset_day:
                number_by_owner[term.owner] = number_by_owner[previous.owner]
            yield number_by_owner.setdefault(term.owner, index), term

    def _service_number(self, owner: str, day: date) -> int | None:
        """Return the number of an owner's service on a day, or of its first one. None: the owner has no terms."""
        found = None
        for number, term in self._numbered_terms():
            if term.owner == owner and (found is None or term.day <= day):
                found = number
        return found

    def _service(self, number: int | None, portions: Sequence[DailyTraffic]) -> Service:
        """Return the terms, resets and portions of one service.

        `after_bytes` counts all that the instance sent on a day. If the service began at noon, the morning's bytes
        are not among its portions, so they are subtracted from the `after_bytes` of its terms.
        """
        own: list[DailyTraffic] = []
        own_days: set[date] = set()
        bytes_before_service: Counter[date] = Counter()
        for portion in portions:
            owner, day = portion.interval.owner, portion.day
            if self.has_own_month(owner, day) and self._service_number(owner, day) == number:
                own.append(portion)
                own_days.add(day)
            elif day not in own_days:
                bytes_before_service[day] += portion.sent_bytes
        terms = [
            term._replace(after_bytes=max(term.after_bytes - bytes_before_service[term.day], 0))
            for term_number, term in self._numbered_terms()
            if term_number == number
        ]
        resets = [reset for reset in self.resets if self._service_number(reset.owner, reset.day) == number]
        return Service(TrafficTermsHistory(terms, resets), own)

    def period_of(self, day: date) -> AllowancePeriod:
        """Return the instance's own month that contains a day. For a day before all of them, return the first."""
        return next(period for period in self.periods() if day < period.resets_on)

    def periods(self) -> Iterator[AllowancePeriod]:
        """Yield the instance's own months endlessly. A new reset day applies from the end of the current period."""
        with_reset_day = [term for term in self.terms if term.reset_day]
        first_day = min(max(term.day, term.first_month) for term in with_reset_day)
        # A new order has its reset day at once, whereas an instance that leaves a pool waits for the next month.
        is_first_of_order = any(term.first_month <= term.day == first_day for term in with_reset_day)
        while True:
            # A period starts at midnight, so a reset day set on its first day applies only to the next period.
            # The exception is the first period of a new order, which also gets a whole allowance.
            set_by_day = first_day if is_first_of_order else first_day - timedelta(days=1)
            reset_day = [term.reset_day for term in with_reset_day if term.day <= set_by_day][-1]
            previous_reset, next_reset = _resets_around(first_day, reset_day)
            if is_first_of_order or previous_reset == first_day:
                yield AllowancePeriod(first_day, next_reset)
            else:  # a short period, with a prorated allowance
                yield AllowancePeriod(first_day, next_reset, month_days=(next_reset - previous_reset).days)
            first_day = next_reset
            is_first_of_order = False

    def tally(self, period: AllowancePeriod, portions: Sequence[DailyTraffic], *, last_day: date) -> PeriodUsage:
        """Add up a period until the end of a day. `portions` are in the order in which they were reported."""
        by_day = defaultdict(list)
        for portion in portions:
            by_day[portion.day].append(portion)
        usage = PeriodUsage()
        day = period.first_day
        while day < period.resets_on and day <= last_day:
            self._add_day(usage, period, by_day[day], day=day)
            day += timedelta(days=1)
        return usage

    def _add_day(
        self, usage: PeriodUsage, period: AllowancePeriod, portions: Sequence[DailyTraffic], *, day: date
    ) -> None:
        """Add one day's portions to `usage`. Changes of terms and resets are placed by the bytes sent before them."""
        term_offsets = [term.after_bytes for term in self.terms if term.day == day]
        reset_offsets = [reset.after_bytes for reset in self.resets if reset.day == day]
        # `_split_at_offsets` yields None at each offset. Drop those for the terms, so that each None below is a reset.
        split_by_terms = [part for part in _split_at_offsets(portions, term_offsets) if part is not None]
        passed_bytes = 0
        for part in _split_at_offsets(split_by_terms, reset_offsets):
            if part is None:
                usage.sent_bytes = usage.included_bytes = 0
                continue
            # Extra traffic also covers overage from earlier on the day of its purchase, which would be billed.
            # Throttled overage is free, so under a throttling plan a purchase counts only from its moment on.
            history = self._as_of(day, passed_bytes) if part.plan.throttle_bits_per_second else self
            allowed = history.allowance_bytes(period, part.plan, owner=part.interval.owner, day=day)
            usage.add(part, allowance_bytes=allowed)
            passed_bytes += part.sent_bytes

    def _as_of(self, day: date, sent_bytes: int) -> TrafficTermsHistory:
        """Return the history without the terms that began after `sent_bytes` had been sent on `day`."""
        return replace(self, terms=[term for term in self.terms if (term.day, term.after_bytes) <= (day, sent_bytes)])

    def overage_of_month(self, portions: Sequence[DailyTraffic], *, last_day: date) -> Iterator[DailyTraffic]:
        """Yield the overage from the first day of `last_day`'s calendar month through `last_day`."""
        month = last_day.replace(day=1)
        for number in sorted({number for number, term in self._numbered_terms() if term.reset_day}):
            history, service_portions = self._service(number, portions)
            if not service_portions:
                continue
            for period in history.periods():
                if period.first_day > last_day:
                    break
                if period.resets_on > month:
                    overage = history.tally(period, service_portions, last_day=last_day).overage
                    yield from (portion for portion in overage if portion.day >= month)


class Service(NamedTuple):
    """The part of an instance's history and traffic that shares one counter."""

    history: TrafficTermsHistory
    portions: Sequence[DailyTraffic]


def _resets_around(day: date, reset_day: int) -> tuple[date, date]:
    """Return the last reset up to a day, and the next. A month that is too short has its reset on its last day."""
    month = day.replace(day=1)
    months = ((month - timedelta(days=1)).replace(day=1), month, charges.month_after(month))
    before, current, after = (
        first_day.replace(day=min(reset_day, calendar.monthrange(first_day.year, first_day.month)[1]))
        for first_day in months
    )
    return (current, after) if current <= day else (before, current)


def _split_at_offsets(portions: Sequence[DailyTraffic], after_bytes: Sequence[int]) -> Iterator[DailyTraffic | None]:
    """Yield a day's portions, split at each byte offset in `after_bytes`, with None to mark each split.

    Portions of 10 and 20 bytes with the offset 15 give 10, 5, None, 15. Offsets beyond the day's last byte give one
    None at the end.
    """
    cuts = sorted(after_bytes, reverse=True)  # a stack, with the next offset on top
    passed_bytes = 0
    for portion in portions:
        end_bytes = passed_bytes + portion.sent_bytes
        while cuts and cuts[-1] <= end_bytes:
            yield portion._replace(sent_bytes=cuts[-1] - passed_bytes)
            yield None
            passed_bytes = cuts.pop()
        yield portion._replace(sent_bytes=end_bytes - passed_bytes)
        passed_bytes = end_bytes
    if cuts:
        yield None
