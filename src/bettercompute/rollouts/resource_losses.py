"""Decide whether a rollout's change has cost a host a resource that its customers need.

The resources are its pools, its own disks, its VMs' network, its runtime, and the GPUs and memory that were sold.
A pool may be at fault itself, and only other hosts can tell. While they cannot, the rollout waits, and blames nobody.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from bettercompute.rollouts.failing_vms import HUNG_MS

__all__: list[str] = []

# Hosts notice the same outage, and its end, within this time of each other.
_SPREAD_MS: Final = 2 * 60_000
# What each condition means that is not about a pool.
_LOCAL_LOSSES: Final = {
    "HostDiskFull": "it cannot write to its disks",
    "HostUnfit": "it cannot write to its disks",
    "ForwardingBlocked": "it drops the traffic of its VMs",
    "RuntimeDown": "it cannot start or stop VMs",
    "CapacityShort": "it lacks capacity that was sold",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class ResourceLoss:
    """A connected host that has lost a resource since the rollout began."""

    node_id: str
    pools: Sequence[str]
    """The pools that its VMs need now. Its condition does not say which one it has lost. Empty: the loss is local."""
    sign: str
    """The condition, or the reason of its VMs, that shows the loss."""
    since_ms: int
    follows_change: bool
    """The loss began during a turn on the host's machine, or while that turn was watched."""
    subject: str
    """The node that has had the last turn on the host's machine before the loss. Empty: none has."""
    workflow_id: str | None
    """Set if the rollout must judge the loss: it follows a change that has succeeded, and the host is still watched."""
    unexplained_since_ms: int
    """The latest of the loss, the end of the host's turn, its return, and the last time when the pool was at fault.

    A later script or reboot during which a local loss began explains that loss until it ends.
    """
    must_start_vms: bool
    """The host has rebooted, or its VMs are down. It may need long to show that it has the resource back."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ResourceLosses:
    """All losses that a rollout sees."""

    losses: Sequence[ResourceLoss] = ()
    down_pools: Collection[str] = ()
    """The pools of those losses that no host reaches."""

    def why_pool_is_at_fault(self, loss: ResourceLoss) -> str:
        """Return what shows that a loss lies with the pool, and not with the host's change. Empty: nothing does."""
        unchanged = [other for other in self.losses if not other.follows_change and _began_together(loss, other)]
        for pool in loss.pools:
            if pool in self.down_pools:
                return f"the changed host {loss.node_id} has lost pool {pool}, and none of its hosts reaches it"
            if any(pool in other.pools for other in unchanged):
                return f"the changed host {loss.node_id} has lost pool {pool}, and unchanged hosts have lost it too"
        return ""


def has_lasted(loss: ResourceLoss, *, now_ms: int) -> bool:
    """Return whether a host has lacked a resource for long enough, with nothing to explain that but its change."""
    return now_ms - loss.unexplained_since_ms >= (HUNG_MS if loss.must_start_vms else _SPREAD_MS)


def describe(loss: ResourceLoss) -> str:
    """Return the message of a host that fails for this loss."""
    if loss.pools:
        return f"it has lost a storage pool since its change, and other hosts reach that pool: {loss.sign}"
    return f"{_LOCAL_LOSSES[loss.sign]} since its change: {loss.sign}"


def _began_together(one: ResourceLoss, other: ResourceLoss) -> bool:
    return abs(one.since_ms - other.since_ms) <= _SPREAD_MS
