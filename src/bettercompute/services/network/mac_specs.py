"""Keep specs and hosts in step with the MAC addresses of public IPv4 addresses. See docs/vms/mac-addresses.md.

Every new spec gets the MAC addresses of its IP addresses here, so requests and workflows need not handle them.

Some upstream providers accept an IP address's packets only from one MAC address, and often only from one host. A
*binding* records both for an IP address. A spec is *adopted* if it comes from a host's report and has replaced the
database's version.

A `Lease` is an IP address in the form of a prefix. A binding with an empty `node_id` allows any host. A `Demand` is
what an instance needs of a host, and `room.claims` says whether a host has a capability.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from bettercompute.capacity import placement
from bettercompute.capacity.placement import Demand
from bettercompute.errors import Refused
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, conflict
from bettercompute.services.capacity import room
from bettercompute.store import address_uses, lost_tail
from bettercompute.store import mac_addresses as stored
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.store.networks import Network
from bettercompute.vms import imports
from bettercompute.vms.network import addresses, blocks, mac_addresses
from bettercompute.vms.network.addresses import Lease
from bettercompute.vms.network.mac_addresses import Binding
from bettercompute.vms.sections import Learned

__all__: list[str] = []

CAPABILITY: Final = capabilities.INSTANCE_UPSTREAM_MACS


async def sync_macs_with_specs(
    transaction: Transaction, items: Sequence[Learned], *, node_id: str, before: Mapping[str, Instance]
) -> None:
    """Add MAC addresses to new specs, and record those of adopted ones. Call it before the specs are stored."""
    for item in items:
        spec, old = item.entry, before.get(item.entry.instance_id)
        is_deleted = spec.state == messages.INSTANCE_STATE_DELETED
        is_new_version = old is None or spec.changed_at_ms != old.entry.changed_at_ms
        if is_deleted:
            await _unbind_abandoned_import(transaction, old)
        elif item.adopted:
            await _adopt(transaction, spec, old, node_id=node_id)
        elif is_new_version:
            await refresh(transaction, spec)


async def _unbind_abandoned_import(transaction: Transaction, deleted: Instance | None) -> None:
    """Drop the bindings of an unfinished import. The upstream still routes to the original VM, on whatever server."""
    if deleted is not None and imports.is_unfinished(deleted.entry):
        leases = blocks.public_leases(deleted.entry)
        await stored.delete_imported(transaction, leases, import_id=deleted.entry.instance_id)


async def refresh(queries: Queries, entry: messages.InstanceSpec) -> None:
    """Put the MAC addresses of an instance's public IP addresses into its spec."""
    mac_addresses.set_bindings(entry, (await stored.get(queries, blocks.public_leases(entry))).values())


async def _adopt(transaction: Transaction, spec: messages.InstanceSpec, old: Instance | None, *, node_id: str) -> None:
    """Update the stored bindings from a spec that a host has reported, to recover changes that a restore has lost.

    Each binding is tied to the reporting host, which is the safe guess.

    Root on a host can report any spec. So unless the database was just restored, a report changes no binding, and
    binds no address of another host's instance.
    """
    reported_macs = mac_addresses.mac_addresses_by_lease(spec)
    previous_macs = {} if old is None else mac_addresses.mac_addresses_by_lease(old.entry)
    has_macs_on_new_host = bool(reported_macs) and (old is None or old.node_id != node_id)
    if reported_macs == previous_macs and not has_macs_on_new_host:
        return
    leases = blocks.public_leases(spec)
    known = await stored.get(transaction, leases)
    reported = [Binding(lease, mac, node_id) for lease, mac in reported_macs.items() if lease in leases]
    if await _is_report_trusted(transaction, spec, node_id=node_id):
        removed = [lease for lease in known if lease in previous_macs and lease not in reported_macs]
        await stored.delete(transaction, removed)
        await _overwrite_bindings(transaction, reported, known, node_id=node_id)
    else:
        used_elsewhere = {
            use.prefix for use in await address_uses.lasting(transaction, leases) if use.node_id != node_id
        }
        taken = known.keys() | used_elsewhere
        await stored.put(transaction, [binding for binding in reported if binding.address not in taken])


async def _is_report_trusted(queries: Queries, spec: messages.InstanceSpec, *, node_id: str) -> bool:
    """Return whether the spec may have changes that a restore of the database has lost."""
    # Never trust a copy that a migration or recovery has left behind: it may list an address that another host has now.
    return not spec.left_over and await lost_tail.may_host_know_more(queries, node_id)


async def _overwrite_bindings(
    transaction: Transaction, reported: Sequence[Binding], known: Mapping[Lease, Binding], *, node_id: str
) -> None:
    """Store a trusted host's bindings. A spec names no host, so an address that allowed any host still does."""
    for_any_host = {lease for lease, binding in known.items() if not binding.node_id}
    bindings = [binding._replace(node_id="") if binding.address in for_any_host else binding for binding in reported]
    await stored.put(transaction, bindings)
    if macs_on_host := {binding.mac_address for binding in bindings if binding.node_id}:
        # All IP addresses of a MAC address have one host. That includes an address that allowed any host until now,
        # because only a MAC address with a single IP address may do so.
        sharing = await stored.list_by_mac_addresses(transaction, macs_on_host)
        await stored.put(transaction, [binding._replace(node_id=node_id) for binding in sharing])


async def restrict_to_accepted_hosts(queries: Queries, needed: Demand, leases: Iterable[Lease]) -> Demand:
    """Restrict a demand to the hosts from which the upstream accepts these addresses."""
    if not (found := (await stored.get(queries, leases)).values()):
        return needed
    needed = replace(needed, capabilities=(*needed.capabilities, CAPABILITY))
    binding_by_host = {binding.node_id: binding for binding in found if binding.node_id}
    if not binding_by_host:
        return needed
    # A host must pass every restriction, so bindings to two different hosts leave none.
    restrictions = [(placement.MAC_ADDRESS, frozenset([node_id])) for node_id in binding_by_host]
    # If placement finds no host, `mac_address_limit` explains why. Two bindings are enough to show a contradiction.
    examples = list(binding_by_host.values())[:2]
    problem, fix = ", and ".join(map(str, examples)), examples[0].way_out
    return replace(needed, only=(*needed.only, *restrictions), mac_address_limit=f"{problem}: {fix}")


def exclude_bound_addresses(network: Network, bindings: Iterable[Binding]) -> Network:
    """Return a network that does not give out these addresses."""
    excluded_ranges = addresses.merge_ranges(addresses.span_of(binding.address) for binding in bindings)
    return replace(network, foreign=excluded_ranges)  # `Network.for_sale` leaves these out; they are never stored


async def limit_to_usable_addresses(queries: Queries, network: Network, node_ids: Collection[str]) -> Network:
    """Return a network that gives out only the addresses which one of these hosts can use."""
    if network.nat or not (found := await stored.list_in_ranges(queries, network.ranges)):
        return network
    capable = {node_id for node_id in node_ids if await room.claims(queries, node_id, CAPABILITY)}
    unusable = (binding for binding in found if not any(map(binding.allows, capable)))
    return exclude_bound_addresses(network, unusable)


async def check_host(queries: Queries, leases: Iterable[Lease], *, node_id: str, instead: str = "") -> None:
    """Refuse addresses whose packets the upstream would drop if they came from this host.

    `instead` is an alternative that the refusal suggests first.
    """
    for bound in (await stored.get(queries, leases)).values():
        if not bound.allows(node_id):
            problem = f"{bound}, so the upstream would drop its packets from {node_id}"
            customer_fix = f"order an address for this instance or its port, or {ASK_PROVIDER}"
            hint = f"{bound.address.network_address} does not reach this instance: {customer_fix}"
            fix = f"{instead}; or {bound.way_out}" if instead else bound.way_out
            raise conflict(Code.NETWORK_MISMATCH, problem, fix, for_customer=hint)
        if not await room.claims(queries, node_id, CAPABILITY):
            raise incapable_host_error(bound, node_id)


def incapable_host_error(binding: Binding, node_id: str) -> Refused:
    """Return the refusal for a host that would send with its own MAC address."""
    address = binding.address.network_address
    problem = f"{node_id} cannot send the packets of {address} with the MAC address {binding.mac_address}"
    customer_message = f"the host of this instance cannot use {address}: {ASK_PROVIDER}"
    return conflict(Code.HOST_UNSUITABLE, problem, "upgrade its bcd", for_customer=customer_message)
