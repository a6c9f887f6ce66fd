"""Keep migrations away from a host on which arriving VMs crash or fail. See docs/vms/patching-hosts.md.

Such a host gets the condition `ArrivalsFail`, whoever has sent the VMs, and keeps it until an operator enables it.
The host still takes new VMs, because two customers can bring the condition about by crashing their own guests.
"""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute.capacity.room import ARRIVALS_FAIL
from bettercompute.rollouts import failing_vms
from bettercompute.store import conditions, controller_runs, instance_workflows
from bettercompute.store import failing_vms as stored_failing_vms
from bettercompute.store.database import Transaction

__all__: list[str] = []


async def judge_host(transaction: Transaction, node_id: str, *, failed_ids: Sequence[str]) -> None:
    """Set the condition of a locked host on which these instances have just failed, if too many arrivals have."""
    # Few failures follow a migration, and the count reads a day's workflows.
    if not failed_ids or not await instance_workflows.latest(transaction, failed_ids, workflow_type="move"):
        return
    since_ms = await controller_runs.now_ms(transaction) - failing_vms.TARGET_MS
    for condition in await conditions.of_node(transaction, node_id=node_id):
        if condition.type == ARRIVALS_FAIL:
            if condition.status == conditions.TRUE:
                return
            since_ms = max(since_ms, condition.changed_at_ms)  # an operator has cleared it then
    arrived, vms = await stored_failing_vms.on_target(transaction, node_id, since_ms=since_ms)
    if vms and failing_vms.is_host_at_fault(vms, running=arrived):
        message = (
            f"{node_id} gets no more migrations, because VMs have failed on arrival ({failing_vms.describe(vms)}): "
            f"repair it, and run `better-compute capacity enable {node_id}`"
        )
        await conditions.set_all(transaction, [_condition(node_id, conditions.TRUE, "vms-failed", message)])


async def clear(transaction: Transaction, node_ids: Sequence[str]) -> None:
    """Let locked hosts with the condition take migrations again. Only later arrivals count against them."""
    await conditions.set_all(transaction, [_condition(node_id, conditions.FALSE) for node_id in node_ids])


def _condition(node_id: str, status: str, reason: str = "", message: str = "") -> conditions.NewCondition:
    return conditions.NewCondition(
        node_id=node_id, type=ARRIVALS_FAIL, source="controller", status=status, reason=reason, message=message
    )
