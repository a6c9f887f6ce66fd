"""Back an instance up: copy its disks into the store, and make an image of them. See docs/vms/backups.md.

A backup runs as a workflow: `begin` starts it, `take_step` has the host upload a copy of each disk to the store (the
backup storage), and `confirm` checks that the store has the copies. A streamed backup is one in the newer format, which
can be incremental; its chain is the backup itself and those it builds on. A backup plan makes scheduled backups, under
an actor name that begins with `ACTOR_PREFIX`. All other backups are manual. `instance.entry` is the instance's spec.
An *audit* checks a chain's files in the store. A `hold` function locks a row and returns it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from bettercompute.billing.quotas import Holding
from bettercompute.delivery.interruptions import NODE_REVOKED, Cancel, Wait
from bettercompute.errors import Refused, ToldToCustomers, Unavailable
from bettercompute.object_storage import file_of
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.services import owners
from bettercompute.services.backups import (
    audits,
    backup_rights,
    chains,
    copies,
    last_verified,
    restorable,
    store_checks,
)
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import rights, rows, workflows
from bettercompute.services.storage import snapshots as pool_snapshots
from bettercompute.store import (
    backup_audits,
    backup_plans,
    controller_runs,
    customers,
    images,
    instance_workflows,
    instances,
    store_files,
)
from bettercompute.store import backups as streamed
from bettercompute.store.database import Transaction
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.instances import Instance
from bettercompute.text.quoting import printable
from bettercompute.vms.backups import backup_chains
from bettercompute.vms.backups.backup_store import installed_image_name, not_kept
from bettercompute.vms.images.images import check_name
from bettercompute.vms.labels import UNLABELLED, TitleAndLabels
from bettercompute.workflows import backup
from bettercompute.workflows.backup_plans import ACTOR_PREFIX, Plan
from bettercompute.workflows.copying import Copied, Failed
from bettercompute.workflows.data import BackupData

__all__ = ["TYPE", "begin", "confirm", "remove_surplus", "take_step"]

TYPE: Final = "backup"
_NOT_OFFERED: Final = "this instance cannot be backed up where it is: contact support"


async def begin(
    context: ServiceContext,
    transaction: Transaction,
    instance: Instance,
    *,
    asked_by: str,
    name: str | None = None,
    keep: int | None = None,
    store: str | None = None,
    whole: bool = False,
    plan: Plan | None = None,
    over_quota: bool = False,
    is_customer: bool = False,
    labelled: TitleAndLabels = UNLABELLED,
    root_only: bool = False,
) -> Workflow:
    """Begin a backup. When it has succeeded, only the newest `keep` manual backups stay.

    Without `store`, it uses the storage of the instance's backup plan, or else the default. `plan` is set for a
    scheduled backup. `whole` forces a full backup, and `over_quota` exempts the backup from the customer's quota.
    """
    if root_only and keep is not None:
        problem = "a backup of only the root disk cannot replace older ones, which may have volumes"
        raise refuse(Reason.BAD_REQUEST, problem, fix="leave out the number to keep")
    if is_customer:
        # A customer may not choose the name: image names are global, so "name taken" would reveal another's image.
        # This call refuses a request that sets any of these provider-only fields.
        rights.check_fields(name=name is not None, store=store is not None, whole=whole, over_quota=over_quota)
        backup_rights.check_begin(instance, keep=keep)
    if store is None:
        store = await _store_of_backup_plan(transaction, instance.instance_id)
    if plan is None and not over_quota:
        await _check_quota(transaction, instance, keep=keep, asked_by=asked_by)
    with ToldToCustomers(_NOT_OFFERED):
        await chains.check_streaming_if_needed(transaction, instance.entry, node_id=instance.node_id)
        streaming_store = await chains.choose_store(context, transaction, [instance.node_id], name=store)
        chains.check_tpm_encryption(instance.entry, streaming_store)
    if is_customer and keep is not None:
        await _check_not_above_quota(transaction, instance.entry.owner)
    locked = await rows.hold(transaction, instance)
    spec = locked.entry
    backup_count = len(await images.backups(transaction, spec.instance_id))
    backup.check_begin(
        spec, locked.state, host_is_away=locked.host_away_since_ms is not None, keep=keep, backups=backup_count
    )
    await pool_snapshots.check_agent(transaction, spec)
    if name is None:
        name = await _default_name(context, transaction, spec)
    check_name(name)
    if await images.get(transaction, name) is not None:
        raise conflict(Code.NAME_TAKEN, f"an image is already named {name}", "choose another --name, or leave it out")
    requested = BackupData(
        image=name, keep=keep, allocation_id=spec.allocation_id, whole=whole, by_customer=is_customer
    )
    requested = replace(requested, title=labelled.title, labels=labelled.labels, quota_exempt=over_quota)
    if plan is not None:
        requested = replace(requested, plan=plan.name, bits_per_second=plan.bits_per_second)
    # Leaving out the volumes needs a streamed backup, and a host whose daemon supports it.
    if root_only and streaming_store is not None and spec.volumes:
        is_supported = await room.claims(transaction, locked.node_id, capabilities.INSTANCE_ROOT_BACKUPS)
        requested = replace(requested, root_only=is_supported)
    data = requested.stored()
    with ToldToCustomers(_NOT_OFFERED):
        workflow = await workflows.begin(
            context,
            transaction,
            locked,
            workflow_type=TYPE,
            asked_by=asked_by,
            step="copying",
            data=data,
            store=streaming_store,
        )
    await context.record(
        transaction,
        actor=asked_by,
        action="instance.backup",
        target=f"instance/{spec.name}",
        details={"instance_id": spec.instance_id, "owner": spec.owner, "image": name, "keep": keep},
        node_ids=[locked.node_id],
    )
    # The volumes could not be left out. That is no refusal, because 0.4.0 also included them.
    if root_only and spec.volumes and not requested.root_only:
        return replace(workflow, message=f"its volumes are stored and billed too: upgrade bcd on {locked.node_id}")
    return workflow


async def cancel(
    context: ServiceContext, transaction: Transaction, instance: Instance, *, asked_by: str, is_customer: bool
) -> Workflow:
    """Cancel an instance's running backup."""
    workflow = await workflows.cancel(context, transaction, instance, workflow_type=TYPE, asked_by=asked_by)
    if is_customer:  # after the cancel, which has locked the workflow; a refusal rolls that back
        await backup_rights.check_cancel(transaction, instance, begun_by=workflow.asked_by)
    return workflow


async def take_step(
    context: ServiceContext,
    transaction: Transaction,
    workflow: Workflow,
    *,
    answer: backup.Stored | Failed | None = None,
) -> bool:
    """Take a step of a running backup, as a `workflows.TakeStep`. `answer` is the result of `confirm`'s check.

    The stages run in this order, and a cancellation or a failure (`outcome`) skips the later ones:

    1. Check whether the backup is interrupted, or must wait.
    2. Before the first copy, wait while the instance is starting or stopping.
    3. Let the host upload the disks.
    4. Hand over to `confirm`, which checks the storage and calls this again with `answer`. Then finish.

    It always returns False, which means that no further step can follow at once.
    """
    instance = await instances.get(transaction, workflow.instance_id)
    data = BackupData.of(workflow.data)
    # Uploaded copies need no host, and may be all that is left of the instance.
    node_ids = () if data.uploaded else workflow.node_ids
    # The verdict says whether the workflow may proceed, must wait or is cancelled.
    workflow, verdict = await workflows.ask(transaction, workflow, node_ids=node_ids, uploads=not data.uploaded)
    outcome: backup.Cancelled | Copied | Failed | None = backup.interruption(
        None if instance is None else instance.state,
        is_same_allocation=instance is not None and instance.entry.allocation_id == data.allocation_id,
        cancelled_by=workflow.cancelled_by,
        is_uploaded=data.uploaded,
    )
    if isinstance(verdict, Wait) and not _ends_without_waiting(workflow, outcome):
        return False
    if outcome is None and isinstance(verdict, Cancel):
        if verdict.reason == NODE_REVOKED:
            outcome = Failed(verdict.reason, verdict.message)
        else:
            outcome = backup.Cancelled(verdict.reason, verdict.message)
    if outcome is None and instance is not None and not data.copies:
        waited_ms = await controller_runs.now_ms(transaction) - (workflow.started_at_ms or 0)
        ready = backup.may_copy(instance.state, waited_ms=waited_ms)
        if ready is False:  # the instance is still starting or stopping; after some hours, that is `Failed`
            return False
        if isinstance(ready, Failed):
            outcome = ready
    if outcome is None and instance is not None:
        workflow, outcome = await copies.advance(
            context, transaction, workflow, node_id=instance.node_id, entry=instance.entry, stopped=False
        )
        if isinstance(outcome, Copied):
            if isinstance(answer, Failed):  # `confirm` has found a fault in the storage
                outcome = answer
            elif answer is not None or not context.confirms_backups:  # the check is done, or none is made
                await _finish(context, transaction, workflow, instance, outcome, answer or backup.Stored())
            elif not data.uploaded:  # the upload has just ended; later steps wait for `confirm`
                await _request_confirmation(transaction, workflow, outcome)
    if isinstance(outcome, backup.Cancelled | Failed):
        state = WorkflowState.FAILED if isinstance(outcome, Failed) else WorkflowState.CANCELLED
        await workflows.end(context, transaction, workflow, state, reason=outcome.reason, message=outcome.message)
    return False


async def confirm(context: ServiceContext, workflow_id: str) -> bool:
    """Check an uploaded backup in the storage, and take its last step.

    The host's report is not enough, because a `bcd` before 0.3.0 trusts any answer to PUT. Returns True while the
    check needs another call.
    """
    workflow = await instance_workflows.get(context.database, workflow_id)
    if workflow is None or workflow.state is not WorkflowState.RUNNING:
        return False
    try:
        fault = await _fault_in_store(context, workflow)
        if fault is None:  # the audit needs more steps
            return True
        answer = Failed("store-failed", fault) if fault else backup.Stored()
    except Refused as refused:
        answer = Failed("store-failed", f"the control plane cannot read the backup back, because {refused.message}")
    except Unavailable as error:  # accept the backup as unconfirmed, and do not throw away hours of copying
        answer = backup.Stored(doubt=error.message)
    step_by_type = {TYPE: partial(take_step, answer=answer)}
    take_last_step = partial(workflows.take_step, context, workflow_id=workflow_id, types=step_by_type)
    return await context.database.retrying(take_last_step)


async def remove_surplus(
    context: ServiceContext,
    transaction: Transaction,
    names: Sequence[str],
    *,
    asked_by: str,
    why: str,
    also_used: bool = False,
) -> None:
    """Remove these backups, except those in use unless `also_used`. Their files stay while they are needed."""
    for removed in await images.delete_unused(transaction, names, also_used=also_used):
        await context.record(transaction, actor=asked_by, action="image.remove", target=f"image/{removed}", why=why)


async def _store_of_backup_plan(transaction: Transaction, instance_id: str) -> str | None:
    """Return the name of the storage that an instance's backup plan uses. None: it has no backup plan."""
    member = (await backup_plans.members(transaction, [instance_id])).get(instance_id)
    if member is None:
        return None
    return (await backup_plans.every(transaction))[member.plan].store


def _ends_without_waiting(workflow: Workflow, interruption: backup.Cancelled | Copied | Failed | None) -> bool:
    """Return whether an interruption ends a backup although its verdict is `Wait`."""
    # Ending a backup deletes its files. After a database restore those may be complete by now, so a failure alone does
    # not end it.
    return interruption is not None and not (workflow.restored and isinstance(interruption, Failed))


async def _request_confirmation(transaction: Transaction, workflow: Workflow, copied: Copied) -> None:
    """Request an audit of the backup's chain, and mark the backup as uploaded, so that `confirm` takes over."""
    chain = await streamed.lineage(transaction, backup_chains.id_in(copied.copies[0].url))
    # `is_due=False` keeps the audits' controller from running this audit, because `confirm` runs it.
    await backup_audits.request(transaction, [link.backup_id for link in chain], is_due=False)
    uploaded = replace(BackupData.of(workflow.data), uploaded=True)
    await instance_workflows.update(transaction, workflow.with_data(uploaded))


async def _check_quota(transaction: Transaction, instance: Instance, *, keep: int | None, asked_by: str) -> None:
    """Refuse a backup that its owner has no quota for. One that replaces an older one needs none."""
    if (customer := await owners.hold(transaction, instance.entry.owner)) is not None:
        adds_a_backup = keep is None or len(await _replaceable(transaction, instance, asked_by=asked_by)) < keep
        if adds_a_backup and not await _is_included(transaction, instance):
            included = Holding(backups=instance.entry.shop.included_backups)
            await owners.check_quota(transaction, customer, Holding(backups=1), included=included)


async def _is_included(transaction: Transaction, instance: Instance) -> bool:
    """Return whether what the customer bought with an instance includes one more manual backup."""
    if not (included := instance.entry.shop.included_backups):
        return False
    # A running workflow counts as one backup. Read it before the images, so that one that ends meanwhile is counted.
    is_busy = await instance_workflows.running(transaction, instance.instance_id) is not None
    finished_count = backup_rights.quota_used(await images.backups(transaction, instance.instance_id))
    return finished_count + (1 if is_busy else 0) < included


async def _replaceable(transaction: Transaction, instance: Instance, *, asked_by: str) -> list[str]:
    """Return the names of the manual backups that this caller's `keep` may remove, the newest first."""
    found = [
        image
        for image in await images.backups(transaction, instance.instance_id)
        if image.owner == instance.entry.owner and not image.created_by.startswith(ACTOR_PREFIX)
    ]
    staff = await backup_rights.find_staff_actors(transaction, {asked_by, *(image.created_by for image in found)})
    if asked_by in staff:
        return [image.name for image in found]
    if backup_rights.find_removal_blocker(instance):
        return []
    return [image.name for image in found if image.created_by not in staff]


async def _fault_in_store(context: ServiceContext, workflow: Workflow) -> str | None:
    """Return what the storage lacks of a backup or its chain. Empty: nothing. None: the audit is not finished yet."""
    uploaded_copies, database = copies.of(workflow), context.database
    chain = await streamed.lineage(database, backup_chains.id_in(uploaded_copies[0].url))
    if not chain and context.store_client is not None:  # a backup that is not streamed has one file for each disk
        size_bytes = sum(copy.size_bytes for copy in uploaded_copies)
        fault = await store_checks.fault_of(
            context.store_client, [copy.url for copy in uploaded_copies], size_bytes=size_bytes
        )
        return not_kept(fault) if fault else ""
    if not chain or context.open_store is None:
        raise Unavailable(
            "this api process has no such backup storage: give it the `[instances] store_url` of the others"
        )
    client = context.open_store(await chains.store_named(context, database, chain[-1].store))
    if (audited := await audits.audit_chain(context, client, chain[-1].backup_id)) is None:
        return None
    ancestors = audited[:-1]  # a chain begins with its full backup, and ends with this one
    if damage := next((link.damage for link in ancestors if link.damage), ""):
        return f"a backup that it needs is damaged ({damage}): back up again, which makes a full backup"
    fault = restorable.assess_chain(audited).damage
    return not_kept(fault) if fault else ""


async def _finish(
    context: ServiceContext,
    transaction: Transaction,
    workflow: Workflow,
    instance: Instance,
    copied: Copied,
    stored: backup.Stored,
) -> None:
    """Make the image, remove the older backups that `keep` has no place for, and end the workflow."""
    data = BackupData.of(workflow.data)
    replaceable = await _replaceable(transaction, instance, asked_by=workflow.asked_by)
    name = await _register_image(context, transaction, workflow, instance.entry, copied)
    why_unconfirmed = stored.doubt  # empty if the store has confirmed the backup
    older = [] if why_unconfirmed else [other for other in replaceable if other != name]
    notes: list[str] = []
    if name != data.image:
        notes.append(f"another image has taken the name {data.image}, so the backup is named {name}")
    if why_unconfirmed:
        notes.append(f"only the host vouches for this backup, so no older one was removed; {why_unconfirmed}")
    if not context.confirms_backups:  # the host's report replaces the audit
        backup_id = backup_chains.id_in(copied.copies[0].url)
        await backup_audits.record_outcome(transaction, backup_id, is_confirmed=True, next_in_ms=0)
    surplus = await _select_surplus(transaction, older, keep=data.keep)
    why = f"backup {name} keeps {data.keep}"
    # Keep the last verified backup only for the provider's requests. A customer's quota has no space for an extra
    # backup, and a customer must not trigger a verification.
    if not data.by_customer:
        spared = await last_verified.select_backups_to_keep(transaction, instance.instance_id, surplus, verify=name)
        if spared:
            surplus = [other for other in surplus if other not in spared]
            notes.append(f"{spared[0]} stays until a newer backup is verified")
    # For a customer, also remove backups that are in use. Otherwise a customer could keep any number of backups, by
    # restarting an instance that was made from the oldest.
    await remove_surplus(context, transaction, surplus, asked_by=workflow.asked_by, why=why, also_used=data.by_customer)
    named = workflow.with_data(replace(data, image=name, doubted=bool(why_unconfirmed)))
    await workflows.end(context, transaction, named, WorkflowState.SUCCEEDED, message="; ".join(notes))


async def _select_surplus(transaction: Transaction, newest_first: list[str], *, keep: int | None) -> Sequence[str]:
    """Return which of the older backups exceed `keep`. Unrestorable ones are removed before any restorable one."""
    unrestorable: set[str] = set()
    if keep:
        statuses = await restorable.assess_chains(transaction, await streamed.of_images(transaction, newest_first))
        unrestorable = {name for name, status in statuses.items() if not status.is_restorable}
    unrestorable_last = sorted(newest_first, key=lambda name: name in unrestorable)
    return backup.surplus(unrestorable_last, keep=keep)


async def _register_image(
    context: ServiceContext, transaction: Transaction, workflow: Workflow, spec: messages.InstanceSpec, copied: Copied
) -> str:
    """Make an image of the copies, and return its name."""
    data = BackupData.of(workflow.data)
    name = data.image
    row = await streamed.lock(transaction, backup_chains.id_in(copied.copies[0].url))  # None: it is not streamed
    if row is not None and row.image is not None:  # after a database restore, a scan of the store has registered it
        return row.image
    facts = chains.facts_of(spec)
    origin_name = printable(installed_image_name(spec.image))

    def image_named(image_name: str) -> images.NewImage:
        image = chains.image_of(image_name, copies=copied.copies, order=facts, created_by=workflow.asked_by)
        return replace(
            image, title=data.title, labels=data.labels, origin_name=origin_name, quota_exempt=data.quota_exempt
        )

    # Hours of copying are not thrown away because somebody has taken the name meanwhile.
    while not await images.insert(transaction, image_named(name)):
        name = await _default_name(context, transaction, spec)
    if row is None:
        await store_files.give_to_image(transaction, [file_of(copy.url) for copy in copied.copies], image=name)
    else:
        await streamed.give_to_image(transaction, row.backup_id, image=name)
    return name


async def _check_not_above_quota(transaction: Transaction, owner: str) -> None:
    """Refuse a replacing backup while a customer is above the backup quota.

    That happens when an earlier replacing backup could not remove any older one.
    """
    customer = await owners.hold(transaction, owner)
    limit = None if customer is None else customer.quotas["backups"]
    if limit is not None and await customers.count_finished_backups(transaction, owner) > limit:
        await owners.check_quota(transaction, customer, Holding(backups=1))  # raises the usual refusal


async def _default_name(context: ServiceContext, transaction: Transaction, spec: messages.InstanceSpec) -> str:
    now_ms = await controller_runs.now_ms(transaction)
    return backup.default_name(spec.name, now_ms=now_ms, random=context.world.ids.random_bytes(2))
