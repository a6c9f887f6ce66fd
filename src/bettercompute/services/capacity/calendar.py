"""Reserve capacity for bookings, all or nothing, under the locks of their nodes. See docs/internals/vm-design.md.

Every function that writes runs in the caller's transaction, which keeps the locks until it ends.

A demand is what a booking requests, and a hold is what a booking has reserved on one node. A demand with a `binding`
takes all GPUs of its nodes. To mark a node is to queue it for the controller, which then updates its spec.
`room.settle` updates the nodes' ranking by free memory and their condition `CapacityShort`. A *repair* replaces a
node of a booking.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from bettercompute.capacity import calendar, placement, rearranging
from bettercompute.capacity.calendar import BookingDemand, BookingOutcome, Hold, format_time
from bettercompute.capacity.rearranging import Moves, Slot
from bettercompute.capacity.room import Host
from bettercompute.delivery.selectors import Requirement
from bettercompute.errors import Refused, Unavailable
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services.capacity import booked_gpus, room
from bettercompute.store import capacity, capacity_gpus, controller_runs
from bettercompute.store.database import Queries, Transaction

__all__ = ["Booked", "adopt_assignment", "book", "extend", "preview_booking"]

# The search for a free time reads this far ahead at first, and twice as far each time until a step has this many
# bookings. That bounds its memory, and how long it keeps the event loop.
_FIRST_SPAN_MS: Final = 86_400_000
_HOLDS_AT_ONCE: Final = 10_000
# Normally the second attempt succeeds or the third refuses. More are needed only if other bookings end meanwhile.
_ATTEMPTS_MAX: Final = 8
_OBSTACLES: Final = {
    placement.NO_DEVICES: "its GPUs are booked",
    placement.NO_MEMORY: "its memory is sold",
    placement.NO_VCPUS: "its vCPUs are sold",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Booked:
    """What a booking has got on one node."""

    allocation_id: str
    node_id: str
    device_ids: tuple[str, ...]
    model: str
    excludes_vms: bool = False
    """This booking and the node's bookings of other times cannot each have a VM."""


async def book(
    transaction: Transaction, demand: BookingDemand, *, booking_id: str, new_id: Callable[[], str]
) -> list[Booked]:
    """Choose and mark nodes, and insert their allocations. The booking's row exists, and no host is locked yet.

    Raises:
        Refused: NO_ROOM with the reasons and the next free time; BAD_REQUEST for an unknown model or site; NOT_FOUND
            if the demand names a node that does not exist.
    """
    outcome = await _lock_best(transaction, demand)
    picks = {new_id(): pick for pick in outcome.chosen}
    node_ids = {allocation_id: pick.node_id for allocation_id, pick in picks.items()}
    model = outcome.chosen[0].model
    # With `binding`, a booking may get more GPUs than it asked for. Store that number, because a repair must ask for as
    # many.
    gpus_per_node = [sum(device.model == model for device in pick.devices) for pick in outcome.chosen]
    granted = replace(demand, gpus=min(gpus_per_node))
    await capacity_gpus.insert_booked(transaction, granted, node_ids, booking_id=booking_id, model=model)
    devices = {allocation_id: pick.devices for allocation_id, pick in picks.items()}
    # Assign the GPUs for the booking's period. Unlike `take=True`, this does not make it their current holder.
    await booked_gpus.assign(transaction, devices)
    for node_id, share in demand.instance_shares:
        await capacity_gpus.lend_room(transaction, node_id, {booking_id: share}, only_these=True)
    if demand.memory_bytes:
        await room.settle(transaction, list(node_ids.values()), with_gpus=False)
    await room.mark(transaction, list(node_ids.values()))
    return [
        Booked(
            allocation_id=allocation_id,
            node_id=pick.node_id,
            device_ids=pick.device_ids,
            model=model,
            excludes_vms=pick.excludes_vms,
        )
        for allocation_id, pick in picks.items()
    ]


async def preview_booking(queries: Queries, demand: BookingDemand) -> BookingOutcome:
    """Return where a booking would go, or why nowhere and the next free time. It locks nothing."""
    hosts = await _candidates(queries, demand)
    outcome = await _choose(queries, hosts, demand)
    return outcome if outcome.chosen else await _with_next_free(queries, hosts, outcome)


async def extend(
    transaction: Transaction,
    booking_id: str,
    until_ms: int,
    *,
    scope: Sequence[Requirement] = (),
    rearrange: Callable[[Transaction, str, Moves, Sequence[Slot]], Awaitable[None]] | None = None,
) -> list[str]:
    """Let a booking keep its GPUs until a later time. Return its nodes, which are locked and marked.

    `scope` limits the nodes on which a refusal looks for the next free time. With `rearrange`, bookings that have not
    begun are moved to other GPUs. It is called with (transaction, node id, moves, slots) to store one node's moves.

    Raises:
        Refused: NO_ROOM if anything that it has is sold for that time; CONFLICT if it has ended; BAD_REQUEST for a
            time before its end.
    """
    # The booking is read again under the locks, as a repair may change its nodes.
    node_ids: list[str] = []
    if unlocked := await capacity_gpus.running(transaction, booking_id=booking_id):
        _, unlocked_holds = unlocked
        node_ids = list(unlocked_holds)
    locked = {row.node_id for row in await capacity.lock(transaction, node_ids=node_ids)}
    found = await capacity_gpus.running(transaction, booking_id=booking_id)
    now_ms = await controller_runs.now_ms(transaction)
    if found is None:
        raise _ended_error(booking_id)
    demand, hold_by_node = found
    if demand.ends_at_ms <= now_ms:
        raise _ended_error(booking_id)
    if not locked.issuperset(hold_by_node):
        raise Unavailable(f"booking {booking_id} has just moved to another node: try again")
    calendar.check_end(until_ms, now_ms=now_ms)
    if until_ms < demand.ends_at_ms:
        raise refuse(
            Reason.BAD_REQUEST,
            f"the booking already lasts until {format_time(demand.ends_at_ms)}: choose a later time, or end it early "
            "with `better-compute bookings end`",
        )
    if until_ms > demand.ends_at_ms:
        extension = replace(demand, starts_at_ms=demand.ends_at_ms, ends_at_ms=until_ms, scope=tuple(scope))
        slots = await capacity_gpus.slots(transaction, node_ids=list(hold_by_node), from_ms=now_ms)
        moves = await _check_extension(transaction, extension, hold_by_node, slots, may_move=rearrange is not None)
        for node_id, node_moves in moves.items():
            if rearrange is not None:
                await rearrange(transaction, node_id, node_moves, slots[node_id])
        await capacity_gpus.extend(transaction, booking_id=booking_id, ends_at_ms=until_ms)
        if demand.vcpus or demand.memory_bytes:
            await room.settle(transaction, list(hold_by_node), with_gpus=False)
        await room.mark(transaction, list(hold_by_node))
    return list(hold_by_node)


async def adopt_assignment(
    transaction: Transaction, node_id: str, entry: messages.DeviceAssignment, *, has_other_gpus: bool = False
) -> bool:
    """Count an assignment that the node reports, even if it does not fit.

    The caller holds the node's lock, and the booking's row exists. With `has_other_gpus`, the reported GPUs replace the
    stored ones.

    A known allocation keeps its state. False: its id is another node's, another booking's or an instance's.
    """
    if not await capacity_gpus.adopt_booked(transaction, entry, node_id=node_id):
        return False
    devices = await capacity_gpus.describe_devices(transaction, node_id=node_id, device_ids=entry.device_ids)
    await booked_gpus.assign(transaction, {entry.allocation_id: devices}, take=True, drops_former=has_other_gpus)
    await room.settle(transaction, [node_id])
    return True


def _ended_error(booking_id: str) -> Refused:
    return conflict(Code.BOOKING_UNUSABLE, f"booking {booking_id} has ended", "make a new one")


async def _candidates(queries: Queries, demand: BookingDemand) -> list[Host]:
    return await room.candidates(
        queries, demand.node_ids, scope=demand.scope, label_keys=demand.label_keys, with_gpus=True, with_peaks=False
    )


async def _read(queries: Queries, demand: BookingDemand, node_ids: Sequence[str]) -> list[Host]:
    label_keys = demand.label_keys
    return await capacity.hosts(queries, node_ids=node_ids, label_keys=label_keys, with_gpus=True, with_peaks=False)


async def _holds(queries: Queries, hosts: Sequence[Host], from_ms: int, until_ms: int) -> dict[str, list[Hold]]:
    node_ids = [host.node_id for host in hosts if host.bookings]
    return await capacity_gpus.holds(queries, node_ids=node_ids, from_ms=from_ms, until_ms=until_ms)


async def _choose(queries: Queries, hosts: Sequence[Host], demand: BookingDemand) -> BookingOutcome:
    holds = await _holds(queries, hosts, demand.starts_at_ms - calendar.CLEANING_MS, demand.ends_at_ms)
    totals = await capacity.booked_totals(queries, node_ids=[host.node_id for host in hosts if host.bookings])
    return calendar.choose(hosts, holds, demand, totals)


async def _lock_best(transaction: Transaction, demand: BookingDemand) -> BookingOutcome:
    """Choose nodes, lock them, and return the choice once it is confirmed under the locks. A refusal holds no lock.

    Requests that come together all choose the same nodes, and only one gets them. So a further attempt locks every node
    that could matter. Each attempt takes its locks in the order of their ids, and gives them back if it fails.
    """
    for attempt in range(_ATTEMPTS_MAX):
        hosts = await _candidates(transaction, demand)
        outcome = await _choose(transaction, hosts, demand)
        if not outcome.chosen:
            raise (await _with_next_free(transaction, hosts, outcome)).refusal()
        to_lock = outcome.chosen if attempt == 0 else calendar.suited(hosts, demand, models=outcome.models)
        await capacity.begin_attempt(transaction)  # a savepoint, whose rollback releases the locks
        locked = await capacity.lock(transaction, node_ids=[candidate.node_id for candidate in to_lock])
        fresh = await _read(transaction, demand, [row.node_id for row in locked])
        outcome = await _choose(transaction, fresh, demand)
        await capacity.end_attempt(transaction, keep=bool(outcome.chosen))
        if outcome.chosen:
            return outcome
    raise Unavailable("other requests keep taking and freeing the GPUs that this booking could have: try again")


async def _with_next_free(queries: Queries, hosts: Sequence[Host], outcome: BookingOutcome) -> BookingOutcome:
    """Return the outcome with the next time at which its demand fits, searching one span of time after another."""
    demand = outcome.demand.for_later()
    hosts = calendar.suited(hosts, demand, models=outcome.models)
    first_free = partial(calendar.first_free, hosts, demand=demand, models=outcome.models)
    if demand.is_repair:  # a repair needs its GPUs for the booking's own period, so a later time is of no use
        return outcome
    # Do not search if the demand would not even fit without any bookings (`{}`), in an arbitrary span of time.
    # Otherwise the loop below ends, at the latest after the last booking.
    if first_free({}, between_ms=(0, 1)) is None:
        return outcome
    from_ms = demand.starts_at_ms
    span_ms = max(_FIRST_SPAN_MS, 2 * demand.duration_ms)
    found = None
    while found is None:
        holds = await _holds(queries, hosts, from_ms, from_ms + span_ms + demand.duration_ms)
        found = first_free(holds, between_ms=(from_ms, from_ms + span_ms))
        from_ms += span_ms
        if sum(map(len, holds.values())) < _HOLDS_AT_ONCE:
            span_ms *= 2
    return replace(outcome, next_free_at_ms=found)


async def _check_extension(
    queries: Queries,
    extension: BookingDemand,
    hold_by_node: dict[str, Hold],
    slots: dict[str, list[Slot]],
    *,
    may_move: bool,
) -> dict[str, Moves]:
    """Refuse an extension unless the booking can keep its resources on each node for the period in `extension`.

    Return, by node, the other bookings that must move to different GPUs to make the extension possible.
    """
    limits: list[tuple[int, str]] = []  # each is the latest possible end, and the obstacle in words
    moves: dict[str, Moves] = {}
    for host in await capacity.hosts(queries, node_ids=list(hold_by_node), with_gpus=True):
        wanted = hold_by_node[host.node_id]._replace(
            starts_at_ms=extension.starts_at_ms, ends_at_ms=extension.ends_at_ms
        )
        node_slots = slots.get(host.node_id, [])
        # The GPUs of instances outside any booking.
        passed_through = [device_id for device_id, holder in host.holders.items() if not holder.booking_id]
        if may_move and (found := rearranging.around(wanted, host.devices, node_slots, passed_through=passed_through)):
            moves[host.node_id] = found
        after_moves = rearranging.after(node_slots, moves.get(host.node_id, {}))
        until_ms, reason = calendar.held_until(host, after_moves, wanted)
        if not host.enabled:
            limits.append((extension.starts_at_ms, f"its node {host.node_id} is disabled"))
        elif reason:
            limits.append((until_ms, f"on {host.node_id} {_OBSTACLES[reason]} from {format_time(until_ms)}"))
    if not limits:
        return moves
    until_ms, obstacle = min(limits)
    shorter = "extend it until then, or " if until_ms > extension.starts_at_ms else ""
    advice = await _advise_another_booking(queries, extension)
    raise refuse(
        Reason.NO_ROOM,
        f"the booking cannot last until {format_time(extension.ends_at_ms)}, because {obstacle}: {shorter}make another "
        f"booking; {advice}",
        for_customer=f"its GPUs are sold out from {format_time(until_ms)}: {shorter}make another booking",
    )


async def _advise_another_booking(queries: Queries, extension: BookingDemand) -> str:
    """Return when a separate booking could be had in place of a refused extension."""
    try:
        outcome = await preview_booking(queries, extension)
    except Refused:  # its model has gone from the fleet
        return "no node has such GPUs"
    if outcome.chosen:  # other GPUs are free right at the booking's end, so let the advice name that time
        return replace(outcome, next_free_at_ms=extension.starts_at_ms).advice
    return outcome.advice
