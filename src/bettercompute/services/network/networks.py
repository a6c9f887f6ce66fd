"""Add, change and remove networks, and lease their addresses to instances. See docs/vms/networks.md.

A *lease* is what an instance gets of one IP version: an IPv4 address, an IPv6 prefix, or a single IPv6 address. A
network *gives* the leases in its ranges. An *old gateway* is a gateway address that imported guests still use.

A *family* is a network's ranges of one IP version. An address is *bound* if the upstream accepts it only from a
certain MAC address, and possibly only on one host. A *demand* lists what an instance requires of its host. An `entry`
is an instance's spec. A network's `foreign` ranges are addresses that the current request must skip; they are not
stored. After a database restore, `recovery.check_addresses` refuses while an unknown instance may have an address.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import replace
from functools import partial, reduce
from ipaddress import ip_network
from typing import Any, Final

from bettercompute.capacity import placement
from bettercompute.capacity.placement import Demand
from bettercompute.delivery import selectors
from bettercompute.errors import Refused
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import recovery
from bettercompute.services.context import ServiceContext
from bettercompute.services.network import mac_specs
from bettercompute.store import (
    address_blocks,
    address_uses,
    capacity,
    catalog,
    floating_addresses,
    instances,
    mac_addresses,
    nat_port_leases,
    networks,
)
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.networks import Network
from bettercompute.text.quoting import shown
from bettercompute.vms import entries
from bettercompute.vms.defaults import DEFAULT_NETWORK
from bettercompute.vms.network import addresses, floating
from bettercompute.vms.network.addresses import Gateway, Lease, Range

__all__ = [
    "DEFAULT",
    "add",
    "adopt",
    "change",
    "find",
    "lease",
    "lease_floating",
    "lease_spare",
    "public_ipv4s",
    "release",
    "remove",
    "requirements",
    "why_exhausted",
]

DEFAULT: Final = DEFAULT_NETWORK
"""The network of an instance that names none."""
NETWORKS_MAX: Final = 1_000
_UNIQUE_LOCAL: Final = ip_network("fc00::/7")
# What `networks.holders` returns for a lease that no instance or floating address has: None if it was just released,
# and the placeholder if it is an IPv6 prefix that is split into single addresses.
_NO_HOLDERS: Final = {None, networks.SHARED_PREFIX_HOLDER}


async def add(context: ServiceContext, transaction: Transaction, network: Network, *, added_by: str) -> None:
    """Store a network. Refuses a name that is taken, and a range that overlaps another."""
    await networks.lock_all(transaction)
    all_networks = await networks.page(transaction)
    others = {other.name: other.ranges for other in all_networks}
    if network.name in others:
        problem = f"there is a network {network.name} already"
        raise conflict(Code.NAME_TAKEN, problem, "choose another name, or remove it first")
    if len(others) >= NETWORKS_MAX:
        raise conflict(Code.LIMIT_REACHED, f"there are {NETWORKS_MAX} networks, which is the limit", "remove one first")
    _check_public_ipv6(network)
    addresses.check_apart(network.ranges, others)
    await _check_no_ports(transaction, network.ranges)
    _check_reserved(network, network.reserved)
    await _check_no_nat_address(transaction, network, before=None)
    await _check_gateways(transaction, network, all_networks, new=network.old_gateways)
    await networks.insert(transaction, network, created_by=added_by)
    await _record(context, transaction, network, actor=added_by, action="network.add")


async def change(
    context: ServiceContext,
    transaction: Transaction,
    name: str,
    *,
    further_ranges: Sequence[Range],
    removed_ranges: Sequence[Range],
    nameservers: tuple[str, ...] | None,
    changed_by: str,
    reverse_dns: str | None = None,
    old_gateways: tuple[Gateway, ...] | None = None,
    reserve: Sequence[Range] = (),
    unreserve: Sequence[Range] = (),
) -> Network:
    """Add, remove and reserve ranges, and change each other setting that is not None.

    No instance's spec is changed. `old_gateways.apply_to_instances` copies changed old gateways into the specs.
    """
    if old_gateways is not None:
        await recovery.check_addresses(transaction)
    await networks.lock_all(transaction)
    before = await networks.lock(transaction, name)
    if before is None:
        raise _no_network(name)
    kept = _ranges_without(before, removed_ranges)
    await _check_unused(transaction, removed_ranges)
    new = [further_range for further_range in further_ranges if further_range not in kept]
    if not 1 <= len(kept) + len(new) <= addresses.RANGES_MAX:
        raise conflict(
            Code.LIMIT_REACHED,
            f"the network {name} would have {len(kept) + len(new)} ranges, and can have from 1 to "
            f"{addresses.RANGES_MAX}",
            "add another network" if kept or new else "remove the network instead",
        )
    others = [other for other in await networks.page(transaction) if other.name != name]
    addresses.check_apart(new, {other.name: other.ranges for other in others} | {name: kept})
    await _check_no_ports(transaction, new)
    network = replace(
        before, ranges=(*kept, *new), nameservers=before.nameservers if nameservers is None else nameservers
    )
    if reverse_dns is not None:
        network = replace(network, reverse_dns=reverse_dns)
    if old_gateways is not None:
        network = replace(network, old_gateways=old_gateways)
    still_reserved = reduce(addresses.subtract, unreserve, list(before.reserved))
    network = replace(network, reserved=addresses.merge_ranges([*still_reserved, *reserve]))
    _check_public_ipv6(network)
    _check_reserved(network, reserve)
    await _check_no_nat_address(transaction, network, before=before)
    await _check_gateways(transaction, network, others, new=old_gateways or ())
    if network != before:
        await networks.update(transaction, network, removed=removed_ranges)
        await _record(context, transaction, network, actor=changed_by, action="network.change")
    return network


async def extend(
    context: ServiceContext,
    transaction: Transaction,
    name: str,
    ranges: Sequence[Range],
    *,
    reserve: Sequence[Range] = (),
    changed_by: str,
) -> None:
    """Add and reserve ranges of a network, which is created as a public one if it does not exist."""
    if await networks.get(transaction, name) is None:
        await add(context, transaction, Network(name=name, ranges=(ranges[0],)), added_by=changed_by)
    await change(
        context,
        transaction,
        name,
        further_ranges=ranges,
        removed_ranges=(),
        nameservers=None,
        changed_by=changed_by,
        reserve=reserve,
    )


async def _check_no_ports(queries: Queries, ranges: Sequence[Range]) -> None:
    """Refuse ranges that contain the IP address at which a host publishes the ports of its instances."""
    for node_id, (port_range, _) in (await address_uses.port_ranges(queries, None)).items():
        if any(ip_range.overlaps(addresses.parse_range(port_range.address)) for ip_range in ranges):
            problem = f"{node_id} has its public ports at {port_range.address}"
            raise conflict(Code.ADDRESS_TAKEN, problem, "leave that address out")


async def _check_no_nat_address(queries: Queries, network: Network, *, before: Network | None) -> None:
    """Refuse a change after which the network could give out an address that a host uses for NAT."""
    for prefix, node_id in (await nat_port_leases.nat_addresses(queries)).items():
        if network.can_auto_allocate(prefix) and not (before and before.can_auto_allocate(prefix)):
            problem = f"{node_id} uses {prefix.network_address} for NAT"
            raise conflict(Code.ADDRESS_TAKEN, problem, "leave that address out, or reserve it")


def _check_reserved(network: Network, new: Sequence[Range]) -> None:
    for span in new:
        if not any(span.overlaps(ip_range) for ip_range in network.ranges):
            problem = f"the network {network.name} has no address of {span} to reserve"
            raise conflict(Code.NETWORK_MISMATCH, problem, "correct it, or add its range too")
    if len(network.reserved) > addresses.RESERVED_MAX:
        problem = f"the network {network.name} would have more than {addresses.RESERVED_MAX} reserved ranges"
        raise conflict(Code.LIMIT_REACHED, problem, "reserve the gaps between some of them too")


async def _check_gateways(
    queries: Queries, network: Network, others: Sequence[Network], *, new: Sequence[Gateway]
) -> None:
    """Refuse an old gateway that is leased, or that another network could lease."""
    for other in others:
        _check_gateways_outside(network, other)
        _check_gateways_outside(other, network)
    for gateway in new:
        holders = await networks.holders(queries, addresses.leases_around(str(gateway)))
        if set(holders.values()) - _NO_HOLDERS:
            fix = f"correct it, or free it; `better-compute addresses history {gateway.ip}` shows who has it"
            raise conflict(Code.ADDRESS_TAKEN, f"the gateway {gateway.ip} is in use", fix)


def _check_gateways_outside(network: Network, other: Network) -> None:
    """Refuse an old gateway of `network` in the ranges of `other`, unless it is an old gateway there too."""
    for address in {gateway.ip for gateway in network.old_gateways} - {gateway.ip for gateway in other.old_gateways}:
        if other.contains(ip_network(address)):
            problem = f"{address} would be the old gateway of {network.name} and an address of {other.name}"
            raise conflict(Code.ADDRESS_TAKEN, problem, f"leave it out of the ranges of {other.name}")


def _check_public_ipv6(network: Network) -> None:
    if network.public_ipv6 and not (network.nat and len(network.families) == 2):
        raise refuse(
            Reason.BAD_REQUEST,
            f"the network {network.name} has --public-ipv6, which needs --nat, an IPv4 range and an IPv6 range",
        )


def warnings(network: Network) -> list[str]:
    """Return a sentence for each private range that is sold as public. A router may translate it, so it is allowed."""
    return [
        f"the network {network.name} has --public-ipv6, but the internet does not route the private range {ip_range}: "
        "replace it with a prefix from your upstream, unless your router translates it"
        for ip_range in network.ranges
        if network.public_ipv6 and ip_range.first in _UNIQUE_LOCAL
    ]


def _ranges_without(network: Network, removed: Sequence[Range]) -> tuple[Range, ...]:
    """Return a network's ranges without the `removed` ones.

    A part of an IPv6 range cannot be removed, because the size of the range determines the size of its leases.
    """
    kept = list(network.ranges)
    for part in dict.fromkeys(removed):
        whole = next(
            (ip_range for ip_range in kept if ip_range == part or (ip_range.version == 4 and ip_range.contains(part))),
            None,
        )
        if whole is None:
            fix = "write it as `networks list` shows it, or name a part of one IPv4 range"
            raise conflict(Code.NETWORK_MISMATCH, f"the network {network.name} has no range {part}", fix)
        position = kept.index(whole)
        kept[position : position + 1] = whole.without(part)
    return tuple(kept)


async def retire(context: ServiceContext, transaction: Transaction, lease: Lease, *, retired_by: str) -> None:
    """Take an IPv4 address out of its network, although an instance still holds it. Call `lock_all` first."""
    name = next((candidate.name for candidate in await networks.page(transaction) if candidate.gives(lease)), None)
    if name is None or (before := await networks.lock(transaction, name)) is None:
        return
    network = replace(before, ranges=_ranges_without(before, [addresses.parse_range(str(lease))]))
    if len(network.ranges) > addresses.RANGES_MAX or len(network.families) < len(before.families):
        raise conflict(
            Code.LIMIT_REACHED,
            f"without {lease.network_address}, the network {name} would have no IPv4 range or more than "
            f"{addresses.RANGES_MAX} ranges",
            "leave --retire out",
        )
    await networks.update(transaction, network, removed=())
    await _record(context, transaction, network, actor=retired_by, action="network.change")


async def _check_unused(queries: Queries, ranges: Sequence[Range]) -> None:
    for ip_range, used in zip(ranges, await networks.used(queries, ranges), strict=True):
        if used:
            fix = "delete them first; `better-compute instances list` and `addresses list` show which"
            raise conflict(Code.IN_USE, f"instances have addresses of {ip_range}", fix)


async def remove(context: ServiceContext, name: str, *, removed_by: str) -> None:
    """Remove a network. Refuses one of which an instance has an address, or that a plan on sale names."""
    async with context.database.transaction() as transaction:
        await catalog.lock(transaction)
        await networks.lock_all(transaction)
        network = await networks.lock(transaction, name)
        if network is None:
            raise _no_network(name)
        if used := sum(await networks.used(transaction, network.ranges)):
            problem = f"instances have {used} address{'' if used == 1 else 'es'} of the network {name}"
            fix = "delete them first; `better-compute instances list` and `addresses list` show which"
            raise conflict(Code.IN_USE, problem, fix)
        await _check_no_plan_sells(transaction, name)
        await networks.delete(transaction, network)
        await _record(context, transaction, network, actor=removed_by, action="network.remove")


async def _check_no_plan_sells(queries: Queries, name: str) -> None:
    if plan := next((plan for plan in await catalog.plans(queries) if plan.network == name), None):
        fix = f"first run `better-compute plans set {plan.name} --network` with another network, or remove that plan"
        raise conflict(Code.IN_USE, f"plan {plan.name} sells the network {name}", fix)


async def requirements(queries: Queries, name: str) -> tuple[selectors.Requirement, ...]:
    """Return what a host must meet to use the network. Refuses an unknown name."""
    return (await find(queries, name)).requirements


async def list_hosts_with_access(queries: Queries, network: Network, node_ids: Collection[str]) -> set[str]:
    """Return those of these hosts that may use a network."""
    if not (needed := network.requirements):
        return set(node_ids)
    hosts = await capacity.hosts(
        queries, node_ids=list(node_ids), label_keys={requirement.key for requirement in needed}
    )
    return {host.node_id for host in hosts if placement.meets(host, needed)}


async def restrict_to_reachable_hosts(queries: Queries, needed: Demand, names: Collection[str]) -> Demand:
    """Restrict a demand to the hosts that these networks reach."""
    required = [requirement for name in sorted(names) for requirement in await requirements(queries, name)]
    return replace(needed, network=(*needed.network, *required))


async def restrict_to_hosts_with_free_ips(queries: Queries, needed: Demand, name: str, *, count: int = 1) -> Demand:
    """Restrict a demand to the hosts that can use `count` free IPv4 addresses of a network.

    This restricts the hosts only if the network has too few free addresses that are not bound to a MAC address.
    """
    network = await find(queries, name)
    if network.nat or not (bound := await mac_addresses.list_in_ranges(queries, network.ranges)):
        return needed
    unbound_count = await _count_free(queries, mac_specs.exclude_bound_addresses(network, bound), at_most=count)
    if unbound_count == count:
        return needed
    on_sale = network.for_sale(4)
    free_by_host = Counter(
        binding.node_id
        for binding, is_free in bound.items()
        if is_free and any(span.gives(binding.address) for span in on_sale)
    )
    if not free_by_host:  # `lease` says that it is sold out
        return needed
    needed = replace(needed, capabilities=(*needed.capabilities, mac_specs.CAPABILITY))
    # The empty host id counts the addresses that are bound to a MAC address but to no host.
    on_any_host = free_by_host.pop("", 0) + unbound_count
    if on_any_host >= count:
        return needed
    hosts = frozenset(node_id for node_id, on_this_host in free_by_host.items() if on_this_host + on_any_host >= count)
    why = f"too few free addresses of the network {name} are bound there: see `better-compute mac-addresses list`"
    # Each item of `only` is a pair: why other hosts are excluded, and the hosts that are allowed.
    only = (*needed.only, (placement.MAC_ADDRESS, hosts))
    return replace(needed, only=only, mac_address_limit=needed.mac_address_limit or why)


async def _count_free(queries: Queries, network: Network, *, at_most: int) -> int:
    for counted in range(at_most):
        if (free_lease := await _find_free_lease(queries, network.for_sale(4), with_edges=True)) is None:
            return counted
        # `for_sale` leaves out the `foreign` ranges, so the next round finds another lease.
        network = replace(network, foreign=(*network.foreign, addresses.span_of(free_lease)))
    return at_most


async def capabilities_for(
    queries: Queries, name: str, *, chosen: Collection[Lease] = (), imported: bool = False
) -> tuple[str, ...]:
    """Return the capabilities that a host's bcd needs for the NIC that `lease` returns with these arguments."""
    network = await find(queries, name)
    keeps_old_settings = imported or network.old_gateways or any(map(addresses.is_single_ipv6_address, chosen))
    needed = {
        capabilities.INSTANCE_PUBLIC_IPV6: network.public_ipv6,
        capabilities.INSTANCE_OLD_NETWORK: keeps_old_settings,
    }
    return tuple(capability for capability, is_needed in needed.items() if is_needed)


async def locate(
    queries: Queries, among: Sequence[Network], text: str, *, imported: bool = False
) -> tuple[Network, Lease] | None:
    """Return the network that has an address, and the lease that the address stands for.

    An IPv6 address stands for the prefix around it. It stands for itself if it is written with /128, if it is an
    imported guest's, or if that prefix is shared by single addresses. `PREFIX::/LENGTH` always names the prefix.
    """
    # For IPv6, `prefixes` is the /64 and the /112 that contain the address. For IPv4 it is empty.
    around = addresses.leases_around(text)
    *prefixes, single_address = around
    if (network := next((candidate for candidate in among if candidate.contains(single_address)), None)) is None:
        return None
    regular_lease = next(filter(network.gives, around), None)
    length = text.strip().partition("/")[2]
    names_regular_lease = (
        regular_lease is not None
        and regular_lease.network_address == single_address.network_address
        and str(regular_lease.prefixlen) == length
    )
    # No guest gets the first address of a /64 alone: it is the anycast address of its routers (RFC 4291, 2.6.1).
    may_be_single_ipv6 = bool(prefixes) and single_address.network_address != prefixes[0].network_address
    if may_be_single_ipv6 and not names_regular_lease:
        holders = await networks.holders(queries, prefixes if regular_lease is None else [regular_lease])
        if imported or length == "128" or networks.SHARED_PREFIX_HOLDER in holders.values():
            return network, single_address
    return None if regular_lease is None else (network, regular_lease)


async def find_network_and_leases(
    queries: Queries, texts: Sequence[str], *, name: str | None, imported: bool = False
) -> tuple[str, list[Lease]]:
    """Return the network that has these addresses, and their leases. Refuses any other network than `name`.

    An `imported` guest keeps its exact IPv6 address, and does not get the prefix around it.
    """
    all_networks = await networks.page(queries) if name is None else [await find(queries, name)]
    leases: list[Lease] = []
    for text in texts:
        if (found := await locate(queries, all_networks, text, imported=imported)) is None:
            problem = "is in no network" if name is None else f"is not of the network {name}"
            fix = "`better-compute networks list` shows the ranges, and `networks set --add-range` adds one"
            raise conflict(Code.NETWORK_MISMATCH, f"{shown(text)} {problem}", fix)
        network, located = found
        if any(other.version == located.version for other in leases):
            fix = "add further ones with `better-compute addresses add`"
            raise refuse(Reason.BAD_REQUEST, f"an instance has one IPv{located.version} address of its own: {fix}")
        name, all_networks = network.name, [network]
        leases.append(located)
    assert name is not None, "the caller names a network or an address"
    return name, leases


async def public_ipv4s(queries: Queries, name: str) -> int:
    """Return how many public IPv4 addresses an instance gets of a network."""
    network = await find(queries, name)
    return 0 if network.nat else sum(ranges[0].version == 4 for ranges in network.families)


async def why_exhausted(queries: Queries, name: str, *, node_id: str = "") -> str:
    """Return the refusal that `lease` would raise if addresses are sold out. Empty: each family has a free one.

    With `node_id`, an address that the upstream has bound to another host does not count as free.
    """
    network = await find(queries, name)
    if node_id:
        network = await mac_specs.limit_to_usable_addresses(queries, network, [node_id])
    for ranges in network.families:
        if await _find_free_lease(queries, network.for_sale(ranges[0].version), with_edges=True) is None:
            return _exhausted_message(network, ranges[0].version)
    return ""


async def lease(
    transaction: Transaction,
    name: str,
    *,
    instance_id: str,
    owner: str = "",
    chosen: Collection[Lease] = (),
    kept: Collection[Lease] = (),
    imported: bool = False,
    mac_address: str = "",
    node_id: str = "",
) -> messages.InstanceNetwork:
    """Give an instance one address of each family that the network has. Call it after the host's lock was taken.

    For each family, the lease is the one in `chosen` (explicitly requested), or else the one in `kept` (the instance
    has it already), or else the next free one. An `imported` guest would not configure a further address, so if any
    is `chosen`, no free lease is added. Without a `mac_address`, one is derived from the instance's id. The instance
    gets only addresses that the upstream accepts from its host `node_id`.

    Raises:
        Refused: NO_ROOM if a family has no free address; CONFLICT if a chosen one is not free; NOT_FOUND for an
            unknown network.
    """
    network = await networks.lock(transaction, name)
    if network is None:
        raise _no_network(name)
    if not network.nat or network.public_ipv6:
        await recovery.check_addresses(transaction)

    await mac_specs.check_host(transaction, chosen, node_id=node_id)
    usable = await mac_specs.limit_to_usable_addresses(transaction, network, [node_id] if node_id else [])
    is_floating = partial(_is_floating_of_owner, network=network, owner=owner)
    leased: dict[int, Lease] = {kept_lease.version: kept_lease for kept_lease in kept}
    for chosen_lease in chosen:
        await _check_not_just_released(transaction, chosen_lease)
        leased[chosen_lease.version] = await _take_chosen(transaction, network, [chosen_lease], lambda _: instance_id)
    families_to_fill = () if imported and chosen else network.families
    for ranges in families_to_fill:
        if (version := ranges[0].version) not in leased:
            leased[version] = await _take(
                transaction, usable, version, lambda _: instance_id, may_share_guest=is_floating
            )
    # No other guest shares its link, so the MAC address need not be unique. The prefix is QEMU's.
    mac_address = mac_address or "52:54:00:" + hashlib.sha256(instance_id.encode()).digest()[:3].hex(":")
    return messages.InstanceNetwork(
        name=name,
        mac_address=entries.parse_mac_address(mac_address),
        addresses=[addresses.guest_address(leased[version]) for version in sorted(leased)],
        nat=network.nat,
        public_ipv6=network.public_ipv6,
        nameservers=network.nameservers,
        old_gateways=map(addresses.gateway_text, network.old_gateways),
        imported=imported,
    )


async def preview_nic(queries: Queries, name: str, *, node_id: str) -> messages.InstanceNetwork:
    """Return a NIC with the addresses that a network gives next on a host. Nothing is locked or leased."""
    network = await find(queries, name)
    usable = await mac_specs.limit_to_usable_addresses(queries, network, [node_id])
    nic = messages.InstanceNetwork(name=name, nat=network.nat, nameservers=network.nameservers)
    for ranges in network.families:
        found = await _next_lease(queries, usable.for_sale(ranges[0].version), is_public=not network.nat)
        # If the network is sold out, the caller's lease says so. Any address then stands for its IP version.
        nic.addresses.append(addresses.guest_address(found or ranges[0].lease(0)))
    return nic


async def lease_floating(
    transaction: Transaction,
    name: str,
    *,
    version: int,
    among: Sequence[Lease],
    owner: str,
    id_of: Callable[[Lease], str],
    is_customer: bool = False,
    node_id: str = "",
) -> Lease:
    """Take a lease for a floating address, under the id that `id_of` returns. `among`, unless empty, limits which.

    A customer first gets back the addresses that it has released. Otherwise a spammer with a quota of one could cycle
    through the network and ruin every address's reputation. The address is one that the upstream accepts from the host
    `node_id`, or else from a host of the owner's instances.
    """
    network = await networks.lock(transaction, name)
    if network is None:
        raise _no_network(name)
    await recovery.check_addresses(transaction)
    if all(ip_range.version != version for ip_range in network.ranges):
        fix = f"{'add' if version == 4 else 'leave out'} --ipv6, or choose another network"
        problem = f"the network {name} has no IPv{version} addresses"
        advice = f"choose IPv{6 if version == 4 else 4}"
        raise conflict(Code.NETWORK_MISMATCH, problem, fix, customer_fix=f"{advice}, or another network")
    if among:
        return await _take_chosen(transaction, network, among, id_of)
    is_first_address = partial(floating_addresses.is_first_address_of, owner=owner)
    former_owner = owner if is_customer else None
    usable = network
    if version == 4:
        usable = await _limit_to_assignable_addresses(transaction, network, owner=owner, node_id=node_id)
    return await _take(transaction, usable, version, id_of, may_share_guest=is_first_address, former_owner=former_owner)


async def _limit_to_assignable_addresses(queries: Queries, network: Network, *, owner: str, node_id: str) -> Network:
    """Return the network without the bound addresses that the owner would pay for but could not assign."""
    if not (bound := await mac_addresses.list_in_ranges(queries, network.ranges)):
        return network
    if node_id:
        return await mac_specs.limit_to_usable_addresses(queries, network, [node_id])
    if counts := await floating_addresses.count_owner_instances_by_host(queries, owner, version=4):
        # The address is most likely meant for an instance that has no public one.
        likely_hosts = [host for host, (without_address, _) in counts.items() if without_address]
        preferred = await mac_specs.limit_to_usable_addresses(queries, network, likely_hosts or counts)
        if await _count_free(queries, preferred, at_most=1):
            return preferred
        return await mac_specs.limit_to_usable_addresses(queries, network, counts)
    # The owner has no instance yet, so only an address that works on any host will do.
    portable = mac_specs.exclude_bound_addresses(network, (binding for binding in bound if binding.node_id))
    if not await _count_free(queries, portable, at_most=1) and await _count_free(queries, network, at_most=1):
        problem = f"each free address of the network {network.name} works on only one host"
        first = "create the instance first"
        raise conflict(Code.NETWORK_MISMATCH, problem, f"{first}, or give --address", customer_fix=first)
    return portable


async def _take_chosen(
    transaction: Transaction, network: Network, among: Sequence[Lease], id_of: Callable[[Lease], str]
) -> Lease:
    """Take the first of these leases that a locked network gives, under the holder id that `id_of` returns."""
    name, fix = network.name, "give another, or leave --address out"

    def is_of_network(candidate: Lease) -> bool:
        # A range gives out whole IPv6 prefixes, but a request may choose a single address inside one.
        return network.contains(candidate) if addresses.is_single_ipv6_address(candidate) else network.gives(candidate)

    if (found := next(filter(is_of_network, among), None)) is None:
        raise conflict(Code.ADDRESS_TAKEN, f"{among[-1].network_address} is not of the network {name}", fix)
    address = found.network_address
    around = [candidate for candidate in addresses.leases_around(str(found)) if candidate.prefixlen <= found.prefixlen]
    for gateway in network.old_gateways:
        if gateway.ip in found:
            raise conflict(Code.ADDRESS_TAKEN, f"{gateway.ip} is the old gateway of the network {name}", fix)
    if await address_blocks.get(transaction, around):
        fix = "give another, or first run `better-compute addresses unblock` for it"
        raise conflict(Code.ADDRESS_BLOCKED, f"{address} is blocked", fix)
    if found.num_addresses > 1:  # an IPv6 prefix may have been split into single addresses that are all free again
        await networks.release_shared_prefix(transaction, found)
    if not await networks.take(transaction, found, network=name, instance_id=id_of(found), chosen=True):
        raise conflict(Code.ADDRESS_TAKEN, f"{address} is in use {await _use_of(transaction, around)}", fix)
    return found


async def _use_of(queries: Queries, around: Sequence[Lease]) -> str:
    """Return a phrase that says why the last lease in `around` is in use. Each lease contains the next one."""
    in_use = [
        candidate
        for candidate, holder in (await networks.holders(queries, around)).items()
        if holder not in _NO_HOLDERS
    ]
    if not in_use:
        return "by instances that have single addresses of that prefix"
    use = "as a floating address" if await floating_addresses.get(queries, in_use) else "by an instance"
    return use if in_use[0] == around[-1] else f"{use}, with all of {in_use[0]}"


async def _check_not_just_released(queries: Queries, lease: Lease) -> None:
    is_just_released = await networks.holders(queries, [lease]) == {lease: None}
    if is_just_released:
        problem = f"{lease.network_address} was just released, and DNS caches may still have its last PTR name"
        raise conflict(Code.ADDRESS_TAKEN, problem, "try again in two minutes")


async def replace_nic_addresses(
    transaction: Transaction, entry: messages.InstanceSpec, name: str, **wishes: Any
) -> None:
    """Give a spec's NIC other addresses, but keep its MAC address so that the guest still finds the NIC.

    `wishes` are further keyword arguments for `lease`.
    """
    nic = entry.networks[0]
    leased = await lease(
        transaction, name, instance_id=entry.instance_id, owner=entry.owner, mac_address=nic.mac_address, **wishes
    )
    leased.imported = nic.imported
    nic.CopyFrom(leased)


async def choose_nat_network(context: ServiceContext, queries: Queries, preferred: str) -> str:
    """Return the network for a private-only instance: its plan's, unless that has public addresses."""
    for name in (preferred, DEFAULT) if context.nat_with_public_plans else (preferred,):
        if (found := await networks.get(queries, name)) is not None and found.nat and not found.public_ipv6:
            return name
    problem, fix = f"private-only instances need the network {DEFAULT}", "add it with --nat and without --public-ipv6"
    if not context.nat_with_public_plans and preferred != DEFAULT:
        problem = f"the network {preferred} is public, so its plans have no private-only instances"
        fix = "choose a plan behind NAT, or set `nat_with_public_plans` under [instances]"
    customer_message = "this plan has no private-only instances: order it with the public network"
    raise conflict(Code.NETWORK_MISMATCH, problem, fix, for_customer=customer_message)


async def lease_spare(
    transaction: Transaction, entry: messages.InstanceSpec, *, node_id: str = ""
) -> messages.InstanceNetwork:
    """Lease addresses for an instance's left-over copy. Prefer private ones, because public ones are scarce."""
    default = await networks.get(transaction, DEFAULT)
    has_private = default is not None and not default.public_ipv6 and not await why_exhausted(transaction, DEFAULT)
    name = DEFAULT if has_private else entry.networks[0].name
    return await lease(transaction, name, instance_id=entry.instance_id, node_id=node_id)


async def adopt(transaction: Transaction, entry: messages.InstanceSpec) -> list[str]:
    """Record the addresses of a spec that a host has reported, and return the conflicting ones.

    An address conflicts if another instance holds it. That other instance keeps it.
    """
    contested = []
    for network in entry.networks:
        for text in network.addresses:
            found = addresses.lease_of(text)
            if found is not None and not await networks.take(
                transaction, found, network=network.name, instance_id=entry.instance_id
            ):
                contested.append(text)
    if entry.addresses_changed_at_ms:
        await networks.reclaim_allocation_leases(
            transaction, instance_id=entry.instance_id, allocation_id=entry.allocation_id
        )
    return contested


async def adopt_reported(transaction: Transaction, live: Sequence[messages.InstanceSpec]) -> list[str]:
    """Record the addresses in a host's report. Return a sentence for each that another instance has.

    A restored database may have leased an address to a second instance. The address is recorded for the reporting
    instance once that second instance is gone.
    """
    counts = await instances.count_addresses(transaction, [spec.instance_id for spec in live])
    # Counting is not enough after an address change: the database may have the right number of addresses, but the old
    # ones.
    changed = [spec for spec in live if spec.addresses_changed_at_ms]
    wanted = {(spec.instance_id, lease) for spec in changed for lease in floating.first_leases(spec)}
    recorded = await networks.list_instance_leases(transaction, [spec.instance_id for spec in changed])
    with_unrecorded_lease = {instance_id for instance_id, _ in wanted - recorded}
    contested = []
    for spec in live:
        recorded_count = counts.get(spec.instance_id, 0)
        if spec.instance_id in with_unrecorded_lease or recorded_count < len(entries.plain_addresses(spec)):
            taken = ", ".join(address.partition("/")[0] for address in await adopt(transaction, spec))
            if taken:
                contested.append(f"instance {spec.instance_id} has {taken}, as another has: delete one of them")
    return contested


async def release(transaction: Transaction, instance_id: str) -> None:
    """Free an instance's addresses. Call it only when its host has confirmed that it is gone."""
    await networks.release(transaction, instance_id=instance_id)


async def release_former_addresses(transaction: Transaction, entry: messages.InstanceSpec) -> bool:
    """Free the addresses from before a change, once the host has applied this spec. Return whether it had any."""
    return bool(entry.addresses_changed_at_ms) and await networks.release_others(
        transaction, instance_id=entry.instance_id, kept=floating.first_leases(entry)
    )


async def _is_floating_of_owner(queries: Queries, pair: Lease, *, network: Network, owner: str) -> bool:
    found = {} if network.nat else await floating_addresses.get(queries, [pair])
    return any(address.owner == owner for address in found.values())


async def _take(
    transaction: Transaction,
    network: Network,
    version: int,
    id_of: Callable[[Lease], str],
    *,
    may_share_guest: Callable[[Queries, Lease], Awaitable[bool]],
    former_owner: str | None = None,
) -> Lease:
    """Take the next lease of a locked network, under the holder id that `id_of` returns.

    If `former_owner` names an owner, the floating addresses that this owner has released come first.

    A guest's gateway is the other address of its /31, and a guest cannot use its own gateway as a floating address.
    `may_share_guest` is called with that other address, and returns whether the same guest could get it too. If so, the
    lease is skipped, unless no other lease is free.
    """
    name, ranges = network.name, network.for_sale(version)
    # Skipped leases are taken under a placeholder until the loop ends, so that `_next_lease` moves on.
    placeholder_id = f"passed-over/{name}"
    skipped: list[Lease] = []
    while (
        found := await _next_lease(transaction, ranges, is_public=not network.nat, former_owner=former_owner)
    ) is not None:
        pair = floating.pair_of(found)
        is_unsuited = pair is not None and await may_share_guest(transaction, pair)
        holder_id = placeholder_id if is_unsuited else id_of(found)
        was_free = await networks.take(transaction, found, network=name, instance_id=holder_id)
        if not was_free:  # only `adopt` can have taken it meanwhile, because it does not lock the network
            continue
        if not is_unsuited:
            break
        skipped.append(found)
    if skipped:
        await networks.release(transaction, instance_id=placeholder_id)
    if found is not None:
        return found
    if not skipped:
        sold_out = "addresses are sold out at the moment: try again later, or contact support"
        raise refuse(
            Reason.NO_ROOM, _exhausted_message(network, version), code=Code.NO_FREE_ADDRESS, for_customer=sold_out
        )
    last_resort = skipped[0]
    await networks.take(transaction, last_resort, network=name, instance_id=id_of(last_resort))
    return last_resort


async def _next_lease(
    queries: Queries, ranges: Sequence[Range], *, is_public: bool, former_owner: str | None = None
) -> Lease | None:
    """Return the lease that is given out next.

    Public addresses that end in .0 or .255 come last, because some firewalls and programs mistake them for network
    or broadcast addresses.
    """
    if former_owner and (former := await networks.last_released_by(queries, ranges, owner=former_owner)):
        return former
    has_edges = any(
        addresses.count_dot_0_and_255_leases(ip_range.lease(0), ip_range.lease(ip_range.count - 1))
        for ip_range in ranges
    )
    found = await _find_free_lease(queries, ranges, with_edges=False) if is_public and has_edges else None
    return found or await _find_free_lease(queries, ranges, with_edges=True)


async def _find_free_lease(queries: Queries, ranges: Sequence[Range], *, with_edges: bool) -> Lease | None:
    """Return a lease that nobody has had, or else the one that has been free for longest.

    Name servers, block lists and firewalls remember an address, so the next customer should get it as late as possible.

    Without `with_edges`, addresses that end in .0 or .255 are left out.
    """

    def count_eligible(first: Lease, last: Lease, count: int) -> int:
        # How many of the `count` leases from `first` to `last` are eligible.
        return count if with_edges else count - addresses.count_dot_0_and_255_leases(first, last)

    async def has_no_gap(queries: Queries, span: Range, low: int, high: int) -> bool:
        # Whether each eligible lease from index `low` to `high` has been given out at some time.
        first, last = span.lease(low), span.lease(high)
        known = await networks.known(queries, first=first, last=last, with_edges=with_edges)
        return known >= count_eligible(first, last, high - low + 1)

    # Continue after the highest lease that was ever given out automatically.
    for ip_range, highest in zip(ranges, await networks.highest(queries, ranges), strict=True):
        start = 0 if highest is None else ip_range.index(highest) + 1
        if start < ip_range.count:
            chosen = await networks.list_explicitly_requested(
                queries, first=ip_range.lease(start), last=ip_range.lease(ip_range.count - 1)
            )
            for found in map(ip_range.lease, range(start, ip_range.count)):
                if found not in chosen and count_eligible(found, found, 1):
                    return found
    freed = await networks.longest_free(queries, ranges, with_edges=with_edges)
    if freed is not None:
        return freed
    # Addresses adopted after a restore leave unused gaps below them. Use the gaps last, because another instance that
    # the database has forgotten may have an address there.
    for ip_range in ranges:
        low, high = 0, ip_range.count - 1
        if not await has_no_gap(queries, ip_range, low, high):
            # Binary search for the first lease that nobody has had.
            while low < high:
                middle = (low + high) // 2
                if await has_no_gap(queries, ip_range, low, middle):
                    low = middle + 1
                else:
                    high = middle
            return ip_range.lease(low)
    return None


def _exhausted_message(network: Network, version: int) -> str:
    count = sum(ip_range.count for ip_range in network.ranges if ip_range.version == version)
    reserved = "reserved, " if any(ip_range.version == version for ip_range in network.reserved) else ""
    reserved += "bound to another host, " if network.foreign and version == 4 else ""
    return (
        f"the network {network.name} has no free IPv{version} address: all {count} are in use, {reserved}blocked, or "
        "were released less than two minutes ago; delete an instance or a floating address, or add a network with "
        "`better-compute networks add`"
    )


async def find(queries: Queries, name: str) -> Network:
    """Return a network, or refuse an unknown name."""
    network = await networks.get(queries, name)
    if network is None:
        raise _no_network(name)
    return network


def _no_network(name: str) -> Refused:
    fix = "`better-compute networks list` shows all networks; a private one goes with --private, or with --join"
    return refuse(Reason.NOT_FOUND, f"no network {shown(name)}: {fix}")


async def _record(context: ServiceContext, queries: Queries, network: Network, *, actor: str, action: str) -> None:
    details = {
        "ranges": [str(ip_range) for ip_range in network.ranges],
        "nat": network.nat,
        "public_ipv6": network.public_ipv6,
        "selector": network.selector,
        "nameservers": list(network.nameservers),
        "reverse_dns": network.reverse_dns,
        "old_gateways": list(map(addresses.gateway_text, network.old_gateways)),
        "reserved": list(map(str, network.reserved)),
    }
    await context.record(queries, actor=actor, action=action, target=f"network/{network.name}", details=details)
