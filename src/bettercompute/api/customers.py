"""`/v1/customers`: customer accounts, and `/v1/account`: the caller's own. See docs/customers/accounts.md.

An owner is the name that instances and other resources belong to. A customer is an owner with an account, which holds
its quotas, plans and limits. A shop is an external billing system that manages the customers under its name prefix.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Annotated, Final

from fastapi import APIRouter, Path, Query, Request

from bettercompute.api import callers
from bettercompute.api.auth import Principal, Role
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import asker_of
from bettercompute.api.ledger import exact
from bettercompute.api.paging import PAGE_ROWS, Limit, Page, next_cursor
from bettercompute.billing import booking_limits, charges, loopholes
from bettercompute.billing.amounts import parse_amount
from bettercompute.models.customers import (
    CustomerChange,
    CustomerRequest,
    CustomerShape,
    LinkRequest,
    LinkShape,
    SuspensionRequest,
    TerminationRequest,
)
from bettercompute.models.fields import Id, Text
from bettercompute.models.model import Model
from bettercompute.models.times import rfc3339
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import spending, termination
from bettercompute.services.api_tokens import SECRET_BYTES
from bettercompute.services.customers import accounts, catalog, shop_clients, tokens
from bettercompute.services.instances import suspension
from bettercompute.store import catalog as stored_catalog
from bettercompute.store import customers, ledger, shop_orders
from bettercompute.store.customers import Customer, CustomerState
from bettercompute.store.database import Queries, Transaction
from bettercompute.workflows import operations

__all__ = ["router"]

_STILL_RUNNING_LISTED_MAX: Final = 100

_Name = Annotated[Id, Path(description="The customer's name, with the case that it has.")]

# The routes use `{name:path}`, because a customer's name may contain a slash.
router = APIRouter(prefix="/v1", tags=["customers"])


class _Expiry(Model):  # what is stored of a new link for a repeated request; `once.with_secret` handles its secret
    expires_at_ms: int


@router.get("/account")
async def get_account(context: Context, caller: callers.ViewerOrSelfService) -> CustomerShape:
    """Show the caller's own quotas, and what it holds."""
    if caller.owner is None:
        raise refuse(
            Reason.NOT_FOUND, "this token is the provider's: `better-compute customers show NAME` shows an account"
        )
    return await _read_customer(context.database, caller.owner, caller)


@router.get("/customers")
async def list_customers(
    context: Context,
    caller: callers.Viewer,
    after: Annotated[Id | None, Query(description="The previous page's `next`.")] = None,
    limit: Limit = PAGE_ROWS,
    search: Annotated[Text, Query(description="Only those with this in their name or title, in any case.")] = "",
    name: Annotated[list[Id] | None, Query(max_length=PAGE_ROWS, description="Only these; repeat it.")] = None,
) -> Page[CustomerShape]:
    """List customers by name. Owners without a record are not among them."""
    page = await customers.page(
        context.database,
        after=after or "",
        page_size=limit,
        prefix=caller.customer_prefix or "",
        search=search,
        names=name or (),
    )
    items = await _shapes(context.database, page, caller)
    return Page(items=items, next=next_cursor(page, limit, lambda last: last.name))


@router.post("/customers", status_code=201)
async def add_customer(request: CustomerRequest, context: Context, caller: callers.Admin, once: Once) -> CustomerShape:
    """Give an owner a record. What it has already counts against its quotas."""

    async def work(transaction: Transaction) -> CustomerShape:
        await accounts.add(
            context,
            transaction,
            request.name,
            plans=request.plans or (),
            reference=request.reference,
            limits=request.quotas,
            of_bookings=request.booking_limits,
            title=request.title,
            asked_by=caller.name,
        )
        await _set_spending_limit(context, transaction, caller, request.name, request, may_replace=False)
        if request.shop_client is not None:
            await shop_clients.assign(context, transaction, request.name, request.shop_client, asked_by=caller.name)
        return await _read_customer(transaction, request.name, caller)

    return await once(CustomerShape, work)


@router.get("/customers/{name:path}")
async def get_customer(name: _Name, context: Context, caller: callers.Viewer) -> CustomerShape:
    """Show a customer."""
    return await _read_customer(context.database, name, caller)


@router.patch("/customers/{name:path}")
async def update_customer(
    name: _Name, request: CustomerChange, context: Context, caller: callers.Admin, once: Once
) -> CustomerShape:
    """Change a customer's title, plans, quotas or limits. A quota below what it holds stops nothing."""

    async def work(transaction: Transaction) -> CustomerShape:
        await _set_spending_limit(context, transaction, caller, name, request, may_replace=True)
        await accounts.update(
            context,
            transaction,
            name,
            plans=request.plans,
            limits=request.quotas,
            of_bookings=request.booking_limits,
            title=request.title,
            asked_by=caller.name,
        )
        if request.shop_client is not None:
            await shop_clients.assign(context, transaction, name, request.shop_client, asked_by=caller.name)
        return await _read_customer(transaction, name, caller)

    return await once(CustomerShape, work)


@router.delete("/customers/{name:path}", status_code=204)
async def remove_customer(name: _Name, context: Context, caller: callers.Admin) -> None:
    """Remove a customer who holds nothing, and revoke its tokens. Once it was billed, its name is never used again."""
    await context.database.retrying(partial(accounts.remove, context, name=name, asked_by=caller.name))


@router.post("/customers/{name:path}/suspend")
async def suspend_customer(
    name: _Name, context: Context, caller: callers.Admin, once: Once, request: SuspensionRequest | None = None
) -> CustomerShape:
    """Let a customer only look, end its tunnels, stop its guests, and pause its backup plans."""
    return await once(CustomerShape, partial(_set_suspended, context, caller, name, request, suspended=True))


@router.post("/customers/{name:path}/resume")
async def resume_customer(
    name: _Name, context: Context, caller: callers.Admin, once: Once, request: SuspensionRequest | None = None
) -> CustomerShape:
    """End a suspension, and start the guests that it has stopped. Instances that were suspended singly stay so.

    If both you and a shop have suspended the account, this ends yours and leaves the shop's.
    """
    return await once(CustomerShape, partial(_set_suspended, context, caller, name, request, suspended=False))


@router.post("/customers/{name:path}/terminate")
async def terminate_customer(
    name: _Name, context: Context, caller: callers.Admin, once: Once, request: TerminationRequest | None = None
) -> CustomerShape:
    """Suspend an account, and delete everything that it holds. A refusal changes nothing.

    What a host must release first follows by itself, while `terminating` is true. Resuming the account stops that.
    """
    body = request or TerminationRequest()

    async def work(transaction: Transaction) -> CustomerShape:
        requester = asker_of(context, caller, why=body.why)
        await termination.request(requester, transaction, name, keep_backups_days=body.keep_backups_days)
        return await _read_customer(transaction, name, caller)

    return await once(CustomerShape, work)


@router.post("/customers/{name:path}/links", status_code=201)
async def add_customer_link(
    name: _Name, context: Context, caller: callers.Admin, once: Once, http: Request, request: LinkRequest | None = None
) -> LinkShape:
    """Make a link that signs a customer in to the portal. It is good once, for 5 minutes by default."""
    body = request or LinkRequest()

    async def work(transaction: Transaction, secret: bytes) -> _Expiry:
        expires_at_ms = await tokens.add_link(
            context,
            transaction,
            name,
            role=body.role,
            self_service=body.self_service,
            lifetime_ms=body.ttl_ms,
            secret=secret,
            asked_by=caller.name,
            ends_at_ms=caller.expires_at_ms,  # the link expires with the caller's token at the latest
            person=body.person,
            ends_with_asker=caller.is_staff,
        )
        return _Expiry(expires_at_ms=expires_at_ms)

    expiry, secret = await once.with_secret(_Expiry, work, size_bytes=SECRET_BYTES)
    path = f"/portal/#link={tokens.link_code(secret)}"
    address = context.public_url or str(http.base_url).rstrip("/")
    return LinkShape(url=address + path, path=path, expires_at=rfc3339(expiry.expires_at_ms))


async def _set_spending_limit(
    context: ApiContext,
    transaction: Transaction,
    caller: Principal,
    name: str,
    request: CustomerChange,
    *,
    may_replace: bool,
) -> None:
    """Apply the request's spending limit. Without `may_replace`, refuse to change a limit that is already set."""
    changes = request.model_dump(include={"spending_limit", "suspend_at_limit"}, exclude_none=True)
    if (text := request.spending_limit) is not None:
        changes["spending_limit"] = None if text == "unlimited" else parse_amount(text)
    is_shop = caller.role is Role.SHOP
    await spending.set_limit(
        context, transaction, name, changes, asked_by=caller.name, is_shop=is_shop, may_replace=may_replace
    )


async def _set_suspended(
    context: ApiContext,
    caller: Principal,
    name: str,
    request: SuspensionRequest | None,
    transaction: Transaction,
    *,
    suspended: bool,
) -> CustomerShape:
    why = "" if request is None else request.why
    is_shop = caller.role is Role.SHOP
    if suspended:
        await accounts.suspend(context, transaction, name, why=why, asked_by=caller.name, is_shop=is_shop)
    else:
        undoes_termination = await accounts.resume(
            context, transaction, name, why=why, asked_by=caller.name, is_shop=is_shop
        )
        if undoes_termination:
            await termination.cancel(context, transaction, name, asked_by=caller.name)
    # Suspend or resume the first instances now. For most customers that is all of them; the rest follow later.
    await suspension.take_step(context, transaction, name=name)
    return await _read_customer(transaction, name, caller)


async def _read_customer(queries: Queries, name: str, caller: Principal) -> CustomerShape:
    return (await _shapes(queries, [await accounts.find(queries, name)], caller))[0]


async def _shapes(queries: Queries, found: Sequence[Customer], caller: Principal) -> list[CustomerShape]:
    ledger_state = await ledger.state(queries)
    month = charges.day_at(ledger_state.now_ms).replace(day=1)
    names = [customer.name for customer in found]
    billed_this_month = await ledger.booked(queries, names, from_day=month, until_day=charges.month_after(month))
    resource_counts = await customers.belongings_of_each(queries, names)
    quota_usage = await customers.holding_of_each(queries, names)
    suspended = [customer.name for customer in found if customer.state is CustomerState.SUSPENDED]
    still_running = await customers.not_off_of_each(queries, suspended, page_size=_STILL_RUNNING_LISTED_MAX)
    terminations = await termination.find_unfinished(queries, suspended) if suspended else {}
    expiries_ms = await accounts.next_backup_expiries_ms(queries, found) if caller.is_staff else {}
    on_sale = await stored_catalog.plans(queries)
    prices = await catalog.prices(queries)
    shop_prefixes = await shop_orders.list_customer_name_prefixes(queries)
    pooled_plans = {plan.name for plan in on_sale if plan.pool}
    shapes = []
    for customer in found:
        warnings: list[str] = []
        if caller.is_staff:
            # A loophole is a resource that the customer could get with neither a quota nor a price.
            its_loopholes = loopholes.find(customer.terms, on_sale=on_sale, prices=prices, shop_prefixes=shop_prefixes)
            warnings += accounts.shop_warnings(customer)
            warnings += [f"{loophole.problem}: {loophole.fix}" for loophole in its_loopholes]
        counts = resource_counts[customer.name]
        is_suspended = customer.state is CustomerState.SUSPENDED
        has_pooled_plan = any(plan in pooled_plans for plan in customer.plans)
        running_termination = terminations.get(customer.name)
        termination_message = "" if running_termination is None else running_termination.message
        shapes.append(
            CustomerShape(
                name=customer.name,
                reference=customer.reference,
                title=customer.title,
                state=customer.state,
                state_since=rfc3339(customer.state_since_ms),
                why=customer.why if is_suspended and caller.is_staff else "",
                plans=list(customer.plans),
                quotas=dict(customer.quotas),
                held=quota_usage[customer.name]._asdict(),
                bookings=counts["bookings"],
                machines=counts["machines"],
                volumes_offered=counts["volumes"] > 0 or has_pooled_plan,
                # Settled: the last suspension or resumption has been applied to all instances.
                settled=not customer.unsettled,
                operation_id=operations.id_for_suspension(
                    customer.name, customer.state, since_ms=customer.state_since_ms
                ),
                not_off=still_running.get(customer.name, []),
                booked_amount=exact(billed_this_month[customer.name]),
                currency=ledger_state.currency,
                created_at=rfc3339(customer.created_at_ms),
                booking_limits=booking_limits.effective_limits(customer.booking_limits),
                spending_limit=None if customer.spending_limit is None else exact(customer.spending_limit),
                suspend_at_limit=customer.suspend_at_limit,
                spending_percent=customer.spending_percent,
                terminated=customer.is_terminated,
                terminating=running_termination is not None,
                termination_message=termination_message if caller.is_staff else "",
                warnings=warnings,
                has_shop=bool(customer.reference) or customer.name.startswith(shop_prefixes),
                # The shop's id of the client who has this account, and whether the shop has terminated the account.
                shop_client=customer.shop_client,
                shop_terminated=customer.shop_terminated,
                backups_expire_at=rfc3339(expiries_ms.get(customer.name)),
            )
        )
    return shapes
