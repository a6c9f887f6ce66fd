"""Liveness of nodes: heartbeats, silence at both ends, the flush of last-seen times, and nodes without a gateway.

A heartbeat writes nothing. A gateway keeps last-seen times in memory, flushes them as ages, and ends a session after
three silent intervals. No gateway can report its own death, so the Liveness controller finds lost sessions in the
database. It changes only connectivity: commands in flight stay in flight. See docs/internals/sessions.md, "Liveness".
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from operator import attrgetter
from typing import TypeVar

from bettercompute.session.causes import Cause

HEARTBEAT_INTERVAL_MS = 10_000
HEARTBEATS_PER_S_MAX = 500
"""The heartbeats of 5,000 sessions at 10 s. With more sessions the interval grows."""
OBEYED_INTERVAL_MIN_MS = 10
OBEYED_INTERVAL_MAX_MS = 600_000
"""The longest heartbeat interval that a daemon accepts from Welcome: enough for 300,000 sessions at one gateway."""
MISSED_MAX = 3
FLUSH_PERIOD_MS = 15_000
FLUSH_CHUNK = 500
HASHES_EVERY = 10
"""Every 10th heartbeat carries the inventory hashes."""
SERVER_SILENCE_MS = 60_000
"""An idle gateway sends only answers to PINGs, every 20 s. After three missed answers the daemon gives up on it."""

GATEWAY_LOST_AFTER_MS = 120_000
STALE_SLACK_MS = 30_000
UNREACHABLE_AFTER_MS = 300_000
OUTAGE_MS = 20_000
"""A longer gap between two passes of the controller counts as an outage, after which last-seen times prove nothing."""
GRACE_MS = 300_000
"""How long after an outage the controller leaves the connectivity of nodes unchanged."""


def heartbeat_interval_ms(live_sessions: int) -> int:
    """Return the interval for Welcome: 10 s up to 5,000 sessions, then one that gives 500 heartbeats a second."""
    return max(HEARTBEAT_INTERVAL_MS, -(-live_sessions * 1_000 // HEARTBEATS_PER_S_MAX))


def clamp_heartbeat_interval(requested_ms: int) -> int:
    """Return the interval that a daemon uses, clamped so that a bad Welcome can neither overload nor silence it."""
    return max(OBEYED_INTERVAL_MIN_MS, min(requested_ms, OBEYED_INTERVAL_MAX_MS))


def check_period_ms(interval_ms: int) -> int:
    """Return how often the gateway checks for silent sessions: half the interval, at most the flush period."""
    return min(interval_ms // 2, FLUSH_PERIOD_MS)


def live_window_ms(interval_ms: int) -> int:
    """Return how long after its last heartbeat a session counts as live when checking for cloned machines."""
    return MISSED_MAX * interval_ms + FLUSH_PERIOD_MS


def closing_cause(
    *, last_heard_ms: int, heartbeat_interval_ms: int, certificate_ends_at_ms: int, now_ms: int
) -> Cause | None:
    """Return why the gateway ends a session: silence or an expired certificate; None: the session stays."""
    if now_ms >= certificate_ends_at_ms:
        return Cause.CERTIFICATE_EXPIRED
    if now_ms - last_heard_ms > MISSED_MAX * heartbeat_interval_ms:
        return Cause.HEARTBEAT_TIMEOUT
    return None


# The flush


@dataclass(frozen=True, slots=True, order=True)
class FlushRow:
    """The last-seen time of a session as an age, which does not depend on the gateway's clock."""

    node_id: str
    epoch: int
    session_id: str
    age_ms: int
    load: bytes | None = field(default=None, compare=False)
    """The serialized `NodeLoad` of the last heartbeat. None: this session has had no heartbeat."""


_Row = TypeVar("_Row")


def flush_chunks(rows: Iterable[_Row]) -> tuple[tuple[_Row, ...], ...]:
    """Return the rows sorted by `node_id`, 500 per transaction. A consistent lock order prevents deadlocks."""
    ordered = sorted(rows, key=attrgetter("node_id"))
    return tuple(tuple(ordered[at : at + FLUSH_CHUNK]) for at in range(0, len(ordered), FLUSH_CHUNK))


# The daemon's heartbeats


def carries_hashes(*, heartbeats_sent: int, inventory_changed: bool) -> bool:
    """Return whether the next heartbeat carries the hashes: every 10th does, and the first after a change."""
    return inventory_changed or (heartbeats_sent + 1) % HASHES_EVERY == 0


def server_silent(*, last_heard_ms: int, now_ms: int) -> bool:
    """Return whether the daemon should consider its gateway lost: no frame and no answered PING for 60 s."""
    return now_ms - last_heard_ms >= SERVER_SILENCE_MS


# The Liveness controller


class Connectivity(StrEnum):
    """The connection of a node, as users see it."""

    CONNECTED = "connected"
    DISCONNECTED = "disconnected"
    UNREACHABLE = "unreachable"


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeLiveness:
    """One node as the controller reads it; all ages by the database's clock."""

    connectivity: Connectivity
    gateway_lease_expired_ms: int | None = None
    """How long ago its gateway's lease expired; None while it has not, or for a node without a gateway."""
    last_seen_age_ms: int = 0
    heartbeat_interval_ms: int = HEARTBEAT_INTERVAL_MS
    disconnected_age_ms: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Transition:
    """A change of connectivity. It is written only if epoch and last_seen have not changed since they were read."""

    to: Connectivity
    reason: str
    retire_lease: bool = False
    clear_gateway: bool = False


GATEWAY_LOST = Transition(to=Connectivity.DISCONNECTED, reason="gateway-lost", retire_lease=True, clear_gateway=True)
STALE = Transition(to=Connectivity.DISCONNECTED, reason="stale", clear_gateway=True)
UNREACHABLE = Transition(to=Connectivity.UNREACHABLE, reason="unreachable")


def stale_after_ms(interval_ms: int) -> int:
    """Return the age at which a stored last-seen time is stale: three intervals, one flush period and 30 s."""
    return MISSED_MAX * interval_ms + FLUSH_PERIOD_MS + STALE_SLACK_MS


def transition(node: NodeLiveness) -> Transition | None:
    """Return the transition of a node, or None. No transition makes a node connected: only a Hello does."""
    if node.connectivity is Connectivity.CONNECTED:
        if node.gateway_lease_expired_ms is not None:
            return GATEWAY_LOST if node.gateway_lease_expired_ms > GATEWAY_LOST_AFTER_MS else None
        return STALE if node.last_seen_age_ms > stale_after_ms(node.heartbeat_interval_ms) else None
    if node.connectivity is Connectivity.DISCONNECTED and node.disconnected_age_ms > UNREACHABLE_AFTER_MS:
        return UNREACHABLE
    return None


@dataclass(frozen=True, slots=True)
class OutageWatch:
    """The times of the controller's last pass. A gap shows an outage."""

    database_ms: int | None = None
    """compute_now() of the last pass; after a restart, of the previous process. None: no pass yet."""
    monotonic_ms: int | None = None
    quiet_until_ms: int | None = None
    """No transition before this time, on the monotonic clock."""


def record_pass(watch: OutageWatch, *, database_ms: int, monotonic_ms: int) -> OutageWatch:
    """Return the watch after a pass. An outage or a jump of the database's clock starts a 5-minute grace period."""
    quiet_until_ms = watch.quiet_until_ms
    if watch.database_ms is not None:
        database_elapsed_ms = database_ms - watch.database_ms
        outage = database_elapsed_ms > OUTAGE_MS or database_elapsed_ms < -OUTAGE_MS
        if watch.monotonic_ms is not None:
            host_elapsed_ms = monotonic_ms - watch.monotonic_ms
            outage = host_elapsed_ms > OUTAGE_MS or abs(database_elapsed_ms - host_elapsed_ms) > OUTAGE_MS
        if outage:
            quiet_until_ms = monotonic_ms + GRACE_MS
    return replace(watch, database_ms=database_ms, monotonic_ms=monotonic_ms, quiet_until_ms=quiet_until_ms)


def in_grace(watch: OutageWatch, *, monotonic_ms: int) -> bool:
    """Return whether transitions are suspended by a grace period."""
    return watch.quiet_until_ms is not None and monotonic_ms < watch.quiet_until_ms


def transitions(
    nodes: Sequence[NodeLiveness], watch: OutageWatch, *, monotonic_ms: int
) -> tuple[Transition | None, ...]:
    """Return the transition of each node, in order; all None during a grace period."""
    if in_grace(watch, monotonic_ms=monotonic_ms):
        return (None,) * len(nodes)
    return tuple(transition(node) for node in nodes)
