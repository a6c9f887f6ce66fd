"""Checks of the ledger. See docs/customers/billing.md.

The ledger *closes* a finished day by computing and storing its costs. A *shop* is an external billing system, and a
*service* is an item that a shop invoices to a customer.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from bettercompute.services.customers.catalog import prices
from bettercompute.services.doctor.finding import DoctorContext, Finding, ok, warning
from bettercompute.services.ledger import days, uninvoiced
from bettercompute.services.ledger.lost_time import describe_unpriced_instances, fix_for
from bettercompute.store import catalog, intervals, ledger, lost_time

__all__ = ["check", "check_traffic", "check_uninvoiced"]

_LATE_MS: Final = 3_600_000
_PAGE_ROWS: Final = 5_000
_NAMED_MAX: Final = 5


async def check(context: DoctorContext) -> Finding:
    """Whether the ledger closes each day on time, and bills every existing instance and booking."""
    # Plan versions that instances use, but whose terms were lost in a database restore.
    if forgotten := await lost_time.forgotten_versions(context.database):
        return warning(describe_unpriced_instances(forgotten[0]), cure=fix_for(forgotten[0]))
    state = await ledger.state(context.database)
    if state.now_ms > days.due_at_ms(state) + _LATE_MS:
        fix = "start a worker, or see in its log why the controller `ledger` fails"
        if state.is_restored:
            fix = "after the restore, run `recovery confirm changes`"
        return warning(f"the ledger has not closed {state.unclosed_day}", cure=fix)
    # A doubt is usage that only a host's report shows. It is not billed until an admin accepts it.
    if await intervals.open_doubts(context.database, page_size=1):
        return warning(
            "instances or bookings that only their hosts knew of are not billed",
            cure="compare `ledger adopted` with your orders, and run `ledger accept`",
        )
    return ok("the ledger is up to date")


async def check_uninvoiced(context: DoctorContext) -> Finding:
    """Whether every resource of a shop's customer is invoiced by one of the shop's services."""
    found, after = await uninvoiced.page(context.database, page_size=_PAGE_ROWS)
    while after is not None:
        more, after = await uninvoiced.page(context.database, after=after, page_size=_PAGE_ROWS)
        found += more
    if unpaid := [resource for resource in found if resource.priced and resource.expires_at_ms is None]:
        return warning(
            f"no service of a shop invoices {_named(unpaid)}", cure="`ledger uninvoiced` has the fix for each"
        )
    if found:
        return ok(f"what no service of a shop invoices is free or expires: {_named(found)}")
    return ok("no customer of a shop holds anything outside its services")


def _named(found: Sequence[uninvoiced.Uninvoiced]) -> str:
    names = ", ".join(
        f"{resource.kind} {resource.name or resource.resource_id} of {resource.owner}"
        for resource in found[:_NAMED_MAX]
    )
    return names + (f" and {len(found) - _NAMED_MAX:,} more" if len(found) > _NAMED_MAX else "")


async def check_traffic(context: DoctorContext) -> Finding:
    """Whether customers can get traffic for nothing by deleting and creating instances."""
    plans = [plan for plan in await catalog.plans(context.database) if plan.traffic_bytes]
    if unpooled := [plan for plan in plans if not plan.traffic_pooled]:
        commands = ", ".join(
            f"`plans set {plan.name} --traffic {_as_option(plan.traffic_bytes or 0)}`" for plan in unpooled
        )
        return warning(
            "these plans give every new instance a whole month's traffic, however briefly it exists: "
            + ", ".join(plan.name for plan in unpooled),
            cure=f"pool the traffic of new instances with {commands}",
        )
    throttling = [plan.name for plan in plans if plan.throttle_bits_per_second]
    if throttling and "traffic_tb" not in await prices(context.database):
        return warning(
            "traffic has no price, so it is free to use the allowance of these plans and then delete the instance: "
            + ", ".join(throttling),
            cure="run `prices set --traffic-tb PRICE`",
        )
    return ok("no plan gives traffic that is not paid for")


def _as_option(size_bytes: int) -> str:
    """Return a size exactly, as `--traffic` takes it."""
    units = {"TB": 10**12, "TiB": 1 << 40, "GB": 10**9, "GiB": 1 << 30, "B": 1}
    return next(f"{size_bytes // unit}{name}" for name, unit in units.items() if size_bytes % unit == 0)
