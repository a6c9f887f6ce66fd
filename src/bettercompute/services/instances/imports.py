"""Begin and finish the import of a virtual machine. Between the two, the tunnel `disk` fills the instance's disks.

Both run in the caller's transaction, and may be repeated. See docs/vms/instance-states.md.

The *source* is the VM on the other platform. The *cutover* is the time in which the source is shut down for the last
copy pass. A *seed* is the content of a cloud-init drive. The *upstream* is the provider of the hosts' network, which
may bind an IP address to a MAC address. `entry` is a spec, and `held` the stored instance.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from ipaddress import ip_network
from typing import Final, Literal

from bettercompute import telemetry
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import owners, recovery
from bettercompute.services.capacity import memory
from bettercompute.services.instances import creation, editing, lifecycle, lookup
from bettercompute.services.instances.creation import Placing
from bettercompute.services.instances.editing import Asker
from bettercompute.services.instances.sales import NO_ORDER, Order
from bettercompute.services.network import floating_addresses, mac_addresses, networks, old_gateways
from bettercompute.services.secrets.references import STORED_SCHEME
from bettercompute.store import capacity, instances
from bettercompute.store.database import Transaction
from bettercompute.store.instances import Instance
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import shown
from bettercompute.text.uuids import is_uuid
from bettercompute.vms import changes, entries, imports
from bettercompute.vms.changes import Settings
from bettercompute.vms.guest import agent_use, emulators, kept_devices
from bettercompute.vms.guest.guest_options import AVOID_NESTING, NO_OPTIONS, GuestOptions
from bettercompute.vms.handover import suffixed
from bettercompute.vms.labels import UNLABELLED, TitleAndLabels
from bettercompute.vms.network import floating
from bettercompute.vms.network.addresses import Lease, leases_around
from bettercompute.vms.states import State

__all__: list[str] = []

# A request does not say whether a property was read from the source or set by one of these options.
_SOURCE_OPTIONS: Final = {
    "further disks": "--skip-disk",
    "devices": "--nic-name or --join",
    "cloud-init drive": "--seed or --no-seed",
    "firmware": "--firmware",
    "MAC address": "--public-nic",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Source:
    """The properties of the source VM that its instance keeps. Additional disks are in `Settings.add_volumes`."""

    uuid: str
    disk_bytes: int
    data_bytes: int | None = None
    """The amount of data on all its disks. None: it is not known, so they count as full."""
    mac_address: str = ""
    """Empty: the instance gets a new one."""
    firmware: Literal["bios", "uefi"] = "bios"
    addresses: Sequence[str] = ()
    """The first of each IP version is the instance's own, and the others become floating IPs."""
    devices: messages.KeptDevices | None = None
    """None: the guest gets the usual ones."""
    seed: bytes = b""
    """The files of its cloud-init drive, as `kept_seeds.pack` returns them. Empty: it has none."""
    generation_id: str = ""
    avoids_nesting: bool = False
    """Nested virtualization is off if the host can turn it off, but any host is acceptable."""
    avoids_freezing: bool = False
    """The source did not let its guest agent freeze the file systems, so the instance does not either."""
    upstream_mac: bool | None = None
    """The upstream has bound its public IPv4 addresses to `mac_address`. None: an earlier request's choice holds."""


async def begin(
    asker: Asker,
    transaction: Transaction,
    source: Source,
    *,
    name: str,
    owner: str = "",
    settings: Settings,
    placing: Placing,
    order: Order = NO_ORDER,
    join: Sequence[str] = (),
    publish: Sequence[str] = (),
    options: GuestOptions = NO_OPTIONS,
    labelled: TitleAndLabels = UNLABELLED,
    spread_group: str = "",
) -> tuple[Instance, bool]:
    """Return the instance that a source is imported into, and whether an earlier request has made it.

    If one has, only the source is compared here. The options are left to `import_options.apply_repeated_request`.
    """
    if asker.is_customer:
        raise refuse(Reason.ACCESS_DENIED, "only support can import a virtual machine")
    _check_uuid(source.uuid)
    if source.generation_id:
        _check_uuid(source.generation_id, noun="generation ID")
    source = replace(source, mac_address=source.mac_address and entries.parse_mac_address(source.mac_address))
    await instances.lock_imports(transaction)
    if (earlier := await _find_earlier_import(asker, transaction, source)) is not None:
        if imports.is_unfinished(earlier.entry):
            # Refuse an inactive owner now. `finish` would refuse it too, but only after the source was shut down.
            owners.check_active(await owners.hold(transaction, earlier.entry.owner))
            _check_same_source(earlier.entry, source, volumes=settings.add_volumes)
            await _renew_seed(asker, transaction, earlier.entry, source.seed)
            await _renew_upstream_mac(asker, transaction, earlier, source)
        return earlier, True
    await recovery.check_imports(transaction)
    await _check_mac_unused(asker, transaction, source.mac_address)
    own, floating_ips = await _split_addresses(transaction, source.addresses, name=name)
    for network in sorted({address.network for address in floating_ips}):  # the host must reach their networks too
        placing = replace(placing, selector=(*placing.selector, *await networks.requirements(transaction, network)))
    # A new binding of an IP address to the MAC address names a host, so `bind_import` completes it after placement.
    unbound = []
    if source.upstream_mac:
        leases = await _public_ipv4s(transaction, source.addresses)
        unbound = await mac_addresses.prepare_import(transaction, leases, source.mac_address, node_id=placing.node_id)
    data_bytes = source.data_bytes or (source.disk_bytes + sum(settings.add_volumes))
    instance = await creation.create(
        asker,
        transaction,
        name=name,
        image="",
        owner=owner,
        settings=settings,
        placing=replace(placing, data_bytes=data_bytes),
        order=order,
        join=join,
        publish=publish,
        chosen_addresses=own,
        origin=_Origin(source, floating_ips),
        options=options,
        labelled=labelled,
        spread_group=spread_group,
    )
    await mac_addresses.bind_import(asker, transaction, unbound, instance)
    for address in floating_ips:
        await floating_addresses.reserve(asker, transaction, address, owner=owner)
    await _announce(asker, transaction, instance, telemetry.EVENT_INSTANCE_IMPORT_BEGUN)
    return instance, False


async def host_warnings(transaction: Transaction, instance: Instance) -> list[str]:
    """Return a warning for each device of the source that the instance's host cannot, or may be unable to, emulate."""
    hosts = await capacity.hosts(transaction, node_ids=[instance.node_id])
    devices = instance.entry.kept_devices
    return [text for host in hosts for text in emulators.warnings(host.room, devices, node_id=host.node_id)]


async def finish(asker: Asker, transaction: Transaction, instance: Instance, *, start: bool = True) -> Instance:
    """End the copying of the disks, and with `start` boot the guest. The caller guarantees that the source is off."""

    async def edit(transaction: Transaction, entry: messages.InstanceSpec, held: Instance) -> None:
        _check_imported(entry)
        if held.state is not State.IMPORTING:  # a repeated request succeeds, unless the instance has become unusable
            changes.check_usable(entry, held.state)
            return
        if not imports.is_ready(entry, reported=held.reported):
            problem = f"the host of instance {entry.name} does not have its disks"
            problem += f" ({held.message or held.reason})" if held.reason else ""
            raise conflict(Code.WRONG_STATE, problem, "first copy them with `better-compute instances import`")
        owners.check_active(await owners.hold(transaction, entry.owner))
        # The network's old gateways (those of the former platform) may have been set during the copy, when the spec
        # could not change.
        await old_gateways.set_in_spec(transaction, entry)
        entry.imported.finished = True
        if start:
            changes.start(entry, State.STOPPED)
        await _announce(asker, transaction, held, telemetry.EVENT_INSTANCE_IMPORT_FINISHED)

    return await editing.change(asker, transaction, instance, edit, verb="import-finish")


async def record_cutover(transaction: Transaction, instance: Instance, *, is_under_way: bool) -> None:
    """Record that the source VM is shut down for the cutover, or that the cutover is over.

    Without this record, only the import command on the old host would know that the VM is down.
    """
    if is_under_way:
        _check_imported(instance.entry)
        if instance.state is State.IMPORTING:
            # `finish` would refuse an owner who was suspended during the copy, but only after the source's shutdown.
            owners.check_active(await owners.hold(transaction, instance.entry.owner))
            await memory.check_import_cutover(transaction, instance)
    await instances.set_switching(transaction, instance.instance_id, is_switching=is_under_way)


def _check_imported(spec: messages.InstanceSpec) -> None:
    if not imports.is_imported(spec):
        raise conflict(Code.WRONG_STATE, f"instance {spec.name} was not imported", "name one that is `importing`")


@dataclass(frozen=True, slots=True)
class _Origin:
    """A source as a `creation.DiskSource`."""

    source: Source
    floating_addresses: Sequence[messages.FloatingAddress]

    def describe(self, entry: messages.InstanceSpec, *, is_sized: bool) -> None:
        """Edit the spec before its host is chosen. `is_sized`: a plan or the request has set the disk's size."""
        source = self.source
        disk_bytes = entries.checked_disk(source.disk_bytes)
        if not is_sized:
            entry.root_disk_bytes = disk_bytes
        elif disk_bytes > entry.root_disk_bytes:
            limit = f"the {format_size(entry.root_disk_bytes)} of {f'plan {entry.plan}' if entry.plan else '--disk'}"
            problem = f"the source's boot disk has {format_size(disk_bytes)}, which exceeds {limit}"
            raise refuse(Reason.BAD_REQUEST, problem, fix="choose a larger plan" if entry.plan else "leave --disk out")
        entry.state, entry.boots = messages.INSTANCE_STATE_STOPPED, 0
        entry.imported.source_uuid = entry.machine_uuid = source.uuid
        entry.image.firmware = source.firmware
        entry.generation_id = source.generation_id
        entry.nested = AVOID_NESTING if source.avoids_nesting else ""
        if source.avoids_freezing:
            entry.freeze = agent_use.AVOID
        _put_devices(entry, source)
        entry.floating_addresses.extend(self.floating_addresses)

    async def complete(self, asker: Asker, transaction: Transaction, entry: messages.InstanceSpec) -> None:
        """Edit the spec once it has its host and its IP addresses."""
        if entry.device_ids and self.source.firmware != "uefi":
            problem = "an instance with GPUs boots by UEFI, and the source by BIOS"
            raise refuse(Reason.BAD_REQUEST, problem, fix="import it without GPUs")
        if self.source.mac_address:
            entry.networks[0].mac_address = self.source.mac_address
        entry.kept_seed_ref = await lifecycle.put_secret(asker, transaction, entry, "kept-seed", self.source.seed)
        for address in entry.floating_addresses:
            floating.check_fits(entry, ip_network(address.prefix))


def _put_devices(spec: messages.InstanceSpec, source: Source) -> None:
    if source.devices is not None:
        kept_devices.set_devices(spec, source.devices, has_seed=bool(source.seed))
    elif source.seed:
        raise refuse(Reason.BAD_REQUEST, "a cloud-init drive is kept only with the devices", fix="give `devices` too")


async def _announce(caller: Asker, transaction: Transaction, instance: Instance, event_type: str) -> None:
    spec, node_id = instance.entry, instance.node_id
    subject = {"instanceId": spec.instance_id, "name": spec.name, "owner": spec.owner, "reference": spec.reference}
    payload = subject | {"nodeId": node_id, "sourceUuid": spec.imported.source_uuid, "by": caller.name}
    await caller.context.announce(transaction, event_type, payload, node_id=node_id)


def _check_uuid(uuid: str, *, noun: str = "UUID") -> None:
    is_nil = not uuid.strip("0-")
    if not is_uuid(uuid) or is_nil:
        fix = "give the one in the source's configuration, such as 3f2b8c1e-7a45-4d09-9c6e-5b1d2e8f0a73"
        raise refuse(Reason.BAD_REQUEST, f"{shown(uuid)} cannot be a virtual machine's {noun}", fix=fix)


async def _find_earlier_import(caller: Asker, transaction: Transaction, source: Source) -> Instance | None:
    """Return the instance of an earlier request for this source. Refuses if any other instance has its UUID."""
    for other in await instances.with_uuid(transaction, source.uuid):
        is_live_import = other.state is not State.DELETING and imports.is_imported(other.entry)
        if not (is_live_import and await _is_visible(caller, transaction, other)):
            raise await _in_use_error(caller, transaction, other, f"UUID {source.uuid}")
        return other
    return None


async def _check_mac_unused(caller: Asker, transaction: Transaction, mac_address: str) -> None:
    if mac_address and (others := await instances.with_mac_address(transaction, mac_address)):
        raise await _in_use_error(caller, transaction, others[0], f"MAC address {mac_address}")


async def _is_visible(caller: Asker, transaction: Transaction, instance: Instance) -> bool:
    try:
        await lookup.check_visible(transaction, instance, caller.scope)
    except Refused:
        return False
    return True


async def _in_use_error(caller: Asker, transaction: Transaction, other: Instance, what: str) -> Refused:
    named = f"instance {other.entry.name} ({other.instance_id})"
    holder = named if await _is_visible(caller, transaction, other) else "another instance"
    is_leaving = other.state is State.DELETING
    fix = "wait until its host has deleted it" if is_leaving else "give the source another, or delete that instance"
    return conflict(Code.IN_USE, f"{holder} already has the {what}", fix)


async def _renew_seed(caller: Asker, transaction: Transaction, spec: messages.InstanceSpec, seed: bytes) -> None:
    """Replace the cloud-init drive, whose password may have changed. The host reads it only at the first start."""
    if seed and caller.secrets is not None:
        name = spec.kept_seed_ref.removeprefix(STORED_SCHEME)
        await caller.secrets.put_internal(transaction, name=name, value=seed)


async def _renew_upstream_mac(caller: Asker, transaction: Transaction, earlier: Instance, source: Source) -> None:
    """Update the upstream's MAC address bindings for a repeated request.

    Only the addresses that the request names are bound, because the instance may also have a newly allocated one. If
    it names no public IPv4 address, those that are already bound to the source's MAC address are used.
    """
    if source.upstream_mac is False:
        await mac_addresses.unbind_import(caller, transaction, earlier)
    elif source.upstream_mac:
        bindings = await mac_addresses.of_instance(transaction, earlier)
        already_bound = [
            lease for lease, binding in bindings.items() if binding and binding.mac_address == source.mac_address
        ]
        leases = await _public_ipv4s(transaction, source.addresses) or already_bound
        unbound = await mac_addresses.prepare_import(transaction, leases, source.mac_address, node_id=earlier.node_id)
        await mac_addresses.bind_import(caller, transaction, unbound, earlier)


def _has_same_devices(spec: messages.InstanceSpec, source: Source) -> bool:
    requested = messages.InstanceSpec(volumes=spec.volumes)
    _put_devices(requested, source)
    requested.kept_devices.seed = spec.kept_devices.seed  # the cloud-init drive is compared separately
    if not (requested.kept_devices.machine_version and spec.kept_devices.machine_version):
        # Ignore the machine version if either side lacks it, because release 0.4.0 sends none.
        requested.kept_devices.machine_version = spec.kept_devices.machine_version
    return requested.kept_devices == spec.kept_devices


def _check_same_source(spec: messages.InstanceSpec, source: Source, *, volumes: Sequence[int]) -> None:
    """Refuse to go on with a source that no longer fits the instance that was made for it."""
    has_same_volumes = entries.checked_volumes(volumes) == [volume.size_bytes for volume in spec.volumes]
    differences = {
        "boot disk's size": source.disk_bytes > spec.root_disk_bytes,
        "further disks": not has_same_volumes,
        "devices": has_same_volumes and not _has_same_devices(spec, source),
        "cloud-init drive": bool(source.seed) != bool(spec.kept_seed_ref),
        "firmware": source.firmware != spec.image.firmware,
        "MAC address": source.mac_address not in {"", spec.networks[0].mac_address},
    }
    if changed := [what for what, differs in differences.items() if differs]:
        problem = f"the source differs from the first copy to {spec.name}, in its {' and '.join(changed)}"
        options = " or ".join(_SOURCE_OPTIONS[what] for what in changed if what in _SOURCE_OPTIONS)
        repeat = "repeat the first options" + (f", such as {options}" if options else "")
        fix = f"{repeat}, or undo a change of the source, or {imports.fix_for_unfinished_import(spec)}"
        raise conflict(Code.CHANGED_MEANWHILE, problem, fix)


async def _public_ipv4s(transaction: Transaction, texts: Sequence[str]) -> list[Lease]:
    public = await floating_addresses.pools_for(transaction, None, version=4, is_customer=False)
    leases = {leases_around(text)[0] for text in texts}
    return sorted(lease for lease in leases if lease.version == 4 and any(network.gives(lease) for network in public))


async def _split_addresses(
    transaction: Transaction, texts: Sequence[str], *, name: str
) -> tuple[list[str], list[messages.FloatingAddress]]:
    """Return the instance's own IP addresses, and its floating ones, which are named `NAME-2`, `NAME-3` and so on."""
    own: dict[int, str] = {}
    floating_ips: list[messages.FloatingAddress] = []
    seen: set[Lease] = set()
    for text in texts:
        version = leases_around(text)[0].version
        own.setdefault(version, text)  # the first address of each IP version
        network, [lease] = await networks.find_network_and_leases(transaction, [text], name=None, imported=True)
        is_own = own[version] == text
        if not is_own and lease not in seen:  # two IPv6 addresses may lie in one leased prefix
            floating_name = suffixed(name, str(len(floating_ips) + 2))
            floating_ips.append(messages.FloatingAddress(name=floating_name, network=network, prefix=str(lease)))
        seen.add(lease)
    return list(own.values()), floating_ips
