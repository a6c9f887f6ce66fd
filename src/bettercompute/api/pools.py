"""`/v1/pools`: storage pools, and the hosts that use them. See docs/storage/pools.md.

A pool's agents and host addresses determine who gets the keys to its disks, so all changes need an administrator.

A pool is a Ceph pool that holds the disks of instances. Its agents are the storage daemons that manage those disks. A
check has each agent and host try the pool, and its results are called findings.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated, Final

from fastapi import APIRouter, Path, Query

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.id_prefixes import ScopedNodeId
from bettercompute.api.idempotent import Once
from bettercompute.api.paging import PAGE_ROWS, Limit, Page, next_cursor
from bettercompute.errors import Unavailable
from bettercompute.models.fields import Id
from bettercompute.models.pools import (
    HostPoolRequest,
    PoolAgentShape,
    PoolChange,
    PoolCheckShape,
    PoolFindingShape,
    PoolHostShape,
    PoolRequest,
    PoolShape,
)
from bettercompute.models.times import rfc3339
from bettercompute.services.storage import checks, disks, probes, settings
from bettercompute.store import pool_disks, pools
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.pools import Pool, PoolHost

__all__: list[str] = []

router = APIRouter(prefix="/v1", tags=["pools"])

_Name = Annotated[Id, Path(description="The name that the pool was added with.")]
_PROBLEMS_MAX: Final = 5


@router.get("/pools")
async def list_pools(
    context: Context,
    _: callers.Viewer,
    after: Annotated[Id | None, Query(description="The previous page's `next`.")] = None,
    limit: Limit = PAGE_ROWS,
) -> Page[PoolShape]:
    """List storage pools by name."""
    after_cursor = [pool for pool in await pools.list_all(context.database) if pool.name > (after or "")]
    page = await _shapes(context.database, after_cursor[:limit])
    return Page(items=page, next=next_cursor(page, limit, lambda last: last.name))


@router.post("/pools", status_code=201)
async def add_pool(request: PoolRequest, context: Context, caller: callers.Admin, once: Once) -> PoolShape:
    """Add a pool, and begin its check. It sells disks once an agent has reached it."""
    if (secrets := context.secrets) is None:
        raise Unavailable("this api process stores no secrets, which the keys of pools are: use another")

    async def work(transaction: Transaction) -> PoolShape:
        await settings.add(context, transaction, **request.model_dump(), secrets=secrets, asked_by=caller.name)
        await checks.begin(context, transaction, request.name, asked_by=caller.name)
        return await _shape(transaction, await disks.find(transaction, request.name))

    return await once(PoolShape, work)


@router.get("/pools/{name}")
async def get_pool(name: _Name, context: Context, _: callers.Viewer) -> PoolShape:
    """Show a pool with its agents and hosts."""
    return await _shape(context.database, await disks.find(context.database, name))


@router.patch("/pools/{name}")
async def change_pool(
    name: _Name, request: PoolChange, context: Context, caller: callers.Admin, once: Once
) -> PoolShape:
    """Change a pool's settings."""

    async def work(transaction: Transaction) -> PoolShape:
        await settings.change(context, transaction, name, **request.model_dump(), asked_by=caller.name)
        return await _shape(transaction, await disks.find(transaction, name))

    return await once(PoolShape, work)


@router.delete("/pools/{name}", status_code=204)
async def remove_pool(name: _Name, context: Context, caller: callers.Admin) -> None:
    """Forget a pool that has no disk. Nothing changes in Ceph."""
    await context.database.retrying(partial(settings.remove, context, name=name, asked_by=caller.name))


@router.post("/pools/{name}/check")
async def check_pool(name: _Name, context: Context, caller: callers.Admin, once: Once) -> PoolCheckShape:
    """Have each agent and host try the pool with images of its own. A `GET` of this path has the findings."""

    async def work(transaction: Transaction) -> PoolCheckShape:
        await probes.rerun_with_new_keys(transaction, (await disks.find(transaction, name)).name)
        await checks.begin(context, transaction, name, asked_by=caller.name)
        await context.record(transaction, actor=caller.name, action="pool.check", target=f"pool/{name}")
        return await _check_shape(transaction, name)

    return await once(PoolCheckShape, work)


@router.get("/pools/{name}/check")
async def get_pool_check(name: _Name, context: Context, _: callers.Viewer) -> PoolCheckShape:
    """Show what the last check has found."""
    return await _check_shape(context.database, name)


@router.post("/capacity/{node_id}/pools")
async def set_host_pool(
    node_id: ScopedNodeId, request: HostPoolRequest, context: Context, caller: callers.Admin, once: Once
) -> PoolHostShape:
    """Let a host use a pool from an IP address that no other host has."""

    async def work(transaction: Transaction) -> PoolHostShape:
        await settings.set_host(
            context, transaction, node_id, request.pool, address=request.address, asked_by=caller.name
        )
        [host] = await pools.hosts(transaction, pool=request.pool, node_id=node_id)
        return _host_shape(host)

    return await once(PoolHostShape, work)


@router.delete("/capacity/{node_id}/pools/{name}", status_code=204)
async def remove_host_pool(node_id: ScopedNodeId, name: _Name, context: Context, caller: callers.Admin) -> None:
    """Take a pool away from a host that has none of its disks."""
    work = partial(settings.set_host, context, node_id=node_id, name=name, address=None, asked_by=caller.name)
    await context.database.retrying(work)


async def _check_shape(queries: Queries, name: str) -> PoolCheckShape:
    done, found = await checks.findings(queries, await disks.find(queries, name))
    return PoolCheckShape(done=done, findings=[PoolFindingShape(**finding._asdict()) for finding in found])


async def _shape(queries: Queries, pool: Pool) -> PoolShape:
    return (await _shapes(queries, [pool]))[0]


async def _shapes(queries: Queries, page: list[Pool]) -> list[PoolShape]:
    names = [pool.name for pool in page]
    is_connected_by_agent = await pools.get_connected_by_agent(queries)
    hosts = await pools.hosts(queries)
    provisioned = await pools.get_provisioned_by_pool(queries, names)
    failures_and_warnings = await checks.faults(queries, page)
    # A disk is unconfirmed until an agent has confirmed its last change.
    unconfirmed_disks = await pool_disks.list_unconfirmed(queries, *names, at_most=_PROBLEMS_MAX)
    problem_disks = [disk for disk in unconfirmed_disks if disk.problem]
    shapes = []
    for pool in page:
        problems = [
            pool.problem,
            *(f"disk {disk.disk_id}: {disk.problem}" for disk in problem_disks if disk.pool == pool.name),
        ]
        if pool.unscanned:  # a restored database has not adopted the agents' records of the disks yet
            problems.insert(0, f"the database was restored: run `better-compute pools scan {pool.name}`")
        shape = PoolShape(
            name=pool.name,
            ceph_pool=pool.ceph_pool,
            agents=[
                PoolAgentShape(node_id=node_id, connected=is_connected_by_agent.get(node_id, False))
                for node_id in pool.agents
            ],
            hosts=[_host_shape(host) for host in hosts if host.pool == pool.name],
            failover=pool.failover,
            failover_wait_ms=pool.failover_wait_ms,
            writeback=pool.writeback,
            shared_limits=pool.shared_limits,
            size_bytes=pool.size_bytes,
            **provisioned[pool.name]._asdict(),
            free_bytes=max(pool.size_bytes - provisioned[pool.name].taken_bytes, 0),
            cluster_id=pool.fsid or None,
            monitors=list(pool.monitors),
            ceph_version=pool.ceph_version,
            used_bytes=pool.used_bytes,
            available_bytes=pool.available_bytes,
            fullness=pool.fullness or "unknown",
            reported_at=rfc3339(pool.status_at_ms),
            problems=list(filter(None, problems)),
            findings=[PoolFindingShape(**finding._asdict()) for finding in failures_and_warnings[pool.name]],
            created_at=rfc3339(pool.created_at_ms),
        )
        shapes.append(shape)
    return shapes


def _host_shape(host: PoolHost) -> PoolHostShape:
    return PoolHostShape(
        pool=host.pool,
        node_id=host.node_id,
        address=host.address,
        connected=host.connected,
        fenced=bool(host.fence),  # the number of the fence that blocks the host from Ceph, or 0
    )
