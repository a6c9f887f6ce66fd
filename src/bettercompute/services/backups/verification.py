"""Let a host restore a backup into scratch space, and record what it has signed. See docs/vms/backup-recovery.md.

A chain is a full backup with its incremental backups, and a verification reads all that the backup needs. The audit is
a separate check that the chain's files exist in backup storage. A backup's `verify_command_id` is the running command,
or `REQUESTED` while a verification is wanted but has no command yet. Its `image` is its name, or None once
it was removed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from google.protobuf.message import DecodeError

from bettercompute.delivery.commands import CommandState
from bettercompute.errors import Refused
from bettercompute.pki.attestation import Attestation
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import VERIFY_KIND
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.services.backups import chains, copies, damage, restorable
from bettercompute.services.commands.enqueue import EnqueueRequest, Targets, enqueue_in
from bettercompute.services.context import ServiceContext
from bettercompute.services.migration import drains
from bettercompute.store import backup_audits, backup_plans, backups, instances, store_files
from bettercompute.store.backups import Backup
from bettercompute.store.database import Transaction
from bettercompute.text.quoting import printable
from bettercompute.vms.backups.backup_store import AUTHORIZATION_REF
from bettercompute.vms.states import State
from bettercompute.workflows.backup_plans import Plan

__all__ = ["begin", "finish"]

_ONLY_READ: Final = "its host had no space for its disks, and has only read, decrypted and unpacked it"
_MESSAGE_CHARS_MAX: Final = 500
_ACTOR: Final = "controller/backup-plans"


async def begin(
    context: ServiceContext,
    transaction: Transaction,
    name: str,
    *,
    asked_by: str,
    node_id: str | None = None,
    plan: Plan | None = None,
) -> None:
    """Begin to verify a backup, unless that is under way. The default host is that of its instance."""
    found = (await backups.of_images(transaction, [name])).get(name)
    if found is None or (backup := await backups.lock(transaction, found.backup_id)) is None:
        fix = f"`better-compute instances create NAME --image {name}` tries it"
        raise conflict(Code.IMAGE_UNUSABLE, f"{name} is no streamed backup, and only those are verified", fix)
    is_under_way = backup.verify_command_id not in (None, backups.REQUESTED)
    if is_under_way:
        return
    if node_id is None:
        node_id = await _host_of(transaction, backup)
    if node_id is None:
        raise conflict(Code.WRONG_STATE, f"the instance of backup {name} was deleted", "choose a host with --node")
    await drains.check_host(transaction, node_id)  # the host gets the backup's key, so it must be trusted
    await chains.check_streams(transaction, node_id)
    payload: dict[str, object] = {"backup_id": backup.backup_id, "authorization_ref": AUTHORIZATION_REF}
    request = EnqueueRequest(
        kind=VERIFY_KIND,
        payload=payload | ({} if plan is None else {"plan": plan.name, "bits_per_second": plan.bits_per_second}),
        targets=Targets(node_ids=[node_id]),
        asked_by=asked_by,
        internal=True,
        purpose=f"verification of backup {name}",
    )
    [command] = (await enqueue_in(context, transaction, request)).commands
    await backups.set_verification(transaction, backup.backup_id, command_id=command.id)
    # The host does not read the manifest files, so request an audit too. A plan needs none: it verifies the backup that
    # it has just made, whose chain was audited then.
    if plan is None and context.confirms_backups:
        chain = await backups.lineage(transaction, backup.backup_id)
        await backup_audits.request(transaction, [link.backup_id for link in chain], is_due=True)
    await context.record(transaction, actor=asked_by, action="image.verify", target=f"image/{name}", node_ids=[node_id])


async def finish(context: ServiceContext, transaction: Transaction, *, backup_id: str) -> None:
    """Record how the verification of a backup has ended, or begin one that is only requested."""
    backup = await backups.lock(transaction, backup_id)
    if backup is None or backup.verify_command_id is None:
        return
    if backup.verify_command_id == backups.REQUESTED:
        await _begin_requested(context, transaction, backup)
        return
    command = await store_files.upload_command(transaction, backup.verify_command_id)
    result = None
    if command is not None and command.state == CommandState.SUCCEEDED:
        if copies.is_signed(backup.verify_command_id, command):
            result = _decoded(command.result)
        elif command.attestation == Attestation.EXPECTED:
            return  # the certificate for its signature may yet be found
    chain = {link.backup_id: link for link in await backups.lineage(transaction, backup_id)}
    # `damaged_id` is empty if the host found no damage. A host may not mark a backup outside this chain as damaged.
    if result is None or (result.damaged_id and result.damaged_id not in chain):
        await _give_up(transaction, backup_id, _why_no_usable_result(command))
        return
    await _record_result(context, transaction, backup, result, chain)


def _why_no_usable_result(command: store_files.UploadCommand | None) -> str:
    no_answer = "its host has not answered"
    if command is None:
        return no_answer
    if command.state == CommandState.SUCCEEDED:
        return "the host's signature on the result is missing"
    return command.message or command.reason or no_answer


async def _record_result(
    context: ServiceContext,
    transaction: Transaction,
    backup: Backup,
    result: messages.InstanceVerifyResult,
    chain: Mapping[str, Backup],
) -> None:
    """Record the host's signed result. A sound result waits while the chain's audit is running without an error."""
    # `audited_parts` is the progress of an audit, and None when no audit is pending.
    is_auditing = any(link.audited_parts is not None for link in chain.values())
    audit_error = next((link.audit_error for link in chain.values() if link.audit_error), "")
    if is_auditing and not (audit_error or result.damaged_id):
        return  # the verification stays open, so `finish` is called again
    await backups.set_verification(transaction, backup.backup_id, command_id=None)
    if result.damaged_id:
        await damage.mark(context, transaction, chain[result.damaged_id], _line(result.message) or "it is damaged")
        await damage.verify_suspects(transaction, result.damaged_id)
    elif is_auditing or not restorable.assess_chain(list(chain.values())).is_confirmed:
        cause = audit_error or "verify it again"
        message = f"its disks are sound, but the backup storage has not confirmed its chain: {cause}"
        await backups.set_verification(transaction, backup.backup_id, command_id=None, message=message)
    else:
        await backups.mark_verified(transaction, list(chain), message="" if result.restored else _ONLY_READ)
        await backup_plans.mark_verified(transaction, backup.order.instance_id)


async def _begin_requested(context: ServiceContext, transaction: Transaction, backup: Backup) -> None:
    if backup.image is None:
        await _give_up(transaction, backup.backup_id, "the backup was removed")
        return
    node_id = await _host_of(transaction, backup)
    if node_id is None:
        # The instance is deleted. Fall back on the host of a clone, which has already had this chain's key.
        # A backup's `readers` are the hosts that were told to restore it.
        names = await backups.dependants(transaction, backup.backup_id)
        dependants = await backups.of_images(transaction, names)
        readers = [reader for dependant in dependants.values() for reader in dependant.readers]
        node_id = readers[-1] if readers else None
    plan = (await backup_plans.every(transaction)).get(backup.order.plan)
    try:
        await begin(context, transaction, backup.image, asked_by=_ACTOR, node_id=node_id, plan=plan)
    except Refused as refused:
        await _give_up(transaction, backup.backup_id, refused.message)


async def _host_of(transaction: Transaction, backup: Backup) -> str | None:
    instance = await instances.get(transaction, backup.order.instance_id)
    return None if instance is None or instance.state in (State.DELETING, State.DELETED) else instance.node_id


async def _give_up(transaction: Transaction, backup_id: str, problem: str) -> None:
    message = backups.NOT_VERIFIED + _line(problem)
    await backups.set_verification(transaction, backup_id, command_id=None, message=message)


def _decoded(result: bytes) -> messages.InstanceVerifyResult | None:
    try:
        return messages.InstanceVerifyResult.FromString(result)
    except DecodeError:
        return None


def _line(text: str) -> str:
    return printable(text[:_MESSAGE_CHARS_MAX])
