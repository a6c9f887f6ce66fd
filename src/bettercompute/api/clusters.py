"""`/v1/bookings/ID/cluster`: an instance on each node of a booking. See docs/gpus/clusters.md.

A cluster's instances share a private network. A token with a label scope may not use private networks, so it is refused
here too.
"""

from __future__ import annotations

import base64
from typing import Annotated

from fastapi import APIRouter, Depends, Path
from starlette.requests import HTTPConnection

from bettercompute.api import callers
from bettercompute.api.auth import Principal, authenticated
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import asker_of, build_instance_shapes, scope_of
from bettercompute.api.networks import check_name
from bettercompute.api.parameters import WhyQuery
from bettercompute.models.clusters import ClusterRequest, ClusterShape
from bettercompute.models.fields import Id
from bettercompute.models.times import rfc3339
from bettercompute.services.bookings import lifecycle as bookings
from bettercompute.services.instances import clusters
from bettercompute.services.instances.sales import Order
from bettercompute.store.bookings import Booking
from bettercompute.store.clusters import Cluster
from bettercompute.store.database import Queries, Transaction
from bettercompute.vms.changes import Settings
from bettercompute.vms.network import private_cards

__all__: list[str] = []

router = APIRouter(prefix="/v1/bookings/{booking_id}/cluster", tags=["bookings"])

_BookingId = Annotated[Id, Path(description="A booking's id, or the first 8 or more characters of it.")]


async def _find_visible_booking(booking_id: _BookingId, context: Context, request: HTTPConnection) -> Booking:
    return await bookings.find(context.database, booking_id, scope_of(authenticated(request)))


_VisibleBooking = Annotated[Booking, Depends(_find_visible_booking)]


@router.post("", status_code=201)
async def create_cluster(
    request: ClusterRequest,
    context: Context,
    caller: callers.OperatorOrSelfService,
    booking: _VisibleBooking,
    once: Once,
) -> ClusterShape:
    """Create an instance on each node of a booking, on one private network and with SSH between them: all or none.

    With the name of a cluster that is ready, it creates only the instances that were deleted.
    """
    check_name(request.name)
    ip_range = private_cards.parse_range(request.range)
    requester = asker_of(context, caller, over_quota=request.over_quota)
    template = clusters.Template(
        image=request.image,
        settings=Settings(
            vcpus=request.vcpus,
            memory_bytes=request.memory_bytes,
            disk_bytes=request.disk_bytes,
            add_volumes=request.volumes,
            allow=request.allow or None,
        ),
        network=request.network,
        order=Order(plan=request.plan or "", reference=request.reference or ""),
        ssh_keys=request.ssh_keys,
        user_data=base64.b64decode(request.user_data or ""),
    )

    async def work(transaction: Transaction) -> ClusterShape:
        cluster = await clusters.create(
            requester,
            transaction,
            booking,
            name=request.name,
            within=ip_range,
            template=template,
            end_booking_on_failure=request.end_booking_on_failure,
        )
        return await _shape(transaction, cluster, caller)

    return await once(ClusterShape, work)


@router.get("")
async def get_cluster(context: Context, caller: callers.ViewerOrCustomer, booking: _VisibleBooking) -> ClusterShape:
    """Show a booking's cluster with its instances, or why it could not be created."""
    return await _shape(context.database, await clusters.find(context.database, booking.booking_id), caller)


@router.delete("")
async def delete_cluster(
    context: Context, caller: callers.OperatorOrSelfService, booking: _VisibleBooking, why: WhyQuery = ""
) -> ClusterShape:
    """Delete a cluster's instances with their disks, and its network unless others have joined it."""

    async def work(transaction: Transaction) -> ClusterShape:
        deleted = await clusters.delete(asker_of(context, caller, why=why), transaction, booking)
        return await _shape(transaction, deleted, caller)

    return await context.database.retrying(work)


async def _shape(queries: Queries, cluster: Cluster, caller: Principal) -> ClusterShape:
    return ClusterShape(
        booking_id=cluster.booking_id,
        name=cluster.name,
        owner=cluster.owner,
        state=cluster.state,
        reason=cluster.reason,
        message=cluster.message if caller.owner is None else "",
        instances=await build_instance_shapes(queries, await clusters.members(queries, cluster), caller),
        created_at=rfc3339(cluster.created_at_ms),
    )
