"""The hosts that announce null routes whether or not an instance has the address.

A *block* is the null route of an IP address. An *announcer* is a host that was chosen to announce it to the routers. A
`Lease` is an IP address in the form of a network prefix.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from bettercompute.delivery.selectors import Requirement
from bettercompute.protocol.messages import AddressBlock, HostRoom
from bettercompute.store.database import Queries, Row, Transaction
from bettercompute.store.label_matching import selector_arguments
from bettercompute.vms.network.addresses import Lease

__all__: list[str] = []


@dataclass(frozen=True, slots=True, kw_only=True)
class Announcer:
    """A host that was chosen to announce the null route of an address."""

    prefix: Lease
    node_id: str
    block: AddressBlock | None
    """None: it is to withdraw the route."""
    confirmed: bool = False
    """The host has reported that it announces the route."""


async def list_addresses_with_networks(queries: Queries, among: Sequence[Lease] | None) -> dict[Lease, str]:
    """Return the addresses that need announcers or have some, each with the network that it was leased from.

    `among` limits the search, unless it is None. The network is empty for an address without a lease.
    """
    return {row["prefix"]: row["network"] for row in await queries.fetch("block_announcers.subjects", prefixes=among)}


async def of_prefixes(queries: Queries, prefixes: Collection[Lease]) -> dict[Lease, list[Announcer]]:
    """Return the announcers of each of these addresses."""
    found: dict[Lease, list[Announcer]] = {prefix: [] for prefix in prefixes}
    rows = await queries.fetch("block_announcers.of_prefixes", prefixes=list(prefixes)) if prefixes else []
    for row in rows:
        found[row["prefix"]].append(_announcer(row))
    return found


async def of_host(queries: Queries, node_id: str) -> list[Announcer]:
    """Return what a host is to announce or withdraw."""
    return list(map(_announcer, await queries.fetch("block_announcers.of_host", node_id=node_id)))


async def candidates(
    queries: Queries, requirements: Sequence[Requirement], *, among: Sequence[str] | None
) -> dict[str, int]:
    """Return the connected hosts that meet these requirements, each with the number of routes that it announces."""
    rows = await queries.fetch("block_announcers.candidates", node_ids=among, **selector_arguments(requirements))
    # `room` is the node's capacity report. A node that reports no runtime is not a host.
    return {row["node_id"]: row["routes"] for row in rows if HostRoom.FromString(row["room"] or b"").runtimes}


async def put(transaction: Transaction, node_id: str, blocks: Mapping[Lease, AddressBlock | None]) -> None:
    """Record that a host is to announce these blocks, or to withdraw those that are None."""
    packed = [None if block is None else block.SerializeToString() for block in blocks.values()]
    await transaction.execute("block_announcers.put", node_id=node_id, prefixes=list(blocks), blocks=packed)


async def confirm(transaction: Transaction, node_id: str, prefixes: Collection[Lease]) -> None:
    """Record that a host announces exactly these addresses."""
    await transaction.execute("block_announcers.confirm", node_id=node_id, prefixes=list(prefixes))


def _announcer(row: Row) -> Announcer:
    block = None if row["block"] is None else AddressBlock.FromString(row["block"])
    return Announcer(prefix=row["prefix"], node_id=row["node_id"], block=block, confirmed=row["confirmed"])
