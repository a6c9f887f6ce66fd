"""Attribute reported traffic to billing terms, and read what customers have sent in a month.

The *terms* of traffic are the owner, plan and prices of its instance at the time when it was sent.

Each billing *interval* of an instance records one set of terms. An instance either has its *own month* with its own
allowance, or shares its owner's *pool*.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from datetime import date
from typing import Final

from bettercompute.billing import charges
from bettercompute.billing.meters import Interval
from bettercompute.billing.plans import Plan
from bettercompute.billing.tariff import Tariff
from bettercompute.billing.traffic import CustomerTrafficMonth, pooled_plan, split_bytes_by_interval
from bettercompute.protocol.messages import InstanceSpec
from bettercompute.services.ledger import allowances
from bettercompute.store import catalog, controller_runs, intervals, traffic, traffic_periods
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Host, UsageIncrease

__all__: list[str] = []

# A host reads its counters every 30 seconds, so those of a report may be older than the report.
_READING_AGE_MS: Final = 60_000


async def record(transaction: Transaction, increases: Sequence[UsageIncrease], host: Host) -> None:
    """Attribute the bytes that a report adds. The caller has written the intervals that follow from that report."""
    if not increases:
        return
    # By instance id: when the new bytes probably began to be sent, and when at the earliest.
    since_ms, earliest_ms = {}, {}
    for increase in increases:
        # The last report may have repeated older counters, so its time is not enough. The increase of the guest's
        # running time shows how long ago the previous counters were read.
        ran_from_ms = max(host.now_ms - increase.running_ms, 0)
        since_ms[increase.instance_id] = min(host.reported_at_ms, ran_from_ms)
        earliest_ms[increase.instance_id] = min(host.reported_at_ms, ran_from_ms - _READING_AGE_MS)
    terms_by_instance = await traffic.list_billing_intervals(transaction, earliest_ms)
    # Prices matter only where the terms have changed, which is rare.
    have_terms_changed = any(len(instance_terms) > 1 for instance_terms in terms_by_instance.values())
    tariff = await catalog.tariff(transaction) if have_terms_changed else Tariff([], [])
    # The bytes of each day, by interval id and owner.
    sent: defaultdict[date, Counter[tuple[int, str]]] = defaultdict(Counter)
    for increase in increases:
        instance_id = increase.instance_id
        if not (terms := terms_by_instance[instance_id]):
            continue
        spanned = _intervals_since(terms, earliest_ms[instance_id])
        shares = split_bytes_by_interval(
            increase.sent_bytes, spanned, tariff, since_ms=since_ms[instance_id], until_ms=host.now_ms
        )
        sent[increase.day].update(
            {(interval_id, terms[interval_id].owner): share for interval_id, share in shares.items()}
        )
    for day, day_bytes in sent.items():
        await traffic.add(transaction, day, day_bytes)


def _intervals_since(by_id: Mapping[int, Interval], since_ms: int) -> dict[int, Interval]:
    """Return the intervals that had not ended by `since_ms`, and always the newest, so that the bytes have one."""
    newest_id = max(by_id)
    return {
        interval_id: interval
        for interval_id, interval in by_id.items()
        if interval.until_ms is None or interval.until_ms > since_ms or interval_id == newest_id
    }


async def throttle_for(queries: Queries, spec: InstanceSpec, plan: Plan) -> int:
    """Return the throttle that an instance has from the moment it gets a plan. 0: none.

    If the throttle waited for the controller, each new instance could send at full speed for a minute, free of charge.
    """
    if not plan.throttle_bits_per_second:
        return 0
    is_new_with_own_month = spec.shop.traffic_reset_day and not spec.made
    if is_new_with_own_month:  # it has used none of its allowance
        return 0
    today = charges.day_at(await controller_runs.now_ms(queries))
    tariff = await catalog.tariff(queries)
    counter = await allowances.counter_of(queries, spec.instance_id, today, tariff)
    if counter.service.has_own_month(spec.owner, today):
        is_used_up = counter.allowance(spec.owner, plan).has_reached(100)
    else:
        months = await months_of(queries, [spec.owner], today.replace(day=1), tariff)
        pool = months[spec.owner].pool()
        is_used_up = pool is not None and pool.has_reached(100)
    return plan.throttle_bits_per_second if is_used_up else 0


async def months_of(
    queries: Queries, owners: Sequence[str], month: date, tariff: Tariff
) -> dict[str, CustomerTrafficMonth]:
    """Return the plans that each of these owners had in a month, and the traffic sent under them."""
    plan_intervals = await traffic.list_plan_intervals_in_month(queries, owners, month)
    sent = await traffic.of_month(queries, owners, month)
    instance_ids = {interval.resource_id for group in plan_intervals.values() for interval in group}
    instance_ids |= {row.interval.resource_id for rows in sent.values() for row in rows}
    # A doubt is an unconfirmed period, for which only a host has reported the instance.
    doubts = await intervals.doubts(queries, instance_ids)
    histories = await traffic_periods.get_terms_and_resets(queries, instance_ids)

    def is_outside_pool(interval: Interval) -> bool:
        """Return whether the interval has its own month, and so is outside the pool."""
        history = histories.get(interval.resource_id)
        return bool(history and pooled_plan(tariff, interval) and history.has_own_month(interval.owner, month))

    def month_of(owner: str) -> CustomerTrafficMonth:
        shared = [interval for interval in plan_intervals[owner] if not is_outside_pool(interval)]
        pooled_ids = {interval.resource_id for interval in shared if pooled_plan(tariff, interval)}
        open_outside_pool = [
            interval for interval in plan_intervals[owner] if interval.until_ms is None and is_outside_pool(interval)
        ]
        return CustomerTrafficMonth(
            month=month,
            held=shared,
            sent=[row for row in sent[owner] if not is_outside_pool(row.interval)],
            tariff=tariff,
            doubts=doubts,
            bought_bytes=sum(histories[key].pool_bytes(owner, month) for key in pooled_ids if key in histories),
            apart=open_outside_pool,
        )

    return {owner: month_of(owner) for owner in owners}
