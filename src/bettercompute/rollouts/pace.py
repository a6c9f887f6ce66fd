"""Which step a rollout takes next: ask more nodes, wait, halt, or end."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final, TypeAlias

from bettercompute.rollouts import windows
from bettercompute.rollouts.windows import Window

PAUSED_MAX_MS: Final = 7 * 24 * 3_600_000
"""A rollout that nobody resumes for this long is cancelled."""
CANARY_RETURN_MS: Final = 10 * 60_000
"""How long after the soak time a canary that has lost its session may take to come back."""


class RolloutState(StrEnum):
    """The state of a rollout."""

    RUNNING = "running"
    PAUSED = "paused"
    HALTED = "halted"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    """A node has failed, or was not asked."""
    CANCELLED = "cancelled"


OPEN: Final = frozenset({RolloutState.RUNNING, RolloutState.PAUSED, RolloutState.HALTED})


class WaitsFor(StrEnum):
    """Why a running rollout asks no further node now."""

    APPROVAL = "approval"
    NOT_BEFORE = "not-before"
    WINDOW = "window"
    CANARIES = "canaries"
    SOAK = "soak"
    ROOM = "room"
    NODES = "nodes"
    """Those that wait are away, locked, or have other work."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pace:
    """The limits of a rollout."""

    at_once: int
    failures_max: int
    canaries: int = 0
    """How many nodes go first."""
    canaries_named: bool = False
    """A selector named them, so no other node takes the place of one."""
    soak_ms: int = 0
    not_before_ms: int = 0
    window: Window | None = None
    timeout_ms: int = 0
    """How long the work on a node takes at most. It must fit into the window."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """How far a rollout has come. Failures that a person has forgiven are not among `failed`."""

    ready: int = 0
    """Nodes that wait and can be asked now."""
    waiting: int = 0
    """Nodes that wait, ready or not. The store stops counting once it has found some."""
    running: int = 0
    failed: int = 0
    ever_failed: int = 0
    """Also forgiven ones, and nodes that were never asked."""
    canaries_ready: int = 0
    canaries_waiting: int = 0
    """Also those that are away. Before the canaries are chosen: every node."""
    canaries_running: int = 0
    canaries_failed: int = 0
    canaries_good: int = 0
    """Canaries that have succeeded, or had the change already."""
    canaries_declined: int = 0
    """Canaries that were skipped without having the change, such as pinned ones. They prove nothing."""
    canaries_forgiven: int = 0
    """Canaries that did not succeed or were lost, and a person went on."""
    canaries_lost: int = 0
    """Good canaries without a session now."""
    last_canary_ended_at_ms: int = 0
    others_asked: bool = False
    """The canaries have passed, and other nodes have followed."""
    unapproved: bool = False


@dataclass(frozen=True, slots=True)
class Ask:
    """Ask so many more nodes."""

    count: int
    canaries_only: bool = False


@dataclass(frozen=True, slots=True)
class ChooseAgain:
    """No canary has tried the change: other nodes take their place."""


@dataclass(frozen=True, slots=True)
class Pause:
    """Ask nobody now. `until_ms` is when that changes by time alone."""

    waits_for: WaitsFor
    until_ms: int | None = None


@dataclass(frozen=True, slots=True)
class Halt:
    """Stop asking until a person resumes or cancels it."""

    reason: str
    message: str


@dataclass(frozen=True, slots=True)
class Over:
    """Nothing waits and nothing runs."""

    state: RolloutState


Decision: TypeAlias = Ask | ChooseAgain | Pause | Halt | Over


def decide(pace: Pace, progress: Progress, *, now_ms: int) -> Decision:
    """Return the next step of a running rollout."""
    if not progress.waiting and not progress.running:
        return Over(RolloutState.FAILED if progress.ever_failed else RolloutState.SUCCEEDED)
    if progress.canaries_failed:
        return Halt("canary-failed", f"{_nodes(progress.canaries_failed, 'canary', 'canaries')} failed")
    if progress.failed > pace.failures_max:
        return Halt("failures", f"{_nodes(progress.failed, 'node', 'nodes')} failed, {pace.failures_max} may")
    if progress.unapproved:
        return Pause(WaitsFor.APPROVAL)
    if now_ms < pace.not_before_ms:
        return Pause(WaitsFor.NOT_BEFORE, pace.not_before_ms)
    if pace.window is not None:
        start_ms = windows.starts_at(pace.window, now_ms, for_ms=pace.timeout_ms)
        if start_ms != now_ms:
            return Pause(WaitsFor.WINDOW, start_ms)
    room = pace.at_once - progress.running
    if pace.canaries and (held := _for_canaries(pace, progress, room=room, now_ms=now_ms)) is not None:
        return held
    if room <= 0:
        return Pause(WaitsFor.ROOM)
    return Ask(min(room, progress.ready)) if progress.ready else Pause(WaitsFor.NODES)


def _for_canaries(pace: Pace, progress: Progress, *, room: int, now_ms: int) -> Decision | None:
    """Return what canaries ask for. None: the other nodes may follow."""
    if progress.canaries_ready and room > 0:
        return Ask(min(room, progress.canaries_ready), canaries_only=True)
    if progress.canaries_ready or progress.canaries_running:
        return Pause(WaitsFor.CANARIES)
    if progress.canaries_forgiven:
        return None  # a person has seen how they ended
    if not progress.canaries_good:
        if progress.canaries_waiting:
            return Pause(WaitsFor.CANARIES)
        if progress.canaries_declined and not pace.canaries_named:
            return ChooseAgain()
        return Halt("no-canary", "no canary has done it")
    soaked_ms = progress.last_canary_ended_at_ms + pace.soak_ms
    if pace.soak_ms and now_ms < soaked_ms:  # a canary that ends in this step ends after `now_ms`
        return Pause(WaitsFor.SOAK, soaked_ms)
    if not progress.canaries_lost or progress.others_asked:
        return None
    if now_ms < soaked_ms + CANARY_RETURN_MS:
        return Pause(WaitsFor.CANARIES, soaked_ms + CANARY_RETURN_MS)
    lost = _nodes(progress.canaries_lost, "canary has", "canaries have")
    return Halt("canary-lost", f"{lost} lost the session after the change")


def _nodes(count: int, one: str, many: str) -> str:
    return f"{count} {one if count == 1 else many}"
