"""The operator of a simulation's bookings, and customers who leave processes behind.

A booking reserves GPUs for a period. An assignment is its part on one node, which hands the GPUs over by opening a
systemd slice for the customer. `context.frames.met` counts the situations that a run has covered.

`context.bookings` checks the nodes at each `look`. A booking must last until its `promised_until_ms`, unless it is in
`cut_short`. `users` has the allocation of each customer process.
"""

from __future__ import annotations

import asyncio
from functools import partial

from bettercompute.capacity.calendar import BookingDemand
from bettercompute.protocol import messages
from bettercompute.protocol.assignments import slice_of
from bettercompute.services.bookings import lifecycle
from bettercompute.store.database import Transaction
from bettercompute.testing.memory_gpus import MemoryGpus
from bettercompute.testing.sim.context import OPERATOR, SimulationContext

__all__ = ["book_for_ever", "repair"]

_VERBS = ("create", "create", "create", "end", "extend")
_DURATION_RANGE_MS = (5_000, 30_000)


async def book_for_ever(context: SimulationContext) -> None:
    """Create, extend and end bookings at random, and run customers' processes on the booked GPUs."""
    if context.bookings.nodes:
        await asyncio.gather(_send_requests(context), _run_customer_processes(context))


async def repair(context: SimulationContext, node_id: str) -> None:
    """Move a booking away from a node."""
    if booking_ids := _active_bookings(context, node_id):
        booking_id = context.rng.choice(booking_ids)
        context.bookings.cut_short.add(booking_id)
        request = partial(lifecycle.repair, context.services, booking_id=booking_id, leave=[node_id], asked_by=OPERATOR)
        await context.ask("booking-repair", booking_id, request)


def _active_bookings(context: SimulationContext, node_id: str | None = None) -> list[str]:
    rows = context.ledger.rows["allocations"].values()
    live = [row for row in rows if row["state"] in {"booked", "active"} and node_id in {None, row["node_id"]}]
    return sorted({row["booking_id"] for row in live} - {None})  # an instance's allocation has no booking


async def _send_requests(context: SimulationContext) -> None:
    rng = context.rng
    while True:
        await asyncio.sleep(rng.expovariate(1 / context.scenario.work.booking_every_s))
        booking_ids = _active_bookings(context)
        verb = rng.choice(_VERBS) if booking_ids else "create"
        booking_id = "" if verb == "create" else rng.choice(booking_ids)
        await context.ask(f"booking-{verb}", booking_id, partial(_request, context, verb=verb, booking_id=booking_id))


async def _request(context: SimulationContext, transaction: Transaction, *, verb: str, booking_id: str) -> None:
    rng, now_ms = context.rng, context.server.now_ms()
    # Half of the new bookings begin at the very moment when another ends.
    ends_ms = [row["ends_at"] for row in context.ledger.rows["allocations"].values() if (row["ends_at"] or 0) > now_ms]
    if verb == "create":
        starts_at_ms = rng.choice(sorted(ends_ms)) if ends_ms and rng.random() < 0.5 else now_ms
        demand = BookingDemand(
            gpus=rng.choice((1, 2, 2)),
            nodes=rng.choice((1, 1, 1, 2)),
            memory_bytes=rng.choice((0, 0, 1 << 30)),
            starts_at_ms=starts_at_ms,
            ends_at_ms=starts_at_ms + rng.randint(*_DURATION_RANGE_MS),
        )
        booking = await lifecycle.create(context.services, transaction, demand, asked_by=OPERATOR)
        context.bookings.promised_until_ms[booking.booking_id] = demand.ends_at_ms
    elif verb == "extend":
        until_ms = now_ms + rng.randint(*_DURATION_RANGE_MS)
        await lifecycle.extend(context.services, transaction, booking_id, until_ms=until_ms, asked_by=OPERATOR)
    else:
        context.bookings.cut_short.add(booking_id)
        await lifecycle.end(context.services, transaction, booking_id, asked_by=OPERATOR)


async def _run_customer_processes(context: SimulationContext) -> None:
    """Start a process for each assignment that a node has handed over. Some escape the slice, or do not die at once."""
    rng, checker = context.rng, context.bookings
    started = set[str]()
    while True:
        await asyncio.sleep(0.5)
        checker.look(now_ms=context.server.now_ms())
        for node_id, gpus in sorted(checker.nodes.items()):
            for assignment in checker.handed_over(node_id):
                if assignment.allocation_id not in started:
                    started.add(assignment.allocation_id)
                    context.frames.met["booking-handed-over"] += 1
                    slice_name = slice_of(assignment.allocation_id) if rng.random() < 0.5 else ""
                    pid = gpus.run(rng.choice(assignment.device_ids), slice_name=slice_name)
                    checker.users[node_id, pid] = assignment.allocation_id
                    if rng.random() < 0.25:
                        context.operator_process.spawn(_keep_process_alive(context, gpus, assignment, pid))


async def _keep_process_alive(
    context: SimulationContext, gpus: MemoryGpus, assignment: messages.DeviceAssignment, pid: int
) -> None:
    """Make a process unkillable until some time after its booking, which delays the GPU's cleanup."""
    context.frames.met["booking-not-clean"] += 1
    gpus.immortal.add(pid)
    booked_ms = min(assignment.ends_at_ms - assignment.starts_at_ms, max(_DURATION_RANGE_MS))
    await asyncio.sleep(booked_ms / 1000 + context.rng.uniform(5, 20))
    gpus.immortal.discard(pid)
