"""Judge a canary during its soak: it must keep its session, and must not develop new faults.

A *canary* is one of the first nodes that a rollout changes. Its *soak* is the time for which it is watched before the
other nodes follow. A *session* is one connection of the node's daemon to a gateway, and `session_epoch` identifies it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from bettercompute.rollouts.workflows import EndWorkflow, WorkflowState

__all__ = ["SETTLE_MS", "CanaryMemory", "CanarySnapshot", "judge"]

SETTLE_MS: Final = 30_000
"""New faults are ignored for this long after the change: drivers and spec sections need a moment after a restart."""
# A retry may fix the faults of an earlier attempt, but a host checks some of its conditions only once a minute.
_RETRY_SETTLE_MS: Final = 3 * 60_000
GATEWAY_CHANGE_MS: Final = 90_000
"""A node that only changes its gateway is back within this time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CanaryMemory:
    """What the soak remembers of a canary. It is stored as JSON, so fields may only be added."""

    faults: Sequence[str] = ()
    """The faults that the node had before its change, which begins with the first attempt that ran."""
    faults_at_retry: Sequence[str] = ()
    """The faults that it had when its latest retry began."""
    session_epoch: int | None = None
    """None: the node was not looked at since its change."""
    boot_id: str = ""
    route: str = ""
    seen_at_ms: int = 0
    """When this session was first seen."""
    interruptions: int = 0
    was_cut_off: bool = False
    """Since this session, it has been offline for longer than a change of gateway explains."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CanarySnapshot:
    """The current state of a canary."""

    node_id: str = ""
    now_ms: int
    changed_for_ms: int
    faults: Sequence[str]
    """The node's active health conditions, and the sections of its spec that it fails to apply."""
    session_epoch: int
    boot_id: str
    route: str
    """The session's gateway, certificate and trust version. A change of any of these is a reason to reconnect."""
    daemon_started: bool
    """The daemon has reported its start in this session."""
    asked_to_restart: bool
    """Since the remembered session, an operator's command has ended the daemon on purpose."""
    was_unchanged: bool = False
    """It had the change before the rollout, so its faults from before the change may be unknown."""
    is_retry: bool = False
    """An earlier attempt has failed, and may have changed the node."""


def before_attempt(memory: CanaryMemory, canary: CanarySnapshot) -> CanaryMemory:
    """Return what to remember of a canary whose turn begins. What a failed attempt has broken remains a new fault."""
    if canary.is_retry:
        return CanaryMemory(faults=memory.faults, faults_at_retry=canary.faults)
    return CanaryMemory(faults=canary.faults)


def judge(memory: CanaryMemory, canary: CanarySnapshot, *, soak_ms: int) -> CanaryMemory | EndWorkflow:
    """Return the canary's failure, or what to remember. A first interruption only begins the soak again."""
    new_faults = _new_faults(memory, canary, soak_ms=soak_ms)
    if new_faults and canary.changed_for_ms >= min(SETTLE_MS, soak_ms):
        what = "it had the change already, and is unhealthy" if canary.was_unchanged else "new since its change"
        return EndWorkflow(WorkflowState.FAILED, "unhealthy", f"{what}: {', '.join(new_faults)}")
    if canary.session_epoch == memory.session_epoch:
        return memory
    interruption = _interruption(memory, canary)
    if interruption and memory.interruptions:
        return EndWorkflow(WorkflowState.FAILED, "unstable", f"the soak was interrupted twice; last, {interruption}")
    return replace(
        memory,
        session_epoch=canary.session_epoch,
        boot_id=canary.boot_id,
        route=canary.route,
        seen_at_ms=canary.now_ms,
        interruptions=memory.interruptions + bool(interruption),
        was_cut_off=False,
    )


def excuse_late_pool(canary: CanarySnapshot) -> CanarySnapshot:
    """Ignore the unreachable pool of a canary whose VMs or pool are awaited. Their own rules fail it if need be."""
    return replace(canary, faults=[fault for fault in canary.faults if fault != "condition PoolUnreachable"])


def _new_faults(memory: CanaryMemory, canary: CanarySnapshot, *, soak_ms: int) -> list[str]:
    """Return the faults since the change, except those that a retry still has time to clear."""
    may_clear = memory.faults_at_retry if canary.changed_for_ms < min(_RETRY_SETTLE_MS, soak_ms) else ()
    return sorted(set(canary.faults).difference(memory.faults, may_clear))


def _interruption(memory: CanaryMemory, canary: CanarySnapshot) -> str:
    """Describe why a canary has a new session. Empty: the node is not to blame."""
    if memory.session_epoch is None or canary.asked_to_restart:
        return ""
    if canary.boot_id != memory.boot_id:
        return "the node rebooted"
    if canary.daemon_started:
        return "bcd restarted"
    return "the node lost its session" if memory.was_cut_off or canary.route == memory.route else ""
