"""Reconcile one node with its bookings: apply its signed report and the due steps, and compose its spec section.

It writes only differences, so it may be repeated at any time. See docs/gpus/bookings.md.

A booking reserves GPUs for a period, and has one allocation on each of its nodes. An assignment (`allocation.entry`) is
what the node's spec says about an allocation. An allocation is adopted when the node's copy is newer than the
database's, as after a database restore. The statement is the node's signed report, and its `room` lists the node's
capacity. A `Reading` has the allocations with that report applied. An allocation with a `binding` gets all GPUs of its
node. The section's `cleared` lists the GPU faults that an admin has cleared.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from bettercompute.billing.meters import Kind
from bettercompute.capacity import assignments, rearranging
from bettercompute.capacity.assignments import Node, Reading
from bettercompute.capacity.booking_states import DEVICE_FAULT, Allocation, State
from bettercompute.capacity.calendar import BookingDemand
from bettercompute.capacity.gpus import Device
from bettercompute.errors import Bug
from bettercompute.protocol import messages
from bettercompute.protocol.frames import ProtocolError
from bettercompute.protocol.validation import validate_message
from bettercompute.services.bookings import blocked_vms, rows
from bettercompute.services.capacity import calendar
from bettercompute.services.context import ServiceContext
from bettercompute.store import bookings, capacity, capacity_gpus, instances, intervals
from bettercompute.store.database import Transaction
from bettercompute.store.intervals import Adopted

__all__ = ["Taken", "forget", "give_up", "take"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Taken:
    """The effect of a node's bookings on its spec and its free capacity."""

    section: messages.DevicesSection = field(default_factory=messages.DevicesSection)
    refused: Sequence[str] = ()
    """A message for each assignment in the node's report that was rejected."""
    complete: bool = True
    """The rows account for every assignment on the node, so its free capacity may be sold."""
    granted: Mapping[str, tuple[str, ...] | None] | None = None
    """By booking, the GPUs whose handover the node has confirmed (see `assignments.granted`).

    None: the node's report is incomplete.
    """

    def write_into(self, spec: messages.NodeSpec) -> None:
        """Replace the section `devices`. A section that operators wrote stays while the node has no booking."""
        if self.section.assignments or self.section.cleared:
            spec.devices.CopyFrom(self.section)
        # Only assignments that come from bookings have `changed_at_ms`, so this removes no operator's section.
        elif spec.devices.cleared or any(entry.changed_at_ms for entry in spec.devices.assignments):
            spec.ClearField("devices")


async def take(
    context: ServiceContext,
    transaction: Transaction,
    node_id: str,
    *,
    statement: messages.AttestedReportBody | None,
    now_ms: int,
) -> Taken:
    """Update a node's bookings from its newest verified report and the time. The caller holds the node's lock."""
    if await capacity.is_lost(transaction, node_id=node_id):
        await give_up(context, transaction, node_id)
        return Taken()
    statement, validation_errors = _checked(statement)
    statuses = () if statement is None else statement.assignments
    reported_booking_ids = {status.spec.booking_id for status in statuses if status.HasField("spec")}
    if reported_booking_ids:
        await instances.lock_adoptions(transaction)
    has_faults = statement is not None and any(device.HasField("fault") for device in statement.room.devices)
    reported_ids = [status.allocation_id for status in statuses]
    # A GPU fault also affects the allocations that start more than a day from now, which only `all_ahead` reads.
    found = await bookings.of_node(transaction, node_id, reported_ids=reported_ids, all_ahead=has_faults)
    node = Node(
        node_id=node_id,
        now_ms=now_ms,
        statement=statement,
        session_id=found.session_id,
        # Offline for longer than a restart takes.
        is_long_away=found.is_long_away,
        # The GPUs of the node's instances.
        passed_through=found.passed_through,
        away_since_ms=found.away_since_ms,
        disabled=found.disabled,
        cleared_ms=found.cleared_ms,
        refuses_vms_of=await blocked_vms.find_on_unfit_host(transaction, found, statement, now_ms=now_ms),
    )
    reported_bookings = await bookings.get_many(transaction, reported_booking_ids)
    owners = {booking.booking_id: booking.owner for booking in reported_bookings}
    # The node is not lost now, so undo what an earlier declaration of its loss did to its allocations.
    allocations = [
        assignments.found_again(allocation)
        for allocation in found.allocations
        if assignments.is_on_server(allocation, node)
    ]
    # `foreign` has the reported allocation ids that belong to other nodes or to instances.
    reading = assignments.read_report(node, allocations, foreign=found.foreign_ids, owners=owners)
    new_booking_ids = await _insert_missing_rows(transaction, node, reading, found.allocations)
    await _mark_additions_unconfirmed(transaction, reading, found.allocations)
    reading = await _avoid_faulty_gpus(context, transaction, node, reading)
    after = assignments.advance(node, reading)
    await rows.write(context, transaction, after, before=found.allocations, new=new_booking_ids)
    complete = reading.complete and not validation_errors
    return Taken(
        section=assignments.compose(node, after),
        refused=[*validation_errors, *reading.refused],
        complete=complete,
        granted=assignments.granted(node, after) if complete and node.room is not None else None,
    )


async def give_up(context: ServiceContext, transaction: Transaction, node_id: str) -> list[str]:
    """End the allocations of a node that was declared lost, and return their bookings. The caller holds its lock."""
    found = await bookings.of_node(transaction, node_id, all_ahead=True)
    before = found.allocations
    ended = [assignments.lost(allocation, away_since_ms=found.away_since_ms) for allocation in before]
    await rows.write(context, transaction, ended, before=before)
    return sorted({allocation.booking_id for allocation in before if allocation.stage is not State.ENDED})


async def forget(transaction: Transaction, node_id: str) -> None:
    """Keep a node's lost allocations from the next node of its name. The caller holds its lock, and removes it next."""
    before = {
        allocation.allocation_id: allocation
        for allocation in (await bookings.of_node(transaction, node_id)).allocations
    }
    if before:
        await bookings.set_allocations(transaction, list(map(assignments.forgotten, before.values())), before=before)


def _checked(statement: messages.AttestedReportBody | None) -> tuple[messages.AttestedReportBody | None, list[str]]:
    """Return the statement and its faults. If its GPUs or assignments break the protocol's limits, it is emptied."""
    if statement is None:
        return None, []
    try:
        validate_message(messages.AttestedReportBody(assignments=statement.assignments, room=statement.room))
    except ProtocolError as error:
        return messages.AttestedReportBody(knows_assignments=True), [f"its assignments are invalid: {error.message}"]
    return statement, []


async def _avoid_faulty_gpus(
    context: ServiceContext, transaction: Transaction, node: Node, reading: Reading
) -> Reading:
    """Move the bookings that have not begun to healthy GPUs, as far as the node has some."""
    not_begun = [
        allocation for allocation in reading.allocations if allocation.stage is State.BOOKED and not allocation.binding
    ]
    if not not_begun or not reading.complete:
        return reading
    devices = node.devices
    healthy = {device.device_id for device in devices if device.uuid and not device.HasField("fault")}
    if not healthy or all(allocation.devices.keys() <= healthy for allocation in not_begun):
        return reading
    slots = (await capacity_gpus.slots(transaction, node_ids=[node.node_id], from_ms=node.now_ms)).get(node.node_id, [])
    # Do not move allocations that the node has just reported. The database does not mark them as immovable yet.
    slots = [slot._replace(is_movable=False) if slot.allocation_id in reading.adopted else slot for slot in slots]
    moves = rearranging.away_from_faults(devices, slots, passed_through=list(map(Device, node.passed_through)))
    await rows.rearrange(context, transaction, node.node_id, moves, slots, reason=DEVICE_FAULT)
    moved_devices = {
        key: {device.device_id: device.parent_id for device in new_devices} for key, new_devices in moves.items()
    }
    moved = [
        replace(allocation, devices=moved_devices.get(allocation.allocation_id, allocation.devices))
        for allocation in reading.allocations
    ]
    return replace(reading, allocations=moved)


async def _mark_additions_unconfirmed(transaction: Transaction, reading: Reading, before: Sequence[Allocation]) -> None:
    """Mark as unconfirmed in the ledger what only the node reports: an allocation, or more GPUs or time."""
    stored = {allocation.allocation_id: allocation for allocation in before}
    for adopted in reading.allocations:
        if adopted.allocation_id not in reading.adopted:
            continue
        since_ms = _unconfirmed_since_ms(adopted, stored.get(adopted.allocation_id))
        if since_ms is not None:
            # The empty text is the resource's name.
            await intervals.doubt(
                transaction, Adopted(adopted.booking_id, Kind.BOOKING, adopted.owner, "", adopted.node_id, since_ms)
            )


def _unconfirmed_since_ms(reported: Allocation, stored: Allocation | None) -> int | None:
    """Return from when a node reports more of an allocation than the database has. None: it reports no more."""
    if stored is None:
        return reported.starts_at_ms
    has_added_gpus = not reported.devices.keys() <= stored.devices.keys()
    if has_added_gpus or reported.starts_at_ms < stored.starts_at_ms:
        return reported.starts_at_ms
    if reported.ends_at_ms > stored.ends_at_ms:
        return stored.ends_at_ms
    return None


async def _insert_missing_rows(
    transaction: Transaction, node: Node, reading: Reading, before: Sequence[Allocation]
) -> set[str]:
    """Insert the bookings and allocations that the node has and the rows lack. Return the ids of these bookings."""
    models = {device.device_id: device.model for device in node.room.devices} if node.room else {}
    new_booking_ids: set[str] = set()
    stored_devices = {allocation.allocation_id: allocation.devices for allocation in before}
    for allocation in reading.allocations:
        if allocation.entry is None or allocation.allocation_id not in reading.adopted:
            continue
        demand_fields = {
            name: getattr(allocation, name)
            for name in ("starts_at_ms", "ends_at_ms", "vcpus", "memory_bytes", "binding")
        }
        demand = BookingDemand(
            gpus=len(allocation.devices), model=models.get(min(allocation.devices), ""), **demand_fields
        )
        is_new_booking = await bookings.insert(
            transaction,
            demand,
            booking_id=allocation.booking_id,
            owner=allocation.owner,
            selector="",
            created_by=f"node/{node.node_id}",
        )
        if is_new_booking:
            new_booking_ids.add(allocation.booking_id)
        has_other_gpus = stored_devices.get(allocation.allocation_id, allocation.devices) != allocation.devices
        if not await calendar.adopt_assignment(
            transaction, node.node_id, allocation.entry, has_other_gpus=has_other_gpus
        ):
            raise Bug(
                f"allocation {allocation.allocation_id} is another node's, although it was looked up under the lock"
            )
    return new_booking_ids
