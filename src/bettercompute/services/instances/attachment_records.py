"""What each kind of attachment reads and writes in the database. `vms.attachments` has the kinds' pure rules.

An *attachment* is something that an instance has, such as IP addresses, volumes or firewalls. Each kind has a set of
hooks. No hook has a default, so a new kind cannot omit one by accident: None means no action. See
docs/internals/extending.md.

A spec (`entry`) is *adopted* when the version that a host reports replaces the database's, usually after a database
restore. During a migration, a hidden *copy* of the instance stands for it on the other host.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from ipaddress import ip_network
from typing import Final, NamedTuple

from bettercompute.capacity import booking_states
from bettercompute.capacity.placement import Demand, Destination
from bettercompute.protocol import capabilities
from bettercompute.protocol.messages import INSTANCE_STATE_DELETED, InstanceSpec
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import booked_hosts, locations, spread_groups
from bettercompute.services.network import (
    block_entries,
    contests,
    floating_adoption,
    import_addresses,
    mac_specs,
    networks,
    plan_networks,
    ports,
    private_networks,
    transferred_addresses,
    uses,
)
from bettercompute.services.secrets import instances as instance_secrets
from bettercompute.services.storage import disks, instance_disks
from bettercompute.store import bookings, firewall_sources, images, instances
from bettercompute.store import firewalls as stored_firewalls
from bettercompute.store import private_networks as stored_networks
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import OUT_OF_STEP, Instance
from bettercompute.vms import imports, transfers
from bettercompute.vms.attachments import KINDS
from bettercompute.vms.backups import snapshots
from bettercompute.vms.images import cd_drives
from bettercompute.vms.network import blocks, firewalls
from bettercompute.vms.sections import Learned
from bettercompute.vms.storage import pool_disks

__all__: list[str] = []


class HostWriteBatch(NamedTuple):
    """The instances of one host that a request or a report changes."""

    context: ServiceContext
    node_id: str
    by: str
    """The actor, for events and the audit log."""
    items: Sequence[Learned]
    """The new specs, each with the state that the host has reported."""
    before: Mapping[str, Instance]
    """The instances as they were stored before this write, by id."""
    copy_of: Mapping[str, str]
    """For each item that is a migration's copy, the id of the migrating instance."""


class Records(NamedTuple):
    """The database hooks of one kind of attachment.

    All but `steer` run under the host's lock. In `reserve`, `arrive` and `adopt`, the `str` is the host's node id.
    """

    steer: Callable[[Queries, InstanceSpec, Demand, Destination], Awaitable[Demand]] | None
    """Narrows the `Demand`, which says what the instance requires of a host, for a migration or a recovery."""
    reserve: Callable[[Transaction, InstanceSpec, str], Awaitable[None]] | None
    """Refuses the chosen host, or reserves a resource on it."""
    arrive: Callable[[Transaction, InstanceSpec, str], Awaitable[None]] | None
    """Edits the spec when the instance changes to that host. It must not refuse, because the guest may be there."""
    before_write: Callable[[Transaction, HostWriteBatch], Awaitable[None]] | None
    """Runs before the specs are stored, and may edit them. A batch can be large, so avoid needless queries."""
    after_write: Callable[[Transaction, HostWriteBatch], Awaitable[None]] | None
    """Runs after the specs are stored, also for transfers and suspensions. It too must avoid needless queries."""
    adopt: Callable[[Transaction, Sequence[InstanceSpec], str], Awaitable[list[str]]] | None
    """Records what a report has and a restored database lacks. Returns a sentence for each conflict."""
    transfer: Callable[[Queries, InstanceSpec, str], Awaitable[None]] | None
    """May refuse a transfer to the new owner (the `str`). `vms.transfers` says which fields the new owner gets."""
    forget: Callable[[Transaction, str], Awaitable[None]] | None
    """Cleans up after the left-over copy with this id, whose host reports its allocation under another id."""
    delete: Callable[[Transaction, str], Awaitable[None]] | None
    """Cleans up after the instance with this id, once its host has confirmed the deletion."""


async def _sync_private_network_memberships(transaction: Transaction, write: HostWriteBatch) -> None:
    """Make the stored memberships in private networks match the adopted specs.

    This records those that a database restore has lost. It also ends stale ones, which would block the removal of their
    network.
    """
    for spec in (item.entry for item in write.items if item.adopted):
        if spec.state != INSTANCE_STATE_DELETED:
            for nic in spec.private_cards:
                await stored_networks.record_unadmitted_nic(transaction, spec.instance_id, nic)
        if old := write.before.get(spec.instance_id):
            kept = {nic.network_id for nic in spec.private_cards}
            for network_id in sorted({nic.network_id for nic in old.entry.private_cards} - kept):
                await stored_networks.leave(transaction, old.instance_id, network_id=network_id)


async def _steer_ports(queries: Queries, spec: InstanceSpec, demand: Demand, destination: Destination) -> Demand:
    if spec.ports and not destination.new_ports:
        problem = f"{spec.name} has public ports, which would get another host's address"
        raise conflict(Code.CANNOT_MIGRATE, problem, "add --new-ports, and tell its users the new ones")
    return await ports.steer(queries, demand, count=len({port.port for port in spec.ports})) if spec.ports else demand


async def _steer_snapshots(_queries: Queries, spec: InstanceSpec, demand: Demand, _: Destination) -> Demand:
    """Require a target host that can receive snapshots.

    This is not part of the attachment's `needs`, because the present host can resize the VM without that capability.
    """
    if not snapshots.list_local_snapshots(spec):
        return demand
    return replace(demand, capabilities=(*demand.capabilities, capabilities.INSTANCE_SNAPSHOT_MOVE))


async def _steer_addresses(queries: Queries, spec: InstanceSpec, demand: Demand, destination: Destination) -> Demand:
    demand = await networks.restrict_to_reachable_hosts(queries, demand, {spec.networks[0].name})
    return await plan_networks.restrict_migration_placement(queries, spec, demand, destination)


async def _steer_mac_addresses(
    queries: Queries, spec: InstanceSpec, demand: Demand, destination: Destination
) -> Demand:
    """Require a host from which the upstream accepts the IP addresses that the instance keeps."""
    if not destination.new_addresses:
        return await mac_specs.restrict_to_accepted_hosts(queries, demand, blocks.public_leases(spec))
    demand = await mac_specs.restrict_to_accepted_hosts(
        queries, demand, [ip_network(address.prefix) for address in spec.floating_addresses]
    )
    return await networks.restrict_to_hosts_with_free_ips(queries, demand, spec.networks[0].name)


async def _mark_contested(transaction: Transaction, write: HostWriteBatch) -> None:
    """Flag the IP addresses that an instance gets while another host may still announce them."""
    for item in write.items:
        old = write.before.get(item.entry.instance_id)
        # A host ignores a spec that is not newer than its own.
        is_newer = old is None or old.entry.changed_at_ms < item.entry.changed_at_ms
        # No traffic goes to an unfinished import or to a migration's copy, so their addresses cannot conflict yet.
        is_routed = not imports.is_unfinished(item.entry) and item.entry.instance_id not in write.copy_of
        if is_newer and is_routed and not item.adopted:
            previous = None if old is None or imports.is_unfinished(old.entry) else old.entry
            await contests.flag_new_contested_addresses(transaction, item.entry, node_id=write.node_id, had=previous)


async def _record_firewalls(transaction: Transaction, write: HostWriteBatch) -> None:
    """Store which firewalls each instance has, and which firewalls its rules name as sources of traffic."""
    changed = []
    have_members_changed = False  # stays False if only the versions of firewalls differ, which concerns no other host
    for spec in (item.entry for item in write.items):
        old = write.before[spec.instance_id].entry if spec.instance_id in write.before else InstanceSpec()
        if old == spec:
            continue
        old_memberships, new_memberships = firewalls.memberships(old), firewalls.memberships(spec)
        has_new_identity = (old.instance_id, old.owner) != (spec.instance_id, spec.owner)
        # The instance keeps its firewalls, but is a different member for them: it has another id, owner or addresses.
        is_replaced = bool(new_memberships) and (
            has_new_identity or firewalls.prefixes_of(old) != firewalls.prefixes_of(spec)
        )
        if old_memberships != new_memberships or is_replaced:
            changed.append(spec)
            joins_or_leaves = old_memberships.keys() != new_memberships.keys()
            if joins_or_leaves or is_replaced:
                have_members_changed = True
        sources = firewalls.source_firewall_names(spec)
        have_sources_changed = sources != firewalls.source_firewall_names(old)
        if have_sources_changed or (sources and has_new_identity):
            await firewall_sources.set_references(transaction, spec.instance_id, owner=spec.owner, names=sources)
    if changed:
        await stored_firewalls.set_members(transaction, changed, is_news=have_members_changed)


async def _record_addresses(transaction: Transaction, write: HostWriteBatch) -> None:
    """Record and announce which instance has which public IP address or port, including floating addresses."""
    # Start and end each address's period of use. A migration's copy is recorded under the migrating instance's id.
    await uses.follow(transaction, write.items, wholes=write.copy_of)
    await contests.record_contested_flags(transaction, write.items)
    for item in write.items:
        has_host_applied_spec = item.reported in uses.CONFIRMED_STATES
        if has_host_applied_spec and await networks.release_former_addresses(transaction, item.entry):
            # After a database restore, another host may have reported an instance that has one of the released
            # addresses. Queue the hosts that are out of sync, so that their reports are applied again.
            await instances.mark_out_of_step(transaction, condition=OUT_OF_STEP)
        if item.entry.instance_id not in write.copy_of:
            old = write.before.get(item.entry.instance_id)
            await uses.announce_moves(write.context, transaction, item, node_id=write.node_id, before=old, by=write.by)


async def _steer_pool(queries: Queries, spec: InstanceSpec, demand: Demand, _: Destination) -> Demand:
    return await disks.restrict_placement(queries, demand, spec.pool.name) if pool_disks.is_pooled(spec) else demand


async def _record_pooled_disks(transaction: Transaction, write: HostWriteBatch) -> None:
    for item in write.items:
        if pool_disks.is_pooled(item.entry):
            old = write.before.get(item.entry.instance_id)
            await instance_disks.sync_after_instance_write(transaction, item, before=None if old is None else old.entry)


async def _adopt_spread_groups(transaction: Transaction, write: HostWriteBatch) -> None:
    adopted = (item.entry for item in write.items if item.adopted and item.entry.state != INSTANCE_STATE_DELETED)
    # Lock the groups in a fixed order, so that two hosts' reports cannot deadlock.
    for spec in sorted(adopted, key=lambda member: member.spread_group.group_id):
        await spread_groups.adopt(transaction, spec)


async def _refuse_attached_volumes(queries: Queries, spec: InstanceSpec, _: str) -> None:
    if names := await instance_disks.list_volume_names(queries, spec):
        fix = f"first run `better-compute volumes detach {names[0]} --wait 1m`"
        raise transfers.refusal(spec, "has a volume that stays with its owner", fix)


async def _refuse_active_booking(queries: Queries, spec: InstanceSpec, _: str) -> None:
    found = await bookings.get_many(queries, [spec.booking_id])
    is_booking_open = any(booking.state is not booking_states.State.ENDED for booking in found)
    if spec.booking_id and (spec.device_ids or is_booking_open):
        fix = f"wait until that has ended, or run `better-compute bookings end {spec.booking_id} --wait 2m`"
        raise transfers.refusal(spec, "runs in a booking, whose GPUs stay with its owner", fix)


async def _refuse_unavailable_isos(queries: Queries, spec: InstanceSpec, owner: str) -> None:
    for iso in cd_drives.media(spec):
        if not await images.urls_of(queries, iso.sha256, owner=owner):
            fix = f"first run `better-compute instances set {spec.name} --eject`"
            raise transfers.refusal(spec, f"has the ISO {iso.name}, which the new owner may not use", fix)


# The keys are those of `KINDS`, whose order is the order in which the hooks run. None: the kind has no hooks.
_BY_KIND: Final[Mapping[str, Records | None]] = {
    "imports": Records(
        steer=None,
        reserve=None,
        arrive=None,
        before_write=None,
        after_write=lambda transaction, write: import_addresses.bill_or_remove_after_import(
            transaction, write.items, node_id=write.node_id, before=write.before
        ),
        adopt=None,
        transfer=None,
        forget=None,
        delete=None,
    ),
    "disks": None,
    "pool": Records(
        steer=_steer_pool,
        reserve=None,  # `disks.attach` refuses a host without the pool
        arrive=None,
        before_write=None,
        after_write=_record_pooled_disks,
        adopt=None,  # a host must not get a disk's key just by reporting the disk
        transfer=None,
        forget=None,
        delete=None,  # `_record_pooled_disks` can tell a host's signed confirmation from a declared loss
    ),
    "volumes": Records(
        steer=None,
        reserve=None,
        arrive=None,
        before_write=None,
        after_write=None,  # `_record_pooled_disks` records them too
        adopt=None,
        transfer=_refuse_attached_volumes,
        forget=None,
        delete=None,
    ),
    "GPUs": Records(
        steer=lambda queries, spec, demand, _: booked_hosts.steer(queries, spec, demand),
        reserve=None,
        arrive=None,
        before_write=None,
        after_write=None,
        adopt=None,
        transfer=_refuse_active_booking,
        forget=None,
        delete=None,
    ),
    "snapshots": Records(
        steer=_steer_snapshots,
        reserve=None,
        arrive=None,
        before_write=None,
        after_write=None,
        adopt=None,
        transfer=None,
        forget=None,
        delete=None,
    ),
    "private NICs": Records(
        steer=lambda queries, spec, demand, _: private_networks.steer(
            queries, demand, [nic.network_id for nic in spec.private_cards]
        ),
        reserve=lambda transaction, spec, node_id: private_networks.check_hosts(transaction, spec, node_id=node_id),
        arrive=None,
        before_write=None,
        after_write=_sync_private_network_memberships,
        adopt=None,  # a host must not be able to join a network by reporting it: see `network_recovery`
        transfer=None,
        forget=stored_networks.leave,
        delete=stored_networks.leave,
    ),
    "ports": Records(
        steer=_steer_ports,
        reserve=None,
        arrive=lambda transaction, spec, node_id: ports.follow(transaction, spec, node_id=node_id),
        before_write=None,
        after_write=None,  # `_record_addresses` records ports too
        adopt=None,
        transfer=None,
        forget=None,
        delete=None,
    ),
    "IP addresses": Records(
        steer=_steer_addresses,
        reserve=None,
        arrive=None,
        before_write=_mark_contested,
        after_write=_record_addresses,
        adopt=lambda transaction, specs, _: networks.adopt_reported(transaction, specs),
        transfer=None,
        forget=networks.release,
        delete=networks.release,
    ),
    "floating addresses": Records(
        steer=lambda queries, spec, demand, _: networks.restrict_to_reachable_hosts(
            queries, demand, {address.network for address in spec.floating_addresses}
        ),
        reserve=None,
        arrive=None,
        before_write=lambda transaction, write: transferred_addresses.transfer_with_instances(
            transaction, write.items, before=write.before
        ),
        after_write=None,  # `_record_addresses` records them too
        adopt=lambda transaction, specs, node_id: floating_adoption.adopt(transaction, specs, node_id=node_id),
        transfer=None,
        forget=None,
        delete=None,  # the customer keeps the address
    ),
    "MAC addresses": Records(
        steer=_steer_mac_addresses,
        reserve=None,
        arrive=None,
        before_write=lambda transaction, write: mac_specs.sync_macs_with_specs(
            transaction, write.items, node_id=write.node_id, before=write.before
        ),
        after_write=None,
        adopt=None,  # `mac_specs.sync_macs_with_specs` does that
        transfer=None,
        forget=None,
        delete=None,  # it belongs to the IP address, and outlasts the instance
    ),
    "null routes": Records(
        steer=None,
        reserve=None,
        arrive=None,
        before_write=lambda transaction, write: block_entries.sync_blocks_with_specs(
            write.context, transaction, write.items, node_id=write.node_id, before=write.before, by=write.by
        ),
        after_write=None,
        adopt=None,  # `block_entries.sync_blocks_with_specs` does that
        transfer=None,
        forget=None,
        delete=None,  # a block belongs to the address, and outlasts the instance
    ),
    "firewalls": Records(
        steer=None,
        reserve=None,
        arrive=None,
        before_write=None,
        after_write=_record_firewalls,
        adopt=None,  # a host's report must not change the rules of other hosts' instances: see `firewalls.recover`
        transfer=None,
        forget=stored_firewalls.remove_instance_from_all,
        delete=None,  # the instance left its firewalls when its deletion was requested
    ),
    "images": None,
    "licences": None,  # `editing` derives them from the images
    "kept devices": None,
    "CD drives": Records(
        steer=None,
        reserve=None,
        arrive=None,
        before_write=None,
        after_write=None,  # the copy of an ISO file is kept while any spec names it
        adopt=None,
        transfer=_refuse_unavailable_isos,
        forget=None,
        delete=None,
    ),
    "profile": None,
    "Secure Boot": None,
    "TPM": None,
    "location": Records(
        steer=locations.restrict_to_sold_sites,
        reserve=None,
        arrive=None,
        before_write=None,
        after_write=None,
        adopt=None,
        transfer=None,
        forget=None,
        delete=None,
    ),
    "selector": None,  # `relocation.demand` reads it, beside the plan's
    "spread group": Records(
        steer=lambda queries, spec, demand, destination: spread_groups.avoid_group_hosts(
            queries, spec, demand, is_down=destination.is_down
        ),
        reserve=None,  # placement reads the group again under the host's lock
        arrive=None,
        before_write=None,
        after_write=_adopt_spread_groups,
        adopt=None,
        transfer=None,
        forget=None,
        delete=None,
    ),
    "delete protection": None,
    "optional backups": None,  # `editing` derives the backup plan from them
    "labels": None,  # `instances.put` copies them for searches
    "saved keys": None,  # the spec has the keys themselves
    "secrets": Records(
        steer=None,
        reserve=None,
        arrive=None,
        before_write=None,
        after_write=None,
        adopt=None,
        transfer=None,
        forget=None,  # the new host needs them
        delete=lambda transaction, instance_id: instance_secrets.delete(transaction, instance_id=instance_id),
    ),
}
RECORDS: Final = tuple(records for name in KINDS if (records := _BY_KIND[name]))
