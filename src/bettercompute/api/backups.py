"""Backups of instances, and the list of an instance's workflows. See docs/vms/backups.md.

A workflow is a stored operation of several steps, such as a backup or a migration. `caller.owner` is the customer whose
token made the request, and None for the provider's tokens. A customer does not see the workflows from before the
instance was transferred to it.
"""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Path

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import VisibleInstance, following_migration, may_see_history_at, workflow_shape
from bettercompute.api.paging import PAGE_ROWS, AfterId, Limit, Page, next_cursor
from bettercompute.models.fields import Id
from bettercompute.models.instances import BackupRequest, WorkflowShape
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.backups import backups
from bettercompute.store import instance_workflows
from bettercompute.store.database import Transaction
from bettercompute.store.instances import Instance
from bettercompute.text.quoting import shown
from bettercompute.vms.labels import TitleAndLabels

__all__ = ["router"]

router = APIRouter(prefix="/v1", tags=["instances"])


@router.post("/instances/{instance_id}/backup", status_code=202)
async def back_up_instance(
    context: Context,
    caller: callers.ScopedOperatorOrSelfService,
    instance: VisibleInstance,
    once: Once,
    request: BackupRequest | None = None,
) -> WorkflowShape:
    """Begin to copy the instance's disks into the backup storage. The image exists once the workflow has succeeded."""
    body = request or BackupRequest()

    async def work(transaction: Transaction, instance: Instance) -> WorkflowShape:
        workflow = await backups.begin(
            context,
            transaction,
            instance,
            asked_by=caller.name,
            name=body.name,
            keep=body.keep,
            store=body.store,
            whole=body.whole,
            root_only=body.root_only,
            over_quota=body.over_quota,
            labelled=TitleAndLabels(title=body.title, labels=body.labels),
            is_customer=caller.owner is not None,
        )
        return workflow_shape(workflow, caller)

    return await once(WorkflowShape, following_migration(instance, work, caller))


@router.post("/instances/{instance_id}/backup/cancel", status_code=202)
async def cancel_instance_backup(
    context: Context, caller: callers.ScopedOperatorOrSelfService, instance: VisibleInstance, once: Once
) -> WorkflowShape:
    """Cancel the running backup. It ends within seconds, also if its host is offline."""

    async def work(transaction: Transaction) -> WorkflowShape:
        is_customer = caller.owner is not None
        workflow = await backups.cancel(context, transaction, instance, asked_by=caller.name, is_customer=is_customer)
        return workflow_shape(workflow, caller)

    return await once(WorkflowShape, work)


@router.get("/instances/{instance_id}/workflows")
async def list_instance_workflows(
    context: Context,
    caller: callers.ScopedViewerOrCustomer,
    instance: VisibleInstance,
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
) -> Page[WorkflowShape]:
    """List an instance's backups and migrations, the newest first. Ended ones are kept as long as commands."""
    page = await instance_workflows.list_page(context.database, instance.instance_id, before=after, page_size=limit)
    return Page(
        items=[
            workflow_shape(workflow, caller)
            for workflow in page
            if may_see_history_at(caller, instance, workflow.started_at_ms)
        ],
        next=next_cursor(page, limit, lambda last: last.workflow_id),
    )


@router.get("/instances/{instance_id}/workflows/{workflow_id}")
async def get_instance_workflow(
    workflow_id: Annotated[Id, Path(description="The whole id of a backup or migration of this instance.")],
    context: Context,
    caller: callers.ScopedViewerOrCustomer,
    instance: VisibleInstance,
) -> WorkflowShape:
    """Show one backup or migration of an instance."""
    workflow = await instance_workflows.get(context.database, workflow_id)
    if (
        workflow is None
        or workflow.instance_id != instance.instance_id
        or not may_see_history_at(caller, instance, workflow.started_at_ms)
    ):
        raise refuse(
            Reason.NOT_FOUND, f"instance {instance.entry.name} has no backup or migration {shown(workflow_id)}"
        )
    return workflow_shape(workflow, caller)
