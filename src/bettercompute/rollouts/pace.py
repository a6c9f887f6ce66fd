"""Decide a rollout's next step: start more nodes, wait, halt, or end.

A rollout applies one change to many nodes. It has `at_once` *slots*, and each node takes one for its *turn*. The
*canaries* are the nodes that go first, and the *soak* is the time for which they are watched before the other nodes
start. A *follower* is a rollout that never finishes, because it also reaches nodes that match its selector later.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final, TypeAlias

from bettercompute.rollouts import windows
from bettercompute.rollouts.windows import Window

PAUSED_MAX_MS: Final = 7 * 24 * 3_600_000
"""A rollout that nobody resumes for this long is cancelled."""
CANARY_RETURN_MS: Final = 10 * 60_000
"""How long to wait for a disconnected canary to reconnect, counted from the end of the soak time."""
WATCH_MS: Final = 5 * 60_000
"""By default, a node that disconnects this soon after its change counts as broken by it."""


class RolloutState(StrEnum):
    """The state of a rollout."""

    RUNNING = "running"
    PAUSED = "paused"
    HALTED = "halted"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    """A node has failed, or never started."""
    CANCELLED = "cancelled"


OPEN: Final = frozenset({RolloutState.RUNNING, RolloutState.PAUSED, RolloutState.HALTED})


class WaitsFor(StrEnum):
    """Why a running rollout is not starting any node right now."""

    APPROVAL = "approval"
    NOT_BEFORE = "not-before"
    WINDOW = "window"
    CANARIES = "canaries"
    SOAK = "soak"
    ROOM = "room"
    """`at_once` nodes are already running."""
    NODES = "nodes"
    """The waiting nodes are offline, locked or busy."""
    PAUSE = "pause"
    """The configured pause after a node's turn, or the wait for a failed script's reboot, has not elapsed."""
    CHANGED_NODES = "changed-nodes"
    """Nodes that disconnected after their change, or whose VMs are not back, keep their slots."""
    DISPATCH = "dispatch-paused"
    """An operator has paused dispatch."""
    RECOVERY = "recovery"
    """The database may have lost commands that the rollout has sent."""
    MATCHES = "matches"
    """A follower has given a turn to every node that matches."""
    CEPH = "ceph"
    """The next node runs a Ceph monitor or OSD, and the cluster cannot spare it now. Or a storage pool is down."""
    FAILOVER = "failover"
    """A VM waits for capacity to fail over, so no host of its pool is drained."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pace:
    """The limits of a rollout."""

    at_once: int
    """The most nodes that may run concurrently."""
    failures_max: int
    """The rollout halts when more nodes than this have failed."""
    canaries: int = 0
    """How many nodes go first. 0: there is no canary phase, or a follower's has ended."""
    canaries_named: bool = False
    """A selector chose the canaries, so no other node can replace one."""
    soak_ms: int = 0
    """How long to wait after the last canary has ended, before the other nodes start."""
    not_before_ms: int = 0
    window: Window | None = None
    timeout_ms: int = 0
    """How long the work on a node takes at most. It must fit into the maintenance window."""
    follows: bool = False
    """More nodes may come, so the rollout does not end."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutProgress:
    """The progress of a rollout. `failed` excludes failures that an operator has forgiven by resuming."""

    ready: int = 0
    """Waiting nodes that can start now."""
    waiting: int = 0
    """Nonzero if any node is waiting, ready or not. This is not an exact count."""
    running: int = 0
    failed: int = 0
    ever_failed: int = 0
    """Includes forgiven failures, and nodes that never started. This is not an exact count."""
    canaries_ready: int = 0
    canaries_waiting: int = 0
    """Includes offline canaries. Until the canaries are chosen, this equals `waiting`."""
    canaries_running: int = 0
    canaries_failed: int = 0
    canaries_good: int = 0
    """Canaries that have succeeded or had the change already, and were neither excluded nor forgotten."""
    canaries_declined: int = 0
    """Canaries that have ended and prove nothing, such as pinned, offline, failed, excluded or forgotten nodes."""
    canaries_forgiven: int = 0
    """Canaries that halted the rollout and cannot be replaced. An operator has resumed it without their success."""
    canaries_lost: int = 0
    """How many of the canaries in `canaries_good` are disconnected now, and still watched."""
    canaries_unknown: bool = False
    """Since an outage of the control plane, it is not known yet whether the canaries in `canaries_good` are alive."""
    last_canary_ended_at_ms: int = 0
    past_canaries: bool = False
    """The canary phase is over: nodes other than the canaries have started."""
    unapproved: bool = False
    """Approvers have yet to sign the rollout."""
    offline: int = 0
    """Nodes that disconnected soon after their change. Each keeps its slot until it is back or has failed."""
    recovering: int = 0
    """Changed machines whose VMs or resources are not back. Each keeps its slot until they are, or it has failed."""
    pool_fault: str = ""
    """Why one of those hosts waits for its storage pool. Unlike the other waits for them, this one has no limit."""
    resting: int = 0
    """Nodes that have finished, and keep their slot for the configured pause, or for a failed script's reboot."""
    pause_ends_ms: int | None = None
    """When the first of these pauses ends."""
    restored: bool = False
    """A database failover or restore has put the rollout on hold."""
    dispatch_paused: bool = False

    @property
    def places_taken(self) -> int:
        """Return how many nodes count against `at_once`."""
        return self.running + self.offline + self.recovering + self.resting


@dataclass(frozen=True, slots=True)
class StartNodes:
    """Start this many more nodes."""

    count: int
    canaries_only: bool = False


@dataclass(frozen=True, slots=True)
class ReplaceCanaries:
    """No canary has proved the change: other nodes take their place."""


@dataclass(frozen=True, slots=True)
class EndCanaries:
    """A follower's canary phase is over. Later failures of its canaries must not stop it."""


@dataclass(frozen=True, slots=True)
class WaitToStart:
    """Start no node now. `until_ms` is when the wait ends by itself."""

    waits_for: WaitsFor
    until_ms: int | None = None


@dataclass(frozen=True, slots=True)
class Halt:
    """Start no more nodes until an operator resumes or cancels the rollout."""

    reason: str
    message: str


@dataclass(frozen=True, slots=True)
class FinishRollout:
    """No node is waiting or running."""

    state: RolloutState


Decision: TypeAlias = StartNodes | ReplaceCanaries | EndCanaries | WaitToStart | Halt | FinishRollout


def decide(pace: Pace, progress: RolloutProgress, *, now_ms: int) -> Decision:
    """Return the next step of a running rollout."""
    is_idle = not progress.waiting and not progress.running
    if is_idle and not pace.follows:
        if progress.offline or progress.recovering:
            return WaitToStart(WaitsFor.CHANGED_NODES)
        return FinishRollout(RolloutState.FAILED if progress.ever_failed else RolloutState.SUCCEEDED)
    if progress.canaries_failed:
        return Halt("canary-failed", f"{_count_noun(progress.canaries_failed, 'canary', 'canaries')} failed")
    if progress.failed > pace.failures_max:
        return Halt(
            "failures", f"{_count_noun(progress.failed, 'node', 'nodes')} failed, the limit is {pace.failures_max}"
        )
    if is_idle:
        return _decide_idle_follower(pace, progress, now_ms=now_ms)
    if progress.unapproved:
        return WaitToStart(WaitsFor.APPROVAL)
    if progress.restored:
        return WaitToStart(WaitsFor.RECOVERY)
    if progress.dispatch_paused:
        return WaitToStart(WaitsFor.DISPATCH)
    if now_ms < pace.not_before_ms:
        return WaitToStart(WaitsFor.NOT_BEFORE, pace.not_before_ms)
    if pace.window is not None:
        start_ms = windows.earliest_start(pace.window, now_ms, duration_ms=pace.timeout_ms)
        if start_ms != now_ms:
            return WaitToStart(WaitsFor.WINDOW, start_ms)
    free_slots = pace.at_once - progress.places_taken
    if pace.canaries:
        canary_step = _decide_canary_phase(pace, progress, free_slots=free_slots, now_ms=now_ms)
        if canary_step is not None:
            return canary_step
        if pace.follows:
            return EndCanaries()
    if free_slots <= 0:
        return _wait_for_slot(progress)
    return StartNodes(min(free_slots, progress.ready)) if progress.ready else WaitToStart(WaitsFor.NODES)


def return_within_ms(watch_ms: int) -> int:
    """Return how long a node that disconnected after its change may stay offline before it has failed."""
    return max(CANARY_RETURN_MS, watch_ms)


def _decide_idle_follower(pace: Pace, progress: RolloutProgress, *, now_ms: int) -> Decision:
    """Return the next step of a follower that has no waiting or running node. Its canaries may still be soaking."""
    if progress.offline or progress.recovering:
        return WaitToStart(WaitsFor.CHANGED_NODES)
    if pace.canaries and (progress.canaries_good or progress.canaries_forgiven):
        return _decide_canary_phase(pace, progress, free_slots=pace.at_once, now_ms=now_ms) or EndCanaries()
    return WaitToStart(WaitsFor.MATCHES)


def _wait_for_slot(progress: RolloutProgress) -> WaitToStart:
    """Say which nodes keep the slots: pausing ones, running ones, or those that are not back from their change."""
    if progress.resting:
        return WaitToStart(WaitsFor.PAUSE, progress.pause_ends_ms)
    return WaitToStart(WaitsFor.ROOM if progress.running else WaitsFor.CHANGED_NODES)


def _decide_canary_phase(pace: Pace, progress: RolloutProgress, *, free_slots: int, now_ms: int) -> Decision | None:
    """Return the next step of the canary phase, or None if the other nodes may follow."""
    if progress.canaries_ready and free_slots > 0:
        return StartNodes(min(free_slots, progress.canaries_ready), canaries_only=True)
    finished_nodes_keep_all_slots = free_slots <= 0 and not progress.running
    if finished_nodes_keep_all_slots and progress.canaries_waiting:
        return _wait_for_slot(progress)
    if progress.canaries_ready or progress.canaries_running:
        return WaitToStart(WaitsFor.CANARIES)
    # No canary runs or can start now. Those that still wait, such as offline ones, do not hold up the soak.
    if not progress.canaries_good:
        return _decide_without_good_canary(pace, progress)
    soak_ends_ms = progress.last_canary_ended_at_ms + pace.soak_ms
    # A canary's end time can be slightly after `now_ms`. That must not cause a wait if `soak_ms` is 0.
    if pace.soak_ms and now_ms < soak_ends_ms:
        return WaitToStart(WaitsFor.SOAK, soak_ends_ms)
    if progress.past_canaries:
        return None
    if progress.recovering:
        return WaitToStart(WaitsFor.CHANGED_NODES)
    if progress.canaries_unknown:
        return WaitToStart(WaitsFor.CANARIES)
    if not progress.canaries_lost:
        # The canaries' pause must end first, even if other slots are free.
        return _wait_for_slot(progress) if progress.resting else None
    # A canary has disconnected since its change. The other nodes wait for a while to see whether it comes back.
    if now_ms < soak_ends_ms + CANARY_RETURN_MS:
        return WaitToStart(WaitsFor.CANARIES, soak_ends_ms + CANARY_RETURN_MS)
    lost = _count_noun(progress.canaries_lost, "canary", "canaries")
    return Halt("canary-lost", f"{lost} disconnected after the change and did not come back")


def _decide_without_good_canary(pace: Pace, progress: RolloutProgress) -> Decision | None:
    """Return the next step if no canary has the change, so that there is nothing to soak."""
    if progress.canaries_forgiven or progress.past_canaries:
        return None
    if progress.canaries_waiting:
        return WaitToStart(WaitsFor.CANARIES)
    if progress.canaries_declined and not pace.canaries_named:
        return ReplaceCanaries()
    if pace.follows and not progress.canaries_declined:
        return ReplaceCanaries()  # the canaries no longer match the selector, or their nodes were removed
    taken_out = ", or those that have were taken out" if progress.canaries_declined else ""
    return Halt("no-canary", f"no canary has applied the change{taken_out}")


def _count_noun(count: int, singular: str, plural: str) -> str:
    return f"{count} {singular if count == 1 else plural}"
