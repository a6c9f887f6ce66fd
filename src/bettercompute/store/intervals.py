"""Billing intervals, during which an instance or machine did not change, and usage that an admin must confirm.

A *doubt* is such unconfirmed usage: only a host's report shows it, so it is not billed until an admin accepts it.
A *meter* says what an interval bills, such as a plan or a licence. The ledger *closes* a day by booking its charges as
*lines*, and an interval is *settled* once all its days are booked. A *rental* is the interval of a physical machine.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from datetime import date
from typing import NamedTuple

from bettercompute.billing.charges import Doubt
from bettercompute.billing.meters import Interval, Kind, Meter
from bettercompute.store.columns import columns
from bettercompute.store.database import Queries, Row, Transaction

__all__ = [
    "Adopted",
    "Change",
    "change",
    "decide_doubts",
    "delete_old",
    "doubt",
    "doubts",
    "end_void_rentals",
    "history",
    "interval_of",
    "open_doubts",
    "open_of",
    "rentals",
    "settle",
    "unsettled",
]


class Change(NamedTuple):
    """An interval that begins or ends."""

    interval: Interval
    at_ms: int | None = None
    """None: now."""


class Adopted(NamedTuple):
    """An instance or a booking that is billed only if an admin accepts its host's report."""

    resource_id: str
    kind: str
    owner: str
    name: str
    node_id: str
    since_ms: int


def interval_of(row: Row) -> Interval:
    """Return the interval in the first columns of a row."""
    values = tuple(row.values())
    resource, meter, period = values[:4], Meter._make(values[4:11]), values[11:13]
    return Interval._make((*resource, meter, *period))


async def open_of(queries: Queries, resource_ids: Collection[str]) -> dict[str, list[Interval]]:
    """Return the open intervals, by resource, without those of backups."""
    return _by_resource(await queries.fetch("intervals.open", resource_ids=list(resource_ids)) if resource_ids else [])


async def change(transaction: Transaction, *, ended: Sequence[Change] = (), begun: Sequence[Change] = ()) -> None:
    """End some intervals, and begin others at the exact time at which the same resource's intervals end."""
    if ended:
        ends = [(interval.resource_id, interval.meter.kind, _part(interval.meter), at_ms) for interval, at_ms in ended]
        await transaction.execute("intervals.end", **columns(ends, "resource_ids", "kinds", "parts", "at_ms"))
    if begun:
        just_ended = {interval.resource_id for interval, _ in ended}
        rows = []
        for interval, at_ms in begun:
            # The statement never begins an interval before the resource's last end, so 0 becomes the time of that end.
            begin_ms = 0 if interval.resource_id in just_ended else at_ms
            resource = (interval.resource_id, interval.owner, interval.name, interval.reference)
            rows.append((*resource, *interval.meter, _part(interval.meter), begin_ms))
        names = ("resource_id", "owner", "name", "reference", *Meter._fields, "part", "at_ms")
        await transaction.execute("intervals.begin", **columns(rows, *names))


async def set_order_reference(
    transaction: Transaction, resource_ids: Sequence[str], *, owner: str, reference: str
) -> None:
    """Bill an owner's resources under this order reference, from the first day that is not closed."""
    await transaction.execute("intervals.refer", resource_ids=list(resource_ids), owner=owner, reference=reference)


def _part(meter: Meter) -> str:
    """Return the column `part`, which tells a resource's open intervals of one kind apart, such as two licences."""
    return meter.shown_item if meter.kind in (Kind.LICENCE, Kind.VOLUME) else ""


async def history(
    queries: Queries, resource_ids: Collection[str], *, from_ms: int, until_ms: int
) -> dict[str, list[Interval]]:
    """Return the intervals that overlap a period, by resource and oldest first, without those of backups."""
    times = {"from_ms": from_ms, "until_ms": until_ms}
    return _by_resource(await queries.fetch("intervals.history", resource_ids=list(resource_ids), **times))


async def unsettled(queries: Queries, *, owner: str | None, after: str, page_size: int) -> list[Interval]:
    """Return the next intervals that are not settled, by resource."""
    rows = await queries.fetch("intervals.unsettled", owner=owner, after=after, page_size=page_size)
    return list(map(interval_of, rows))


async def settle(transaction: Transaction, resource_ids: Collection[str], *, day: date) -> None:
    """Mark as settled the intervals that need no more ledger lines after this day."""
    await transaction.execute("intervals.settle", resource_ids=list(resource_ids), day=day)


async def rentals(queries: Queries, *, owner: str | None, after: str, page_size: int) -> list[Interval]:
    """Return the intervals of the machines that customers have now, by name."""
    rows = await queries.fetch("intervals.rentals", owner=owner, after=after, page_size=page_size)
    return list(map(interval_of, rows))


async def end_void_rentals(transaction: Transaction, *, day: date) -> None:
    """End, at the start of a day, the rentals of machines that their customers no longer have."""
    await transaction.execute("intervals.end_void_rentals", day=day)


async def delete_old(queries: Queries, *, older_than_ms: int, batch_size: int) -> int:
    """Delete intervals that ended long ago. Return their number."""
    return len(await queries.fetch("intervals.delete_old", older_than_ms=older_than_ms, batch_size=batch_size))


async def doubt(transaction: Transaction, adopted: Adopted) -> None:
    """Record a doubt: do not bill a resource from `adopted.since_ms` on, until an admin decides."""
    await transaction.execute("intervals.doubt", **adopted._asdict())


async def clear_unconfirmed_existence(transaction: Transaction, resource_id: str) -> None:
    """Remove an open doubt (unconfirmed usage) that is only about whether a resource still exists."""
    await transaction.execute("intervals.withdraw_doubt", resource_id=resource_id)


async def doubts(queries: Queries, resource_ids: Collection[str]) -> defaultdict[str, list[Doubt]]:
    """Return all doubts that there have been about these resources."""
    found = defaultdict(list)
    for row in await queries.fetch("intervals.doubts", resource_ids=list(resource_ids)):
        found[row["resource_id"]].append(Doubt(*(row[name] for name in Doubt._fields)))
    return found


async def open_doubts(queries: Queries, *, after: str = "", page_size: int) -> list[Adopted]:
    """Return the resources that wait for an admin, by id."""
    return [Adopted(**row) for row in await queries.fetch("intervals.open_doubts", after=after, page_size=page_size)]


async def decide_doubts(
    transaction: Transaction, resource_ids: Collection[str], *, accepted_on: date | None
) -> list[Adopted]:
    """Accept the open doubts, or waive them if `accepted_on` is None. Return the affected resources."""
    rows = await transaction.fetch("intervals.decide_doubts", resource_ids=list(resource_ids), accepted_on=accepted_on)
    return [Adopted(**row) for row in rows]


def _by_resource(rows: Sequence[Row]) -> dict[str, list[Interval]]:
    found: dict[str, list[Interval]] = {}
    for interval in map(interval_of, rows):
        found.setdefault(interval.resource_id, []).append(interval)
    return found
