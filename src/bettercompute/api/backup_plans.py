"""`/v1/backup-plans`: daily backups, and how long they stay. See docs/vms/backups.md.

A plan keeps running and removing backups even if its creator's token is revoked. So all changes need an administrator.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, Any

from fastapi import APIRouter, Path, Query

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.paging import PAGE_ROWS, Limit, Page, next_cursor
from bettercompute.models.backups import BackupPlanChange, BackupPlanRequest, BackupPlanShape
from bettercompute.models.fields import Id
from bettercompute.services.backups import plans
from bettercompute.store import backup_plans
from bettercompute.store.database import Queries, Transaction
from bettercompute.workflows.backup_plans import Plan, parse_time

__all__ = ["router"]

router = APIRouter(prefix="/v1/backup-plans", tags=["backups"])

_Name = Annotated[Id, Path(description="The name that the plan was added with.")]


@router.get("")
async def list_backup_plans(
    context: Context,
    _: callers.Viewer,
    after: Annotated[Id | None, Query(description="The previous page's `next`.")] = None,
    limit: Limit = PAGE_ROWS,
) -> Page[BackupPlanShape]:
    """List backup plans by name."""
    plans_by_name = await backup_plans.every(context.database)
    page = [plan for name, plan in plans_by_name.items() if name > (after or "")][:limit]
    return Page(items=await _shapes(context.database, *page), next=next_cursor(page, limit, lambda last: last.name))


@router.post("", status_code=201)
async def add_backup_plan(
    request: BackupPlanRequest, context: Context, caller: callers.Admin, once: Once
) -> BackupPlanShape:
    """Add a plan. Adding the same one again changes nothing."""
    values = _values(request)
    # A request that sets any retention rule does not also get the default number of daily backups.
    if any(name.startswith("keep_") for name in values):
        values.setdefault("keep_daily", 0)

    async def work(transaction: Transaction) -> BackupPlanShape:
        verify_every_ms = await plans.default_verification_ms(transaction, request.name)
        plan = replace(Plan(name=request.name, store="", verify_every_ms=verify_every_ms), **values)
        [shape] = await _shapes(transaction, await plans.add(context, transaction, plan, asked_by=caller.name))
        return shape

    return await once(BackupPlanShape, work)


@router.get("/{name}")
async def get_backup_plan(name: _Name, context: Context, _: callers.Viewer) -> BackupPlanShape:
    """Show a plan, and how many of its instances are overdue."""
    [shape] = await _shapes(context.database, await plans.find(context.database, name))
    return shape


@router.patch("/{name}")
async def change_backup_plan(
    name: _Name, request: BackupPlanChange, context: Context, caller: callers.Admin, once: Once
) -> BackupPlanShape:
    """Change a plan. Other rules for keeping apply to each instance after its next backup."""
    values = _values(request)

    async def work(transaction: Transaction) -> BackupPlanShape:
        plan = await plans.update(context, transaction, name, asked_by=caller.name, **values)
        [shape] = await _shapes(transaction, plan)
        return shape

    return await once(BackupPlanShape, work)


@router.delete("/{name}", status_code=204)
async def remove_backup_plan(name: _Name, context: Context, caller: callers.Admin) -> None:
    """Remove a plan that no instance follows. Its backups stay."""
    async with context.database.transaction() as transaction:
        await plans.remove(context, transaction, name, asked_by=caller.name)


def _values(request: BackupPlanChange) -> dict[str, Any]:
    """Return the fields of `Plan` that a request sets."""
    values = request.model_dump(exclude_none=True)
    if "at" in values:
        values["minute"], values["zone"] = parse_time(values.pop("at"))
    if "bandwidth_bits_per_second" in values:
        values["bits_per_second"] = values.pop("bandwidth_bits_per_second")
    return values


async def _shapes(queries: Queries, *found: Plan) -> list[BackupPlanShape]:
    counts = await backup_plans.counts(queries)
    copied_fields = ("name", "store", "at", "spread_ms", "keep_daily", "keep_weekly", "keep_monthly", "verify_every_ms")

    def shape(plan: Plan) -> BackupPlanShape:
        instance_count, overdue_count = counts.get(plan.name, (0, 0))
        return BackupPlanShape(
            **{name: getattr(plan, name) for name in copied_fields},
            bandwidth_bits_per_second=plan.bits_per_second,
            instances=instance_count,
            overdue=overdue_count,
        )

    return [shape(plan) for plan in found]
