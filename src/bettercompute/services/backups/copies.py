"""Carry out `workflows.copying` for a backup or a migration: make its commands, and verify the host's signatures.

A `Copy` is the upload of one disk to backup storage (a `Store`). A streamed backup uploads all disks with one command,
and the host describes the result in a signed manifest. A plain copy takes one command and one file per disk. `entry` is
the instance's spec.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import DecodeError

from bettercompute import telemetry
from bettercompute.delivery.commands import CommandState
from bettercompute.errors import Refused
from bettercompute.object_storage import Store
from bettercompute.pki import attestation
from bettercompute.pki.attestation import Attestation
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import SNAPSHOT_KIND
from bettercompute.protocol.limits import MAX_TIMEOUT_MS
from bettercompute.services.backups import chains
from bettercompute.services.commands.enqueue import EnqueueRequest, Targets, enqueue_in
from bettercompute.services.context import ServiceContext
from bettercompute.store import backups, commands, instance_workflows, store_files
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.store_files import UploadCommand
from bettercompute.text.nouns import workflow_noun
from bettercompute.vms.backups import backup_chains, backup_store
from bettercompute.workflows import copying
from bettercompute.workflows.copying import Copied, Copy, Failed, Keep, Send, Upload
from bettercompute.workflows.data import BackupData, CopyingData

__all__ = ["advance", "is_signed", "needs_dispatch", "of", "stop"]


def of(workflow: Workflow) -> tuple[Copy, ...]:
    """Return a workflow's copies, the root disk first. Empty: it has not begun to copy."""
    return CopyingData.of(workflow.data).copies


async def advance(
    context: ServiceContext,
    transaction: Transaction,
    workflow: Workflow,
    *,
    node_id: str,
    entry: messages.InstanceSpec,
    stopped: bool,
) -> tuple[Workflow, Copied | Failed | None]:
    """Copy the disks of `entry` as far as is possible now. Return the workflow as it is stored, and the outcome.

    The outcome is None while the host is at work. `stopped`: a copy fails unless the guest is off all the time.

    Each round looks at the first unfinished copy. `Send` enqueues its upload, and `Keep` records a finished upload. Any
    other step ends the loop, and is the outcome.
    """
    data = CopyingData.of(workflow.data)
    copies = data.copies
    if not copies:
        copies = copying.plan(entry)
        if BackupData.of(workflow.data).root_only:
            copies = copies[:1]
    while True:
        copy = copying.current(copies)
        upload = await _read_upload(transaction, copy.command_id) if copy is not None and copy.command_id else None
        step = copying.next_step(copies, upload)
        # Only a streamed backup has a backup id in its URL. Its one upload finishes all copies at once.
        if isinstance(step, Keep) and backup_chains.id_in(step.copy.url):
            if (streamed := await _record_manifest(transaction, step.copy, copies)) is None:
                step = Failed("bad-result", "the host has signed a manifest that does not fit its command")
                break
            copies = streamed
            continue
        if isinstance(step, Keep):
            updated = step.copy
        elif isinstance(step, Send) and copy is not None:
            sent = await _enqueue_upload(context, transaction, workflow, copy, copies, node_id, entry, stopped=stopped)
            if isinstance(sent, Failed):
                step = sent
                break
            updated = sent
        else:
            break
        copies = tuple(updated if other is copy else other for other in copies)
    if copies != data.copies:
        workflow = await instance_workflows.update(transaction, workflow.with_data(replace(data, copies=copies)))
    assert not isinstance(step, Send | Keep)
    return workflow, step


async def needs_dispatch(queries: Queries, workflow: Workflow) -> bool:
    """Return whether the copying stands still until a command is sent."""
    copy = copying.current(of(workflow))
    if copy is None:
        return not of(workflow)  # either copying has not begun, or every copy is finished
    command = await store_files.upload_command(queries, copy.command_id)
    # `held_back`: the command waits to be sent again.
    return command is None or command.state == CommandState.PENDING or command.held_back


async def stop(context: ServiceContext, transaction: Transaction, workflow: Workflow) -> None:
    """Cancel the workflow's running upload, if any. An offline host gets the cancellation when it reconnects."""
    copy = copying.current(of(workflow))
    if copy is not None and copy.command_id:
        await commands.request_cancel(
            transaction,
            command_ids=[copy.command_id],
            requested_by=workflow.cancelled_by or workflow.asked_by,
            reason=f"its {workflow_noun(workflow.type)} has ended",
            draw_id=context.world.ids.uuid7,
            event_type=telemetry.EVENT_COMMAND_FINISHED,
        )


def is_signed(command_id: str, command: UploadCommand) -> bool:
    """Verify the host's signature on a result.

    The stored verdict is not enough, because a gateway can change the result after that verdict was written.
    """
    verdict = attestation.verify_update(
        command_id=command_id,
        state=command.state,
        result=command.result,
        signature=command.signature,
        keys=attestation.public_keys(command.chains_pem),
    )
    return verdict.attestation is Attestation.VERIFIED


async def _enqueue_upload(
    context: ServiceContext,
    transaction: Transaction,
    workflow: Workflow,
    copy: Copy,
    copies: Sequence[Copy],
    node_id: str,
    spec: messages.InstanceSpec,
    *,
    stopped: bool,
) -> Copy | Failed:
    """Enqueue the upload of `copy`, or of all `copies` if the workflow streams. Return the updated copy."""
    is_streamed = CopyingData.of(workflow.data).store is not None  # only then was a storage chosen by name
    try:
        if is_streamed:
            return await _enqueue_streamed_upload(
                context, transaction, workflow, copies, node_id, spec, stopped=stopped
            )
        if (store := context.backup_store) is None:
            return Failed(
                "no-store", "the worker has no backup storage: give it the `[instances] store_url` of the api"
            )
        return await _enqueue_plain_upload(context, transaction, workflow, copy, store, node_id, spec, stopped=stopped)
    except Refused as refused:  # the node or the backup storage has been removed
        return Failed("refused", refused.message)


async def _enqueue_streamed_upload(
    context: ServiceContext,
    transaction: Transaction,
    workflow: Workflow,
    copies: Sequence[Copy],
    node_id: str,
    spec: messages.InstanceSpec,
    *,
    stopped: bool,
) -> Copy:
    """Make the one command for all disks, and return the root disk's copy with it."""
    store = await chains.store_named(context, transaction, CopyingData.of(workflow.data).store)
    disks = {copy.volume_id: copy.disk_bytes for copy in copies}
    order = await chains.order_for(context, transaction, workflow, store=store, entry=spec, disks=disks)
    payload = messages.InstanceSnapshotPayload(
        allocation_id=spec.allocation_id,
        url=backup_chains.url_of(order.backup_id),
        authorization_ref=backup_store.AUTHORIZATION_REF,
        stopped=stopped,
        backup=order,
    )
    # Only a backup has an image name, and only a backup tracks changed blocks. A migration is faster without dirty
    # bitmaps in the disks, and its new host could not use them.
    if order.image:
        others = await chains.last_in_other_stores(transaction, spec.instance_id, store, root_only=order.root_only)
        payload.tracked_backup_ids.extend(others)
    request = EnqueueRequest(
        kind=SNAPSHOT_KIND,
        payload=MessageToDict(payload, preserving_proto_field_name=True),
        targets=Targets(node_ids=[node_id]),
        asked_by=workflow.asked_by,
        timeout_ms=MAX_TIMEOUT_MS,  # a transfer that stalls ends by itself
        internal=True,
        purpose=f"{workflow_noun(workflow.type)} of instance {spec.name}",
        urgent=stopped,  # the guest is off, and must not wait for its neighbours' backups
    )
    [command] = (await enqueue_in(context, transaction, request)).commands
    await backups.add(
        transaction, order, store=store.name, node_id=node_id, workflow_id=workflow.workflow_id, command_id=command.id
    )
    return replace(copies[0], url=payload.url, command_id=command.id, tries=copies[0].tries + 1)


async def _record_manifest(transaction: Transaction, root: Copy, planned: Sequence[Copy]) -> tuple[Copy, ...] | None:
    """Record what the host has streamed, and return it. None: it is not what was asked for."""
    backup = await backups.get(transaction, backup_chains.id_in(root.url))
    command = await store_files.upload_command(transaction, root.command_id)
    # The command was read again, so its signature is verified again.
    if backup is None or command is None or not is_signed(root.command_id, command):
        return None
    result = messages.InstanceSnapshotResult.FromString(command.result)
    manifest = chains.manifest_in(result, backup.order, {copy.volume_id: copy.disk_bytes for copy in planned})
    if manifest is None:
        return None
    await backups.set_result(transaction, manifest, result=command.result, signature=command.signature)
    return copying.streamed(manifest, sha256=result.sha256.hex())


async def _enqueue_plain_upload(
    context: ServiceContext,
    transaction: Transaction,
    workflow: Workflow,
    copy: Copy,
    store: Store,
    node_id: str,
    spec: messages.InstanceSpec,
    *,
    stopped: bool,
) -> Copy:
    """Enqueue the command that uploads one disk as a plain file, and return the updated copy."""
    file = backup_store.file_name(context.world.ids.random_bytes(backup_store.NAME_BYTES))
    payload = {
        "allocation_id": spec.allocation_id,
        "volume_id": copy.volume_id,
        "url": store.url_of(file),
        "authorization_ref": backup_store.AUTHORIZATION_REF,
        "stopped": stopped,
    }
    volume_suffix = f", volume {copy.volume_id}" if copy.volume_id else ""
    request = EnqueueRequest(
        kind=SNAPSHOT_KIND,
        payload=payload,
        targets=Targets(node_ids=[node_id]),
        asked_by=workflow.asked_by,
        internal=True,
        purpose=f"{workflow_noun(workflow.type)} of instance {spec.name}{volume_suffix}",
    )
    [command] = (await enqueue_in(context, transaction, request)).commands
    await store_files.add(transaction, file, workflow_id=workflow.workflow_id, command_id=command.id)
    return replace(copy, url=store.url_of(file), command_id=command.id, tries=copy.tries + 1)


async def _read_upload(queries: Queries, command_id: str) -> Upload | None:
    command = await store_files.upload_command(queries, command_id)
    if command is None:
        return None
    upload = Upload(
        state=CommandState(command.state),
        reason=command.reason,
        message=command.message,
        overdue=command.overdue,
        sends=command.sends,
        # The signature check is final, unless the host's certificate may yet be found.
        judged=command.attestation != Attestation.EXPECTED,
    )
    if upload.state is not CommandState.SUCCEEDED or not is_signed(command_id, command):
        return upload
    try:
        return replace(upload, signed=messages.InstanceSnapshotResult.FromString(command.result))
    except DecodeError:
        # The signature is valid although the result is unreadable, so keep it as a signed, empty result.
        return replace(upload, signed=messages.InstanceSnapshotResult())
