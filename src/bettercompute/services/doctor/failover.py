"""Checks of failover. See docs/storage/failover.md.

In a failover, the VMs of an offline host restart on other hosts of their storage pool. The host is fenced first, which
means that the pool refuses its access. A brake is a reason why a VM's failover waits. It is a fault unless the failover
waits on purpose.
"""

from __future__ import annotations

from collections import Counter

from bettercompute.services.doctor.finding import DoctorContext, Finding, count_of, failed, ok, warning
from bettercompute.services.storage import brakes, spare
from bettercompute.services.storage.fences import pool_statuses
from bettercompute.store import fences, nodes, pools
from bettercompute.store.database import Queries
from bettercompute.store.doctor import AffectedNode
from bettercompute.workflows.fence import Stage

__all__: list[str] = []


async def check_fences(context: DoctorContext) -> Finding:
    """Whether hosts are fenced, and whether VMs are down because a failover cannot go on."""
    database = context.database
    blocked = await brakes.list_blocked_failovers(database)
    if faults := [failover for failover in blocked if failover.is_fault]:
        about = {(fault.node_id, fault.brake): f"{fault.brake}: {fault.message}" for fault in faults}
        return failed(
            f"pooled VMs that cannot restart: {_count_by_brake(faults)}",
            cure="`pools fences` says what each waits for, and docs/storage/failover.md what to do about it",
            nodes=[AffectedNode(node_id=node_id, about=text) for (node_id, _), text in about.items()],
        )
    suffix = f"; VMs whose failover holds back: {_count_by_brake(blocked)}" if blocked else ""
    fenced = []
    # A fence in the stage `LOOKING` has been requested, but is not confirmed.
    confirmed = [fence for fence in await fences.list_unlifted(database) if fence.state is not Stage.LOOKING]
    for node_id in sorted({fence.node_id for fence in confirmed}):
        workflow = await fences.find_running_workflow(database, node_id)
        if workflow is not None and await nodes.get(database, node_id=node_id) is not None:
            fenced.append(AffectedNode(node_id=node_id, about=workflow.message))
    if fenced:
        fix = "bring the host back, which lifts its fence, and run `capacity enable`; or run `nodes forget`"
        return warning(f"{count_of(fenced)} fenced from a storage pool{suffix}", cure=fix, nodes=fenced)
    if older := await _older_hosts(database):
        problem = f"{count_of(older)} whose VMs' IP addresses may be in use twice after a failover{suffix}"
        return warning(problem, cure="upgrade bcd there; until then, switch a fenced host off", nodes=older)
    return ok(f"no host is fenced from a storage pool{suffix}")


async def _older_hosts(queries: Queries) -> list[AffectedNode]:
    """Return the hosts with failover whose bcd cannot keep guests isolated.

    When bcd 0.4.0 restarts or comes back online, it reconnects its isolated guests before it learns of a fence.
    """
    found = {}
    for host in await pools.hosts(queries):
        statuses = await pool_statuses(queries, host.node_id) if host.failover else ()
        if any(status.name == host.pool and not status.isolates for status in statuses):
            found[host.node_id] = AffectedNode(node_id=host.node_id, about=f"in pool {host.pool}")
    return list(found.values())


def _count_by_brake(blocked: list[brakes.BlockedFailover]) -> str:
    counts = Counter(failover.brake for failover in blocked)
    return ", ".join(f"{brake} {count}" for brake, count in counts.most_common())


async def check_failover_capacity(context: DoctorContext) -> Finding:
    """Whether each pool with failover has the capacity to lose any one host."""
    short = [
        AffectedNode(node_id=node_id, about=f"VMs that would wait: {len(reasons)}; {reasons[0]}")
        for node_id, reasons in (await spare.find_failover_shortfalls(context.database)).items()
    ]
    if not short:
        return ok("every pool with failover has the capacity to lose a host")
    return warning(
        f"{count_of(short)} with pooled VMs that would not all fit on the pool's other hosts",
        cure="add a host to the pool with `capacity pool`, or migrate or delete VMs",
        nodes=sorted(short, key=lambda node: node.node_id),
    )
