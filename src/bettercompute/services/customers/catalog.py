"""Plans and the price list. See docs/customers/plans.md.

A plan is a product: an instance size with its price. Its terms never change, so an update adds a new version. With
pooled traffic, a customer's instances share their traffic allowances. Older versions may not be pooled.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any, Final

from bettercompute import telemetry
from bettercompute.billing import gpu_price_names, plans
from bettercompute.billing.amounts import format_amount
from bettercompute.billing.plans import Plan
from bettercompute.billing.tariff import NO_PRICES, POOL_VOLUME, PriceList, Tariff
from bettercompute.delivery.differences import differences
from bettercompute.models.times import rfc3339
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import selector_keys
from bettercompute.services.context import ServiceContext
from bettercompute.services.ledger.lost_time import check_time
from bettercompute.services.storage import disks
from bettercompute.store import backup_plans, capacity_gpus, catalog, customers, ledger, lost_time, networks, sites
from bettercompute.store.customers import Customer
from bettercompute.store.database import Queries, Transaction
from bettercompute.text.quoting import shown

__all__ = ["add_plan", "find_plan", "prices", "remove_plan", "set_prices", "terms_of", "update_plan"]

_PLANS_MAX: Final = 500
_PRICES_MAX: Final = 500
_CURRENCY: Final = re.compile("[A-Z]{3}")


async def find_plan(queries: Queries, name: str, *, ordered_by: Customer | None = None) -> Plan:
    """Return the version of a plan that is on sale, or refuse. A customer finds only those that it may order."""
    plan = await catalog.plan(queries, name)
    if plan is None or (ordered_by is not None and name not in ordered_by.plans):
        raise refuse(Reason.NOT_FOUND, f"there is no plan {shown(name)}: `better-compute plans list` shows them")
    return plan


async def check_sites(queries: Queries, names: Collection[str]) -> None:
    """Refuse a site that has neither a host nor a title."""
    if names and (unknown := set(names).difference(await sites.known(queries))):
        problem = f"there is no location {shown(min(unknown))}"
        fix = "`better-compute locations list` shows them"
        raise refuse(Reason.NOT_FOUND, problem, fix=fix, customer_fix="choose another")


async def add_plan(context: ServiceContext, transaction: Transaction, plan: Plan, *, asked_by: str) -> Plan:
    """Put a plan on sale. Adding the same one again changes nothing."""
    await catalog.lock(transaction)
    plan = await _checked(transaction, plan)
    others = await catalog.plans(transaction)
    for other in others:
        # A repeated request also matches a plan that was added before traffic was pooled.
        if replace(other, version=plan.version, traffic_pooled=plan.traffic_pooled) == plan:
            return other
        if other.name == plan.name:
            fix = f"choose another name, or run `better-compute plans set {plan.name}`"
            raise conflict(Code.NAME_TAKEN, f"a different plan is already named {plan.name}", fix)
        _check_case(plan.name, other.name, noun="the plan")
    if len(others) >= _PLANS_MAX:
        raise conflict(Code.LIMIT_REACHED, f"there are {_PLANS_MAX} plans, which is the limit", "remove one")
    added = await catalog.add_plan(transaction, plan)
    await _record_and_publish(
        context, transaction, plan.name, differences({}, terms_of(added)), verb="add", asked_by=asked_by
    )
    return added


async def update_plan(
    context: ServiceContext, transaction: Transaction, name: str, values: Mapping[str, Any], *, asked_by: str
) -> Plan:
    """Put a new version of a plan on sale, with pooled traffic. Existing instances keep their version.

    A change of only the title or the description makes no new version. A request that changes nothing makes one only
    if the plan has a traffic allowance that is not pooled yet.
    """
    await catalog.lock(transaction)
    before = await find_plan(transaction, name)
    plan = await _checked(transaction, replace(before, **values, traffic_pooled=True))
    retitled = replace(before, title=plan.title, description=plan.description)
    has_same_terms = plan == replace(retitled, traffic_pooled=True)
    has_unpooled_allowance = not before.traffic_pooled and plan.traffic_bytes is not None
    has_new_texts = retitled != before
    if has_same_terms and has_new_texts:
        await catalog.retitle_plan(transaction, retitled)
        after = retitled
    elif has_same_terms and not has_unpooled_allowance:
        return before
    else:
        after = await catalog.add_plan(transaction, plan)
    await _record_and_publish(
        context, transaction, name, differences(terms_of(before), terms_of(after)), verb="set", asked_by=asked_by
    )
    return after


async def recreate_lost_plan_version(
    context: ServiceContext, transaction: Transaction, plan: Plan, *, asked_by: str
) -> Plan:
    """Enter the terms of a plan version that instances use, but that was lost in a database restore."""
    await catalog.lock(transaction)
    plan = await _checked(transaction, plan)
    stored = await catalog.plan(transaction, plan.name, version=plan.version)
    if stored == plan:  # a repeated request
        return plan
    if stored is not None:
        problem = f"version {plan.version} of plan {plan.name} has other terms, and never changes"
        raise conflict(Code.WRONG_STATE, problem, "leave out --as-version to make a new one")
    lost_versions = [(row.plan, row.version) for row in await lost_time.forgotten_versions(transaction)]
    if (plan.name, plan.version) not in lost_versions:
        fix = "`better-compute recovery list` shows the forgotten versions once the hosts have reported"
        raise refuse(Reason.NOT_FOUND, f"no instance has version {plan.version} of plan {plan.name}: {fix}")
    await catalog.add_version(transaction, plan)
    await _record_and_publish(
        context, transaction, plan.name, differences({}, terms_of(plan)), verb="set", asked_by=asked_by
    )
    return plan


async def remove_plan(context: ServiceContext, transaction: Transaction, name: str, *, asked_by: str) -> None:
    """Stop selling a plan. Existing instances keep the plan and its price."""
    await catalog.lock(transaction)
    before = await find_plan(transaction, name)
    await catalog.withdraw_plan(transaction, name)
    await customers.drop_plan(transaction, name)
    await _record_and_publish(
        context, transaction, name, differences(terms_of(before), {}), verb="remove", asked_by=asked_by
    )


def terms_of(plan: Plan) -> dict[str, Any]:
    """Return a plan as the API shows it."""
    amounts = {"hourly": plan.hourly, "monthly": plan.monthly, "backups_monthly": plan.backups_monthly}
    texts = {name: None if amount is None else format_amount(amount) for name, amount in amounts.items()}
    return asdict(plan) | texts | {"deny_out": list(plan.deny_out), "sites": list(plan.sites)}


async def current_price_list(queries: Queries) -> PriceList:
    """Return the price list that applies now."""
    lists = await catalog.price_lists(queries)
    return lists[-1] if lists else NO_PRICES


async def prices(queries: Queries) -> Mapping[str, int]:
    """Return the prices that apply now."""
    return (await current_price_list(queries)).prices


async def set_prices(
    context: ServiceContext,
    transaction: Transaction,
    asked: Mapping[str, int | None],
    *,
    currency: str | None,
    asked_by: str,
    since_ms: int | None = None,
) -> None:
    """Change the prices in `asked` from now on, where None removes a price.

    `since_ms` backdates the change, in order to repeat one that a database restore has lost.
    """
    ledger_state = await ledger.lock(transaction)
    former_currency = ledger_state.currency
    await catalog.lock(transaction)
    former_list = await current_price_list(transaction)
    before = former_list.prices
    after = _merge_prices(before, asked)
    if len(after) > _PRICES_MAX:
        problem = f"there would be {len(after)} prices, and the limit is {_PRICES_MAX}"
        raise conflict(Code.LIMIT_REACHED, problem, "remove some")
    for key in asked.keys() & after.keys():
        if key.startswith(POOL_VOLUME) and key not in before:
            await disks.find(transaction, key.removeprefix(POOL_VOLUME))  # refuses an unknown storage pool
        for other in after:
            _check_case(key, other, noun="the price")
    currency = former_currency if currency is None else currency.upper()
    if not _CURRENCY.fullmatch(currency):
        raise refuse(Reason.BAD_REQUEST, f"{shown(currency)} is no currency: write its three letters, such as USD")
    if currency != former_currency and not await ledger.set_currency(transaction, currency):
        fix = "convert amounts in your billing system"
        raise conflict(Code.WRONG_STATE, f"the ledger has amounts in {former_currency}, and keeps that currency", fix)
    if since_ms is not None:
        await check_time(transaction, ledger_state, since_ms)
        await _backdate(transaction, asked, since_ms=since_ms // 1000 * 1000)
        details = {key: None if price is None else format_amount(price) for key, price in asked.items()}
        details["since"] = rfc3339(since_ms)
        await context.record(transaction, actor=asked_by, action="prices.set", target="prices/past", details=details)
    elif after != before:
        [new_list] = await _changed_lists(transaction, [former_list], asked)
        await catalog.put_prices(transaction, new_list.prices, gpu_price_names=new_list.gpu_price_names)
    changed = differences(
        {key: format_amount(price) for key, price in before.items()} | {"currency": former_currency},
        {key: format_amount(price) for key, price in after.items()} | {"currency": currency},
    )
    if changed["after"]:  # it has each changed key, also a removed one
        await context.record(transaction, actor=asked_by, action="prices.set", target="prices/list", details=changed)
        await context.announce(transaction, telemetry.EVENT_PRICES_CHANGED, {"by": asked_by, **changed})


async def _backdate(transaction: Transaction, changes: Mapping[str, int | None], *, since_ms: int) -> None:
    """Change some prices in every list from a past second on."""
    lists = await catalog.price_lists(transaction)
    list_then = Tariff((), lists).list_at(since_ms)._replace(since_ms=since_ms)
    later_lists = [price_list for price_list in lists if price_list.since_ms > since_ms]
    for price_list in await _changed_lists(transaction, [list_then, *later_lists], changes):
        await catalog.put_past_prices(transaction, price_list)


async def _changed_lists(
    transaction: Transaction, lists: Sequence[PriceList], changes: Mapping[str, int | None]
) -> list[PriceList]:
    """Return price lists with some prices changed, also for the GPUs that are sold already."""
    in_use = await capacity_gpus.list_model_names_in_use(transaction)
    billed_gpus = await capacity_gpus.models_by_billed_name(transaction)
    changed = []
    for before in lists:
        merged = _merge_prices(before.prices, changes)
        price_names = gpu_price_names.after_change(before, merged, in_use=in_use, billed_gpus=billed_gpus)
        changed.append(PriceList(before.since_ms, merged, price_names))
    return changed


def _merge_prices(before: Mapping[str, int], changes: Mapping[str, int | None]) -> dict[str, int]:
    return {key: price for key, price in {**before, **changes}.items() if price is not None}


def _check_case(name: str, other: str, *, noun: str) -> None:
    if name != other and name.casefold() == other.casefold():
        # Leave a price key's prefix (up to the colon) out of the message.
        name, other = (text.split(":", 1)[-1] for text in (name, other))
        problem = f"{name} differs from {noun} {other} only by case"
        raise conflict(Code.NAME_TAKEN, problem, f"write {other}, or another name")


async def _checked(queries: Queries, plan: Plan) -> Plan:
    """Return the checked plan. Refuse a bad selector, and an unknown network, backup plan, site or storage pool."""
    plan = plans.checked(plan)
    await selector_keys.parse_for_nodes(queries, plan.selector or None)
    if plan.network not in [network.name for network in await networks.page(queries)]:
        fix = "`better-compute networks list` shows them"
        raise refuse(Reason.NOT_FOUND, f"there is no network {shown(plan.network)}: {fix}")
    for name in filter(None, (plan.backup_plan, plan.optional_backup_plan)):
        if name not in await backup_plans.every(queries):
            fix = "`better-compute backup-plans list` shows them"
            raise refuse(Reason.NOT_FOUND, f"there is no backup plan {shown(name)}: {fix}")
    await check_sites(queries, plan.sites)
    if plan.pool:
        await disks.find(queries, plan.pool)
    return plan


async def _record_and_publish(
    context: ServiceContext,
    transaction: Transaction,
    name: str,
    changed: Mapping[str, Any],
    *,
    verb: str,
    asked_by: str,
) -> None:
    await context.record(transaction, actor=asked_by, action=f"plan.{verb}", target=f"plan/{name}", details=changed)
    action = {"add": "added", "set": "changed", "remove": "removed"}[verb]
    payload = {"name": name, "action": action, "by": asked_by, **changed}
    await context.announce(transaction, telemetry.EVENT_PLAN_CHANGED, payload)
