"""The hosts on which an instance of a booking can have the booking's GPUs.

A *booking* reserves GPUs for a period, and has one *allocation* on each of its nodes. A `Demand` is what an instance
requires of a host. Its `node_id` forces one host, and `avoid` excludes hosts.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field, replace

from bettercompute.capacity.booking_states import Allocation, State
from bettercompute.capacity.placement import Demand
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.store import bookings, instances
from bettercompute.store.bookings import Booking
from bettercompute.store.database import Queries
from bettercompute.store.instances import Instance

__all__: list[str] = []


@dataclass(slots=True, kw_only=True)
class _BookedNodes:
    """The nodes of a booking, as one of its instances sees them."""

    home: str | None = None
    """The node that the instance is on, if it has or will get the booking's GPUs there."""
    free: list[str] = field(default_factory=list)
    """The nodes that have no other instance of the booking. That includes `home`."""
    active: list[str] = field(default_factory=list)
    """The free nodes on which the GPUs are handed over and billed. Only they take the instance while disabled."""
    taken: dict[str, str] = field(default_factory=dict)
    """By node, the name of the other instance that has the booking's GPUs there."""


async def steer(queries: Queries, entry: messages.InstanceSpec, demand: Demand) -> Demand:
    """Steer a relocating instance to a node of its booking that has no instance of that booking yet.

    An instance that is with its booking stays, unless it is down or `demand` names a host. Otherwise the booking would
    be billed for GPUs that no instance has, without anybody's decision.

    Any other goes to the named host, or to the free node with the lowest id. If none is free, any host but the taken
    nodes will do.
    """
    nodes = await _find_nodes(queries, entry)
    if demand.node_id is not None and (other_name := nodes.taken.get(demand.node_id)):
        problem = f"{other_name} has the GPUs of the same booking on {demand.node_id}"
        raise conflict(Code.IN_USE, problem, "delete it, or choose another host")
    if nodes.home is not None and demand.node_id is None and not demand.is_down:
        raise _must_stay(entry, nodes.home)
    free = [node_id for node_id in nodes.free if node_id not in demand.avoid]
    node_id = demand.node_id or min(free, default=None)
    booked_node_id = node_id if node_id in free and node_id in nodes.active else None
    return replace(demand, node_id=node_id, booked_node_id=booked_node_id, avoid=(*demand.avoid, *nodes.taken))


def _must_stay(entry: messages.InstanceSpec, node_id: str) -> Refused:
    return conflict(
        Code.CANNOT_MIGRATE,
        f"the GPUs that are booked for {entry.name} are on {node_id}",
        f"first move the booking with `better-compute bookings repair {entry.booking_id} --replace {node_id}`",
        for_customer=f"instance {entry.name} must stay on the machine of its booking: contact support",
    )


async def _find_nodes(queries: Queries, entry: messages.InstanceSpec) -> _BookedNodes:
    nodes = _BookedNodes()
    for booking in await bookings.get_many(queries, [entry.booking_id] if entry.booking_id else []):
        for allocation in live_allocations(booking):
            found = await instances.of_booking(queries, booking.booking_id, node_id=allocation.node_id)
            if other_names := [instance.entry.name for instance in found if instance.instance_id != entry.instance_id]:
                nodes.taken[allocation.node_id] = other_names[0]
                continue
            nodes.free.append(allocation.node_id)
            if allocation.state(booking.now_ms) is State.ACTIVE:
                nodes.active.append(allocation.node_id)
            if found:
                nodes.home = allocation.node_id
    return nodes


async def list_separated_instances(queries: Queries) -> list[Instance]:
    """Return the instances that are on no node of their booking, while one of its nodes has no instance."""
    by_booking: defaultdict[str, list[Instance]] = defaultdict(list)
    for instance in await instances.list_booked(queries):
        by_booking[instance.entry.booking_id].append(instance)
    separated: list[Instance] = []
    for booking in await bookings.get_many(queries, by_booking):
        members = by_booking[booking.booking_id]
        booked_node_ids = {allocation.node_id for allocation in live_allocations(booking)}
        if booked_node_ids - {instance.node_id for instance in members}:
            separated += [instance for instance in members if instance.node_id not in booking.node_ids]
    return separated


def live_allocations(booking: Booking) -> list[Allocation]:
    """Return the allocations that are active or still to come."""
    stages = {State.BOOKED, State.ACTIVE}
    return [
        allocation
        for allocation in booking.allocations
        if allocation.stage in stages and allocation.ends_at_ms > booking.now_ms
    ]
