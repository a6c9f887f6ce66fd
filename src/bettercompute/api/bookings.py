"""`/v1/bookings`: reserve GPUs for a period of time. See docs/gpus/bookings.md.

A booking has one allocation for each of its nodes. An allocation's `stage` is its stored state, and `replaced_by` is
set once a repair has replaced it with another node. `caller.owner` is the customer whose token made the request, and
None for the provider's tokens. A self-service customer must not learn node ids. An allocation is *at risk* if it has a
problem that a repair would solve.
"""

from __future__ import annotations

import shlex
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import date
from functools import partial, reduce
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

from fastapi import APIRouter, Depends, Path, Query
from pydantic import AwareDatetime
from starlette.requests import HTTPConnection

from bettercompute.api import callers, label_scopes
from bettercompute.api.auth import Principal, Role, authenticated
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import narrowed, owner_for, scope_of
from bettercompute.api.paging import PAGE_ROWS, PAGE_ROWS_MAX, AfterId, Limit, Page, next_cursor
from bettercompute.api.parameters import OwnerQuery
from bettercompute.capacity import locations
from bettercompute.capacity.booking_states import Allocation, State, cause_of, is_at_risk
from bettercompute.capacity.calendar import BookingDemand
from bettercompute.capacity.deliveries import Sums, sums_of
from bettercompute.capacity.locations import Location
from bettercompute.capacity.room import Host
from bettercompute.delivery import selectors
from bettercompute.models.bookings import (
    BookingAllocationShape,
    BookingMoveShape,
    BookingRepairRequest,
    BookingRepairShape,
    BookingRequest,
    BookingShape,
    BookingSiteShape,
    BookingUsageShape,
    ExtendRequest,
    OutageShape,
)
from bettercompute.models.fields import AnyCase, Id, NodeId
from bettercompute.models.times import ms_of, rfc3339
from bettercompute.protocol import messages
from bettercompute.protocol.assignments import KUBERNETES, cdi_name, slice_of
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import recovery, selector_keys
from bettercompute.services.bookings import lifecycle, sites, usage
from bettercompute.store import bookings, capacity
from bettercompute.store import sites as stored_sites
from bettercompute.store.bookings import Booking, Filter
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Scope
from bettercompute.text.quoting import printable

__all__ = ["booking_demand", "router", "sites_router", "usage_router"]

router = APIRouter(prefix="/v1/bookings", tags=["bookings"])
usage_router = APIRouter(prefix="/v1/booking-usage", tags=["bookings"])
sites_router = APIRouter(prefix="/v1/booking-sites", tags=["bookings"])

_USAGE_DAYS: Final = 31
# Docker's default of 64 MB of shared memory is too little for NCCL and for PyTorch's loaders.
# A large limit is harmless, because only the pages in use take memory.
_SHARED_GIB_PER_GPU: Final = 8


_BookingId = Annotated[Id, Path(description="A booking's id, or the first 8 or more characters of it.")]


async def _find_visible_booking(booking_id: _BookingId, context: Context, request: HTTPConnection) -> Booking:
    return await lifecycle.find(context.database, booking_id, scope_of(authenticated(request)))


VisibleBooking = Annotated[Booking, Depends(_find_visible_booking)]
# Use a Literal, not the enum: otherwise the OpenAPI document would have two schemas named State.
if TYPE_CHECKING:
    _StateName = str
else:
    _StateName = Literal[tuple(map(str, State))]
_State = Annotated[_StateName, AnyCase]


@router.get("")
async def list_bookings(
    context: Context,
    caller: callers.FilteredViewerOrCustomer,
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
    owner: OwnerQuery = None,
    node_id: Annotated[NodeId | None, Query(description="Only those on this node.")] = None,
    state: Annotated[_State | None, Query(description="Only those in this state.")] = None,
    since: Annotated[AwareDatetime | None, Query(alias="from", description="Only those that end later.")] = None,
    until: Annotated[AwareDatetime | None, Query(description="Only those that start earlier.")] = None,
    with_ended: Annotated[bool, Query(alias="all", description="Ended ones too, as with `from`.")] = False,
) -> Page[BookingShape]:
    """List bookings, the oldest first. One whose nodes were all lost is listed until its time is over."""
    scope = scope_of(caller)
    if owner is not None and scope.owner not in {None, owner}:  # a customer asks for another customer's bookings
        return Page(items=[], next=None)
    wanted = Filter(
        node_id=node_id,
        state=None if state is None else State(state),
        from_ms=ms_of(since),
        until_ms=ms_of(until),
        with_ended=with_ended or since is not None or state == State.ENDED,
    )
    scope = scope if owner is None else Scope(owner=owner, labels=scope.labels)
    page = await bookings.search(context.database, wanted, scope, after=after or "", page_size=limit)
    cursor = next_cursor(page, limit, lambda last: last.booking_id)
    return Page(items=await _shapes(context.database, page, caller), next=cursor)


@router.post("", status_code=201)
async def create_booking(
    request: BookingRequest, context: Context, caller: callers.FilteredOperatorOrSelfService, once: Once
) -> BookingShape:
    """Book GPUs on all nodes or on none. If they are not free, the refusal `no-room` names the next free time.

    The nodes are in one site and one fabric. If none has enough, a customer is refused, and an operator gets nodes of
    several, with `warnings`.
    """
    await selector_keys.parse_for_nodes(context.database, request.selector or None)  # only refuses a bad selector
    # After a database restore, this refuses all but admins until the bookings are confirmed.
    await recovery.check_gpus(context.database, is_admin=caller.role is Role.ADMIN)
    if request.node_ids:
        await label_scopes.check_nodes(context.database, caller, request.node_ids)
    work = partial(
        lifecycle.create,
        context,
        demand=booking_demand(request, caller),
        owner=owner_for(caller, request.owner),
        over_quota=request.over_quota,
        selector=request.selector or "",
        asked_by=caller.name,
        is_customer=caller.owner is not None,
    )
    return await once(BookingShape, _returning_shape(work, caller))


@router.get("/{booking_id}")
async def get_booking(
    context: Context, caller: callers.ScopedViewerOrCustomer, booking: VisibleBooking
) -> BookingShape:
    """Show a booking, also one that has ended."""
    return (await _shapes(context.database, [booking], caller))[0]


@router.post("/{booking_id}/extend")
async def extend_booking(
    request: ExtendRequest,
    context: Context,
    caller: callers.ScopedOperatorOrSelfService,
    booking: VisibleBooking,
    once: Once,
) -> BookingShape:
    """Keep the same GPUs until a later time. Bookings that have not begun get other GPUs of their node if they can."""
    await recovery.check_gpus(context.database, is_admin=caller.role is Role.ADMIN)
    work = partial(
        lifecycle.extend,
        context,
        booking_id=booking.booking_id,
        until_ms=ms_of(request.ends_at),
        scope=scope_of(caller).labels,
        asked_by=caller.name,
        is_customer=caller.owner is not None,
    )
    return await once(BookingShape, _returning_shape(work, caller))


@router.post("/{booking_id}/end")
async def end_booking(
    context: Context, caller: callers.ScopedOperatorOrSelfServiceEvenSuspended, booking: VisibleBooking, once: Once
) -> BookingShape:
    """End a booking now, which kills the customer's processes, or cancel one that has not begun."""
    work = partial(lifecycle.end, context, booking_id=booking.booking_id, asked_by=caller.name)
    return await once(BookingShape, _returning_shape(work, caller))


@router.post("/{booking_id}/repair")
async def repair_booking(
    context: Context,
    caller: callers.ScopedOperator,
    booking: VisibleBooking,
    once: Once,
    request: BookingRepairRequest | None = None,
) -> BookingRepairShape:
    """Give a booking other nodes for the rest of its time, in place of those that are offline, lost or at risk."""
    await recovery.check_gpus(context.database, is_admin=caller.role is Role.ADMIN)
    body = request or BookingRepairRequest()
    node_ids = list(body.node_ids)
    if body.node_id is not None:
        node_ids.append(body.node_id)
    if node_ids:
        await label_scopes.check_nodes(context.database, caller, node_ids)

    async def work(transaction: Transaction) -> BookingRepairShape:
        result = await lifecycle.repair(
            context,
            transaction,
            booking.booking_id,
            leave=body.replace,
            node_ids=node_ids,
            scope=scope_of(caller).labels,
            dry_run=body.dry_run,
            asked_by=caller.name,
        )
        return BookingRepairShape(
            dry_run=body.dry_run,
            moves=[BookingMoveShape.model_validate(move, from_attributes=True) for move in result.moves],
            loses=list(result.loses),
            warnings=list(result.warnings),
            booking=(await _shapes(transaction, [result.booking], caller))[0],
        )

    return await once(BookingRepairShape, work)


@usage_router.get("")
async def list_booking_usage(
    context: Context,
    caller: callers.FilteredViewerOrCustomer,
    after: Annotated[date | None, Query(description="The previous page's `next`.")] = None,
    limit: Annotated[int, Query(ge=1, le=PAGE_ROWS_MAX, description="Days per page; 31 at most.")] = _USAGE_DAYS,
    owner: OwnerQuery = None,
    from_day: Annotated[date | None, Query(alias="from", description="The first day (UTC).")] = None,
    until: Annotated[date | None, Query(description="The day after the last one.")] = None,
) -> Page[BookingUsageShape]:
    """List booked and delivered GPU-seconds by day, owner and model. A page may be empty, and still have a `next`."""
    if from_day is not None and until is not None and until <= from_day:
        raise refuse(Reason.BAD_REQUEST, f"until ({until}) must be after from ({from_day}): its day does not count")
    # `scope` is None if the caller may not see that owner.
    if (scope := narrowed(caller, owner)) is None:
        return Page(items=[], next=None)
    found, next_day = await usage.days(
        context.database,
        scope,
        from_day=max(from_day or date.min, after or date.min),
        until_day=until or date.max,
        days_max=min(limit, _USAGE_DAYS),
    )
    items = [
        BookingUsageShape(day=row.day, owner=row.owner, model=row.model, **_seconds_fields(row.sums)) for row in found
    ]
    return Page(items=items, next=None if next_day is None else next_day.isoformat())


@sites_router.get("")
async def list_booking_sites(
    context: Context,
    caller: callers.FilteredViewerOrSelfService,
    after: Annotated[Id | None, Query(description="The previous page's `next`.")] = None,
    limit: Limit = PAGE_ROWS,
) -> Page[BookingSiteShape]:
    """List the sites in which GPUs can be booked, by name."""
    found = await sites.list_gpu_models_by_site(context.database, scope_of(caller).labels)
    titles = await stored_sites.titles(context.database)
    rest = [
        BookingSiteShape(site=site, models=models, title=titles.get(site, site))
        for site, models in found.items()
        if site > (after or "")
    ]
    return Page(items=rest[:limit], next=rest[limit - 1].site if len(rest) > limit else None)


def booking_demand(request: BookingRequest, caller: Principal) -> BookingDemand:
    """Return what the request asks for, on the nodes that the caller's token reaches."""
    if (request.ends_at is None) == (request.duration_ms is None):
        raise refuse(Reason.BAD_REQUEST, "a booking needs one end: give either `ends_at` or `duration_ms`")
    node_ids = tuple(dict.fromkeys(request.node_ids))
    default_node_count = len(node_ids) or 1
    # A start of 0 means now. An end of 0 is computed from `length_ms` later.
    return BookingDemand(
        gpus=request.gpus,
        starts_at_ms=0 if request.starts_at is None else ms_of(request.starts_at),
        ends_at_ms=0 if request.ends_at is None else ms_of(request.ends_at),
        length_ms=request.duration_ms,
        nodes=default_node_count if request.nodes is None else request.nodes,
        model=request.model or "",
        vcpus=request.vcpus,
        memory_bytes=request.memory_bytes,
        binding=request.binding,
        selector=selectors.parse(request.selector) if request.selector else (),
        scope=tuple(scope_of(caller).labels),
        node_ids=node_ids,
        site=request.site or "",
    )


def _seconds_fields(sums: Sums) -> dict[str, Any]:
    return {"booked_seconds": round(sums.booked_ms / 1000), "delivered_seconds": round(sums.delivered_ms / 1000)}


def _returning_shape(
    work: Callable[[Transaction], Awaitable[Booking]], caller: Principal
) -> Callable[[Transaction], Awaitable[BookingShape]]:
    """Wrap `work`, so that it returns the booking's response, which is built in the same transaction."""

    async def shaped(transaction: Transaction) -> BookingShape:
        return (await _shapes(transaction, [await work(transaction)], caller))[0]

    return shaped


async def _shapes(queries: Queries, found: Sequence[Booking], caller: Principal) -> list[BookingShape]:
    node_ids = {
        allocation.node_id
        for booking in found
        for allocation in booking.allocations
        if allocation.stage is not State.ENDED
    }
    hosts = {host.node_id: host for host in await capacity.hosts(queries, node_ids=sorted(node_ids), with_gpus=True)}
    location_by_node = await sites.locate(
        queries, {allocation.node_id for booking in found for allocation in booking.allocations}
    )
    return [_booking_shape(booking, hosts, location_by_node, caller) for booking in found]


def _booking_shape(
    booking: Booking, hosts: Mapping[str, Host], location_by_node: Mapping[str, Location], caller: Principal
) -> BookingShape:
    is_provider = caller.owner is None
    node_locations = [location_by_node[node_id] for node_id in booking.node_ids if node_id in location_by_node]
    # The allocation whose reason explains the booking's state, if any.
    cause = cause_of(booking.allocations)
    copied_fields = ("booking_id", "owner", "state", "model", "vcpus", "memory_bytes", "binding")
    gpu_counts = [len(allocation.devices) for allocation in booking.allocations if allocation.replaced_by is None]
    allocation_sums = (
        sums_of(allocation.delivery, allocation.devices, until_ms=booking.now_ms) for allocation in booking.allocations
    )
    warnings = locations.list_location_warnings(node_locations, names_fabrics=is_provider)
    warnings += booking.vm_warnings if is_provider else ()
    return BookingShape(
        **{name: getattr(booking, name) for name in copied_fields},
        **_seconds_fields(reduce(Sums.plus, allocation_sums, Sums())),
        node_ids=[] if caller.self_service else booking.node_ids,
        gpus=min(gpu_counts, default=booking.gpus),
        total_gpus=sum(gpu_counts),
        booked_from=rfc3339(booking.booked_from_ms),
        booked_until=rfc3339(booking.booked_until_ms),
        starts_at=rfc3339(booking.starts_at_ms),
        ends_at=rfc3339(booking.ends_at_ms),
        state_since=rfc3339(booking.state_since_ms),
        reason=cause.reason if cause else "",
        message=cause.message if cause and is_provider else "",
        at_risk=any(is_at_risk(allocation, now_ms=booking.now_ms) for allocation in booking.allocations),
        created_at=rfc3339(booking.created_at_ms),
        created_by=booking.created_by if is_provider else None,
        sites=sorted({location.site for location in node_locations}),
        warnings=[] if booking.state is State.ENDED else warnings,
        allocations=[
            _allocation_shape(
                allocation,
                hosts.get(allocation.node_id),
                location_by_node.get(allocation.node_id),
                now_ms=booking.now_ms,
                caller=caller,
            )
            for allocation in booking.allocations
        ],
    )


def _allocation_shape(
    allocation: Allocation, host: Host | None, location: Location | None, *, now_ms: int, caller: Principal
) -> BookingAllocationShape:
    devices = _live_devices(allocation, host)
    uuids = [printable(device.uuid) for device in devices if device.uuid]
    cdi_names = list(map(cdi_name, uuids))
    unit = _slice_unit(allocation, host)
    # Offer `docker run` and `systemd-run` lines only if every GPU has a CDI (Container Device Interface) name.
    # A line that left a GPU out would start the customer's job with too few.
    offers_command_lines = len(cdi_names) == len(allocation.devices) and allocation.binding != KUBERNETES
    has_stale_cdi = any(device.stale_cdi for device in devices)
    return BookingAllocationShape(
        allocation_id=allocation.allocation_id,
        node_id="" if caller.self_service else allocation.node_id,
        site=location.site if location else "",
        state=allocation.state(now_ms),
        reason=allocation.reason,
        message=allocation.message if caller.owner is None else "",
        risk=allocation.risk if is_at_risk(allocation, now_ms=now_ms) else "",
        replaced_by=allocation.replaced_by,
        starts_at=rfc3339(allocation.starts_at_ms),
        ends_at=rfc3339(allocation.ends_at_ms),
        device_ids=sorted(allocation.devices),
        slice=unit,
        cdi_names=cdi_names,
        docker_run=_docker_run(cdi_names, unit) if offers_command_lines and not has_stale_cdi else None,
        systemd_run=_systemd_run(uuids, unit) if offers_command_lines and unit else None,
        faulty_device_ids=[device.device_id for device in devices if device.HasField("fault")],
        handed_over_at=rfc3339(allocation.delivery.handed_over_ms),
        outages=[
            OutageShape(
                device_id=outage.affected_id or None,
                since=rfc3339(outage.from_ms),
                until=rfc3339(outage.until_ms or None),
            )
            for outage in allocation.outages
        ],
    )


def _live_devices(allocation: Allocation, host: Host | None) -> list[messages.HostDevice]:
    """Return the host's devices that a booked or active allocation has."""
    if host is None or allocation.stage not in {State.BOOKED, State.ACTIVE}:
        return []
    return [device for device in host.devices if device.device_id in allocation.devices]


def _slice_unit(allocation: Allocation, host: Host | None) -> str | None:
    """Return the systemd slice in which the allocation's jobs run, or None if its node does not enforce bookings.

    A *plain hold* reserves GPUs only in the database, because the node's daemon is too old to enforce it.
    """
    is_in_node_spec = allocation.entry is not None
    has_old_daemon = host is not None and host.is_old
    if allocation.is_plain_hold or (has_old_daemon and not is_in_node_spec):
        return None
    return "kubepods.slice" if allocation.binding == KUBERNETES else slice_of(allocation.allocation_id)


def _docker_run(cdi_names: Sequence[str], unit: str | None) -> str:
    # Quoted, because the node chooses the names of its GPUs, and people paste this command into a shell.
    devices = [f"--device {shlex.quote(name)}" for name in cdi_names]
    cgroup = [f"--cgroup-parent {unit}"] if unit else []
    return " ".join(["docker run", *cgroup, *devices, f"--shm-size {_SHARED_GIB_PER_GPU * len(cdi_names)}g"])


def _systemd_run(uuids: Sequence[str], unit: str) -> str:
    visible = shlex.quote(f"CUDA_VISIBLE_DEVICES={','.join(uuids)}")
    return f"systemd-run --slice {unit} --setenv {visible}"
