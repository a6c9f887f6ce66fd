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
from bettercompute.store import address_uses, recovery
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
        if spec.state == messages.INSTANCE_STATE_DELETED:
            if old is not None and imports.is_unfinished(old.entry):
                # The import was abandoned, so drop its bindings. The upstream still routes the address to the original
                # VM, which may be on another server.
                await stored.delete_imported(transaction, blocks.public_leases(old.entry), import_id=spec.instance_id)
        elif item.adopted:
            await _adopt(transaction, spec, old, node_id=node_id)
        elif old is None or spec.changed_at_ms != old.entry.changed_at_ms:
            await refresh(transaction, spec)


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
    has_moved = bool(reported_macs) and (old is None or old.node_id != node_id)
    if reported_macs == previous_macs and not has_moved:
        return
    leases = blocks.public_leases(spec)
    known = await stored.get(transaction, leases)
    # Trust the report only after a database restore. Never trust a copy that a migration or recovery has left behind,
    # because its spec may list an address that another host has now.
    # `doubts` are the topics that no operator has confirmed since the last restore.
    is_trusted = not spec.left_over and recovery.Topic.CHANGES in await recovery.doubts(transaction)
    if is_trusted:
        removed = [lease for lease in known if lease in previous_macs and lease not in reported_macs]
        await stored.delete(transaction, removed)
        accepted = set(leases)
    else:
        elsewhere = {use.prefix for use in await address_uses.lasting(transaction, leases) if use.node_id != node_id}
        accepted = set(leases) - known.keys() - elsewhere
    bound_to_any_host = {lease for lease, binding in known.items() if not binding.node_id}
    found = [
        Binding(lease, mac, "" if lease in bound_to_any_host else node_id)
        for lease, mac in reported_macs.items()
        if lease in accepted
    ]
    await stored.put(transaction, found)
    if is_trusted and (bound := {binding.mac_address for binding in found if binding.node_id}):
        # A MAC address has one host, so its other IP addresses have moved too.
        await stored.put(
            transaction,
            [binding._replace(node_id=node_id) for binding in await stored.list_by_mac_addresses(transaction, bound)],
        )


async def restrict_to_accepted_hosts(queries: Queries, needed: Demand, leases: Iterable[Lease]) -> Demand:
    """Restrict a demand to the hosts from which the upstream accepts these addresses."""
    if not (found := (await stored.get(queries, leases)).values()):
        return needed
    needed = replace(needed, capabilities=(*needed.capabilities, CAPABILITY))
    one_per_host = list({binding.node_id: binding for binding in found if binding.node_id}.values())
    if not one_per_host:
        return needed
    # Each item is the reason for a restriction, and the hosts that it allows.
    only = [(placement.MAC_ADDRESS, frozenset([binding.node_id])) for binding in one_per_host]
    # `way_out` is the advice on how to move a binding to another host.
    why = f"{', and '.join(map(str, one_per_host[:2]))}: {one_per_host[0].way_out}"
    return replace(needed, only=(*needed.only, *only), mac_address_limit=why)


def exclude_bound_addresses(network: Network, bindings: Iterable[Binding]) -> Network:
    """Return a network that does not give out these addresses."""
    return replace(network, foreign=addresses.merge_ranges(addresses.span_of(binding.address) for binding in bindings))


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
            hint = (
                f"{bound.address.network_address} does not reach this instance: use another address, or {ASK_PROVIDER}"
            )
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
