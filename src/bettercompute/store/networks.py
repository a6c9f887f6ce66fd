"""Networks, and the addresses that instances have or had.

A *lease* is the unit that an instance gets from a range: an IPv4 address, an IPv6 prefix, or a single IPv6 address. A
*chosen* lease was first allocated on explicit request. A *blocked* lease has a null route. The *holder* of a lease is
the instance or floating address that has it; the column `instance_id` stores either.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import ip_network
from typing import Final

from bettercompute.delivery import selectors
from bettercompute.store.database import Queries, Row, Transaction
from bettercompute.vms.network import addresses
from bettercompute.vms.network.addresses import Gateway, Lease, Range, parse_range

__all__ = [
    "Network",
    "delete",
    "get",
    "highest",
    "insert",
    "known",
    "lock",
    "lock_all",
    "longest_free",
    "page",
    "release",
    "take",
    "update",
    "used",
]

SHARED_PREFIX_HOLDER: Final = "single-addresses"
"""The placeholder holder of each IPv6 prefix from which a single address was leased.

The primary key then prevents the same prefix from being leased as a whole.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Network:
    """A pool of addresses."""

    name: str
    ranges: tuple[Range, ...]
    nat: bool = False
    selector: str = ""
    """The hosts that may use it. Empty: all."""
    nameservers: tuple[str, ...] = ()
    reverse_dns: str = ""
    """The pattern of its default PTR names. Empty: it has none."""
    public_ipv6: bool = False
    """With `nat`: only its IPv4 ranges are private."""
    old_gateways: tuple[Gateway, ...] = ()
    """The gateways that its VMs used on another platform. The host answers for them, and they are never leased."""
    reserved: tuple[Range, ...] = ()
    """Addresses that are allocated only on explicit request."""
    foreign: tuple[Range, ...] = ()
    """Addresses that one request must skip, such as those bound to another host. Callers set it; it is not stored."""

    @property
    def requirements(self) -> tuple[selectors.Requirement, ...]:
        """Return the parsed `selector`, which its hosts must match."""
        return selectors.parse(self.selector) if self.selector else ()

    def is_behind_nat(self, version: int) -> bool:
        """Return whether its addresses of an IP version are private."""
        return self.nat and not (version == 6 and self.public_ipv6)

    def gives(self, lease: Lease) -> bool:
        """Return whether one of its ranges offers this lease."""
        return any(ip_range.gives(lease) for ip_range in self.ranges)

    def can_auto_allocate(self, lease: Lease) -> bool:
        """Return whether a lease can be allocated automatically."""
        return self.gives(lease) and any(part.gives(lease) for part in self.for_sale(lease.version))

    def contains(self, lease: Lease) -> bool:
        """Return whether all addresses of a lease are in one of its ranges, as a single IPv6 address must be."""
        return any(ip_range.contains(addresses.span_of(lease)) for ip_range in self.ranges)

    def for_sale(self, version: int) -> list[Range]:
        """Return the parts of its ranges of an IP version whose leases are allocated automatically."""
        withheld = [
            *self.reserved,
            *self.foreign,
            *(Range(old_gateway.ip, old_gateway.ip) for old_gateway in self.old_gateways),
        ]
        return [
            part
            for ip_range in self.ranges
            if ip_range.version == version
            for part in ip_range.leases_outside(withheld)
        ]

    @property
    def families(self) -> list[list[Range]]:
        """Return its IPv4 ranges and its IPv6 ranges, if it has any. An instance gets a lease from each list."""
        by_version = [[ip_range for ip_range in self.ranges if ip_range.version == version] for version in (4, 6)]
        return [ranges for ranges in by_version if ranges]


async def get(queries: Queries, name: str) -> Network | None:
    """Return one network."""
    return (await get_many(queries, [name])).get(name)


async def get_many(queries: Queries, names: Sequence[str]) -> dict[str, Network]:
    """Return those of these networks that exist, by name."""
    return {row["name"]: _network(row) for row in await queries.fetch("networks.get", names=list(names))}


async def lock(transaction: Transaction, name: str) -> Network | None:
    """Lock and return a network. Other allocations from it, and its removal, wait for the lock."""
    row = await transaction.fetch_one("networks.lock", name=name)
    return None if row is None else _network(row)


async def lock_all(transaction: Transaction) -> None:
    """Keep other transactions from adding or removing a network."""
    await transaction.execute("networks.lock_all")


async def page(queries: Queries, *, after: str = "", page_size: int | None = None) -> list[Network]:
    """Return the next networks after the name `after`, by name. Without `page_size`, all of them."""
    return [_network(row) for row in await queries.fetch("networks.page", after=after, page_size=page_size)]


async def insert(transaction: Transaction, network: Network, *, created_by: str) -> None:
    """Store a new network."""
    await transaction.execute(
        "networks.insert",
        name=network.name,
        ranges=[str(ip_range) for ip_range in network.ranges],
        nat=network.nat,
        public_ipv6=network.public_ipv6,
        selector=network.selector,
        nameservers=list(network.nameservers),
        reverse_dns=network.reverse_dns,
        old_gateways=list(map(addresses.gateway_text, network.old_gateways)),
        reserved=list(map(str, network.reserved)),
        created_by=created_by,
    )


async def update(transaction: Transaction, network: Network, *, removed: Sequence[Range]) -> None:
    """Store what can change of a network, and forget which addresses of `removed` were once leased."""
    await transaction.execute(
        "networks.update",
        name=network.name,
        ranges=[str(ip_range) for ip_range in network.ranges],
        nameservers=list(network.nameservers),
        reverse_dns=network.reverse_dns,
        old_gateways=list(map(addresses.gateway_text, network.old_gateways)),
        reserved=list(map(str, network.reserved)),
        shared=SHARED_PREFIX_HOLDER,
        **_address_bounds(removed),
    )


async def delete(transaction: Transaction, network: Network) -> None:
    """Remove a network, and forget which of its addresses were once leased."""
    await transaction.execute(
        "networks.delete", name=network.name, shared=SHARED_PREFIX_HOLDER, **_address_bounds(network.ranges)
    )


async def used(queries: Queries, ranges: Sequence[Range]) -> list[int]:
    """Return for each range how many of its leases an instance has."""
    rows = await queries.fetch("networks.used", shared=SHARED_PREFIX_HOLDER, **_address_bounds(ranges))
    return [row["used"] for row in rows]


async def count_blocked_leases(queries: Queries, ranges: Sequence[Range]) -> list[int]:
    """Return for each range how many of its unused leases are blocked."""
    return [row["blocked"] for row in await queries.fetch("networks.blocked", **_address_bounds(ranges))]


async def highest(queries: Queries, ranges: Sequence[Range]) -> list[Lease | None]:
    """Return for each range the highest lease that was ever allocated automatically, or None."""
    return [row["highest"] for row in await queries.fetch("networks.highest", **_lease_bounds(ranges))]


async def list_explicitly_requested(queries: Queries, *, first: Lease, last: Lease) -> set[Lease]:
    """Return the leases from `first` to `last` that were first allocated on explicit request."""
    return {row["address"] for row in await queries.fetch("networks.chosen", first=first, last=last)}


async def longest_free(queries: Queries, ranges: Sequence[Range], *, with_edges: bool = True) -> Lease | None:
    """Return the lease of these ranges that was released longest ago.

    `with_edges`: also consider the IPv4 addresses that end in .0 or .255.
    """
    row = await queries.fetch_one("networks.longest_free", **_lease_bounds(ranges), with_edges=with_edges)
    return None if row is None else row["address"]


async def last_released_by(queries: Queries, ranges: Sequence[Range], *, owner: str) -> Lease | None:
    """Return the free lease of these ranges that was an owner's floating address most recently, and is not blocked."""
    row = await queries.fetch_one("networks.last_released_by", **_lease_bounds(ranges), owner=owner)
    return None if row is None else row["address"]


async def known(queries: Queries, *, first: Lease, last: Lease, with_edges: bool = True) -> int:
    """Count the leases from `first` to `last` that were ever held, or are blocked. `with_edges`: see `longest_free`."""
    [row] = await queries.fetch("networks.known", first=first, last=last, with_edges=with_edges)
    return int(row["known"])


async def take(transaction: Transaction, lease: Lease, *, network: str, instance_id: str, chosen: bool = False) -> bool:
    """Assign a lease to an instance. `chosen`: it was requested explicitly. False: it overlaps another's lease."""
    is_single_ipv6 = addresses.is_single_ipv6_address(lease)
    if is_single_ipv6:  # the recursive calls take prefixes, so they skip this branch
        # Set aside the /64 and the /112 around the address, so that nobody leases either as a whole. Take both,
        # because a restored database may not know the address's range, and thus the size of that range's leases.
        *enclosing_prefixes, _address_itself = addresses.leases_around(str(lease))
        for prefix in enclosing_prefixes:
            is_set_aside = await take(
                transaction, prefix, network=network, instance_id=SHARED_PREFIX_HOLDER, chosen=True
            )
            if not is_set_aside:
                return False
    values = {"address": lease, "network": network, "instance_id": instance_id, "chosen": is_single_ipv6 or chosen}
    return bool(await transaction.fetch("networks.take", **values))


async def holders(queries: Queries, leases: Sequence[Lease]) -> dict[Lease, str | None]:
    """Return the holder's id for each of these leases that is not free.

    None: the lease has had a PTR name and was just released, so it stays unused for two minutes.
    """
    return {row["address"]: row["instance_id"] for row in await queries.fetch("networks.holders", addresses=leases)}


async def release_shared_prefix(transaction: Transaction, prefix: Lease) -> None:
    """Free an IPv6 prefix that was set aside for single addresses, unless one of them is in use."""
    last = ip_network(prefix.broadcast_address)
    await transaction.execute("networks.unshare", prefix=prefix, last=last, shared=SHARED_PREFIX_HOLDER)


async def instance_ids(queries: Queries, network: Network) -> list[str]:
    """Return the ids of all holders of a network's addresses. Not all of them are instances."""
    rows = await queries.fetch("networks.instance_ids", **_address_bounds(network.ranges))
    return [row["instance_id"] for row in rows]


async def list_instance_leases(queries: Queries, instance_ids: Sequence[str]) -> set[tuple[str, Lease]]:
    """Return the leases of these instances, as pairs of instance id and lease."""
    rows = await queries.fetch("networks.held", instance_ids=list(instance_ids)) if instance_ids else ()
    return {(row["instance_id"], row["address"]) for row in rows}


async def reclaim_allocation_leases(transaction: Transaction, *, instance_id: str, allocation_id: str) -> None:
    """Give an instance back the released leases that one of its allocations may still be using.

    The allocation's host has not yet confirmed that it has stopped using them.
    """
    await transaction.execute("networks.take_used", instance_id=instance_id, allocation_id=allocation_id)


async def release_others(transaction: Transaction, *, instance_id: str, kept: Sequence[Lease]) -> bool:
    """Free the leases of an instance except these. Return whether there were any."""
    return bool(await transaction.fetch("networks.release_others", instance_id=instance_id, kept=list(kept)))


async def release(transaction: Transaction, *, instance_id: str, released_by: str | None = None) -> None:
    """Free the leases of an instance, or that of a floating address, whose owner is `released_by`."""
    await transaction.execute("networks.release", instance_id=instance_id, released_by=released_by)


def _lease_bounds(ranges: Sequence[Range]) -> dict[str, list[Lease]]:
    """Return the first and the last lease of each range, as arguments of a statement."""
    return {
        "firsts": [ip_range.lease(0) for ip_range in ranges],
        "lasts": [ip_range.lease(ip_range.count - 1) for ip_range in ranges],
    }


def _address_bounds(ranges: Sequence[Range]) -> dict[str, list[Lease]]:
    """Like `_lease_bounds`, but the bounds also enclose the single IPv6 addresses of each range.

    PostgreSQL sorts a prefix before the addresses in it. So the upper bound is the range's last address, and the lower
    bound is its first lease if that starts at the range's first address.
    """
    firsts: list[Lease] = []
    for ip_range in ranges:
        first_lease = ip_range.lease(0)
        firsts.append(first_lease if first_lease.network_address == ip_range.first else ip_network(ip_range.first))
    return {"firsts": firsts, "lasts": [ip_network(ip_range.last) for ip_range in ranges]}


def _network(row: Row) -> Network:
    return Network(
        name=row["name"],
        ranges=tuple(map(parse_range, row["ranges"])),
        nat=row["nat"],
        public_ipv6=row["public_ipv6"],
        selector=row["selector"],
        nameservers=tuple(row["nameservers"]),
        reverse_dns=row["reverse_dns"],
        old_gateways=addresses.parse_gateways(row["old_gateways"]),
        reserved=tuple(map(addresses.parse_span, row["reserved"])),
    )
