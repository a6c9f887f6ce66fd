"""Give an instance to another customer. Its guest runs on untouched. See docs/customers/transfers.md."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from bettercompute import telemetry
from bettercompute.billing.quotas import Holding
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.services import owners
from bettercompute.services.backups import backup_rights
from bettercompute.services.instances import editing, orders, reinstalls, rows, workflows
from bettercompute.services.instances.attachment_records import RECORDS
from bettercompute.services.instances.editing import Asker
from bettercompute.services.network import firewall_members, recovered_ptr_names
from bettercompute.store import capacity, images, instance_workflows, instances, shop_orders, transfers
from bettercompute.store.database import Transaction
from bettercompute.store.images import Image
from bettercompute.store.instances import Instance
from bettercompute.vms import changes, entries, losses
from bettercompute.vms import transfers as rules
from bettercompute.vms.states import State

__all__: list[str] = []


@dataclass(frozen=True, slots=True, kw_only=True)
class Transferred:
    """An instance after a transfer, and the names of the backups that its former owner had."""

    instance: Instance
    former_owner: str
    backups_given: Sequence[str]
    backups_left: Sequence[str]
    loses: Sequence[str] = ()
    """What the instance had, and the new owner does not get."""


async def transfer(
    caller: Asker,
    transaction: Transaction,
    instance: Instance,
    *,
    owner: str,
    with_backups: bool = False,
    keep_keys: bool = False,
    reference: str = "",
) -> Transferred:
    """Give an instance to `owner`.

    If `owner` already has the instance, the call can still set its reference and transfer the former owner's backups.

    `reference` is the id of the order in a shop (a billing system). With `keep_keys`, the new owner also gets the SSH
    keys, passwords, user data and labels.
    """
    entries.check_owner(owner)
    # Lock both customers in the order of their names, so that two transfers in opposite directions cannot deadlock.
    for name in sorted({instance.entry.owner, owner}):
        await owners.hold(transaction, name)
    customer = await owners.admit(transaction, owner)
    await owners.check_known(transaction, owner)
    now_ms = await instances.lock_name(transaction, instance.entry.name, owner=owner)
    locked = await rows.hold(transaction, instance)
    is_new_owner = locked.entry.owner != owner
    if not is_new_owner and reference not in ("", locked.entry.reference):
        locked = await _set_reference(caller, transaction, locked, reference)
    former_owner = locked.entry.owner if is_new_owner else await transfers.former_owner(transaction, locked.instance_id)
    # `owner` has the instance already and did not get it by a transfer, so no backups remain to move.
    if former_owner is None:
        return Transferred(instance=locked, former_owner=owner, backups_given=(), backups_left=())
    if (workflow := await instance_workflows.running(transaction, locked.instance_id)) is not None:
        raise workflows.busy(locked, workflow)
    if is_new_owner:
        rules.check(locked.entry)
        await _check_no_paid_change(transaction, locked)
        await _check_attachments(transaction, locked.entry, owner=owner)
        await _check_name_is_free(transaction, locked.entry.name, owner=owner)
        await _leave_account(transaction, locked.entry)

    every_backup = await images.backups(transaction, locked.instance_id, of_any_owner=True)
    backups = [backup for backup in every_backup if backup.owner == former_owner]
    backups_given, backups_left = (backups, []) if with_backups else ([], backups)
    rules.check_backups(locked.entry, {backup.name: backup.volumes for backup in backups_given})

    async def edit(transaction: Transaction, spec: messages.InstanceSpec, held: Instance) -> None:
        await firewall_members.update_outdated_copies(transaction, spec)
        rules.clear_untransferred_fields(spec, keep_keys=keep_keys)
        if rules.keeps_order(held.entry, reference=reference) and held.entry.HasField("shop"):
            spec.shop.CopyFrom(held.entry.shop)  # the shop has moved the same order to another client
        spec.owner, spec.reference, spec.transferred_at_ms = owner, reference, now_ms
        entries.check_order(spec)
        changes.rewire(spec, held.state)  # refuses an unusable instance, and keeps a guest off that has shut down
        # A suspension that only followed the former owner's account ends.
        changes.resume_with_owner(spec, held.state)

    details = {"former_owner": former_owner, "backups": len(backups_given), "keep_keys": keep_keys}
    spec_before = locked.entry
    if is_new_owner:
        locked = await editing.change(caller, transaction, locked, edit, verb="transfer", details=details)
    elif backups_given:  # only backups change hands, so the spec stays and the audit log alone gets an entry
        await editing.record(
            caller, transaction, locked.entry, node_id=locked.node_id, verb="transfer", details=details
        )
    if backups_given:
        if not caller.over_quota:  # backups are in no spec, so `guards.quota` has not counted them
            await owners.check_quota(
                transaction, customer, await _extra_backup_quota(transaction, locked, backups_given)
            )
        await transfers.transfer_backups(transaction, locked.entry, former_owner=former_owner, keep_labels=keep_keys)
    if is_new_owner or backups_given:
        payload = {
            "instanceId": locked.instance_id,
            "name": locked.entry.name,
            "nodeId": locked.node_id,
            "owner": owner,
            "reference": locked.entry.reference,
            "formerOwner": former_owner,
            "formerReference": spec_before.reference if is_new_owner else "",
            "backups": len(backups_given),
            "by": caller.name,
            "why": caller.why,
        }
        await caller.context.announce(
            transaction, telemetry.EVENT_INSTANCE_TRANSFERRED, payload, node_id=locked.node_id
        )
    loses: Sequence[str] = ()
    if is_new_owner:
        loses = await _losses(caller, transaction, spec_before, locked.entry, backups=len(backups_left))
    return Transferred(
        instance=locked,
        former_owner=former_owner,
        backups_given=[backup.name for backup in backups_given],
        backups_left=[backup.name for backup in backups_left],
        loses=loses,
    )


async def _check_no_paid_change(transaction: Transaction, locked: Instance) -> None:
    if await orders.find_pending_change(transaction, locked) is not None:
        problem = f"instance {locked.entry.name} waits for a paid change, which a transfer would drop"
        fix = f"wait for it, or run `better-compute instances pending --cancel {locked.instance_id}`"
        raise conflict(Code.INSTANCE_BUSY, problem, fix)


async def _leave_account(transaction: Transaction, spec: messages.InstanceSpec) -> None:
    """Free an instance from the termination and the suspension of its former customer's account."""
    await shop_orders.end_backup_expiry(transaction, spec.instance_id)
    if spec.starts_at_resume:  # like any first start after a suspension
        await capacity.allow_start_without_free_memory(transaction, allocation_id=spec.allocation_id)


async def _check_attachments(transaction: Transaction, spec: messages.InstanceSpec, *, owner: str) -> None:
    """Refuse if the instance has something that cannot go to `owner`, such as a volume or a private ISO."""
    for kind in RECORDS:
        if check_transfer := kind.transfer:
            await check_transfer(transaction, spec, owner)


async def _extra_backup_quota(transaction: Transaction, instance: Instance, transferred: Sequence[Image]) -> Holding:
    """Return the quota that transferred backups use, beyond the backups that the order includes."""
    used = backup_rights.quota_used(await images.backups(transaction, instance.instance_id))
    included_left = max(instance.entry.shop.included_backups - used, 0)
    return Holding(backups=max(backup_rights.quota_used(transferred) - included_left, 0))


async def _losses(
    caller: Asker,
    transaction: Transaction,
    before: messages.InstanceSpec,
    after: messages.InstanceSpec,
    *,
    backups: int,
) -> list[str]:
    """Describe what the instance had before the transfer, and the new owner does not get."""
    ptr_names = await recovered_ptr_names.names_of(transaction, before)
    ptr_names += await recovered_ptr_names.names_of_extras(transaction, before)
    lost = [*losses.list_removed_items(before, after), *map(str, ptr_names)]
    if backups:
        lost.append(f"its backups ({backups}), which the former customer keeps (--with-backups transfers them)")
    had_image = await _may_use_source_image(caller, transaction, before)
    if had_image and not await _may_use_source_image(caller, transaction, after):
        lost.append(f"the use of {after.image.name}: a reinstall, or a recovery without a backup, needs another image")
    return [*lost, "its activity and graphs until now, which the new customer cannot read"]


async def _may_use_source_image(caller: Asker, transaction: Transaction, spec: messages.InstanceSpec) -> bool:
    """Return whether the spec's owner may still reinstall from the image that the instance was made from."""
    try:
        await reinstalls.find_source_backup_or_template(caller.context, transaction, spec)
    except Refused:
        return False
    return True


async def _set_reference(caller: Asker, transaction: Transaction, instance: Instance, reference: str) -> Instance:
    """Assign an instance to a shop's order. It stays with its customer, so it loses nothing."""

    async def edit(_: Transaction, spec: messages.InstanceSpec, held: Instance) -> None:
        spec.reference = reference
        entries.check_order(spec)
        changes.rewire(spec, held.state)  # refuses an unusable instance, and keeps a guest off that has shut down

    details = {"reference": reference, "former_reference": instance.entry.reference}
    return await editing.change(caller, transaction, instance, edit, verb="set-reference", details=details)


async def _check_name_is_free(transaction: Transaction, name: str, *, owner: str) -> None:
    for other, state in (await instances.named(transaction, name, owner=owner)).items():
        if state is not State.DELETING:
            whose = f"of {owner}" if owner else "without an owner"
            fix = "delete that first, or clone this one from a backup under another name and transfer the clone"
            raise conflict(Code.NAME_TAKEN, f"an instance {whose} is already named {name} ({other})", fix)
