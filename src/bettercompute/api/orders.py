"""The routes for paid changes to an instance's order. See docs/customers/shop.md.

A shop (a billing system) has already charged for such a change, for example an upgrade. So a workflow keeps the change
until it can be applied. An instance's `reference` names its order in the shop.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from fastapi import APIRouter

from bettercompute.api import callers
from bettercompute.api.auth import Principal
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import VisibleInstance, asker_of, following_migration
from bettercompute.api.paging import PAGE_ROWS, AfterId, Limit, Page, next_cursor
from bettercompute.api.parameters import WhyQuery
from bettercompute.billing.meters import Interval
from bettercompute.models.orders import OrderChangeRequest, OrderChangeShape
from bettercompute.models.times import rfc3339
from bettercompute.services.instances import orders, shop_orders
from bettercompute.store import controller_runs, instance_workflows, instances, intervals
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.instances import Instance

__all__: list[str] = []

router = APIRouter(prefix="/v1", tags=["instances"])


@router.patch("/instances/{instance_id}/order", status_code=202)
async def change_order(
    request: OrderChangeRequest,
    context: Context,
    caller: callers.Operator,
    instance: VisibleInstance,
    once: Once,
    why: WhyQuery = "",
) -> OrderChangeShape:
    """Store a paid change. It waits for running work or an offline host, and migrates the VM if its host is full."""

    async def work(transaction: Transaction, instance: Instance) -> OrderChangeShape:
        fields = request.model_dump(exclude_none=True)
        await orders.request(asker_of(context, caller, why=why), transaction, instance, fields)
        return await _shape_of(transaction, instance, caller)

    return await once(OrderChangeShape, following_migration(instance, work, caller))


@router.get("/instances/{instance_id}/order")
async def get_order_change(context: Context, caller: callers.Viewer, instance: VisibleInstance) -> OrderChangeShape:
    """Show what an instance still lacks of its order, and why."""
    return await _shape_of(context.database, instance, caller)


@router.post("/instances/{instance_id}/order/cancel")
async def cancel_order_change(
    context: Context, caller: callers.Operator, instance: VisibleInstance, once: Once, why: WhyQuery = ""
) -> OrderChangeShape:
    """Drop what is pending. What was carried out stays."""

    async def work(transaction: Transaction) -> OrderChangeShape:
        await orders.cancel(asker_of(context, caller, why=why), transaction, instance)
        return await _shape_of(transaction, instance, caller)

    return await once(OrderChangeShape, work)


@router.get("/order-changes")
async def list_order_changes(
    context: Context, caller: callers.Viewer, after: AfterId = None, limit: Limit = PAGE_ROWS
) -> Page[OrderChangeShape]:
    """List the paid changes that have not arrived yet."""
    running = await instance_workflows.running_of_type(context.database, orders.TYPE)
    pending = {orders.instance_id_of(workflow): workflow for workflow in running}
    ids = sorted(instance_id for instance_id in pending if instance_id > (after or ""))[:limit]
    found = sorted(await instances.get_many(context.database, ids), key=lambda instance: instance.instance_id)
    now_ms = await controller_runs.now_ms(context.database)
    history = await intervals.history(context.database, ids, from_ms=0, until_ms=now_ms)
    shapes = [
        _shape(instance, pending[instance.instance_id], history.get(instance.instance_id, ()), caller, now_ms=now_ms)
        for instance in found
    ]
    return Page(items=shapes, next=next_cursor(ids, limit, str))


async def _shape_of(queries: Queries, instance: Instance, caller: Principal) -> OrderChangeShape:
    workflow = await orders.find_pending_change(queries, instance)
    now_ms = await controller_runs.now_ms(queries)
    history = await intervals.history(queries, [instance.instance_id], from_ms=0, until_ms=now_ms)
    return _shape(instance, workflow, history.get(instance.instance_id, ()), caller, now_ms=now_ms)


def _shape(
    instance: Instance, workflow: Workflow | None, history: Sequence[Interval], caller: Principal, *, now_ms: int
) -> OrderChangeShape:
    spec = instance.entry
    # `history` has the intervals for which the instance was billed. A shop sees only its own customers among them.
    billed_for_order = [interval for interval in history if spec.reference and interval.reference == spec.reference]
    other_owners = {interval.owner for interval in billed_for_order} - {spec.owner}
    former_owners = sorted(owner for owner in other_owners if owner.startswith(caller.customer_prefix or ""))
    shape = partial(
        OrderChangeShape,
        instance_id=spec.instance_id,
        name=spec.name,
        owner=spec.owner,
        former_owners=former_owners,
        extras=shop_orders.extras_of(spec),
        provider_extras=shop_orders.provider_extras_of(spec),
        provider_backups=spec.backups and spec.shop.provider_backups,
        provider_suspended=spec.suspended and spec.shop.provider_suspended,
    )
    if workflow is None:
        return shape(state="done", pending={}, reason="", message="", since=None)
    data = orders.OrderData.of(workflow.data)
    return shape(
        state=orders.state_of(workflow, now_ms=now_ms),
        pending=dict(data.pending),
        reason=workflow.reason,
        message=workflow.message if caller.is_staff else data.for_shop,  # `for_shop` names no hosts
        since=rfc3339(workflow.started_at_ms),
    )
