"""Compute what something will cost with the ledger's own code, so that a quote follows the same rules as the bill.

A *meter* is one billable item, such as an instance's plan or its volumes. The *tariff* has all plans and price lists. A
*booking* is a reservation of GPUs, whereas `charges.book` turns usage into ledger lines.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from datetime import date
from typing import Final, NamedTuple

from bettercompute.billing import charges
from bettercompute.billing.meters import Interval, Kind, Meter
from bettercompute.billing.tariff import UNPRICED, Rate, Tariff
from bettercompute.capacity.deliveries import Delivery

__all__: list[str] = []

_HOUR_MS: Final = 3_600_000


class QuotedLine(NamedTuple):
    """What one meter costs, in millionths."""

    meter: Meter
    rate: Rate
    hourly: int
    monthly: int


class UsageRate(NamedTuple):
    """The price of something that depends on use."""

    kind: str
    rate: Rate
    included_bytes: int = 0
    throttle_bits_per_second: int = 0


class Quote(NamedTuple):
    """The costs after a request (`lines`) and before it (`former_lines`), and the prices that depend on use."""

    month: date
    lines: list[QuotedLine]
    former_lines: list[QuotedLine]
    usage: list[UsageRate]


class BookedGpus(NamedTuple):
    """A booking's GPUs of one model on one node, and when they are delivered."""

    model: str
    device_ids: Sequence[str]
    delivery: Delivery


def quote(
    meters: Collection[Meter], tariff: Tariff, *, now_ms: int, before: Collection[Meter] = (), has_backups: bool = False
) -> Quote:
    """Return what meters cost at today's prices, for the first hour of this month and for all of it."""
    tariff = tariff.frozen(now_ms)  # today's prices then apply to the whole month
    month = charges.day_at(now_ms).replace(day=1)
    usage = [rate for meter in meters if meter.kind == Kind.INSTANCE for rate in _traffic_rates(meter, tariff)]
    if has_backups:
        usage.append(UsageRate(Kind.BACKUP, tariff.rate(Meter(Kind.BACKUP), at_ms=now_ms)))
    return Quote(month, _lines(meters, tariff, month), _lines(before, tariff, month), usage)


def quote_booking_lines(parts: Iterable[BookedGpus], tariff: Tariff, *, made_at_ms: int) -> list[charges.Line]:
    """Return the lines that the ledger has for a booking once it has ended, added up by model and price."""
    day = charges.day_at(made_at_ms)
    uses: list[charges.Use] = []
    for model, device_ids, delivery in parts:
        booked = _anonymous_interval(Meter(Kind.BOOKING, model), delivery.starts_at_ms, delivery.ends_at_ms)
        uses += charges.of_booking(booked, delivery, device_ids, tariff, doubts=(), day=day, made_at_ms=made_at_ms)
    lines, _ = charges.book(uses, totals={}, day=day)
    return lines


def _lines(meters: Collection[Meter], tariff: Tariff, month: date) -> list[QuotedLine]:
    from_ms, until_ms = charges.start_ms(month), charges.start_ms(charges.month_after(month))
    return [
        QuotedLine(
            meter,
            tariff.rate(meter, at_ms=from_ms),
            hourly=_cost_until(meter, tariff, month, until_ms=from_ms + _HOUR_MS),
            monthly=_cost_until(meter, tariff, month, until_ms=until_ms),
        )
        for meter in sorted(meters, key=lambda meter: (list(Kind).index(Kind(meter.kind)), meter.item))
    ]


def _cost_until(meter: Meter, tariff: Tariff, month: date, *, until_ms: int) -> int:
    """Return what a meter costs from the start of the month until `until_ms`."""
    uses = charges.of_interval(_anonymous_interval(meter), tariff, doubts=(), day=month, until_ms=until_ms)
    lines, _ = charges.book(uses, totals={}, day=month)
    return sum(line.amount for line in lines)


def _anonymous_interval(meter: Meter, since_ms: int = 0, until_ms: int | None = None) -> Interval:
    """Return an interval of no particular resource or owner, which do not affect the price."""
    return Interval(resource_id="", owner="", name="", reference="", meter=meter, since_ms=since_ms, until_ms=until_ms)


def _traffic_rates(instance: Meter, tariff: Tariff) -> list[UsageRate]:
    """Return the price of an instance's traffic, if it has one. `tariff` is frozen, so any `at_ms` will do."""
    plan = tariff.plan_of(instance)
    rate = tariff.rate(Meter(Kind.TRAFFIC), at_ms=0)
    if plan is None:
        return [UsageRate(Kind.TRAFFIC, rate)]
    if plan.traffic_bytes is None:  # unlimited traffic
        return []
    throttle = plan.throttle_bits_per_second
    return [UsageRate(Kind.TRAFFIC, UNPRICED if throttle else rate, plan.traffic_bytes, throttle)]
