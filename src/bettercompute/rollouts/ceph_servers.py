"""Decide whether a rollout may reboot a *Ceph server*, which is a node with a monitor or an OSD of a storage pool.

If two servers are down, or one while the other's data is still being recovered, every VM of the pool can hang.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS
from bettercompute.rollouts.draining import reboot_wait_ms

__all__: list[str] = []

# Ceph takes 20 s to notice a silent OSD and 30 s for a manager. Until then it reports the health from before.
SETTLE_MS: Final = 60_000
STATUS_AGE_MS_MAX: Final = 60_000


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolHealth:
    """The Ceph cluster of one storage pool. Times are on the database's clock, and 0 means never."""

    name: str
    monitors: Sequence[str]
    server_addresses: Sequence[str] | None
    """None: no storage agent has reported them."""
    degradation: str
    """Why the cluster cannot spare a server. Empty: it can."""
    fullness: str
    asked_at_ms: int
    """When the status with that `degradation` was requested. Its answer may have arrived much later."""
    problem: str
    """Why the last request for a status has failed."""
    is_rebooting: bool
    """Some rollout has sent a server its command, and that server's turn has not ended."""
    is_script_only: bool
    """The last such turn is of a script without a drain, which has so far rebooted no node."""
    rebooted_at_ms: int
    """When that turn ended."""
    may_reboot_until_ms: int
    """Until when the script of that turn may still reboot its server, although the turn has ended."""
    up_osd_addresses: Sequence[str]
    """An IP address appears once for each OSD that is up there."""
    rebooted_osd_addresses: Sequence[str]
    """The same for the server of the last turn, from before its reboot. Empty once its rollout has ended."""

    @property
    def has_only_old_agents(self) -> bool:
        """Whether the statuses so far are from agents of 0.5.0 or older. Rollouts must go on working with those."""
        return self.server_addresses is None and self.asked_at_ms > 0


def may_reboot(kind: str, *, drains: bool, watch_ms: int) -> bool:
    """Return whether a rollout reboots its nodes, or awaits a reboot by its script."""
    return kind == "node.reboot" or (drains and reboot_wait_ms(kind, watch_ms=watch_ms) > 0)


def reports_reboots(kind: str) -> bool:
    """Return whether a command of this kind is a script, whose result says whether it reboots its node."""
    return kind in KINDS and KINDS[kind].result is messages.ScriptResult


def may_serve(pool: PoolHealth, addresses: Collection[str], *, only_known: bool) -> bool:
    """Return whether a node with these IP addresses must be treated as a server of the pool."""
    if pool.server_addresses is not None:
        return any(address in pool.server_addresses for address in addresses)
    if not (pool.has_only_old_agents or only_known):
        return True  # until the first status arrives, any node may have an OSD
    return any(monitor.rpartition(":")[0].strip("[]") in addresses for monitor in pool.monitors)


def why_wait(pool: PoolHealth, *, ignores_health: bool, now_ms: int) -> str:
    """Return why no server of the pool may reboot now. Empty: one may."""
    if pool.is_rebooting:
        return "another of its Ceph servers " + ("runs a script" if pool.is_script_only else "is rebooting")
    if now_ms < pool.may_reboot_until_ms and not pool.is_script_only:
        return "a script may still reboot one of its Ceph servers"
    settled_at_ms = 0 if pool.is_script_only else max(pool.rebooted_at_ms, pool.may_reboot_until_ms) + SETTLE_MS
    if now_ms < settled_at_ms:
        return "one of its Ceph servers has just rebooted"
    if ignores_health or pool.has_only_old_agents:
        return ""
    if pool.problem:
        return f"its health is unknown: {pool.problem}"
    if pool.asked_at_ms < max(settled_at_ms, now_ms - STATUS_AGE_MS_MAX):
        return "a storage agent has yet to report its present health"
    # Without space, Ceph cannot restore the replicas of a server that does not come back.
    if not pool.degradation and pool.fullness in {"nearfull", "full"}:
        return f"Ceph reports it as {pool.fullness}"
    return pool.degradation or _describe_lost_osds(pool)


def _describe_lost_osds(pool: PoolHealth) -> str:
    """Say so if the last reboot has cost OSDs. Ceph recovers without them, but each further reboot may cost more."""
    up = Counter(pool.up_osd_addresses)
    for address, count_before in Counter(pool.rebooted_osd_addresses).items():
        if up[address] < count_before:
            return f"the server at {address} had {count_before} OSDs up before its reboot, and now has {up[address]}"
    return ""
