"""Manage volumes that outlive instances, and undelete disks as such volumes. See docs/storage/volumes.md.

A request only changes a disk's row and an instance's spec. The pool controller and the host carry that out.

The `Asker` is the caller. `is_customer` means that it has a customer's token, and `acts_for_customer` also includes a
shop. The functions `hold` and `admit` take a lock, and `admit` also refuses an owner who may get nothing new. A
volume's `instance_id` is its last instance, even after a detach. An instance's `entry` is its spec.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from bettercompute import telemetry
from bettercompute.billing.quotas import Holding
from bettercompute.billing.tariff import POOL_VOLUME
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_CUSTOMER_VOLUMES
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, Reason, conflict, refuse
from bettercompute.services import owners
from bettercompute.services.customers.catalog import prices
from bettercompute.services.images import images
from bettercompute.services.instances import editing, labelling, rights, rows, shop_orders
from bettercompute.services.instances.editing import Asker
from bettercompute.services.storage import disks, volume_bills
from bettercompute.services.storage.snapshots import check_host_undoes_reverts, has_interrupted_revert
from bettercompute.store import catalog, customers, instances, pool_disks, pools
from bettercompute.store import volumes as stored
from bettercompute.store.customers import Customer
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.store.volumes import Volume
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import shown
from bettercompute.vms import changes, entries, labels
from bettercompute.vms.backups import snapshots
from bettercompute.vms.labels import UNLABELLED, LabelChange, TitleAndLabels
from bettercompute.vms.states import State
from bettercompute.vms.storage import volumes as rules

__all__: list[str] = []


async def create(
    asker: Asker,
    transaction: Transaction,
    name: str,
    *,
    size_bytes: int,
    owner: str,
    pool: str | None = None,
    instance: Instance | None = None,
    plan: str | None = None,
    labelled: TitleAndLabels = UNLABELLED,
    image: str = "",
) -> Volume:
    """Give an owner an empty volume, and attach it to `instance` if there is one.

    An empty `name` is derived from the title. With an `image`, a new instance can boot from it.
    """
    entries.check_owner(owner)
    if asker.is_customer and pool is not None:
        raise rights.provider_only_error(["pool"])
    if plan is not None and (pool is not None or instance is not None):
        raise refuse(Reason.BAD_REQUEST, "a plan only chooses the volume's storage", fix="leave it out here")
    size_bytes = entries.checked_disk(size_bytes, option="--size")
    customer = await owners.admit(transaction, owner)
    if image:
        source = await images.usable(transaction, image, owner=owner, store=asker.context.backup_store)
        if size_bytes < (least_bytes := source.disk_bytes or 0):
            problem = f"a volume of {format_size(size_bytes)} is smaller than image {image}"
            raise refuse(Reason.BAD_REQUEST, problem, fix=f"give it {format_size(least_bytes)} or more")
    # Without an explicit `pool`, take the instance's, or else the plan's, or else the only one.
    if instance is not None:
        instance = await rows.hold(transaction, instance)
        _check_accepts_volumes(instance)
        pool = pool or instance.entry.pool.name
    elif plan is not None:
        pool = await _pool_of_plan(transaction, plan, customer, is_customer=asker.is_customer)
    await stored.lock_pools(transaction)
    pool = pool or await _only_pool(transaction, customer, is_customer=asker.is_customer)
    await _check_scanned(transaction, pool)

    name = name or await _derive_name(asker, transaction, labelled.title, owner=owner)
    await _check_name_is_free(transaction, name, owner=owner)
    await _check_may_add_volume(asker, transaction, customer, instance, pool=pool, size_bytes=size_bytes)

    await disks.reserve(transaction, pool, size_bytes)
    volume_id = _new_id(asker)
    disk_id = await disks.add(
        asker.context, transaction, pool, size_bytes=size_bytes, owner=owner, volume_id=volume_id, volume_name=name
    )
    await stored.set_labels(transaction, volume_id, labelled)
    if image:
        await stored.set_boot_image(transaction, disk_id, image=image, awaits_image=True)
    volume = await _bill_and_announce(asker, transaction, volume_id, "create")
    return volume if instance is None else await attach(asker, transaction, volume, instance)


async def find(queries: Queries, text: str, *, owner: str | None) -> Volume:
    """Return an owner's volume by its id or its name. If `owner` is None, search all owners' volumes."""
    found = await stored.named(queries, text := text.strip().lower(), owner=owner)
    if not found:
        whose = f"{shown(owner)} has" if owner else "there is"
        raise refuse(Reason.NOT_FOUND, f"{whose} no volume {shown(text)}: `better-compute volumes list` shows them")
    if len(found) > 1 and found[0].volume_id != text:  # a match by id comes first, and wins
        raise conflict(Code.NAME_AMBIGUOUS, f"there are several volumes {text}", "add --owner, or give its id")
    return found[0]


async def attach(
    asker: Asker, transaction: Transaction, volume: Volume, instance: Instance, *, delete_with_instance: bool = False
) -> Volume:
    """Attach a detached volume to an instance with the same owner and pool. Repeating that changes nothing."""
    if instance.entry.owner != volume.owner:
        whose = f"of {volume.owner}" if volume.owner else "without an owner"
        raise conflict(Code.WRONG_STATE, f"volume {volume.name} is only for instances {whose}", "choose one of those")
    volume, locked = await _lock_volume(asker, transaction, volume, instance)
    assert locked is not None
    instance = locked
    if is_in_instance_spec(volume, instance):
        return volume
    _check_accepts_volumes(instance)
    await _check_attachable(transaction, volume, name=instance.entry.name, pool=instance.entry.pool.name)
    _check_has_content(volume)

    async def edit(transaction: Transaction, spec: messages.InstanceSpec, current: Instance) -> None:
        changes.check_usable(spec, current.state)
        _prepare_for_volume_change(spec, current.state)
        rules.attach(
            spec, current.state, volume_id=volume.volume_id, disk_id=volume.disk_id, size_bytes=volume.size_bytes
        )
        rules.disk_of(spec, volume.volume_id).delete_with_instance = delete_with_instance
        if await has_interrupted_revert(transaction, volume.disk_id):
            await check_host_undoes_reverts(transaction, current)
            snapshots.undo_interrupted_revert(spec)
        await pool_disks.change(transaction, [volume.disk_id], instance_id=spec.instance_id)
        await disks.attach(asker.context, transaction, spec, node_id=current.node_id, disk_ids=[volume.disk_id])

    await editing.change(asker, transaction, instance, edit, verb="attach-volume", details={"volume": volume.name})
    return await _bill_and_announce(asker, transaction, volume.volume_id, "attach")


async def attach_as_root_disk(
    asker: Asker, transaction: Transaction, volume: Volume, entry: messages.InstanceSpec, *, pool: str
) -> messages.PoolDisk:
    """Make a detached volume the root disk of a new instance, whose spec was drafted for it. Return that disk."""
    locked, _ = await _lock_volume(asker, transaction, volume, None)
    await _check_attachable(transaction, locked, name=entry.name, pool=pool)
    # The spec was drafted from the volume's size and image as they were before the lock.
    is_draft_outdated = locked.size_bytes != volume.size_bytes or locked.system_image != volume.system_image
    if is_draft_outdated:
        raise conflict(Code.CHANGED_MEANWHILE, f"volume {volume.name} has just been changed", "try again")
    if await has_interrupted_revert(transaction, locked.disk_id):
        snapshots.undo_interrupted_revert(entry)
    await pool_disks.change(transaction, [locked.disk_id], instance_id=entry.instance_id)
    await _bill_and_announce(asker, transaction, locked.volume_id, "attach")
    return messages.PoolDisk(
        disk_id=locked.disk_id,
        rebuilds=entry.rebuilds,
        filled=not locked.awaits_image,  # the host copies an OS image only into a disk that is not filled
        standalone=True,
    )


async def detach(asker: Asker, transaction: Transaction, volume: Volume) -> Volume:
    """Ask a host to unplug a volume. Nobody else gets it until that host has confirmed so, or is fenced."""
    volume, instance = await _lock_with_instance(asker, transaction, volume)
    if instance is None:
        return volume
    await _edit_instance_spec(
        asker,
        transaction,
        volume,
        instance,
        "detach",
        lambda spec, state: rules.detach(spec, state, volume_id=volume.volume_id),
    )
    return await _bill_and_announce(asker, transaction, volume.volume_id, "detach")


async def grow(asker: Asker, transaction: Transaction, volume: Volume, *, size_bytes: int) -> Volume:
    """Give a volume a larger size, which is billed from now on."""
    volume, instance = await _lock_with_instance(asker, transaction, volume)
    _check_data_available(volume)
    size_bytes = changes.grown(volume.size_bytes, size_bytes, option=f"volume {volume.name}")  # refuses to shrink
    if not (more_bytes := size_bytes - volume.size_bytes):
        return volume
    customer = await owners.hold(transaction, volume.owner)
    if asker.is_customer:
        await shop_orders.check_may_buy_storage(transaction, customer, instance.entry if instance else None)
    await _check_quota(asker, transaction, customer, more_bytes)
    await disks.reserve(transaction, volume.pool, more_bytes)
    await pool_disks.change(transaction, [volume.disk_id], size_bytes=size_bytes)
    if instance is not None:
        await _edit_instance_spec(
            asker,
            transaction,
            volume,
            instance,
            "grow",
            lambda spec, _: rules.grow(spec, volume_id=volume.volume_id, size_bytes=size_bytes),
        )
    return await _bill_and_announce(asker, transaction, volume.volume_id, "grow")


async def label(asker: Asker, transaction: Transaction, volume: Volume, change: LabelChange) -> Volume:
    """Change a volume's title and labels. Only the database has them."""
    volume, _ = await _lock_volume(asker, transaction, volume, None)
    after = change.applied_to(title=volume.title, labels=volume.labels)
    await stored.set_labels(transaction, volume.volume_id, after)
    await labelling.audit_label_change(asker, transaction, "volume", volume, after)
    return replace(volume, title=after.title, labels=after.labels)


async def transfer(asker: Asker, transaction: Transaction, volume: Volume, *, owner: str) -> Volume:
    """Give a detached volume to another owner, without its title and labels. The bill changes now."""
    entries.check_owner(owner)
    for name in sorted({volume.owner, owner}):  # two transfers in opposite directions must not deadlock
        await owners.hold(transaction, name)
    customer = await owners.admit(transaction, owner)
    await owners.check_known(transaction, owner)
    volume, _ = await _lock_volume(asker, transaction, volume, None)
    if volume.owner == owner:
        return volume
    _check_data_available(volume)
    await _check_detached(transaction, volume)
    _check_has_content(volume)
    if await stored.named(transaction, volume.name, owner=owner):
        raise conflict(Code.NAME_TAKEN, f"the new owner has a volume {volume.name} already", "delete that one first")
    await _check_quota(asker, transaction, customer, volume.size_bytes)
    await pool_disks.change(transaction, [volume.disk_id], owner=owner, instance_id="")
    await stored.delete_labels(transaction, volume.volume_id)
    return await _bill_and_announce(asker, transaction, volume.volume_id, "transfer", former_owner=volume.owner)


async def delete(asker: Asker, transaction: Transaction, volume: Volume) -> None:
    """Delete a detached volume. Its quota and its bill end now."""
    volume, _ = await _lock_volume(asker, transaction, volume, None)
    await _check_detached(transaction, volume)
    await disks.mark_deleted(transaction, [volume.disk_id])
    await stored.delete_labels(transaction, volume.volume_id)
    await volume_bills.sync_ledger(transaction, volume.volume_id)
    await _announce(asker, transaction, volume, "delete")


async def undelete(asker: Asker, transaction: Transaction, disk_id: str, *, name: str) -> Volume:
    """Turn a disk that was deleted in the last day into a volume of its last owner, if Ceph still has its data."""
    found = await stored.deleted(transaction, disk_id=disk_id)
    customer = await owners.admit(transaction, found[0].owner, also_suspended=True) if found else None
    await stored.lock_pools(transaction)
    # Read it again, because it may have changed before the pools were locked.
    if not found or await stored.deleted(transaction, disk_id=disk_id) != found:
        problem = (
            f"no pool keeps a deleted disk {shown(disk_id)}: `better-compute volumes deleted` shows those that are left"
        )
        raise refuse(Reason.NOT_FOUND, problem)
    [disk] = found
    await _check_scanned(transaction, disk.pool)
    await _check_name_is_free(transaction, name, owner=disk.owner)
    if any(not attachment.released for attachment in await pool_disks.attachments(transaction, disk_ids=[disk_id])):
        raise conflict(Code.IN_USE, f"a host has not released the disk {disk_id} yet", "wait until it has")
    # Only the quota is checked: the pool's space has included the deleted disk all along.
    await _check_quota(asker, transaction, customer, disk.size_bytes)
    # Give it a new id: clones share their volumes' ids, and the ledger needs a unique one.
    volume_id = _new_id(asker)
    await stored.set_id(transaction, disk_id, volume_id=volume_id)
    await pool_disks.change(transaction, [disk_id], instance_id="", volume_name=name, deleted=False)
    return await _bill_and_announce(asker, transaction, volume_id, "undelete")


async def pool_to_quote(queries: Queries, plan: str | None, *, owner: str | None) -> str:
    """Return the pool whose price applies to a new volume, or an empty string if all pools have the same price.

    `owner` is the calling customer.
    """
    customer = None if owner is None else await customers.find(queries, owner)
    if plan is not None:
        return await _pool_of_plan(queries, plan, customer, is_customer=owner is not None)
    if not any(key.startswith(POOL_VOLUME) for key in await prices(queries)):
        return ""
    return await _only_pool(queries, customer, is_customer=owner is not None, fix="name an instance or a plan")


def is_in_instance_spec(volume: Volume, instance: Instance) -> bool:
    """Return whether an instance's spec lists a volume, and the instance is not deleted."""
    spec = instance.entry
    return spec.state != messages.INSTANCE_STATE_DELETED and volume.volume_id in rules.standalone_ids(spec)


async def _lock_volume(
    caller: Asker, transaction: Transaction, volume: Volume, instance: Instance | None
) -> tuple[Volume, Instance | None]:
    """Lock the owner, the instance's host and the pools. Return the volume and the instance as they are then."""
    customer = await owners.hold(transaction, volume.owner)
    if caller.is_customer:
        owners.check_active(customer, only_deletes=caller.only_deletes)
    if instance is not None:
        instance = await rows.hold(transaction, instance)
    await stored.lock_pools(transaction)
    await _check_scanned(transaction, volume.pool)
    if (locked := await stored.get(transaction, volume.volume_id)) is None:
        raise refuse(Reason.NOT_FOUND, f"volume {volume.name} has just been deleted: create another")
    if locked.owner != volume.owner:
        raise refuse(Reason.NOT_FOUND, f"volume {volume.name} has just been transferred: use another")
    return locked, instance


async def _lock_with_instance(
    caller: Asker, transaction: Transaction, volume: Volume
) -> tuple[Volume, Instance | None]:
    """Lock a volume, and return it with the instance whose spec lists it, if any."""
    last_instance = await instances.get(transaction, volume.instance_id) if volume.instance_id else None
    locked, instance = await _lock_volume(caller, transaction, volume, last_instance)
    has_another_instance = bool(locked.instance_id) and locked.instance_id != volume.instance_id
    if has_another_instance:  # whose host is not locked
        raise conflict(Code.CHANGED_MEANWHILE, f"volume {volume.name} has just been attached", "try again")
    if instance is not None and is_in_instance_spec(locked, instance):
        return locked, instance
    return locked, None


async def _edit_instance_spec(
    caller: Asker,
    transaction: Transaction,
    volume: Volume,
    instance: Instance,
    verb: str,
    apply: Callable[[messages.InstanceSpec, State], None],
) -> None:
    """Store the instance's spec as `apply` changes it. `verb` names the change in the audit log."""

    async def edit(_: Transaction, spec: messages.InstanceSpec, current: Instance) -> None:
        _prepare_for_volume_change(spec, current.state)
        apply(spec, current.state)

    await editing.change(caller, transaction, instance, edit, verb=f"{verb}-volume", details={"volume": volume.name})


def _prepare_for_volume_change(spec: messages.InstanceSpec, state: State) -> None:
    """Refuse an unusable instance, but not a lost one. Keep the new spec from starting a guest that has shut down."""
    changes.rewire(spec, state)


def _check_accepts_volumes(instance: Instance) -> None:
    if not (spec := instance.entry).pool.name:
        raise conflict(
            Code.WRONG_STATE,
            f"instance {spec.name} has local disks, so it takes only volumes that are deleted with it",
            f"add one with `better-compute instances set {spec.name} --volume SIZE`, or migrate it into a pool",
            customer_fix="add one to the instance itself, or choose another instance",
        )


async def _check_attachable(queries: Queries, volume: Volume, *, name: str, pool: str) -> None:
    _check_data_available(volume)
    if pool != volume.pool:
        raise conflict(
            Code.WRONG_STATE,
            f"volume {volume.name} is in the pool {volume.pool}, and instance {name} is not",
            "choose an instance of its pool",
            for_customer=f"{name} cannot reach volume {volume.name}: choose another instance",
        )
    await _check_detached(queries, volume)


def _check_has_content(volume: Volume) -> None:
    """Refuse a volume that was created from an image, but into which no host has copied that image yet."""
    if volume.awaits_image:
        problem = f"volume {volume.name} gets its image only at its first boot"
        raise conflict(Code.WRONG_STATE, problem, "first create an instance that boots from it")


async def _check_detached(queries: Queries, volume: Volume) -> None:
    last_instance = await instances.get(queries, volume.instance_id) if volume.instance_id else None
    if last_instance is not None and is_in_instance_spec(volume, last_instance):
        fix = f"first run `better-compute volumes detach {volume.name} --wait 1m`"
        problem = f"volume {volume.name} is attached to {last_instance.entry.name}"
        raise conflict(Code.IN_USE, problem, fix, customer_fix="detach it first")
    if any(not attachment.released for attachment in await pool_disks.attachments(queries, disk_ids=[volume.disk_id])):
        raise conflict(Code.IN_USE, f"volume {volume.name} is still being detached", "wait until it is detached")


async def _check_scanned(queries: Queries, pool: str) -> None:
    # `unscanned`: the database was restored, and has not adopted the storage agents' records yet.
    if (await disks.find(queries, pool)).unscanned:
        raise conflict(
            Code.DATABASE_RESTORED,
            f"the database was restored, and may have forgotten volumes of the pool {pool}",
            f"let an admin run `better-compute pools scan {pool}`",
            for_customer="volumes cannot change yet after an outage: try again later",
        )


async def _derive_name(caller: Asker, queries: Queries, title: str, *, owner: str) -> str:
    names = labels.generate_candidate_names(title, noun="volume", random_bytes=caller.context.world.ids.random_bytes)
    name = next(names)
    while await stored.named(queries, name, owner=owner):
        name = next(names)
    return name


async def _check_name_is_free(queries: Queries, name: str, *, owner: str) -> None:
    if await stored.named(queries, name, owner=owner):
        raise conflict(Code.NAME_TAKEN, f"there is a volume {name} already", "choose another name, or delete it first")


def _check_data_available(volume: Volume) -> None:
    """Refuse an undeleted volume whose data is not back from the pool's trash."""
    was_undeleted_too_late = volume.problem == disks.ALREADY_REMOVED_MESSAGE
    if was_undeleted_too_late:
        raise conflict(Code.WRONG_STATE, f"the data of volume {volume.name} is lost", "delete it")
    if volume.is_returning:
        raise conflict(Code.WRONG_STATE, f"volume {volume.name} is still being undeleted", "wait until it is detached")


async def _check_may_add_volume(
    caller: Asker,
    transaction: Transaction,
    customer: Customer | None,
    instance: Instance | None,
    *,
    pool: str,
    size_bytes: int,
) -> None:
    """Refuse a volume that the customer may not buy, or that exceeds its quota or the limits on volumes."""
    if caller.is_customer:
        await shop_orders.check_may_buy_storage(transaction, customer, instance.entry if instance else None)
    await _check_quota(caller, transaction, customer, size_bytes)
    if caller.acts_for_customer and customer is not None:
        await _check_customer_limits(transaction, pool, customer)


async def _check_quota(caller: Asker, transaction: Transaction, customer: Customer | None, more_bytes: int) -> None:
    if not caller.over_quota:  # `over_quota` is the permission to exceed it
        await owners.check_quota(transaction, customer, Holding(disk_bytes=more_bytes))


async def _check_customer_limits(queries: Queries, pool: str, customer: Customer) -> None:
    if await stored.count(queries, customer.name) >= MAX_CUSTOMER_VOLUMES:
        problem = f"an account can have {MAX_CUSTOMER_VOLUMES} volumes"
        raise conflict(Code.LIMIT_REACHED, problem, f"delete one, or {ASK_PROVIDER}")
    await disks.check_recent_deletion_limit(queries, pool, customer)


async def _pool_of_plan(queries: Queries, name: str, customer: Customer | None, *, is_customer: bool) -> str:
    is_offered = not is_customer or (customer is not None and name in customer.plans)
    plan = await catalog.plan(queries, name) if is_offered else None
    if plan is None or not plan.pool:
        problem = f"there is no plan {shown(name)} with volumes that outlive an instance"
        raise refuse(Reason.BAD_REQUEST, problem, fix="name another plan")
    return plan.pool


async def _only_pool(queries: Queries, customer: Customer | None, *, is_customer: bool, fix: str = "") -> str:
    """Return the pool of a volume for which no pool, instance or plan is named. Refuse unless exactly one fits.

    The candidates are the pools of the customer's plans. If there is none, the provider may use any pool.
    """
    plans = [await catalog.plan(queries, name) for name in (customer.plans if customer else ())]
    names = sorted({plan.pool for plan in plans if plan and plan.pool})
    if not names and not is_customer:
        names = [pool.name for pool in await pools.list_all(queries)]
    if len(names) == 1:
        return names[0]
    if names:
        problem = "there are several storage pools"
        fix = fix or f"give --instance, or --pool with one of {', '.join(names[:10])}"
        for_customer = "your plans have several kinds of storage: name the instance or the plan that the volume is for"
        raise refuse(Reason.BAD_REQUEST, problem, code=Code.NAME_AMBIGUOUS, fix=fix, for_customer=for_customer)
    raise conflict(
        Code.WRONG_STATE,
        "a volume needs a storage pool",
        "`better-compute pools add` adds one",
        for_customer=f"none of your plans has volumes that outlive an instance: {ASK_PROVIDER}",
    )


def _new_id(caller: Asker) -> str:
    return f"vol-{caller.context.world.ids.random_bytes(rules.ID_BYTES).hex()}"


async def _bill_and_announce(
    caller: Asker, transaction: Transaction, volume_id: str, verb: str, *, former_owner: str | None = None
) -> Volume:
    """Update the changed volume's bill, announce and audit the change, and return the volume."""
    volume = await stored.get(transaction, volume_id)
    assert volume is not None, "its pool is locked"
    await volume_bills.sync_ledger(transaction, volume_id)
    await _announce(caller, transaction, volume, verb, former_owner=former_owner)
    return volume


async def _announce(
    caller: Asker, transaction: Transaction, volume: Volume, verb: str, *, former_owner: str | None = None
) -> None:
    instance_id = volume.instance_id if verb in {"attach", "detach"} else None
    payload = {"volumeId": volume.volume_id, "name": volume.name, "owner": volume.owner, "sizeBytes": volume.size_bytes}
    payload |= {"request": verb, "instanceId": instance_id, "by": caller.name}
    details = {key: getattr(volume, key) for key in ("volume_id", "disk_id", "owner", "pool", "size_bytes")}
    if former_owner is not None:
        payload["formerOwner"] = details["former_owner"] = former_owner
    await caller.context.announce(transaction, telemetry.EVENT_VOLUME_CHANGED, payload)
    await caller.context.record(
        transaction, actor=caller.name, action=f"volume.{verb}", target=f"volume/{volume.name}", details=details
    )
