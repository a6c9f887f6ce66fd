"""Create an instance: check the order, build its spec, choose a host and store it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol

from bettercompute.billing import plans
from bettercompute.billing.meters import holding_of
from bettercompute.billing.plans import Plan
from bettercompute.capacity import (
    cd_drives,
    changes,
    entries,
    guest_options,
    kept_devices,
    kept_guests,
    labels,
    licences,
    pool_disks,
)
from bettercompute.capacity.addresses import Lease
from bettercompute.capacity.changes import Settings
from bettercompute.capacity.defaults import LIBVIRT_KVM
from bettercompute.capacity.guest_options import NO_OPTIONS, GuestOptions
from bettercompute.capacity.labels import UNLABELLED, Labelled
from bettercompute.capacity.placement import Demand, demand_of
from bettercompute.capacity.states import State
from bettercompute.delivery.selectors import Requirement
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import node_scope, owners, recovery, saved_keys, selector_keys
from bettercompute.services.capacity import room
from bettercompute.services.customers import catalog
from bettercompute.services.instances import (
    booked,
    chains,
    connections,
    editing,
    firewall_members,
    guest_systems,
    images,
    kept_backups,
    lifecycle,
    locations,
    networks,
    passwords,
    planned_backups,
    ports,
    private_networks,
    rights,
    sales,
)
from bettercompute.services.instances.editing import Asker
from bettercompute.services.instances.sales import NO_ORDER, Order
from bettercompute.services.pools import disks
from bettercompute.store import instances
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.images import Image
from bettercompute.store.instances import Instance

__all__: list[str] = []


@dataclass(frozen=True, slots=True, kw_only=True)
class Placing:
    """Where a new instance may go."""

    network: str = networks.DEFAULT
    dedicated: bool = False
    huge_pages: bool = False
    runtime: str = ""
    node_id: str | None = None
    selector: tuple[Requirement, ...] = ()
    scope: tuple[Requirement, ...] = ()
    """The labels to which the caller's token is limited."""
    gpus: int = 0
    model: str = ""
    """Of the GPUs. Empty: any."""
    booking_id: str = ""
    """In place of `gpus`: it goes to a node of this booking, and has its GPUs for its time."""
    sites: tuple[str, ...] = ()
    """These follow from the order and the plan. Empty: all."""
    pool: str = ""
    """The storage pool of its disks. Empty: they are on its host."""


class Origin(Protocol):
    """What gives a new instance its disks in place of an image."""

    def describe(self, entry: messages.InstanceSpec, *, is_sized: bool) -> None:
        """Edit the spec before its host is chosen. `is_sized`: a plan or the request has set the size of its disk."""

    async def complete(self, asker: Asker, transaction: Transaction, entry: messages.InstanceSpec) -> None:
        """Edit the spec when it has its host and its IP addresses."""


async def demand(queries: Queries, settings: Settings, placing: Placing) -> Demand:
    """Return what a new instance with these settings needs, for a preview. Raises `Refused` as a create would."""
    return await _demand(queries, _draft("preview", settings, volume_id=str), placing)


async def demand_of_system(
    asker: Asker,
    queries: Queries,
    settings: Settings,
    placing: Placing,
    options: GuestOptions,
    *,
    image: str,
    owner: str | None,
) -> Demand:
    """Return `demand` with what the guest's image, ISO files and options need, such as UEFI or a TPM."""
    entry = _draft("preview", settings, volume_id=str)
    isos = await guest_systems.find_isos(queries, options.isos, owner=owner or "")
    source = await images.usable(queries, image, owner=owner, labels=asker.labels) if image else None
    if source is not None:
        _make_from(entry, source, is_sized=settings.disk_bytes is not None)
        kept_guests.give_devices(entry, await kept_backups.guest_in(queries, source))
    if source is not None or any(isos):
        before = messages.InstanceSpec()
        guest_systems.install(entry, options, before=before, source=source, isos=isos, has_gpus=bool(placing.gpus))
    else:
        entry.image.firmware = "uefi" if options.secure_boot else ""
        guest_options.turn_to_windows(entry, options)
        guest_options.apply(entry, options, former_os="")
    if placing.pool:
        await disks.check_space(queries, placing.pool, sum(pool_disks.sizes(entry).values()))
    return await _demand(queries, entry, placing)


async def demand_of_plan(queries: Queries, plan: Plan) -> Demand:
    """Return what a plain instance of a plan needs, in any site."""
    return await demand(queries, plans.settings_for(plan, Settings()), _placing_for(plan, Placing()))


def outline(
    settings: Settings, placing: Placing, plan: Plan | None, *, source: Image | None, isos: Sequence[Image | None]
) -> tuple[messages.InstanceSpec, Placing]:
    """Return the plan, sizes, disks and licences that `create` would give an instance, and where it may go."""
    if plan is not None:
        settings, placing = plans.settings_for(plan, settings), _placing_for(plan, placing)
    entry = _draft("preview", settings, volume_id=str)
    sales.enter(entry, NO_ORDER, plan)
    if source is not None:
        _make_from(entry, source, is_sized=settings.disk_bytes is not None)
    cd_drives.put(entry, [iso.message if iso else None for iso in isos])
    licences.collect(entry)
    return entry, placing


async def create(
    asker: Asker,
    transaction: Transaction,
    *,
    name: str,
    image: str,
    owner: str = "",
    ssh_keys: Sequence[str] = (),
    user_data: bytes = b"",
    settings: Settings,
    placing: Placing,
    order: Order = NO_ORDER,
    join: Sequence[str] = (),
    publish: Sequence[str] = (),
    chosen_addresses: Sequence[str] = (),
    vendor_data: bytes = b"",
    cluster_node_id: str | None = None,
    origin: Origin | None = None,
    options: GuestOptions = NO_OPTIONS,
    ssh_key_names: Sequence[str] = (),
    labelled: Labelled = UNLABELLED,
) -> Instance:
    """Choose a host for an instance and store it. Without a size, its disk is 10 GiB or as large as its image needs.

    A backup brings the size of its disk, and its volumes. `chosen_addresses` decide the network, also beside a plan.
    `cluster_node_id` is the host that a cluster has chosen for this member; the caller's choice is in `placing`.
    With an `origin`, the instance is imported, and `image` is not used. With ISO files and no image, its disk is empty.
    An empty `name` is derived from the title.
    """
    if asker.is_customer:
        rights.check_has_plan(order.plan)
        is_anothers = asker.owner is not None and owner not in {"", asker.owner}
        rights.check_fields(settings, placing, order, options, addresses=bool(chosen_addresses), owner=is_anothers)
        owner = asker.owner or owner
    placing = await _checked_placing(asker, transaction, placing)
    placing = replace(placing, node_id=cluster_node_id or placing.node_id)
    if name:
        entries.check_name(name)
    entries.check_owner(owner)
    entries.check_user_data(user_data)
    if placing.booking_id:
        owner = await booked.owner_in(transaction, placing.booking_id, asked=owner, customer=asker.owner)
    named_network = None if placing.network == networks.DEFAULT else placing.network
    customer, plan, asked = await owners.admit(transaction, owner), None, settings
    name = name or await _derive_name(asker, transaction, labelled.title, owner=owner)
    ssh_keys = [*ssh_keys, *await saved_keys.public_keys(transaction, ssh_key_names, owner=owner)]
    if order.plan or asker.is_customer:
        plan = await catalog.find_plan(transaction, order.plan, ordered_by=customer if asker.is_customer else None)
        settings, placing = plans.settings_for(plan, settings), _placing_for(plan, placing)
    if origin is not None and placing.pool:
        fix = "import it without a pool, and then run `better-compute instances move NAME --pool POOL`"
        raise refuse(Reason.BAD_REQUEST, f"no VM can be imported into the pool {placing.pool}", fix=fix)
    placing = replace(placing, sites=await locations.sites_for(transaction, plan, order.site))
    if placing.gpus:
        await recovery.check_gpus(transaction, is_admin=asker.is_admin)
    isos = await guest_systems.find_isos(transaction, options.isos, owner=owner)
    if not (origin or image or any(isos)):
        problem, fix = "the instance needs an image or an ISO", "give --image or --iso"
        raise refuse(Reason.BAD_REQUEST, problem, fix=fix, customer_fix="choose one")
    source = await lifecycle.usable_image(asker, transaction, image, owner=owner) if image and not origin else None
    guest = await kept_backups.guest_in(transaction, source)
    former = await kept_backups.identity_for(transaction, guest)
    is_imported = origin is not None or former.network.imported
    chosen: list[Lease] = []
    if chosen_addresses:
        network, chosen = await networks.giving(transaction, chosen_addresses, name=named_network, imported=is_imported)
        placing = replace(placing, network=network)
    ids = asker.context.world.ids
    entry = _draft(name, settings, volume_id=partial(lifecycle.new_volume_id, asker))
    sales.enter(entry, order, plan)
    entry.booking_id = placing.booking_id
    entry.instance_id, entry.allocation_id, entry.owner = ids.uuid7(), ids.uuid7(), owner
    entry.ssh_authorized_keys[:] = entries.parse_ssh_keys(ssh_keys)
    entry.ssh_key_names[:] = dict.fromkeys(ssh_key_names)
    labels.put(entry, labelled)
    if settings.firewalls:
        await firewall_members.hold(transaction, owner)
        await firewall_members.attach(transaction, entry, settings.firewalls)
    if plan is not None:
        limits = await sales.first_settings(
            transaction, entry, plan, asked, order, clone_of=source.backup_of if source else None
        )
        changes.apply(entry, State.STOPPED, limits, volume_id=str)
    if source is not None:
        _make_from(entry, source, is_sized=settings.disk_bytes is not None)
        entry.machine_uuid = former.machine_uuid
        kept_guests.give_devices(entry, guest, configures=bool(ssh_keys or user_data or vendor_data or entry.hostname))
    if origin is not None:
        origin.describe(entry, is_sized=settings.disk_bytes is not None)
        guest_options.apply(entry, options, former_os="")
    else:
        guest_systems.install(
            entry,
            options,
            before=messages.InstanceSpec(),
            source=source,
            isos=isos,
            has_gpus=bool(placing.gpus or placing.booking_id),
        )
    entry.dhcp &= asked.dhcp is not False
    if ssh_keys or user_data or vendor_data or order.shadow_hash:
        guest_systems.check_takes_seed(entry)
    if order.ssh_password and entry.os == guest_options.WINDOWS:
        told = "Windows has no SSH login with a password: switch that off"
        raise refuse(
            Reason.BAD_REQUEST, "--ssh-password does nothing in Windows", fix="leave it out", for_customer=told
        )
    if order.shadow_hash:
        kept_guests.check_takes_password(entry)
    needed = await _demand(transaction, entry, placing, chosen=chosen, imported=is_imported)
    if publish and not (await networks.find(transaction, placing.network)).nat:
        raise ports.not_behind_nat(name)
    needed = await connections.demand(asker, transaction, needed, owner=owner, join=join, publish=publish)
    if customer is not None and not asker.over_quota:
        addresses = (
            0 if customer.quotas["addresses"] is None else await networks.public_ipv4s(transaction, placing.network)
        )
        more = holding_of(entry)._replace(addresses=addresses, gpus=placing.gpus, ports=len(set(publish)))
        await owners.check_quota(transaction, customer, more)

    entry.changed_at_ms = await instances.lock_name(transaction, name, owner=owner)
    guest_systems.finish_new(entry, options)
    for other, state in (await instances.named(transaction, name, owner=owner)).items():
        if state is not State.DELETING:
            whose = f" of {owner}" if owner else ""
            problem = f"an instance{whose} is already named {name} ({other})"
            told = f"you already have an instance named {name}: choose another name"
            raise conflict(Code.NAME_TAKEN, problem, "choose another name", for_customer=told)
    if entry.booking_id:
        node_id = await booked.enter(transaction, entry, node_id=placing.node_id)
        needed = replace(needed, node_id=node_id, capabilities=(*needed.capabilities, capabilities.DEVICES_INSTANCES))
    if vendor_data:
        entry.vendor_data_ref = await lifecycle.put_secret(asker, transaction, entry, "vendor-data", vendor_data)
        needed = replace(needed, capabilities=(*needed.capabilities, capabilities.INSTANCE_VENDOR_DATA))
    placed = await room.place(transaction, needed, allocation_id=entry.allocation_id)
    entry.runtime = placed.runtime
    if placing.pool:
        await disks.provide(asker.context, transaction, entry, pool=placing.pool, node_id=placed.node_id)
    await chains.admit(transaction, entry.image, node_id=placed.node_id)
    entry.device_ids.extend(placed.device_ids)
    lifecycle.set_placement(entry, placed)
    entry.networks.append(
        await networks.lease(
            transaction,
            placing.network,
            instance_id=entry.instance_id,
            owner=owner,
            chosen=chosen,
            imported=is_imported,
            mac_address=former.network.mac_address,
        )
    )
    if guest is not None:
        kept_guests.note_addresses(entry, had=guest.network)
    if origin is not None:
        await origin.complete(asker, transaction, entry)
    if join:
        await private_networks.join(transaction, entry, join, node_id=placed.node_id)
    if publish:
        await ports.publish(transaction, entry, publish, node_id=placed.node_id)
    if user_data:
        entry.user_data_ref = await lifecycle.put_secret(asker, transaction, entry, "user-data", user_data)
    if order.password and entry.os == guest_options.WINDOWS:
        await passwords.give_first(asker, transaction, entry, order.password, has_user_data=bool(user_data))
    else:
        entry.password_ref = await lifecycle.put_secret(
            asker, transaction, entry, "password", order.shadow_hash.encode()
        )
    details = {
        "image": image,
        **guest_systems.details_of(options),
        "vcpus": entry.vcpus,
        "memory_bytes": entry.memory_bytes,
        "disk_bytes": entry.root_disk_bytes,
        "addresses": entries.plain_addresses(entry),
    } | ({"device_ids": list(entry.device_ids)} if entry.device_ids else {})
    lists = {"join": join, "publish": publish, "ssh_key_names": ssh_key_names}
    lists["firewalls"] = [one.name for one in entry.firewalls]
    details |= {key: list(texts) for key, texts in lists.items() if texts}
    details |= {"booking_id": entry.booking_id} if entry.booking_id else {}
    details |= {key: value for key in ("plan", "hostname", "reference", "site") if (value := getattr(entry, key))}
    details |= {"pool": placing.pool} if placing.pool else {}
    details |= {"source_uuid": entry.imported.source_uuid} if origin else {}
    details |= {key: value for key, value in labelled.details.items() if value}
    verb = "import" if origin else "create"
    created = await editing.store(
        asker, transaction, entry, node_id=placed.node_id, before=None, verb=verb, details=details
    )
    await planned_backups.follow(asker, transaction, created, order.backup_plan)
    return created


async def _derive_name(asker: Asker, transaction: Transaction, title: str, *, owner: str) -> str:
    names = labels.names_for(title, noun="instance", random_bytes=asker.context.world.ids.random_bytes)
    while True:
        await instances.lock_name(transaction, name := next(names), owner=owner)  # two such orders may come at once
        if not await instances.named(transaction, name, owner=owner):
            return name


async def _checked_placing(asker: Asker, queries: Queries, placing: Placing) -> Placing:
    """Refuse a selector or a host that the caller may not name, and keep the instance within its scope."""
    await selector_keys.check_for_nodes(queries, placing.selector)
    if placing.node_id is not None and asker.labels:
        await node_scope.check(queries, [placing.node_id], labels=asker.labels, token_name=asker.name)
    return replace(placing, scope=(*placing.scope, *asker.labels))


def _placing_for(plan: Plan, placing: Placing) -> Placing:
    """Return where an instance with a plan may go. A request may narrow that, but not contradict it."""
    fixed: dict[str, Any] = {
        "network": plan.network,
        "dedicated": plan.dedicated,
        "gpus": plan.gpus,
        "model": plan.gpu_model,
        "pool": plan.pool or placing.pool,
    }
    for name, what, option in (
        ("network", f"the network {plan.network}", "--network"),
        ("dedicated", "shared CPUs", "--dedicated"),
        ("gpus", "the number of GPUs", "--gpus"),
        ("model", "the model of the GPUs", "--gpu-model"),
        ("pool", f"the pool {plan.pool}", "--pool"),
    ):
        if getattr(placing, name) not in (fixed[name], getattr(Placing(), name)):
            raise refuse(Reason.BAD_REQUEST, f"plan {plan.name} fixes {what}: leave out {option}")
    return replace(placing, selector=(*placing.selector, *plan.requirements), **fixed)


def _draft(name: str, settings: Settings, *, volume_id: Callable[[], str]) -> messages.InstanceSpec:
    """Return the part of a new instance's spec that follows from its settings."""
    entry = messages.InstanceSpec(name=name)
    sized = replace(
        settings,
        vcpus=1 if settings.vcpus is None else settings.vcpus,
        memory_bytes=entries.DEFAULT_MEMORY_BYTES if settings.memory_bytes is None else settings.memory_bytes,
        disk_bytes=entries.DEFAULT_DISK_BYTES if settings.disk_bytes is None else settings.disk_bytes,
    )
    changes.apply(entry, State.STOPPED, sized, volume_id=volume_id)
    changes.start(entry, State.STOPPED)
    return entry


def _make_from(entry: messages.InstanceSpec, source: Image, *, is_sized: bool) -> None:
    """Give a new instance the disks of an image or a backup."""
    entry.image.CopyFrom(source.message)
    # A clone's volumes come first, so that its guest finds them under the same device names.
    added = list(entry.volumes)
    entry.ClearField("volumes")
    entry.volumes.extend([*source.volumes, *added])
    entries.checked_volumes(volume.size_bytes for volume in entry.volumes)
    if not is_sized:
        least_bytes = 0 if source.backup_of else entry.root_disk_bytes
        entry.root_disk_bytes = entries.checked_disk(max(least_bytes, source.disk_bytes or 0))
    entries.check_fits_image(
        disk_bytes=entry.root_disk_bytes,
        image=source.name,
        image_bytes=source.disk_bytes,
        cure="choose a plan that has" if entry.plan else "give",
    )


async def _demand(
    queries: Queries,
    entry: messages.InstanceSpec,
    placing: Placing,
    *,
    chosen: Sequence[Lease] = (),
    imported: bool = False,
) -> Demand:
    if placing.booking_id and (placing.gpus or placing.model):
        raise refuse(Reason.BAD_REQUEST, "an instance gets all GPUs that its booking has on a node: leave --gpus out")
    if placing.model and not placing.gpus:
        raise refuse(Reason.BAD_REQUEST, "a model of GPU was given without GPUs: add --gpus N")
    if entry.HasField("kept_devices"):
        kept_devices.check_placing(entry, runtime=placing.runtime, gpus=placing.gpus or bool(placing.booking_id))
        placing = replace(placing, runtime=LIBVIRT_KVM)
    guest_options.check_runtime(entry, placing.runtime)
    wishes = {name: getattr(placing, name) for name in Placing.__dataclass_fields__}
    needed = replace(demand_of(entry), **wishes | {"network": await networks.requirements(queries, placing.network)})
    for_network = await networks.capabilities_for(queries, placing.network, chosen=chosen, imported=imported)
    if placing.pool:
        needed = await disks.steer(queries, needed, (await disks.find(queries, placing.pool)).name)
    return replace(needed, capabilities=(*needed.capabilities, *for_network))
