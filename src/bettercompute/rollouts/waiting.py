"""Why a node of a rollout waits for its turn, and until when."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from enum import StrEnum
from typing import Final

from bettercompute.rollouts.pace import RolloutState, WaitsFor
from bettercompute.text.quantities import describe_time_left


class NodeWaitsFor(StrEnum):
    """Why a node waits."""

    APPROVAL = "approval"
    PAUSED = "paused"
    HALTED = "halted"
    NOT_BEFORE = "not-before"
    WINDOW = "window"
    """The rollout's time window is closed."""
    CANARIES = "canaries"
    SOAK = "soak"
    """The canaries, which are changed first, are still being watched for faults."""
    ROOM = "room"
    """`at_once` nodes are already running."""
    PAUSE = "pause"
    """The configured delay after a node's turn has not elapsed. `PAUSED`, by contrast, is a state of the rollout."""
    CHANGED_NODES = "changed-nodes"
    """Nodes that disconnected after their change, or whose VMs are not back, still count against `at_once`."""
    AWAY = "away"
    """The node is disconnected."""
    LOCKED = "locked"
    UPGRADE_ONLY = "upgrade-only"
    OTHER_WORKFLOW = "other-workflow"
    DISPATCH = "dispatch-paused"
    """An operator has paused the dispatch of commands."""
    RECOVERY = "recovery"
    """The database may have lost commands that the rollout has sent."""
    CEPH = "ceph"
    """The next node runs a Ceph monitor or OSD, and the cluster cannot spare it now. Or a storage pool is down."""
    FAILOVER = "failover"
    """A VM waits for capacity to fail over, so no host of its pool is drained."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutSnapshot:
    """The rollout's current state."""

    rollout_id: str
    state: RolloutState
    waits_for: str
    """One of `WaitsFor`. Empty: the rollout has just started nodes."""
    waits_until_ms: int | None
    message: str
    at_once: int
    """The most nodes that may run concurrently."""
    not_after_ms: int | None
    """The rollout waits for disconnected nodes until this time. None: without a limit."""
    now_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSnapshot:
    """The node's current state."""

    canary: bool
    connected: bool
    away_since_ms: int | None
    """None: it has never had a session."""
    locked: bool
    upgrade_only: bool
    """The daemon is too old for this control plane, and gets no command but an upgrade."""
    other_work: bool
    """Another rollout is working on this node."""


# Reasons that block every node, whatever its state.
_BLOCKS_ALL_NODES: Final = {
    WaitsFor.APPROVAL: NodeWaitsFor.APPROVAL,
    WaitsFor.DISPATCH: NodeWaitsFor.DISPATCH,
    WaitsFor.RECOVERY: NodeWaitsFor.RECOVERY,
    WaitsFor.NOT_BEFORE: NodeWaitsFor.NOT_BEFORE,
    WaitsFor.WINDOW: NodeWaitsFor.WINDOW,
}
# Reasons for which nodes that have had their turn still count against `at_once`, so that no further node can start.
_KEPT_SLOTS: Final = frozenset({WaitsFor.PAUSE, WaitsFor.CHANGED_NODES})


def why_waits(rollout: RolloutSnapshot, node: NodeSnapshot) -> tuple[NodeWaitsFor, str]:
    """Return the first reason that blocks a node, with a readable explanation."""
    reason = _reason(rollout, node)
    return reason, _sentence(reason, rollout, node)


def describe_moment(moment_ms: int) -> str:
    """Return a moment to the minute, in UTC."""
    return f"{datetime.fromtimestamp(moment_ms / 1000, UTC):%Y-%m-%d %H:%M} UTC"


def _reason(rollout: RolloutSnapshot, node: NodeSnapshot) -> NodeWaitsFor:
    if rollout.state is not RolloutState.RUNNING:
        return NodeWaitsFor.HALTED if rollout.state is RolloutState.HALTED else NodeWaitsFor.PAUSED
    waits_for = WaitsFor(rollout.waits_for) if rollout.waits_for else WaitsFor.ROOM
    if waits_for in _BLOCKS_ALL_NODES:
        return _BLOCKS_ALL_NODES[waits_for]
    if node.locked:
        return NodeWaitsFor.LOCKED
    if not node.connected:
        return NodeWaitsFor.AWAY
    if node.upgrade_only:
        return NodeWaitsFor.UPGRADE_ONLY
    if node.other_work:
        return NodeWaitsFor.OTHER_WORKFLOW
    if waits_for in {WaitsFor.CEPH, WaitsFor.FAILOVER}:
        return NodeWaitsFor(waits_for.value)
    waits_behind_canaries = waits_for in {WaitsFor.CANARIES, WaitsFor.SOAK} and not node.canary
    if waits_for in _KEPT_SLOTS or waits_behind_canaries:
        return NodeWaitsFor(waits_for.value)  # both enums spell these reasons alike
    return NodeWaitsFor.ROOM


def _sentence(reason: NodeWaitsFor, rollout: RolloutSnapshot, node: NodeSnapshot) -> str:
    until = "" if rollout.waits_until_ms is None else describe_moment(rollout.waits_until_ms)
    match reason:
        case NodeWaitsFor.PAUSED | NodeWaitsFor.HALTED | NodeWaitsFor.DISPATCH | NodeWaitsFor.CEPH:
            return rollout.message
        case NodeWaitsFor.FAILOVER:
            return f"{rollout.message}: see `better-compute doctor`"
        case NodeWaitsFor.RECOVERY:
            return "the database may have lost its turn: see `better-compute recovery list`"
        case NodeWaitsFor.APPROVAL:
            return f"approvers must sign first: better-compute approve {rollout.rollout_id}"
        case NodeWaitsFor.NOT_BEFORE | NodeWaitsFor.SOAK | NodeWaitsFor.PAUSE:
            return f"until {until}"
        case NodeWaitsFor.WINDOW:
            return f"it opens {until}" if until else "it does not open"
        case NodeWaitsFor.CANARIES:
            return "the canaries go first"
        case NodeWaitsFor.ROOM:
            return f"at most {rollout.at_once} at once"
        case NodeWaitsFor.CHANGED_NODES:
            return "the changed nodes and their VMs must come back first"
        case NodeWaitsFor.LOCKED:
            return "its turn comes when it is unlocked"
        case NodeWaitsFor.UPGRADE_ONLY:
            return "its bcd is too old for this control plane: upgrade it"
        case NodeWaitsFor.OTHER_WORKFLOW:
            return "another rollout is running on it"
        case NodeWaitsFor.AWAY:
            if rollout.not_after_ms is None:
                return f"{_absence(rollout, node)}; its turn comes when it connects"
            deadline = describe_moment(rollout.not_after_ms)
            return f"{_absence(rollout, node)}; its turn comes if it connects before {deadline}"


def _absence(rollout: RolloutSnapshot, node: NodeSnapshot) -> str:
    if node.away_since_ms is None:
        return "it has never had a session"
    return f"no session for {describe_time_left(rollout.now_ms - node.away_since_ms)}"
