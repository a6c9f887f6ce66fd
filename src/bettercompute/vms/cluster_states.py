"""When a cluster is ready, and when it is rolled back. See docs/gpus/clusters.md.

A *cluster* is a group of GPU instances that are created together or not at all, for one *booking*: a reservation of
GPUs for a period. To roll it back is to delete all its instances.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from bettercompute.vms.states import State as InstanceState

__all__: list[str] = []

RETRY_MS: Final = 60_000
"""How long an instance may stay failed. Its host retries about five times, which outlasts an image server's hiccup."""
OFFLINE_MS: Final = 10 * 60_000
"""How long a host may be offline: long enough for a reboot."""
CREATION_TIMEOUT_MS: Final = 2 * 3_600_000
"""Long enough for a large image on a slow line. The other instances run unbilled meanwhile, so there is a limit."""

_SETTLED: Final = {InstanceState.RUNNING, InstanceState.OFF, InstanceState.STOPPED}
_STARTED: Final = {InstanceState.STARTING, InstanceState.RUNNING, InstanceState.OFF}
_GONE: Final = {InstanceState.DELETING, InstanceState.DELETED}


class State(StrEnum):
    """What users see of a cluster."""

    WAITING = "waiting"
    """Its booking has not begun. A host makes an instance's disk only for its first start."""
    CREATING = "creating"
    """Some host has not confirmed its instance. Nothing is billed."""
    READY = "ready"
    FAILED = "failed"
    """One instance could not be created, so all were deleted."""
    DELETED = "deleted"


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """An instance of a cluster that is being created."""

    name: str
    node_id: str
    state: InstanceState
    state_since_ms: int
    has_disk: bool
    offline_since_ms: int | None = None
    reason: str = ""
    message: str = ""

    @property
    def is_finished(self) -> bool:
        """Return whether its host has created it, or somebody has deleted it."""
        return (self.has_disk and self.state in _SETTLED) or self.state in _GONE

    @property
    def is_taken_over(self) -> bool:
        """Return whether a user has started or deleted it. This is meaningful only before its booking begins."""
        return (self.has_disk and self.state in _STARTED) or self.state in _GONE


@dataclass(frozen=True, slots=True)
class Outcome:
    """The state that a cluster gets, and the cause of a failure."""

    state: State
    reason: str = ""
    message: str = ""


def decide_next_state(members: Sequence[Member], *, begins_at_ms: int, ends_at_ms: int, now_ms: int) -> Outcome | None:
    """Return the next state of a cluster that is waiting or being created. None: no change yet."""
    unfinished = [member for member in members if not member.is_finished]
    booking_has_begun = now_ms >= begins_at_ms
    # An owner who starts an instance before the booking may be copying data in, and a rollback would delete the data.
    is_ready = not unfinished if booking_has_begun else any(member.is_taken_over for member in members)
    if is_ready:
        return Outcome(State.READY)
    for member in unfinished:
        subject = f"{member.name} could not be created on {member.node_id}"
        has_failed = member.state is InstanceState.FAILED and now_ms - member.state_since_ms >= RETRY_MS
        if has_failed or member.state is InstanceState.LOST:
            return Outcome(
                State.FAILED, member.reason or member.state.value, f"{subject}: {member.message or member.state}"
            )
        if member.offline_since_ms is not None and now_ms - max(member.offline_since_ms, begins_at_ms) >= OFFLINE_MS:
            return Outcome(State.FAILED, "node-away", f"{subject}, which is offline")
    late = ", ".join(member.name for member in unfinished)
    if now_ms >= ends_at_ms:
        return Outcome(State.FAILED, "booking-ended", f"the booking ended before {late} had started")
    if now_ms - begins_at_ms >= CREATION_TIMEOUT_MS:
        return Outcome(State.FAILED, "timeout", f"{late} did not start within {CREATION_TIMEOUT_MS // 3_600_000} hours")
    return None
