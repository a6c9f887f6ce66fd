"""Keep an instance's former spec during a rebuild, so that the rebuild can be cancelled.

Two specs are stored until the host confirms the outcome: `before` the rebuild, and as `asked` by the rebuild request.
So is the spec of each unconfirmed rebuild that a later one has `replaced`, because the host may have finished it.
`vms.rebuilds` has the rules.

A *rebuild* replaces the root disk. `entry` is an instance's spec, and `held` is the stored instance, read under its
host's lock. `spec.rebuilds` is a number that identifies the latest rebuild, and `spec.rebuilding` is set until the host
confirms the new disk. An `item` is an instance after its host's report, and `item.rebuilds` is the rebuild for which
the host made the root disk.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from bettercompute.protocol import messages
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import sales
from bettercompute.services.secrets import instances as instance_secrets
from bettercompute.services.storage import instance_disks
from bettercompute.store import audit, instances
from bettercompute.store import rebuilds as stored
from bettercompute.store.database import Transaction
from bettercompute.store.instances import Instance
from bettercompute.vms import changes, entries, rebuilds
from bettercompute.vms.backups import snapshots
from bettercompute.vms.guest import withheld_user_data
from bettercompute.vms.images import licences
from bettercompute.vms.sections import Learned
from bettercompute.vms.states import State

__all__: list[str] = []

# Each stored spec keeps its user data and its image, and a customer can go on requesting while the host is offline.
_REPLACED_MAX: Final = 16


async def save_previous_spec(transaction: Transaction, held: Instance, *, asked: messages.InstanceSpec) -> None:
    """Store the spec that a cancellation restores.

    After several unfinished rebuilds, that spec has the last disk that the host has confirmed.
    """
    stored_before, stored_asked = await _stored_specs(transaction, held.entry)
    is_unfinished = held.entry.rebuilding or changes.could_not_rebuild(held.entry, held.state, reason=held.reason)
    if stored_before is None or not is_unfinished:  # the usual case: there is no earlier rebuild to undo
        before = messages.InstanceSpec.FromString(held.entry.SerializeToString())
        # The guest has powered itself off, so a cancellation must not start it.
        if held.state is State.OFF:
            before.state = messages.INSTANCE_STATE_STOPPED
    elif stored_asked is not None:
        # Undo only the earlier rebuild, and keep the other changes that were requested since.
        before = messages.InstanceSpec.FromString(held.entry.SerializeToString())
        rebuilds.undo(before, before=stored_before, asked=stored_asked)
        licences.drop_licences_of_replaced_rebuilds(before, before=stored_before, asked=stored_asked)
    else:  # the earlier rebuild was stored without its `asked` spec
        before = rebuilds.extract_undo_fields(stored_before, rebuilds=stored_before.rebuilds)
    licences.add_image_licences(asked, before=held.entry)  # so that a cancellation can tell which this request added
    replaced = []
    if held.entry.rebuilding:
        replaced = [*await stored.replaced(transaction, asked.instance_id), held.entry][-_REPLACED_MAX:]
    await stored.remember(transaction, before, asked=asked, replaced=replaced)


async def cancel(transaction: Transaction, entry: messages.InstanceSpec, held: Instance, *, host_decides: bool) -> None:
    """Ask the host to cancel a rebuild.

    If the host cannot (`host_decides` is False), revert a failed rebuild in the spec at once.
    """
    changes.check_usable(entry, held.state)
    before, asked = await _stored_specs(transaction, entry)
    has_failed = changes.could_not_rebuild(entry, held.state, reason=held.reason)
    # `erases_for` names the rebuild for which the host may erase the old disk first. `made`: a disk was created.
    may_have_erased = entry.erases_for == entry.rebuilds and not has_failed
    host_can_cancel = host_decides and entry.rebuilding and entry.made and not may_have_erased
    if entry.rebuild_cancelled or host_can_cancel:
        entry.rebuild_cancelled = True  # the host reports which disk it kept: see `finish_or_revert_from_report`
    else:
        changes.cancel_rebuild(entry, held.state, reason=held.reason, before=before, asked=asked)
        await instance_disks.end_rebuild(transaction, entry, was_cancelled=True)
        await stored.forget(transaction, entry.instance_id)


async def finish_or_revert_from_report(
    context: ServiceContext, transaction: Transaction, item: Learned, *, node_id: str
) -> Learned:
    """Return an instance after a report, with its rebuild finished or taken back if the report says so."""
    if not item.entry.rebuilding or item.entry.state == messages.INSTANCE_STATE_DELETED:
        return item
    if rebuilds.has_lost_old_disk(item):  # the rebuild can no longer be cancelled
        spec, why = rebuilds.spec_after_rebuild(item), "it was rebuilt"
        await instance_disks.end_rebuild(transaction, spec, was_cancelled=False)
    elif rebuilds.was_cancelled(item):
        spec, why = await _reverted_spec(transaction, item), "its rebuild was cancelled"
        await instance_disks.end_rebuild(transaction, spec, was_cancelled=True)
    else:
        return item
    await stored.forget(transaction, spec.instance_id)
    await delete_unused_secrets(transaction, spec)
    await sales.publish_changed_terms(
        context, transaction, spec, before=item.entry, node_id=node_id, by=f"node/{node_id}", why=why
    )
    if spec.changed_at_ms == item.entry.changed_at_ms:  # the host has nothing new to confirm, so its report still holds
        return replace(item, entry=spec)
    # `shrunk` makes `hosts` store the allocation again, with the sizes in the new spec.
    return Learned(entry=spec, adopted=item.adopted, usage=item.usage, shrunk=not spec.resizing)


async def delete_unused_secrets(transaction: Transaction, entry: messages.InstanceSpec) -> None:
    """Delete the user data and passwords that neither the spec nor the cancel of its rebuild needs."""
    specs = [entry]
    if entry.rebuilding:
        specs.append(await stored.before(transaction, entry.instance_id) or entry)
        specs += await stored.replaced(transaction, entry.instance_id)
    refs = [ref for spec in specs for ref in entries.secret_refs(spec)]
    await instance_secrets.delete(transaction, instance_id=entry.instance_id, keep=refs)


async def with_unreported_rebuild_undone(transaction: Transaction, held: Instance) -> Instance:
    """Return an instance with its last rebuild undone if its host has never reported on it, and else unchanged."""
    before, asked = await _stored_specs(transaction, held.entry)
    host = await instances.host(transaction, held.node_id, condition="")
    # `statement` is the host's newest report whose signature was verified.
    if not (held.entry.rebuilding and before and asked and host and host.statement):
        return held
    statuses = [status for status in host.statement.instances if status.allocation_id == held.entry.allocation_id]
    reported_version_ms = max((status.changed_at_ms for status in statuses), default=0)
    if reported_version_ms >= asked.changed_at_ms:
        return held
    spec = messages.InstanceSpec.FromString(held.entry.SerializeToString())
    rebuilds.undo(spec, before=before, asked=None)
    return replace(held, entry=spec)


async def _reverted_spec(transaction: Transaction, item: Learned) -> messages.InstanceSpec:
    """Return the spec for the old disk, which the host has kept because the rebuild was cancelled."""
    spec = rebuilds.copy_spec_1ms_newer(item.entry, state=item.entry.state)
    before, asked = await _stored_specs(transaction, spec)
    rebuild_on_host = item.rebuilds or 0
    if before is not None and rebuild_on_host > before.rebuilds:
        # An earlier rebuild has succeeded after all, just before this one was requested.
        snapshots.drop_all(spec)
        replaced = await stored.replaced(transaction, spec.instance_id)
        finished = next((earlier for earlier in replaced if earlier.rebuilds == rebuild_on_host), None)
        if finished is not None and asked is not None:
            rebuilds.undo(spec, before=finished, asked=asked)
            licences.reset_to_finished_rebuild(spec, asked=asked)
            return spec
        before = asked = None  # the spec of that rebuild is unknown, and these two describe other disks
    # Without a stored spec, keep the present fields, and only take the number of the host's rebuild.
    restored = before or rebuilds.extract_undo_fields(spec, rebuilds=rebuild_on_host)
    rebuilds.undo(spec, before=restored, asked=asked)
    # Without `asked`, the remaining disk's source is unknown. It may be a backup that ran under another instance id,
    # where cloud-init would run the user data again.
    if asked is None and await audit.has_had_another_cloud_init_id(transaction, spec.instance_id, name=spec.name):
        withheld_user_data.withhold(spec)
    if before is not None and asked is not None:
        licences.drop_licences_of_replaced_rebuilds(spec, before=before, asked=asked)
    return spec


async def _stored_specs(
    transaction: Transaction, spec: messages.InstanceSpec
) -> tuple[messages.InstanceSpec | None, messages.InstanceSpec | None]:
    """Return the specs before and after this spec's rebuild. A restored database may have those of another rebuild."""
    before, asked = await stored.read(transaction, spec.instance_id)
    is_of_another_rebuild = asked is not None and asked.rebuilds != spec.rebuilds
    return (None, None) if is_of_another_rebuild else (before, asked)
