"""Add, change, suspend and remove customers. See docs/customers/accounts.md.

Three parties can suspend a customer: the provider, a shop, and the spending limit, in that order of precedence. The
customer's state shows only the highest of its suspensions. Resuming lifts that one, and the next takes effect.

The provider is the company that runs this installation, and a shop is a billing system that sells its services. An
account has a `reference` if a shop sells it as a whole. `state_by` names who set the current state. `shop_suspender`
names the shop token that has suspended the account, and is kept while the provider's suspension overrides it. A
customer's terms are its plans and limits. `of_bookings` has its limits for GPU bookings.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from bettercompute import telemetry
from bettercompute.billing import booking_limits, quotas, spending
from bettercompute.billing.amounts import format_amount
from bettercompute.billing.booking_limits import BookingLimits
from bettercompute.billing.quotas import Quotas
from bettercompute.delivery.differences import differences
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import api_tokens, owners, saved_keys
from bettercompute.services.context import ServiceContext
from bettercompute.services.customers import catalog
from bettercompute.store import api_tokens as stored_tokens
from bettercompute.store import catalog as stored_catalog
from bettercompute.store import customers, firewalls, routers, shop_orders, spread_groups
from bettercompute.store.customers import TERMINATOR, Customer, CustomerState
from bettercompute.store.database import Queries, Transaction
from bettercompute.text.quoting import shown
from bettercompute.vms.entries import check_owner
from bettercompute.vms.labels import TitleAndLabels

__all__ = ["add", "find", "remove", "set_suspended", "update"]

_VERBS: Final = {"added": "add", "changed": "set", "suspended": "suspend", "resumed": "resume", "removed": "remove"}
_AT_LIMIT: Final = "it has reached its spending limit"
# The provider's suspension holds backups beyond their expiry. After it, people get this long to restore them or to
# reopen the account.
_BACKUP_GRACE_DAYS: Final = 7


async def find(queries: Queries, name: str) -> Customer:
    """Return a customer, or refuse its name."""
    return _existing(await customers.find(queries, name), name)


async def add(
    context: ServiceContext,
    transaction: Transaction,
    name: str,
    *,
    plans: Sequence[str],
    limits: Quotas,
    asked_by: str,
    of_bookings: BookingLimits | None = None,
    title: str | None = None,
    reference: str = "",
) -> Customer:
    """Create a customer record for an owner, whose existing resources become the customer's. It is idempotent."""
    if not name.strip("."):
        raise refuse(Reason.BAD_REQUEST, "the customer has no name: give one, such as acme")
    check_owner(name)
    plans = await _checked_plans(transaction, plans)
    # Validate the limits, as changes to a customer that has none.
    limits = quotas.changed({}, limits)
    of_bookings = booking_limits.apply_limit_changes({}, of_bookings or {})
    # Refuse a name that differs only in case from an existing owner.
    if (spellings := await customers.spellings(transaction, name)) and name not in spellings:
        raise owners.other_case(name, spellings[0])
    await _free_shops_name(transaction, name)
    is_new = await customers.insert(
        transaction, name, plans=plans, quotas=limits, added_by=asked_by, reference=reference
    )
    if is_new and of_bookings:
        await customers.set_booking_limits(transaction, name, of_bookings)
    if is_new and title:
        await customers.set_title(transaction, name, TitleAndLabels(title=title).title)
    customer = await owners.admit(transaction, name, also_suspended=True)
    assert customer is not None, "the row exists, whoever has inserted it"
    if is_new:
        await _record_and_publish(
            context, transaction, name, "added", differences({}, _terms(customer)), asked_by=asked_by
        )
        return customer
    # The customer exists, so this must be a repetition of the request that added it.
    if title not in (None, customer.title):
        fix = f"`better-compute customers set {name} --title` changes it"
        raise conflict(Code.NAME_TAKEN, f"there is a customer {name} already, with another title", fix)
    if (customer.plans, customer.quotas, customer.booking_limits) != (plans, limits, of_bookings):
        fix = f"`better-compute customers set {name}` changes it"
        raise conflict(Code.NAME_TAKEN, f"there is a customer {name} already, with other plans or limits", fix)
    if reference not in ("", customer.reference):
        raise conflict(Code.NAME_TAKEN, f"customer {name} exists, and is not that order", "choose another name")
    return customer


async def update(
    context: ServiceContext,
    transaction: Transaction,
    name: str,
    *,
    plans: Sequence[str] | None,
    limits: Quotas,
    asked_by: str,
    of_bookings: BookingLimits | None = None,
    title: str | None = None,
) -> Customer:
    """Replace a customer's plans, unless they are None, and some of its limits. A lower limit stops nothing."""
    plans = None if plans is None else await _checked_plans(transaction, plans)
    before = await lock(transaction, name)
    limits = quotas.changed(before.quotas, limits)
    await customers.set_terms(transaction, name, plans=before.plans if plans is None else plans, quotas=limits)
    if of_bookings:
        of_bookings = booking_limits.apply_limit_changes(before.booking_limits, of_bookings)
        await customers.set_booking_limits(transaction, name, of_bookings)
    if title is not None:
        await customers.set_title(transaction, name, TitleAndLabels(title=title).title)
    after = await find(transaction, name)
    if after != before:
        await publish_terms_change(context, transaction, before, after, asked_by=asked_by)
    return after


async def publish_terms_change(
    context: ServiceContext, transaction: Transaction, before: Customer, after: Customer, *, asked_by: str
) -> None:
    """Record and publish a change of a customer's plans or limits."""
    changed = differences(_terms(before), _terms(after))
    await _record_and_publish(context, transaction, after.name, "changed", changed, asked_by=asked_by)


async def publish_termination(context: ServiceContext, transaction: Transaction, name: str, *, asked_by: str) -> None:
    """Publish that a terminated account holds nothing but backups."""
    payload = {"name": name, "action": "terminated", "by": asked_by, "why": "", **differences({}, {})}
    await context.announce(transaction, telemetry.EVENT_CUSTOMER_CHANGED, payload)


async def set_suspended(
    context: ServiceContext,
    transaction: Transaction,
    name: str,
    *,
    suspended: bool,
    why: str,
    asked_by: str,
    is_shop: bool = False,
) -> None:
    """Call `suspend` or `resume`."""
    switch = suspend if suspended else resume
    await switch(context, transaction, name, why=why, asked_by=asked_by, is_shop=is_shop)


async def suspend(
    context: ServiceContext,
    transaction: Transaction,
    name: str,
    *,
    why: str,
    asked_by: str,
    is_shop: bool = False,
    terminates: bool = False,
) -> None:
    """Suspend a customer and its instances.

    The instances are suspended even if the customer already was, which matters after a database restore.

    The provider's suspension takes precedence over a shop's, and both over that of the spending limit.
    """
    before = await _lock_for_suspension_change(transaction, name, is_shop=is_shop)
    was_by_provider = await _is_suspended_by_provider(transaction, before)
    if is_shop:
        after = replace(before, shop_suspender=asked_by, shop_terminated=before.shop_terminated or terminates)
        await customers.set_shop_fields(transaction, after)
    elif not was_by_provider:
        # Release 0.5.0 recorded a shop's suspensions and resumptions only in the state. So derive `shop_suspender` from
        # the state before the provider's suspension overwrites it.
        suspender = before.state_by if await _is_suspended_by_shop(transaction, before) else ""
        await customers.set_shop_fields(transaction, replace(before, shop_suspender=suspender))
    if is_shop and was_by_provider:
        # The provider's suspension stays the visible state, so only write the audit entry.
        await context.record(transaction, actor=asked_by, action="customer.suspend", target=f"customer/{name}", why=why)
    else:
        await _set_state(context, transaction, before, suspended=True, why=why, asked_by=asked_by)


async def resume(
    context: ServiceContext, transaction: Transaction, name: str, *, why: str, asked_by: str, is_shop: bool = False
) -> bool:
    """Lift only the suspension with the highest precedence. Return whether that also undoes a termination.

    The customer stays suspended if a shop's suspension lies beneath the provider's, or if its spending limit suspends
    it. The provider cannot lift the spending limit's own suspension while that limit applies.
    """
    before = await _lock_for_suspension_change(transaction, name, is_shop=is_shop)
    was_by_provider = await _is_suspended_by_provider(transaction, before)
    if is_shop and was_by_provider:  # paying an invoice must not lift a suspension for abuse
        fix = "ask it to resume the account, and then repeat this"
        raise refuse(Reason.ACCESS_DENIED, f"the provider has suspended {name}", fix=fix)
    # A shop's suspension remains only if it lay beneath the provider's. Only the shop clears its own termination.
    remaining_shop_suspender = before.shop_suspender if was_by_provider else ""
    stays_shop_terminated = before.shop_terminated and not is_shop
    await customers.set_shop_fields(
        transaction, replace(before, shop_suspender=remaining_shop_suspender, shop_terminated=stays_shop_terminated)
    )
    undoes_termination = not (remaining_shop_suspender and stays_shop_terminated)
    if undoes_termination:
        # The shop module of release 0.5.0 terminates an account by suspending it and then terminating each instance.
        # So lifting the shop's suspension also cancels the backup expiry of those instances.
        lifts_shop_suspension = is_shop or await _is_suspended_by_shop(transaction, before)
        await shop_orders.cancel_backup_expiry(transaction, name, also_of_services=lifts_shop_suspension)
    if was_by_provider:
        await shop_orders.postpone_backup_expiry(transaction, name, days=_BACKUP_GRACE_DAYS)
    if remaining_shop_suspender:  # the provider's suspension is lifted, and the shop's takes effect
        await context.record(transaction, actor=asked_by, action="customer.resume", target=f"customer/{name}", why=why)
        await _set_state(
            context,
            transaction,
            before,
            suspended=True,
            why=_describe_shop_action(before),
            asked_by=remaining_shop_suspender,
        )
    elif not _is_due_to_suspend(before):  # no other suspension lies beneath
        await _set_state(context, transaction, before, suspended=False, why=why, asked_by=asked_by)
    elif is_shop or not before.is_suspended_by_limit:  # the spending limit takes over, or stays in force
        await _set_state(context, transaction, before, suspended=True, why=_AT_LIMIT, asked_by=spending.SUSPENDER)
    else:
        fix = f"run `better-compute customers set {name}` with a higher --spending-limit, or --no-suspend-at-limit"
        raise conflict(Code.SPENDING_LIMIT_REACHED, f"{name} is suspended because {_AT_LIMIT}", fix)
    return undoes_termination


async def next_backup_expiries_ms(queries: Queries, found: Sequence[Customer]) -> dict[str, int]:
    """Return when each customer's next backups expire, unless it has none that do or a suspension holds them."""
    expiries_ms = await shop_orders.next_backup_expiries_ms(queries, [customer.name for customer in found])
    return {
        customer.name: expiries_ms[customer.name]
        for customer in found
        if customer.name in expiries_ms and not await _are_backups_held(queries, customer)
    }


async def _are_backups_held(queries: Queries, customer: Customer) -> bool:
    """Apply the rule of the statement `shop_orders.expired` to one customer."""
    return not customer.state_by.startswith(TERMINATOR) and await _is_suspended_by_provider(queries, customer)


def shop_warnings(customer: Customer) -> list[str]:
    """Return warnings for staff that the shop has suspended or terminated an account that they resume."""
    shop_action = _describe_shop_action(customer)
    if customer.state is CustomerState.SUSPENDED and customer.shop_suspender:
        if customer.state_by == customer.shop_suspender:
            return [f"{shop_action}: lift that in the shop, or overrule the shop with `customers resume`"]
        return [f"{shop_action} too: it stays suspended when you lift your own suspension"]
    if customer.shop_terminated:
        return [f"{shop_action}, so no service invoices it: create it again in the shop, or terminate it"]
    return []


def _describe_shop_action(customer: Customer) -> str:
    return "its shop has terminated it" if customer.shop_terminated else "its shop has suspended it"


async def _lock_for_suspension_change(transaction: Transaction, name: str, *, is_shop: bool) -> Customer:
    customer = await lock(transaction, name)
    if is_shop and not customer.reference:
        problem = "a shop's token suspends, resumes and terminates only an account that was added with a reference"
        raise refuse(Reason.ACCESS_DENIED, problem, fix="do that to each of its instances")
    return customer


async def enforce_spending_limit(context: ServiceContext, transaction: Transaction, customer: Customer) -> None:
    """Suspend a locked customer at its spending limit, or lift that suspension. Other suspensions stay."""
    is_due = _is_due_to_suspend(customer)
    must_suspend = is_due and customer.state is CustomerState.ACTIVE
    must_resume = not is_due and customer.is_suspended_by_limit
    if must_suspend or must_resume:
        why = _AT_LIMIT if is_due else ""
        await _set_state(context, transaction, customer, suspended=is_due, why=why, asked_by=spending.SUSPENDER)


def _is_due_to_suspend(customer: Customer) -> bool:
    return customer.is_at_limit and customer.suspend_at_limit


async def _set_state(
    context: ServiceContext, transaction: Transaction, before: Customer, *, suspended: bool, why: str, asked_by: str
) -> None:
    """Store the state, and publish it if it or its reason has changed.

    Repeating a state without a reason keeps the old reason, unless that was the spending limit.
    """
    name = before.name
    state = CustomerState.SUSPENDED if suspended else CustomerState.ACTIVE
    if not why and before.state is state and not before.is_suspended_by_limit:
        why = before.why
    await customers.set_state(transaction, name, state, changed_by=asked_by, why=why)
    if (before.state, before.why) != (state, why):
        changed = differences({"state": before.state.value}, {"state": state.value})
        action = "suspended" if suspended else "resumed"
        await _record_and_publish(context, transaction, name, action, changed, asked_by=asked_by, why=why)


async def remove(context: ServiceContext, transaction: Transaction, name: str, *, asked_by: str) -> None:
    """Remove a customer who holds nothing, with its tokens and SSH keys. A billed one keeps its name reserved."""
    before = await lock(transaction, name)
    belongings = [
        f"{kind} ({count:,})" for kind, count in (await customers.belongings(transaction, name)).items() if count
    ]
    if belongings:
        fix = "delete, end or wipe them, and wait until they are gone"
        raise conflict(Code.IN_USE, f"customer {name} still has {', '.join(belongings)}", fix)
    await revoke_tokens(context, transaction, name, asked_by=asked_by)
    await saved_keys.remove_all(context, transaction, name, removed_by=asked_by)
    await firewalls.delete_of_owner(transaction, name)
    await routers.delete(transaction, owner=name)
    await spread_groups.delete_of_owner(transaction, name)
    if await customers.was_counted(transaction, name):  # it has a history: ledger lines, instances or bookings
        await customers.set_state(transaction, name, CustomerState.REMOVED, changed_by=asked_by, why="")
    else:
        await customers.delete(transaction, name)
    changed = differences({"state": before.state.value}, {"state": CustomerState.REMOVED.value})
    await _record_and_publish(context, transaction, name, "removed", changed, asked_by=asked_by)


async def revoke_tokens(context: ServiceContext, transaction: Transaction, name: str, *, asked_by: str) -> None:
    """Revoke all tokens of a locked customer, which also ends its sessions and its unused links."""
    for token in await stored_tokens.of_owner(transaction, name):
        if await stored_tokens.revoke(transaction, name=token.name):
            await api_tokens.finish_revocation(
                context, transaction, name=token.name, revoked_by=asked_by, keep_work=False
            )


async def _free_shops_name(transaction: Transaction, name: str) -> None:
    """Delete the record of a shop's removed customer, so that the name can be used again.

    The shop derives the name from its client, and cannot choose another.
    """
    if name.startswith(await shop_orders.list_customer_name_prefixes(transaction)):
        found = await owners.hold(transaction, name)
        if found is not None and found.state is CustomerState.REMOVED:
            await customers.delete(transaction, name)


async def _is_suspended_by_provider(queries: Queries, customer: Customer) -> bool:
    if customer.state is not CustomerState.SUSPENDED or customer.is_suspended_by_limit:
        return False
    return not await _is_suspended_by_shop(queries, customer)


async def _is_suspended_by_shop(queries: Queries, customer: Customer) -> bool:
    if customer.state is not CustomerState.SUSPENDED:
        return False
    token = await stored_tokens.newest_named(queries, name=customer.state_by)
    return token is not None and token.customer_prefix is not None  # only a shop's token has a prefix


async def lock(transaction: Transaction, name: str) -> Customer:
    """Like `find`, but lock the customer's row until the transaction ends."""
    return _existing(await customers.lock(transaction, name), name)


def _existing(found: Customer | None, name: str) -> Customer:
    if found is None or found.state is CustomerState.REMOVED:
        fix = "`better-compute customers list` shows them, and `customers add` gives an owner a record"
        raise refuse(Reason.NOT_FOUND, f"there is no customer {shown(name)}: {fix}")
    if found.name != name:
        raise owners.other_case(name, found.name)
    return found


async def _checked_plans(transaction: Transaction, names: Sequence[str]) -> list[str]:
    await stored_catalog.lock(transaction)
    return [(await catalog.find_plan(transaction, name)).name for name in dict.fromkeys(names)]


def _terms(customer: Customer) -> dict[str, Any]:
    of_bookings = {f"booking_{name}": limit_ms for name, limit_ms in customer.booking_limits.items()}
    title = {"title": customer.title} if customer.title else {}
    terms = {"plans": list(customer.plans), **customer.quotas, **title, **of_bookings}
    if customer.shop_client:
        terms["shop_client"] = customer.shop_client
    if customer.spending_limit is not None:
        terms["spending_limit"] = format_amount(customer.spending_limit)
    return terms | ({"suspend_at_limit": True} if customer.suspend_at_limit else {})


async def _record_and_publish(
    context: ServiceContext,
    transaction: Transaction,
    name: str,
    action: str,
    changed: Mapping[str, Any],
    *,
    asked_by: str,
    why: str = "",
) -> None:
    verb = _VERBS[action]
    target = f"customer/{name}"
    await context.record(
        transaction, actor=asked_by, action=f"customer.{verb}", target=target, why=why, details=changed
    )
    payload = {"name": name, "action": action, "by": asked_by, "why": why, **changed}
    await context.announce(transaction, telemetry.EVENT_CUSTOMER_CHANGED, payload)
