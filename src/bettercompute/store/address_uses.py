"""The current and past holders of public addresses and ports, and the port ranges of hosts.

A *use* is a period in which an instance had a public IP address or port on one host. An *allocation* is the instance's
share of that host. A `Lease` is an IP address in the form of a network prefix.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from bettercompute.store.columns import columns
from bettercompute.store.database import Queries, Transaction
from bettercompute.vms.network.addresses import Lease
from bettercompute.vms.network.published_ports import PortRange

__all__ = ["Use", "Wanted", "delete_old", "follow", "history", "lasting", "port_ranges", "ports", "set_port_range"]


class Wanted(NamedTuple):
    """An IP address or a port that an instance's spec contains. A whole address has no protocol, and port 0."""

    allocation_id: str
    instance_id: str
    prefix: Lease
    protocol: str = ""
    port: int = 0


class Use(NamedTuple):
    """The time in which an instance had an address or a port on one host."""

    use_id: int
    prefix: Lease
    protocol: str
    port: int
    instance_id: str
    name: str
    owner: str
    node_id: str
    since_ms: int
    until_ms: int | None
    last_port: int = 0
    """With the protocol `nat`: the end of the block of source ports that begins at `port`."""
    is_host_address: bool = False
    """With the protocol `nat`: the address is one of the host's own, and not its NAT address."""


async def follow(transaction: Transaction, wanted: Sequence[Wanted], *, signed_ids: Sequence[str]) -> None:
    """Begin the `wanted` uses, and end every other use of the allocations in `signed_ids`.

    `signed_ids` are the allocations whose hosts have confirmed that they applied their specs.
    """
    if wanted or signed_ids:
        values = columns(wanted, "allocation_ids", "instance_ids", "prefixes", "protocols", "ports")
        await transaction.execute("address_uses.follow", **values, signed_ids=list(signed_ids))


async def lasting(queries: Queries, prefixes: Sequence[Lease]) -> list[Use]:
    """Return the uses of these addresses that have not ended, the oldest first."""
    return [Use(*row.values()) for row in await queries.fetch("address_uses.lasting", prefixes=list(prefixes))]


async def history(
    queries: Queries, prefixes: Sequence[Lease], *, port: int | None, at_ms: int | None, before: int, page_size: int
) -> list[Use]:
    """Return the uses of these addresses, the newest first. With `at_ms`, only uses within the second after it.

    `before` is the paging cursor: only uses with a lower `use_id` are returned.
    """
    filters = {"port": port, "at_ms": at_ms, "before": before, "page_size": page_size}
    return [
        Use(*row.values()) for row in await queries.fetch("address_uses.history", prefixes=list(prefixes), **filters)
    ]


async def ports(queries: Queries, within: PortRange, *, instance_id: str) -> tuple[set[int], dict[int, int]]:
    """Return the ports of a range that other instances have, and the time of last use by port.

    The times cover every port of the range that was ever assigned.
    """
    rows = await queries.fetch("address_uses.ports", **within._asdict(), instance_id=instance_id)
    taken = {row["port"] for row in rows if row["is_taken"]}
    return taken, {row["port"]: row["freed_at_ms"] for row in rows}


async def delete_old(queries: Queries, *, older_than_ms: int, batch_size: int) -> int:
    """Delete uses that ended long ago. Return their number."""
    return len(await queries.fetch("address_uses.delete_old", older_than_ms=older_than_ms, batch_size=batch_size))


async def port_ranges(queries: Queries, node_ids: Sequence[str] | None) -> dict[str, tuple[PortRange, int]]:
    """Return the ranges of these hosts, or with None of all, each with how many of its ports are in use."""
    rows = await queries.fetch("address_uses.port_ranges", node_ids=None if node_ids is None else list(node_ids))
    return {row["node_id"]: (PortRange(row["address"], row["first"], row["last"]), row["used"]) for row in rows}


async def set_port_range(transaction: Transaction, node_id: str, within: PortRange | None) -> str | None:
    """Set the port range of a locked host, or remove it if `within` is None.

    If another host's range overlaps, change nothing and return that host's id. To set a range, the caller must hold
    `networks.lock_all`.
    """
    if within is None:
        await transaction.execute("address_uses.delete_range", node_id=node_id)
        return None
    if other := await transaction.fetch_one("address_uses.overlapping_range", node_id=node_id, **within._asdict()):
        return str(other["node_id"])
    await transaction.execute("address_uses.put_range", node_id=node_id, **within._asdict())
    return None
