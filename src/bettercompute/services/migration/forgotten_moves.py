"""Resume a live migration that the database forgot when it was restored.

Its hosts hand the guest over without the control plane. Both have the migration in their specs, so its workflow can
be made again from those, and then ends as any other.

A *link* is a host's WireGuard endpoint for migrations. A migrating instance's spec has the link of the other host, its
*peer*. The *copy* is the instance that receives the guest on the target host.
"""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute.protocol import messages
from bettercompute.services import specs
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import editing, metering
from bettercompute.services.migration import departures, moves
from bettercompute.store import instance_workflows, instances, intervals
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.instances import Instance
from bettercompute.vms.guest import hardware
from bettercompute.vms.sections import Learned
from bettercompute.workflows.data import MoveData
from bettercompute.workflows.live_migration_attempts import MigrationAttempts
from bettercompute.workflows.move import Phase

__all__: list[str] = []


async def recreate_missing_workflows(
    context: ServiceContext, transaction: Transaction, node_id: str, host_specs: Sequence[messages.InstanceSpec]
) -> dict[str, str]:
    """Recreate the missing workflows of the live migrations in the specs of a locked host.

    Return, by instance id, the peers that have not reported since the restore, so that their workflows must wait.
    """
    awaited = {}
    for spec in host_specs:
        if not _is_moving(spec) or await workflow_of(transaction, spec):
            continue
        peer_id = await _peer_of(transaction, spec)
        # Hosts are normally locked in the order of their ids, but not here. That happens only after a restore, and the
        # transaction is retried after a deadlock.
        if peer_id is None or peer_id == node_id or not await room.lock_host(transaction, peer_id, mark=False):
            continue
        own = await instances.get(transaction, spec.instance_id)
        # Without `statuses`, this returns only the instances that are not deleted.
        peer_instances = await instances.of_host(transaction, peer_id, statuses=())
        other = next((candidate for candidate in peer_instances if _is_other_end(candidate.entry, spec)), None)
        # The other end must also name this host as its peer.
        if own and other and await _peer_of(transaction, other.entry) == node_id:
            instance, copy = (other, own) if spec.move.incoming else (own, other)
            await _recreate_workflow(context, transaction, instance, copy=copy)
        elif await _is_unreported_since_restore(transaction, peer_id):
            awaited[spec.instance_id] = peer_id
    return awaited


async def _peer_of(transaction: Transaction, spec: messages.InstanceSpec) -> str | None:
    return await instances.find_host_by_link_key(transaction, spec.move.peer.public_key)


async def _is_unreported_since_restore(queries: Queries, node_id: str) -> bool:
    host = await instances.host(queries, node_id, condition="")  # no node condition is needed here
    return host is not None and host.unreported_after_ms is not None


def move_id_of(workflow: Workflow) -> str:
    """Return the id by which the hosts know the current attempt of a live migration."""
    return MigrationAttempts.of(workflow.data).move_id or workflow.workflow_id


async def workflow_of(queries: Queries, spec: messages.InstanceSpec) -> Workflow | None:
    """Return the workflow of the live migration that a spec names.

    The first attempt has the workflow's id. A later attempt has its own id, and is found only while the workflow runs.
    """
    if workflow := await instance_workflows.get(queries, spec.move.move_id):
        return workflow
    row = await instances.get(queries, spec.instance_id)
    if row is None:
        return None
    migrating_id = row.part_of or row.instance_id  # a copy is a part of the migrating instance
    running = await instance_workflows.running(queries, migrating_id)
    return running if running and move_id_of(running) == spec.move.move_id else None


def _is_moving(spec: messages.InstanceSpec) -> bool:
    # Only a copy, which has `left_over` set, can be the receiving end.
    is_plausible = spec.left_over or not spec.move.incoming
    return spec.HasField("move") and is_plausible and spec.state != messages.INSTANCE_STATE_DELETED


def _is_other_end(other: messages.InstanceSpec, spec: messages.InstanceSpec) -> bool:
    is_same = (other.move.move_id, other.owner, other.pool.name) == (spec.move.move_id, spec.owner, spec.pool.name)
    return is_same and _is_moving(other) and other.move.incoming != spec.move.incoming


async def _recreate_workflow(
    context: ServiceContext, transaction: Transaction, instance: Instance, *, copy: Instance
) -> None:
    spec = instance.entry
    data = MoveData(
        live=True,
        runs=True,
        source_allocation_id=spec.allocation_id,
        target_allocation_id=copy.entry.allocation_id,
        second_id=copy.instance_id,
        machine_uuid=hardware.machine_uuid(spec),
        source_pool=spec.pool.name,
        target_pool=spec.pool.name,
    )
    workflow = Workflow(
        workflow_id=spec.move.move_id,
        type=moves.TYPE,
        instance_id=instance.instance_id,
        node_ids=[instance.node_id, copy.node_id],
        asked_by=specs.CONTROLLER,
        step=Phase.COPYING,
        data=data.stored(),
    )
    if await instance_workflows.begin(transaction, workflow) is None:  # the instance has another running workflow
        return
    # After the restore, the copy was adopted as an ordinary instance. Waive its charges, and store it again as a hidden
    # part of the migrating instance.
    await metering.forget(transaction, [copy.instance_id])
    await intervals.decide_doubts(transaction, [copy.instance_id], accepted_on=None)
    await departures.remove(transaction, copy.instance_id)
    item = Learned(entry=copy.entry, reported=copy.reported, reason=copy.reason, message=copy.message)
    await editing.store_reported_instances(
        context,
        transaction,
        [item],
        node_id=copy.node_id,
        before={},
        by=workflow.asked_by,
        part_of=instance.instance_id,
    )
    # Queue both hosts for the controller, which updates their specs.
    await room.mark(transaction, sorted(workflow.node_ids))
