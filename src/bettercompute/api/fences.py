"""`/v1/fences`: list the hosts that were fenced from their storage pools. See docs/storage/failover.md.

A fence makes Ceph refuse a failed host, so that the host's VMs can safely restart elsewhere. Each fence is stored as a
workflow. In its data, `restarted` maps each VM that has left to its new host, and `waiting` maps each VM that has not
left to the reason. `forced_by` is the admin who has declared the host lost, if any.
"""

from __future__ import annotations

from collections.abc import Mapping

from fastapi import APIRouter

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.paging import PAGE_ROWS, AfterId, Limit, Page, next_cursor
from bettercompute.models.fences import FencedInstanceShape, FenceShape
from bettercompute.models.times import rfc3339
from bettercompute.services.storage import restarts
from bettercompute.store import fences, instance_workflows, instances
from bettercompute.store.instance_workflows import Workflow
from bettercompute.workflows.fence import FenceData

__all__: list[str] = []

router = APIRouter(prefix="/v1/fences", tags=["pools"])


@router.get("")
async def list_fences(
    context: Context,
    _: callers.Viewer,
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
) -> Page[FenceShape]:
    """List the fences of hosts in storage pools, the newest first. Lifted ones are kept as long as commands."""
    page = await fences.list_page(context.database, before=after, page_size=limit)
    fence_data = [FenceData.of(fence.data) for fence in page]
    instance_ids = {instance_id for data in fence_data for instance_id in (*data.waiting, *data.restarted)}
    names = {
        instance.instance_id: instance.entry.name
        for instance in await instances.get_many(context.database, list(instance_ids))
    }
    # Each VM that has left is started by its own workflow. Its error, if any, is shown instead of the new host.
    running_restarts = await instance_workflows.running_of_type(context.database, restarts.TYPE)
    restart_errors = {
        restarts.instance_id_of(restart): restart.message for restart in running_restarts if restart.message
    }
    shapes = [_shape(fence, names, restart_errors) for fence in page]
    return Page(items=shapes, next=next_cursor(page, limit, lambda last: last.workflow_id))


def _shape(workflow: Workflow, names: Mapping[str, str], restart_errors: Mapping[str, str]) -> FenceShape:
    data = FenceData.of(workflow.data)
    return FenceShape(
        fence_id=workflow.workflow_id,
        node_id=workflow.node_ids[0],
        state=workflow.step,
        pools=list(data.fenced_pools),
        why=data.why if data.fenced_pools or data.forced_by else "",
        forced_by=data.forced_by,
        reason=workflow.reason,
        message=workflow.message,
        instances=[
            FencedInstanceShape(
                instance_id=instance_id,
                name=names.get(instance_id, ""),
                node_id=None if instance_id in restart_errors else data.restarted.get(instance_id),
                message=data.waiting.get(instance_id) or restart_errors.get(instance_id, ""),
            )
            for instance_id in (*data.waiting, *data.restarted)
        ],
        begun_at=rfc3339(workflow.started_at_ms),
        fenced_at=rfc3339(data.fenced_at_ms),
        lifted_at=rfc3339(workflow.ended_at_ms),
    )
