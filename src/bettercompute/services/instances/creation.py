"""Create an instance: check the order, build its spec, choose a host and store it.

An `Order` has the commercial options of a request, such as its plan. A `Demand` is what the instance requires of a
host. A *shop* is an external billing system that orders for its customers. `asker` is the caller, and `entry` is a
spec. `join` names private networks, and `publish` names ports to forward through NAT. `has_seed` means that there are
keys or data for cloud-init. A `System` is the image (`source`) with the guest's options; for a backup, its `guest`
describes the VM that was backed up.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol

from bettercompute.billing import plans
from bettercompute.billing.meters import holding_of
from bettercompute.billing.plans import Plan
from bettercompute.capacity.placement import Demand, demand_of
from bettercompute.delivery.selectors import Requirement
from bettercompute.protocol import capabilities
from bettercompute.protocol.messages import InstanceSpec
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.rollouts import following
from bettercompute.services import node_scope, owners, recovery, saved_keys, selector_keys
from bettercompute.services.backups import chains, kept_backups, planned_backups
from bettercompute.services.capacity import room
from bettercompute.services.customers import catalog
from bettercompute.services.images import guest_systems, images
from bettercompute.services.instances import (
    booked,
    drafts,
    editing,
    lifecycle,
    locations,
    passwords,
    rights,
    rows,
    sales,
    shop_orders,
    spread_groups,
)
from bettercompute.services.instances.drafts import System
from bettercompute.services.instances.editing import Asker
from bettercompute.services.instances.sales import NO_ORDER, Order
from bettercompute.services.network import (
    connections,
    firewall_members,
    floating_addresses,
    mac_specs,
    networks,
    order_addresses,
    plan_networks,
    ports,
    private_networks,
    reserved_addresses,
)
from bettercompute.services.storage import disks, fences, ordered_volumes
from bettercompute.store import instances
from bettercompute.store.customers import Customer
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.store.volumes import BootedSystem, Volume
from bettercompute.vms import changes, entries, imports, labels
from bettercompute.vms.backups import kept_guests
from bettercompute.vms.changes import Settings
from bettercompute.vms.defaults import LIBVIRT_KVM
from bettercompute.vms.guest import guest_options, kept_devices
from bettercompute.vms.guest.guest_options import NO_OPTIONS, GuestOptions
from bettercompute.vms.labels import UNLABELLED, TitleAndLabels
from bettercompute.vms.network import blocks
from bettercompute.vms.network.addresses import Lease
from bettercompute.vms.states import State
from bettercompute.vms.storage import pool_disks
from bettercompute.vms.storage.volumes import OrderedVolume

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
    """The host labels to which the caller's token is limited."""
    gpus: int = 0
    model: str = ""
    """The model of the GPUs. Empty: any."""
    booking_id: str = ""
    """In place of `gpus`: the instance goes to a node of this booking, and has the booked GPUs while it lasts."""
    sites: tuple[str, ...] = ()
    """The sites that the order and the plan allow. Empty: all."""
    pool: str = ""
    """The storage pool of its disks. Empty: they are on its host."""
    data_bytes: int | None = None
    """The amount of data on the disks of an import. None: it is not known, or follows from the image."""
    device_ids: tuple[str, ...] = ()
    """Its GPUs must be among these. Empty: any."""


class DiskSource(Protocol):
    """What gives a new instance its disks in place of an image."""

    def describe(self, entry: InstanceSpec, *, is_sized: bool) -> None:
        """Edit the spec before its host is chosen. `is_sized`: a plan or the request has set the size of its disk."""

    async def complete(self, asker: Asker, transaction: Transaction, entry: InstanceSpec) -> None:
        """Edit the spec when it has its host and its IP addresses."""


async def demand(queries: Queries, settings: Settings, placing: Placing) -> Demand:
    """Return what a new instance with these settings needs, for a preview. Raises `Refused` as a create would."""
    return await _demand(queries, drafts.build_new_spec(settings, System()), placing)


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
    source = await images.usable(queries, image, owner=owner, labels=asker.labels) if image else None
    system = await guest_systems.find(queries, source, options, owner=owner or "")
    spec = drafts.build_new_spec(settings, system, has_gpus=bool(placing.gpus))
    if placing.pool:
        await disks.check_space(queries, placing.pool, sum(pool_disks.sizes(spec).values()))
    return await _demand(queries, spec, placing)


async def demand_of_plan(queries: Queries, plan: Plan) -> Demand:
    """Return what a plain instance of a plan needs, in any site."""
    return await demand(queries, plans.settings_for(plan, Settings()), resolve_placement(plan, Placing()))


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
    for_addresses: Sequence[str] = (),
    vendor_data: bytes = b"",
    cluster_node_id: str | None = None,
    origin: DiskSource | None = None,
    options: GuestOptions = NO_OPTIONS,
    ssh_key_names: Sequence[str] = (),
    labelled: TitleAndLabels = UNLABELLED,
    spread_group: str = "",
    root_only: bool = False,
    private_only: bool = False,
    is_test: bool = False,
) -> Instance:
    """Choose a host for an instance and store it. Without a size, its disk is 10 GiB or as large as its image needs.

    A backup brings the size of its disk, and its volumes unless `root_only` is set.
    `chosen_addresses` decide the network, even if the plan names another.
    `for_addresses` are floating IPs that its host must be able to use.
    `cluster_node_id` is the host that a cluster has chosen for this member; the caller's choice is in `placing`.
    With an `origin`, the instance is imported, and `image` is not used. With ISO files and no image, its disk is empty.
    An empty `name` is derived from the title. With `is_test`, it is the test VM of a host's check.
    """
    if asker.is_customer:
        rights.check_has_plan(order.plan)
        names_other_owner = asker.owner is not None and owner not in {"", asker.owner}
        rights.check_fields(
            settings, placing, order, options, addresses=bool(chosen_addresses), owner=names_other_owner
        )
        owner = asker.owner or owner
    # Drop an invalid host name instead of refusing: shops accept names that a guest does not, and have already charged
    # the customer.
    is_shop = asker.actor is rights.Actor.SHOP
    if is_shop and not entries.is_hostname(order.hostname.removesuffix(".")):
        order = replace(order, hostname="")
    entries.check_owner(owner)
    if is_test:
        owner = entries.TEST_OWNER
    entries.check_user_data(user_data)
    if placing.booking_id:
        owner = await booked.owner_in(transaction, placing.booking_id, asked=owner, customer=asker.owner)
    customer = await owners.admit(transaction, owner)  # locks the customer, and refuses one who may get nothing new

    spec = await _new_spec_with_identity(asker, transaction, name, labelled, owner=owner)
    await saved_keys.set_spec_keys(transaction, spec, ssh_keys, ssh_key_names)
    # Resolve the plan, the place and the system. `placing` stays as requested, and `resolved` adds the plan's limits.
    ordered_by = customer if asker.is_customer else None
    plan = await catalog.find_plan(transaction, order.plan, ordered_by=ordered_by) if order.plan else None
    resolved = await _checked_placing(asker, transaction, placing, plan, site=order.site)
    resolved = replace(resolved, node_id=cluster_node_id or resolved.node_id)
    order = sales.with_extra_disk(order, plan)
    order, boot_volume = await ordered_volumes.check(asker, transaction, order, owner=owner, pool=resolved.pool)
    source, image = await _choose_system_source(transaction, boot_volume, named=image)
    if private_only:
        _check_private_only(join, has_addresses=bool(chosen_addresses) or placing.network != networks.DEFAULT)
        resolved = replace(
            resolved, network=await networks.choose_nat_network(asker.context, transaction, resolved.network)
        )
        spec.private_only = True
    settings = await _with_reserved_firewalls(transaction, settings, join, owner=owner)
    system = System(options=options) if origin else await _find_system(asker, transaction, source, options, owner=owner)
    if root_only and system.source is not None:
        system = system._replace(source=replace(system.source, volumes=()))
    has_seed = bool(spec.ssh_authorized_keys or user_data or vendor_data)

    if is_shop:
        settings = await shop_orders.with_traffic_reset_today(transaction, settings)
    # From here on, the methods of `new` edit `spec` in place.
    new = _NewInstance(asker, spec, resolved, system, origin, attach=order.attach, boot_volume=boot_volume)
    await new.draft(transaction, settings, plan, order, has_seed=has_seed)
    await new.choose_addresses(transaction, chosen_addresses, network=placing.network)
    await _claim_name(transaction, spec)
    # The spec keeps the selector as text, for later migrations and failovers. Parse it back only to validate it: a text
    # that is too long must be refused now, not at a failover.
    spec.selector = following.selector_of(placing.selector)
    following.requirements_of(spec.selector)
    if spread_group:
        await spread_groups.lock_owner_and_groups(transaction, owner)
        await spread_groups.join(transaction, spec, spread_group)
    guest_systems.reset_tpm_if_requested(spec, options)
    spec.vendor_data_ref = await lifecycle.put_secret(asker, transaction, spec, "vendor-data", vendor_data)
    node_id = await new.choose_host(
        transaction, customer, order, join=join, publish=publish, for_addresses=for_addresses
    )
    await recovery.check_new_instance(transaction)  # refuses after a database restore, until all hosts have reported
    if is_shop:
        _record_shop_order(spec, settings, order, image=image)
    await new.connect(transaction, node_id, join=join, publish=publish)
    await _store_secrets(asker, transaction, spec, order, user_data)

    details = {"image": system.image.name if system.image else image, **guest_systems.details_of(options)}
    details |= _details_of(spec, join=list(join), publish=list(publish), **labelled.details)
    verb = "import" if origin else "create"
    created = await editing.store(asker, transaction, spec, node_id=node_id, before=None, verb=verb, details=details)
    await planned_backups.assign_plan(asker, transaction, created, order.backup_plan)
    # Add the extra addresses in this transaction, so that the host's first spec has them, and no instance is created if
    # one is unavailable.
    for _ in range(order.extra_addresses):
        await order_addresses.add(asker, transaction, created)
        created = await rows.hold(transaction, created)  # read it again, with the new address
    return await ordered_volumes.attach(asker, transaction, created, order.attach)


@dataclass(slots=True)
class _NewInstance:
    """The steps that fill in the spec of an admitted order."""

    caller: Asker
    spec: InstanceSpec
    placing: Placing
    system: System
    origin: DiskSource | None
    attach: Sequence[OrderedVolume]
    boot_volume: Volume | None
    chosen_leases: Sequence[Lease] = ()
    is_imported: bool = False
    """It is an import, or is made from a backup and inherits an imported NIC."""
    mac_address: str = ""

    async def draft(
        self, transaction: Transaction, settings: Settings, plan: Plan | None, order: Order, *, has_seed: bool
    ) -> None:
        """Set what does not depend on the host."""
        spec, placing = self.spec, self.placing
        if self.boot_volume and (source := self.system.source):
            # `awaits_image`: the volume is still empty, so it must be large enough for the image.
            least_bytes = source.disk_bytes if self.boot_volume.awaits_image else None
            self.system = self.system._replace(source=replace(source, volumes=(), disk_bytes=least_bytes))
        # An instance that is made from a backup may take over the original's machine UUID and MAC address.
        former = await kept_backups.find_inherited_identity(transaction, self.system.guest)
        self.is_imported = bool(self.origin) or former.network.imported
        self.mac_address = former.network.mac_address
        spec.machine_uuid = former.machine_uuid
        spec.booking_id = placing.booking_id
        drafts.build_new_spec(
            settings,
            self.system,
            plan,
            order,
            identity=spec,
            describe_import=self.origin.describe if self.origin else None,
            has_gpus=bool(placing.gpus or placing.booking_id),
            configures=has_seed or bool(order.hostname),
            volume_id=partial(lifecycle.new_volume_id, self.caller),
        )
        _check_login(spec, order, has_seed=has_seed)
        if settings.firewalls:
            await firewall_members.lock_owner_and_firewalls(transaction, spec.owner)
            await firewall_members.attach(transaction, spec, settings.firewalls)
        if plan is not None:  # the limits and outbound rules of the plan, and of a clone's original
            clone_of = self.system.source.backup_of if self.system.source else None
            limits = await sales.initialize_settings(transaction, spec, plan, settings, order, clone_of=clone_of)
            changes.apply(spec, State.STOPPED, limits, volume_id=str)  # limits add no volume, so no id is needed

    async def choose_addresses(self, transaction: Transaction, addresses: Sequence[str], *, network: str) -> None:
        """Let the requested IP addresses decide the network. `network` is the request's, not the plan's."""
        if addresses:
            named_network = None if network == networks.DEFAULT else network
            found, self.chosen_leases = await networks.find_network_and_leases(
                transaction, addresses, name=named_network, imported=self.is_imported
            )
            self.placing = replace(self.placing, network=found)

    async def choose_host(
        self,
        transaction: Transaction,
        customer: Customer | None,
        order: Order,
        *,
        join: Sequence[str],
        publish: Sequence[str],
        for_addresses: Sequence[str],
    ) -> str:
        """Return a host that has reserved all that the instance needs."""
        caller, spec, placing = self.caller, self.spec, self.placing
        needed = await _demand(transaction, spec, placing, chosen=self.chosen_leases, imported=self.is_imported)
        if publish and not (await networks.find(transaction, placing.network)).nat:
            raise ports.not_behind_nat(spec.name)
        needed = await connections.demand(caller, transaction, needed, owner=spec.owner, join=join, publish=publish)
        needed = await plan_networks.restrict_order_placement(transaction, spec, needed)
        needed = await floating_addresses.restrict_placement(transaction, needed, for_addresses, owner=spec.owner)
        needed = await spread_groups.avoid_group_hosts(transaction, spec, needed)
        if order.extra_addresses:
            needed = await order_addresses.restrict_placement(
                transaction, needed, network=placing.network, count=order.extra_addresses
            )
        may_exceed_quota = caller.over_quota
        if customer is not None and not may_exceed_quota:
            await _check_quota(caller, transaction, spec, customer, placing, self.boot_volume, ports=len(set(publish)))
        node_id = await _place(transaction, spec, placing, needed)
        if placing.pool:
            await ordered_volumes.add_disks_to_spec(
                caller, transaction, spec, self.attach, self.boot_volume, pool=placing.pool, node_id=node_id
            )
        # If the image is a streamed backup, let this host read it.
        await chains.admit(transaction, spec.image, node_id=node_id)
        return node_id

    async def connect(
        self, transaction: Transaction, node_id: str, *, join: Sequence[str], publish: Sequence[str]
    ) -> None:
        """Give the instance its IP addresses, private networks and ports."""
        spec, network = self.spec, self.placing.network
        spec.networks.add(imported=self.is_imported, mac_address=self.mac_address)
        await networks.replace_nic_addresses(
            transaction, spec, network, chosen=self.chosen_leases, imported=self.is_imported, node_id=node_id
        )
        if self.system.guest is not None:
            kept_guests.record_address_change(spec, had=self.system.guest.network)
        if self.origin is not None:
            await self.origin.complete(self.caller, transaction, spec)
        if join:
            spec.single_nic = await connections.may_have_single_nic(transaction, spec, node_id=node_id)
            await private_networks.join(transaction, spec, join, node_id=node_id)
            await private_networks.set_spec_default_route(transaction, spec)
            await private_networks.set_spec_nameservers(transaction, spec)
        if publish:
            await ports.publish(transaction, spec, publish, node_id=node_id)


async def _new_spec_with_identity(
    caller: Asker, transaction: Transaction, name: str, labelled: TitleAndLabels, *, owner: str
) -> InstanceSpec:
    """Return a spec with only ids, names and labels."""
    ids = caller.context.world.ids
    name = name or await _derive_name(caller, transaction, labelled.title, owner=owner)
    entries.check_name(name)
    spec = InstanceSpec(instance_id=ids.uuid7(), allocation_id=ids.uuid7(), name=name, owner=owner)
    labels.set_title_and_labels(spec, labelled)
    return spec


async def _derive_name(caller: Asker, transaction: Transaction, title: str, *, owner: str) -> str:
    names = labels.generate_candidate_names(title, noun="instance", random_bytes=caller.context.world.ids.random_bytes)
    while True:
        name = next(names)
        await instances.lock_name(transaction, name, owner=owner)  # two orders with the same title may come at once
        if not await instances.named(transaction, name, owner=owner):
            return name


async def _claim_name(transaction: Transaction, spec: InstanceSpec) -> None:
    """Lock a spec's name, or refuse one that is taken. The spec gets the time of the lock."""
    name, owner = spec.name, spec.owner
    spec.changed_at_ms = await instances.lock_name(transaction, name, owner=owner)
    for other, state in (await instances.named(transaction, name, owner=owner)).items():
        if state is not State.DELETING:
            whose = f" of {owner}" if owner else ""
            problem = f"an instance{whose} is already named {name} ({other})"
            customer_message = f"you already have an instance named {name}: choose another name"
            raise conflict(Code.NAME_TAKEN, problem, "choose another name", for_customer=customer_message)


async def _checked_placing(
    caller: Asker, queries: Queries, placing: Placing, plan: Plan | None, *, site: str
) -> Placing:
    """Refuse a selector or a host that the caller may not name, and keep the instance within its scope and its plan."""
    await selector_keys.check_for_nodes(queries, placing.selector)
    if placing.node_id is not None and caller.labels:
        await node_scope.check(queries, [placing.node_id], labels=caller.labels, token_name=caller.name)
    placing = resolve_placement(plan, placing) if plan else placing
    if placing.gpus:
        await recovery.check_gpus(queries, is_admin=caller.is_admin)
    return replace(
        placing, scope=(*placing.scope, *caller.labels), sites=await locations.sites_for(queries, plan, site)
    )


def resolve_placement(plan: Plan, placing: Placing) -> Placing:
    """Return where an instance with a plan may go. A request may narrow that, but not contradict it."""
    from_plan: dict[str, Any] = {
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
        # The request must either agree with the plan or leave the option at its default.
        if getattr(placing, name) not in (from_plan[name], getattr(Placing(), name)):
            raise refuse(Reason.BAD_REQUEST, f"plan {plan.name} fixes {what}: leave out {option}")
    return replace(placing, selector=(*placing.selector, *plan.requirements), **from_plan)


async def _demand(
    queries: Queries,
    spec: InstanceSpec,
    placing: Placing,
    *,
    chosen: Sequence[Lease] = (),
    imported: bool = False,
) -> Demand:
    """Return what the spec requires of a host. `chosen` are the IP addresses that the request names."""
    if placing.booking_id and (placing.gpus or placing.model):
        raise refuse(Reason.BAD_REQUEST, "an instance gets all GPUs that its booking has on a node: leave --gpus out")
    if placing.model and not placing.gpus:
        raise refuse(Reason.BAD_REQUEST, "a model of GPU was given without GPUs: add --gpus N")
    if spec.HasField("kept_devices"):
        kept_devices.check_runtime_and_gpus(
            spec, runtime=placing.runtime, gpus=placing.gpus or bool(placing.booking_id)
        )
        placing = replace(placing, runtime=LIBVIRT_KVM)
    guest_options.check_runtime(spec, placing.runtime)
    # Each field of `Placing` is also a field of `Demand`. There, the network is given as requirements on host labels.
    requested: dict[str, Any] = {name: getattr(placing, name) for name in Placing.__dataclass_fields__}
    of_spec = demand_of(spec)
    requested["network"] = await networks.requirements(queries, placing.network)
    needed = replace(of_spec, **requested)
    if placing.data_bytes is None:  # otherwise an import has stated how much data it brings
        needed = await room.demand_with_image_size(queries, needed, spec.image)
    needed = await fences.exclude_reserved_hosts(queries, needed)
    network_capabilities = await networks.capabilities_for(queries, placing.network, chosen=chosen, imported=imported)
    needed = await mac_specs.restrict_to_accepted_hosts(queries, needed, [*chosen, *blocks.public_leases(spec)])
    brings_own_address = chosen and (imported or any(lease.version == 4 for lease in chosen))
    if not brings_own_address:
        needed = await networks.restrict_to_hosts_with_free_ips(queries, needed, placing.network)
    if placing.pool:
        needed = await disks.restrict_placement(queries, needed, (await disks.find(queries, placing.pool)).name)
        if imports.is_unfinished(spec):
            needed = replace(needed, capabilities=(*needed.capabilities, capabilities.INSTANCE_POOL_IMPORT))
    return replace(needed, capabilities=(*needed.capabilities, *network_capabilities))


async def _choose_system_source(
    queries: Queries, boot_volume: Volume | None, *, named: str
) -> tuple[str | BootedSystem, str]:
    """Return the image's name or the boot volume's record that describes the system, and its image's name."""
    source = await ordered_volumes.system_for(queries, boot_volume, named=named) if boot_volume else named
    return source, source if isinstance(source, str) else source.image.name


async def _find_system(
    caller: Asker, transaction: Transaction, image: str | BootedSystem, options: GuestOptions, *, owner: str
) -> System:
    if isinstance(image, BootedSystem):
        with_isos = await guest_systems.find(transaction, None, options, owner=owner)
        return with_isos._replace(installed=image.image, guest=image.guest)
    if not (image or any(options.isos or ())):
        problem, fix = "the instance needs an image or an ISO", "give --image or --iso"
        raise refuse(Reason.BAD_REQUEST, problem, fix=fix, customer_fix="choose one")
    source = await lifecycle.usable_image(caller, transaction, image, owner=owner) if image else None
    return await guest_systems.find(transaction, source, options, owner=owner)


def _check_private_only(join: Sequence[str], *, has_addresses: bool) -> None:
    if not join:
        problem = "a private-only instance needs a private network"
        raise refuse(Reason.BAD_REQUEST, problem, fix="add --join", customer_fix="choose one")
    if has_addresses:
        problem = "a private-only instance has no IP address of a pool"
        raise refuse(Reason.BAD_REQUEST, problem, fix="leave out --network and --address")


async def _with_reserved_firewalls(
    transaction: Transaction, settings: Settings, join: Sequence[str], *, owner: str
) -> Settings:
    """Return the settings with the firewalls of the reserved private addresses that `join` names.

    A request that has its own firewalls or rules stays as it is.
    """
    if not join or settings.firewalls or settings.allow:
        return settings
    return replace(settings, firewalls=await reserved_addresses.firewalls_for(transaction, join, owner=owner) or None)


def _record_shop_order(spec: InstanceSpec, settings: Settings, order: Order, *, image: str) -> None:
    """Record in the spec what a shop has sold."""
    spec.shop.billed = settings.shop_billed is not False  # None, which is the default, means that the shop bills it
    spec.shop.ordered_image, spec.shop.ordered_backups = image, spec.backups
    if order.extra_addresses:  # record how many were sold, because staff can remove one without changing the order
        spec.shop.sold_extras.extra_addresses = order.extra_addresses


def _check_login(spec: InstanceSpec, order: Order, *, has_seed: bool) -> None:
    """Refuse keys, user data or a password that the guest would not take."""
    if has_seed or order.shadow_hash:
        guest_systems.check_guest_reads_seed(spec)
    if order.ssh_password and spec.os == guest_options.WINDOWS:
        customer_message = "Windows has no SSH login with a password: switch that off"
        raise refuse(
            Reason.BAD_REQUEST,
            "--ssh-password does nothing in Windows",
            fix="leave it out",
            for_customer=customer_message,
        )
    if order.shadow_hash:
        kept_guests.check_can_set_password(spec)


async def _check_quota(
    caller: Asker,
    transaction: Transaction,
    spec: InstanceSpec,
    customer: Customer,
    placing: Placing,
    boot_volume: Volume | None,
    *,
    ports: int,
) -> None:
    """Check the quota before a host is chosen. `guards.quota` checks it again when the spec is stored.

    An order above the quota then locks no host, and reveals nothing about free capacity.
    """
    ipv4s = 0 if customer.quotas["addresses"] is None else await networks.public_ipv4s(transaction, placing.network)
    increase = holding_of(spec)._replace(addresses=ipv4s, gpus=placing.gpus, ports=ports)
    if boot_volume is not None:  # an existing volume already counts against the quota
        increase = increase._replace(disk_bytes=increase.disk_bytes - boot_volume.size_bytes)
    increase = await shop_orders.exclude_shop_sold_gpus(
        transaction, spec, increase, is_shop=caller.actor is rights.Actor.SHOP
    )
    await owners.check_quota(transaction, customer, increase)


async def _place(transaction: Transaction, spec: InstanceSpec, placing: Placing, needed: Demand) -> str:
    """Reserve CPUs, memory, GPUs and local disks, and return the host."""
    if spec.booking_id:
        node_id = await booked.enter(transaction, spec, node_id=placing.node_id)
        # Until the GPUs are handed over and billed, a disabled host stays closed, because a repair may still move them.
        needed = replace(needed, node_id=node_id, booked_node_id=node_id if spec.device_ids else None)
        needed = replace(needed, capabilities=(*needed.capabilities, capabilities.DEVICES_INSTANCES))
    placed = await room.place(transaction, needed, allocation_id=spec.allocation_id)
    spec.runtime = placed.runtime
    spec.device_ids.extend(placed.device_ids)
    lifecycle.set_placement(spec, placed)
    spec.shares_cpus = bool(spec.placement.cpus) and not needed.dedicated
    return placed.node_id


async def _store_secrets(
    caller: Asker, transaction: Transaction, spec: InstanceSpec, order: Order, user_data: bytes
) -> None:
    spec.user_data_ref = await lifecycle.put_secret(caller, transaction, spec, "user-data", user_data)
    if order.password and spec.os == guest_options.WINDOWS:
        await passwords.set_initial_password(caller, transaction, spec, order.password, has_user_data=bool(user_data))
    else:
        spec.password_ref = await lifecycle.put_secret(
            caller, transaction, spec, "password", order.shadow_hash.encode()
        )


def _details_of(spec: InstanceSpec, **requested: object) -> dict[str, Any]:
    """Return the values for the audit log. Empty ones are left out."""
    values = requested | {
        **{key: getattr(spec, key) for key in ("vcpus", "memory_bytes", "plan", "hostname", "reference", "site")},
        "disk_bytes": spec.root_disk_bytes,
        "addresses": entries.plain_addresses(spec),
        "device_ids": list(spec.device_ids),
        "booking_id": spec.booking_id,
        "ssh_key_names": list(spec.ssh_key_names),
        "firewalls": [firewall.name for firewall in spec.firewalls],
        "pool": spec.pool.name,
        "spread_group": spec.spread_group.name,
        "source_uuid": spec.imported.source_uuid,
    }
    return {key: value for key, value in values.items() if value}
