"""The arithmetic of the ledger, without a database."""

import itertools
from datetime import date, timedelta

from hypothesis import given
from hypothesis import strategies as st

from bettercompute.billing import charges
from bettercompute.billing.charges import Doubt
from bettercompute.billing.meters import Interval, Kind, Meter
from bettercompute.billing.plans import Plan
from bettercompute.billing.tariff import UNPRICED, PriceList, Tariff

DAY_MS, GIB = 86_400_000, 1 << 30
FEBRUARY = date(2028, 2, 1)
START_MS = charges.start_ms(FEBRUARY)


def booked(intervals, tariff, *, days=29, doubts=()):
    """Return the amount of each day."""
    totals, amounts = {}, []
    for day in (FEBRUARY + timedelta(number) for number in range(days)):
        until_ms = charges.start_ms(day) + DAY_MS
        uses = [
            use for one in intervals for use in charges.of_interval(one, tariff, doubts, day=day, until_ms=until_ms)
        ]
        amounts.append(sum(line.amount for line in charges.book(uses, totals, day=day)[0]))
    return amounts


def interval(meter, since_ms=0, until_ms=None):
    return Interval("r", "acme", "web", "", meter, START_MS + since_ms, until_ms and START_MS + until_ms)


@given(st.integers(1, 10**9), st.lists(st.integers(1, 29 * DAY_MS - 1), max_size=8, unique=True))
def test_a_whole_month_costs_its_price_however_it_is_cut(price, cuts):
    tariff = Tariff([], [PriceList(0, {"volume_gib": price})])
    edges = [0, *sorted(cuts), None]
    parts = [interval(Meter(Kind.VOLUME, size=3 * GIB), *pair) for pair in itertools.pairwise(edges)]
    assert sum(booked(parts, tariff)) == 3 * price


def test_the_cap_holds_over_a_return_to_the_same_plan_and_the_next_month_begins_anew():
    tariff = Tariff([Plan(name="s", hourly=10_000, monthly=1_000_000)], [])
    small = Meter(Kind.INSTANCE, "s", 1, 1)
    amounts = booked([interval(small, 0, 3 * DAY_MS), interval(small, 4 * DAY_MS)], tariff, days=30)
    assert amounts == [240_000] * 3 + [0, 240_000, 40_000] + [0] * 23 + [240_000]


def test_a_doubted_time_is_booked_on_the_day_of_its_acceptance_or_never():
    tariff, address = Tariff([], [PriceList(0, {"address": 29})]), [interval(Meter(Kind.ADDRESS))]
    doubt = Doubt(START_MS + DAY_MS, FEBRUARY)
    assert booked(address, tariff, days=5, doubts=[doubt]) == [1, 0, 0, 0, 0]
    assert booked(address, tariff, days=5, doubts=[doubt._replace(accepted_on=date(2028, 2, 4))]) == [1, 0, 0, 3, 1]
    assert booked(address, tariff, days=5, doubts=[doubt._replace(waived_at_ms=START_MS + 3 * DAY_MS)]) == [
        1,
        0,
        0,
        1,
        1,
    ]


def test_the_closest_name_prices_a_gpu_and_a_plan_includes_its_own():
    tariff = Tariff([], [PriceList(0, {"gpu:H100": 3, "gpu:h100 pcie": 2, "gpu:A10": 9, "gpu:*": 1})])
    models = {"NVIDIA H100 80GB HBM3": 3, "NVIDIA H100 PCIe": 2, "NVIDIA A100-SXM4-80GB": 1}
    assert {model: tariff.rate(Meter(Kind.GPU, model), at_ms=1).price for model in models} == models
    assert tariff.rate(Meter(Kind.GPU, "NVIDIA H100 PCIe", plan_version=1), at_ms=1) == UNPRICED
