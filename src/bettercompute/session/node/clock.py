"""Track server time on the daemon, without trusting any single gateway.

`server_time` in Welcome is not signed, so the daemon checks it. It keeps two times. *Session* time is that of the last
Welcome. *Confirmed* time moves only at Join, by an operator's reset, or when the host's own clock agrees with the
server within an hour. The *mark* is the stored lower bound of server time. It follows session time, at most an hour
ahead of confirmed time; a Welcome further ahead counts for its session only. So a false time in the future cannot lock
out honest gateways, and one in the past cannot revive an expired command.

Long gaps between two readings of the clock do not count as elapsed time. A jump of the clock would move the mark and
lock out every honest gateway, and the host cannot tell a jump from a suspend. See docs/internals/sessions.md, "Clocks".
"""

from __future__ import annotations

from dataclasses import dataclass, replace

BACKWARDS_ALLOWED_MS = 5 * 60_000
"""How far a Welcome's time may be behind the mark, because the clocks of gateways differ."""
AHEAD_ALLOWED_MS = 3_600_000
"""How far the mark may run ahead of confirmed time."""
AGREEMENT_MS = 3_600_000
"""The host's clock confirms a server time that is at most this far from it."""
LEAF_SLACK_MS = 5 * 60_000
"""How far a Welcome's time may lie outside the validity of the gateway's certificate."""
STORE_EVERY_MS = 60_000
READING_GAP_MAX_MS = 60_000
"""The longest gap between two clock readings that counts as elapsed time.

A daemon reads the clock at each input, and ticks every five seconds. A shorter jump goes unnoticed, but several of them
fit into `BACKWARDS_ALLOWED_MS`.
"""
READ_EVERY_MS = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeClock:
    """A daemon's times. Those named `_at_ms` are on the monotonic clock, all others are server time."""

    mark_ms: int = 0
    """The stored server time mark; 0: none."""
    confirmed_ms: int | None = None
    """Confirmed time at `confirmed_at_ms`; None: there is none yet."""
    confirmed_at_ms: int = 0
    session_ms: int | None = None
    """Session time at `session_at_ms`; None: no Welcome yet in this process."""
    session_at_ms: int = 0
    unconfirmed: bool = False
    """This session's time is too far ahead to be kept beyond the session: condition `ClockUnconfirmed`."""
    host_off: bool = False
    """The host's own clock is far from this session's time: condition `HostClockOff`."""
    stored_at_ms: int | None = None
    """When the mark was last written."""
    looked_at_ms: int | None = None
    """When this process last read the monotonic clock; None: not yet."""


@dataclass(frozen=True, slots=True)
class TimeRefused:
    """The refusal of a Welcome's server time, which ends the session."""

    reason: str
    message: str


def restore(*, mark_ms: int, confirmed_ms: int | None, now_ms: int) -> NodeClock:
    """Return the clock at process start. The time since the last process is unknown and counts as 0."""
    return NodeClock(mark_ms=mark_ms, confirmed_ms=confirmed_ms, confirmed_at_ms=now_ms, looked_at_ms=now_ms)


def record_reading(clock: NodeClock, *, now_ms: int) -> tuple[NodeClock, int]:
    """Record a reading of the clock. Also return the time since the last reading if it was too long, otherwise 0.

    Such a gap, like a restart, does not count as elapsed time. Session time becomes unknown. A suspend, a SIGSTOP and a
    clock jump look alike, also on the wall clock, which the kernel derives from the same source. If too little time is
    counted, a host without a clock battery reports `ClockUnconfirmed`. If too much were counted, it would refuse every
    honest gateway.
    """
    gap_ms = 0 if clock.looked_at_ms is None else now_ms - clock.looked_at_ms
    if clock.looked_at_ms is not None and 0 <= gap_ms < READ_EVERY_MS:
        return clock, 0
    clock = replace(clock, looked_at_ms=now_ms)
    if gap_ms <= READING_GAP_MAX_MS:
        return clock, 0
    counted_at_ms = clock.confirmed_at_ms + gap_ms
    return replace(clock, confirmed_at_ms=counted_at_ms, session_ms=None, unconfirmed=False), gap_ms


def on_join(clock: NodeClock, *, server_time_ms: int, now_ms: int) -> NodeClock:
    """Return the clock after Join, or after an operator's reset: this server time is confirmed."""
    return replace(
        clock,
        mark_ms=server_time_ms,
        confirmed_ms=server_time_ms,
        confirmed_at_ms=now_ms,
        session_ms=None,
        unconfirmed=False,
        stored_at_ms=None,
    )


def confirmed_time(clock: NodeClock, *, now_ms: int) -> int | None:
    """Return confirmed time now; None when there is none yet."""
    return None if clock.confirmed_ms is None else clock.confirmed_ms + (now_ms - clock.confirmed_at_ms)


def session_time(clock: NodeClock, *, now_ms: int) -> int:
    """Return session time, which deadlines are checked against. Before the first Welcome, it is an estimate."""
    if clock.session_ms is not None:
        return clock.session_ms + (now_ms - clock.session_at_ms)
    return max(clock.mark_ms, confirmed_time(clock, now_ms=now_ms) or 0)


def on_welcome(
    clock: NodeClock,
    *,
    server_time_ms: int,
    wall_ms: int,
    now_ms: int,
    leaf_not_before_ms: int | None,
    leaf_not_after_ms: int | None,
) -> NodeClock | TimeRefused:
    """Return the clock after a Welcome, or the refusal of its time. `wall_ms` is the host's own clock."""
    if server_time_ms < clock.mark_ms - BACKWARDS_ALLOWED_MS:
        return TimeRefused(
            "server-time-backwards",
            f"server time went backwards: {server_time_ms} ms is {clock.mark_ms - server_time_ms} ms before the stored "
            f"time mark (tolerance {BACKWARDS_ALLOWED_MS} ms); if the mark is wrong, run `bcd clock reset`",
        )
    if leaf_not_before_ms is not None and server_time_ms < leaf_not_before_ms - LEAF_SLACK_MS:
        return _outside_leaf(server_time_ms, f"begins at {leaf_not_before_ms} ms")
    if leaf_not_after_ms is not None and server_time_ms > leaf_not_after_ms + LEAF_SLACK_MS:
        return _outside_leaf(server_time_ms, f"ended at {leaf_not_after_ms} ms")
    clock = _confirmed_by_host(clock, server_time_ms, wall_ms=wall_ms, now_ms=now_ms)
    confirmed_ms = confirmed_time(clock, now_ms=now_ms)
    # Trusted session time never steps back while the process lives; unconfirmed time may.
    current_ms = 0 if clock.session_ms is None or clock.unconfirmed else session_time(clock, now_ms=now_ms)
    session_ms = max(server_time_ms, clock.mark_ms, confirmed_ms or 0, current_ms)
    unconfirmed = confirmed_ms is None or server_time_ms > confirmed_ms + AHEAD_ALLOWED_MS
    clock = replace(clock, session_ms=session_ms, session_at_ms=now_ms, unconfirmed=unconfirmed)
    return _advance_mark(clock, wall_ms=wall_ms, now_ms=now_ms)


def on_tick(clock: NodeClock, *, wall_ms: int, now_ms: int) -> NodeClock:
    """Return the clock at a heartbeat: the mark rises, and the host's clock may have been corrected."""
    if clock.session_ms is None:
        return clock
    if clock.unconfirmed:
        server_ms = session_time(clock, now_ms=now_ms)
        clock = _confirmed_by_host(clock, server_ms, wall_ms=wall_ms, now_ms=now_ms)
        confirmed_ms = confirmed_time(clock, now_ms=now_ms)
        clock = replace(clock, unconfirmed=confirmed_ms is None or server_ms > confirmed_ms + AHEAD_ALLOWED_MS)
    return _advance_mark(clock, wall_ms=wall_ms, now_ms=now_ms)


def store_due(clock: NodeClock, *, now_ms: int) -> bool:
    """Return whether the mark must be stored again. It is stored once a minute."""
    return clock.stored_at_ms is None or now_ms - clock.stored_at_ms >= STORE_EVERY_MS


def on_stored(clock: NodeClock, *, now_ms: int) -> NodeClock:
    """Return the clock after its mark was written to the journal."""
    return replace(clock, stored_at_ms=now_ms)


def proof_time(clock: NodeClock, *, refusal_server_time_ms: int | None, now_ms: int) -> int:
    """Return the time for a proof of possession, at renewal or re-join.

    If a refusal carried the server's time, that time is used, but no earlier than 5 min before the mark.
    """
    if refusal_server_time_ms is None:
        return session_time(clock, now_ms=now_ms)
    return max(refusal_server_time_ms, clock.mark_ms - BACKWARDS_ALLOWED_MS)


def pre_session_proof_time(clock: NodeClock, *, refusal_server_time_ms: int | None, wall_ms: int, now_ms: int) -> int:
    """Return the time for a proof that the node needs before it can open a session.

    Without a session time or a server time from a refusal, the host's clock is used if it is ahead of the estimate.
    """
    known_ms = proof_time(clock, refusal_server_time_ms=refusal_server_time_ms, now_ms=now_ms)
    if refusal_server_time_ms is not None or clock.session_ms is not None:
        return known_ms
    return max(known_ms, wall_ms)


def _outside_leaf(server_time_ms: int, bound: str) -> TimeRefused:
    return TimeRefused(
        "server-time-outside-certificate",
        f"server time {server_time_ms} ms is outside the validity of the gateway's own certificate, which {bound}; "
        f"the tolerance is {LEAF_SLACK_MS} ms: the gateway's clock or its certificate is wrong",
    )


def _confirmed_by_host(clock: NodeClock, server_time_ms: int, *, wall_ms: int, now_ms: int) -> NodeClock:
    """Confirm the server's time if the host's own clock agrees. Confirmed time never steps back."""
    if abs(wall_ms - server_time_ms) > AGREEMENT_MS:
        return clock
    confirmed_ms = confirmed_time(clock, now_ms=now_ms)
    if confirmed_ms is not None and confirmed_ms >= server_time_ms:
        return clock
    return replace(clock, confirmed_ms=server_time_ms, confirmed_at_ms=now_ms)


def _advance_mark(clock: NodeClock, *, wall_ms: int, now_ms: int) -> NodeClock:
    """Note whether the host's clock is far off, and raise the mark to session time, at most confirmed time + 1 h.

    An unconfirmed session does not move the mark. A wrong host clock is dangerous, because it would confirm a gateway
    that reports the same wrong time.
    """
    time_ms, confirmed_ms = session_time(clock, now_ms=now_ms), confirmed_time(clock, now_ms=now_ms)
    mark_ms = clock.mark_ms
    if confirmed_ms is not None and not clock.unconfirmed:
        mark_ms = max(mark_ms, min(time_ms, confirmed_ms + AHEAD_ALLOWED_MS))
    return replace(clock, mark_ms=mark_ms, host_off=abs(wall_ms - time_ms) > AGREEMENT_MS)
