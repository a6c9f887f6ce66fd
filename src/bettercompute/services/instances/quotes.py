"""What a request would cost, without making it. See docs/customers/quotes.md.

A quote drafts the spec that the request would write, and takes its meters as the ledger does. It reserves nothing,
and checks neither quotas nor capacity.

A *meter* is one billable item with its size, such as a plan, a volume or an IP address. `held` is an existing
instance, and `entry` is its spec.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from bettercompute.billing import overrides, quotes
from bettercompute.billing.meters import Interval, Kind, Meter, meters_of
from bettercompute.billing.quotes import Quote
from bettercompute.protocol import gpu_models, messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.customers import catalog
from bettercompute.services.images import guest_systems, images
from bettercompute.services.instances import creation, drafts, metering, rights, sales
from bettercompute.services.instances.creation import Placing
from bettercompute.services.instances.drafts import System
from bettercompute.services.instances.editing import Asker
from bettercompute.services.instances.shop_orders import BY_QUOTA
from bettercompute.services.network import networks, ports
from bettercompute.services.storage import disks
from bettercompute.store import catalog as stored_catalog
from bettercompute.store import controller_runs, customers, intervals
from bettercompute.store.database import Queries
from bettercompute.store.images import Image
from bettercompute.store.instances import Instance
from bettercompute.vms import changes
from bettercompute.vms.backups import snapshots
from bettercompute.vms.changes import Settings
from bettercompute.vms.guest.guest_options import GuestOptions
from bettercompute.vms.images import cd_drives, licences
from bettercompute.vms.network import published_ports
from bettercompute.vms.states import State

__all__: list[str] = []

# An order has no IP address or GPU yet, and only their number has a price.
_ANY_IPV4: Final = "192.0.2.0/32"
_ANY_GPU: Final = "0000:00:00.0"


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """A proposed change of an instance."""

    plan: str | None = None
    settings: Settings = field(default_factory=Settings)
    publish: Sequence[str] = ()
    unpublish: Sequence[str] = ()
    snapshot: bool = False
    isos: Sequence[str] = ()
    rescue_image: str = ""
    rebuild: bool = False
    image: str = ""
    """The image of the rebuild."""
    restore_volumes: bool = False


async def of_order(
    asker: Asker,
    queries: Queries,
    *,
    owner: str,
    plan: str,
    image: str,
    isos: Sequence[str],
    settings: Settings,
    placing: Placing,
    publish: Sequence[str],
    boot_disk_bytes: int | None = None,
    private_only: bool = False,
) -> Quote:
    """Return what a new instance would cost. Without `image`, assume an image that needs no licence."""
    if asker.is_customer:
        rights.check_has_plan(plan)
        rights.check_fields(settings, placing)
    ordered_by = await customers.find(queries, owner) if asker.is_customer else None
    ordered_plan = await catalog.find_plan(queries, plan, ordered_by=ordered_by) if plan else None
    placing = creation.resolve_placement(ordered_plan, placing) if ordered_plan else placing
    if private_only:
        placing = replace(placing, network=await networks.choose_nat_network(asker.context, queries, placing.network))
    order = sales.Order(boot_disk_bytes=boot_disk_bytes)
    system = await _system(asker, queries, image, isos, owner=owner)
    spec = drafts.build_new_spec(settings, system, ordered_plan, order)
    if placing.gpus and not (ordered_plan or placing.model):
        raise refuse(Reason.BAD_REQUEST, "the price of a GPU depends on its model: add --gpu-model")
    if placing.pool:
        spec.pool.name = (await disks.find(queries, placing.pool)).name
    spec.device_ids.extend([_ANY_GPU] * placing.gpus)
    ipv4_count = await networks.public_ipv4s(queries, placing.network)
    spec.networks.add(nat=(await networks.find(queries, placing.network)).nat, addresses=[_ANY_IPV4] * ipv4_count)
    _publish(spec, publish)
    has_backups = ordered_plan is not None and bool(overrides.backup_plan_of(spec, ordered_plan))
    model = await metering.billed_gpu_name(queries, gpu_models.current_name(placing.model))
    return await _quote(queries, meters_of(spec, gpu_model=model), has_backups=has_backups)


async def of_change(asker: Asker, queries: Queries, held: Instance, change: Change) -> Quote:
    """Return what an instance would cost once a change has been carried out, and what it costs without it."""
    changes.check_usable(held.entry, held.state)
    if asker.is_customer:
        rights.check_fields(change.settings)
    before = _settled(held.entry)
    spec = _settled(held.entry)  # a second copy, to which the change is applied
    # An instance that a migration or a recovery has left behind is free until it is started. Quote it as started.
    spec.left_over = False
    ordered_by = await customers.find(queries, spec.owner) if asker.is_customer else None
    new_settings = await sales.switch_plan(
        queries,
        spec,
        held,
        change.plan,
        change.settings,
        ordered_by=ordered_by,
        nat_with_public_plans=asker.context.nat_with_public_plans,
    )
    # `str()` gives each new volume an empty id, since a quote needs none.
    changes.apply(spec, State.STOPPED, new_settings, volume_id=str)
    await sales.check_or_end_optional_backups(
        queries, spec, before, is_asked=bool(change.settings.backups), is_customer=asker.is_customer
    )
    ports.unpublish(spec, change.unpublish)
    _publish(spec, change.publish)
    await _change_system(asker, queries, spec, change)
    if change.snapshot:
        spec.snapshots.add(size_bytes=snapshots.next_snapshot_bytes(spec), taken=True)
    # GPUs that are billed already keep their name in the price list.
    open_intervals = await intervals.open_of(queries, [spec.instance_id] if held.gpu_model else [])
    model = metering.metered_gpu_name(open_intervals.get(spec.instance_id, [])) or held.gpu_model
    new_meters = [*meters_of(spec, gpu_model=model), *_boot_volume(spec)]
    old_meters = [*meters_of(before, gpu_model=model), *_boot_volume(before)]
    return await _quote(queries, new_meters, before=old_meters, has_backups=True)


async def of_floating_address(queries: Queries, *, version: int) -> Quote:
    """Return what a floating IPv4 address or IPv6 prefix would cost."""
    return await _quote(queries, [Meter(Kind.ADDRESS if version == 4 else Kind.PREFIX)])


async def of_volume(queries: Queries, size_bytes: int, *, before: int, pool: str = "") -> Quote:
    """Return what a standalone volume would cost. `before` is its present size, or 0."""
    new_size_bytes = changes.grown(before, size_bytes, option="the volume")  # refuses to shrink it
    meter = Meter(Kind.VOLUME, pool, new_size_bytes)
    return await _quote(queries, [meter], before=[meter._replace(size=before)] if before else [])


async def of_private_network(queries: Queries) -> Quote:
    """Return what a private network would cost. Joining one is free."""
    return await _quote(queries, [Meter(Kind.NETWORK)])


async def of_rented_server(queries: Queries, rental: Interval) -> Quote:
    """Return what a rented server costs."""
    return await _quote(queries, [rental.meter], before=[rental.meter])


def licences_only(whole: Quote) -> Quote:
    """Return only a quote's licences, the one charge that a customer without self-service can cause and may see."""
    after = [line for line in whole.lines if line.meter.kind == Kind.LICENCE]
    before = [line for line in whole.former_lines if line.meter.kind == Kind.LICENCE]
    return Quote(whole.month, after, before, usage=[])


def exclude_covered_by_order(whole: Quote, entry: messages.InstanceSpec) -> Quote:
    """Return the part of a quote that a shop's order does not cover. The shop has its own prices for the rest."""
    # `BY_QUOTA` are the kinds that a customer may add outside the shop: snapshots and published ports.
    kinds = set(BY_QUOTA)
    if entry.shop.included_snapshots:
        kinds.discard(Kind.SNAPSHOT)
    after = [line for line in whole.lines if line.meter.kind in kinds]
    before = [line for line in whole.former_lines if line.meter.kind in kinds]
    return Quote(whole.month, after, before, usage=whole.usage)


def _boot_volume(spec: messages.InstanceSpec) -> list[Meter]:
    """Return the meter of a root disk that the ledger bills as a volume of its own."""
    return [Meter(Kind.VOLUME, spec.pool.name, spec.root_disk_bytes)] if spec.pool.boot_volume_id else []


def _settled(stored: messages.InstanceSpec) -> messages.InstanceSpec:
    """Return a copy of a spec as it will be when its host has finished its snapshots and its rebuild."""
    spec = messages.InstanceSpec.FromString(stored.SerializeToString())
    for snapshot in spec.snapshots:
        snapshot.taken = True
    if spec.rebuilding:
        _finish_rebuild(spec)
    return spec


async def _change_system(caller: Asker, queries: Queries, spec: messages.InstanceSpec, change: Change) -> None:
    """Apply the change's reinstall, ISO files and rescue image to the spec, with the licences that they need."""
    system = await _system(caller, queries, change.image, change.isos, owner=spec.owner)
    if system.source or change.rebuild:
        spec.protected = False  # delete protection can be lifted, and does not affect the price
        drafts.reinstall(spec, State.STOPPED, system)
        changes.restore_volumes(spec, system.source.volumes if system.source and change.restore_volumes else ())
        _finish_rebuild(spec)
    elif any(system.isos):
        cd_drives.set_media(spec, [iso.message if iso else None for iso in system.isos])
    if change.rescue_image:
        spec.rescue_image.CopyFrom((await _image(caller, queries, change.rescue_image, owner=spec.owner)).message)
    licences.add_image_licences(spec)


def _finish_rebuild(spec: messages.InstanceSpec) -> None:
    spec.rebuilding = False
    snapshots.drop_all(spec)
    licences.reset_to_image_licences(spec)


def _publish(spec: messages.InstanceSpec, texts: Sequence[str]) -> None:
    if texts and not spec.networks[0].nat:
        raise ports.not_behind_nat(spec.name)
    requested = {(request.protocol, request.guest_port) for request in map(published_ports.parse_wish, texts)}
    for protocol, guest_port in requested - {(port.protocol, port.guest_port) for port in spec.ports}:
        spec.ports.add(protocol=protocol, guest_port=guest_port)


async def _system(caller: Asker, queries: Queries, image: str, isos: Sequence[str], *, owner: str) -> System:
    source = await _image(caller, queries, image, owner=owner) if image else None
    # Turn Secure Boot off: it does not affect the price, and would reject images that a real request could use without
    # it.
    return await guest_systems.find(queries, source, GuestOptions(isos=isos, secure_boot=False), owner=owner)


async def _image(caller: Asker, queries: Queries, name: str, *, owner: str) -> Image:
    return await images.usable(queries, name, owner=owner, store=caller.context.backup_store, labels=caller.labels)


async def _quote(
    queries: Queries, meters: Collection[Meter], *, before: Collection[Meter] = (), has_backups: bool = False
) -> Quote:
    """Price `meters`, and `before` for comparison. With `has_backups`, also list the rate for stored backups."""
    tariff, now_ms = await stored_catalog.tariff(queries), await controller_runs.now_ms(queries)
    return quotes.quote(meters, tariff, now_ms=now_ms, before=before, has_backups=has_backups)
