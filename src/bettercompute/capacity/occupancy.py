"""Describe what depends on a node or a machine, for previews and refusals. See docs/fleet/in-use.md.

A *machine* is a physical server in the bare-metal inventory, which may be rented to a tenant. A *node* is a server that
runs our daemon, and may host instances and GPU bookings. The descriptions warn an operator before a disruptive action.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final

__all__ = ["NAMED_MAX", "Occupancy", "Sold", "summarize"]

NAMED_MAX: Final = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class Sold:
    """A summary of the instances, or of the bookings, that have not ended."""

    count: int = 0
    names: tuple[str, ...] = ()
    """The first `NAMED_MAX` names of instances. Bookings have no names."""
    owners: tuple[str, ...] = ()
    """At most `NAMED_MAX` + 1 owners. The extra one only shows that there are more."""
    shared_ids: frozenset[str] = frozenset()
    """The ids that may appear on other nodes too, so that a sum over nodes counts each once."""

    @classmethod
    def total(cls, parts: Collection[Sold]) -> Sold:
        """Return the sum over several nodes."""
        shared_ids = frozenset(shared_id for part in parts for shared_id in part.shared_ids)
        return cls(
            count=sum(part.count - len(part.shared_ids) for part in parts) + len(shared_ids),
            names=tuple(heapq.nsmallest(NAMED_MAX, {name for part in parts for name in part.names})),
            owners=tuple(heapq.nsmallest(NAMED_MAX + 1, {owner for part in parts for owner in part.owners})),
            shared_ids=shared_ids,
        )

    def describe(self, noun: str) -> str:
        """Return words such as `2 instances (db, shop) of acme`."""
        more = ", ..." if self.count > len(self.names) else ""
        names = f" ({', '.join(self.names)}{more})" if self.names else ""
        owners = f" of {_list_first_names(self.owners)}" if self.owners else ""
        return f"{self.count:,} {noun}{'' if self.count == 1 else 's'}{names}{owners}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Occupancy:
    """All that depends on one node, or on one machine and its nodes."""

    instances: Sold = Sold()
    bookings: Sold = Sold()
    rented: bool = False
    tenant: str = ""
    """Empty also if the tenant's name is unknown or withheld."""
    enabled: bool = False
    """It may get instances and bookings at any moment."""
    unconfirmed: bool = False
    """The database was restored, and may have forgotten its customers."""
    node_ids: tuple[str, ...] = ()
    """Of a machine: the nodes with its name or its MAC address."""
    host: str = ""
    """Of a machine: the first of `node_ids` that has instances or bookings."""
    system: str = ""
    """Of a machine: a clause with the evidence that an operating system is installed. Empty: none is."""
    shares_machine: bool = False
    """Of a node: an occupied host runs on the same machine."""
    hosts_beside: tuple[tuple[str, Occupancy], ...] = ()
    """Those hosts, by node id. Empty also if they are withheld."""

    @property
    def is_hosting(self) -> bool:
        """Whether it has instances or bookings."""
        return bool(self.instances.count or self.bookings.count)

    @property
    def is_occupied(self) -> bool:
        """Whether a customer depends on it, or may."""
        return self.is_hosting or self.rented or self.unconfirmed or self.shares_machine

    @property
    def is_in_use(self) -> bool:
        """Whether a customer depends on it, or it has an installed operating system."""
        return self.is_occupied or bool(self.system)

    def anonymous(self) -> Occupancy:
        """Return it without the names of customers and of their instances, and without other nodes."""
        instances, bookings = (replace(sold, names=(), owners=()) for sold in (self.instances, self.bookings))
        return replace(self, instances=instances, bookings=bookings, tenant="", hosts_beside=())

    def describe(self) -> str:
        """Return a clause for each thing that depends on it, or "" if nothing does."""
        sold_prefix = f"its node {self.host} has instances or bookings:" if self.host else "it has"
        neighbours = summarize(dict(self.hosts_beside))
        clauses = (
            (self.rented, f"it is rented to {self.tenant or 'a tenant'}"),
            (self.is_hosting, f"{sold_prefix} {' and '.join(_describe_sold(self.instances, self.bookings))}"),
            (self.system and not (self.rented or self.is_hosting), self.system),
            (self.enabled and not self.is_hosting, "it is enabled as a host"),
            (self.unconfirmed, "its use is unknown since a restore"),
            (self.shares_machine, f"it shares its machine with {neighbours or 'an occupied host'}"),
        )
        return "; ".join(clause for applies, clause in clauses if applies)


def summarize(by_name: Mapping[str, Occupancy]) -> str:
    """Return one line of bounded length about the customers of many nodes or machines, or "" if they have none."""
    occupied = {name: occupancy for name, occupancy in _with_hosts_beside(by_name).items() if occupancy.is_occupied}
    if not occupied:
        return ""
    occupancies = occupied.values()
    parts = _describe_sold(
        Sold.total([occupancy.instances for occupancy in occupancies]),
        Sold.total([occupancy.bookings for occupancy in occupancies]),
    )
    # Below, `Sold` only serves to word a count, such as `2 rented machines of acme`.
    if tenants := [occupancy.tenant for occupancy in occupancies if occupancy.rented]:
        parts.append(Sold(count=len(tenants), owners=tuple(set(tenants) - {""})).describe("rented machine"))
    if unconfirmed := sum(occupancy.unconfirmed for occupancy in occupancies):
        parts.append(f"{Sold(count=unconfirmed).describe('machine')} whose use is unknown since a restore")
    if sharing := sum(occupancy.shares_machine for occupancy in occupancies):
        parts.append(f"the host that shares a machine with {Sold(count=sharing).describe('node')}")
    node_names = _list_first_names(occupied, rest=f"{len(occupied) - NAMED_MAX:,} more")
    return f"{'; '.join(parts)} (on {node_names})"


def _with_hosts_beside(by_name: Mapping[str, Occupancy]) -> dict[str, Occupancy]:
    """List the hosts that share a node's machine under their own names, so that each counts once."""
    found = dict(by_name)
    for name, occupancy in by_name.items():
        if occupancy.hosts_beside:
            found[name] = replace(occupancy, shares_machine=False, hosts_beside=())
            found.update(occupancy.hosts_beside)
    return found


def _describe_sold(instances: Sold, bookings: Sold) -> list[str]:
    return [sold.describe(noun) for sold, noun in ((instances, "instance"), (bookings, "booking")) if sold.count]


def _list_first_names(names: Iterable[str], *, rest: str = "others") -> str:
    """Return the first names in alphabetical order, such as `a, b, c and others`. `rest` is used if there are more."""
    first = heapq.nsmallest(NAMED_MAX + 1, names)
    return ", ".join(first[:NAMED_MAX]) + (f" and {rest}" if first[NAMED_MAX:] else "")
