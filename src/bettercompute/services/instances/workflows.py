"""Begin, cancel and end the workflows whose subject is an instance: backups and migrations. `engine` steps them.

See docs/vms/instance-states.md, "Which requests are refused".

A *store* is backup storage. A *plain copy* is the older backup format, with one unencrypted file per disk.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from bettercompute import telemetry
from bettercompute.delivery.interruptions import Verdict
from bettercompute.errors import Refused
from bettercompute.object_storage import Store
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import SNAPSHOT_KIND
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.services.backups import chains, copies
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import engine, rows
from bettercompute.services.instances.engine import TakeStep, note_failure, take_step
from bettercompute.services.secrets.rules import check_node_access
from bettercompute.store import capacity, instance_workflows, instances, outbox
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.instances import Instance
from bettercompute.text.nouns import workflow_noun
from bettercompute.vms.states import State
from bettercompute.workflows.data import BackupData, CopyingData, MoveData

__all__ = ["TakeStep", "ask", "begin", "busy", "call_person", "cancel", "end", "note_failure", "store_of", "take_step"]


def store_of(context: ServiceContext) -> Store:
    """Return the configured store, or refuse a plain copy, which needs it."""
    if context.backup_store is None:
        problem = "plain copies of disks are in the configured backup storage, and this installation has none"
        fix = "set `store_url` under [instances] in the control plane's configuration, and restart it"
        raise conflict(Code.BACKUP_STORAGE_UNUSABLE, problem, fix)
    return context.backup_store


async def begin(
    context: ServiceContext,
    transaction: Transaction,
    instance: Instance,
    *,
    workflow_type: str,
    asked_by: str,
    step: str,
    data: Mapping[str, Any],
    other_node_ids: Sequence[str] = (),
    store: Store | None = None,
    copies_through_store: bool = True,
    instead_of: Workflow | None = None,
) -> Workflow:
    """Store a running workflow, under the host's lock. Refuses if the instance has one.

    The workflow streams disks into `store`. Without `store`, it makes plain copies in the configured backup storage,
    unless `copies_through_store` is false, in which case it uses no backup storage.
    `instead_of` is a running workflow of the instance, which is reused instead of creating a new one.
    """
    node_ids = [instance.node_id, *other_node_ids]
    if store is not None:
        data = CopyingData(store=store.name).stored(over=data)
    elif copies_through_store:
        store = store_of(context)
    # Hosts get only signed URLs for a signed store. For any other, they need the secret that `authorization` names.
    if store is not None and not store.is_signed and (secret := store.authorization):
        # Check now: the secret broker would refuse too, but only after a migration has stopped the guest.
        await check_node_access(transaction, [secret], node_ids=node_ids, allowed=[secret])
    if instead_of is not None:
        return await instance_workflows.update(
            transaction, replace(instead_of, step=step, data=data, node_ids=node_ids)
        )
    if (running := await instance_workflows.running(transaction, instance.instance_id)) is not None:
        raise busy(instance, running)
    workflow = Workflow(
        workflow_id=context.world.ids.uuid7(),
        type=workflow_type,
        instance_id=instance.instance_id,
        node_ids=node_ids,
        asked_by=asked_by,
        step=step,
        data=data,
    )
    stored = await instance_workflows.begin(transaction, workflow)
    if stored is None:  # a concurrent request has begun one
        raise busy(instance, workflow)
    await _announce(context, transaction, stored)
    return stored


def busy(instance: Instance, workflow: Workflow, *, is_customer: bool = False) -> Refused:  # noqa: ARG001 - released
    """Return the refusal of a request that must wait for a workflow."""
    name = instance.entry.name
    wait = "wait until it has ended"
    fix = f"{wait}, or run `better-compute instances {workflow.type} {name} --cancel`"
    problem = f"a {workflow_noun(workflow.type)} of instance {name} is running"
    return conflict(Code.INSTANCE_BUSY, problem, fix, customer_fix=wait)


async def cancel(
    context: ServiceContext, transaction: Transaction, instance: Instance, *, workflow_type: str, asked_by: str
) -> Workflow:
    """Ask the running workflow of an instance to end. Its next step does that, and does not wait for a host."""
    found = await instance_workflows.running(transaction, instance.instance_id)
    workflow = await engine.lock(transaction, found.workflow_id) if found and found.type == workflow_type else None
    if workflow is None:
        problem = f"no {workflow_noun(workflow_type)} of instance {instance.entry.name} is running"
        fix = f"`better-compute instances show {instance.entry.name}` shows how the last one ended"
        raise conflict(Code.NOTHING_TO_DO, problem, fix, customer_fix="look at how the last one ended")
    if workflow.cancelled_by:
        return workflow
    await context.record(
        transaction,
        actor=asked_by,
        action=f"instance.{workflow_type}-cancel",
        target=f"instance/{instance.entry.name}",
        details={"instance_id": instance.instance_id, "workflow_id": workflow.workflow_id},
        node_ids=workflow.node_ids,
    )
    workflow = await instance_workflows.update(transaction, replace(workflow, cancelled_by=asked_by))
    await _announce(context, transaction, workflow)
    return workflow


async def end(
    context: ServiceContext,
    transaction: Transaction,
    workflow: Workflow,
    state: WorkflowState,
    *,
    reason: str = "",
    message: str = "",
) -> Workflow:
    """End a workflow and cancel its upload.

    Its files are deleted, unless an image uses them, or an instance whose disk has yet to be created from them.
    """
    await copies.stop(context, transaction, workflow)
    ended = await instance_workflows.update(transaction, replace(workflow, state=state, reason=reason, message=message))
    is_migration = len(workflow.node_ids) > 1
    # Queue both hosts for the controller: an instance gets the GPUs of its booking only when its migration is over.
    if is_migration:
        await capacity.mark(transaction, node_ids=workflow.node_ids)
    await chains.drop_pool_snapshots(transaction, workflow.instance_id)
    await _announce(context, transaction, ended)
    return ended


async def cancel_if_scheduled_backup(
    context: ServiceContext, transaction: Transaction, workflow: Workflow
) -> Workflow | None:
    """Cancel the workflow if it is a scheduled backup, which its backup plan will retry.

    Return any other workflow unchanged, or None after cancelling. The caller holds the host's lock.
    """
    if workflow.restored:  # it was running in a restored database backup, and nobody has resumed it since
        return workflow
    is_scheduled_backup = bool(BackupData.of(workflow.data).plan)
    if not is_scheduled_backup:
        return workflow
    if (locked := await engine.lock(transaction, workflow.workflow_id)) is not None:
        message = "a volume of the instance was changed, so the plan tries again in an hour"
        await end(context, transaction, locked, WorkflowState.CANCELLED, reason="cancelled", message=message)
    return None


async def ask(
    transaction: Transaction, workflow: Workflow, *, node_ids: Sequence[str], uploads: bool = True
) -> tuple[Workflow, Verdict]:
    """Return the workflow, and whether it continues, waits or is cancelled. `uploads`: it may still upload disks."""
    needed_commands = [SNAPSHOT_KIND] if uploads else []
    return await engine.check_may_proceed(transaction, workflow, node_ids=node_ids, kinds=needed_commands)


async def call_person(
    context: ServiceContext, transaction: Transaction, workflow: Workflow, reason: str, message: str
) -> None:
    """Record why a workflow needs an operator, and publish the instance's failure event."""
    await instance_workflows.update(transaction, replace(workflow, reason=reason, message=message))
    if (instance := await instances.get(transaction, workflow.instance_id)) is not None:
        await outbox.publish(transaction, [rows.failure_event(context, instance, reason=reason, message=message)])


async def _announce(context: ServiceContext, transaction: Transaction, workflow: Workflow) -> None:
    """Publish the event for panels, which also wakes the controller."""
    instance = await instances.get(transaction, workflow.instance_id)
    payload = {
        "instanceId": workflow.instance_id,
        "name": "" if instance is None else instance.entry.name,
        "owner": "" if instance is None else instance.entry.owner,
        "workflowId": workflow.workflow_id,
        "type": workflow.type,
        "state": workflow.state.value,
        "reason": workflow.reason,
        "cancelRequested": bool(workflow.cancelled_by),
    }
    event = outbox.NewEvent(
        id=context.world.ids.uuid7(),
        type=telemetry.EVENT_INSTANCE_WORKFLOW_CHANGED,
        node_id=workflow.node_ids[0],
        payload=payload,
    )
    await outbox.publish(transaction, [event])


def with_entry(workflow: Workflow, *, before: messages.InstanceSpec, after: messages.InstanceSpec) -> Workflow:
    """Return the workflow with a note that the instance's spec has changed from `before` to `after`.

    A migration remembers the spec's `changed_at_ms`. If the spec has another, it concludes that the database was
    restored. So a workflow that has already missed a change is returned as it is, and still detects that restore.
    """
    data = MoveData.of(workflow.data)
    if data.changed_at_ms != before.changed_at_ms:
        return workflow
    return workflow.with_data(replace(data, changed_at_ms=after.changed_at_ms))


async def is_meant_to_run(queries: Queries, held: Instance) -> bool:
    """Return whether a guest runs, or is stopped only for its migration."""
    if held.entry.state == messages.INSTANCE_STATE_RUNNING and held.state is not State.OFF:
        return True
    workflow = await instance_workflows.running(queries, held.instance_id)
    # `runs`: it was running when the migration began. `stays_stopped`: somebody has stopped or suspended it since.
    return workflow is not None and MoveData.of(workflow.data).runs and not workflow.stays_stopped
