"""Choose the host to which a running guest migrates live. A migration and its dry run both ask here.

A *demand* describes what placement must find on a host. A *refusal* is the failure of a live migration to one host, and
a *refuser* is that host.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Final

from bettercompute.capacity import placement
from bettercompute.capacity.placement import Demand
from bettercompute.errors import Refused
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.services.capacity import room
from bettercompute.services.migration import moves, relocation
from bettercompute.store import capacity, controller_runs, instance_workflows, instances
from bettercompute.store.database import Queries
from bettercompute.store.instances import Instance
from bettercompute.vms.guest import live_migration_requirements
from bettercompute.workflows.data import MoveData
from bettercompute.workflows.live_migration_attempts import MigrationAttempts, Refusal, is_guest_the_obstacle
from bettercompute.workflows.live_move import WAIT_TIMEOUT_MS

__all__: list[str] = []

_REFUSAL_LIFETIME_MS: Final = 86_400_000
_NO_CAPACITY_REASONS: Final = (
    placement.NO_MEMORY,
    placement.MEMORY_IN_USE,
    placement.NO_VCPUS,
    placement.NO_DISK,
    placement.NO_SPACE,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class HostCriteria:
    """What a running guest needs of its next host, and what earlier migrations have learnt."""

    needed: Demand
    earlier: Sequence[Refusal]
    """The refusals in this guest's earlier migrations that would probably recur."""
    now_ms: int

    def demands(self, *, with_refusers: bool = True, without: Collection[str] = ()) -> list[Demand]:
        """Return the demands to try in order: ready hosts, hosts worth waiting for, then hosts that refused before."""
        refusers = [refusal.node_id for refusal in self.earlier]
        demands: list[Demand] = []
        if not is_guest_the_obstacle(self.earlier):  # otherwise any other host would fail in the same way
            demands += self._ready_then_awaited(avoid=[*without, *refusers])
        if with_refusers and refusers:
            demands += self._ready_then_awaited(avoid=without)
        return demands

    def _ready_then_awaited(self, *, avoid: Collection[str]) -> list[Demand]:
        """Return a demand for a ready host, and one that also takes a host that just went offline or has to report."""
        demand = replace(self.needed, avoid=(*self.needed.avoid, *avoid), awaits_since_ms=None)
        return [demand, replace(demand, awaits_since_ms=self.now_ms - WAIT_TIMEOUT_MS)]

    @property
    def why_refused(self) -> str:
        """Return the latest of the earlier refusals as a clause. Empty: there was none."""
        if not self.earlier:
            return ""
        return f"its last live migration has failed {self.earlier[-1].message}; it is tried once more before a restart"


async def build_host_criteria(queries: Queries, instance: Instance, needed: Demand) -> HostCriteria:
    """Extend a demand with the requirements of the running guest."""
    report = await read_last_report(queries, instance.node_id)
    status = status_in(report, instance.entry.allocation_id)
    guest_needs = live_migration_requirements.requirements_from_report(report, status)
    needed = replace(needed, capabilities=(*needed.capabilities, capabilities.INSTANCE_LIVE_MOVE), live=guest_needs)
    now_ms = await controller_runs.now_ms(queries)
    return HostCriteria(needed=needed, earlier=await _earlier_refusals(queries, instance, now_ms=now_ms), now_ms=now_ms)


async def choose(
    queries: Queries, spec: messages.InstanceSpec, criteria: HostCriteria, *, without: Collection[str] = ()
) -> tuple[Demand, str]:
    """Return the best host with the demand that it meets, or refuse. It locks nothing."""
    errors: list[Refused] = []
    for demand in criteria.demands(without=without):
        try:
            return demand, await relocation.choose(queries, spec, demand)
        except Refused as refused:
            errors.append(refused)
    # The demands come in pairs, and the last pair excludes the fewest hosts. Report why it found no ready host.
    *_, no_ready_host, _no_awaited_host = errors
    raise no_ready_host


async def check_no_capacity_being_freed(queries: Queries, spec: messages.InstanceSpec, criteria: HostCriteria) -> None:
    """Refuse a cold migration while a deletion is freeing capacity on a host that could take the guest live."""
    rejected_by_reason = (await room.preview(queries, criteria.needed)).against
    full_node_ids = [host.node_id for reason in _NO_CAPACITY_REASONS for host in rejected_by_reason.get(reason, ())]
    if not full_node_ids:
        return
    since_ms = criteria.now_ms - WAIT_TIMEOUT_MS
    if node_id := await capacity.find_host_deleting_instance(queries, node_ids=full_node_ids, since_ms=since_ms):
        problem = f"{node_id} is freeing capacity with which {spec.name} may migrate live"
        raise conflict(Code.INSTANCE_BUSY, problem, "try again in a moment, or add --no-live")


async def read_last_report(queries: Queries, node_id: str) -> messages.AttestedReportBody:
    """Return a host's last signed report, or an empty one."""
    # `condition` only selects the node condition for `host.problem`, which is not needed here.
    host = await instances.host(queries, node_id, condition="")
    return messages.AttestedReportBody() if host is None or host.statement is None else host.statement


def status_in(report: messages.AttestedReportBody, allocation_id: str) -> messages.InstanceStatus:
    """Return what a report says about an allocation, or an empty status."""
    return next(
        (status for status in report.instances if status.allocation_id == allocation_id),
        messages.InstanceStatus(),
    )


async def _earlier_refusals(queries: Queries, instance: Instance, *, now_ms: int) -> list[Refusal]:
    """Return the lasting refusals of the instance's last migration, if recent and in the guest's current boot.

    A refusal is lasting if it is its host's latest, and its reason is not transient.
    """
    latest = await instance_workflows.latest(queries, [instance.instance_id], workflow_type=moves.TYPE)
    if (last := latest.get(instance.instance_id)) is None:
        return []
    spec = instance.entry
    attempts = MigrationAttempts.of(last.data)
    if last.state is WorkflowState.RUNNING:
        return attempts.earlier  # the running migration has stored the refusals of its predecessors
    is_same_boot = (MoveData.of(last.data).source_allocation_id, attempts.boots) == (spec.allocation_id, spec.boots)
    is_recent = now_ms - (last.ended_at_ms or 0) < _REFUSAL_LIFETIME_MS
    return attempts.lasting if is_same_boot and is_recent else []
