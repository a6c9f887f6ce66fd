"""The bytes that instances have sent, by day and by the billing interval whose terms applied.

A *billing interval* is a period in which an instance's owner and billing terms stay the same. An *allowance* is the
traffic that a plan includes, for one instance or for an owner's *pool*, which its instances share. A *notice* records
that a threshold was reached, so that its event is published only once.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from datetime import date
from typing import NamedTuple

from bettercompute.billing import charges
from bettercompute.billing.meters import Interval
from bettercompute.billing.traffic import SentTraffic
from bettercompute.store.columns import columns
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.intervals import interval_of

__all__: list[str] = []


class DailyUsage(NamedTuple):
    """What an instance has sent on one day, under one interval and one price list."""

    interval: Interval
    priced_at_ms: int | None
    """None: the price list of the day's end."""
    sent_bytes: int


class ReachedThreshold(NamedTuple):
    """A percentage of an allowance that the traffic has reached."""

    owner: str
    instance_id: str
    """Empty: the allowance is the owner's pool."""
    percent: int


async def list_billing_intervals(queries: Queries, from_ms: Mapping[str, int]) -> defaultdict[str, dict[int, Interval]]:
    """Return each instance's intervals by id, oldest first.

    `from_ms` maps instance ids to times. An instance's intervals start with the last one that began by its time.
    """
    found: defaultdict[str, dict[int, Interval]] = defaultdict(dict)
    for row in await queries.fetch("traffic.terms", instance_ids=list(from_ms), from_ms=list(from_ms.values())):
        found[row["resource_id"]][row["interval_id"]] = interval_of(row)
    return found


async def add(transaction: Transaction, day: date, sent: Mapping[tuple[int, str], int]) -> None:
    """Add bytes to a day. The keys of `sent` are pairs of interval id and owner."""
    rows = columns([(*key, sent_bytes) for key, sent_bytes in sent.items()], "interval_ids", "owners", "sent_bytes")
    await transaction.execute("traffic.add", day=day, day_of_month=day.day, **rows)


async def of_day(queries: Queries, instance_ids: Collection[str], day: date) -> defaultdict[str, list[DailyUsage]]:
    """Return what these instances have sent on a day, the oldest terms first."""
    found = defaultdict(list)
    when = {"month": day.replace(day=1), "day_of_month": day.day}
    for row in await queries.fetch("traffic.of_day", instance_ids=list(instance_ids), **when):
        found[row["resource_id"]].append(DailyUsage(interval_of(row), row["priced_at_ms"], row["sent_bytes"]))
    return found


async def owners(queries: Queries, month: date, *, first: str, page_size: int) -> tuple[list[str], str | None]:
    """Return a page of the owners with traffic in a month, from `first` on, and the `first` of the following page.

    The latter is None on the last page. `page_size` counts traffic rows, not owners.
    """
    rows = await queries.fetch("traffic.owners", month=month, first=first, page_size=page_size)
    names = [row["owner"] for row in rows]
    is_page_full = sum(row["count"] for row in rows) == page_size
    # The cursor is inclusive, because "" is a valid owner. So the next page starts at the lowest text after this one.
    next_first = f"{names[-1]}\x01" if is_page_full else None
    return names, next_first


async def of_month(queries: Queries, names: Sequence[str], month: date) -> defaultdict[str, list[SentTraffic]]:
    """Return what these owners have sent in a month."""
    found = defaultdict(list)
    for row in await queries.fetch("traffic.of_month", owners=list(names), month=month):
        found[row["owner"]].append(SentTraffic(interval_of(row), row["priced_at_ms"], row["by_day"]))
    return found


async def list_plan_intervals_in_month(
    queries: Queries, names: Sequence[str], month: date
) -> defaultdict[str, list[Interval]]:
    """Return, by owner, the intervals in a month of these owners' instances that have a plan, the oldest first."""
    found = defaultdict(list)
    times = {"from_ms": charges.start_ms(month), "until_ms": charges.start_ms(charges.month_after(month))}
    for row in await queries.fetch("traffic.held", owners=list(names), **times):
        found[row["owner"]].append(interval_of(row))
    return found


async def record_reached_thresholds(
    transaction: Transaction, month: date, reached: Collection[ReachedThreshold]
) -> list[ReachedThreshold]:
    """Record the reached thresholds for a month, and return those that are new."""
    rows = columns(sorted(reached), "owners", "instance_ids", "percents")
    return sorted(ReachedThreshold(**row) for row in await transaction.fetch("traffic.notice", month=month, **rows))


async def throttled(queries: Queries, *, first: str, following: str | None) -> dict[str, tuple[str, int]]:
    """Return the owner and the rate of each throttled instance of the owners from `first` to before `following`."""
    rows = await queries.fetch("traffic.throttled", first=first, following=following)
    return {row["instance_id"]: (row["owner"], row["throttle_bits_per_second"]) for row in rows}


async def delete_old_notices(queries: Queries, *, older_than_ms: int, batch_size: int) -> int:
    """Delete the notices of months that ended long ago. Return their number."""
    return len(await queries.fetch("traffic.delete_old_notices", older_than_ms=older_than_ms, batch_size=batch_size))
