"""What a booking or its extension would cost, if all of its time is delivered. See docs/customers/quotes.md.

A booking's price depends on the GPU model that it gets. So, unlike other quotes, this one looks for free GPUs.

An *allocation* is a booking's part on one node. Its `Delivery` has the times and outages from which it is billed.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from bettercompute.billing import booking_limits, quotas, quotes
from bettercompute.billing.charges import Line
from bettercompute.billing.quotas import Holding
from bettercompute.billing.quotes import BookedGpus
from bettercompute.billing.tariff import gpu_model_name_for_meter
from bettercompute.capacity import calendar
from bettercompute.capacity.booking_states import Allocation, State
from bettercompute.capacity.calendar import BookingDemand
from bettercompute.capacity.deliveries import Delivery
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services.capacity.calendar import preview_booking
from bettercompute.store import catalog, controller_runs, customers, ledger
from bettercompute.store.bookings import Booking
from bettercompute.store.database import Queries

__all__: list[str] = []


@dataclass(frozen=True, slots=True, kw_only=True)
class BookingQuote:
    """What a booking would cost: its ledger lines with the request (`lines`) and without it (`former_lines`)."""

    model: str
    total_gpus: int
    starts_at_ms: int
    ends_at_ms: int
    lines: list[Line]
    former_lines: list[Line]
    is_postponed: bool = False
    """The GPUs are not free at the time that was asked for, so these times are the next free ones."""


async def quote_new_booking(queries: Queries, demand: BookingDemand, *, customer: str | None) -> BookingQuote:
    """Quote a booking at its time, or else at the next free one. `customer` is None when the provider asks."""
    now_ms = await controller_runs.now_ms(queries)
    # Only the provider's bookings may be split over several fabrics or sites.
    demand = calendar.checked(replace(demand, owner=customer, may_split=customer is None), now_ms=now_ms)
    account = None if customer is None else await customers.find(queries, customer)
    if account is not None:  # check limits first, so that a quote reveals no more than a booking would
        times = {"starts_at_ms": demand.starts_at_ms, "ends_at_ms": demand.ends_at_ms}
        booking_limits.check_booking_times(account.booking_limits, **times, now_ms=now_ms)
        usage = await customers.holding(queries, account.name, with_backups=False)
        quotas.check(account.quotas, usage, Holding(gpus=demand.gpus * demand.nodes), customer=account.name)
    outcome = requested_outcome = await preview_booking(queries, demand)
    if (free_at_ms := requested_outcome.next_free_at_ms) is not None:
        # The GPUs are taken at the requested time. Try the next free time, with the full length that was requested.
        demand = replace(demand, starts_at_ms=free_at_ms, ends_at_ms=free_at_ms + demand.for_later().duration_ms)
        outcome = await preview_booking(queries, demand)
    if not outcome.chosen:
        raise requested_outcome.refusal()
    delivery = Delivery(demand.starts_at_ms, demand.ends_at_ms, handed_over_ms=demand.starts_at_ms, outages=())
    tariff, model = await catalog.tariff(queries), outcome.chosen[0].model
    billed_name = gpu_model_name_for_meter(model, tariff.prices_at(now_ms))
    parts = [BookedGpus(billed_name, pick.device_ids, delivery) for pick in outcome.chosen]
    return BookingQuote(
        model=model,
        total_gpus=sum(len(part.device_ids) for part in parts),
        starts_at_ms=demand.starts_at_ms,
        ends_at_ms=demand.ends_at_ms,
        lines=quotes.quote_booking_lines(parts, tariff, made_at_ms=now_ms),
        former_lines=[],
        is_postponed=not requested_outcome.chosen,
    )


async def quote_existing_booking(queries: Queries, booking: Booking, *, ends_at_ms: int | None) -> BookingQuote:
    """Quote a booking at the price that it was made at, as it is or with a later end."""
    if ends_at_ms is not None:
        _check_extension(booking, ends_at_ms)
    tariff = await catalog.tariff(queries)
    models = await ledger.models(queries, [allocation.allocation_id for allocation in booking.allocations])

    def lines(until_ms: int | None) -> list[Line]:
        parts = [
            BookedGpus(
                model or booking.model,
                device_ids,
                _expected_delivery(allocation, now_ms=booking.now_ms, until_ms=until_ms),
            )
            for allocation in booking.allocations
            for model, device_ids in models.get(allocation.allocation_id, {}).items()
        ]
        return quotes.quote_booking_lines(parts, tariff, made_at_ms=booking.created_at_ms)

    return BookingQuote(
        model=booking.model,
        total_gpus=sum(len(allocation.devices) for allocation in booking.allocations if allocation.replaced_by is None),
        starts_at_ms=booking.starts_at_ms,
        ends_at_ms=ends_at_ms or booking.ends_at_ms,
        lines=lines(ends_at_ms),
        former_lines=lines(None),
    )


def _check_extension(booking: Booking, ends_at_ms: int) -> None:
    if booking.ends_at_ms <= booking.now_ms:
        raise conflict(Code.BOOKING_UNUSABLE, "this booking has ended", "make a new one")
    calendar.check_end(ends_at_ms, now_ms=booking.now_ms)
    if ends_at_ms < booking.ends_at_ms:
        problem = f"the booking already lasts until {calendar.format_time(booking.ends_at_ms)}"
        raise refuse(Reason.BAD_REQUEST, problem, fix="choose a later time")


def _expected_delivery(allocation: Allocation, *, now_ms: int, until_ms: int | None) -> Delivery:
    """Return what an allocation will have delivered, if its GPUs work from now on."""
    so_far = allocation.delivery
    if allocation.stage not in {State.BOOKED, State.ACTIVE}:
        return so_far
    return so_far._replace(
        ends_at_ms=until_ms or so_far.ends_at_ms,
        handed_over_ms=so_far.handed_over_ms or now_ms,
        outages=[outage._replace(until_ms=outage.until_ms or now_ms) for outage in so_far.outages],
    )
