"""Hold back a rollout's reboots and scripts for Ceph's sake. See docs/vms/patching-hosts.md.

`rollouts.ceph_servers` decides for the servers of a pool. Its hosts wait only while none of them reaches it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from bettercompute.rollouts import ceph_servers
from bettercompute.rollouts.ceph_servers import PoolHealth
from bettercompute.rollouts.workflows import WorkflowType
from bettercompute.services.storage import colocation
from bettercompute.store import pool_health, pools, resource_losses, rollout_watch
from bettercompute.store.database import Transaction
from bettercompute.store.rollouts import ReadyNode, RunningNode, StoredRollout

__all__: list[str] = []

# How often a pool's status is requested while a rollout waits for it.
_STATUS_EVERY_MS: Final = 20_000


def may_reboot(rollout: StoredRollout) -> bool:
    """Return whether a rollout reboots its nodes, awaits their reboots, or has seen its script reboot one."""
    if rollout.reboots_since_ms is not None:
        return True
    return ceph_servers.may_reboot(rollout.kind, drains=rollout.type == WorkflowType.DRAIN, watch_ms=rollout.watch_ms)


def waits_for_ceph(rollout: StoredRollout) -> bool:
    """Return whether any of a rollout's nodes can have to wait for Ceph.

    Only its result tells whether a script reboots its node, and that is too late to check Ceph.
    """
    return may_reboot(rollout) or (rollout.watch_ms > 0 and ceph_servers.reports_reboots(rollout.kind))


async def hold_back(
    transaction: Transaction,
    rollout: StoredRollout,
    nodes: Sequence[ReadyNode | RunningNode],
    *,
    reboots_now: bool,
    slots: int = 1,
) -> dict[str, str]:
    """Return by node id why these nodes must wait for Ceph. The first `slots` of the others may go on.

    With `reboots_now`, the caller sends their commands in this transaction, and all rollouts then wait for them.
    """
    if not waits_for_ceph(rollout) or not (listed := await pool_health.list_all(transaction)):
        return {}
    offline = [node.subject for node in await rollout_watch.offline(transaction, rollout)]
    addresses = await _addresses_of(transaction, [*offline, *(node.subject for node in nodes)])
    # A script that may never reboot must not stall on every node because a pool's servers are unknown.
    only_known = rollout.ignores_ceph or not may_reboot(rollout)
    served = {
        node_id: [pool for pool in listed if ceph_servers.may_serve(pool, own, only_known=only_known)]
        for node_id, own in addresses.items()
    }
    # This needs no status, so it also protects a rollout that ignores Ceph's health.
    why_by_pool = {
        pool.name: f"its Ceph server {node_id} has disconnected after its reboot"
        for node_id in offline
        for pool in served[node_id]
    }
    in_outage = await _hosts_of_down_pools(transaction, rollout)
    held = {}
    for node in nodes:
        if node.subject in in_outage:
            held[node.subject] = f"pool {in_outage[node.subject]}: none of its hosts reaches it"
            continue
        for pool in served[node.subject]:
            if pool.name not in why_by_pool:
                why_by_pool[pool.name] = await _why_wait(transaction, rollout, pool)
        if blocking := next((pool.name for pool in served[node.subject] if why_by_pool[pool.name]), ""):
            held[node.subject] = f"pool {blocking}: {why_by_pool[blocking]}"
            continue
        for pool in served[node.subject]:
            why_by_pool[pool.name] = "another of its Ceph servers goes first"
            if reboots_now:
                await pool_health.set_rebooting(
                    transaction, pool.name, workflow_id=node.workflow_id, addresses=addresses[node.subject]
                )
        slots -= 1
        if not slots:
            break
    return held


async def _hosts_of_down_pools(transaction: Transaction, rollout: StoredRollout) -> dict[str, str]:
    """Return the hosts whose pool has gone down during the rollout, with that pool. They could not show new harm.

    An outage from before the rollout holds nothing, because the rollout may be its fix.
    """
    if rollout.ignores_ceph:
        return {}
    down_pools = (await resource_losses.during(transaction, rollout)).down_pools
    return {host.node_id: name for name in sorted(down_pools) for host in await pools.hosts(transaction, pool=name)}


async def _addresses_of(transaction: Transaction, node_ids: Sequence[str]) -> dict[str, list[str]]:
    """Return for each node the IP addresses at which it may run a monitor or an OSD."""
    addresses = await colocation.addresses_of(transaction, node_ids)
    for node_id, address in await pool_health.host_addresses(transaction, node_ids):
        addresses[node_id].append(address)
    return addresses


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
