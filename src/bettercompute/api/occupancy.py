"""Build the responses about which customers depend on a node, without what the caller may not see.

A node's occupancy is what an interruption of it would affect: its instances, its bookings and the customer who rents
it.
"""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute.api.auth import Principal
from bettercompute.capacity.occupancy import Occupancy
from bettercompute.models.occupancy import OccupancyShape
from bettercompute.services import occupancy
from bettercompute.store.database import Queries

__all__ = ["occupancy_shape", "visible_occupancy"]


async def visible_occupancy(queries: Queries, caller: Principal, node_ids: Sequence[str]) -> dict[str, Occupancy]:
    """Return the occupancy of nodes that are in the caller's scope."""
    found = await occupancy.disturbed_through(queries, node_ids)
    if caller.labels is None:
        return found
    # Omit names for a label-scoped token: it may see no machines, and no bookings that extend beyond its scope.
    return {node_id: node_occupancy.anonymous() for node_id, node_occupancy in found.items()}


def occupancy_shape(found: Occupancy) -> OccupancyShape:
    """Return an occupancy as the API shows it."""
    return OccupancyShape(
        occupied=found.is_occupied,
        instances=found.instances.count,
        bookings=found.bookings.count,
        tenant=found.tenant or None,
        enabled=found.enabled,
        unconfirmed=found.unconfirmed,
        message=found.describe(),
    )
