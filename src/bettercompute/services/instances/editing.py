"""Write instances' specs: run the guards, store the row, and update the records that depend on it.

Every write of a spec goes through this module. `held` is the stored instance, read under its host's lock.

See docs/internals/changing-a-vm.md.

`entry` is a spec, and `asker` is the caller. The *guards* are the rules in `guards` that can refuse a change. A
*workflow* is a running backup or migration. An instance's *terms* are the settings whose changes are announced, such as
its plan and size. The `hold` functions lock a record and return it. `Learned` is a spec together with what its host
reports about it, and is `adopted` if the host's spec has won over the database's.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from bettercompute.errors import Bug
from bettercompute.protocol import messages
from bettercompute.services import owners
from bettercompute.services.backups import planned_backups
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import guards, lookup, rebuilds, rows, sales, workflows
from bettercompute.services.instances.rights import Asker
from bettercompute.services.storage import instance_disks
from bettercompute.store import controller_runs, instance_workflows, instances, lost_tail
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.vms import entries
from bettercompute.vms.images import licences
from bettercompute.vms.sections import Learned
from bettercompute.vms.storage import pool_disks
from bettercompute.workflows import sharing

__all__ = ["Asker", "change", "record", "store"]

# Called with the transaction, a copy of the spec to edit in place, and the stored instance.
_Edit = Callable[[Transaction, messages.InstanceSpec, Instance], Awaitable[None]]


def make_system_caller(
    context: ServiceContext, name: str, *, why: str = "", overrules: Sequence[guards.Guard] = ()
) -> Asker:
    """Return the caller for a change that the control plane makes by itself, or as a step of `name`'s request."""
    return Asker(context=context, name=name, why=why, overrules=overrules)


async def change(
    asker: Asker,
    transaction: Transaction,
    instance: Instance,
    edit: _Edit,
    *,
    verb: str,
    details: Mapping[str, Any] | None = None,
    counts_as: str = "",
) -> Instance:
    """Edit the spec under its host's lock. If nothing differs, nothing is written.

    `verb` names the request for the audit log and the guards. If `counts_as` is given, the guards see that instead.
    """
    customer = await owners.hold(transaction, instance.entry.owner)
    held = await rows.hold(transaction, instance)
    await lookup.check_visible(transaction, held, asker.scope)
    workflow = await instance_workflows.running(transaction, held.instance_id)
    if workflow is not None and verb in sharing.ENDS_SCHEDULED_BACKUP:
        workflow = await workflows.cancel_if_scheduled_backup(asker.context, transaction, workflow)
    # The guards also run before the edit, which may act without changing the spec, as a new password does.
    pending = guards.Change(
        asker, held, after=held.entry, node_id=held.node_id, workflow=workflow, verb=counts_as or verb
    )
    await guards.check(transaction, pending)
    if asker.is_customer:
        # `only_deletes`: the customer is suspended by its spending limit, but this request lowers its costs.
        owners.check_active(customer, only_deletes=asker.only_deletes)
    spec = messages.InstanceSpec()
    spec.CopyFrom(held.entry)
    spec.changed_at_ms = max(await controller_runs.now_ms(transaction), held.entry.changed_at_ms + 1)
    before_edit = spec.SerializeToString(deterministic=True)
    await edit(transaction, spec, held)
    is_unchanged = spec.SerializeToString(deterministic=True) == before_edit
    if workflow is not None and verb == "stop" and not workflow.stays_stopped:
        workflow = await instance_workflows.update(transaction, replace(workflow, stays_stopped=True))
        if is_unchanged:  # a migration has already stopped the guest, so this request only cancels its restart
            await record(asker, transaction, spec, node_id=held.node_id, verb=verb, details={})
    if is_unchanged:
        return held
    if pool_disks.is_pooled(spec):
        await instance_disks.apply_spec_changes(
            asker.context, transaction, spec, before=held.entry, node_id=held.node_id
        )
    [changed_terms] = await _carry_out(transaction, [pending._replace(after=spec, workflow=workflow)])
    audit_details = {**(details or {}), **changed_terms}
    await record(asker, transaction, spec, node_id=held.node_id, verb=verb, details=audit_details)
    return await _read(transaction, spec.instance_id)


async def store(
    asker: Asker,
    transaction: Transaction,
    entry: messages.InstanceSpec,
    *,
    node_id: str,
    before: Instance | None,
    verb: str,
    details: Mapping[str, Any],
) -> Instance:
    """Like `write`, with an audit entry. Return the instance."""
    changed_terms = await write(asker, transaction, entry, before=before, node_id=node_id)
    await record(asker, transaction, entry, node_id=node_id, verb=verb, details={**details, **changed_terms})
    return await _read(transaction, entry.instance_id)


async def write(
    asker: Asker,
    transaction: Transaction,
    entry: messages.InstanceSpec,
    *,
    before: Instance | None,
    node_id: str = "",
    part_of: str | None = None,
) -> Mapping[str, Any]:
    """Store a finished spec on a locked host, by default that of `before`. Return the terms that have changed.

    If an allocation passes to a new instance, `before` is the instance that had it. With `part_of`, the spec is the
    hidden copy that a migration of that instance has on its other host.
    """
    workflow = None
    if before is not None:
        node_id = node_id or before.node_id
        workflow = await instance_workflows.running(transaction, entry.instance_id)
    # The empty verb gets none of the exemptions that guards make for particular requests.
    pending = guards.Change(asker, before, entry, node_id, workflow, verb="")
    return (await _carry_out(transaction, [pending], part_of=part_of))[0]


async def write_many(
    asker: Asker, transaction: Transaction, edits: Sequence[tuple[Instance, messages.InstanceSpec]]
) -> dict[str, Mapping[str, Any]]:
    """Like `write` for each instance and its new spec, but with one batch of SQL statements per host.

    Each edit is checked without the others, so the edits must not increase a total that a guard limits, such as a
    quota. The result is keyed by instance id.
    """
    running = await instance_workflows.running_on(transaction, [held.instance_id for held, _ in edits])
    changed: dict[str, Mapping[str, Any]] = {}
    for node_id in sorted({held.node_id for held, _ in edits}):
        pending = {
            held.instance_id: guards.Change(asker, held, spec, node_id, running.get(held.instance_id), verb="")
            for held, spec in edits
            if held.node_id == node_id
        }
        changed |= zip(pending, await _carry_out(transaction, list(pending.values())), strict=True)
    return changed


async def store_reported_instances(
    context: ServiceContext,
    transaction: Transaction,
    items: Sequence[Learned],
    *,
    node_id: str,
    before: Mapping[str, Instance],
    by: str,
    part_of: str | None = None,
    boot_id: str = "",
) -> None:
    """Store the reported or lost instances of a locked host. No guard applies, because these are facts."""
    for item in items:
        if (old := before.get(item.entry.instance_id)) is None or old.entry != item.entry:
            previous_spec = None if old is None or item.adopted else old.entry
            licences.add_image_licences(item.entry, before=previous_spec)
    await rows.write(
        context, transaction, items, node_id=node_id, before=before, created_by=by, part_of=part_of, boot_id=boot_id
    )
    adopted = [item.entry for item in items if item.adopted and item.entry.state != messages.INSTANCE_STATE_DELETED]
    if adopted and await lost_tail.may_host_know_more(transaction, node_id):
        for spec in adopted:
            await planned_backups.assign_plan_after_db_restore(transaction, spec)


async def record(
    asker: Asker,
    transaction: Transaction,
    entry: messages.InstanceSpec,
    *,
    node_id: str,
    verb: str,
    details: Mapping[str, Any],
) -> None:
    """Write the audit entry of a request."""
    await asker.context.record(
        transaction,
        actor=asker.name,
        action=f"instance.{verb}",
        target=f"instance/{entry.name}",
        why=asker.why,
        details={"instance_id": entry.instance_id, "owner": entry.owner, **details},
        node_ids=[node_id],
    )


async def _carry_out(
    transaction: Transaction, changes: Sequence[guards.Change], *, part_of: str | None = None
) -> list[Mapping[str, Any]]:
    """Store one caller's changes on one host. Return the terms that each has changed."""
    caller, node_id = changes[0].asker, changes[0].node_id
    items = [await _run_guards(transaction, change) for change in changes]
    before = {change.after.instance_id: change.held for change in changes if change.held is not None}
    await rows.write(
        caller.context, transaction, items, node_id=node_id, before=before, created_by=caller.name, part_of=part_of
    )
    await room.mark(transaction, [node_id])  # queue the host, so that the controller sends it the new specs
    return [await _update_dependent_records(transaction, change) for change in changes]


async def _run_guards(transaction: Transaction, change: guards.Change) -> Learned:
    """Check a change, and return it in the form that `rows.write` stores."""
    held, spec = change.held, change.after
    licences.add_image_licences(spec, before=change.before)  # first, so that the guards see all that the change costs
    await guards.check(transaction, change)
    if held is not None and held.entry.changed_at_ms == spec.changed_at_ms:  # the host has nothing new to confirm
        return Learned(entry=spec, reported=held.reported, reason=held.reason, message=held.message)
    return Learned(entry=spec)  # without a reported state, until the host confirms this version


async def _update_dependent_records(transaction: Transaction, change: guards.Change) -> Mapping[str, Any]:
    """Update the backup plan, the workflow and the secrets after a write. Return the terms that have changed."""
    caller, held, workflow = change.asker, change.held, change.workflow
    before, spec = change.before, change.after
    if (backup_plan := await planned_backups.find_plan_after_change(transaction, spec, before=before)) is not None:
        await planned_backups.assign_plan(caller, transaction, await _read(transaction, spec.instance_id), backup_plan)
    # The rest does not apply to a new instance, to one that takes over another's allocation, or to a migration's copy.
    if held is None or held.instance_id != spec.instance_id or held.part_of is not None:
        return {}
    if workflow is not None:
        # Once a suspension has begun or ended meanwhile, the workflow must not start the instance.
        stays_stopped = workflow.stays_stopped or spec.suspended != before.suspended
        # A migration takes an unexpected version of the spec for a sign of a database restore, so tell it of this one.
        updated = replace(workflows.with_entry(workflow, before=before, after=spec), stays_stopped=stays_stopped)
        if updated != workflow:
            await instance_workflows.update(transaction, updated)
    if entries.secret_refs(spec) != entries.secret_refs(before):
        await rebuilds.delete_unused_secrets(transaction, spec)
    return await sales.publish_changed_terms(
        caller.context, transaction, spec, before=before, node_id=change.node_id, by=caller.name, why=caller.why
    )


async def _read(queries: Queries, instance_id: str) -> Instance:
    instance = await instances.get(queries, instance_id)
    if instance is None:
        raise Bug(f"instance {instance_id} has gone during a change")
    return instance
