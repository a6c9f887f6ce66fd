"""An admin's requests: add, change and remove pools, and let hosts use them. See docs/storage/pools.md.

A *pool* is a Ceph pool that stores VMs' disks, and its *agents* are the nodes that run commands against Ceph. A *fence*
makes Ceph refuse a host's IP address, so that the host's VMs can restart elsewhere (failover).
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from ipaddress import ip_address
from typing import Any, Final

from bettercompute.pki.identity import is_name
from bettercompute.protocol.failover_times import WAIT_MS_MAX, WAIT_MS_MIN
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.services.secrets import pool_keys
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.services.storage import colocation, disks
from bettercompute.store import catalog, fences, pool_disks, pool_probes, pools
from bettercompute.store.database import Queries, Transaction
from bettercompute.text.quantities import format_duration, format_size
from bettercompute.text.quoting import shown

__all__: list[str] = []

_POOLS_MAX: Final = 100
# The name of a Ceph pool is restricted, because it becomes part of Ceph's grants and of QEMU's options.
_CEPH_POOL: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


async def add(
    context: ServiceContext,
    transaction: Transaction,
    name: str,
    *,
    ceph_pool: str,
    agents: Sequence[str],
    size_bytes: int,
    failover: bool,
    secrets: SecretStore,
    asked_by: str,
    writeback: bool = False,
    shared_limits: bool = False,
    failover_wait_ms: int | None = None,
) -> None:
    """Add a pool.

    It replaces a pool of the same name that no agent has reached yet, so that a mistake is easy to correct.
    """
    if not is_name(name) or name in {"none", "local"}:
        fix = "use up to 63 letters, digits and hyphens, other than the words none and local"
        raise refuse(Reason.BAD_REQUEST, f"{shown(name)} cannot name a pool", fix=fix)
    if not _CEPH_POOL.fullmatch(ceph_pool):
        fix = "use one whose name has up to 63 letters, digits, dots, hyphens and underscores"
        raise refuse(Reason.BAD_REQUEST, f"the Ceph pool {shown(ceph_pool)} cannot be used", fix=fix)
    await pools.lock_settings(transaction)
    agents = await _checked_agents(transaction, agents, name=name, ceph_pool=ceph_pool)
    addresses = await _lock_and_queue_hosts(transaction, name)
    settings: dict[str, Any] = {
        "ceph_pool": ceph_pool,
        "agents": agents,
        "size_bytes": size_bytes,
        "failover": failover,
        "writeback": writeback,
        "shared_limits": shared_limits,
    }
    if failover_wait_ms is not None:
        settings["failover_wait_ms"] = _checked_wait(failover_wait_ms)
    # A pool has an `fsid`, its Ceph cluster's id, once an agent has reached it.
    if (old := await pools.lock(transaction, name)) is not None and old.fsid:
        # Repeating the request with the same settings changes nothing.
        current, requested = replace(old, agents=list(old.agents)), replace(old, **settings)
        if current == requested:
            return
        fix = f"choose another name, or run `better-compute pools set {name}`"
        raise conflict(Code.NAME_TAKEN, f"a different pool is already named {name}", fix)
    if old is not None:
        await pools.delete(transaction, name)
    if len(await pools.list_all(transaction)) >= _POOLS_MAX:
        raise conflict(Code.LIMIT_REACHED, f"there are {_POOLS_MAX} pools, which is the limit", "remove one")
    # The public key with which agents encrypt the pool's Ceph keys.
    seal_to = await pool_keys.create(transaction, secrets, pool=name)
    await pools.insert(transaction, name, seal_to=seal_to, created_by=asked_by, **settings)
    for node_id, address in addresses.items():
        await pools.put_host(transaction, name, node_id=node_id, address=address)
    await context.record(transaction, actor=asked_by, action="pool.add", target=f"pool/{name}", details=settings)


async def change(
    context: ServiceContext,
    transaction: Transaction,
    name: str,
    *,
    agents: Sequence[str] | None,
    size_bytes: int | None,
    failover: bool | None,
    asked_by: str,
    writeback: bool | None = None,
    shared_limits: bool | None = None,
    failover_wait_ms: int | None = None,
) -> None:
    """Change a pool's settings. A setting that is None stays as it is."""
    await pools.lock_settings(transaction)
    pool = await disks.find(transaction, name)
    await _lock_and_queue_hosts(transaction, name)
    await pools.lock(transaction, name)
    if agents is not None:
        agents = await _checked_agents(transaction, agents, name=name, ceph_pool=pool.ceph_pool)
    sold_bytes = (await pools.get_provisioned(transaction, name)).sold_bytes
    if size_bytes is not None and size_bytes < min(sold_bytes, pool.size_bytes):
        problem = f"the disks of the pool {name} have {format_size(sold_bytes)}"
        raise conflict(Code.IN_USE, problem, "give at least that size, or delete some first")
    settings: dict[str, Any] = {"agents": agents, "size_bytes": size_bytes, "failover": failover}
    settings |= {"writeback": writeback, "shared_limits": shared_limits}
    if failover_wait_ms is not None:
        settings["failover_wait_ms"] = _checked_wait(failover_wait_ms)
    enables_failover = failover and not pool.failover
    if enables_failover:
        await _check_none_offline(transaction, name)
    await pools.configure(transaction, name, **settings)
    removes_agent = any(agent not in agents for agent in pool.agents) if agents else False
    if enables_failover or removes_agent:
        await _check_failover(transaction, name)
    details = {key: value for key, value in settings.items() if value is not None}
    await context.record(transaction, actor=asked_by, action="pool.set", target=f"pool/{name}", details=details)


async def remove(context: ServiceContext, transaction: Transaction, name: str, *, asked_by: str) -> None:
    """Forget a pool that has no disk and no fence. Nothing changes in Ceph."""
    await catalog.lock(transaction)
    await pools.lock_settings(transaction)
    await disks.find(transaction, name)  # refuses an unknown pool
    await _lock_and_queue_hosts(transaction, name)
    await pools.lock(transaction, name)
    sold = await pools.get_provisioned(transaction, name)
    if sold.disks:
        problem = f"the pool {name} has {sold.disks:,} disk{'s' * (sold.disks > 1)}"
        raise conflict(Code.IN_USE, problem, "first delete its instances and volumes, or migrate them")
    if sold.deleted_bytes:
        raise conflict(Code.IN_USE, f"the pool {name} keeps deleted disks for a day", "wait until they are gone")
    if plan := next((plan for plan in await catalog.plans(transaction) if plan.pool == name), None):
        fix = f"first run `better-compute plans set {plan.name} --pool none`"
        raise conflict(Code.IN_USE, f"plan {plan.name} sells the pool {name}", fix)
    if fenced := await pools.list_fenced_nodes(transaction, name):
        raise conflict(Code.IN_USE, f"{fenced[0]} is fenced from the pool {name}", "wait until that fence is lifted")
    await pools.delete(transaction, name)
    await pool_keys.delete(transaction, pool=name)
    await context.record(transaction, actor=asked_by, action="pool.remove", target=f"pool/{name}")


async def set_host(
    context: ServiceContext, transaction: Transaction, node_id: str, name: str, *, address: str | None, asked_by: str
) -> None:
    """Let a host use a pool from an IP address. If `address` is None, remove the host from the pool."""
    address = None if address is None else _checked_address(address)
    await pools.lock_settings(transaction)
    await disks.find(transaction, name)
    if await room.lock_host(transaction, node_id) is None:
        fix = f"first run `better-compute capacity enable {node_id}`"
        raise conflict(Code.HOST_UNSUITABLE, f"{node_id} is not a host of instances", fix)
    memberships = await pools.hosts(transaction, node_id=node_id)
    address_by_pool = {membership.pool: membership.address for membership in memberships}
    if address == address_by_pool.get(name):
        return
    await _check_fences(transaction, node_id, name, address, is_member=name in address_by_pool)
    if await _has_keys(transaction, node_id, name):
        problem = f"{node_id} has keys to disks of the pool {name}, which work only from its present IP address"
        raise conflict(Code.IN_USE, problem, "first migrate or delete those instances")
    if address is None:
        await pools.delete_host(transaction, name, node_id=node_id)
    else:
        holders = await pools.address_holders(transaction, address)
        if other := next((holder for holder in holders if holder != node_id), ""):
            problem = f"{address} belongs to {other}, and a fence of one host would block both"
            raise conflict(Code.ADDRESS_TAKEN, problem, "give each host an IP address of its own")
        await pools.put_host(transaction, name, node_id=node_id, address=address)
        await _check_failover(transaction, name, node_id=node_id)
    await pool_probes.request_pool_status(transaction, name)
    await context.record(
        transaction,
        actor=asked_by,
        action="capacity.pool",
        target=f"node/{node_id}",
        details={"pool": name, "address": address},
        node_ids=[node_id],
    )


async def _check_fences(queries: Queries, node_id: str, name: str, address: str | None, *, is_member: bool) -> None:
    """Refuse a change of a host's pool address that conflicts with an open fence.

    A fence outlasts `nodes forget`. It can be lifted only for a machine that takes both the fenced host's name and its
    IP address. A machine with only the name would confirm that the guests are off, although they may still run at the
    old address.
    """
    open_fences = await fences.list_unlifted(queries)
    own = [fence for fence in open_fences if fence.node_id == node_id]
    # A fence that an earlier, forgotten host of the same name has left in this pool.
    inherited = None if is_member else next((fence for fence in own if fence.pool == name), None)
    if inherited is not None and inherited.address != address:
        problem = f"an earlier host named {node_id} is fenced at {inherited.address}"
        fix = f"join this machine under another name, or, if that one is wiped or destroyed, use {inherited.address}"
        raise conflict(Code.WRONG_STATE, problem, fix)
    if own and inherited is None:
        raise conflict(Code.WRONG_STATE, f"{node_id} is fenced, or about to be", "wait until that fence is lifted")
    # Another host that is fenced at this address. It has been forgotten if it belongs to no pool any more.
    other = next((fence.node_id for fence in open_fences if fence.address == address and fence.node_id != node_id), "")
    if other and not await pools.hosts(queries, node_id=other):
        problem = f"Ceph refuses {address}, because the forgotten host {other} is fenced and may still have disks open"
        fix = f"use another IP address, or, if that machine is wiped or destroyed, join this one under the name {other}"
        raise conflict(Code.ADDRESS_TAKEN, problem, fix)


async def _check_none_offline(queries: Queries, name: str) -> None:
    """Refuse to enable failover while a host with disks in the pool is offline.

    That host cannot learn that it must now disconnect its guests before they restart elsewhere.
    """
    for host in await pools.hosts(queries):
        if host.pool == name and not host.connected and await _has_keys(queries, host.node_id, name):
            problem = f"{host.node_id} is offline, and its VMs may still answer at their IP addresses"
            fix = f"wait for it, or switch it off and run `better-compute capacity lost {host.node_id}`"
            raise conflict(Code.HOST_OFFLINE, problem, fix)


async def _has_keys(queries: Queries, node_id: str, name: str) -> bool:
    """Return whether a disk of the pool is attached to the host, which then has a Ceph key for it."""
    attachments = await pool_disks.attachments(queries, node_id=node_id)
    attached_disks = await pool_disks.get_many(queries, {attachment.disk_id for attachment in attachments})
    return any(disk.pool == name for disk in attached_disks)


async def _check_failover(queries: Queries, name: str, *, node_id: str | None = None) -> None:
    """Refuse a change that leaves a pool with a host that could not be fenced."""
    hosts = await pools.hosts(queries, pool=name, node_id=node_id)
    if obstacle := await colocation.find_failover_obstacle(queries, hosts):
        problem, fix = obstacle
        raise conflict(Code.HOST_UNSUITABLE, problem, fix)


def _checked_wait(wait_ms: int) -> int:
    if not WAIT_MS_MIN <= wait_ms <= WAIT_MS_MAX:
        fix = f"choose one from {format_duration(WAIT_MS_MIN)} to {format_duration(WAIT_MS_MAX)}"
        raise refuse(Reason.BAD_REQUEST, f"the failover wait cannot be {format_duration(wait_ms)}", fix=fix)
    return wait_ms


def _checked_address(text: str) -> str:
    """Return the canonical form of an IP address, because hosts' addresses are compared as texts."""
    try:
        address = ip_address(text.strip())
    except ValueError:
        address = None
    is_mapped = getattr(address, "ipv4_mapped", None) is not None
    if address is None or address.is_unspecified or address.is_multicast or is_mapped or "%" in text:
        fix = "give the one from which it reaches Ceph, such as 10.0.9.11"
        raise refuse(Reason.BAD_REQUEST, f"{shown(text)} is not an IP address of a host", fix=fix)
    return str(address)


async def _checked_agents(queries: Queries, node_ids: Sequence[str], *, name: str, ceph_pool: str) -> list[str]:
    """Return a pool's agents without duplicates. Refuse other nodes, and a second pool on the same Ceph pool."""
    storage_agents = set(await pools.get_connected_by_agent(queries, others=node_ids))  # connected or not
    if unknown := [node_id for node_id in node_ids if node_id not in storage_agents]:
        fix = "join a node with a token from `better-compute join-tokens create --role storage`"
        raise refuse(Reason.BAD_REQUEST, f"{shown(unknown[0])} is not a storage agent", fix=fix)
    for other in await pools.list_all(queries):
        if other.name != name and other.ceph_pool == ceph_pool and not set(other.agents).isdisjoint(node_ids):
            raise conflict(Code.IN_USE, f"the Ceph pool {ceph_pool} is already the pool {other.name}", "use that one")
    return list(dict.fromkeys(node_ids))


async def _lock_and_queue_hosts(transaction: Transaction, name: str) -> dict[str, str]:
    """Lock a pool's hosts, queue them for the controller to update their specs, and return their IP addresses."""
    addresses = {host.node_id: host.address for host in await pools.hosts(transaction, pool=name)}
    await room.mark(transaction, list(addresses))
    return addresses
