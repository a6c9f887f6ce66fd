"""Checks of storage pools. See docs/storage/pools.md.

A pool is Ceph storage that several hosts share. Its *agents* are the nodes that run its Ceph commands, such as creating
a disk or fencing a host.
"""

from __future__ import annotations

import re
from typing import Final

from bettercompute.protocol.kinds import HOUR_MS
from bettercompute.services.doctor.finding import DoctorContext, Finding, failed, ok, warning
from bettercompute.services.storage import agents, checks, colocation
from bettercompute.store import pool_disks, pools
from bettercompute.text.quantities import format_size

__all__: list[str] = []

_NO_POOLS: Final = "there are no storage pools"
# The first release of each series that fixes CVE-2025-30156. Older series have none, and newer ones all have the fix.
_FIRST_FIXED_VERSIONS: Final = ((19, 2, 6), (20, 2, 4))
_TAKEN_PERCENT_MAX: Final = 90
# An agent removes a deleted disk after a day.
_DELETED_HOURS_MAX: Final = 26
_ADD_SPACE: Final = "add OSDs, or raise the Ceph pool's quota if it has one"


async def check_agents(context: DoctorContext) -> Finding:
    """Whether every pool has an agent that carries out its commands."""
    found = await pools.list_all(context.database)
    connected = await pools.get_connected_by_agent(context.database)
    first_warning: Finding | None = None  # reported only if no pool fails
    for pool in found:
        run_check = f"`better-compute pools check {pool.name}` says what is wrong"
        offline = [node_id for node_id in pool.agents if not connected.get(node_id)]
        if len(offline) == len(pool.agents):
            problem = f"{agents.describe_no_agent_connected(pool)}, so no disk is made and no host is fenced"
            return failed(
                problem, cure=f"start one, or name another with `better-compute pools set {pool.name} --agent`"
            )
        if pool.unscanned:  # a restored database has not yet adopted the agents' records of the disks
            problem = f"the database was restored, so no disk of the pool {pool.name} changes"
            return failed(problem, cure=f"run `better-compute pools scan {pool.name}`")
        if pool.problem:
            return failed(f"the pool {pool.name} cannot be read: {pool.problem}", cure=run_check)
        for disk in await pool_disks.list_unconfirmed(context.database, pool.name, at_most=1):
            if disk.problem:
                first_warning = first_warning or warning(
                    f"disk {disk.disk_id} of the pool {pool.name} waits: {disk.problem}", cure=run_check
                )
        if offline:
            first_warning = first_warning or warning(f"the storage agent {offline[0]} is offline", cure="start its bcd")
    if obstacle := await colocation.find_failover_obstacle(context.database, await pools.hosts(context.database)):
        problem, fix = obstacle
        return failed(problem, cure=fix)
    return first_warning or ok("every pool has a connected agent" if found else _NO_POOLS)


async def check_space(context: DoctorContext) -> Finding:
    """Whether every pool has free space for writes and for new disks."""
    found = await pools.list_all(context.database)
    fullest_first = sorted(found, key=lambda pool: (pool.fullness != "full", pool.fullness != "nearfull"))
    for pool in fullest_first:
        taken_bytes = (await pools.get_provisioned(context.database, pool.name)).taken_bytes
        if pool.fullness == "full":
            return failed(f"the pool {pool.name} is full, so its guests' writes wait", cure=_ADD_SPACE)
        if pool.fullness == "nearfull":
            return warning(
                f"the pool {pool.name} is nearly full, and sells nothing", cure=f"{_ADD_SPACE}, or delete disks"
            )
        if taken_bytes * 100 > pool.size_bytes * _TAKEN_PERCENT_MAX:
            problem = (
                f"{format_size(taken_bytes)} of the {format_size(pool.size_bytes)} of the pool {pool.name} are taken"
            )
            return warning(problem, cure=f"if Ceph has the space, run `better-compute pools set {pool.name} --size`")
    for pool in found:
        age_ms = _DELETED_HOURS_MAX * HOUR_MS
        if disk_id := await pool_disks.find_oldest_deleted(context.database, pool.name, age_ms=age_ms):
            return warning(
                f"disk {disk_id} of the pool {pool.name} was deleted over {_DELETED_HOURS_MAX} hours ago, and "
                "still takes space",
                cure=f"flatten or remove the clones that `rbd children --all {pool.ceph_pool}/bc-{disk_id}` lists; "
                "if there are none, the storage agent's log says why the disk stays",
            )
    return ok("every pool has free space" if found else _NO_POOLS)


async def check_keys(context: DoctorContext) -> Finding:
    """Whether Ceph is new enough that a host's Ceph key cannot be used to gain administrator rights."""
    found = await pools.list_all(context.database)
    for pool in found:
        if pool.ceph_version and not has_key_fix(pool.ceph_version):
            return warning(
                f"the pool {pool.name} runs on Ceph {pool.ceph_version}, where root on a host can take over the whole "
                "cluster (CVE-2025-30156)",
                cure="upgrade Ceph to 19.2.6, 20.2.4 or later, then rotate the keys as "
                f"docs/storage/keys.md says, those of VMs only with `better-compute pools rotate-keys {pool.name}`",
            )
    return ok("every pool runs on a Ceph that can fix CVE-2025-30156" if found else _NO_POOLS)


async def check_last_check(context: DoctorContext) -> Finding:
    """Whether every pool passed its last `pools check`, which tests the permissions of a host's Ceph key."""
    found = await pools.list_all(context.database)
    first_warning: Finding | None = None  # reported only if no pool fails
    for pool in found:
        for fault in (await checks.faults(context.database, [pool]))[pool.name]:
            problem = f"the last check of the pool {pool.name} says on {fault.node_id}: {fault.message}"
            fix = f"after a change, run `better-compute pools check {pool.name}`"
            if fault.outcome == "failed":
                return failed(problem, cure=fix)
            first_warning = first_warning or warning(problem, cure=fix)
    return first_warning or ok("no pool's last check has found a fault" if found else _NO_POOLS)


def has_key_fix(version: str) -> bool:
    """Return whether a release of Ceph has the fix of CVE-2025-30156."""
    numbers = tuple(map(int, re.findall(r"[0-9]{1,9}", version)[:3]))
    if numbers >= _FIRST_FIXED_VERSIONS[-1]:
        return True
    fixes_in_same_series = [fixed for fixed in _FIRST_FIXED_VERSIONS if fixed[:1] == numbers[:1]]
    return any(numbers >= fixed for fixed in fixes_in_same_series)
