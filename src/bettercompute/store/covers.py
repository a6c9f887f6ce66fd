"""Store the history of what a shop's order includes for an instance, which is called its *cover*.

The instance's spec has the current cover. A row is written only when a cover ends. A *shop* is an external
billing system, and a *reference* is its id of an order. A *cloud account* is a customer whose whole account is sold as
one order. The ledger bills *intervals*, in which a resource did not change, and *closes* a day by booking its charges.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from datetime import date
from typing import NamedTuple

from bettercompute.billing.meters import Interval
from bettercompute.billing.order_coverage import (
    FOREVER_MS,
    CoveragePeriod,
    ManualBackup,
    OrderCoverage,
    OrderTransfer,
    order_coverage_of,
)
from bettercompute.protocol import messages
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.intervals import interval_of

__all__: list[str] = []


class OpenInterval(NamedTuple):
    """An open ledger interval."""

    interval: Interval
    expires_at_ms: int | None
    """When the item is removed, if it is a backup of a terminated service."""


async def end(
    transaction: Transaction, instance_id: str, cover: OrderCoverage, *, at_ms: int | None, with_intervals: bool
) -> None:
    """Record that a cover has ended at `at_ms`, or now.

    With `with_intervals`, it ends at the time at which the instance's ledger intervals have just changed.
    """
    fields = cover._asdict() | {"licences": list(cover.licences)}
    await transaction.execute(
        "covers.end", instance_id=instance_id, at_ms=at_ms, with_intervals=with_intervals, **fields
    )


async def histories(queries: Queries, resource_ids: Collection[str]) -> defaultdict[str, list[CoveragePeriod]]:
    """Return the covers of those resources that are instances, the oldest first."""
    found: defaultdict[str, list[CoveragePeriod]] = defaultdict(list)
    rows = await queries.fetch("covers.histories", instance_ids=list(resource_ids)) if resource_ids else []
    for row in rows:
        if row["entry"] is None:  # a past cover; only the row of the current cover has a spec (`entry`)
            cover = OrderCoverage._make(row[name] for name in OrderCoverage._fields)
            period = CoveragePeriod(cover._replace(licences=tuple(row["licences"])), row["until_ms"])
        else:
            period = CoveragePeriod(order_coverage_of(messages.InstanceSpec.FromString(row["entry"])))
        found[row["instance_id"]].append(period)
    return found


async def manual_backups(queries: Queries, instance_ids: Collection[str]) -> defaultdict[str, list[ManualBackup]]:
    """Return the manual backups that are not fully billed yet, by instance and the oldest first."""
    found: defaultdict[str, list[ManualBackup]] = defaultdict(list)
    rows = await queries.fetch("covers.manual_backups", instance_ids=list(instance_ids)) if instance_ids else []
    for row in rows:
        found[row["resource_id"]].append(ManualBackup(interval_of(row), row["unlisted_at_ms"] or FOREVER_MS))
    return found


async def get_cloud_account_references(queries: Queries, owners: Collection[str]) -> dict[str, str]:
    """Return the references of those owners that are cloud accounts."""
    rows = await queries.fetch("covers.accounts", owners=list(owners)) if owners else []
    return {row["name"]: row["reference"] for row in rows}


async def list_transferred_orders(queries: Queries, references: Collection[str], day: date) -> list[OrderTransfer]:
    """Return the given orders that were transferred away from a customer by the end of `day`, and not back."""
    rows = await queries.fetch("covers.moves", references=list(references), day=day) if references else []
    return [OrderTransfer._make(row[name] for name in OrderTransfer._fields) for row in rows]


async def list_recreated_orders(
    queries: Queries, orders: Collection[tuple[str, str]], day: date
) -> list[OrderTransfer]:
    """Return the given orders, as (owner, reference), that were created again for another customer by `day`'s end."""
    if not orders:
        return []
    owners, references = zip(*orders, strict=True)
    rows = await queries.fetch("covers.successors", owners=list(owners), references=list(references), day=day)
    return [OrderTransfer._make(row[name] for name in OrderTransfer._fields) for row in rows]


async def uninvoiced(queries: Queries, *, owner: str | None, after: str, page_size: int) -> list[OpenInterval]:
    """Return the next items that shops' customers have and that no service of the shop bills, by resource.

    A page has all items of each of its resources, so it may be longer than `page_size`.
    """
    rows = await queries.fetch("covers.uninvoiced", owner=owner, after=after, page_size=page_size)
    return [OpenInterval(interval_of(row), row["expires_at_ms"]) for row in rows]
