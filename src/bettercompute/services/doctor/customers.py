"""Checks of customers' terms and orders. See docs/customers/accounts.md."""

from __future__ import annotations

from bettercompute.billing import loopholes
from bettercompute.services import termination
from bettercompute.services.customers import catalog
from bettercompute.services.doctor.finding import DoctorContext, Finding, ok, warning
from bettercompute.services.instances import orders
from bettercompute.store import catalog as stored_catalog
from bettercompute.store import customers, shop_orders

__all__: list[str] = []


async def check_limits(context: DoctorContext) -> Finding:
    """Whether every resource that self-service customers can create has a quota or a price."""
    on_sale = await stored_catalog.plans(context.database)
    prices = await catalog.prices(context.database)
    shops = await shop_orders.list_customer_name_prefixes(context.database)
    # For each set of terms with loopholes: (its loopholes, the number of customers who have these terms).
    affected = [
        (gaps, count)
        for terms, count in await customers.self_service_terms(context.database)
        if (gaps := loopholes.find(terms, on_sale=on_sale, prices=prices, shop_prefixes=shops))
    ]
    if not affected:
        return ok("all that self-service customers can hold has a quota or a price")
    first_gaps, _ = affected[0]
    first = first_gaps[0]
    others = sum(len(gaps) * count for gaps, count in affected) - 1
    more = f"; `customers show NAME` and `customers list --json` have {others:,} more of these" if others else ""
    return warning(first.problem, cure=first.fix + more)


async def check_paid_changes(context: DoctorContext) -> Finding:
    """Whether a change that a shop has sold, or an account's termination, is stuck and needs an operator."""
    states = await orders.states(context.database)
    if blocked := states.count(orders.BLOCKED):
        return warning(
            f"customers have paid for changes that are blocked ({blocked:,})",
            cure="`instances pending` names each VM and why; see docs/customers/shop.md",
        )
    if overdue := await termination.list_overdue_customers(context.database):
        return warning(
            f"terminated accounts still hold something that may cost money ({len(overdue):,})",
            cure=f"`customers show {overdue[0]}` says what the first waits for",
        )
    return ok(f"no paid change is blocked ({len(states):,} waiting)")
