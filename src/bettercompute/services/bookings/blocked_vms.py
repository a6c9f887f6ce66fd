"""Find the bookings whose VM would be refused, because of later bookings or an unfit host.

A VM has no end date, so it must fit beside the later bookings of its node. Bookings that run containers need not, and
may follow each other on one node. Only a refused VM shows that a booking is of the first kind, so the refusal begins
an outage. The outage ends when the booking has a VM on the node, or could have one. See docs/gpus/booked-instances.md.

An *allocation* is a booking's part on one node.
"""

from __future__ import annotations

from collections.abc import Mapping

from bettercompute.capacity import calendar
from bettercompute.capacity.booking_states import Allocation
from bettercompute.capacity.calendar import Hold
from bettercompute.capacity.room import Host
from bettercompute.protocol import messages
from bettercompute.protocol.assignments import KUBERNETES
from bettercompute.store import bookings, capacity_gpus, instances
from bettercompute.store.database import Queries
from bettercompute.vms import lacks

__all__: list[str] = []


async def find_one(queries: Queries, host: Host, *, now_ms: int) -> str | None:
    """Return the id of a host's first booking whose VM would be refused in the booking's own time."""
    if not calendar.runs_gpu_vms(host):
        return None
    holds = await _holds(queries, host, now_ms=now_ms)
    # A shortcut for full calendars: no booking is larger than the peak of all.
    peak = Hold(0, 0, (), host.booked.vcpus, host.booked.memory_bytes)
    if not calendar.blocks_vm(host, peak, holds.values()):
        return None
    for allocation_id in sorted(holds, key=lambda key: holds[key].starts_at_ms):
        if _is_crowded_out(host, holds, allocation_id):
            [allocation] = await bookings.get_allocations(queries, [allocation_id])
            if await _could_get_vm(queries, allocation):
                return allocation.booking_id
    return None


async def find_on_unfit_host(
    queries: Queries, node: bookings.NodeRows, statement: messages.AttestedReportBody | None, *, now_ms: int
) -> set[str]:
    """Return the ids of the allocations that have begun, and whose VM their disabled host would refuse.

    An enabled host raises a condition for what it is missing, but a disabled one does not. Later allocations are left
    out, because every host reboots in ordinary maintenance.
    """
    if node.is_enabled or statement is None or not _refuses_vms(statement.room):
        return set()
    begun = [allocation for allocation in node.allocations if allocation.starts_at_ms <= now_ms]
    return {allocation.allocation_id for allocation in begun if await _could_get_vm(queries, allocation)}


def _refuses_vms(room: messages.HostRoom) -> bool:
    """Return whether a host that is set up for VMs can run none at all now, or is about to reboot."""
    if not room.runtimes:
        return False
    examined = [missing for missing in room.lacks if missing.reason != lacks.NOT_EXAMINED]
    return lacks.is_shutting_down(examined) or lacks.in_the_way(examined, runtime=room.runtimes[0]) is not None


async def _holds(queries: Queries, host: Host, *, now_ms: int) -> dict[str, Hold]:
    """Return what the host's current and future bookings reserve, by allocation id."""
    slots = await capacity_gpus.slots(queries, node_ids=[host.node_id], from_ms=now_ms)
    return {slot.allocation_id: slot.hold for slot in slots.get(host.node_id, ())}


def _is_crowded_out(host: Host, holds: Mapping[str, Hold], allocation_id: str) -> bool:
    others = (hold for key, hold in holds.items() if key != allocation_id)
    return allocation_id in holds and calendar.blocks_vm(host, holds[allocation_id], others)


async def _could_get_vm(queries: Queries, allocation: Allocation) -> bool:
    """Return whether an allocation is of a kind that takes a VM, and has none yet."""
    has_mig_parts = any(allocation.devices.values())
    if allocation.binding == KUBERNETES or has_mig_parts:
        return False
    return not await instances.of_booking(queries, allocation.booking_id, node_id=allocation.node_id)
