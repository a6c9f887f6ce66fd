"""Let the PTR names of a recovered instance follow it to its new IP addresses. See docs/vms/reverse-dns.md.

An instance is *recovered* when it is rebuilt elsewhere after its host was lost. A *lease* is an IPv4 address or an IPv6
prefix that it holds. The guest is configured with one address of each lease, but any address of a prefix can have a PTR
name. An `entry` is an instance's spec.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import ip_address, ip_network

from bettercompute.protocol.messages import InstanceSpec
from bettercompute.services.instances.editing import Asker
from bettercompute.services.network import networks, reverse_dns
from bettercompute.store import reverse_dns as stored
from bettercompute.store.database import Queries, Transaction
from bettercompute.vms.network import floating
from bettercompute.vms.network.addresses import Lease
from bettercompute.vms.network.reverse_names import Address

__all__: list[str] = []


@dataclass(frozen=True, slots=True, kw_only=True)
class PtrName:
    """The PTR name of an address in one of an instance's own leases."""

    lease: Lease
    address: Address
    name: str

    def __str__(self) -> str:
        """Return it as a dry run names it."""
        return f"the reverse DNS name {self.name} of {self.address}"

    def address_in(self, leases: Sequence[Lease]) -> Address | None:
        """Return the address that gets this name among the new `leases`, or None if it would fall outside them.

        It has the same offset from the guest's configured address as in the old lease.
        """
        offset = int(self.address) - int(floating.address_in(self.lease))
        for lease in (candidate for candidate in leases if candidate.version == self.lease.version):
            number = int(floating.address_in(lease)) + offset
            if int(lease.network_address) <= number <= int(lease.broadcast_address):
                return ip_address(number)
        return None


async def names_of(queries: Queries, entry: InstanceSpec) -> list[PtrName]:
    """Return the PTR names of an instance's own addresses. Floating IPs keep their names themselves."""
    rows = await stored.of_holder(queries, floating.public_leases(entry), entry.instance_id, owner=entry.owner)
    return [PtrName(lease=lease, address=address, name=name) for lease, address, name in rows]


async def names_of_extras(queries: Queries, entry: InstanceSpec) -> list[PtrName]:
    """Return the PTR names of the floating addresses that were sold together with an instance."""
    rows: list[tuple[Lease, Address, str]] = []
    for extra in floating.list_ordered_addresses(entry):
        prefix = ip_network(extra.prefix)
        address_id = floating.id_of(prefix, owner=entry.owner, name=extra.name)
        rows += await stored.of_holder(queries, [prefix], address_id, owner=entry.owner)
    return [PtrName(lease=lease, address=address, name=name) for lease, address, name in rows]


async def smallest_leases(queries: Queries, entry: InstanceSpec) -> list[Lease]:
    """Return for each public IP version a sample lease of the smallest size that the instance's network gives."""
    network = await networks.find(queries, entry.networks[0].name)
    public = (ranges for ranges in network.families if not network.is_behind_nat(ranges[0].version))
    return [min((ip_range.lease(0) for ip_range in ranges), key=lambda lease: lease.num_addresses) for ranges in public]


async def predict_losses_and_warnings(
    queries: Queries, entry: InstanceSpec, leases: Sequence[Lease]
) -> tuple[list[str], list[str]]:
    """Return two lists of messages for a recovery that gives an instance leases of these sizes.

    The first list has the PTR names that would be lost, and the second those that would move to a new address.
    """
    names = await names_of(queries, entry)
    following = dict.fromkeys(ptr.name for ptr in names if ptr.address_in(leases))
    return (
        [f"{ptr}, for which its new addresses have no place" for ptr in names if not ptr.address_in(leases)],
        [f"its reverse DNS name {name} follows it: point that name to the new IP address" for name in following],
    )


async def copy_ptr_names(asker: Asker, transaction: Transaction, before: InstanceSpec, after: InstanceSpec) -> None:
    """Copy the PTR names to a stored spec's addresses.

    The caller must release the former leases first, so that no concurrent request can still name them.
    """
    for ptr in await names_of(transaction, before):
        address = ptr.address_in(floating.public_leases(after))
        if address is not None and address != ptr.address:
            await reverse_dns.copy_name_to_new_address(
                asker, transaction, address, ptr.name, holder_id=after.instance_id
            )
