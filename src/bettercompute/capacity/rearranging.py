"""Reassign future bookings to other GPUs of their node, to avoid a faulty GPU or to let another booking extend.

A *booking* reserves GPUs for a period of time. Its `Hold` is that period and the devices that it has on one node. A
*move* gives a booking other GPUs of the same model. `devices` are all GPUs that the node offers, and `passed_through`
are the ones that VMs have. The functions only compute moves; the caller stores them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from bettercompute.capacity import gpus, topology
from bettercompute.capacity.calendar import Hold
from bettercompute.capacity.gpus import Device
from bettercompute.protocol import messages

__all__ = ["Moves", "Slot", "after", "around", "away_from_faults"]

Moves = dict[str, tuple[messages.HostDevice, ...]]
"""The new devices, by allocation id."""


class Slot(NamedTuple):
    """An allocation in the calendar of its node."""

    allocation_id: str
    booking_id: str
    model: str
    hold: Hold
    is_movable: bool
    """The allocation has not been sent to the node yet, and its booking is not bound to all GPUs of the node."""


def away_from_faults(
    devices: Sequence[messages.HostDevice], slots: Sequence[Slot], *, passed_through: Collection[Device]
) -> Moves:
    """Reassign the movable bookings whose GPUs have a fault or are gone."""
    # A device has no UUID if the NVIDIA driver does not see it.
    healthy = {device.device_id for device in devices if device.uuid and not device.fault.reason}
    return _move(
        devices, slots, passed_through, lambda hold: any(held.device_id not in healthy for held in hold.devices)
    )


def around(
    wanted: Hold, devices: Sequence[messages.HostDevice], slots: Sequence[Slot], *, passed_through: Collection[Device]
) -> Moves:
    """Reassign the movable bookings whose GPUs another booking wants at the same time."""
    taken = gpus.blocked(devices, wanted.devices)

    def is_in_the_way(hold: Hold) -> bool:
        return _overlap(hold, wanted) and any(device.device_id in taken for device in hold.devices)

    # A nameless slot for `wanted` keeps the moved bookings off its GPUs.
    return _move(devices, [*slots, Slot("", "", "", wanted, is_movable=False)], passed_through, is_in_the_way)


def after(slots: Sequence[Slot], moves: Moves) -> list[Hold]:
    """Return the hold of each slot as it will be once `moves` are applied."""
    return [
        _with_devices(slot.hold, moves[slot.allocation_id]) if slot.allocation_id in moves else slot.hold
        for slot in slots
    ]


def _move(
    devices: Sequence[messages.HostDevice],
    slots: Sequence[Slot],
    passed_through: Collection[Device],
    must_move: Callable[[Hold], bool],
) -> Moves:
    """Reassign GPUs in the order of start times. No booking moves only to free GPUs for another move."""
    holds = {other.allocation_id: other.hold for other in slots}
    moves = Moves()
    for slot in sorted(slots, key=lambda other: (other.hold.starts_at_ms, other.allocation_id)):
        if not (slot.is_movable and must_move(slot.hold)):
            continue
        others = (hold for key, hold in holds.items() if key != slot.allocation_id and _overlap(hold, slot.hold))
        taken = gpus.blocked(devices, [*passed_through, *(device for hold in others for device in hold.devices)])
        usable = (gpu for gpu in devices if gpu.model == slot.model and gpu.uuid and not gpu.fault.reason)
        # `not_clean` is the reason why a GPU cannot be handed over, such as a process that still uses it.
        free = [gpu for gpu in usable if gpu.device_id not in taken and not gpu.not_clean]
        if len(free) >= len(slot.hold.devices):
            moves[slot.allocation_id] = topology.closest(free, len(slot.hold.devices))
            holds[slot.allocation_id] = _with_devices(slot.hold, moves[slot.allocation_id])
    return moves


def _overlap(hold: Hold, other: Hold) -> bool:
    return hold.starts_at_ms < other.ends_at_ms and other.starts_at_ms < hold.ends_at_ms


def _with_devices(hold: Hold, devices: Sequence[messages.HostDevice]) -> Hold:
    return hold._replace(devices=tuple(Device(device.device_id, device.parent_id) for device in devices))
