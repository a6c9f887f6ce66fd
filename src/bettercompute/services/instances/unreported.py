"""Whether a restored database knows enough about an instance to change it.

The spec with the newer timestamp wins. Changing a stale row would therefore overwrite all changes that only the host
still knows. See docs/operate/recovery.md.
"""

from __future__ import annotations

from bettercompute.errors import Refused
from bettercompute.protocol.messages import INSTANCE_STATE_DELETED
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.store import instances, recovery
from bettercompute.store.database import Queries
from bettercompute.store.instances import OUT_OF_STEP, Instance

__all__: list[str] = []


async def find_unreported_host(queries: Queries, instance: Instance) -> str:
    """Return a host that has yet to report what became of an instance. Empty: there is none."""
    # `outdated`: the instance's host has not reported it since the restore.
    if not instance.outdated:
        return ""
    # The instance has left its last known host, so any host may have it.
    if instance.awaits_host:
        return await recovery.find_host_without_report(queries)
    spec = instance.entry
    host = await instances.host(queries, instance.node_id, condition=OUT_OF_STEP)
    # `unreported_after_ms` is the time of the host's last report before the restore, or None once a later report has
    # been stored completely. `statement` is its newest verified report, and `problem` is set if it is out of sync.
    if host is None or host.unreported_after_ms is None:
        return ""
    # Do not wait for a reported spec that the control plane has refused. Fixing that takes a request, which waiting
    # would block.
    host_has_newer_spec = host.statement is not None and any(
        status.changed_at_ms > spec.changed_at_ms and not (status.HasField("spec") and host.problem)
        for status in host.statement.instances
        if status.allocation_id == spec.allocation_id
    )
    is_stored_report_old = host.reported_at_ms <= host.unreported_after_ms
    return instance.node_id if host_has_newer_spec or is_stored_report_old else ""


async def check_hosts_have_reported(queries: Queries, instance: Instance) -> None:
    """Refuse while a host has yet to report what became of an instance."""
    if node_id := await find_unreported_host(queries, instance):
        raise refusal(instance.entry.name, node_id=node_id)


def refusal(name: str, *, node_id: str) -> Refused:
    """Return the refusal of a request that waits for a host's report."""
    problem = f"the database was restored, and {node_id} has not reported what it knows of instance {name}"
    fix = f"wait until it has, or, if the machine is off, run `better-compute capacity lost {node_id}`"
    return conflict(Code.DATABASE_RESTORED, problem, fix)


async def check_not_elsewhere(queries: Queries, instance: Instance) -> None:
    """Refuse while another host reports an instance on an allocation that a restored database has forgotten."""
    if not await recovery.has_unreported_host(queries):
        return
    # The reports of out-of-sync hosts that mention this instance.
    for report in await instances.refused_reports(queries, naming=instance.instance_id):
        for status in report.instances:
            has_instance = status.instance_id == instance.instance_id and status.state != INSTANCE_STATE_DELETED
            if has_instance and not await instances.has_allocation(queries, status.allocation_id):
                problem = f"the database was restored, and {report.node_id} has instance {instance.entry.name} too"
                fix = f"`better-compute nodes show {report.node_id}` says how to settle that"
                raise conflict(Code.DATABASE_RESTORED, problem, fix)
