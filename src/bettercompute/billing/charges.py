"""Turn what was used into lines of the ledger. See docs/customers/billing.md.

A *charge* adds up a month's usage of one item at one price, without rounding. Each day adds a *line* to the ledger.
Its amount is the charge's cost so far minus the earlier lines, so rounding errors never accumulate. Amounts are in
millionths of the currency. An `Interval` is a period in which a resource had one billable item, its *meter*.

To book usage is to write it into the ledger. A *booking*, in contrast, is a reservation of GPUs. A `Doubt` is a period
in which only a host has reported a resource. Such time is not billed until an admin accepts it, and all other time is
*confirmed*.
"""

from __future__ import annotations

import calendar
import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import date, timedelta
from typing import Final, NamedTuple

from bettercompute.billing.amounts import MILLION
from bettercompute.billing.meters import Interval, Kind, Meter
from bettercompute.billing.tariff import GIB, UNPRICED, Per, Rate, Tariff
from bettercompute.capacity.deliveries import DAY_MS, Delivery, sums_of

__all__ = [
    "UNITS",
    "Charge",
    "Doubt",
    "InvoiceItem",
    "Line",
    "Total",
    "Use",
    "book",
    "day_at",
    "month_after",
    "of_booking",
    "of_interval",
    "of_traffic",
    "start_ms",
]

_EPOCH: Final = date(1970, 1, 1)
_HOUR_MS: Final = 3_600_000
_ID_BYTES: Final = 16
# The item for traffic within a plan's allowance. Its charge only counts the bytes, and gets no line in the ledger.
_INCLUDED: Final = "included"
KINDS_METERED_IN_BYTES: Final = (Kind.VOLUME, Kind.SNAPSHOT, Kind.BACKUP)

UNITS: Final[Mapping[str, str]] = {
    **dict.fromkeys((Kind.INSTANCE, Kind.MACHINE, Kind.ADDRESS, Kind.PREFIX, Kind.PORT, Kind.NETWORK), "hours"),
    **dict.fromkeys(KINDS_METERED_IN_BYTES, "GiB-hours"),
    **dict.fromkeys((Kind.GPU, Kind.BOOKING), "GPU-hours"),
    **dict.fromkeys((Kind.LICENCE, Kind.BACKUP_PLAN), "hours"),
    Kind.TRAFFIC: "GB",
    Kind.CREDIT: "",
}
"""The unit of each kind's quantity."""


class Charge(NamedTuple):
    """One billable item of a resource, at one price, in one month."""

    resource_id: str
    owner: str
    name: str
    reference: str
    """The id of the order in the shop (an external billing system) that sold the resource."""
    month: date
    kind: str
    item: str = ""
    plan_version: int = 0
    vcpus: int = 0
    memory_bytes: int = 0
    disk_bytes: int = 0
    price: int | None = None
    """None: the item has no price, and costs nothing."""
    per: str = ""
    """What `price` is for, as a `Per`: an hour, a month or a TB."""
    cap: int | None = None
    """The most that the charge costs in its month."""

    @property
    def charge_id(self) -> bytes:
        """Return an id that follows from its fields alone."""
        return hashlib.blake2b("\0".join(map(str, self)).encode(), digest_size=_ID_BYTES).digest()


Use = tuple[Charge, int]
"""A charge and the usage to add to it: the meter's size times milliseconds, or bytes of traffic."""


class Total(NamedTuple):
    """The usage and the amount of a charge that are already booked."""

    used: int = 0
    amount: int = 0


class Line(NamedTuple):
    """What one day adds to a charge, in millionths."""

    line_id: bytes
    day: date
    charge: Charge
    quantity: int
    amount: int
    covered: bool = False
    """The fixed price of a shop's order includes this line. See `order_coverage`."""
    service: str = ""
    """The reference of the shop's order on whose invoice the line appears. Empty: none."""

    @property
    def item(self) -> InvoiceItem:
        """Return what the line adds to in its month's costs."""
        return InvoiceItem(self.charge._replace(month=self.day.replace(day=1)), self.covered, self.service)


class InvoiceItem(NamedTuple):
    """The key by which lines are added up on an invoice."""

    charge: Charge
    covered: bool
    service: str


class Doubt(NamedTuple):
    """An unconfirmed period: only a host has reported the resource, and root on that host may have invented it."""

    since_ms: int
    noted_on: date
    """The day on which the period was recorded."""
    waived_at_ms: int | None = None
    """The time until then is never billed."""
    accepted_on: date | None = None
    """The first day billed after an admin accepted the period. The period's earlier days are billed on it too."""


def day_at(at_ms: int) -> date:
    """Return the day in UTC."""
    return _EPOCH + timedelta(days=at_ms // DAY_MS)


def start_ms(day: date) -> int:
    """Return the first moment of a day."""
    return (day - _EPOCH).days * DAY_MS


def month_after(day: date) -> date:
    """Return the first day of the next month."""
    return day.replace(day=calendar.monthrange(day.year, day.month)[1]) + timedelta(days=1)


def of_interval(
    interval: Interval, tariff: Tariff, doubts: Sequence[Doubt], *, day: date, until_ms: int
) -> Iterator[Use]:
    """Yield what a day adds for an interval, in whole seconds. `until_ms` is the day's end, or now."""
    # On the day on which an unconfirmed period is accepted, reach back to the start of that period.
    accepted_starts_ms = [unconfirmed.since_ms for unconfirmed in doubts if unconfirmed.accepted_on == day]
    from_ms = min([start_ms(day), *accepted_starts_ms])
    if interval.until_ms is not None:
        until_ms = min(until_ms, interval.until_ms)
    for first_ms, last_ms in list_confirmed_periods(max(from_ms, interval.since_ms), until_ms, doubts, day=day):
        for month, part_from_ms, part_until_ms in _split_by_month(first_ms // 1000 * 1000, last_ms // 1000 * 1000):
            for rate_from_ms, rate_until_ms, rate in tariff.spans(interval.meter, part_from_ms, part_until_ms):
                yield charge_of(interval, month, rate), interval.meter.size * (rate_until_ms - rate_from_ms)


def _split_by_month(from_ms: int, until_ms: int) -> Iterator[tuple[date, int, int]]:
    """Split a period where a month ends, and yield the month, the start and the end of each part."""
    while from_ms < until_ms:
        month = day_at(from_ms).replace(day=1)
        end_ms = min(until_ms, start_ms(month_after(month)))
        yield month, from_ms, end_ms
        from_ms = end_ms


def of_booking(
    booked: Interval,
    delivery: Delivery,
    device_ids: Sequence[str],
    tariff: Tariff,
    doubts: Sequence[Doubt],
    *,
    day: date,
    made_at_ms: int,
) -> Iterator[Use]:
    """Yield the GPU time that a booking's customer could use, over all of the interval `booked`.

    This is the total so far rather than one day's usage, because a node's late report can change earlier days.
    A booking keeps the price that it was made at. One that was made without a price follows the price list.
    """
    assert booked.until_ms is not None
    agreed = tariff.rate(booked.meter, at_ms=made_at_ms)
    month = day_at(made_at_ms).replace(day=1)
    for first_ms, last_ms in list_confirmed_periods(booked.since_ms, booked.until_ms, doubts, day=day):
        spans = tariff.spans(booked.meter, first_ms, last_ms) if agreed == UNPRICED else [(first_ms, last_ms, agreed)]
        for from_ms, until_ms, rate in spans:
            delivered_ms = sums_of(delivery, device_ids, from_ms=from_ms, until_ms=until_ms).delivered_ms
            yield charge_of(booked, month, rate), delivered_ms


def of_traffic(
    instance: Interval,
    tariff: Tariff,
    doubts: Sequence[Doubt],
    *,
    day: date,
    sent_bytes: int,
    earlier_bytes: int,
    priced_at_ms: int | None = None,
) -> Iterator[Use]:
    """Yield a day's outgoing traffic of an instance that does not share its customer's traffic allowance.

    `earlier_bytes` is what the instance has sent earlier in the month. Without `priced_at_ms`, the traffic has the
    price of the day's end.
    """
    from_ms = start_ms(day)
    # Skip the day on which an unconfirmed period was noted: the host's first report of an instance that the database
    # did not know has the traffic of its whole life.
    if any(unconfirmed.noted_on == day for unconfirmed in doubts):
        return
    if not list_confirmed_periods(from_ms, from_ms + DAY_MS, doubts, day=day):
        return
    plan = tariff.plan_of(instance.meter)
    allowed_bytes = 0 if plan is None else plan.traffic_bytes  # None: the plan's traffic is unlimited
    included_bytes = sent_bytes if allowed_bytes is None else min(sent_bytes, max(allowed_bytes - earlier_bytes, 0))
    month = day.replace(day=1)
    if included_bytes:
        yield charge_of(instance._replace(meter=Meter(Kind.TRAFFIC, _INCLUDED)), month, UNPRICED), included_bytes
    if sent_bytes > included_bytes:
        overage_interval = instance._replace(meter=Meter(Kind.TRAFFIC))
        rate = tariff.rate(overage_interval.meter, at_ms=from_ms + DAY_MS - 1 if priced_at_ms is None else priced_at_ms)
        yield charge_of(overage_interval, month, rate), sent_bytes - included_bytes


def book(
    uses: Iterable[Use],
    totals: dict[bytes, Total],
    *,
    day: date,
    same_plan: Mapping[Charge, Sequence[bytes]] | None = None,
) -> tuple[list[Line], dict[Charge, Total]]:
    """Add a day's uses to the totals of their charges. Return its lines, and the totals that have changed.

    `totals` is keyed by charge id, and is updated in place.
    `same_plan` has the ids of the other charges that count towards the monthly price of a charge's plan.
    """
    sums: dict[Charge, int] = {}
    for charge, used in uses:
        sums[charge] = sums.get(charge, 0) + used
    lines, changed = [], {}
    for charge, used in sums.items():
        charge_id = charge.charge_id
        before = totals.get(charge_id, Total())
        # `of_booking` yields a booking's total, while all other usage is one day's increment.
        used_so_far = used if charge.kind == Kind.BOOKING else before.used + used
        if used_so_far == before.used:
            continue
        amount = _cost(charge, used_so_far)
        # All charges for one plan together cost at most its monthly price. An amount already booked is never reduced.
        monthly = charge.price if charge.per == Per.MONTH else charge.cap
        if same_plan and charge in same_plan and monthly is not None:
            booked_on_others = sum(totals[other].amount for other in same_plan[charge] if other in totals)
            amount = max(min(amount, monthly - booked_on_others), before.amount)
        after = Total(used_so_far, amount)
        totals[charge_id] = changed[charge] = after
        if (charge.kind, charge.item) != (Kind.TRAFFIC, _INCLUDED):
            line_id = hashlib.blake2b(charge_id + day.isoformat().encode(), digest_size=_ID_BYTES).digest()
            quantity = _quantity(charge.kind, used_so_far) - _quantity(charge.kind, before.used)
            lines.append(Line(line_id, day, charge, quantity, after.amount - before.amount))
    return lines, changed


def list_same_plan_charge_ids(charge: Charge, history: Iterable[Interval], tariff: Tariff) -> list[bytes]:
    """Return the ids of the other charges that an instance's owner may have for this plan in this month.

    A new version of the plan, or a new name of the instance, starts another charge. The result is `book`'s `same_plan`.
    """
    others = {
        charge_of(interval, charge.month, tariff.rate(interval.meter, at_ms=interval.since_ms))
        for interval in history
        if interval.meter.plan_version
        and (interval.meter.kind, interval.meter.item, interval.owner) == (charge.kind, charge.item, charge.owner)
    }
    return [other.charge_id for other in others - {charge}]


def list_confirmed_periods(from_ms: int, until_ms: int, doubts: Sequence[Doubt], *, day: date) -> list[tuple[int, int]]:
    """Return the start and end of each part of a period that is confirmed as of `day`, and so may be billed."""
    parts = []
    for unconfirmed in sorted(doubts, key=lambda unconfirmed: unconfirmed.since_ms):
        if unconfirmed.accepted_on is None or unconfirmed.accepted_on > day:
            parts.append((from_ms, min(until_ms, unconfirmed.since_ms)))
            # An unconfirmed period lasts until it is waived. If it is not waived, nothing after its start is billed.
            from_ms = until_ms if unconfirmed.waived_at_ms is None else max(from_ms, unconfirmed.waived_at_ms)
    return [(first_ms, last_ms) for first_ms, last_ms in (*parts, (from_ms, until_ms)) if first_ms < last_ms]


def charge_of(interval: Interval, month: date, rate: Rate) -> Charge:
    """Return the charge that an interval adds to in a month."""
    meter = interval.meter
    return Charge(
        resource_id=interval.resource_id,
        owner=interval.owner,
        name=interval.name,
        reference=interval.reference,
        month=month,
        kind=meter.kind,
        item=meter.shown_item,
        plan_version=meter.plan_version,
        vcpus=meter.vcpus,
        memory_bytes=meter.memory_bytes,
        disk_bytes=meter.disk_bytes,
        price=rate.price,
        per=rate.per,
        cap=rate.cap,
    )


def _cost(charge: Charge, used: int) -> int:
    """Return what usage costs, in millionths. A price is for a TB, for an hour, or for the whole calendar month."""
    if charge.price is None:
        return 0
    if charge.per == Per.TB:
        return charge.price * used // 10**12
    per_ms = _HOUR_MS if charge.per == Per.HOUR else start_ms(month_after(charge.month)) - start_ms(charge.month)
    cost = charge.price * used // (per_ms * (GIB if charge.kind in KINDS_METERED_IN_BYTES else 1))
    return cost if charge.cap is None else min(cost, charge.cap)


def _quantity(kind: str, used: int) -> int:
    """Convert usage to millionths of the kind's unit in `UNITS`."""
    if kind == Kind.TRAFFIC:
        return used * MILLION // 10**9
    return used * MILLION // (_HOUR_MS * (GIB if kind in KINDS_METERED_IN_BYTES else 1))
