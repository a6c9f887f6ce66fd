"""`/v1/ledger`: what customers owe, and for what. See docs/customers/billing.md.

The ledger has a line for each charge and day. A line is booked once it is stored, and a day is closed once it can get
no more lines. An adopted instance or booking is known only from its host's report, as after a database restore, and is
not billed until an admin accepts it.
"""

from __future__ import annotations

import contextlib
import re
from datetime import date
from decimal import Decimal
from typing import Annotated, Any, Final

from fastapi import APIRouter, Query
from pydantic import AfterValidator

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import narrowed, owner_for
from bettercompute.api.paging import PAGE_ROWS, Limit, Page, next_cursor
from bettercompute.api.parameters import OwnerQuery
from bettercompute.billing import charges
from bettercompute.billing.amounts import format_amount, parse_amount
from bettercompute.billing.charges import InvoiceItem, Line
from bettercompute.billing.meters import Kind
from bettercompute.models.billing import (
    AcceptRequest,
    AdoptedShape,
    CostShape,
    CostsShape,
    CreditRequest,
    EndedShape,
    EndRequest,
    LineShape,
    TrafficPoolShape,
    UninvoicedShape,
)
from bettercompute.models.fields import Id, Text
from bettercompute.models.times import ms_of, rfc3339
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import owners, spending
from bettercompute.services.backups import lost_memberships
from bettercompute.services.ledger import corrections, days, uninvoiced
from bettercompute.store import intervals, ledger
from bettercompute.store.database import Transaction
from bettercompute.store.intervals import Adopted

__all__ = ["exact", "router"]

_MONTH: Final = re.compile(r"2[0-9]{3}-(0[1-9]|1[0-2])")
# The day and the position of the previous page's last line, such as `2027-01-31_42`.
_CURSOR: Final = re.compile(r"([0-9-]{10})_([0-9]{1,18})")
_KINDS: Final = [str(kind) for kind in Kind]


def _check_month(text: str) -> str:
    if not _MONTH.fullmatch(text):
        raise ValueError("is no month: write it as 2027-01")
    return text


MonthQuery = Annotated[
    Annotated[Text, AfterValidator(_check_month)] | None, Query(description="Such as `2027-01`, in UTC.")
]
_After = Annotated[Id | None, Query(description="The previous page's `next`.")]

router = APIRouter(prefix="/v1/ledger", tags=["billing"])


@router.get("")
async def list_ledger(
    context: Context,
    caller: callers.ViewerOrSelfService,
    after: _After = None,
    limit: Limit = PAGE_ROWS,
    owner: OwnerQuery = None,
    month: MonthQuery = None,
    from_day: Annotated[date | None, Query(alias="from", description="The first day (UTC).")] = None,
    until: Annotated[date | None, Query(description="The day after the last one.")] = None,
) -> Page[LineShape]:
    """List lines by day. A day is complete once the event `ledger.day-closed` has named it."""
    if month is not None and (from_day or until):
        raise refuse(Reason.BAD_REQUEST, "give a month, or from and until, but not both")
    if from_day is not None and until is not None and until <= from_day:
        raise refuse(Reason.BAD_REQUEST, f"until ({until}) is the day after the last one: give one after {from_day}")
    if month is not None:
        from_day = _first_day(month)
        until = charges.month_after(from_day)
    if (scope := narrowed(caller, owner)) is None:  # the caller may not see that owner
        return Page(items=[], next=None)
    # Lines are ordered by (day, position). Start after the cursor, but not before `from_day`.
    start = max(_parse_cursor(after), (from_day or date.min, 0))
    lines_by_position = await ledger.lines(
        context.database,
        owner=scope.owner,
        after=start,
        until_day=until or date.max,
        page_size=limit,
        owner_prefix=scope.owner_prefix,
    )
    if owner and not lines_by_position:  # refuse a misspelled name, which would look like a customer who owes nothing
        await owners.check_known(context.database, owner)
    currency = (await ledger.state(context.database)).currency
    cursor = next_cursor(list(lines_by_position), limit, lambda last: f"{lines_by_position[last].day}_{last}")
    return Page(items=[_line_shape(line, currency) for line in lines_by_position.values()], next=cursor)


@router.get("/costs")
async def get_costs(
    context: Context,
    caller: callers.ViewerOrSelfService,
    owner: Annotated[Text | None, Query(description="The customer. Empty: what has no owner.")] = None,
    month: MonthQuery = None,
) -> CostsShape:
    """Add up an owner's month, by default this one, with what is not booked yet."""
    if owner is None and caller.owner is None:
        raise refuse(Reason.BAD_REQUEST, "costs are added up for one customer: give --owner")
    owner = owner_for(caller, owner)  # a customer defaults to itself, and is refused any other name
    found = await days.costs(context.database, owner, month=None if month is None else _first_day(month))
    if not found.sums:
        await owners.check_known(context.database, owner)
    currency = found.state.currency
    return CostsShape(
        owner=owner,
        month=f"{found.month:%Y-%m}",
        currency=currency,
        # `sums` maps each invoice item to (quantity, amount).
        amount=exact(sum(amount for _, amount in found.sums.values())),
        booked_amount=exact(found.booked),
        closed=found.state.unclosed_day >= charges.month_after(found.month),
        items=[
            CostShape(**_item_fields(item, *found.sums[item], currency=currency))
            for item in sorted(found.sums, key=_sort_key)
        ],
        traffic_pool=_traffic_pool_shape(found),
    )


@router.post("/credits", status_code=201)
async def add_credit(request: CreditRequest, context: Context, caller: callers.Admin, once: Once) -> LineShape:
    """Give a customer money back, or charge it, by a line of today."""
    amount = parse_amount(request.amount) * (1 if request.charge else -1)

    async def work(transaction: Transaction) -> LineShape:
        line = await spending.credit(context, transaction, request.owner, amount, why=request.why, asked_by=caller.name)
        return _line_shape(line, (await ledger.state(transaction)).currency)

    return await once(LineShape, work)


@router.get("/uninvoiced")
async def list_uninvoiced(
    context: Context, _: callers.Viewer, after: _After = None, limit: Limit = PAGE_ROWS, owner: OwnerQuery = None
) -> Page[UninvoicedShape]:
    """List what the customers of shops hold and no service invoices."""
    found, cursor = await uninvoiced.page(context.database, owner=owner, after=after or "", page_size=limit)
    if owner and not found:
        await owners.check_known(context.database, owner)
    return Page(
        items=[UninvoicedShape(**row._asdict(), expires_at=rfc3339(row.expires_at_ms)) for row in found], next=cursor
    )


@router.get("/adopted")
async def list_adopted(
    context: Context,
    _: callers.Viewer,
    after: _After = None,
    limit: Limit = PAGE_ROWS,
) -> Page[AdoptedShape]:
    """List the instances and bookings that are not billed, because only their hosts say what they are."""
    # An open doubt is an adopted resource that awaits an admin's decision.
    page = await intervals.open_doubts(context.database, after=after or "", page_size=limit)
    return Page(items=list(map(_adopted_shape, page)), next=next_cursor(page, limit, lambda last: last.resource_id))


@router.post("/accept")
async def accept_adopted(
    request: AcceptRequest, context: Context, caller: callers.Admin, once: Once
) -> Page[AdoptedShape]:
    """Bill adopted instances and bookings. The next day that is closed gets what was left out."""

    async def work(transaction: Transaction) -> Page[AdoptedShape]:
        decided = await lost_memberships.accept(
            context,
            transaction,
            request.resource_ids,
            waive=request.waive,
            asked_by=caller.name,
            since_ms=ms_of(request.since),
        )
        return Page(items=list(map(_adopted_shape, decided)), next=None)

    return await once(Page[AdoptedShape], work)


@router.post("/end")
async def end_cost(request: EndRequest, context: Context, caller: callers.Admin, once: Once) -> EndedShape:
    """Stop billing something at the time when its customer removed it, which a restore has forgotten."""

    async def work(transaction: Transaction) -> EndedShape:
        ended = await corrections.end(context, transaction, request.id, at_ms=ms_of(request.at), asked_by=caller.name)
        return EndedShape(kind=ended.kind, owner=ended.owner, name=ended.name)

    return await once(EndedShape, work)


def exact(millionths: int) -> Decimal:
    """Convert an amount or a quantity from millionths to the decimal that a response shows."""
    return Decimal(format_amount(millionths))


def _first_day(month: str) -> date:
    return date.fromisoformat(f"{month}-01")


def _parse_cursor(text: str | None) -> tuple[date, int]:
    if text is None:
        return date.min, 0
    if found := _CURSOR.fullmatch(text):
        with contextlib.suppress(ValueError):
            return date.fromisoformat(found[1]), int(found[2])
    raise refuse(Reason.BAD_REQUEST, "after: invalid cursor; pass the previous page's `next` unchanged")


def _sort_key(item: InvoiceItem) -> tuple[bool, str, str, int, str, int, bool]:
    charge = item.charge
    return (
        not charge.name,  # charges without a name come last
        charge.name,
        charge.resource_id,
        _KINDS.index(charge.kind),
        charge.item,
        charge.price or 0,
        not item.covered,
    )


def _item_fields(item: InvoiceItem, quantity: int, amount: int, *, currency: str) -> dict[str, Any]:
    """Return the fields that a `LineShape` and a `CostShape` share, with exact decimals in place of millionths."""
    # `covered`: the fixed price of a shop's order already includes this item.
    # `service`: the reference of the order on whose invoice the item appears. A shop is an external billing system.
    invoiced = {"covered": item.covered, "service": item.service}
    charge = item.charge
    numbers = {"quantity": quantity, "amount": amount, "price": charge.price, "cap": charge.cap}
    amounts = {name: None if number is None else exact(number) for name, number in numbers.items()}
    return charge._asdict() | amounts | invoiced | {"unit": charges.UNITS[charge.kind], "currency": currency}


def _line_shape(line: Line, currency: str) -> LineShape:
    fields = _item_fields(line.item, line.quantity, line.amount, currency=currency)
    return LineShape(line_id=line.line_id.hex(), day=line.day, **fields)


def _traffic_pool_shape(costs: days.Costs) -> TrafficPoolShape | None:
    if costs.traffic is None or (pool := costs.traffic.pool()) is None:
        return None
    return TrafficPoolShape(**pool._asdict(), earned_bytes=costs.traffic.earned_bytes(costs.state.now_ms))


def _adopted_shape(adopted: Adopted) -> AdoptedShape:
    return AdoptedShape(**adopted._asdict(), since=rfc3339(adopted.since_ms))
