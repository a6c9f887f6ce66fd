"""Change and delete instances. A request writes the spec; the controller sends it to the host.

Every rule of a request is checked here, so that all APIs share it. Every function runs in the caller's transaction and
may be repeated in another. See docs/vms/instance-states.md.

In the `edit` callbacks, `held` is the stored instance, read under its host's lock, and `entry` or `spec` is the new
spec that the callback modifies.

`asker` is the caller. A *shop* is an external billing system, and `spec.shop` records what it has sold. `claims` and
`check_claims` test whether a host's daemon has a capability.

`held.shown_state` is the state that users see, in which a change without a restart is not `starting` or `stopping`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Final

from bettercompute.capacity.placement import Demand, demand_of
from bettercompute.errors import Unavailable
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, Reason, conflict, refuse
from bettercompute.services import owners, saved_keys
from bettercompute.services.backups import planned_backups
from bettercompute.services.capacity import room
from bettercompute.services.customers import catalog
from bettercompute.services.images import guest_systems, image_urls, images, restored_licences
from bettercompute.services.instances import editing, rights, sales, shop_orders, spread_groups, workflows
from bettercompute.services.instances.editing import Asker
from bettercompute.services.migration import relocation
from bettercompute.services.network import connections, firewall_members, order_addresses
from bettercompute.services.secrets import instances as instance_secrets
from bettercompute.services.storage import fences
from bettercompute.services.storage import snapshots as pool_snapshots
from bettercompute.store import capacity, customers
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.images import Image
from bettercompute.store.instances import Instance
from bettercompute.vms import changes, disk_growth
from bettercompute.vms.backups import backup_chains, kept_guests, snapshots
from bettercompute.vms.changes import Settings
from bettercompute.vms.guest.guest_options import NO_OPTIONS, GuestOptions
from bettercompute.vms.images import licences
from bettercompute.vms.states import State, is_paused

__all__ = [
    "Asker",
    "change",
    "follow_owner",
    "remove_snapshot",
    "rescue",
    "revert",
    "set_password",
    "snapshot",
    "update",
]

_EDIT_BY_VERB: Final[Mapping[str, Callable[[messages.InstanceSpec, State], None]]] = {
    "start": changes.start,
    "stop": changes.stop,
    "restart": changes.restart,
    "delete": changes.delete,
}


async def change(
    asker: Asker, transaction: Transaction, instance: Instance, verb: str, *, force: bool = False, boot_iso: str = ""
) -> Instance:
    """Carry out `start`, `stop`, `restart` or `delete`. With `force`, a stop or restart cuts the power at once.

    A start or restart boots the ISO file `boot_iso` before the disk.
    """

    async def edit(transaction: Transaction, entry: messages.InstanceSpec, held: Instance) -> None:
        if verb == "start" and is_paused(held.state, reason=held.reason):
            # A control panel may start every failed instance automatically. That must not power-cycle a paused guest.
            return
        _EDIT_BY_VERB[verb](entry, held.state)
        if boot_iso:
            await guest_systems.boot_iso(transaction, entry, held, boot_iso)
        elif verb == "start" and held.state is State.FAILED and entry.state == held.entry.state:
            # Keep the boot counter: the guest may be running by now, and a new boot would restart it. A newer timestamp
            # is enough to make the host retry at once.
            entry.boots = held.entry.boots
            entry.changed_at_ms += 1  # `editing.change` stores a spec only if the edit changes it
        if force:
            changes.cut_power(entry, held.state)
        if verb in {"start", "restart"} and (held.state is not State.RUNNING or image_urls.has_failed_download(held)):
            await image_urls.refresh_urls(transaction, entry, held)
        # A new `forced_at_ms` tells the host to cut the power at once.
        cuts_power = entry.forced_at_ms != held.entry.forced_at_ms
        if cuts_power and not await relocation.claims(transaction, held.node_id, capabilities.INSTANCE_SHUTDOWN):
            problem = f"the host of instance {entry.name} is too old for --force"
            fix = "leave it out, and the power is cut after a minute"
            raise conflict(
                Code.HOST_UNSUITABLE,
                problem,
                f"{fix}, or upgrade the bcd of {held.node_id}",
                for_customer=f"{entry.name} cannot be powered off at once: a shutdown cuts its power after a minute",
            )

    details = {name: value for name, value in (("force", force), ("boot_iso", boot_iso)) if value}
    changed = await editing.change(asker, transaction, instance, edit, verb=verb, details=details)
    if verb == "delete" and instance.state not in (State.DELETING, State.DELETED):
        await order_addresses.release_all_but_oldest(asker, transaction, changed, keep=0)  # all extra IP addresses
    return changed


async def snapshot(asker: Asker, transaction: Transaction, instance: Instance, *, name: str | None) -> Instance:
    """Take a snapshot of all disks. It reserves their size on the host."""
    details: dict[str, str] = {}

    async def edit(transaction: Transaction, entry: messages.InstanceSpec, held: Instance) -> None:
        changes.check_usable(entry, held.state)
        await pool_snapshots.check_agent(transaction, entry)
        if held.host_away_since_ms is not None:  # the snapshot would be taken only when the host returns
            fix = "try when it is connected"
            raise conflict(
                Code.HOST_OFFLINE, f"instance {entry.name} is on a host that is offline", fix, customer_fix=fix
            )
        snapshots.add(entry, held.shown_state, name=name)
        details["snapshot"] = entry.snapshots[-1].name  # without `name`, it is known only now
        await check_host_capability(transaction, held, capabilities.INSTANCE_SNAPSHOTS, "take snapshots")
        await resize_reservation(transaction, entry, held)

    return await editing.change(asker, transaction, instance, edit, verb="snapshot", details=details)


async def remove_snapshot(asker: Asker, transaction: Transaction, instance: Instance, *, name: str) -> Instance:
    """Remove a snapshot. Its disk space is free when the host has confirmed that."""

    async def edit(transaction: Transaction, entry: messages.InstanceSpec, held: Instance) -> None:
        snapshots.remove(entry, held.shown_state, name=name)
        await check_host_capability(transaction, held, capabilities.INSTANCE_SNAPSHOTS, "remove snapshots")

    return await editing.change(asker, transaction, instance, edit, verb="snapshot-remove", details={"snapshot": name})


async def revert(asker: Asker, transaction: Transaction, instance: Instance, *, name: str) -> Instance:
    """Revert the disks to a snapshot, which is kept."""

    async def edit(transaction: Transaction, entry: messages.InstanceSpec, held: Instance) -> None:
        changes.revert(entry, held.state, snapshot=name)
        await pool_snapshots.check_agent(transaction, entry)
        await check_host_capability(transaction, held, capabilities.INSTANCE_SNAPSHOTS, "revert")
        await guest_systems.check_host(transaction, entry, held)

    return await editing.change(asker, transaction, instance, edit, verb="revert", details={"snapshot": name})


async def cancel_revert(asker: Asker, transaction: Transaction, instance: Instance) -> Instance:
    """Cancel a revert that has failed. The disks are unchanged, and the snapshot is kept."""

    async def edit(_: Transaction, entry: messages.InstanceSpec, held: Instance) -> None:
        snapshots.cancel_revert(entry, held.state, reason=held.reason)

    return await editing.change(asker, transaction, instance, edit, verb="revert-cancel")


async def set_password(asker: Asker, transaction: Transaction, instance: Instance, *, shadow_hash: str) -> Instance:
    """Give root another password, and boot the guest so that cloud-init sets it."""

    async def edit(transaction: Transaction, entry: messages.InstanceSpec, held: Instance) -> None:
        changes.restart(entry, held.state)
        kept_guests.check_can_set_password(entry)
        entry.password_ref = await put_secret(asker, transaction, entry, "password", shadow_hash.encode())

    return await editing.change(asker, transaction, instance, edit, verb="password")


async def rescue(
    asker: Asker,
    transaction: Transaction,
    instance: Instance,
    *,
    image: str | None,
    shadow_hash: str = "",
    ssh_keys: Sequence[str] = (),
    ssh_key_names: Sequence[str] = (),
) -> Instance:
    """Boot a rescue image with this password and these keys. Without an image, return to the instance's own system."""
    source = None if image is None else await usable_image(asker, transaction, image, owner=instance.entry.owner)

    async def edit(transaction: Transaction, entry: messages.InstanceSpec, held: Instance) -> None:
        if source is None:
            changes.end_rescue(entry, held.state)
        else:
            changes.rescue(entry, held.state, image=source.message)
            await images.check_rescue_image(transaction, entry, source)
            entry.rescue_ssh_keys[:] = await saved_keys.resolve(transaction, ssh_keys, ssh_key_names, owner=entry.owner)
            if entry.rescue_ssh_keys:
                problem = "cannot give a rescue system other SSH keys"
                await relocation.check_claims(transaction, held, capabilities.INSTANCE_RESCUE_KEYS, problem)
            await check_host_can_boot_image(transaction, entry, held, source.message)
            entry.password_ref = await put_secret(asker, transaction, entry, "password", shadow_hash.encode())

    details: dict[str, object] = {"off": True} if image is None else {"image": image}
    if image is not None and (ssh_keys or ssh_key_names):
        details |= {"new_ssh_keys": True, "ssh_key_names": list(ssh_key_names)}
    return await editing.change(asker, transaction, instance, edit, verb="rescue", details=details)


async def update(
    asker: Asker,
    transaction: Transaction,
    instance: Instance,
    settings: Settings,
    *,
    plan: str | None = None,
    restart: bool = False,
    backup_plan: str | None = None,
    from_plan: Sequence[str] = (),
    join: Sequence[str] = (),
    leave: Sequence[str] = (),
    publish: Sequence[str] = (),
    unpublish: Sequence[str] = (),
    start: bool = False,
    options: GuestOptions = NO_OPTIONS,
    site: str | None = None,
    delete_backups: bool = False,
    spread_group: str | None = None,
    keep_disk: bool = False,
    sold_disk_bytes: int | None = None,
    extra_disk_bytes: int = 0,
    ordered_image: str | None = None,
    may_end_used_licence: bool = False,
    restart_if_needed: bool = False,
) -> Instance:
    """Set the plan, sizes, volumes, rules, limits, protection, suspension, backup plan, private networks and ports.

    With `restart`, a running guest gets another size by a restart, once its host is known to have the capacity.
    `restart_if_needed` is the same, except that disks grow without a restart where they can. They also grow live if
    neither option is set.
    `from_plan` names settings that follow the plan again. With `start`, a stopped guest is started afterwards.
    Later migrations keep the instance in `site`. An empty `site` allows any.
    With `delete_backups`, a change that leaves the backup plan deletes the scheduled backups.
    An empty `spread_group` takes the instance out of its group.
    With `keep_disk`, the root disk does not get the size of `plan`. With `sold_disk_bytes`, it gets that size instead.
    From now on a shop bills `extra_disk_bytes` of that size, and the licences of `ordered_image`.
    With `may_end_used_licence`, that image may lack a sold licence that the instance still uses.
    """
    may_restart = restart or restart_if_needed
    _check_option_combination(settings, plan, keep_disk=keep_disk, delete_backups=delete_backups)
    if asker.is_customer:
        rights.check_fields(
            settings,
            options,
            backup_plan=backup_plan is not None,
            from_plan=bool(from_plan),
            site=site is not None,
            ordered_image=bool(ordered_image),
        )
    if settings.firewalls or settings.add_firewalls or settings.remove_firewalls:
        await firewall_members.lock_owner_and_firewalls(transaction, instance.entry.owner)
    if spread_group:
        await spread_groups.lock_owner_and_groups(transaction, instance.entry.owner)

    async def edit(transaction: Transaction, spec: messages.InstanceSpec, held: Instance) -> None:
        await _prepare_suspension(transaction, spec, held, suspended=settings.suspended, start=start)
        # Combine the request with the plan into the `wanted` settings, and apply them.
        ordered_by = await customers.find(transaction, spec.owner) if asker.is_customer else None
        wanted = await sales.switch_plan(
            transaction,
            spec,
            held,
            plan,
            firewall_members.with_full_firewall_list(settings, spec),
            ordered_by=ordered_by,
            backup_plan=backup_plan,
            from_plan=from_plan,
            keep_disk=keep_disk or sold_disk_bytes is not None,
            nat_with_public_plans=asker.context.nat_with_public_plans,
        )
        if sold_disk_bytes is not None:
            wanted = replace(wanted, disk_bytes=sold_disk_bytes)
        wanted = await _without_unchanged_billing(transaction, spec, wanted)
        await firewall_members.update_rules_to_keep(transaction, spec, wanted)
        await _check_host_supports(transaction, spec, held, wanted)
        if wanted.licences is not None:
            await restored_licences.end_unnamed(transaction, spec, wanted.licences)
        grows_live = not restart and await _grows_disks_live(transaction, held, wanted)
        changes.apply(
            spec,
            held.shown_state,
            wanted,
            volume_id=partial(new_volume_id, asker),
            may_restart=may_restart,
            grows_live=grows_live,
        )
        if sold_disk_bytes is not None:
            await _bill_extra_disk(transaction, spec, held, extra_disk_bytes)
        await firewall_members.attach(transaction, spec, wanted.firewalls, had=held.entry.firewalls)
        if spec.firewalls != held.entry.firewalls:
            _keep_power_state(spec, held)
        await sales.check_or_end_optional_backups(
            transaction, spec, held.entry, is_asked=bool(settings.backups), is_customer=asker.is_customer
        )
        _note_who_changed_order(asker, spec, held, suspended=settings.suspended)
        if delete_backups:
            await planned_backups.delete_orphaned_backups(asker, transaction, spec, held.entry)
        if ordered_image:
            ordered = await usable_image(asker, transaction, ordered_image, owner=spec.owner)
            _sell_licences(spec, held, ordered, name=ordered_image, may_end_used_licence=may_end_used_licence)
        await _set_site(transaction, spec, held, site)
        await _set_spread_group(transaction, spec, held, spread_group)
        if options != NO_OPTIONS:
            await guest_systems.update(transaction, spec, held, options, may_restart=may_restart)
        _stay_off_after_plan_change(spec, held)
        await resize_reservation(transaction, spec, held)
        # Assign the backup plan here: for an instance that has never had a sales plan, it cannot be derived from the
        # spec.
        await planned_backups.assign_plan(asker, transaction, replace(held, entry=spec), backup_plan)
        if "backup_plan" in from_plan:
            await planned_backups.reassign_implied_plan(asker, transaction, held, spec)

    values = _requested_values(
        settings, plan=plan, site=site, spread_group=spread_group, from_plan=from_plan, ordered_image=ordered_image
    )
    values |= guest_systems.details_of(options)
    # The guards, which may refuse a change, judge a request that sets only `suspended` under the verb `suspend`.
    counts_as = "suspend" if values.keys() == {"suspended"} else ""
    changed = await editing.change(
        asker, transaction, instance, edit, verb="set", details={"values": values}, counts_as=counts_as
    )
    if join or leave:
        changed = await connections.connect(asker, transaction, changed, join=join, leave=leave, restart=may_restart)
    if publish or unpublish:
        changed = await connections.publish(asker, transaction, changed, add=publish, remove=unpublish)
    if start:
        changed = await change(asker, transaction, changed, "start")
    return changed


def _check_option_combination(settings: Settings, plan: str | None, *, keep_disk: bool, delete_backups: bool) -> None:
    """Refuse an option that comes without the change to which it applies."""
    if keep_disk and not plan:
        raise refuse(Reason.BAD_REQUEST, "only a change of plan can keep the disk", fix="name a plan")
    if delete_backups and settings.backups is not False and not plan:
        problem = "scheduled backups are deleted only when the instance leaves its backup plan"
        raise refuse(Reason.BAD_REQUEST, problem, fix="add --no-backups", customer_fix="switch them off too")


def _note_who_changed_order(
    caller: Asker, spec: messages.InstanceSpec, held: Instance, *, suspended: bool | None
) -> None:
    """Record which backups, extras and suspension are the provider's, so that a shop can tell them from its own."""
    is_shop, is_provider = caller.actor is rights.Actor.SHOP, not caller.acts_for_customer
    sales.note_who_ordered_backups(spec, had_backups=held.entry.backups, is_shop=is_shop, is_provider=is_provider)
    shop_orders.note_who_changed_extras(spec, before=shop_orders.extras_of(held.entry), is_provider=is_provider)
    shop_orders.note_who_suspended(spec, suspended=suspended, is_provider=is_provider)


def _requested_values(
    settings: Settings,
    *,
    plan: str | None,
    site: str | None,
    spread_group: str | None,
    from_plan: Sequence[str],
    ordered_image: str | None,
) -> dict[str, object]:
    """Return the values that an update sets, for the record of the request."""
    values = {name: value for name, value in asdict(settings).items() if value is not None}
    # Drop empty lists of volumes, which change nothing. Keep an empty list of rules, which removes all rules.
    values = {name: value for name, value in values.items() if value or not name.endswith("_volumes")}
    for name, text in (("plan", plan), ("site", site), ("spread_group", spread_group)):
        if text is not None:
            values[name] = text
    if from_plan:
        values["from_plan"] = list(from_plan)
    if ordered_image:
        values["ordered_image"] = ordered_image
    return values


async def _prepare_suspension(
    transaction: Transaction, spec: messages.InstanceSpec, held: Instance, *, suspended: bool | None, start: bool
) -> None:
    """Refuse to resume an instance of an inactive customer, and record what the next start needs to know."""
    if suspended is False:
        owners.check_active(await owners.hold(transaction, spec.owner))
        # The customer has paid, so exempt the next start from the check for free memory, whether this request or a
        # later one starts the guest.
        if spec.suspended and (start or not spec.shop.was_stopped):
            await capacity.allow_start_without_free_memory(transaction, allocation_id=spec.allocation_id)
    if suspended is not None:
        await _record_was_stopped(transaction, spec, held, suspended=suspended)


async def _without_unchanged_billing(
    transaction: Transaction, spec: messages.InstanceSpec, wanted: Settings
) -> Settings:
    """Drop an unchanged `shop_billed`, so that a client that sends back what it has read changes nothing."""
    if wanted.shop_billed is not None and wanted.shop_billed == await shop_orders.is_billed(transaction, spec):
        wanted = replace(wanted, shop_billed=None)
    return wanted


async def _check_host_supports(
    transaction: Transaction, spec: messages.InstanceSpec, held: Instance, wanted: Settings
) -> None:
    """Refuse settings that the instance's host cannot apply."""
    if wanted.freeze is False:
        await relocation.check_claims(transaction, held, capabilities.INSTANCE_NO_FREEZE, "always freezes guests")
    if wanted.dhcp and not spec.dhcp:
        problem = "serves no DHCP"
        await relocation.check_claims(transaction, held, capabilities.INSTANCE_DHCP, problem, package="dnsmasq")


async def _grows_disks_live(queries: Queries, held: Instance, wanted: Settings) -> bool:
    """Return whether the settings give a disk a size, and the host can grow disks while the guest runs."""
    return bool(wanted.disk_bytes or wanted.grow_volumes) and await _host_can_grow_disks_live(queries, held)


async def _bill_extra_disk(
    transaction: Transaction, spec: messages.InstanceSpec, held: Instance, extra_disk_bytes: int
) -> None:
    """Bill the part of the root disk that exceeds the plan, if the instance has a plan."""
    if plan := await sales.plan_of(transaction, spec):
        sales.bill_disk_beyond_plan(spec, plan)
        spec.shop.extra_disk_bytes = extra_disk_bytes
        _keep_power_state(spec, held)


def _sell_licences(
    spec: messages.InstanceSpec, held: Instance, image: Image, *, name: str, may_end_used_licence: bool
) -> None:
    """Let a shop bill the licences of the image that it has ordered as `name`."""
    shop_orders.sell_licences(spec, image.message.licences)
    spec.shop.ordered_image = name
    if not may_end_used_licence:
        shop_orders.check_licences_ended(spec, formerly_sold=licences.list_sold(held.entry))
    if spec.shop != held.entry.shop:
        _keep_power_state(spec, held)


async def _set_site(transaction: Transaction, spec: messages.InstanceSpec, held: Instance, site: str | None) -> None:
    if site not in (None, spec.site):
        await catalog.check_sites(transaction, [site] if site else [])
        _keep_power_state(spec, held)
        spec.site = site or ""


async def _set_spread_group(
    transaction: Transaction, spec: messages.InstanceSpec, held: Instance, spread_group: str | None
) -> None:
    if spread_group is not None:
        await spread_groups.join(transaction, spec, spread_group, node_id=held.node_id)
        if spec.spread_group != held.entry.spread_group:
            _keep_power_state(spec, held)


def _stay_off_after_plan_change(spec: messages.InstanceSpec, held: Instance) -> None:
    """Keep a guest that has powered itself off from starting because its plan or its overrides change."""
    if (spec.plan, spec.overrides) != (held.entry.plan, held.entry.overrides) and held.state is State.OFF:
        _keep_power_state(spec, held)


def _keep_power_state(spec: messages.InstanceSpec, held: Instance) -> None:
    """Keep the newer spec from starting a guest that has powered itself off."""
    changes.rewire(spec, held.state)


async def grows_without_restart(queries: Queries, held: Instance, volume_ids: Collection[str]) -> bool:
    """Return whether these volumes can grow while the guest runs. An empty `volume_ids` means the root disk."""
    host_can = await _host_can_grow_disks_live(queries, held)
    return not disk_growth.why_growth_needs_reboot(held.entry, volume_ids or [disk_growth.ROOT], host_can=host_can)


async def _host_can_grow_disks_live(queries: Queries, held: Instance) -> bool:
    return await room.claims(queries, held.node_id, capabilities.INSTANCE_DISK_GROWTH)


async def follow_owner(asker: Asker, transaction: Transaction, instance: Instance, *, suspended: bool) -> Instance:
    """Suspend or resume an instance because its owner was suspended or resumed."""

    async def edit(transaction: Transaction, entry: messages.InstanceSpec, held: Instance) -> None:
        if not suspended:
            changes.resume_with_owner(entry, held.state)
            return
        changes.suspend_with_owner(entry, runs=await workflows.is_meant_to_run(transaction, held))

    details = {"values": {"suspended": suspended}, "with_owner": True}
    return await editing.change(
        asker, transaction, instance, edit, verb="set", details=details, counts_as="suspend" if suspended else ""
    )


async def _record_was_stopped(
    queries: Queries, spec: messages.InstanceSpec, held: Instance, *, suspended: bool
) -> None:
    """Record whether a shop's instance was stopped before its suspension, so that resuming does not start it."""
    has_own_suspension = spec.suspended and not spec.suspended_with_owner
    if suspended and has_own_suspension:  # the state before that suspension is recorded already
        return
    # `starts_at_resume`: the guest was running until its owner's suspension stopped it.
    was_stopped = suspended and not (spec.starts_at_resume or await workflows.is_meant_to_run(queries, held))
    is_from_shop = spec.reference or spec.HasField("shop")
    if is_from_shop and was_stopped != spec.shop.was_stopped:
        spec.shop.was_stopped = was_stopped  # a resume clears it


async def usable_image(asker: Asker, transaction: Transaction, name: str, *, owner: str) -> Image:
    """Return an image or a backup, or refuse one that the caller may not use for `owner`."""
    store = asker.context.backup_store
    image = await images.usable(transaction, name, owner=owner, store=store, labels=asker.labels)
    is_plain_copy = image.backup_of and not backup_chains.id_in(image.url)  # the old format of backups
    if is_plain_copy:
        workflows.store_of(asker.context)  # refuses if no backup storage is configured
    return image


async def check_host_capability(queries: Queries, held: Instance, capability: str, what: str) -> None:
    """Refuse a request for which the instance's host lacks the tools of backups and snapshots."""
    if not await relocation.claims(queries, held.node_id, capability):
        problem = f"the host of instance {held.entry.name} cannot {what}"
        fix = f"install age, zstd and libnbd-bin on {held.node_id}, and upgrade or restart its bcd"
        raise conflict(Code.HOST_UNSUITABLE, problem, fix, customer_fix=ASK_PROVIDER)


async def check_host_can_boot_image(
    queries: Queries, entry: messages.InstanceSpec, held: Instance, image: messages.InstanceImage
) -> None:
    """Refuse an image that the instance's host could not download or boot."""
    await room.check_firmware(queries, node_id=held.node_id, runtime=entry.runtime, image=image)
    await room.check_cpu(queries, entry, node_id=held.node_id, image=image)
    await image_urls.check_reachable(queries, image, held)


def _changes_capacity(spec: messages.InstanceSpec, before: messages.InstanceSpec) -> bool:
    """Return whether a spec needs another reservation on its host.

    What images and guest options require is ignored here, because it is checked separately.
    """

    def without_images(demand: Demand) -> Demand:
        checked_separately = {capabilities.INSTANCE_IMAGE_COPIES, *guest_systems.CAPABILITIES}
        others = tuple(name for name in demand.capabilities if name not in checked_separately)
        return replace(demand, uefi=False, x86_level=0, parts=(), machine_type="", capabilities=others)

    return without_images(demand_of(spec)) != without_images(demand_of(before))


async def resize_reservation(transaction: Transaction, entry: messages.InstanceSpec, held: Instance) -> None:
    """Reserve on its host what a changed spec needs, or refuse."""
    if _changes_capacity(entry, held.entry):
        needed = demand_of(entry)
        if entry.vcpus > held.entry.vcpus or entry.memory_bytes > held.entry.memory_bytes:
            needed = await fences.exclude_reserved_hosts(transaction, needed)
        placed = await room.resize(
            transaction,
            allocation_id=entry.allocation_id,
            node_id=held.node_id,
            demand=needed,
            before=demand_of(held.entry),
            may_run=entry.resizing,  # the guest may still run with its former size
        )
        set_placement(entry, placed)


def set_placement(entry: messages.InstanceSpec, placed: room.Placed) -> None:
    """Write into a spec the CPUs and memory that its host has reserved."""
    entry.ClearField("placement")
    if placed.placement is not None:
        entry.placement.CopyFrom(placed.placement)


def new_volume_id(asker: Asker) -> str:
    """Return the id for a new volume."""
    # Random, because a restored database would count up to the id of a volume that it has forgotten.
    return f"vol-{asker.context.world.ids.random_bytes(4).hex()}"


async def put_secret(
    asker: Asker, transaction: Transaction, entry: messages.InstanceSpec, what: str, value: bytes
) -> str:
    """Store a value and return its reference, which is empty for an empty value."""
    if not value:
        return ""
    if asker.secrets is None:
        raise Unavailable("this api process stores no secrets, which user data and passwords are: use another")
    # Hosts cache a secret by its reference, so each value needs a new one. Use a timestamp, because a counter would
    # repeat after a database restore.
    return await instance_secrets.put(
        transaction, asker.secrets, instance_id=entry.instance_id, what=f"{what}.{entry.changed_at_ms}", value=value
    )
