"""Handover of sessions to other gateways: a drain sends all of them away, a rebalance some of them.

Both send Drain frames, spread over time. Each gateway decides about its own rebalance once a minute, from the counts in
the lease rows. Only a gateway above its share sheds sessions, and never more than the excess, so that two gateways
cannot send sessions back and forth. A rebalance begins after two checks beyond the tolerance and ends well inside it.
If sessions come straight back, the `gateway_url` of their nodes leads to no other gateway. Then the rebalance
pauses, longer each time. See docs/internals/sessions.md, "The end"; docs/operate/operations.md, "Restart gateways
without losing sessions".
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

DRAIN_SHARE = 0.5
"""The share of one gateway's handshake rate that a drain uses.

The other gateways need the rest for nodes that connect for other reasons.
"""
RECONNECT_AFTER_MS = 1_000
"""The longest delay in a Drain frame. It keeps the nodes of a rack from leaving at the same moment."""
TOLERANCE = 1.2
"""A rebalance begins when this gateway is fuller than the emptiest one by this factor."""
SETTLED = 1.1
"""A rebalance ends at this factor. The gap to `TOLERANCE` provides hysteresis."""
EXCESS_MIN = 5
"""How many sessions above its fair share a gateway must have to start a rebalance. Fewer are random noise."""
IMBALANCED_CHECKS_MIN = 2
"""A rebalance begins after this many checks, because a restart of a gateway also looks like an imbalance."""
CHECK_EVERY_MS = 60_000
SHED_SHARE_MAX = 0.05
"""The share of a gateway's sessions that may leave between two checks."""
SHED_MAX = 300
"""How many sessions may leave between two checks: 5 a second, a fortieth of the handshake rate."""
RETURNED_SHARE = 0.8
"""Rebalancing pauses if this share of the sessions that were sent away comes back."""
RETURN_SAMPLE_MIN = 5
"""The smallest sample from which to conclude that sessions come back."""
PAUSE_CHECKS_MAX = 60


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayLoad:
    """How full a gateway is, by its lease row."""

    sessions: int
    sessions_max: int

    @property
    def fill(self) -> float:
        """Return the used share of its capacity, which makes gateways of different sizes comparable."""
        return self.sessions / self.sessions_max


@dataclass(frozen=True, slots=True, kw_only=True)
class Rebalance:
    """What a gateway remembers from one check to the next."""

    looks_beyond: int = 0
    """Consecutive checks that found this gateway above the tolerance."""
    giving: bool = False
    """A rebalance is in progress."""
    asked: int = 0
    """Sessions sent away since the last decision about a pause."""
    returned: int = 0
    """How many of those sessions reconnected to this gateway."""
    pause_looks: int = 0
    """The length of the last pause, in checks. It is reset to 0 when enough shed sessions stay away."""
    paused_left: int = 0
    """How many more checks the current pause lasts."""


def drain_per_s(handshakes_per_s: float) -> float:
    """Return how many sessions a second a draining gateway sends away."""
    return handshakes_per_s * DRAIN_SHARE


def plan_rebalance(
    state: Rebalance, *, own: GatewayLoad, others: Sequence[GatewayLoad], returned: int
) -> tuple[Rebalance, int]:
    """Return the new state, and the number of sessions to send away until the next check.

    `own` is this gateway's load. `others` are the live gateways that do not drain. `returned` is the number of sessions
    that the last check sent away and that are here again.
    """
    state = _update_pause(replace(state, returned=state.returned + returned))
    if state.paused_left > 0:
        return replace(state, paused_left=state.paused_left - 1, giving=False, looks_beyond=0), 0
    excess = _excess(own, others)
    emptiest = min((other.fill for other in others), default=math.inf)
    if state.giving:
        shedding = excess >= 1 and own.fill > SETTLED * emptiest
        imbalanced_checks = 0
    else:
        imbalanced = excess >= EXCESS_MIN and own.fill > TOLERANCE * emptiest
        imbalanced_checks = state.looks_beyond + 1 if imbalanced else 0
        shedding = imbalanced_checks >= IMBALANCED_CHECKS_MIN
    count = _sessions_to_shed(own, excess=excess) if shedding else 0
    return replace(state, giving=shedding, looks_beyond=imbalanced_checks, asked=state.asked + count), count


def _excess(own_load: GatewayLoad, others: Sequence[GatewayLoad]) -> float:
    """Return how many sessions this gateway has above its fair share, which is proportional to its capacity."""
    total_sessions = sum(other.sessions for other in others) + own_load.sessions
    total_capacity = sum(other.sessions_max for other in others) + own_load.sessions_max
    return own_load.sessions - total_sessions * own_load.sessions_max / total_capacity


def _sessions_to_shed(own_load: GatewayLoad, *, excess: float) -> int:
    """Return a bounded part of the excess: other gateways may rebalance too, and the counts are seconds old."""
    bounded = min(math.ceil(excess / 2), math.ceil(own_load.sessions * SHED_SHARE_MAX), SHED_MAX)
    return min(max(bounded, 1), math.floor(excess))


def _update_pause(state: Rebalance) -> Rebalance:
    """Pause, twice as long as last time, if nearly all shed sessions came back. Otherwise reset the pause length."""
    if state.asked < RETURN_SAMPLE_MIN:
        return state
    if state.returned < RETURNED_SHARE * state.asked:
        return replace(state, asked=0, returned=0, pause_looks=0)
    pause_checks = min(PAUSE_CHECKS_MAX, max(1, 2 * state.pause_looks))
    return replace(state, asked=0, returned=0, pause_looks=pause_checks, paused_left=pause_checks)
