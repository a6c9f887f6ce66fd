"""Lanes limit how many commands a node runs at once: each command holds a credit of its lane.

A command holds its credit from the moment it is sent until the daemon *sends* the terminal update. Both ends count on
their own. A heartbeat carries the free credits of each lane and the number of commands received on this stream. Frames
are ordered, so the gateway knows exactly how many commands are still on their way, and corrects its count. See
docs/internals/delivery.md, "Commands".

free = min(credits, free as reported) - (sent on this stream - received as reported)

A daemon that leaves `received` out reports 0. Then the commands that it has not answered count as on their way.

A command that an operator abandons is also stopped on its node. Otherwise it would keep its credit until its timeout.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from enum import IntEnum

from bettercompute.protocol.limits import BULK_CREDITS, CONTROL_CREDITS, SCRIPT_CREDITS


class Lane(IntEnum):
    """A queue of commands of one node. The values are those of the protocol."""

    CONTROL = 1
    BULK = 2
    SCRIPT = 3


DEFAULT_CREDITS: Mapping[Lane, int] = {
    Lane.CONTROL: CONTROL_CREDITS,
    Lane.BULK: BULK_CREDITS,
    Lane.SCRIPT: SCRIPT_CREDITS,
}
"""The credits that a gateway grants a session."""


DAEMON_CREDITS_MAX = 100
"""The daemon's cap on a lane's credits, whatever a gateway grants: all running commands must fit into a Hello."""


@dataclass(frozen=True, slots=True)
class GatewayLane:
    """The gateway's count of one lane of one session."""

    credits: int
    free: int
    """Below 0 while more commands are in flight than this session allows."""
    sent: int = 0
    """Commands of this lane that this stream has carried."""
    holders: frozenset[str] = frozenset()
    """Commands that hold a credit."""
    unanswered: frozenset[str] = frozenset()
    """Those of `holders` that were sent on this stream and have had no update."""

    @property
    def available(self) -> int:
        """Return how many commands may be sent now."""
        return max(0, self.free)


def open_gateway_lane(*, granted: int, running: Iterable[str]) -> GatewayLane:
    """Return the count at Welcome: each running command holds a credit, even if that exceeds the grant."""
    holders = frozenset(running)
    return GatewayLane(credits=granted, free=granted - len(holders), holders=holders)


def on_sent(lane: GatewayLane, *command_ids: str) -> GatewayLane:
    """Return the count after these commands were sent."""
    count = len(command_ids)
    return GatewayLane(
        credits=lane.credits,
        free=lane.free - count,
        sent=lane.sent + count,
        holders=lane.holders.union(command_ids),
        unanswered=lane.unanswered.union(command_ids),
    )


def on_answered(lane: GatewayLane, command_id: str) -> GatewayLane:
    """Return the count after an update that shows that a command has arrived and goes on."""
    return GatewayLane(
        credits=lane.credits,
        free=lane.free,
        sent=lane.sent,
        holders=lane.holders,
        unanswered=lane.unanswered - {command_id},
    )


def on_freed(lane: GatewayLane, *command_ids: str) -> GatewayLane:
    """Return the count after a terminal update, or BUSY, for these commands. One without a credit changes nothing."""
    released = lane.holders.intersection(command_ids)
    if not released:
        return lane
    return GatewayLane(
        credits=lane.credits,
        free=min(lane.credits, lane.free + len(released)),
        sent=lane.sent,
        holders=lane.holders - released,
        unanswered=lane.unanswered - released,
    )


def resynchronize(lane: GatewayLane, *, free: int, received: int) -> GatewayLane:
    """Return the count after a heartbeat: free = min(credits, free) - (sent on this stream - received).

    A daemon with 0 free credits may run more commands than it has credits. Then `lane.holders` shows by how many. If
    the daemon claims to have received more commands than were sent, it gains no credits.
    """
    in_transit = max(0, lane.sent - received) if received else len(lane.unanswered)
    corrected = min(lane.credits, free) - in_transit
    if free == 0:
        corrected = min(corrected, lane.credits - len(lane.holders))
    return lane if corrected == lane.free else replace(lane, free=corrected)


@dataclass(frozen=True, slots=True)
class DaemonLane:
    """The daemon's count of one lane."""

    credits: int
    received: int = 0
    """Commands of this lane received on this stream, including refused ones."""
    holders: frozenset[str] = frozenset()
    """Commands of this process without a terminal update."""

    @property
    def free(self) -> int:
        """Return the credits that no command holds."""
        return max(0, self.credits - len(self.holders))


def open_daemon_lane(*, granted: int, holders: Iterable[str]) -> DaemonLane:
    """Return the count at Welcome. There may be fewer credits than running commands."""
    return DaemonLane(credits=min(granted, DAEMON_CREDITS_MAX), holders=frozenset(holders))


def on_received(lane: DaemonLane) -> DaemonLane:
    """Return the count after a command frame arrived."""
    return DaemonLane(credits=lane.credits, received=lane.received + 1, holders=lane.holders)


def held(lane: DaemonLane, command_id: str) -> DaemonLane:
    """Return the count after a command was accepted."""
    return DaemonLane(credits=lane.credits, received=lane.received, holders=lane.holders | {command_id})


def release_credit(lane: DaemonLane, command_id: str) -> DaemonLane:
    """Return the count after the terminal update of a command was sent."""
    return DaemonLane(credits=lane.credits, received=lane.received, holders=lane.holders - {command_id})
