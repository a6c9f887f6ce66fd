"""`/v1/plans` and `/v1/prices`: what customers can order, and what it costs. See docs/customers/plans.md.

A plan is a size of instance with its price. Each change makes a new version, and an instance keeps the version that it
was ordered with. A database restore can lose a version that instances still name. A request with `as_version` recreates
that version under its old number.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Annotated, Any

from fastapi import APIRouter, Path, Query

from bettercompute.api import callers
from bettercompute.api.auth import Principal
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.ledger import exact
from bettercompute.api.paging import PAGE_ROWS, Limit, Page, next_cursor
from bettercompute.billing import tariff
from bettercompute.billing.amounts import parse_amount
from bettercompute.billing.plans import Plan
from bettercompute.models.billing import PlanChange, PlanRequest, PlanShape, PricesChange, PricesShape
from bettercompute.models.fields import Id
from bettercompute.models.times import ms_of
from bettercompute.services.backups import lost_memberships
from bettercompute.services.customers import accounts, catalog
from bettercompute.store import catalog as stored_catalog
from bettercompute.store import ledger, networks
from bettercompute.store.customers import Customer
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.networks import Network
from bettercompute.vms.images import licences

__all__ = ["router"]

_Name = Annotated[Id, Path(description="The plan's name.")]

router = APIRouter(prefix="/v1", tags=["billing"])


@router.get("/plans")
async def list_plans(
    context: Context,
    caller: callers.AnyViewerOrSelfService,
    after: Annotated[Id | None, Query(description="The previous page's `next`.")] = None,
    limit: Limit = PAGE_ROWS,
) -> Page[PlanShape]:
    """List the plans that are on sale, by name. A customer sees those that it may order."""
    database = context.database
    customer = await _customer(database, caller)
    after_cursor = [plan for plan in await stored_catalog.plans(database) if plan.name > (after or "")]
    page = [plan for plan in after_cursor if customer is None or plan.name in customer.plans][:limit]
    return Page(items=await _shapes(database, page, caller), next=next_cursor(page, limit, lambda last: last.name))


@router.post("/plans", status_code=201)
async def add_plan(request: PlanRequest, context: Context, caller: callers.Admin, once: Once) -> PlanShape:
    """Put a plan on sale. Adding the same one again changes nothing."""

    async def work(transaction: Transaction) -> PlanShape:
        plan = Plan(**_plan_fields(request))
        add = catalog.add_plan if request.as_version is None else lost_memberships.recreate_lost_plan_version
        added = await add(context, transaction, plan, asked_by=caller.name)
        return (await _shapes(transaction, [added], caller))[0]

    return await once(PlanShape, work)


@router.get("/plans/{name}")
async def get_plan(name: _Name, context: Context, caller: callers.AnyViewerOrSelfService) -> PlanShape:
    """Show the version of a plan that is on sale."""
    plan = await catalog.find_plan(context.database, name, ordered_by=await _customer(context.database, caller))
    return (await _shapes(context.database, [plan], caller))[0]


@router.patch("/plans/{name}")
async def update_plan(
    name: _Name, request: PlanChange, context: Context, caller: callers.Admin, once: Once
) -> PlanShape:
    """Put a new version on sale, with what the request names. Instances keep their version and its price."""

    async def work(transaction: Transaction) -> PlanShape:
        if request.as_version is None:
            changed = await catalog.update_plan(context, transaction, name, _plan_fields(request), asked_by=caller.name)
        else:
            plan = replace(await catalog.find_plan(transaction, name), **_plan_fields(request))
            changed = await lost_memberships.recreate_lost_plan_version(
                context, transaction, plan, asked_by=caller.name
            )
        return (await _shapes(transaction, [changed], caller))[0]

    return await once(PlanShape, work)


@router.delete("/plans/{name}", status_code=204)
async def remove_plan(name: _Name, context: Context, caller: callers.Admin) -> None:
    """Take a plan off sale. Its instances keep it, at its price."""
    await context.database.retrying(partial(catalog.remove_plan, context, name=name, asked_by=caller.name))


@router.get("/prices")
async def get_prices(context: Context, caller: callers.AnyViewerOrSelfService) -> PricesShape:
    """Show the prices outside plans."""
    return await _prices(context.database, caller)


@router.patch("/prices")
async def update_prices(request: PricesChange, context: Context, caller: callers.Admin, once: Once) -> PricesShape:
    """Change prices from now on, also for what customers have. Bookings keep the price that they were made at."""
    # Prices are one flat mapping. The key of a named price is a prefix and the name, such as that of a GPU model.
    changes = request.model_dump(include=set(tariff.ITEMS), exclude_unset=True)
    changes |= {tariff.GPU + model: price for model, price in request.gpus.items()}
    changes |= {tariff.MACHINE + plan: price for plan, price in request.machines.items()}
    licences.check_names(request.licences)
    changes |= {tariff.LICENCE + name: price for name, price in request.licences.items()}
    changes |= {tariff.POOL_VOLUME + pool: price for pool, price in request.pool_volume_gib.items()}

    async def work(transaction: Transaction) -> PricesShape:
        prices = {key: None if price is None else parse_amount(price) for key, price in changes.items()}
        await catalog.set_prices(
            context, transaction, prices, currency=request.currency, asked_by=caller.name, since_ms=ms_of(request.since)
        )
        return await _prices(transaction, caller)

    return await once(PricesShape, work)


async def _customer(queries: Queries, caller: Principal) -> Customer | None:
    return None if caller.owner is None else await accounts.find(queries, caller.owner)


def _plan_fields(request: PlanChange) -> dict[str, Any]:
    """Return the fields of a `Plan` that the request sets, with its prices parsed."""
    values = request.model_dump(exclude_unset=True, exclude={"as_version"})
    if request.as_version is not None:
        values["version"] = request.as_version
    price_fields = ("hourly", "monthly", "backups_monthly")
    return values | {name: parse_amount(values[name]) for name in price_fields if values.get(name)}


async def _shapes(queries: Queries, plans: Sequence[Plan], caller: Principal) -> list[PlanShape]:
    """Build the responses for plans. Only staff see which hosts and which storage pool a plan uses."""
    blanked_fields = {} if caller.is_staff else {"selector": "", "pool": ""}
    currency = (await ledger.state(queries)).currency
    networks_by_name = await networks.get_many(queries, [plan.network for plan in plans])
    reachability = {plan.network: _reachability(networks_by_name.get(plan.network)) for plan in plans}
    prices = await catalog.prices(queries)
    shapes = []
    for plan in plans:
        terms: dict[str, Any] = catalog.terms_of(plan) | blanked_fields | reachability[plan.network]
        terms["takes_volumes"] = bool(plan.pool)
        volume_price = tariff.volume_price(plan.pool, prices)
        price_per_gib = None if volume_price is None else exact(volume_price)
        shapes.append(PlanShape(**terms, currency=currency, volume_gib=price_per_gib))
    return shapes


def _reachability(network: Network | None) -> dict[str, Any]:
    """Return how the internet reaches a plan's instances. Customers cannot read networks, and need this to order."""
    if network is None:
        return {}
    versions = sorted({ip_range.version for ip_range in network.ranges})
    return {
        "nat": network.nat,
        "public_ip_versions": [version for version in versions if not network.is_behind_nat(version)],
    }


async def _prices(queries: Queries, caller: Principal) -> PricesShape:
    prices = {key: exact(price) for key, price in (await catalog.prices(queries)).items()}
    return PricesShape(
        currency=(await ledger.state(queries)).currency,
        gpus=_prices_with_prefix(prices, tariff.GPU),
        # Only staff see machine prices: each is agreed with one customer, and the plan's name may reveal which.
        machines=_prices_with_prefix(prices, tariff.MACHINE) if caller.is_staff else {},
        licences=_prices_with_prefix(prices, tariff.LICENCE),
        pool_volume_gib=_prices_with_prefix(prices, tariff.POOL_VOLUME) if caller.is_staff else {},
        **{key: prices.get(key) for key in tariff.ITEMS},
    )


def _prices_with_prefix(prices: Mapping[str, Any], prefix: str) -> dict[str, Any]:
    return {key.removeprefix(prefix): price for key, price in sorted(prices.items()) if key.startswith(prefix)}
