"""Announce how much of their traffic allowances customers have used, and throttle instances beyond them.

See docs/customers/traffic.md.

Most instances share their owner's allowance for the calendar month. An instance that is counted *apart* has its own
allowance and its own month. An `Interval` is a stretch of time for which an instance is billed, and its `resource_id`
is the instance id. `pooled_plan` returns an interval's plan if that has pooled traffic, and otherwise None.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from typing import Final

from bettercompute import telemetry
from bettercompute.billing import charges, overrides
from bettercompute.billing.meters import Interval
from bettercompute.billing.service_months import AllowancePeriod
from bettercompute.billing.tariff import Tariff
from bettercompute.billing.traffic import Allowance, CustomerTrafficMonth, pooled_plan
from bettercompute.protocol import messages
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import editing, guards, sales
from bettercompute.services.ledger.allowances import counters
from bettercompute.services.ledger.traffic import months_of
from bettercompute.store import catalog, controller_runs, instances, lost_tail, recovery, traffic, traffic_periods
from bettercompute.store.database import Transaction
from bettercompute.store.instances import Instance
from bettercompute.store.recovery import Topic
from bettercompute.store.traffic import ReachedThreshold
from bettercompute.vms import changes
from bettercompute.vms.changes import Settings

__all__: list[str] = []

PAGE_ROWS: Final = 1_000
_PERCENTS: Final = (80, 100)
_POOL: Final = ""
"""Takes the place of an instance id for the allowance that an owner's instances share."""
_ACTOR: Final = "the traffic controller"


@dataclass(frozen=True, slots=True, kw_only=True)
class PageResult:
    """The result of checking one page of owners."""

    due: Mapping[str, bool]
    """The instances whose throttle must change, and whether the allowance of each is used up."""
    following: str | None
    """The first owner of the next page, or None on the last page."""


async def check_page(context: ServiceContext, transaction: Transaction, *, first: str) -> PageResult:
    """Publish the events that are due for the next owners, and find their instances that have the wrong throttle."""
    today = charges.day_at(await controller_runs.now_ms(transaction))
    month = today.replace(day=1)
    page_owners, following = await traffic.owners(transaction, month, first=first, page_size=PAGE_ROWS)
    # Maps the id of each throttled instance to (owner, rate in bits per second).
    throttled = await traffic.throttled(transaction, first=first, following=following)
    # Include the owners of throttled instances: an instance's own month can extend into a calendar month in which it
    # has sent nothing yet.
    owners = sorted({*page_owners, *(owner for owner, _ in throttled.values())})
    if not owners:
        return PageResult(due={}, following=following)
    tariff = await catalog.tariff(transaction)
    months = await months_of(transaction, owners, month, tariff)
    # Keyed by (owner, instance id).
    allowances = {
        (owner, _POOL): pool for owner, owner_month in months.items() if (pool := owner_month.pool()) is not None
    }
    used_up_owners = {owner for (owner, _), pool in allowances.items() if pool.has_reached(100)}
    # Plans without pooled traffic have an allowance per instance and calendar month. It is only announced.
    for owner, owner_month in months.items():
        allowances |= {(owner, interval.resource_id): allowance for interval, allowance in owner_month.own_allowances()}
    await _announce(context, transaction, AllowancePeriod(month, charges.month_after(month)), allowances)

    due = _due_for_pools(throttled, {owner: months[owner] for owner in used_up_owners})
    # For instances that are counted apart, their own allowance overrides the result above. A rate of 0 is no throttle.
    apart = [interval for owner_month in months.values() for interval in owner_month.apart]
    own_month_rates = await _check_own_months(context, transaction, apart, today, tariff)
    current_rates = {instance_id: rate for instance_id, (_, rate) in throttled.items()}
    for instance_id, rate in own_month_rates.items():
        due.pop(instance_id, None)
        if rate != current_rates.get(instance_id, 0):
            due[instance_id] = rate > 0
    return PageResult(due=due, following=following)


def _due_for_pools(
    throttled: Mapping[str, tuple[str, int]], used_up: Mapping[str, CustomerTrafficMonth]
) -> dict[str, bool]:
    """Return `PageResult.due` by the shared allowances alone. `used_up` has the owners who have none left."""
    wanted_throttles = {
        instance_id: (owner, rate)
        for owner, owner_month in used_up.items()
        for instance_id, rate in _plan_throttle_rates(owner_month).items()
    }
    # Lift a throttle only if the owner has allowance again. Absence from `wanted_throttles` is not enough:
    # an instance that its host has not created yet has no billing interval, so it is never listed there.
    to_lift = [instance_id for instance_id, (owner, _) in throttled.items() if owner not in used_up]
    to_set = [instance_id for instance_id, wanted in wanted_throttles.items() if throttled.get(instance_id) != wanted]
    return dict.fromkeys(to_lift, False) | dict.fromkeys(to_set, True)


async def _check_own_months(
    context: ServiceContext, transaction: Transaction, apart: Sequence[Interval], today: date, tariff: Tariff
) -> dict[str, int]:
    """Publish the events of instances that count by their own months, and return the throttle that each must have."""
    terms = await traffic_periods.get_terms_and_resets(transaction, [interval.resource_id for interval in apart])
    counter_by_id = await counters(transaction, terms, today, tariff)
    by_period: defaultdict[AllowancePeriod, dict[tuple[str, str], Allowance]] = defaultdict(dict)
    rates = {}
    for interval in apart:
        counter, plan = counter_by_id[interval.resource_id], pooled_plan(tariff, interval)
        assert plan is not None
        allowance = counter.allowance(interval.owner, plan)
        by_period[counter.period(interval.owner)][interval.owner, interval.resource_id] = allowance
        rates[interval.resource_id] = plan.throttle_bits_per_second if allowance.has_reached(100) else 0
    for period in sorted(by_period):
        await _announce(context, transaction, period, by_period[period])
    return rates


async def update_instance_throttle(
    context: ServiceContext, transaction: Transaction, instance_id: str, *, is_used_up: bool
) -> bool:
    """Begin or end an instance's throttle, and return whether it changed.

    The change is refused during a migration.
    """

    async def edit(transaction: Transaction, spec: messages.InstanceSpec, locked: Instance) -> None:
        if (plan := await sales.plan_of(transaction, spec)) is None:
            return  # its usual bandwidth is unknown until a restored database has the plan again
        rate = plan.throttle_bits_per_second if is_used_up else 0
        if rate != spec.throttle_bits_per_second:
            spec.overrides.CopyFrom(await sales.overrides_of(transaction, spec))
            spec.throttle_bits_per_second = rate
            bandwidth = overrides.limits_of(spec, plan)["bandwidth_bits_per_second"]
            # No volume is added, so `str` only stands in for the generator of volume ids.
            changes.apply(spec, locked.state, Settings(bandwidth_bits_per_second=bandwidth), volume_id=str)
            changes.rewire(spec, locked.state)  # refuses an unusable instance, and keeps a shut-down guest stopped

    instance = await instances.get(transaction, instance_id)
    # Wait while the host is offline, or while a database restore is unconfirmed. The newer spec wins, so editing a spec
    # in a restored database would undo changes that only the host has.
    if (
        instance is None
        or instance.host_away_since_ms is not None
        or Topic.CHANGES in await recovery.doubts(transaction)
    ):
        return False
    # Begin no throttle until an admin has confirmed a restore or failover. The database may have lost an extra
    # allowance or a reset of the counter, and no host can report either.
    if is_used_up and await lost_tail.is_unconfirmed(transaction):
        return False
    why = "the month's traffic allowance is used up" if is_used_up else "there is traffic allowance again"
    caller = editing.make_system_caller(context, _ACTOR, why=why, overrules=[guards.spec_size])
    changed = await editing.change(caller, transaction, instance, edit, verb="throttle", counts_as="set")
    return changed.entry.throttle_bits_per_second != instance.entry.throttle_bits_per_second


def _plan_throttle_rates(month: CustomerTrafficMonth) -> dict[str, int]:
    """Return the plan's throttle rate for each of an owner's existing instances that has one, by instance id."""
    # `month.held` has the intervals of the owner's instances, except those that are counted apart.
    plans = {
        interval.resource_id: pooled_plan(month.tariff, interval)
        for interval in month.held
        if interval.until_ms is None
    }
    return {key: plan.throttle_bits_per_second for key, plan in plans.items() if plan and plan.throttle_bits_per_second}


async def _announce(
    context: ServiceContext,
    transaction: Transaction,
    period: AllowancePeriod,
    allowances: Mapping[tuple[str, str], Allowance],
) -> None:
    """Publish an event for each newly reached threshold. `allowances` is keyed by (owner, instance id)."""
    reached = [
        ReachedThreshold(*key, percent)
        for key, candidate in allowances.items()
        for percent in _PERCENTS
        if candidate.has_reached(percent)
    ]
    if not reached:
        return
    newly_reached = await traffic.record_reached_thresholds(transaction, period.first_day, reached)
    for owner, instance_id, percent in newly_reached:
        allowance = allowances[owner, instance_id]
        payload = {
            "owner": owner,
            "instanceId": instance_id,
            "month": f"{period.first_day:%Y-%m}",
            "resetsOn": period.resets_on.isoformat(),
            "percent": percent,
            "allowanceBytes": allowance.allowance_bytes,
            "sentBytes": allowance.sent_bytes,
        }
        await context.announce(transaction, telemetry.EVENT_TRAFFIC_THRESHOLD_REACHED, payload)
