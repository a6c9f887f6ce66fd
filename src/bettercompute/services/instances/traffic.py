"""Show how much of its traffic allowance an instance has used, and reset that. See docs/customers/traffic.md.

An instance either has its *own month*, which begins on its reset day and has its own allowance, or shares its owner's
*pool* for the calendar month. Both need a plan with `traffic_pooled`; an older plan has an allowance per instance and
calendar month. *Overage* is traffic beyond the allowance.

`vm.entry` is the instance's spec. A `counter` counts one instance's traffic, and a *portion* is traffic that it sent on
one day. The `hold` functions lock a record.
"""

from __future__ import annotations

from dataclasses import dataclass

from bettercompute.billing import charges
from bettercompute.billing.service_months import AllowancePeriod, TrafficReset
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.services import owners
from bettercompute.services.instances import editing, rows, sales
from bettercompute.services.instances.rights import Asker
from bettercompute.services.ledger import allowances
from bettercompute.services.ledger.traffic import months_of
from bettercompute.store import catalog, controller_runs, traffic_periods
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.vms import changes

__all__: list[str] = []


@dataclass(frozen=True, slots=True, kw_only=True)
class EffectiveAllowance:
    """The allowance that an instance sends under."""

    period: AllowancePeriod
    allowance_bytes: int | None = None
    """None: it has no plan, or one with unlimited traffic."""
    sent_bytes: int = 0
    overage_bytes: int = 0
    is_shared: bool = False
    """The numbers are those of the owner's pool."""


async def read_effective_allowance(queries: Queries, vm: Instance) -> EffectiveAllowance:
    """Return an instance's own allowance, or its owner's pool."""
    owner = vm.entry.owner
    today = charges.day_at(await controller_runs.now_ms(queries))
    tariff, plan = await catalog.tariff(queries), await sales.plan_of(queries, vm.entry)
    counter = await allowances.counter_of(queries, vm.instance_id, today, tariff)
    calendar_month = AllowancePeriod(today.replace(day=1), charges.month_after(today))
    if plan is None or plan.traffic_bytes is None:
        return EffectiveAllowance(period=calendar_month)
    if plan.traffic_pooled and counter.service.has_own_month(owner, today):
        overage_bytes = sum(
            portion.sent_bytes for portion in counter.tally(owner).overage if portion.interval.owner == owner
        )
        own = counter.allowance(owner, plan)
        return EffectiveAllowance(period=counter.period(owner), overage_bytes=overage_bytes, **own._asdict())
    month = (await months_of(queries, [owner], calendar_month.first_day, tariff))[owner]
    if plan.traffic_pooled:  # it shares its owner's pool
        allowance_bytes, sent_bytes = month.pool() or (0, 0)
        overage_bytes = sum(used for _, used in month.overage())
    else:  # an older plan
        unpooled = {interval.resource_id: allowance for interval, allowance in month.own_allowances()}
        allowance_bytes, sent_bytes = unpooled.get(vm.instance_id, (plan.traffic_bytes, 0))
        overage_bytes = max(sent_bytes - allowance_bytes, 0)
    return EffectiveAllowance(
        period=calendar_month,
        allowance_bytes=allowance_bytes,
        sent_bytes=sent_bytes,
        overage_bytes=overage_bytes,
        is_shared=plan.traffic_pooled,
    )


async def reset(asker: Asker, transaction: Transaction, vm: Instance, *, reference: str) -> None:
    """Give an instance its allowance again, unless it has had a reset with this reference. Overage stays billed."""
    await owners.hold(transaction, vm.entry.owner)
    vm = await rows.hold(transaction, vm)
    changes.check_usable(vm.entry, vm.state)
    owner = vm.entry.owner
    today = charges.day_at(await controller_runs.now_ms(transaction))
    plan = await sales.plan_of(transaction, vm.entry)
    if plan is None or plan.traffic_bytes is None or not plan.traffic_pooled:
        problem = f"instance {vm.entry.name} has no traffic allowance that can be reset"
        raise conflict(Code.PLAN_MISMATCH, problem, "give it the present version of a plan with --traffic")
    counter = await allowances.counter_of(transaction, vm.instance_id, today, await catalog.tariff(transaction))
    allowance = counter.allowance(owner, plan)
    has_own_month = counter.service.has_own_month(owner, today)
    sent_today_bytes = sum(portion.sent_bytes for portion in counter.counted(owner) if portion.day == today)
    if plan.throttle_bits_per_second:
        # Such a plan has no overage. Give back all, or the bytes sent while throttled would use up the new allowance.
        refund_bytes = allowance.sent_bytes
    else:
        # Give back at most the allowance, so that overage stays billed.
        refund_bytes = min(allowance.allowance_bytes, allowance.sent_bytes)
    # The pool's counter is shared and cannot be zeroed, so the refund is added to the pool's allowance instead.
    new = TrafficReset(owner, today, sent_today_bytes, pool_bytes=0 if has_own_month else refund_bytes)
    # Without a reference, a fresh id makes each request count as a new reset.
    purchase = reference or asker.context.world.ids.uuid7()
    if await traffic_periods.add_reset(transaction, vm.instance_id, new, reference=purchase):
        first_day = counter.period(owner).first_day
        # Let the usage warnings be sent again. An empty instance id stands for the pool.
        notice_instance_id = vm.instance_id if has_own_month else ""
        await traffic_periods.forget_notices(transaction, first_day, owner=owner, instance_id=notice_instance_id)
        details = {"reference": reference, "sent_bytes": allowance.sent_bytes}
        await editing.record(asker, transaction, vm.entry, node_id=vm.node_id, verb="traffic-reset", details=details)
