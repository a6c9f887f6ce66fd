"""The lines of the ledger, and how far its days are closed.

A *charge* is what one resource costs for one item in a month. A *line* books one day of a charge, and a *total* sums a
charge's lines. *Closing* a day books its lines, in several steps. A line is *covered* if an order in a shop (an
external billing system) includes it, and its `service` is the order on whose invoice it appears. A *booking* is a
rental of GPUs, and has nothing to do with booking a line.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import date, timedelta
from typing import NamedTuple

from bettercompute.billing import order_coverage
from bettercompute.billing.charges import Charge, InvoiceItem, Line, Total
from bettercompute.billing.meters import Interval
from bettercompute.protocol import messages
from bettercompute.store.columns import columns
from bettercompute.store.database import Database, Queries, Row, Transaction
from bettercompute.store.intervals import interval_of

__all__ = [
    "LedgerState",
    "StoredTotal",
    "add",
    "advance",
    "booked",
    "bookings",
    "day_sum",
    "delete_old",
    "lines",
    "lock",
    "models",
    "read_one_moment",
    "set_currency",
    "state",
    "sums",
    "totals",
    "traffic",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class LedgerState:
    """How far the ledger has got, and the database's time."""

    currency: str
    began_at_ms: int
    open_day: date
    """The first day whose closing has not begun."""
    closing_step: str | None
    """The current step in closing the day before `open_day`. None: that day is closed."""
    closing_after: str
    """The cursor within that step."""
    is_restored: bool
    """An admin has yet to repeat the changes that a database restore has lost, as in `lost_tail.is_unconfirmed`.

    Hosts' reports do not clear it, because only the database knew prices, credits and limits.
    """
    now_ms: int

    @property
    def unclosed_day(self) -> date:
        """Return the first day that may get more lines."""
        is_closing = self.closing_step is not None
        return self.open_day - timedelta(days=1) if is_closing else self.open_day


class StoredTotal(NamedTuple):
    """A monthly total, with the resource and the charge that it belongs to."""

    month: date
    resource_id: str
    charge_id: bytes
    kind: str
    total: Total


async def state(queries: Queries) -> LedgerState:
    """Return the ledger's state."""
    [row] = await queries.fetch("ledger.state")
    return LedgerState(**row)


async def lock(transaction: Transaction) -> LedgerState:
    """Take the ledger's lock, and then return the ledger's state."""
    await transaction.execute("ledger.lock")
    await _use_custom_plans(transaction)
    return await state(transaction)


async def read_one_moment(transaction: Transaction) -> LedgerState:
    """Begin a transaction that sees no later change, and return the ledger's state in it."""
    await transaction.execute("ledger.one_moment")
    await _use_custom_plans(transaction)
    return await state(transaction)


async def _use_custom_plans(transaction: Transaction) -> None:
    """Make PostgreSQL plan each statement for its arguments. Generic plans are slow with optional filters."""
    await transaction.execute("instances.plan_for_arguments")


async def advance(transaction: Transaction, *, open_day: date, step: str | None, after: str = "") -> None:
    """Record how far the closing has got."""
    await transaction.execute("ledger.advance", open_day=open_day, step=step, after=after)


async def set_currency(transaction: Transaction, currency: str) -> bool:
    """Set the currency. False: it cannot change, because amounts are already booked in the current one."""
    return bool(await transaction.fetch("ledger.set_currency", currency=currency))


async def add(transaction: Transaction, new: Sequence[Line], changed: Mapping[Charge, Total]) -> None:
    """Append lines, and store the totals that include them."""
    if new:
        rows = [
            (line.line_id, line.day, *line.charge, line.quantity, line.amount, line.covered, line.service)
            for line in new
        ]
        names = ("line_id", "day", *Charge._fields, "quantity", "amount", "covered", "service")
        await transaction.execute("ledger.add_lines", **columns(rows, *names))
    if changed:
        total_rows = [
            (charge.month, charge.resource_id, charge.charge_id, charge.kind, *total)
            for charge, total in changed.items()
        ]
        total_names = ("month", "resource_id", "charge_id", "kind", *Total._fields)
        await transaction.execute("ledger.put_totals", **columns(total_rows, *total_names))


async def lines(
    database: Database,
    *,
    owner: str | None,
    after: tuple[date, int],
    until_day: date,
    page_size: int,
    owner_prefix: str | None = None,
) -> dict[int, Line]:
    """Return a page of lines, by their positions in the ledger. `after` is the cursor: a day and a position."""
    after_day, after_position = after
    period = {"after_day": after_day, "after_position": after_position, "until_day": until_day}
    async with database.transaction() as transaction:
        await _use_custom_plans(transaction)
        rows = await transaction.fetch(
            "ledger.lines", owner=owner, owner_prefix=owner_prefix, page_size=page_size, **period
        )
    return {row["position"]: _line(row) for row in rows}


async def sums(queries: Queries, *, owner: str, month: date, until_day: date) -> dict[InvoiceItem, tuple[int, int]]:
    """Return the quantity and the amount that a month's days have booked for each invoice item of an owner."""
    found: dict[InvoiceItem, tuple[int, int]] = {}
    for row in await queries.fetch("ledger.sums", owner=owner, month=month, until_day=until_day):
        item = _item(row)
        quantity, amount = found.get(item, (0, 0))
        found[item] = quantity + int(row["quantity"]), amount + int(row["amount"])
    return found


async def booked(queries: Queries, owners: Sequence[str], *, from_day: date, until_day: date) -> dict[str, int]:
    """Return the sum of the ledger lines in a range of days, by owner."""
    rows = await queries.fetch("ledger.booked", owners=list(owners), from_day=from_day, until_day=until_day)
    return {row["owner"]: int(row["amount"]) for row in rows}


async def day_sum(queries: Queries, day: date) -> tuple[int, int]:
    """Return how many lines a day has, and their amount."""
    [row] = await queries.fetch("ledger.day_sum", day=day)
    return row["lines"], int(row["amount"])


async def totals(queries: Queries, resource_ids: Collection[str], months: Collection[date]) -> list[StoredTotal]:
    """Return the totals that these resources have in these months."""
    rows = await queries.fetch("ledger.totals", resource_ids=list(resource_ids), months=list(months))
    return [
        StoredTotal(month, resource_id, charge_id, kind, Total(int(used), int(amount)))
        for month, resource_id, charge_id, kind, used, amount in (row.values() for row in rows)
    ]


async def bookings(
    queries: Queries, *, owner: str | None, day: date, from_ms: int, until_ms: int, after: str, page_size: int
) -> list[str]:
    """Return the next bookings that overlap a period, or whose unconfirmed usage an admin accepted on `day`."""
    times = {"day": day, "from_ms": from_ms, "until_ms": until_ms}
    rows = await queries.fetch("ledger.bookings", owner=owner, after=after, page_size=page_size, **times)
    return [row["booking_id"] for row in rows]


async def models(queries: Queries, allocation_ids: Sequence[str]) -> dict[str, dict[str, list[str]]]:
    """Return device ids by allocation id and then by GPU model. A model's name may be empty."""
    found: dict[str, dict[str, list[str]]] = {}
    for row in await queries.fetch("ledger.models", allocation_ids=list(allocation_ids)):
        found.setdefault(row["allocation_id"], {})[row["model"]] = row["device_ids"]
    return found


async def traffic(
    queries: Queries, *, owner: str | None, day: date, after: str, page_size: int
) -> dict[str, tuple[Interval, int] | None]:
    """Return, for each of the next instances, its last billing interval and the bytes that it has sent on a day.

    The value is None for an instance that has had no interval.
    """
    rows = await queries.fetch("ledger.traffic", owner=owner, day=day, after=after, page_size=page_size)
    return {row["resource_id"]: (interval_of(row), int(row["sent_bytes"])) if row["kind"] else None for row in rows}


async def delete_old(queries: Queries, *, older_than_ms: int, batch_size: int) -> int:
    """Delete one batch each of old lines, totals, covers and orders. Return the size of the largest batch."""
    batch = {"older_than_ms": older_than_ms, "batch_size": batch_size}
    statements = (
        "ledger.delete_old_lines",
        "ledger.delete_old_totals",
        "covers.delete_old",
        "covers.delete_old_orders",
    )
    return max([len(await queries.fetch(statement, **batch)) for statement in statements])


def _line(row: Row) -> Line:
    charge, covered, service = _item(row)
    return Line(row["line_id"], row["day"], charge, int(row["quantity"]), int(row["amount"]), covered, service)


def _item(row: Row) -> InvoiceItem:
    charge = _charge(row)
    if row["covered"] is not None:
        return InvoiceItem(charge, row["covered"], row["service"])
    # Release 0.5.0 and older did not store `covered`. Derive it from what was saved at the upgrade: the order of the
    # customer's whole account (`unmarked_account`), or the instance's spec (`unmarked_entry`).
    account_order = row["unmarked_account"] or ""
    if account_order or not charge.reference:  # `reference` is the instance's own order
        return InvoiceItem(charge, covered=False, service=account_order)
    spec = None if row["unmarked_entry"] is None else messages.InstanceSpec.FromString(row["unmarked_entry"])
    return InvoiceItem(charge, order_coverage.was_covered(charge, spec), charge.reference)


def _charge(row: Row) -> Charge:
    charge = Charge._make(row[name] for name in Charge._fields)
    return charge if charge.price is None else charge._replace(price=int(charge.price))
