"""Networks, and the addresses that instances have or had."""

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

SHARED: Final = "single-addresses"
"""Holds each IPv6 prefix in which a single address was leased, so that the primary key keeps the two kinds apart."""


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
    """Those that its guests had on another platform. Taps answer for them, and they are never leased."""
    reserved: tuple[Range, ...] = ()
    """Addresses that are given out only by name."""
    foreign: tuple[Range, ...] = ()
    """Addresses that are not given out, because the host in question cannot use them. It is not stored."""

    @property
    def requirements(self) -> tuple[selectors.Requirement, ...]:
        """Return what its hosts must meet."""
        return selectors.parse(self.selector) if self.selector else ()

    def is_behind_nat(self, version: int) -> bool:
        """Return whether its addresses of an IP version are private."""
        return self.nat and not (version == 6 and self.public_ipv6)

    def gives(self, lease: Lease) -> bool:
        """Return whether a lease is of one of its ranges."""
        return any(one.gives(lease) for one in self.ranges)

    def sells(self, lease: Lease) -> bool:
        """Return whether a lease is given out in turn."""
        return self.gives(lease) and any(one.gives(lease) for one in self.for_sale(lease.version))

    def contains(self, lease: Lease) -> bool:
        """Return whether all addresses of a lease are in one of its ranges, as a single IPv6 address must be."""
        return any(one.contains(addresses.span_of(lease)) for one in self.ranges)

    def for_sale(self, version: int) -> list[Range]:
        """Return the parts of its ranges of an IP version whose leases are given out in turn."""
        withheld = [
            *self.reserved,
            *self.foreign,
            *(Range(old_gateway.ip, old_gateway.ip) for old_gateway in self.old_gateways),
        ]
        return [part for one in self.ranges if one.version == version for part in one.leases_outside(withheld)]

    @property
    def families(self) -> list[list[Range]]:
        """Return its IPv4 ranges and its IPv6 ranges, if it has any. An instance gets a lease from each list."""
        return [found for version in (4, 6) if (found := [one for one in self.ranges if one.version == version])]


async def get(queries: Queries, name: str) -> Network | None:
    """Return one network."""
    return (await get_many(queries, [name])).get(name)


async def get_many(queries: Queries, names: Sequence[str]) -> dict[str, Network]:
    """Return those of these networks that exist, by name."""
    return {row["name"]: _network(row) for row in await queries.fetch("networks.get", names=list(names))}


async def lock(transaction: Transaction, name: str) -> Network | None:
    """Return one network, and keep other leases and its removal waiting."""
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
        ranges=[str(one) for one in network.ranges],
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
        ranges=[str(one) for one in network.ranges],
        nameservers=list(network.nameservers),
        reverse_dns=network.reverse_dns,
        old_gateways=list(map(addresses.gateway_text, network.old_gateways)),
        reserved=list(map(str, network.reserved)),
        shared=SHARED,
        **_bounds(removed),
    )


async def delete(transaction: Transaction, network: Network) -> None:
    """Remove a network, and forget which of its addresses were once leased."""
    await transaction.execute("networks.delete", name=network.name, shared=SHARED, **_bounds(network.ranges))


async def used(queries: Queries, ranges: Sequence[Range]) -> list[int]:
    """Return for each range how many of its leases an instance has."""
    return [row["used"] for row in await queries.fetch("networks.used", shared=SHARED, **_bounds(ranges))]


async def blocked(queries: Queries, ranges: Sequence[Range]) -> list[int]:
    """Return for each range how many of its unused leases are blocked."""
    return [row["blocked"] for row in await queries.fetch("networks.blocked", **_bounds(ranges))]


async def highest(queries: Queries, ranges: Sequence[Range]) -> list[Lease | None]:
    """Return for each range the highest lease that an instance has or had, apart from the chosen ones."""
    return [row["highest"] for row in await queries.fetch("networks.highest", **_spans(ranges))]


async def chosen(queries: Queries, *, first: Lease, last: Lease) -> set[Lease]:
    """Return the leases from `first` to `last` that were first given out by name."""
    return {row["address"] for row in await queries.fetch("networks.chosen", first=first, last=last)}


async def longest_free(queries: Queries, ranges: Sequence[Range], *, with_edges: bool = True) -> Lease | None:
    """Return the lease of these ranges that was given back longest ago. Edges end in .0 or .255."""
    row = await queries.fetch_one("networks.longest_free", **_spans(ranges), with_edges=with_edges)
    return None if row is None else row["address"]


async def last_released_by(queries: Queries, ranges: Sequence[Range], *, owner: str) -> Lease | None:
    """Return the free lease of these ranges that was an owner's floating address most recently, and is not blocked."""
    row = await queries.fetch_one("networks.last_released_by", **_spans(ranges), owner=owner)
    return None if row is None else row["address"]


async def known(queries: Queries, *, first: Lease, last: Lease, with_edges: bool = True) -> int:
    """Return how many leases from `first` to `last` an instance has or had."""
    [row] = await queries.fetch("networks.known", first=first, last=last, with_edges=with_edges)
    return int(row["known"])


async def take(transaction: Transaction, lease: Lease, *, network: str, instance_id: str, chosen: bool = False) -> bool:
    """Give a lease to an instance, which was `chosen` by name or was the next. False: another has a part of it."""
    if addresses.is_single(lease):
        chosen = True
        # Prefixes of both sizes, because a restored database may not know the address's range.
        for prefix in addresses.leases_around(str(lease))[:-1]:
            if not await take(transaction, prefix, network=network, instance_id=SHARED, chosen=True):
                return False
    values = {"address": lease, "network": network, "instance_id": instance_id, "chosen": chosen}
    return bool(await transaction.fetch("networks.take", **values))


async def holders(queries: Queries, leases: Sequence[Lease]) -> dict[Lease, str | None]:
    """Return the holder's id for each of these leases that is not free. None: it rests after its release."""
    return {row["address"]: row["instance_id"] for row in await queries.fetch("networks.holders", addresses=leases)}


async def unshare(transaction: Transaction, prefix: Lease) -> None:
    """Free an IPv6 prefix that was set aside for single addresses, unless one of them is in use."""
    last = ip_network(prefix.broadcast_address)
    await transaction.execute("networks.unshare", prefix=prefix, last=last, shared=SHARED)


async def instance_ids(queries: Queries, network: Network) -> list[str]:
    """Return the ids of all holders of a network's addresses. Not all of them are instances."""
    return [row["instance_id"] for row in await queries.fetch("networks.instance_ids", **_bounds(network.ranges))]


async def held(queries: Queries, instance_ids: Sequence[str]) -> set[tuple[str, Lease]]:
    """Return the leases of these instances, each after the instance's id."""
    rows = await queries.fetch("networks.held", instance_ids=list(instance_ids)) if instance_ids else ()
    return {(row["instance_id"], row["address"]) for row in rows}


async def take_used(transaction: Transaction, *, instance_id: str, allocation_id: str) -> None:
    """Give an instance the free leases that its allocation's host may still answer for."""
    await transaction.execute("networks.take_used", instance_id=instance_id, allocation_id=allocation_id)


async def release_others(transaction: Transaction, *, instance_id: str, kept: Sequence[Lease]) -> bool:
    """Free the leases of an instance except these. Return whether there were any."""
    return bool(await transaction.fetch("networks.release_others", instance_id=instance_id, kept=list(kept)))


async def release(transaction: Transaction, *, instance_id: str, released_by: str | None = None) -> None:
    """Free the leases of an instance, or that of a floating address, whose owner is `released_by`."""
    await transaction.execute("networks.release", instance_id=instance_id, released_by=released_by)


def _spans(ranges: Sequence[Range]) -> dict[str, list[Lease]]:
    return {"firsts": [one.lease(0) for one in ranges], "lasts": [one.lease(one.count - 1) for one in ranges]}


def _bounds(ranges: Sequence[Range]) -> dict[str, list[Lease]]:
    """Like `_spans`, but with the single addresses too. PostgreSQL sorts a prefix before the addresses in it."""
    firsts = [one.lease(0) if one.lease(0).network_address == one.first else ip_network(one.first) for one in ranges]
    return {"firsts": firsts, "lasts": [ip_network(one.last) for one in ranges]}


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
