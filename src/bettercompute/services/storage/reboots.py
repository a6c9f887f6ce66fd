"""Hold back a rollout's reboots of Ceph servers. `rollouts.ceph_servers` decides. See docs/vms/patching-hosts.md."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from bettercompute.rollouts import ceph_servers
from bettercompute.rollouts.ceph_servers import PoolHealth
from bettercompute.rollouts.workflows import WorkflowType
from bettercompute.services.storage import colocation
from bettercompute.store import pool_health, pools
from bettercompute.store.database import Transaction
from bettercompute.store.rollouts import ReadyNode, RunningNode, StoredRollout

__all__: list[str] = []

# How often a pool's status is requested while a rollout waits for it.
_STATUS_EVERY_MS: Final = 20_000


async def hold_back(
    transaction: Transaction, rollout: StoredRollout, nodes: Sequence[ReadyNode | RunningNode], *, reboots_now: bool
) -> dict[str, str]:
    """Return by node id why these nodes must wait for Ceph. The others may go on.

    With `reboots_now`, the caller sends their commands in this transaction, and all rollouts then wait for them.
    """
    if not ceph_servers.may_reboot(rollout.kind, drains=rollout.type == WorkflowType.DRAIN, watch_ms=rollout.watch_ms):
        return {}
    listed = await pool_health.list_all(transaction)
    if not listed:
        return {}
    addresses = await colocation.addresses_of(transaction, [node.subject for node in nodes])
    for host in await pools.hosts(transaction):
        if host.node_id in addresses:
            addresses[host.node_id].append(host.address)
    held = {}
    why_by_pool: dict[str, str] = {}
    for node in nodes:
        served = [
            pool
            for pool in listed
            if ceph_servers.may_serve(pool, addresses[node.subject], ignores_health=rollout.ignores_ceph)
        ]
        for pool in served:
            if pool.name not in why_by_pool:
                why_by_pool[pool.name] = await _why_wait(transaction, rollout, pool)
        if blocking := next((pool.name for pool in served if why_by_pool[pool.name]), ""):
            held[node.subject] = f"pool {blocking}: {why_by_pool[blocking]}"
            continue
        for pool in served:
            why_by_pool[pool.name] = "another of its Ceph servers goes first"
            if reboots_now:
                await pool_health.set_rebooting(transaction, pool.name, workflow_id=node.workflow_id)
    return held


async def _why_wait(transaction: Transaction, rollout: StoredRollout, unlocked: PoolHealth) -> str:
    """Return why no server of a pool may reboot. If one may, the pool is locked against other rollouts."""
    ignores_health, now_ms = rollout.ignores_ceph, rollout.now_ms
    if why := ceph_servers.why_wait(unlocked, ignores_health=ignores_health, now_ms=now_ms):
        if not unlocked.is_rebooting and unlocked.asked_at_ms < now_ms - _STATUS_EVERY_MS:
            await pool_health.request_status(transaction, unlocked.name)
        return why
    if (pool := await pool_health.try_lock(transaction, unlocked.name)) is None:
        return "its record is being changed"
    return ceph_servers.why_wait(pool, ignores_health=ignores_health, now_ms=now_ms)
