"""The floating IP addresses in an instance's spec. See docs/vms/addresses.md.

A floating address is an additional public address that can be reassigned between instances. It is ordered if it was
sold together with its instance. A lease is one IPv4 address or one IPv6 prefix from a network's range.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections.abc import Callable, Container
from ipaddress import IPv4Address, IPv6Address, ip_network
from typing import Final

from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_FLOATING_ADDRESSES
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.vms.guest.hardware import uuid_text
from bettercompute.vms.network.addresses import Lease, is_single_ipv6_address, lease_of, parse_span
from bettercompute.vms.network.private_cards import find_nic_covering_address

__all__ = [
    "address_in",
    "are_valid",
    "check_fits",
    "first_leases",
    "guest_command",
    "has",
    "id_of",
    "pair_of",
    "prefix_of",
]

_PREFIX_LENGTHS_BY_VERSION: Final = {4: (32,), 6: (64, 112, 128)}
_NAME: Final = re.compile(r"[a-z0-9][a-z0-9-]{0,62}")
_ORDERED_NAME: Final = re.compile(r"order-[0-9a-f]{12}")


def new_ordered_address_name(random_bytes: Callable[[int], bytes]) -> str:
    """Name an address that is sold with an instance. Hosts store the name, so it survives a database restore."""
    return f"order-{random_bytes(6).hex()}"


def is_ordered(name: str) -> bool:
    """Return whether an address was sold with its instance."""
    return bool(_ORDERED_NAME.fullmatch(name))


def list_ordered_addresses(entry: messages.InstanceSpec) -> list[messages.FloatingAddress]:
    """Return the addresses that were sold with an instance, the oldest first."""
    return [address for address in entry.floating_addresses if is_ordered(address.name)]


def configured_at_install(entry: messages.InstanceSpec) -> list[str]:
    """Return the addresses to configure in a new guest: only ordered ones, since others may be reassigned."""
    return [str(address_in(ip_network(address.prefix))) for address in list_ordered_addresses(entry) if not address.nat]


def prefix_of(text: str) -> Lease | None:
    """Return the lease that a spec names. None: no network gives out such a one."""
    with contextlib.suppress(ValueError, Refused):
        found = ip_network(text)
        if str(found) == text and found.prefixlen in _PREFIX_LENGTHS_BY_VERSION[found.version]:
            parse_span(text)  # refuses what no router forwards
            return found
    return None


def id_of(prefix: Lease, *, owner: str, name: str) -> str:
    """Return the address's id in the ledger. It is derived, so that a restored database computes the same id."""
    return uuid_text(hashlib.sha256(f"{prefix} {owner} {name}".encode()).hexdigest(), version=4)


def address_in(prefix: Lease) -> IPv4Address | IPv6Address:
    """Return the address that the guest uses, and for which its host answers."""
    return prefix.network_address if prefix.num_addresses == 1 else prefix.network_address + 1


def pair_of(prefix: Lease) -> Lease | None:
    """Return the other address of an IPv4 address's /31, which a guest with this address uses as its gateway."""
    return ip_network(IPv4Address(int(prefix.network_address) ^ 1)) if prefix.version == 4 else None


def guest_command(prefix: Lease) -> str:
    """Return the command that makes a Linux guest use the address until its next boot."""
    # Linux sends from its newest IPv6 address, so the guest would reach nothing once that address is another's. A
    # deprecated address still answers, but is not chosen as a source (RFC 6724, rule 3).
    deprecation = " preferred_lft 0" if prefix.version == 6 else ""
    return f"ip address add {address_in(prefix)}/{prefix.max_prefixlen} dev eth0{deprecation}"


def first_leases(entry: messages.InstanceSpec) -> list[Lease]:
    """Return all leases that an instance has from its own network. "First" sets them apart from floating ones."""
    return [found for network in entry.networks for text in network.addresses if (found := lease_of(text))]


def public_leases(entry: messages.InstanceSpec) -> list[Lease]:
    """Return the leases from an instance's own network that are not behind NAT."""
    has_nat = any(network.nat for network in entry.networks)
    has_public_ipv6 = any(network.public_ipv6 for network in entry.networks)
    return [lease for lease in first_leases(entry) if not has_nat or (lease.version == 6 and has_public_ipv6)]


def is_gateway(entry: messages.InstanceSpec, prefix: Lease) -> bool:
    """Return whether a guest has an address as its gateway. An imported one has kept its old gateway."""
    # A guest's gateway is the other half of its own address's /31.
    return pair_of(prefix) in first_leases(entry) and not entry.networks[0].imported


def needs_old_network(entry: messages.InstanceSpec) -> bool:
    """Return whether an instance needs the capability `instance.old-network`.

    It does if it has a single IPv6 address instead of a prefix, or keeps an imported network or its old gateways.
    """
    leases = (*first_leases(entry), *(prefix_of(address.prefix) for address in entry.floating_addresses))
    has_single = any(lease is not None and is_single_ipv6_address(lease) for lease in leases)
    return has_single or any(network.imported or network.old_gateways for network in entry.networks)


def has(entry: messages.InstanceSpec, prefix: Lease) -> bool:
    """Return whether a spec that is not deleted has this floating address."""
    is_living = entry.state != messages.INSTANCE_STATE_DELETED
    return is_living and any(address.prefix == str(prefix) for address in entry.floating_addresses)


def find_nat_address(entry: messages.InstanceSpec) -> Lease | None:
    """Return the floating address that the host translates to the guest's own."""
    return next((prefix_of(address.prefix) for address in entry.floating_addresses if address.nat), None)


def check_fits(entry: messages.InstanceSpec, prefix: Lease, *, nat: bool = False) -> None:
    """Refuse an address that an instance's guest could not use. With `nat`, its host is to translate the address."""
    own_ip_versions = {lease.version for lease in first_leases(entry)}
    address = address_in(prefix)
    is_assigned = has(entry, prefix)  # then the request only repeats or changes an assignment
    if prefix.version not in own_ip_versions:
        problem = f"has no IPv{prefix.version} address of its own, to which {address} could be routed"
        fix = "choose an instance in a network that has both versions"
    # A guest with `single_nic` has only private NICs, so it can answer only by their gateway, which is IPv4.
    elif entry.single_nic and not is_assigned and (prefix.version == 6 or not _has_gateway(entry)):
        problem = f"has no IPv{prefix.version} gateway in its private networks, by which {address} could answer"
        fix = "choose an instance that has one"
    elif nat and (other := find_nat_address(entry)) is not None and other != prefix:
        problem, fix = f"has {address_in(other)} by one-to-one NAT, and can have only one such", "unassign that first"
    elif is_gateway(entry, prefix):
        problem, fix = f"has {address} as its gateway", "add another address for it"
    elif (nic := find_nic_covering_address(entry, address)) is not None and not is_assigned:
        problem = f"is in the private network {nic.name}, whose range contains {address}"
        fix = "assign another address, or let it leave that network"
    elif len(entry.floating_addresses) >= MAX_FLOATING_ADDRESSES and not is_assigned:
        problem, fix = f"has {MAX_FLOATING_ADDRESSES} floating addresses, which is the limit", "unassign one first"
    else:
        return
    raise conflict(Code.NETWORK_MISMATCH, f"instance {entry.name} {problem}", fix)


def _has_gateway(spec: messages.InstanceSpec) -> bool:
    return any(nic.gateway for nic in spec.private_cards)


def are_valid(entry: messages.InstanceSpec) -> bool:
    """Return whether a spec's floating addresses are as the control plane writes them."""
    floating_ips = entry.floating_addresses
    versions = {lease.version for lease in first_leases(entry)}
    if sum(address.nat for address in floating_ips) > 1:
        return False
    are_distinct = len({address.prefix for address in floating_ips}) == len(floating_ips)
    if not are_distinct or len(floating_ips) > MAX_FLOATING_ADDRESSES:
        return False
    return all(_is_valid_address(address, guest_ip_versions=versions) for address in floating_ips)


def _is_valid_address(address: messages.FloatingAddress, *, guest_ip_versions: Container[int]) -> bool:
    prefix = prefix_of(address.prefix)
    if prefix is None or prefix.version not in guest_ip_versions:
        return False
    if address.nat and prefix.version != 4:
        return False
    return all(map(_NAME.fullmatch, (address.name, address.network)))
