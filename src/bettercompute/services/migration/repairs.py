"""Recover an instance on another host, from a backup or an image, when its host is offline or has lost its disks.

Only an operator starts a recovery; the command is `repair`. Nothing is destroyed: the old allocation becomes the
stopped instance `NAME-old`. A recovery is one transaction, because it waits for no host. Pooled instances are not
recovered here: they restart elsewhere once their host is fenced. See docs/vms/lost-hosts.md.

An *adoption* is the special case in which the target host already has the instance, from a migration or recovery that a
database restore has lost. Its plan has no `demand`. An instance `awaits_host` if it has left its recorded host for one
that the restored database does not know yet. A host's `statement` is its newest report with a verified signature.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from bettercompute.capacity.placement import NETWORK, NO_PORTS, Demand
from bettercompute.errors import Refused
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.frames import ProtocolError
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.protocol.validation import validate_message
from bettercompute.services.backups import chains
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.services.images import guest_systems, image_urls, images
from bettercompute.services.instances import drafts, editing, guards, rebuilds, reinstalls, workflows
from bettercompute.services.instances.drafts import System
from bettercompute.services.migration import departures, losses, pool_moves, relocation
from bettercompute.services.migration.relocation import Destination
from bettercompute.services.network import (
    address_changes,
    contests,
    networks,
    ports,
    private_networks,
    recovered_ptr_names,
)
from bettercompute.services.secrets.references import STORED_SCHEME, instance_prefix
from bettercompute.store import backups as streamed_backups
from bettercompute.store import controller_runs, instance_workflows, instances
from bettercompute.store import images as stored_images
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.images import Image
from bettercompute.store.instances import Instance
from bettercompute.store.private_networks import nameservers_of
from bettercompute.vms import changes, entries, handover, sections
from bettercompute.vms import losses as spec_losses
from bettercompute.vms.backups import kept_guests
from bettercompute.vms.guest import hardware, withheld_user_data
from bettercompute.vms.guest.guest_options import NO_OPTIONS
from bettercompute.vms.images import licences
from bettercompute.vms.network import blocks, floating
from bettercompute.vms.sections import Learned
from bettercompute.vms.states import MOVED_AWAY, State
from bettercompute.vms.storage import pool_disks

__all__ = ["Plan", "carry_out", "plan"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """What a repair does."""

    node_id: str
    entry: messages.InstanceSpec
    """The instance as it will be, except for its allocation and IP addresses."""
    demand: Demand | None
    """None: the host has the instance already, with exactly this spec."""
    backup_at_ms: int | None = None
    keeps_address: bool
    loses: Sequence[str] = ()
    """Descriptions of what the instance loses, for the operator."""
    old_name: str
    """The name of the instance that remains on the old host. Empty: none remains."""
    warnings: Sequence[str] = ()
    has_new_cloud_init_id: bool = False
    """Whether the root disk, or that of an earlier backup, was set up under another instance id."""


async def plan(
    context: ServiceContext,
    transaction: Transaction,
    instance: Instance,
    destination: Destination,
    *,
    image: str | None = None,
    host_is_off: bool = False,
    network: str | None = None,
) -> Plan:
    """Return what a repair would do, or refuse it. Nothing is changed.

    With `network`, the instance gets new IP addresses from that network.
    """
    spec = instance.entry
    if (other := await instance_workflows.running(transaction, instance.instance_id)) is not None:
        raise workflows.busy(instance, other)
    old_name = await relocation.free_name(transaction, spec, "old")
    # `given_up`: its host was declared lost.
    is_offline = instance.host_away_since_ms is not None or instance.given_up
    # Any host can report any instance. So adopt another host's copy only if the recorded host is offline, or agrees
    # that it no longer has the instance.
    is_missing = await _is_missing_from_host(transaction, instance, is_offline=is_offline)
    reported = await _reported_spec(transaction, instance, destination.node_id) if is_missing and not image else None
    if reported is not None and destination.node_id is not None and instance.state is not State.DELETING:
        return await _plan_adoption(transaction, instance, reported, node_id=destination.node_id, old_name=old_name)
    _check_needs_recovery(instance, is_offline=is_offline)
    source = await _find_source_image(context, transaction, instance, image, destination)
    system = await guest_systems.find(transaction, source, NO_OPTIONS, owner=spec.owner)
    repaired = _reinstalled(spec, system, now_ms=await controller_runs.now_ms(transaction))
    if source is None:
        await image_urls.refresh_urls(transaction, repaired, None)
    # A connected host that has lost the disks, as after a reinstall of its system, may take the instance again.
    avoid = [instance.node_id] if is_offline else []
    old_guest_may_run = is_offline and not host_is_off
    keeps_address = not old_guest_may_run and not network
    if network:
        _check_can_change_network(spec, host_is_off=host_is_off)
        # Placement goes by this name. `carry_out` replaces the rest of the NIC.
        repaired.networks[0].name = network
    destination = replace(destination, new_ports=True, is_down=True, new_addresses=not keeps_address)
    needed = await _demand(transaction, repaired, destination, avoid=avoid, has_ports=bool(spec.ports))
    if network:
        for_network = await networks.capabilities_for(transaction, network, imported=spec.networks[0].imported)
        needed = replace(needed, capabilities=(*needed.capabilities, *for_network))
    node_id = await _choose_host(transaction, repaired, needed)
    if not keeps_address:
        await _prepare_for_new_addresses(transaction, repaired, old_node_id=instance.node_id, node_id=node_id)
    if repaired.networks[0].name != spec.networks[0].name:
        await _check_new_network_fits(transaction, repaired, node_id=node_id)
    # New addresses change cloud-init's instance id, unless the step above has pinned it in `original_addresses`.
    has_new_id = not (keeps_address or repaired.original_addresses)
    has_new_id |= image is not None and reinstalls.is_backup_of_another(source, spec)
    await reinstalls.withhold_or_release_user_data(transaction, repaired, source, has_new_id=has_new_id)
    backup_at_ms = await _begun_at_ms(transaction, source) if source is not None and source.backup_of else None
    kept_addresses = set(blocks.public_leases(spec))
    if not keeps_address:
        kept_addresses.difference_update(floating.first_leases(spec))
    sample_leases = await recovered_ptr_names.smallest_leases(transaction, repaired)
    lost_ptr_names, ptr_warnings = (
        ([], [])
        if keeps_address
        else await recovered_ptr_names.predict_losses_and_warnings(transaction, spec, sample_leases)
    )
    return Plan(
        node_id=node_id,
        entry=repaired,
        demand=needed,
        backup_at_ms=backup_at_ms,
        keeps_address=keeps_address,
        loses=[
            *handover.losses(repaired, backup_at_ms=backup_at_ms, keeps_address=keeps_address),
            *spec_losses.list_removed_items(spec, repaired),
            *lost_ptr_names,
        ],
        old_name=old_name,
        warnings=[
            *blocks.recovery_warnings(spec, keeps_address=keeps_address),
            *await contests.warnings(transaction, kept_addresses, node_id=node_id),
            *await _warn_of_unrecovered_data(transaction, repaired, source),
            *ptr_warnings,
        ],
        has_new_cloud_init_id=has_new_id,
    )


async def carry_out(
    context: ServiceContext, transaction: Transaction, instance: Instance, planned: Plan, *, asked_by: str
) -> None:
    """Repair an instance as planned in this transaction, which must hold no host's lock yet."""
    locked = await relocation.hold(transaction, instance, planned.node_id)
    planned_for = (instance.state, instance.given_up, instance.host_away_since_ms)
    if (locked.state, locked.given_up, locked.host_away_since_ms) != planned_for:
        problem = f"the host of {locked.entry.name} has just changed its state"
        raise conflict(Code.CHANGED_MEANWHILE, problem, "look again")
    if (other := await instance_workflows.running(transaction, locked.instance_id)) is not None:
        raise workflows.busy(locked, other)
    spec, node_id = planned.entry, planned.node_id
    old = await rebuilds.with_unreported_rebuild_undone(transaction, locked)
    is_adoption = planned.demand is None

    # Allocate capacity on the new host, or adopt the allocation that it reports.
    if planned.demand is not None:
        allocation_id = context.world.ids.uuid7()
        spec = await relocation.take_room(
            transaction, spec, planned.demand, node_id=node_id, allocation_id=allocation_id
        )
        lost_at_ms = locked.state_since_ms if locked.state is State.LOST else 0
        await relocation.adapt_spec_to_new_host(
            transaction, spec, hardware.machine_uuid(locked.entry), node_id=node_id, lost_at_ms=lost_at_ms
        )
        await chains.admit(transaction, spec.image, node_id=node_id)
    elif await room.adopt(transaction, node_id, spec):
        await room.set_state(transaction, spec.allocation_id, "active")
        if locked.awaits_host:
            await departures.prepare_hostless_for_adoption(transaction, locked, spec)
        await departures.waive_outage(transaction, locked, spec, node_id=node_id)
    else:
        problem = f"{node_id} reports {spec.name} with another host's allocation"
        raise conflict(Code.HOST_UNSUITABLE, problem, "leave out --node")

    if not planned.keeps_address:
        if not is_adoption:
            await networks.replace_nic_addresses(transaction, spec, spec.networks[0].name, node_id=node_id)
            kept_guests.record_address_change(spec, had=locked.entry.networks[0])
            if spec.networks[0].name != locked.entry.networks[0].name:
                address_changes.check_rest_fits(spec, await nameservers_of(transaction, node_id))
            # The new NIC has its network's name servers, over which those of a private subnet take precedence.
            await private_networks.set_spec_nameservers(transaction, spec)
        # The old guest may still run, so its addresses pass to NAME-old within this transaction.
        await networks.release(transaction, spec.instance_id)
        await networks.adopt(transaction, spec)

    # Store the instance's new spec.
    if not is_adoption:
        await contests.flag_new_contested_addresses(transaction, spec, node_id=node_id)
        caller = editing.make_system_caller(context, asked_by, overrules=guards.RELOCATION)
        await editing.write(caller, transaction, spec, before=locked, node_id=node_id)
    else:
        adopted = Learned(entry=spec, adopted=True)
        await editing.store_reported_instances(
            context, transaction, [adopted], node_id=node_id, before={spec.instance_id: locked}, by=asked_by
        )
        await room.mark(transaction, [node_id])  # queues the host for the controller
    if not planned.keeps_address:
        await recovered_ptr_names.copy_ptr_names(
            editing.make_system_caller(context, asked_by), transaction, locked.entry, spec
        )

    # Keep or delete the old allocation.
    if planned.old_name:
        await relocation.set_aside(
            context,
            transaction,
            old,
            name=planned.old_name,
            takes_addresses=not planned.keeps_address,
            now_ms=await controller_runs.now_ms(transaction),
            created_by=asked_by,
        )
    elif locked.state is not State.DELETED and not locked.awaits_host:
        now_ms = await controller_runs.now_ms(transaction)
        await relocation.discard_old_allocation(context, transaction, locked, now_ms=now_ms, created_by=asked_by)
    await context.record(
        transaction,
        actor=asked_by,
        action="instance.repair",
        target=f"instance/{spec.name}",
        details={
            "instance_id": spec.instance_id,
            "owner": spec.owner,
            "from": locked.node_id,
            "to": node_id,
            "image": spec.image.name,
            "keeps_address": planned.keeps_address,
            withheld_user_data.NEW_ID_DETAIL: planned.has_new_cloud_init_id,
            "old_name": planned.old_name,
        },
        node_ids=sorted({locked.node_id, node_id}),
    )


async def _is_missing_from_host(transaction: Transaction, instance: Instance, *, is_offline: bool) -> bool:
    """Return whether the recorded host is offline or lacks the instance. For a pooled one, only its keys decide."""
    if pool_disks.is_pooled(instance.entry):
        return not await pool_moves.has_keys(transaction, instance.entry.allocation_id)
    return is_offline or instance.state in (State.LOST, State.DELETED) or instance.reason == MOVED_AWAY


async def _plan_adoption(
    transaction: Transaction, instance: Instance, found: messages.InstanceSpec, *, node_id: str, old_name: str
) -> Plan:
    """Plan to adopt the copy that a host reports, after a migration or recovery that the database has forgotten."""
    spec = instance.entry
    leaves_no_old_disks = instance.state is State.DELETED or pool_disks.is_pooled(spec) or instance.awaits_host
    warning = (
        f"its disks on {instance.node_id}: it gets those that {node_id} says it has, and that host "
        "gets its user data and password. That is right only if you had migrated or recovered it there"
    )
    keeps_address = found.networks == spec.networks
    leases = floating.public_leases(found)
    lost_ptr_names, ptr_warnings = (
        ([], []) if keeps_address else await recovered_ptr_names.predict_losses_and_warnings(transaction, spec, leases)
    )
    return Plan(
        node_id=node_id,
        entry=found,
        demand=None,
        keeps_address=keeps_address,
        loses=[warning, *spec_losses.list_removed_items(spec, found), *lost_ptr_names],
        warnings=ptr_warnings,
        old_name="" if leaves_no_old_disks else old_name,
        has_new_cloud_init_id=not keeps_address,
    )


def _check_needs_recovery(instance: Instance, *, is_offline: bool) -> None:
    """Refuse an instance that is deleted, or whose data can be reached in another way."""
    spec, name = instance.entry, instance.entry.name
    is_pooled = pool_disks.is_pooled(spec)
    if instance.state in (State.DELETING, State.DELETED):
        problem = f"instance {name} was deleted"
        raise conflict(Code.WRONG_STATE, problem, "create another, with one of its backups as --image")
    if instance.state is State.IMPORTING:
        problem = f"instance {name} is being imported, so its source still has all its data"
        raise conflict(Code.WRONG_STATE, problem, "delete it, and import it again")
    if is_pooled and is_offline:
        raise relocation.fence_required_error(instance)
    if is_pooled:
        problem = f"instance {name} needs no recovery, because its disks are in pool {spec.pool.name}"
        fix = f"`better-compute instances move {name} --no-live` boots it on another host with all its data"
        raise conflict(Code.NOTHING_TO_DO, problem, fix)
    if not is_offline and instance.state is not State.LOST:
        problem = f"instance {name} needs no recovery, because {instance.node_id} is connected and has its disks"
        fix = f"`better-compute instances move {name}` takes it elsewhere with all its data; {losses.HOST_DOWN_HINT}"
        raise conflict(Code.NOTHING_TO_DO, problem, fix)


async def _prepare_for_new_addresses(
    queries: Queries, repaired: messages.InstanceSpec, *, old_node_id: str, node_id: str
) -> None:
    """Refuse if the network has no free address. Otherwise decide whether the guest keeps cloud-init's instance id."""
    if exhausted := await networks.why_exhausted(queries, repaired.networks[0].name):
        raise refuse(Reason.NO_ROOM, f"{exhausted}; or turn {old_node_id} off, and add --host-is-off")
    # Also in a recovery from an image, because an earlier backup may be restored later.
    if await _can_keep_cloud_init_id(queries, repaired, node_id=node_id):
        handover.keep_cloud_init_id(repaired)
    else:
        repaired.ClearField("original_addresses")  # only a new id makes the guest configure its new addresses


def _check_can_change_network(spec: messages.InstanceSpec, *, host_is_off: bool) -> None:
    if host_is_off:
        problem = "--host-is-off keeps the IP addresses, and --network replaces them"
        raise refuse(Reason.BAD_REQUEST, problem, fix="leave one out")
    if spec.private_only:
        problem = f"instance {spec.name} is private-only, so it has addresses only in its private networks"
        raise conflict(Code.NETWORK_MISMATCH, problem, "leave out --network")


async def _check_new_network_fits(queries: Queries, repaired: messages.InstanceSpec, *, node_id: str) -> None:
    """Let a dry run refuse a network that `carry_out` would refuse once it has leased the addresses."""
    preview = messages.InstanceSpec.FromString(repaired.SerializeToString())
    await ports.follow(queries, preview, node_id=node_id)  # drops the ports that the new host has no space for
    preview.networks[0].CopyFrom(await networks.preview_nic(queries, repaired.networks[0].name, node_id=node_id))
    address_changes.check_network_fits(preview, await nameservers_of(queries, node_id))


async def _choose_host(queries: Queries, spec: messages.InstanceSpec, needed: Demand) -> str:
    """Return the next host. If a network excludes some hosts, the refusal says how to leave that network."""
    try:
        return await relocation.choose(queries, spec, needed)
    except Refused as refused:
        if spec.private_only or NETWORK not in (await room.preview(queries, needed)).against:
            raise
        fix = f"if {spec.networks[0].name} reaches no other host, give --network with one that does"
        if spec.floating_addresses:
            unassign = f"`better-compute addresses unassign {spec.floating_addresses[0].name}`"
            fix += f"; if a floating IP reaches none, first run {unassign}"
        raise refuse(Reason.NO_ROOM, refused.message, fix=fix) from None


async def _demand(
    transaction: Transaction,
    repaired: messages.InstanceSpec,
    destination: Destination,
    *,
    avoid: Sequence[str],
    has_ports: bool,
) -> Demand:
    """Return what the recovered instance needs of its next host."""
    needed = await relocation.demand(transaction, repaired, destination, avoid=avoid)
    needed = await room.demand_with_image_size(transaction, needed, repaired.image)
    # If no host has free ports, the instance is recovered without them.
    if has_ports and not (await room.preview(transaction, needed)).fits:
        # `only` has pairs of a rejection reason and the hosts that it spares. Drop the pair for free ports.
        needed = replace(needed, only=tuple(condition for condition in needed.only if condition[0] != NO_PORTS))
    return needed


async def _can_keep_cloud_init_id(queries: Queries, spec: messages.InstanceSpec, *, node_id: str) -> bool:
    """Return whether the guest would get its new IP addresses on this host without a new instance id."""
    if handover.needs_new_id_for_new_address(spec):
        return False
    return await room.claims(queries, node_id, capabilities.INSTANCE_ADDRESS_CHANGE)


async def _begun_at_ms(transaction: Transaction, backup: Image) -> int:
    """Return when a backup began, which is the moment that its disks show. Only streamed backups record that."""
    record = (await streamed_backups.of_images(transaction, [backup.name])).get(backup.name)
    return backup.created_at_ms if record is None else record.order.asked_at_ms


async def _find_source_image(
    context: ServiceContext, transaction: Transaction, instance: Instance, name: str | None, destination: Destination
) -> Image | None:
    """Return the named image, or else the newest sound backup. None: the image that the instance was made from."""
    spec = instance.entry
    # The token's scope limits only an image that the caller has named, not the instance's own backups.
    labels = () if name is None else destination.scope
    if name is None and (backups := await stored_images.backups(transaction, instance.instance_id)):
        backup = await _best_backup(transaction, backups)
        name = backup.name
        # Let the operator choose: the rebuild may have been meant to wipe the disk, but this backup may be the only
        # copy of the volumes.
        if backup.created_at_ms < changes.rebuilt_at_ms(spec) and backup.sha256 != spec.image.sha256:
            raise conflict(
                Code.IMAGE_UNUSABLE,
                f"instance {spec.name} was rebuilt from {spec.image.name} after its newest backup, which would "
                "bring the earlier disk back",
                f"choose with --image {name} or --image {spec.image.name}",
            )
    if name is None:
        return await reinstalls.find_source_backup_or_template(context, transaction, spec)
    return await images.usable(transaction, name, owner=spec.owner, store=context.backup_store, labels=labels)


async def _best_backup(transaction: Transaction, newest_first: Sequence[Image]) -> Image:
    """Return the newest backup, preferring an undamaged one, and then one that is not limited to the root disk."""
    records = await streamed_backups.of_images(transaction, [backup.name for backup in newest_first])
    damaged = {name for name, record in records.items() if record.damage}
    root_only = {name for name, record in records.items() if record.order.root_only}
    return min(newest_first, key=lambda backup: (backup.name in damaged, backup.name in root_only))


def _reinstalled(spec: messages.InstanceSpec, system: System, *, now_ms: int) -> messages.InstanceSpec:
    """Return the spec after a reinstall on a host that has none of its disks.

    A backup's volume is restored only if the instance still has that volume.
    """
    source = system.source
    remade = handover.later(spec, now_ms=now_ms, state=spec.state)
    remade.protected = False  # the reinstall would refuse a protected instance, although its old disks are kept
    drafts.reinstall(remade, State.STOPPED, system)
    remade.protected = spec.protected
    if source is not None and source.backup_of and not spec.HasField("rescue_image"):
        remade.password_ref = spec.password_ref  # the backup may be older than the last change of the password
    handover.make_from(remade, {})  # the new host creates every disk; no volume has an image yet
    licences.reset_to_image_licences(remade)
    if source is not None:
        present = {volume.volume_id for volume in remade.volumes}
        changes.restore_volumes(remade, [saved for saved in source.volumes if saved.volume_id in present])
        remade.root_disk_bytes = entries.checked_disk(max(remade.root_disk_bytes, source.disk_bytes or 0))
    return remade


async def _warn_of_unrecovered_data(
    queries: Queries, repaired: messages.InstanceSpec, source: Image | None
) -> list[str]:
    """Return warnings about data that is backed up, but not recovered."""
    if source is not None and source.backup_of:
        absent = {volume.volume_id for volume in source.volumes} - {volume.volume_id for volume in repaired.volumes}
        fix = f"`better-compute instances rebuild {repaired.name} --image {source.name} --volumes` adds it"
        return [
            f"the backup's volume {volume_id} is left out, because the instance lacks it: {fix}"
            for volume_id in sorted(absent)
        ]
    backups = await stored_images.backups(queries, repaired.instance_id, of_any_owner=True)
    kept = [backup.name for backup in backups if backup.owner != repaired.owner]
    fix = "to recover from it, first repeat the transfer with --with-backups"
    return [f"its former customer has kept backup {kept[0]}: {fix}"] if kept else []


async def _reported_spec(queries: Queries, instance: Instance, node_id: str | None) -> messages.InstanceSpec | None:
    """Return the spec that a host reports, after a migration or recovery that the database has forgotten."""
    host = None if node_id is None else await instances.host(queries, node_id, condition="")
    if node_id is None or host is None or host.statement is None:
        return None
    try:
        validate_message(host.statement)
    except ProtocolError:
        return None
    for status in host.statement.instances:
        if status.instance_id != instance.instance_id or await instances.has_allocation(queries, status.allocation_id):
            continue
        prefix = STORED_SCHEME + instance_prefix("{}")  # a template: `read_report` fills in the instance's id
        reading = sections.read_report([status], {}, node_id=node_id, now_ms=host.now_ms, secret_prefix=prefix)
        for item in reading.learned:
            # Only the storage agents' records say who has a pooled disk.
            if pool_disks.is_pooled(item.entry) and not await pool_moves.is_only_attached_allocation(
                queries, item.entry, node_id=node_id
            ):
                continue
            if item.entry.owner == instance.entry.owner and item.entry.state != messages.INSTANCE_STATE_DELETED:
                return item.entry
    return None
