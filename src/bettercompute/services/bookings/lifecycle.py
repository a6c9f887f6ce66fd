"""Create, find, extend, end and repair bookings. See docs/gpus/bookings.md.

A booking reserves GPUs for a period, and has one allocation on each of its nodes. A repair replaces the allocations on
failed nodes. A fabric is a fast network between nodes of one site. An allocation's `risk` says why it may not be
delivered, and its `entry` is set once it has begun. A plain hold is an allocation that exists only in the database,
because the node's daemon is too old to enforce it. A booking with a `binding` gets all GPUs of its nodes.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from bettercompute.billing import booking_limits, quotas
from bettercompute.billing.quotas import Holding
from bettercompute.capacity import assignments, locations, placement
from bettercompute.capacity import calendar as rules
from bettercompute.capacity.booking_states import (
    DEVICE_FAULT,
    DEVICE_MISSING,
    HOST_LOST,
    NOT_CLEAN,
    Allocation,
    State,
    is_at_risk,
)
from bettercompute.capacity.calendar import BookingDemand
from bettercompute.capacity.locations import Location
from bettercompute.capacity.room import Share
from bettercompute.delivery import selectors
from bettercompute.delivery.selectors import Requirement
from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import owners
from bettercompute.services.bookings import rows, sites
from bettercompute.services.capacity import calendar, room
from bettercompute.services.context import ServiceContext
from bettercompute.store import bookings, capacity, controller_runs, customers, instances
from bettercompute.store.bookings import Booking, Filter
from bettercompute.store.customers import Customer
from bettercompute.store.database import Database, Queries, Transaction
from bettercompute.store.errors import Conflict
from bettercompute.store.instances import EVERYTHING, Scope
from bettercompute.text.quoting import shown
from bettercompute.vms import entries

__all__ = ["Move", "Repair", "create", "end", "extend", "find", "repair"]

# The first 8 or more characters of a UUID.
_PREFIX: Final = re.compile(r"[0-9a-f]{8}[0-9a-f-]{0,28}")
_CANDIDATES_MAX: Final = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class Move:
    """One node of a booking, and the node that takes its place."""

    from_node_id: str
    node_id: str
    device_ids: Sequence[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class Repair:
    """What a repair has done, or would do."""

    booking: Booking
    moves: Sequence[Move]
    loses: Sequence[str]
    """A sentence for each thing that the customer loses."""
    warnings: Sequence[str] = ()
    """A sentence if the booking's nodes are then not in one site and one fabric."""


async def find(database: Database, text: str, scope: Scope = EVERYTHING) -> Booking:
    """Return the one booking whose id is, or begins with, a text. One outside the scope does not exist."""
    beginning = text.strip().lower()
    found = []
    if _PREFIX.fullmatch(beginning):
        wanted = Filter(beginning=beginning, with_ended=True)
        found = await bookings.search(database, wanted, scope, page_size=_CANDIDATES_MAX + 1)
    if not found:
        raise refuse(
            Reason.NOT_FOUND,
            f"there is no booking {shown(text)}: give an id that `better-compute bookings list --past` shows, or a "
            "beginning of it, 8 characters or more, that no other has",
        )
    if len(found) > 1:
        lines = [
            f"{booking.booking_id}  {booking.state}  {booking.owner}".rstrip() for booking in found[:_CANDIDATES_MAX]
        ]
        more = "\nand more" if len(found) > _CANDIDATES_MAX else ""
        raise refuse(
            Reason.BAD_REQUEST, f"{beginning} matches several bookings; use an id:\n" + "\n".join(lines) + more
        )
    return found[0]


async def create(
    context: ServiceContext,
    transaction: Transaction,
    demand: BookingDemand,
    *,
    owner: str = "",
    selector: str = "",
    over_quota: bool = False,
    asked_by: str,
    is_customer: bool = False,
) -> Booking:
    """Book GPUs on all nodes or on none. A customer gets them in one site and one fabric, or is refused.

    `selector` is the text of the demand's selector. It is stored, because a repair needs it again.
    """
    entries.check_owner(owner)
    now_ms = await controller_runs.now_ms(transaction)
    demand = rules.checked(replace(demand, owner=owner, may_split=demand.may_split and not is_customer), now_ms=now_ms)
    if demand.site:  # stored in the selector, so that repairs stay in the site too
        selector = ",".join(filter(None, (selector, f"{locations.SITE_KEY}={demand.site}")))
        selectors.parse(selector)  # only to refuse an invalid one
    customer = await owners.admit(transaction, owner)
    if is_customer and customer is not None:
        booking_limits.check_booking_times(
            customer.booking_limits, starts_at_ms=demand.starts_at_ms, ends_at_ms=demand.ends_at_ms, now_ms=now_ms
        )
    quota_customer = None if over_quota else customer
    usage = Holding() if quota_customer is None else await customers.holding(transaction, owner, with_backups=False)
    _check_quota(quota_customer, usage, gpus=demand.gpus * demand.nodes)
    new_id = context.world.ids.uuid7
    booking_id = new_id()
    await bookings.insert(
        transaction, demand, booking_id=booking_id, owner=owner, selector=selector, created_by=asked_by
    )
    booked = await calendar.book(transaction, demand, booking_id=booking_id, new_id=new_id)
    # A whole node may have more GPUs than were requested.
    _check_quota(quota_customer, usage, gpus=sum(len(allocation.device_ids) for allocation in booked))
    # Bring the booking's row up to date with its allocations.
    [booking] = await rows.settle(context, transaction, [booking_id], new=[booking_id])
    resources = {name: getattr(booking, name) for name in ("gpus", "model", "vcpus", "memory_bytes", "binding")}
    times = {"starts_at": rules.format_time(booking.starts_at_ms), "ends_at": rules.format_time(booking.ends_at_ms)}
    await _record(context, transaction, booking, "create", asked_by=asked_by, details=resources | times)
    return replace(booking, vm_warnings=_vm_warnings(booked))


def _vm_warnings(booked: Sequence[calendar.Booked]) -> list[str]:
    return rules.list_vm_warnings([allocation.node_id for allocation in booked if allocation.excludes_vms])


async def extend(
    context: ServiceContext,
    transaction: Transaction,
    booking_id: str,
    *,
    until_ms: int,
    scope: Sequence[Requirement] = (),
    asked_by: str,
    is_customer: bool = False,
) -> Booking:
    """Let a booking keep its GPUs until a later time, if they are free or later bookings can move to other GPUs."""
    customer = await owners.hold(transaction, (await _get(transaction, booking_id)).owner)
    owners.check_active(customer)
    before = await _lock(transaction, booking_id)
    adds_time = before.now_ms < before.ends_at_ms < until_ms
    if is_customer and customer is not None and adds_time:
        owners.check_spending(customer)
        booking_limits.check_booking_times(
            customer.booking_limits, starts_at_ms=before.starts_at_ms, ends_at_ms=until_ms, now_ms=before.now_ms
        )
    if lost := [allocation.node_id for allocation in before.allocations if _is_lost(allocation, before)]:
        raise conflict(
            Code.BOOKING_UNUSABLE,
            f"node {lost[0]} of this booking was declared lost",
            f"run `better-compute bookings repair {booking_id}`",
            for_customer="a machine of this booking has failed: contact support to replace it",
        )
    # This stores the move of a later booking to other GPUs, and announces it with this reason.
    rearrange = partial(rows.rearrange, context, reason="gave-way")
    await calendar.extend(transaction, booking_id, until_ms, scope=scope, rearrange=rearrange)
    [booking] = await rows.settle(context, transaction, [booking_id])
    if booking.ends_at_ms != before.ends_at_ms:
        times = {"before": rules.format_time(before.ends_at_ms), "ends_at": rules.format_time(booking.ends_at_ms)}
        await _record(context, transaction, booking, "extend", asked_by=asked_by, details=times)
        await rows.announce_end(context, transaction, booking, before_ms=before.ends_at_ms, asked_by=asked_by)
    return booking


async def end(context: ServiceContext, transaction: Transaction, booking_id: str, *, asked_by: str) -> Booking:
    """End a booking now, or cancel one that has not begun. For one that is over, nothing changes."""
    before = await _lock(transaction, booking_id)
    ended = [assignments.end(allocation, now_ms=before.now_ms) for allocation in before.allocations]
    if ended != before.allocations:
        await rows.write(context, transaction, ended, before=before.allocations)
        details = {"before": rules.format_time(before.ends_at_ms)}
        await _record(context, transaction, before, "end", asked_by=asked_by, details=details)
    after = await _get(transaction, booking_id)
    if after.ends_at_ms != before.ends_at_ms:
        await rows.announce_end(context, transaction, after, before_ms=before.ends_at_ms, asked_by=asked_by)
    return after


async def repair(
    context: ServiceContext,
    transaction: Transaction,
    booking_id: str,
    *,
    leave: Collection[str] = (),
    node_id: str | None = None,
    scope: Sequence[Requirement] = (),
    dry_run: bool = False,
    asked_by: str,
    node_ids: Collection[str] = (),
) -> Repair:
    """Replace the nodes in `leave`, or else those that are offline or at risk, for the rest of a booking's time.

    It chooses only among `node_id` and `node_ids`, if they name any, and as close to the booking's nodes as it can.

    It books the replacements, pairs each with an old allocation, and lists what the customer loses. All that runs in a
    savepoint (`begin_attempt`), which a dry run rolls back. A real repair then records the old allocations as replaced.
    """
    chosen_node_ids = tuple(sorted({*node_ids, *([] if node_id is None else [node_id])}))
    await capacity.begin_attempt(transaction)
    before = await _lock(transaction, booking_id)
    to_replace = await _allocations_to_replace(transaction, before, leave)
    if 0 < len(chosen_node_ids) < len(to_replace):
        raise refuse(
            Reason.BAD_REQUEST,
            f"{len(to_replace)} nodes are to be replaced, and --node names {len(chosen_node_ids)}: name more or none, "
            "or choose fewer with --replace",
        )
    replaced_locations, kept_locations = await _split_locations(transaction, before, to_replace)
    may_stay = _nodes_to_stay_on(to_replace, leave=leave, named=chosen_node_ids)
    demand = BookingDemand(
        gpus=before.gpus,
        nodes=len(to_replace),
        model=before.model,
        starts_at_ms=max(before.starts_at_ms, before.now_ms),
        ends_at_ms=_earliest_end_ms(before),
        vcpus=before.vcpus,
        memory_bytes=before.memory_bytes,
        binding=before.binding,
        selector=selectors.parse(before.selector) if before.selector else (),
        scope=tuple(scope),
        node_ids=chosen_node_ids,
        avoid=tuple(set(before.node_ids) - may_stay),
        is_repair=True,
        owner=before.owner,
        kept=kept_locations,
        replaced=replaced_locations,
        instance_shares=await _lock_instance_shares(transaction, before),
    )
    # First end the old allocations on nodes where the booking may stay, so that it can get their healthy GPUs again.
    staying = [allocation for allocation in to_replace if allocation.node_id in may_stay]
    await _end_now(transaction, staying, now_ms=before.now_ms)
    # This takes further locks out of order. Repairs are rare, and a deadlock repeats the transaction.
    book = partial(calendar.book, booking_id=booking_id, new_id=context.world.ids.uuid7)
    booked: list[calendar.Booked] = []
    # If the booking may stay on all its nodes, try those before any others.
    if not chosen_node_ids and len(staying) == len(to_replace):
        with contextlib.suppress(Refused):
            booked = await book(transaction, replace(demand, node_ids=tuple(may_stay)))
    if not booked:
        booked = await book(transaction, demand)
    # Sort the nodes that stay first in both lists, so that each of them is paired with itself.
    booked_node_ids = {new.node_id for new in booked}
    to_replace.sort(key=lambda allocation: (allocation.node_id not in booked_node_ids, allocation.node_id))
    booked.sort(key=lambda new: (new.node_id not in may_stay, new.node_id))
    pairs = list(zip(to_replace, booked, strict=True))
    moves = [
        Move(from_node_id=allocation.node_id, node_id=new.node_id, device_ids=new.device_ids)
        for allocation, new in pairs
    ]
    loses = await _workload_losses(transaction, booking_id, to_replace, moves)
    added_locations = (await sites.locate(transaction, [new.node_id for new in booked])).values()
    loses += _site_losses(replaced=replaced_locations, kept=kept_locations, added=added_locations)
    warnings = locations.list_location_warnings([*kept_locations, *added_locations]) + _vm_warnings(booked)
    await capacity.end_attempt(transaction, keep=not dry_run)
    if dry_run:
        return Repair(booking=before, moves=moves, loses=loses, warnings=warnings)
    ended = [
        replace(assignments.end(allocation, now_ms=before.now_ms), replaced_by=new.allocation_id)
        for allocation, new in pairs
    ]
    await rows.write(context, transaction, ended, before=to_replace)
    details = {"moves": {move.from_node_id: move.node_id for move in moves}}
    after = await _get(transaction, booking_id)
    await _record(context, transaction, after, "repair", asked_by=asked_by, details=details)
    return Repair(booking=after, moves=moves, loses=loses, warnings=warnings)


def _check_quota(customer: Customer | None, usage: Holding, *, gpus: int) -> None:
    if customer is not None:
        owners.check_spending(customer)
        quotas.check(customer.quotas, usage, Holding(gpus=gpus), customer=customer.name)


async def _get(queries: Queries, booking_id: str) -> Booking:
    found = await bookings.get_many(queries, [booking_id])
    if not found:
        raise refuse(Reason.NOT_FOUND, f"there is no booking {shown(booking_id)}")
    return found[0]


async def _lock(transaction: Transaction, booking_id: str) -> Booking:
    """Lock a booking and its nodes, mark the nodes for the controller, and return the current booking."""
    node_ids = (await _get(transaction, booking_id)).node_ids
    await room.mark(transaction, node_ids)
    # The nodes' locks are not enough, because a lost node may have been removed and then has no row to lock.
    await bookings.lock(transaction, [booking_id])
    booking = await _get(transaction, booking_id)
    if booking.node_ids != node_ids:
        raise Conflict(f"booking {booking_id} was repaired meanwhile: try again")
    return booking


def _is_lost(allocation: Allocation, booking: Booking) -> bool:
    return allocation.risk == HOST_LOST and is_at_risk(allocation, now_ms=booking.now_ms)


async def _allocations_to_replace(queries: Queries, booking: Booking, leave: Collection[str]) -> list[Allocation]:
    """Return the live allocations on the nodes in `leave`, or else those at risk or offline. Refuse if none is."""
    live = [
        allocation
        for allocation in booking.allocations
        if _is_lost(allocation, booking)
        or (allocation.stage in {State.BOOKED, State.ACTIVE} and allocation.ends_at_ms > booking.now_ms)
    ]
    if not live:
        problem = "the time of this booking is over"
        fix = "`better-compute bookings create` makes another"
        raise conflict(Code.BOOKING_UNUSABLE, problem, fix, customer_fix="make another booking")
    node_ids = [allocation.node_id for allocation in live]
    if others := sorted(set(leave) - set(node_ids)):
        raise refuse(
            Reason.BAD_REQUEST, f"this booking is not on {shown(others[0])}: name some of {', '.join(node_ids)}"
        )
    if leave:
        return [allocation for allocation in live if allocation.node_id in leave]
    offline = {
        host.node_id for host in await capacity.hosts(queries, node_ids=node_ids) if host.away_since_ms is not None
    }
    troubled = [allocation for allocation in live if allocation.risk or allocation.node_id in offline]
    if not troubled:
        problem = "no node of this booking is offline or at risk"
        raise conflict(Code.NOTHING_TO_DO, problem, f"to leave one all the same, add --replace {node_ids[0]}")
    return troubled


async def _split_locations(
    transaction: Transaction, booking: Booking, to_replace: Sequence[Allocation]
) -> tuple[tuple[Location, ...], tuple[Location, ...]]:
    """Return the locations of the nodes that a repair replaces, and of those that it keeps."""
    located = await sites.locate(transaction, booking.node_ids)
    replaced = tuple(located.pop(allocation.node_id) for allocation in to_replace if allocation.node_id in located)
    return replaced, tuple(located.values())


async def _lock_instance_shares(transaction: Transaction, booking: Booking) -> tuple[tuple[str, Share], ...]:
    """Lock the booking's present and former nodes, and return what its instance takes on each that has one."""
    node_ids = sorted({allocation.node_id for allocation in booking.allocations})
    await capacity.lock(transaction, node_ids=node_ids)
    shares = {
        node_id: placement.share_of(instance.entry)
        for node_id in node_ids
        for instance in await instances.of_booking(transaction, booking.booking_id, node_id=node_id)
        if not instance.entry.left_over
    }
    return tuple(shares.items())


def _nodes_to_stay_on(old: Sequence[Allocation], *, leave: Collection[str], named: Collection[str]) -> set[str]:
    """Return the nodes of `old` on which the booking may get GPUs again."""
    # If only its GPUs have failed, a node's other GPUs are the best choice, because the customer's files are there.
    gpu_risks = {NOT_CLEAN, DEVICE_FAULT, DEVICE_MISSING}
    # With `leave`, the caller has asked to get off these nodes.
    with_bad_gpus = set() if leave else {allocation.node_id for allocation in old if allocation.risk in gpu_risks}
    return with_bad_gpus | {allocation.node_id for allocation in old if allocation.node_id in named}


def _earliest_end_ms(booking: Booking) -> int:
    """Return the earliest end among the booking's running or future allocations.

    A node may report a later end for its own allocation. That must not extend the time on a replacement node.
    """
    ends_ms = [
        allocation.ends_at_ms
        for allocation in booking.allocations
        if not allocation.replaced_by and allocation.ends_at_ms > booking.now_ms
    ]
    return min(ends_ms, default=booking.ends_at_ms)


async def _end_now(transaction: Transaction, allocations: Sequence[Allocation], *, now_ms: int) -> None:
    ends_now = [
        replace(allocation, starts_at_ms=min(allocation.starts_at_ms, now_ms), ends_at_ms=now_ms)
        for allocation in allocations
    ]
    await bookings.set_allocations(
        transaction, ends_now, before={allocation.allocation_id: allocation for allocation in allocations}
    )


async def _workload_losses(
    queries: Queries, booking_id: str, old: Sequence[Allocation], moves: Sequence[Move]
) -> list[str]:
    """Return what a repair does to the customer's processes and instances."""
    handed_over = [allocation for allocation in old if allocation.entry is not None and allocation.risk != NOT_CLEAN]
    loses = [_loss_of_processes(allocation) for allocation in handed_over]
    for move in moves:
        found = await instances.of_booking(queries, booking_id, node_id=move.from_node_id)
        loses += [_loss_of_instance(instance.entry.name, move) for instance in found]
    return loses


def _site_losses(
    *, replaced: Collection[Location], kept: Collection[Location], added: Collection[Location]
) -> list[str]:
    """Return a sentence if the booking leaves a site altogether."""
    old_sites = sorted({location.site for location in replaced} - {location.site for location in (*kept, *added)})
    if not old_sites:
        return []
    new_sites = sorted({location.site for location in added})
    return [f"the booking leaves the site {' and '.join(old_sites)} for {' and '.join(new_sites)}"]


def _loss_of_processes(allocation: Allocation) -> str:
    if allocation.is_plain_hold:
        return (
            f"nothing moves from {allocation.node_id}, and its daemon is too old to stop the customer's processes there"
        )
    return f"the customer's processes on {allocation.node_id} are killed, at once or when it is back, and no files move"


def _loss_of_instance(name: str, move: Move) -> str:
    if move.node_id == move.from_node_id:
        return f"instance {name} restarts with the new GPUs"
    return (
        f"instance {name} stays on {move.from_node_id} without GPUs: `better-compute instances move {name}` takes it "
        "to them, or `instances repair` if that node is gone"
    )


async def _record(
    context: ServiceContext, queries: Queries, booking: Booking, verb: str, *, asked_by: str, details: dict[str, Any]
) -> None:
    await context.record(
        queries,
        actor=asked_by,
        action=f"booking.{verb}",
        target=f"booking/{booking.booking_id}",
        details={"owner": booking.owner, **details},
        node_ids=sorted({allocation.node_id for allocation in booking.allocations}),
    )
