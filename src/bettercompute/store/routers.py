"""Routers of private networks.

A member of a network is *private-only* if it has no public IP address. A router gives such members outbound access
through NAT.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Interface
from typing import Any

from bettercompute.store import json_columns
from bettercompute.store.database import Queries, Row, Transaction

__all__: list[str] = []


@dataclass(frozen=True, slots=True, kw_only=True)
class Router:
    """The outbound route for the private-only members of one network."""

    router_id: str
    owner: str
    name: str
    network_id: str | None = None
    network: str | None = None
    """That network's name."""
    ranges: Sequence[str] = ()
    """The subnets that it serves. Empty: all."""
    nat: bool = True
    title: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)

    def serves(self, address: str) -> bool:
        """Return whether the router is attached to the subnet of `address`, which is in CIDR notation."""
        if self.network_id is None:
            return False
        serves_all_subnets = not self.ranges
        return serves_all_subnets or str(IPv4Interface(address).network) in self.ranges

    def id_for(self, address: str) -> str:
        """Return the `router_id` of a private-only NIC in its network. Empty: that NIC has no outbound route."""
        return self.router_id if self.nat and self.serves(address) else ""


async def lock_owner(transaction: Transaction, owner: str) -> None:
    """Serialize the requests for an owner's routers."""
    await transaction.execute("routers.lock_owner", owner=owner)


async def put(transaction: Transaction, router: Router) -> None:
    """Store a new or a changed router."""
    values = {
        name: getattr(router, name) for name in ("router_id", "owner", "name", "network_id", "ranges", "nat", "title")
    }
    await transaction.execute("routers.put", **values, labels=json_columns.encode(dict(router.labels)))


async def named(queries: Queries, name: str, *, owner: str | None) -> list[Router]:
    """Return up to two routers with this id or name, the one with the id first."""
    return list(map(_router, await queries.fetch("routers.named", name=name, owner=owner)))


async def of_network(queries: Queries, network_id: str) -> Router | None:
    """Return a network's router."""
    return next(map(_router, await queries.fetch("routers.of_network", network_id=network_id)), None)


async def page(queries: Queries, *, owner: str | None, after: str = "", page_size: int) -> list[Router]:
    """Return routers, the oldest first."""
    return list(map(_router, await queries.fetch("routers.page", owner=owner, after=after, page_size=page_size)))


async def delete(transaction: Transaction, *, owner: str, router_id: str | None = None) -> None:
    """Delete a router, or all of an owner."""
    await transaction.execute("routers.delete", owner=owner, router_id=router_id)


def _router(row: Row) -> Router:
    return Router(**dict[str, Any](row, labels=json_columns.decode(row["labels"])))
