"""Back an instance up: copy its disks into the store, and make an image of them. See docs/vms/backups.md."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Final

from bettercompute.capacity.backup_store import file_of, not_kept, origin_of
from bettercompute.capacity.images import check_name
from bettercompute.delivery.interruptions import NODE_REVOKED, Cancel, Wait
from bettercompute.errors import Refused, Unavailable
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import copies, rows, store_checks, workflows
from bettercompute.store import controller_runs, images, instance_workflows, instances, store_files
from bettercompute.store.database import Transaction
from bettercompute.store.images import NewImage
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.instances import Instance
from bettercompute.workflows import backup
from bettercompute.workflows.copying import Copied, Failed

__all__ = ["TYPE", "begin", "confirm", "take_step"]

TYPE: Final = "backup"


async def begin(
    context: ServiceContext,
    transaction: Transaction,
    instance: Instance,
    *,
    asked_by: str,
    name: str | None = None,
    keep: int | None = None,
) -> Workflow:
    """Begin a backup. When it has succeeded, only the newest `keep` of the instance's backups stay."""
    workflows.store_of(context)
    held = await rows.hold(transaction, instance)
    entry = held.entry
    backups = len(await images.backups(transaction, entry.instance_id))
    backup.check_begin(entry, held.state, host_is_away=held.host_away_since_ms is not None, keep=keep, backups=backups)
    if name is None:
        name = await _default_name(context, transaction, entry)
    check_name(name)
    if await images.get(transaction, name) is not None:
        raise refuse(Reason.CONFLICT, f"an image is already named {name}: choose another --name, or leave it out")
    data = {"image": name, "keep": keep, "allocation_id": entry.allocation_id}
    workflow = await workflows.begin(
        context, transaction, held, workflow_type=TYPE, asked_by=asked_by, step="copying", data=data
    )
    await context.record(
        transaction,
        actor=asked_by,
        action="instance.backup",
        target=f"instance/{entry.name}",
        details={"instance_id": entry.instance_id, "owner": entry.owner, "image": name, "keep": keep},
        node_ids=[held.node_id],
    )
    return workflow


async def take_step(
    context: ServiceContext,
    transaction: Transaction,
    workflow: Workflow,
    *,
    answer: backup.Stored | Failed | None = None,
) -> bool:
    """Take a step of a running backup. See `workflows.TakeStep`. `answer` is what `confirm` has learned."""
    instance = await instances.get(transaction, workflow.instance_id)
    # Copies that are in the store need no host, and may be all that is left of it.
    is_uploaded = bool(workflow.data.get("uploaded"))
    node_ids = () if is_uploaded else workflow.node_ids
    workflow, verdict = await workflows.ask(transaction, workflow, node_ids=node_ids, uploads=not is_uploaded)
    outcome: backup.Cancelled | Copied | Failed | None = backup.interruption(
        None if instance is None else instance.state,
        is_same_allocation=instance is not None and instance.entry.allocation_id == workflow.data["allocation_id"],
        cancelled_by=workflow.cancelled_by,
        is_uploaded=is_uploaded,
    )
    # Ending deletes its files, and those of a restored backup may be complete by now.
    if isinstance(verdict, Wait) and (outcome is None or (workflow.restored and isinstance(outcome, Failed))):
        return False
    if outcome is None and isinstance(verdict, Cancel):
        outcome = (Failed if verdict.reason == NODE_REVOKED else backup.Cancelled)(verdict.reason, verdict.message)
    if outcome is None and instance is not None and not copies.of(workflow):
        waited_ms = await controller_runs.now_ms(transaction) - (workflow.started_at_ms or 0)
        ready = backup.may_copy(instance.state, waited_ms=waited_ms)
        if ready is False:
            return False
        outcome = None if ready is True else ready
    if outcome is None and instance is not None:
        workflow, outcome = await copies.advance(
            context, transaction, workflow, node_id=instance.node_id, entry=instance.entry, stopped=False
        )
        if isinstance(outcome, Copied):
            if isinstance(answer, Failed):
                outcome = answer
            elif answer is not None or not context.confirms_backups:
                await _finish(context, transaction, workflow, instance.entry, outcome, answer or backup.Stored())
            elif not workflow.data.get("uploaded"):
                await instance_workflows.update(
                    transaction, replace(workflow, data={**workflow.data, "uploaded": True})
                )
    if isinstance(outcome, backup.Cancelled | Failed):
        state = WorkflowState.FAILED if isinstance(outcome, Failed) else WorkflowState.CANCELLED
        await workflows.end(context, transaction, workflow, state, reason=outcome.reason, message=outcome.message)
    return False


async def confirm(context: ServiceContext, workflow_id: str) -> bool:
    """Ask the store for an uploaded backup, and take its last step. A `bcd` before 0.3.0 believes any answer to PUT."""
    workflow = await instance_workflows.get(context.database, workflow_id)
    if workflow is None or workflow.state is not WorkflowState.RUNNING or context.store_client is None:
        return False
    made = copies.of(workflow)
    urls, size_bytes = [copy.url for copy in made], sum(copy.size_bytes for copy in made)
    try:
        fault = await store_checks.fault_of(context.store_client, urls, size_bytes=size_bytes)
        answer = Failed("store-failed", not_kept(fault)) if fault else backup.Stored()
    except Refused as refused:
        answer = Failed("store-failed", f"the control plane cannot read the backup back, because {refused.message}")
    except Unavailable as error:  # hours of copying are not thrown away for that
        answer = backup.Stored(doubt=error.message)
    types = {TYPE: partial(take_step, answer=answer)}
    return await context.database.retrying(partial(workflows.take_step, context, workflow_id=workflow_id, types=types))


async def _finish(
    context: ServiceContext,
    transaction: Transaction,
    workflow: Workflow,
    entry: messages.InstanceSpec,
    copied: Copied,
    stored: backup.Stored,
) -> None:
    others = [image.name for image in await images.backups(transaction, entry.instance_id)]
    name, message = workflow.data["image"], ""
    # Hours of copying are not thrown away because somebody has taken the name meanwhile.
    while not await images.insert(transaction, _image(name, workflow, entry, copied)):
        name = await _default_name(context, transaction, entry)
        message = f"another image has taken the name {workflow.data['image']}, so the backup is named {name}"
    await store_files.give_to_image(transaction, [file_of(copy.url) for copy in copied.copies], image=name)
    if stored.doubt:
        unconfirmed = f"only the host vouches for this backup, so no older one was removed; {stored.doubt}"
        others, message = [], "; ".join(filter(None, (message, unconfirmed)))
    for removed in await images.delete_unused(transaction, backup.surplus(others, keep=workflow.data["keep"])):
        await context.record(
            transaction,
            actor=workflow.asked_by,
            action="image.remove",
            target=f"image/{removed}",
            why=f"backup {name} keeps {workflow.data['keep']}",
        )
    named = replace(workflow, data={**workflow.data, "image": name})
    await workflows.end(context, transaction, named, WorkflowState.SUCCEEDED, message=message)


def _image(name: str, workflow: Workflow, entry: messages.InstanceSpec, copied: Copied) -> NewImage:
    root, *volumes = copied.copies
    return NewImage(
        name=name,
        url=root.url,
        sha256=bytes.fromhex(root.sha256),
        format=root.format,
        # An instance with GPUs has booted by UEFI, whatever its image says.
        firmware="uefi" if entry.device_ids or entry.image.firmware == "uefi" else "bios",
        owner=entry.owner,
        disk_bytes=root.disk_bytes,
        created_by=workflow.asked_by,
        backup_of=entry.instance_id,
        origin_sha256=origin_of(entry.image),
        size_bytes=sum(copy.size_bytes for copy in copied.copies),
        volumes=[
            messages.InstanceVolume(volume_id=copy.volume_id, size_bytes=copy.disk_bytes, image=copy.image(name=name))
            for copy in volumes
        ],
    )


async def _default_name(context: ServiceContext, transaction: Transaction, entry: messages.InstanceSpec) -> str:
    now_ms = await controller_runs.now_ms(transaction)
    return backup.default_name(entry.name, now_ms=now_ms, random=context.world.ids.random_bytes(2))
