"""Decide whether an order covers each new line, and which service invoices it. `billing.order_coverage` has the rules.

A ledger line is *covered* if a shop's order already pays for it. A *service* is the shop's record of such an order.

An *interval* is a period in which one item of a resource is billed; its `reference` names the order. A *use* is a pair
of a charge and the quantity to add to it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from datetime import date

from bettercompute.billing import order_coverage
from bettercompute.billing.charges import Charge, Line, Use
from bettercompute.billing.meters import Interval
from bettercompute.store import covers as stored
from bettercompute.store.database import Queries

__all__: list[str] = []


async def covered_parts(queries: Queries, held: Sequence[Interval]) -> list[Interval]:
    """Return the times and sizes that orders cover of the intervals in `held`."""
    intervals_by_resource = defaultdict(list)
    for interval in held:
        if interval.reference:
            intervals_by_resource[interval.resource_id].append(interval)
    cover_periods_by_resource = await stored.histories(queries, intervals_by_resource)
    with_backups = [
        resource_id
        for resource_id, periods in cover_periods_by_resource.items()
        if any(period.cover.backups for period in periods)
    ]
    backups = await stored.manual_backups(queries, with_backups)
    return [
        part
        for resource_id, intervals in intervals_by_resource.items()
        for part in order_coverage.iter_covered_intervals(
            intervals, cover_periods_by_resource[resource_id], backups[resource_id]
        )
    ]


def split_lines_by_coverage(lines: Iterable[Line], uses: Iterable[Use], *, covered: Iterable[Use]) -> list[Line]:
    """Split a day's lines so that each is either fully covered by an order or not covered at all."""
    used_by_charge, covered_by_charge = _by_charge(uses), _by_charge(covered)
    return [
        divided_line
        for line in lines
        for divided_line in order_coverage.split_line_by_coverage(
            line,
            covered=min(covered_by_charge[line.charge], used_by_charge[line.charge]),
            used=used_by_charge[line.charge],
        )
    ]


async def with_services(queries: Queries, lines: Sequence[Line], day: date) -> list[Line]:
    """Return a day's lines with the services that invoice them."""
    accounts = await stored.get_cloud_account_references(queries, {line.charge.owner for line in lines})
    # If an order has gone to another customer, a backup, address or volume may have stayed with the former one.
    orders = {
        (line.charge.owner, line.charge.reference)
        for line in lines
        if line.charge.reference and order_coverage.may_be_left_behind(line)
    }
    transferred = await stored.list_transferred_orders(queries, {reference for _, reference in orders}, day)
    recreated = await stored.list_recreated_orders(queries, orders, day)
    return order_coverage.assign_invoicing_services(lines, accounts, [*recreated, *transferred])


def _by_charge(uses: Iterable[Use]) -> Counter[Charge]:
    sums: Counter[Charge] = Counter()
    for charge, used in uses:
        sums[charge] += used
    return sums
