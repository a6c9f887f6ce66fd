"""Choose the host to which a running guest migrates live. A migration and its dry run both ask here."""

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
from bettercompute.vms.guest import live_needs
from bettercompute.workflows.data import MoveData
from bettercompute.workflows.live_move import PATIENCE_MS
from bettercompute.workflows.live_tries import Refusal, Tries, concerns_all

__all__: list[str] = []

_REMEMBERED_MS: Final = 86_400_000
_FULL: Final = (placement.NO_MEMORY, placement.MEMORY_IN_USE, placement.NO_VCPUS, placement.NO_DISK, placement.NO_SPACE)


@dataclass(frozen=True, slots=True, kw_only=True)
class Search:
    """What a running guest needs of its next host, and what earlier migrations have learnt."""

    needed: Demand
    earlier: Sequence[Refusal]
    now_ms: int

    def demands(self, *, with_refusers: bool = True, without: Collection[str] = ()) -> list[Demand]:
        """Return the demands to try in order: ready hosts, hosts worth waiting for, then hosts that refused before."""
        refusers = [refusal.node_id for refusal in self.earlier]
        avoided = [refusers] * (not concerns_all(self.earlier)) + [[]] * (with_refusers and bool(refusers))
        return [
            replace(self.needed, avoid=(*self.needed.avoid, *without, *avoid), awaits_since_ms=since_ms)
            for avoid in avoided
            for since_ms in (None, self.now_ms - PATIENCE_MS)
        ]

    @property
    def why_refused(self) -> str:
        """Return the latest of the earlier refusals as a clause. Empty: there was none."""
        if not self.earlier:
            return ""
        return f"its last live migration has failed {self.earlier[-1].message}; it is tried once more before a restart"


async def search(queries: Queries, instance: Instance, needed: Demand) -> Search:
    """Extend a demand with the requirements of the running guest."""
    report = await statement(queries, instance.node_id)
    needs = live_needs.needs_of(report, status_in(report, instance.entry.allocation_id))
    needed = replace(needed, capabilities=(*needed.capabilities, capabilities.INSTANCE_LIVE_MOVE), live=needs)
    now_ms = await controller_runs.now_ms(queries)
    return Search(needed=needed, earlier=await _earlier(queries, instance, now_ms=now_ms), now_ms=now_ms)


async def choose(
    queries: Queries, entry: messages.InstanceSpec, found: Search, *, without: Collection[str] = ()
) -> tuple[Demand, str]:
    """Return the best host with the demand that it meets, or refuse. It locks nothing."""
    refusals: list[Refused] = []
    for demand in found.demands(without=without):
        try:
            return demand, await relocation.choose(queries, entry, demand)
        except Refused as refused:
            refusals.append(refused)
    raise refusals[-2]  # this refusal covers every host, in its current state


async def check_no_room_comes(queries: Queries, entry: messages.InstanceSpec, found: Search) -> None:
    """Refuse a cold migration while a deletion is freeing capacity on a host that could take the guest live."""
    against = (await room.preview(queries, found.needed)).against
    full = [host.node_id for reason in _FULL for host in against.get(reason, ())]
    if full and (node_id := await capacity.one_freeing(queries, node_ids=full, since_ms=found.now_ms - PATIENCE_MS)):
        problem = f"{node_id} is freeing capacity with which {entry.name} may migrate live"
        raise conflict(Code.INSTANCE_BUSY, problem, "try again in a moment, or add --no-live")


async def statement(queries: Queries, node_id: str) -> messages.AttestedReportBody:
    """Return a host's last signed report, or an empty one."""
    host = await instances.host(queries, node_id, condition="")
    return messages.AttestedReportBody() if host is None or host.statement is None else host.statement


def status_in(report: messages.AttestedReportBody, allocation_id: str) -> messages.InstanceStatus:
    """Return what a report says about an allocation, or an empty status."""
    return next(
        (instance for instance in report.instances if instance.allocation_id == allocation_id),
        messages.InstanceStatus(),
    )


async def _earlier(queries: Queries, instance: Instance, *, now_ms: int) -> list[Refusal]:
    latest = await instance_workflows.latest(queries, [instance.instance_id], workflow_type=moves.TYPE)
    if (last := latest.get(instance.instance_id)) is None:
        return []
    spec, tries = instance.entry, Tries.of(last.data)
    if last.state is WorkflowState.RUNNING:
        return tries.earlier
    is_same_guest = (MoveData.of(last.data).source_allocation_id, tries.boots) == (spec.allocation_id, spec.boots)
    return tries.lasting if is_same_guest and now_ms - (last.ended_at_ms or 0) < _REMEMBERED_MS else []
