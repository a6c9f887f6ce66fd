"""Read which instances, bookings and customers depend on nodes.

A node is *occupied* if any of them depends on it. It is *enabled* if an operator has put its capacity on sale. It is
*unconfirmed* if a database restore may have lost the record of its customers.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from bettercompute.capacity.occupancy import NAMED_MAX, Occupancy, Sold
from bettercompute.protocol import capabilities
from bettercompute.store.database import Queries, Row
from bettercompute.store.slices import slices

__all__ = ["of_nodes", "subjects_of_batch"]

_PAGE_NODES: Final = 1_000


async def of_nodes(queries: Queries, node_ids: Sequence[str]) -> dict[str, Occupancy]:
    """Return the occupancy of those nodes that are occupied or enabled."""
    found = {}
    for page in slices(node_ids, _PAGE_NODES):
        for row in await queries.fetch("occupancy.of_nodes", node_ids=list(page), named_max=NAMED_MAX):
            found[row["node_id"]] = _occupancy(row)
    return found


async def hosts_beside(queries: Queries, node_ids: Sequence[str]) -> dict[str, list[str]]:
    """Return, for each node that is no host but runs on the machine of one, the hosts that have its boot id.

    Hosts do not count for each other: several share a kernel only where they are simulated. Nor do a node and a host
    of which neither may reboot the machine, as in `better-compute dev` or in containers.
    """
    found: dict[str, list[str]] = {}
    for page in slices(node_ids, _PAGE_NODES):
        for row in await queries.fetch("occupancy.shared_machines", node_ids=list(page), reboot=capabilities.REBOOT):
            for node_id in row["node_ids"]:
                found.setdefault(node_id, []).extend(row["host_ids"])
    return found


async def subjects_of_batch(queries: Queries, *, batch_id: str, kinds: Sequence[str]) -> tuple[set[str], set[str]]:
    """Return the nodes, and the machines, that a batch's commands of these kinds act on."""
    rows = await queries.fetch("occupancy.subjects_of_batch", batch_id=batch_id, kinds=list(kinds))
    # `machine` is set for a command to a ramdisk or a BMC, which acts on that physical machine and not on its node.
    node_ids = {row["node_id"] for row in rows if not row["machine"]}
    machines = {row["machine"] for row in rows if row["machine"]}
    return node_ids, machines


def _occupancy(row: Row) -> Occupancy:
    booking_ids = frozenset(row["booking_ids"] or ())
    return Occupancy(
        instances=Sold(
            count=row["instances"], names=tuple(row["instance_names"] or ()), owners=tuple(row["instance_owners"] or ())
        ),
        bookings=Sold(count=len(booking_ids), owners=tuple(row["booking_owners"] or ()), shared_ids=booking_ids),
        rented=row["rented"],
        tenant=row["tenant"],
        enabled=row["enabled"],
        unconfirmed=row["unconfirmed"],
    )
