"""Migrate and recover instances, and drain hosts. See docs/vms/moves.md.

A move is a migration. A cold migration copies the disks through the backup storage (the store), unless they stay in a
shared storage pool. A repair recovers an instance whose host is lost. A drain migrates all instances off a host. A
`Leaving` is the forecast for one instance: its new host, or the reason why it stays. A request's `live` is True for
live only, False for cold, and None for live where possible. `new_ports` lets an instance with published ports migrate:
it gets new ones on its new host. An instance's `entry` is its spec.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Annotated, Final

from fastapi import APIRouter, Query

from bettercompute.api import callers, label_scopes
from bettercompute.api.auth import Principal
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.id_prefixes import ScopedNodeId
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import VisibleInstance, shape_of
from bettercompute.capacity.placement import demand_of
from bettercompute.delivery.interruptions import Cancel, Wait
from bettercompute.errors import Refused, Unavailable
from bettercompute.models.instances import InstanceShape
from bettercompute.models.moves import (
    CancelMoveRequest,
    DrainRequest,
    DrainShape,
    LeavingShape,
    MoveRequest,
    RepairRequest,
    RepairShape,
    StayingBookingShape,
    Whereabouts,
)
from bettercompute.models.times import rfc3339
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import selector_keys
from bettercompute.services.backups.store_checks import check_store
from bettercompute.services.instances import lookup, workflows
from bettercompute.services.migration import drains, live_moves, moves, pool_moves, repairs
from bettercompute.services.migration.drains import Leaving
from bettercompute.services.migration.relocation import Destination
from bettercompute.store import bookings, instance_workflows
from bettercompute.store import drains as stored_drains
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.vms.backups import snapshots
from bettercompute.vms.states import State

__all__ = ["router"]

router = APIRouter(prefix="/v1", tags=["instances"])

_BOOKINGS_MAX: Final = 1_000
# libvirt takes a limit in whole MiB a second.
_BITS_PER_SECOND_MIN: Final = 8 << 20

_SkipStoreCheck = Annotated[bool, Query(description="Go on although the control plane cannot use the backup storage.")]


@router.post("/instances/{instance_id}/move", status_code=202)
async def move_instance(
    context: Context,
    caller: callers.ScopedOperator,
    instance: VisibleInstance,
    once: Once,
    request: MoveRequest | None = None,
    skip_store_check: _SkipStoreCheck = False,
) -> InstanceShape:
    """Bring an instance to another host, live or with a restart. Its `workflow` shows how far that is."""
    body = _validated_move_request(request)
    destination = await _move_destination(context, caller, body)
    live_only = bool(body.live)
    has_disks = instance.entry.made
    needs_store = has_disks and not live_only and not pool_moves.stays_in_pool(instance.entry, destination)
    store_fault = await _store_fault(context) if needs_store and not skip_store_check else ""
    if store_fault and not live_only:
        # The backup storage is unusable. If a live migration would work, migrate live without a cold fallback.
        live_only = (await _forecast(context, instance, destination, body)).is_live

    async def work(transaction: Transaction) -> InstanceShape:
        if live_only:
            begin = partial(live_moves.begin, bits_per_second=body.bandwidth_bits_per_second)
        elif store_fault:  # raised inside `work`, so that a repeated request gets its first answer
            raise conflict(Code.BACKUP_STORAGE_UNUSABLE, store_fault)
        elif body.live is None:  # live if possible, otherwise cold
            begin = partial(live_moves.begin_either, drop_snapshots=body.drop_snapshots)
        else:  # cold
            begin = partial(moves.begin, drop_snapshots=body.drop_snapshots)
        workflow = await begin(context, transaction, instance, destination, asked_by=caller.name)
        shape = await _reread_instance_shape(transaction, instance, caller)
        return shape.model_copy(update={"operation_id": workflow.workflow_id})

    return await once(InstanceShape, work)


@router.post("/instances/{instance_id}/move/preview")
async def preview_instance_move(
    context: Context, caller: callers.ScopedOperator, instance: VisibleInstance, request: MoveRequest | None = None
) -> LeavingShape:
    """Say where an instance would go, and whether live. Nothing is changed or held."""
    body = _validated_move_request(request)
    destination = await _move_destination(context, caller, body)
    return _leaving_shape(await _forecast(context, instance, destination, body), destination)


@router.post("/instances/{instance_id}/move/cancel", status_code=202)
async def cancel_instance_move(
    context: Context,
    caller: callers.ScopedOperator,
    instance: VisibleInstance,
    once: Once,
    request: CancelMoveRequest | None = None,
) -> InstanceShape:
    """Let a migration turn back, so that the instance runs where it was."""
    host_is_off = request is not None and request.host_is_off

    async def work(transaction: Transaction) -> InstanceShape:
        move = await moves.cancel(context, transaction, instance, asked_by=caller.name, host_is_off=host_is_off)
        shape = await _reread_instance_shape(transaction, instance, caller)
        return shape.model_copy(update={"operation_id": move.workflow_id})

    return await once(InstanceShape, work)


@router.post("/instances/{instance_id}/repair")
async def repair_instance(
    context: Context,
    caller: callers.ScopedOperator,
    instance: VisibleInstance,
    once: Once,
    request: RepairRequest | None = None,
) -> RepairShape:
    """Make an instance again whose host is offline or has lost its disks. What is on that host stays as `NAME-old`."""
    body = request or RepairRequest()
    destination = await _destination(context, caller, body)

    async def work(transaction: Transaction) -> RepairShape:
        plan = await repairs.plan(
            context,
            transaction,
            instance,
            destination,
            image=body.image,
            host_is_off=body.host_is_off,
            network=body.network,
        )
        if not body.dry_run:
            await repairs.carry_out(context, transaction, instance, plan, asked_by=caller.name)
        return RepairShape(
            dry_run=body.dry_run,
            node_id=plan.node_id,
            image=plan.entry.image.name,
            backup_at=rfc3339(plan.backup_at_ms),
            # A plan without a demand for capacity adopts the instance that the new host already has.
            adopts=plan.demand is None,
            keeps_address=plan.keeps_address,
            loses=list(plan.loses),
            warnings=list(plan.warnings),
            old_name=plan.old_name or None,
            instance=await _reread_instance_shape(transaction, instance, caller),
        )

    return await once(RepairShape, work)


@router.post("/capacity/drain")
async def drain_host(
    request: DrainRequest,
    context: Context,
    caller: callers.FilteredOperator,
    once: Once,
    skip_store_check: _SkipStoreCheck = False,
) -> DrainShape:
    """Disable a host, and migrate its instances away one after another until it is empty or enabled again."""
    node_id = request.node_id
    await label_scopes.check_nodes(context.database, caller, [node_id])
    await selector_keys.parse_for_nodes(context.database, request.selector or None)  # only refuses a bad selector
    # Forecast the drain before the host is locked, because placement among many hosts takes a while.
    shape = await _drain_shape(context, caller, request, since_ms=None)
    live = request.live
    needs_store = any(_may_use_backup_storage(leaving, live_only=bool(live)) for leaving in shape.instances)
    store_fault = await _store_fault(context) if needs_store and not skip_store_check else ""
    if store_fault and all(leaving.live or not leaving.copies_disks for leaving in shape.instances):
        # Only the fallback to cold migration needs the backup storage, so drain without that fallback. If a pooled VM
        # is planned with a restart, `restartable` below forbids the fallback for the others instead.
        if not any(map(_needs_restart, shape.instances)):
            live = True
        store_fault = ""
    elif store_fault:  # a dry run shows that every instance stays, and a real request is refused below
        shape = _with_no_migrations(shape, store_fault)
    if request.dry_run:
        return shape

    async def work(transaction: Transaction) -> DrainShape:
        if store_fault:
            raise conflict(Code.BACKUP_STORAGE_UNUSABLE, store_fault)
        await drains.begin(
            context,
            transaction,
            node_id,
            asked_by=caller.name,
            selector=request.selector or "",
            scope=label_scopes.requirements(caller),
            live=live,
            leaves_stopped=request.leave_stopped,
            new_ports=request.new_ports,
            # The drain may restart only the instances that this forecast says it will restart.
            restartable=[instance.instance_id for instance in shape.instances if _needs_restart(instance)],
        )
        return shape.model_copy(update={"draining": True})

    return await once(DrainShape, work)


@router.get("/capacity/{node_id}/drain")
async def get_drain(
    node_id: ScopedNodeId,
    context: Context,
    caller: callers.ScopedViewer,
    forecast: Annotated[
        bool,
        Query(
            description="False is for polling, and plans nothing: only an instance that is migrating has a `node_id`, "
            "and only one that the drain has given up for now has a `reason`."
        ),
    ] = True,
) -> DrainShape:
    """Return what is left on a host that is drained, and why."""
    if (drain := await stored_drains.get(context.database, node_id)) is None:
        return await _drain_shape(context, caller, DrainRequest(node_id=node_id), since_ms=None, forecast=forecast)
    # Skip validation: the stored selector includes the token's label scope, so it may exceed a request's limit.
    request = DrainRequest.model_construct(
        node_id=node_id,
        selector=drain.selector,
        live=drain.live,
        leave_stopped=drain.leaves_stopped,
        new_ports=drain.new_ports,
    )
    return await _drain_shape(context, caller, request, since_ms=drain.since_ms, forecast=forecast)


async def _drain_shape(
    context: ApiContext, caller: Principal, request: DrainRequest, *, since_ms: int | None, forecast: bool = True
) -> DrainShape:
    """Describe the host's stored drain, which began at `since_ms`. With None, describe a new drain as in `request`."""
    database, node_id = context.database, request.node_id
    await drains.check_host(database, node_id)
    # Count before and after, so that a migration that ends meanwhile does not make the host look empty.
    was_moving = await stored_drains.count_moves(database, node_id) > 0
    drain = await stored_drains.get(database, node_id)
    # The forecast of a new drain ignores the terms of one that is already stored.
    begun_drain = None if since_ms is None else drain
    if forecast:
        found = await drains.forecast(
            context,
            node_id,
            selector=request.selector or "",
            scope=label_scopes.requirements(caller),
            since_ms=since_ms,
            live=request.live,
            leaves_stopped=request.leave_stopped,
            new_ports=request.new_ports,
            restartable=begun_drain.restartable if begun_drain else None,
        )
    else:
        found = await drains.progress(database, node_id, drain)
    instance_shapes = [_leaving_shape(leaving, Destination()) for leaving in found]
    booked = await bookings.search(database, bookings.Filter(node_id=node_id), page_size=_BOOKINGS_MAX)
    # Whether the drain may begin its next migration, must wait, or is cancelled.
    verdict = await drains.ask(database, node_id, begun_drain)
    return DrainShape(
        node_id=node_id,
        draining=drain is not None and not isinstance(verdict, Cancel),
        waits_for=verdict.message if isinstance(verdict, Wait) else "",
        moving=was_moving or await stored_drains.count_moves(database, node_id) > 0,
        disk_bytes=sum(leaving.disk_bytes for leaving in instance_shapes if leaving.node_id is not None),
        instances=instance_shapes,
        bookings=[
            StayingBookingShape(
                booking_id=booking.booking_id,
                state=booking.state,
                owner=booking.owner,
                starts_at=rfc3339(booking.starts_at_ms),
                ends_at=rfc3339(booking.ends_at_ms),
            )
            for booking in sorted(booked, key=lambda booking: booking.starts_at_ms)
            if node_id in booking.node_ids
        ],
    )


def _validated_move_request(request: MoveRequest | None) -> MoveRequest:
    body = request or MoveRequest()
    if body.live and body.drop_snapshots:
        raise refuse(Reason.BAD_REQUEST, "a live migration drops no snapshots: first run `instances snapshot --remove`")
    if body.pool is not None and body.no_pool:
        raise refuse(Reason.BAD_REQUEST, "--pool and --no-pool contradict each other: give one")
    if body.live and (body.pool is not None or body.no_pool):
        raise refuse(Reason.BAD_REQUEST, "disks move into or out of a pool only while the VM is off: leave out --live")
    if body.bandwidth_bits_per_second and not body.live:
        raise refuse(Reason.BAD_REQUEST, "--bandwidth limits only a live migration: add --live")
    if 0 < body.bandwidth_bits_per_second < _BITS_PER_SECOND_MIN:
        raise refuse(Reason.BAD_REQUEST, "the bandwidth of a migration is too low: give 10Mbit or more")
    return body


async def _forecast(context: ApiContext, instance: Instance, destination: Destination, request: MoveRequest) -> Leaving:
    """Return where one instance would migrate, and whether live, or the `reason` why it would stay."""
    running_workflow = await instance_workflows.running(context.database, instance.instance_id)
    reason = "" if running_workflow is None else workflows.busy(instance, running_workflow).message
    # Check this here, because `drains.foresee` would plan a cold migration for a stopped instance.
    if request.live and not reason and (obstacle := await live_moves.obstacle(context.database, instance)):
        reason = f"it cannot migrate live, because {obstacle}"
    leaving = [Leaving(instance=instance, reason=reason)]
    [found] = await drains.foresee(
        context, leaving, destination, live=request.live, drop_snapshots=request.drop_snapshots
    )
    return found


def _leaving_shape(leaving: Leaving, destination: Destination) -> LeavingShape:
    spec = leaving.instance.entry
    copies_disks = not pool_moves.stays_in_pool(spec, destination)
    # `pool=""` means local disks. Pool disks need no space on a host, so size the spec as if they were local.
    as_local = pool_moves.spec_after_migration(spec, Destination(pool="")) if spec.pool.name else spec
    return LeavingShape(
        instance_id=leaving.instance.instance_id,
        name=leaving.instance.entry.name,
        owner=leaving.instance.entry.owner,
        state=leaving.instance.state,
        disk_bytes=demand_of(as_local).disk_bytes if copies_disks else 0,
        snapshot_bytes=snapshots.reserved_bytes(as_local) if copies_disks else 0,
        moving=leaving.is_moving,
        node_id=leaving.node_id,
        reason=leaving.reason,
        live=leaving.is_live,
        why_not_live=leaving.why_not_live,
        copies_disks=copies_disks,
    )


def _may_use_backup_storage(leaving: LeavingShape, *, live_only: bool) -> bool:
    """Return whether the disks may be copied in a cold migration, either as planned or as a fallback."""
    is_surely_live = live_only and leaving.live
    return leaving.copies_disks and not is_surely_live


def _needs_restart(leaving: LeavingShape) -> bool:
    migrates_cold = leaving.node_id is not None and not leaving.live
    return migrates_cold and leaving.state not in (State.STOPPED, State.OFF)


def _with_no_migrations(shape: DrainShape, reason: str) -> DrainShape:
    staying = [
        instance.model_copy(update={"node_id": None, "reason": instance.reason or reason})
        for instance in shape.instances
    ]
    return shape.model_copy(update={"instances": staying, "disk_bytes": 0})


async def _store_fault(context: ApiContext) -> str:
    """Return why the backup storage is unusable, so that no guest is stopped in vain. Empty: it works."""
    try:
        await check_store(context)
    except (Refused, Unavailable) as error:
        return f"{error.message}; if the hosts can use it all the same, add --skip-store-check"
    return ""


async def _move_destination(context: ApiContext, caller: Principal, request: MoveRequest) -> Destination:
    destination = await _destination(context, caller, request)
    return replace(destination, new_ports=request.new_ports, pool="" if request.no_pool else request.pool)


async def _destination(context: ApiContext, caller: Principal, request: Whereabouts) -> Destination:
    await label_scopes.check_nodes(context.database, caller, [request.node_id] if request.node_id else [])
    return Destination(
        node_id=request.node_id,
        selector=await selector_keys.parse_for_nodes(context.database, request.selector or None),
        scope=label_scopes.requirements(caller),
    )


async def _reread_instance_shape(queries: Queries, instance: Instance, caller: Principal) -> InstanceShape:
    return await shape_of(queries, await lookup.find(queries, instance.instance_id), caller)
