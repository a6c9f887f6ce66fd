"""The MAC addresses of public IPv4 addresses: typed wrappers of `mac_addresses.sql`.

A *binding* ties a public IPv4 address to a MAC address.
A `Lease` is an IP address, as a prefix. An *import* brings in a VM from another hypervisor, with its MAC address.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from ipaddress import ip_network
from typing import Final

from bettercompute.store.database import Queries, Transaction
from bettercompute.vms.network.addresses import Lease, Range
from bettercompute.vms.network.mac_addresses import Binding

__all__: list[str] = []

FIRST_PAGE_CURSOR: Final[Lease] = ip_network("0.0.0.0/32")
"""Where the first page begins."""


async def get(queries: Queries, leases: Iterable[Lease]) -> dict[Lease, Binding]:
    """Return the bindings that these addresses have, in order. No query runs if none of them is IPv4."""
    wanted = [lease for lease in leases if lease.version == 4]
    rows = await queries.fetch("mac_addresses.get", addresses=wanted) if wanted else ()
    return {row["address"]: Binding(*row.values()) for row in rows}


async def list_by_mac_addresses(queries: Queries, mac_addresses: Collection[str]) -> list[Binding]:
    """Return all bindings of these MAC addresses."""
    rows = await queries.fetch("mac_addresses.sharing", mac_addresses=sorted(mac_addresses))
    return [Binding(*row.values()) for row in rows]


async def page(queries: Queries, *, after: Lease, page_size: int) -> list[Binding]:
    """Return the next bindings, by IP address."""
    rows = await queries.fetch("mac_addresses.page", after=after, page_size=page_size)
    return [Binding(*row.values()) for row in rows]


async def list_in_ranges(queries: Queries, ranges: Iterable[Range]) -> dict[Binding, bool]:
    """Return the bindings in these ranges, each with whether its address is free."""
    ipv4_ranges = [ip_range for ip_range in ranges if ip_range.version == 4]
    firsts = [ip_range.lease(0) for ip_range in ipv4_ranges]
    lasts = [ip_range.lease(ip_range.count - 1) for ip_range in ipv4_ranges]
    rows = await queries.fetch("mac_addresses.within", firsts=firsts, lasts=lasts) if ipv4_ranges else ()
    return {Binding(row["address"], row["mac_address"], row["node_id"]): row["is_free"] for row in rows}


async def put(transaction: Transaction, bindings: Collection[Binding], *, import_id: str = "") -> None:
    """Store bindings of different addresses. `import_id` is the instance whose import brings them."""
    if bindings:
        leases, mac_addresses, node_ids = map(list, zip(*bindings, strict=True))
        await transaction.execute(
            "mac_addresses.put", addresses=leases, mac_addresses=mac_addresses, node_ids=node_ids, import_id=import_id
        )


async def delete_imported(transaction: Transaction, leases: Iterable[Lease], *, import_id: str) -> list[Binding]:
    """Remove and return these addresses' bindings, if this import created them and nobody has set them since."""
    rows = await transaction.fetch("mac_addresses.withdraw", addresses=list(leases), import_id=import_id)
    return [Binding(*row.values()) for row in rows]


async def delete(transaction: Transaction, leases: Collection[Lease]) -> None:
    """Remove the bindings of these addresses."""
    if leases:
        await transaction.execute("mac_addresses.delete", addresses=list(leases))
