"""Per-instance traffic terms (reset day and extra bytes), and resets of an instance's traffic counter.

A *traffic pool* is the allowance that a customer's instances share.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from datetime import date

from bettercompute.billing.service_months import TrafficReset, TrafficTerms, TrafficTermsHistory
from bettercompute.billing.traffic import SentTraffic
from bettercompute.protocol.messages import InstanceSpec
from bettercompute.store.columns import columns
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.intervals import interval_of

__all__: list[str] = []


async def put_terms(transaction: Transaction, entries: Sequence[InstanceSpec]) -> None:
    """Store the traffic terms of these specs, if they have changed."""
    if entries:
        rows = [
            (spec.instance_id, spec.owner, spec.shop.traffic_reset_day, spec.shop.extra_traffic_bytes)
            for spec in entries
        ]
        names = ("instance_ids", "owners", "reset_days", "extra_bytes")
        await transaction.execute("traffic_periods.put_terms", **columns(rows, *names))


async def get_terms_and_resets(queries: Queries, instance_ids: Collection[str]) -> dict[str, TrafficTermsHistory]:
    """Return the history of terms and resets by instance id, for the instances that have any."""
    if not instance_ids:
        return {}
    terms, resets = defaultdict(list), defaultdict(list)
    for row in await queries.fetch("traffic_periods.terms", instance_ids=list(instance_ids)):
        terms[row["instance_id"]].append(TrafficTerms(*(row[name] for name in TrafficTerms._fields)))
    for row in await queries.fetch("traffic_periods.resets", instance_ids=list(instance_ids)):
        resets[row["instance_id"]].append(TrafficReset(*(row[name] for name in TrafficReset._fields)))
    return {
        instance_id: TrafficTermsHistory(terms[instance_id], resets[instance_id]) for instance_id in {*terms, *resets}
    }


async def list_sent_since(
    queries: Queries, instance_ids: Collection[str], *, from_month: date
) -> defaultdict[str, list[tuple[date, SentTraffic]]]:
    """Return what these instances have sent since a month, each row with its month and the oldest terms first."""
    found = defaultdict(list)
    for row in await queries.fetch("traffic_periods.sent", instance_ids=list(instance_ids), from_month=from_month):
        found[row["resource_id"]].append(
            (row["month"], SentTraffic(interval_of(row), row["priced_at_ms"], row["by_day"]))
        )
    return found


async def add_reset(transaction: Transaction, instance_id: str, reset: TrafficReset, *, reference: str) -> bool:
    """Store a reset. `reference` names its purchase. False: the instance already has a reset for that."""
    fields = {"instance_id": instance_id, "reference": reference, **reset._asdict()}
    return bool(await transaction.fetch("traffic_periods.add_reset", **fields))


async def forget_notices(transaction: Transaction, first_day: date, *, owner: str, instance_id: str) -> None:
    """Allow a period's threshold events to be sent again. An empty `instance_id` means the owner's traffic pool."""
    await transaction.execute(
        "traffic_periods.forget_notices", first_day=first_day, owner=owner, instance_id=instance_id
    )


async def allow_traffic_pool_billing(queries: Queries) -> None:
    """Allow the current transaction to bill traffic pools.

    The database refuses such billing without this call. That stops workers of an older release, which would ignore
    the terms and resets.
    """
    await queries.execute("traffic_periods.declare_known")
