"""A booking's allocation on one node, and the states that follow from its allocations. See docs/gpus/bookings.md.

A *booking* reserves GPUs for a period, and has one *allocation* on each of its nodes. An *assignment* is what the
node's spec says about an allocation. A *plain hold* reserves GPUs only in the database, because the node's daemon is
too old to enforce assignments.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from bettercompute.capacity.deliveries import Delivery, Outage
from bettercompute.protocol import messages

__all__ = [
    "DEVICE_FAULT",
    "DEVICE_MISSING",
    "HOST_FORGOTTEN",
    "HOST_LOST",
    "NODE_AWAY",
    "NOT_CLEAN",
    "Allocation",
    "State",
    "cause_of",
    "handed_over_ms",
    "is_at_risk",
    "state_of",
]

HOST_LOST: Final = "host-lost"
HOST_FORGOTTEN: Final = "host-forgotten"
HOST_UNFIT: Final = "host-unfit"
NODE_AWAY: Final = "node-away"
NOT_CLEAN: Final = "device-not-clean"
DEVICE_FAULT: Final = "device-fault"
DEVICE_MISSING: Final = "device-missing"


class State(StrEnum):
    """What users see of a booking, and of each of its allocations."""

    BOOKED = "booked"
    WAITING = "waiting"
    """Its time has come, and the node has not confirmed the handover of the GPUs."""
    ACTIVE = "active"
    ENDING = "ending"
    """Its time is over, and the node has not confirmed that the GPUs are clean."""
    ENDED = "ended"


@dataclass(frozen=True, slots=True, kw_only=True)
class Allocation:
    """The part of a booking that is on one node."""

    allocation_id: str
    booking_id: str
    node_id: str
    owner: str
    binding: str
    """`node` or `kubernetes`: it gets all GPUs of the node, directly or through the kubelet. Empty: neither."""
    vcpus: int
    memory_bytes: int
    starts_at_ms: int
    ends_at_ms: int
    model: str = ""
    """The booking's GPU model. Empty: it is not known."""
    devices: Mapping[str, str] = field(default_factory=dict)
    """For each device id: the GPU that it is a MIG part of, or an empty text."""
    held: frozenset[str] = frozenset()
    """The devices that no other allocation can get."""
    stage: State = State.BOOKED
    """The database's own progress, from which `state` derives what users see.

    It is never WAITING: it goes from BOOKED to ACTIVE when `entry` is set, whatever the node reports.
    """
    entry: messages.DeviceAssignment | None = None
    """The assignment for the node's spec. Without `changed_at_ms` it is a plain hold, which is not sent to the node."""
    reported: int = messages.ASSIGNMENT_STATE_UNSPECIFIED
    """The state of the assignment that the node last reported."""
    reason: str = ""
    """A code for why it is in its state, such as what it waits for. `message` says the same as a sentence."""
    message: str = ""
    risk: str = ""
    """A code for why it may not be delivered, such as `NODE_AWAY`. Empty: no known risk."""
    replaced_by: str | None = None
    """Set once a repair has moved this part of the booking to another node."""
    handed_over_at_ms: int | None = None
    outages: tuple[Outage, ...] = ()
    waited_for: str = ""
    """The last reason for which it has waited."""

    @property
    def delivery(self) -> Delivery:
        """Return the times and outages from which its usage is computed."""
        since_ms = handed_over_ms(self.handed_over_at_ms, self.entry, reported=self.reported)
        return Delivery(self.starts_at_ms, self.ends_at_ms, since_ms, self.outages)

    @property
    def is_plain_hold(self) -> bool:
        """Return whether the GPUs are reserved only in the database, because the daemon was too old to enforce it."""
        return self.entry is not None and not self.entry.changed_at_ms

    def state(self, now_ms: int) -> State:
        """Return the state that users see."""
        if self.stage is State.BOOKED and self.starts_at_ms <= now_ms:
            return State.WAITING
        if self.stage is State.ACTIVE and not (self.is_plain_hold or self.reported == messages.ASSIGNMENT_STATE_ACTIVE):
            return State.WAITING
        return self.stage


def handed_over_ms(stored_ms: int | None, entry: messages.DeviceAssignment | None, *, reported: int) -> int | None:
    """Return when the customer got the GPUs. None: not yet.

    No time is stored for a plain hold, or for a handover under release 0.2.0. These count from the booking's start.
    """
    # `entry.handed_over`: the customer had the GPUs already, as after an upgrade during a plain hold.
    if stored_ms is None and entry is not None and (entry.handed_over or reported == messages.ASSIGNMENT_STATE_ACTIVE):
        return entry.starts_at_ms
    return stored_ms


def state_of(allocations: Sequence[Allocation], *, now_ms: int) -> State:
    """Return a booking's state. It is active only when all its allocations are, except replaced and ended ones."""
    remaining = [
        allocation
        for allocation in allocations
        if allocation.replaced_by is None and allocation.stage is not State.ENDED
    ]
    states = {
        allocation.state(now_ms)
        for allocation in remaining
        if allocation.stage is not State.ENDING and allocation.ends_at_ms > now_ms
    }
    if not states:  # the time of every allocation is over
        return State.ENDING if remaining else State.ENDED
    return states.pop() if len(states) == 1 else State.WAITING


def cause_of(allocations: Sequence[Allocation]) -> Allocation | None:
    """Return the allocation whose reason explains the booking's state."""
    return next(
        (allocation for allocation in allocations if allocation.reason and allocation.replaced_by is None), None
    )


def is_at_risk(allocation: Allocation, *, now_ms: int) -> bool:
    """Return whether the allocation has a problem that a repair, which moves it to another node, would solve."""
    return bool(allocation.risk) and allocation.replaced_by is None and allocation.ends_at_ms > now_ms
