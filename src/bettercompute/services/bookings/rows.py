"""Write allocations together with what follows from them: the states and times of their bookings, and the events.

A booking reserves GPUs for a period, and an allocation is its part on one node. A `Slot` is an allocation's GPUs and
period on a node, and `Moves` maps allocation ids to their new GPUs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import Any

from bettercompute import telemetry
from bettercompute.capacity.booking_states import Allocation, cause_of, is_at_risk, state_of
from bettercompute.capacity.rearranging import Moves, Slot
from bettercompute.models.times import rfc3339
from bettercompute.services.capacity import booked_gpus, room
from bettercompute.services.context import ServiceContext
from bettercompute.store import bookings, outbox
from bettercompute.store.bookings import Booking
from bettercompute.store.database import Transaction

__all__ = ["announce_end", "rearrange", "settle", "write"]


async def write(
    context: ServiceContext,
    transaction: Transaction,
    allocations: Iterable[Allocation],
    *,
    before: Iterable[Allocation],
    new: Collection[str] = (),
) -> None:
    """Store the allocations that differ from `before`. The caller holds the locks of their nodes.

    `new` has the ids of the bookings that this transaction has inserted.
    """
    stored = {allocation.allocation_id: allocation for allocation in before}
    changed = [allocation for allocation in allocations if allocation != stored.get(allocation.allocation_id)]
    if not changed:
        return
    booking_ids = {allocation.booking_id for allocation in changed}
    await bookings.lock(transaction, booking_ids)
    await bookings.set_allocations(transaction, changed, before=stored)
    # Update the nodes' ranking by free memory, and their condition `CapacityShort`.
    await room.settle(transaction, sorted({allocation.node_id for allocation in changed}))
    settled = {row.booking_id: row for row in await settle(context, transaction, booking_ids, new=new)}
    events = []
    for allocation in changed:
        booking = settled[allocation.booking_id]
        old = stored.get(allocation.allocation_id)
        is_new_risk = old is None or old.risk != allocation.risk
        if is_at_risk(allocation, now_ms=booking.now_ms) and is_new_risk:
            details = {
                "nodeId": allocation.node_id,
                "allocationId": allocation.allocation_id,
                "reason": allocation.risk,
            }
            events.append(_event(context, telemetry.EVENT_BOOKING_AT_RISK, booking, allocation.node_id, details))
    await outbox.publish(transaction, events)


async def settle(
    context: ServiceContext, transaction: Transaction, booking_ids: Collection[str], *, new: Collection[str] = ()
) -> Sequence[Booking]:
    """Bring bookings up to date with their allocations, and return them. The caller holds their locks."""
    settled, changed, events = [], [], []
    for old in await bookings.get_many(transaction, booking_ids):
        ends_at_ms = max(
            (allocation.ends_at_ms for allocation in old.allocations if allocation.replaced_by is None),
            default=old.ends_at_ms,
        )
        booking = replace(
            old,
            state=state_of(old.allocations, now_ms=old.now_ms),
            starts_at_ms=min(old.starts_at_ms, ends_at_ms),  # it may have been cancelled before its start
            ends_at_ms=ends_at_ms,
        )
        is_new = old.booking_id in new
        if booking.state is not old.state or is_new:
            booking = replace(booking, state_since_ms=old.now_ms)
            cause = cause_of(old.allocations)
            details = {"before": None if is_new else old.state.value, "reason": cause.reason if cause else ""}
            events.append(_event(context, telemetry.EVENT_BOOKING_CHANGED, booking, _only_node(booking), details))
        if booking != old:
            changed.append(booking)
        settled.append(booking)
    await bookings.set_states(transaction, changed)
    await outbox.publish(transaction, events)
    return settled


async def rearrange(
    context: ServiceContext, transaction: Transaction, node_id: str, moves: Moves, slots: Iterable[Slot], *, reason: str
) -> None:
    """Move allocations that have not begun to other GPUs of their node. The caller holds the node's lock."""
    if not moves:
        return
    await booked_gpus.assign(transaction, moves, drops_former=True)
    allocation_by_booking = {slot.booking_id: slot.allocation_id for slot in slots if slot.allocation_id in moves}
    events = []
    for booking in await bookings.get_many(transaction, allocation_by_booking):
        allocation_id = allocation_by_booking[booking.booking_id]
        device_ids = [device.device_id for device in moves[allocation_id]]
        details = {"nodeId": node_id, "allocationId": allocation_id, "deviceIds": device_ids, "reason": reason}
        events.append(_event(context, telemetry.EVENT_BOOKING_GPUS_CHANGED, booking, node_id, details))
    await outbox.publish(transaction, events)


async def announce_end(
    context: ServiceContext, transaction: Transaction, booking: Booking, *, before_ms: int, asked_by: str
) -> None:
    """Publish that the end time of a booking was changed."""
    details = {"before": rfc3339(before_ms), "after": rfc3339(booking.ends_at_ms), "by": asked_by, "reason": ""}
    await outbox.publish(
        transaction, [_event(context, telemetry.EVENT_BOOKING_END_CHANGED, booking, _only_node(booking), details)]
    )


def _only_node(booking: Booking) -> str | None:
    """Return the node for a single-node booking's events, so that a token limited to that node can read them."""
    return booking.node_ids[0] if len(booking.node_ids) == 1 else None


def _event(
    context: ServiceContext, event_type: str, booking: Booking, node_id: str | None, details: dict[str, Any]
) -> outbox.NewEvent:
    payload = {"bookingId": booking.booking_id, "owner": booking.owner, "state": booking.state.value, **details}
    return outbox.NewEvent(id=context.world.ids.uuid7(), type=event_type, node_id=node_id, payload=payload)
