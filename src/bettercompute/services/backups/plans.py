"""Add, change and remove backup plans, and let instances follow them. See docs/vms/backups.md.

A backup plan is a schedule with retention rules, and its members are the instances that follow it. Its `store` names
the backup storage. The plans in `catalog` are something else: products, which may include a backup plan.
"""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import Any, Final

from bettercompute.protocol.statuses import Code, conflict
from bettercompute.services.backups import chains, lost_memberships
from bettercompute.services.backups.planned_backups import assign, find
from bettercompute.services.backups.stores import check_name
from bettercompute.services.context import ServiceContext
from bettercompute.store import backup_plans, catalog, controller_runs, instances
from bettercompute.store.database import Queries, Transaction
from bettercompute.vms.states import State
from bettercompute.workflows import backup_plans as rules
from bettercompute.workflows.backup_plans import Plan

__all__ = ["add", "assign", "find", "remove", "update"]

_PLANS_MAX: Final = 500
_READ_AT_ONCE: Final = 500


async def default_verification_ms(queries: Queries, name: str) -> int:
    """Return the interval for verifying a plan's backups, if the request to add it gives none. 0: never."""
    # The default of 0.3.0 was never. A script that adds such a plan again must not get a conflict.
    existing = (await backup_plans.every(queries)).get(name)
    return 0 if existing is not None and not existing.verify_every_ms else rules.VERIFY_EVERY_MS


async def add(context: ServiceContext, transaction: Transaction, plan: Plan, *, asked_by: str) -> Plan:
    """Store a plan. One without a store gets the default one. Adding the same plan again changes nothing."""
    check_name(plan.name, noun="plan")
    rules.check(plan)
    plan = replace(plan, store=(await chains.store_named(context, transaction, plan.store or None)).name)
    others = await backup_plans.every(transaction)
    if others.get(plan.name) == plan:
        return plan
    if len(others) >= _PLANS_MAX:
        raise conflict(Code.LIMIT_REACHED, f"there are {_PLANS_MAX} backup plans, which is the limit", "remove one")
    if not await backup_plans.insert(transaction, plan):
        fix = f"choose another name, or run `better-compute backup-plans set {plan.name}`"
        raise conflict(Code.NAME_TAKEN, f"a different plan is already named {plan.name}", fix)
    await lost_memberships.restore_members(transaction, plan.name)
    await _record(context, transaction, "add", plan, asked_by=asked_by)
    return plan


async def update(context: ServiceContext, transaction: Transaction, name: str, *, asked_by: str, **values: Any) -> Plan:
    """Change a plan. New retention rules apply to each instance after its next backup."""
    await backup_plans.lock(transaction, name)
    before = await find(transaction, name)
    plan = replace(before, **values)
    rules.check(plan)
    store = await chains.store_named(context, transaction, plan.store)
    # Backup storage without a recovery key does not encrypt.
    if plan.store != before.store and not store.recovery_key:
        await _check_no_member_has_tpm(transaction, plan)
    await backup_plans.update(transaction, plan)
    if (plan.at, plan.spread_ms) != (before.at, before.spread_ms):
        now_ms = await controller_runs.now_ms(transaction)
        not_yet_due = await backup_plans.waiting_members(transaction, name)
        await backup_plans.set_due(
            transaction,
            {instance_id: rules.next_due_ms(plan, instance_id, after_ms=now_ms) for instance_id in not_yet_due},
        )
    await _record(context, transaction, "set", plan, asked_by=asked_by)
    return plan


async def _check_no_member_has_tpm(queries: Queries, plan: Plan) -> None:
    member_ids = await backup_plans.member_ids(queries, plan.name)
    for start in range(0, len(member_ids), _READ_AT_ONCE):
        for instance in await instances.get_many(queries, member_ids[start : start + _READ_AT_ONCE]):
            if instance.entry.tpm and instance.state not in (State.DELETING, State.DELETED):
                raise conflict(
                    Code.BACKUP_STORAGE_UNUSABLE,
                    f"instance {instance.entry.name} has a TPM and backup storage {plan.store} does not encrypt, "
                    f"so plan {plan.name} could no longer back it up",
                    "choose storage with a recovery key, or first give the instances with a TPM another backup plan",
                )


async def remove(context: ServiceContext, transaction: Transaction, name: str, *, asked_by: str) -> None:
    """Remove a plan that no instance follows. Its backups stay."""
    await catalog.lock(transaction)
    await backup_plans.lock(transaction, name)
    plan = await find(transaction, name)
    if counts := (await backup_plans.counts(transaction)).get(name):
        fix = "give them another with `better-compute instances set NAME --backup-plan PLAN`, or `none`"
        member_count, _overdue_count = counts
        raise conflict(Code.IN_USE, f"instances follow plan {name} ({member_count:,})", fix)
    if products := [product.name for product in await catalog.plans(transaction) if product.backup_plan == name]:
        fix = f"first run `better-compute plans set {products[0]} --backup-plan none`"
        raise conflict(Code.IN_USE, f"the plan {products[0]} gives new instances the backup plan {name}", fix)
    if products := [
        product.name for product in await catalog.plans(transaction) if product.optional_backup_plan == name
    ]:
        fix = f"first run `better-compute plans set {products[0]} --optional-backup-plan none --backups-monthly none`"
        raise conflict(Code.IN_USE, f"the plan {products[0]} offers the backup plan {name}", fix)
    await backup_plans.delete(transaction, name)
    await _record(context, transaction, "remove", plan, asked_by=asked_by)


async def _record(context: ServiceContext, transaction: Transaction, verb: str, plan: Plan, *, asked_by: str) -> None:
    target = f"backup-plan/{plan.name}"
    await context.record(transaction, actor=asked_by, action=f"backup-plan.{verb}", target=target, details=asdict(plan))
