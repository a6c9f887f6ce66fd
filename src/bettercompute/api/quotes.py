"""`/v1/quotes`, and the quotes of an instance, a booking and a rented server. See docs/customers/quotes.md.

A quote says what something would cost, without ordering it. Its `former_lines` are the cost before the change.

These are GET routes, so that an order form can request a quote after each edit, with only a viewer's token and without
sending the form's password.
"""

from __future__ import annotations

import re
from typing import Annotated, Final, Literal

from fastapi import APIRouter, Query
from pydantic import AwareDatetime

from bettercompute.api import callers
from bettercompute.api.bookings import VisibleBooking, booking_demand
from bettercompute.api.context import Context
from bettercompute.api.instances import VisibleInstance, asker_of, owner_for, scope_of
from bettercompute.api.ledger import exact
from bettercompute.api.machines import MachineName
from bettercompute.billing.amounts import MILLION
from bettercompute.billing.charges import KINDS_METERED_IN_BYTES
from bettercompute.billing.meters import Kind
from bettercompute.billing.quotes import Quote, QuotedLine
from bettercompute.billing.tariff import GIB
from bettercompute.models.bookings import BookingRequest
from bettercompute.models.fields import Text
from bettercompute.models.quotes import BookingQuoteShape, QuoteLineShape, QuoteShape, UsageRateShape
from bettercompute.models.times import ms_of, rfc3339
from bettercompute.protocol.limits import MAX_BIGINT, MAX_CD_DRIVES, MAX_PUBLISHED_PORTS, MAX_VOLUMES
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.bookings import quotes as booking_quotes
from bettercompute.services.bookings.quotes import BookingQuote
from bettercompute.services.instances import lifecycle, lookup, quotes, rights, shop_orders
from bettercompute.services.instances.creation import Placing
from bettercompute.services.instances.quotes import Change
from bettercompute.services.machines import servers
from bettercompute.services.storage import volumes as standalone
from bettercompute.store import ledger
from bettercompute.store.database import Queries
from bettercompute.text.quoting import shown
from bettercompute.vms.changes import Settings
from bettercompute.vms.defaults import DEFAULT_NETWORK

__all__: list[str] = []

_HOUR_MS: Final = 3_600_000
# VOLUME_ID=BYTES
_NEW_SIZE: Final = re.compile(r"([^=]+)=([0-9]{1,18})")

_Isos = Annotated[tuple[Text, ...], Query(max_length=MAX_CD_DRIVES, description="ISO files to insert.")]
_Sizes = Annotated[tuple[int, ...], Query(max_length=MAX_VOLUMES, description="The size of each new volume in bytes.")]
_Ports = Annotated[tuple[Text, ...], Query(max_length=MAX_PUBLISHED_PORTS, description="Each such as `tcp/22`.")]
_Backups = Annotated[bool | None, Query(description="With or without the backups that the plan offers.")]
_Size = Annotated[int | None, Query(ge=0, lt=1 << 63, description="Without a plan. Not for customers.")]

router = APIRouter(prefix="/v1", tags=["billing"])


@router.get("/quotes/order")
async def quote_order(
    context: Context,
    caller: callers.AnyViewerOrSelfService,
    plan: Annotated[Text, Query(description="A customer must name one.")] = "",
    image: Annotated[Text, Query(description="An image or a backup, which may bring licences and volumes.")] = "",
    isos: _Isos = (),
    volumes: _Sizes = (),
    publish: _Ports = (),
    backups: _Backups = None,
    owner: Annotated[Text | None, Query(description="The customer whose images it may use.")] = None,
    vcpus: _Size = None,
    memory_bytes: _Size = None,
    disk_bytes: _Size = None,
    network: Annotated[Text, Query(description="Without a plan. Not for customers.")] = DEFAULT_NETWORK,
    gpus: Annotated[int, Query(ge=0, le=16, description="Without a plan. Not for customers.")] = 0,
    gpu_model: Annotated[Text, Query(description="The full name of their model.")] = "",
    pool: Annotated[Text, Query(description="The storage pool, without a plan. Not for customers.")] = "",
    boot_disk_bytes: Annotated[int | None, Query(ge=0, lt=1 << 63, description="In place of the plan's disk.")] = None,
    private_only: Annotated[bool, Query(description="Without a public IP address.")] = False,
) -> QuoteShape:
    """Return what a new instance would cost. The parameters are fields of `POST /v1/instances`."""
    quote = await quotes.of_order(
        asker_of(context, caller),
        context.database,
        owner=owner_for(caller, owner),
        plan=plan,
        image=image,
        isos=isos,
        settings=Settings(
            vcpus=vcpus, memory_bytes=memory_bytes, disk_bytes=disk_bytes, add_volumes=volumes, backups=backups
        ),
        placing=Placing(network=network, gpus=gpus, model=gpu_model, pool=pool),
        publish=publish,
        private_only=private_only,
        boot_disk_bytes=boot_disk_bytes,
    )
    return await _shape(context.database, quote)


@router.get("/quotes/address")
async def quote_address(
    context: Context,
    _: callers.AnyViewerOrSelfService,
    version: Annotated[Literal["4", "6"], Query(description="The IP version.")] = "4",
) -> QuoteShape:
    """Return what a floating IP address would cost."""
    return await _shape(context.database, await quotes.of_floating_address(context.database, version=int(version)))


@router.get("/quotes/private-network")
async def quote_private_network(context: Context, _: callers.AnyViewerOrSelfService) -> QuoteShape:
    """Return what a private network would cost."""
    return await _shape(context.database, await quotes.of_private_network(context.database))


@router.get("/quotes/volume")
async def quote_volume(
    context: Context,
    caller: callers.ViewerOrSelfService,
    size_bytes: Annotated[int, Query(ge=0, le=MAX_BIGINT, description="Its size.")] = 10 * GIB,
    name: Annotated[Text | None, Query(description="The name or the id of a volume that is to grow.")] = None,
    instance_id: Annotated[Text | None, Query(description="The instance in whose storage pool it is made.")] = None,
    plan: Annotated[Text | None, Query(description="The plan in whose storage pool it is made.")] = None,
) -> QuoteShape:
    """Return what a volume that outlives instances would cost."""
    database = context.database
    former_bytes = 0
    if name is not None:  # an existing volume is to grow
        volume = await standalone.find(database, name, owner=caller.owner)
        pool = volume.pool
        former_bytes = volume.size_bytes
    elif instance_id is not None:
        pool = (await lookup.find(database, instance_id, scope_of(caller))).entry.pool.name
    else:
        pool = await standalone.pool_to_quote(database, plan, owner=caller.owner)
    return await _shape(database, await quotes.of_volume(database, size_bytes, before=former_bytes, pool=pool))


@router.get("/instances/{instance_id}/quote")
async def quote_instance(
    context: Context,
    caller: callers.ScopedViewerOrCustomer,
    instance: VisibleInstance,
    plan: Annotated[Text | None, Query(description="Another plan, or the newest version of its own.")] = None,
    add_volumes: _Sizes = (),
    grow_volumes: Annotated[tuple[Text, ...], Query(max_length=MAX_VOLUMES, description="Each as `ID=BYTES`.")] = (),
    remove_volumes: Annotated[tuple[Text, ...], Query(max_length=MAX_VOLUMES, description="Their ids.")] = (),
    publish: _Ports = (),
    unpublish: _Ports = (),
    backups: _Backups = None,
    snapshot: Annotated[bool, Query(description="With one more snapshot.")] = False,
    isos: _Isos = (),
    rescue_image: Annotated[Text, Query(description="After a rescue with this image.")] = "",
    image: Annotated[Text, Query(description="After a rebuild from this image or backup.")] = "",
    rebuild: Annotated[bool, Query(description="After a rebuild from `isos`, or else from its own image.")] = False,
    restore_volumes: Annotated[bool, Query(description="With the volumes of the backup `image`.")] = False,
) -> QuoteShape:
    """Return what an instance costs, or would cost after a change. Without self-service, a customer gets licences."""
    settings = Settings(
        add_volumes=add_volumes,
        grow_volumes=dict(map(_parse_new_size, grow_volumes)),
        remove_volumes=remove_volumes,
        backups=backups,
    )
    # A customer without self-service sees only the cost of licences, the one charge that it can cause itself.
    sees_all_charges = caller.owner is None or caller.self_service
    needs_self_service = plan is not None or settings != Settings() or publish or unpublish or snapshot
    if needs_self_service and not sees_all_charges:
        raise rights.provider_only_error(["a plan, volumes, ports, backups or a snapshot"])
    change = Change(
        plan=plan,
        settings=settings,
        publish=publish,
        unpublish=unpublish,
        snapshot=snapshot,
        isos=isos,
        rescue_image=rescue_image,
        rebuild=rebuild,
        image=image,
        restore_volumes=restore_volumes,
    )
    quote = await quotes.of_change(asker_of(context, caller), context.database, instance, change)
    if not sees_all_charges:
        quote = quotes.licences_only(quote)
    # A shop bills this instance at its own price, so hide from the customer what the shop's order covers.
    if caller.owner is not None and await shop_orders.is_billed(context.database, instance.entry):
        quote = quotes.exclude_covered_by_order(quote, instance.entry)
        sees_all_charges = False
    shape = await _shape(context.database, quote, complete=sees_all_charges)
    grows_without_restart = await lifecycle.grows_without_restart(context.database, instance, settings.grow_volumes)
    return shape.model_copy(update={"grows_without_restart": grows_without_restart})


@router.get("/quotes/booking")
async def quote_booking(
    context: Context,
    caller: callers.FilteredViewerOrSelfService,
    gpus: Annotated[int, Query(ge=0, le=MAX_BIGINT, description="How many on each node.")] = 1,
    nodes: Annotated[int, Query(ge=0, le=MAX_BIGINT, description="How many nodes.")] = 1,
    model: Annotated[Text | None, Query(description="A GPU's name or a part of it, or a MIG profile.")] = None,
    site: Annotated[Text | None, Query(description="One of `GET /v1/booking-sites`.")] = None,
    starts_at: Annotated[AwareDatetime | None, Query(description="Default: now.")] = None,
    ends_at: Annotated[AwareDatetime | None, Query(description="In place of `duration_ms`.")] = None,
    duration_ms: Annotated[int | None, Query(ge=0, le=MAX_BIGINT, description="Its length. Default: an hour.")] = None,
) -> BookingQuoteShape:
    """Return what a booking would cost, and when it is free. The parameters are fields of `POST /v1/bookings`."""
    if ends_at is None and duration_ms is None:
        duration_ms = _HOUR_MS
    request = BookingRequest(
        gpus=gpus, nodes=nodes, model=model, site=site, starts_at=starts_at, ends_at=ends_at, duration_ms=duration_ms
    )
    quote = await booking_quotes.quote_new_booking(
        context.database, booking_demand(request, caller), customer=caller.owner
    )
    return await _booking_shape(context.database, quote)


@router.get("/bookings/{booking_id}/quote")
async def quote_existing_booking(
    context: Context,
    _: callers.ScopedViewerOrSelfService,
    booking: VisibleBooking,
    ends_at: Annotated[AwareDatetime | None, Query(description="After an extension until then.")] = None,
) -> BookingQuoteShape:
    """Return what a booking will have cost at its end, or after an extension."""
    quote = await booking_quotes.quote_existing_booking(context.database, booking, ends_at_ms=ms_of(ends_at))
    return await _booking_shape(context.database, quote)


@router.get("/servers/{name}/quote")
async def quote_server(
    name: MachineName,
    context: Context,
    caller: callers.ViewerOrSelfService,
) -> QuoteShape:
    """Return what a rented server costs."""
    _, rental = await servers.find(context.database, name, owner=caller.owner)
    return await _shape(context.database, await quotes.of_rented_server(context.database, rental))


def _parse_new_size(text: str) -> tuple[str, int]:
    if (parts := _NEW_SIZE.fullmatch(text)) is None:
        raise refuse(Reason.BAD_REQUEST, f"grow_volumes has {shown(text)}: write a volume's id, = and its new bytes")
    return parts[1], int(parts[2])


async def _shape(queries: Queries, quote: Quote, *, complete: bool = True) -> QuoteShape:
    hourly = sum(line.hourly for line in quote.lines)
    monthly = sum(line.monthly for line in quote.lines)
    return QuoteShape(
        currency=(await ledger.state(queries)).currency,
        month=f"{quote.month:%Y-%m}",
        hourly=exact(hourly),
        monthly=exact(monthly),
        hourly_change=exact(hourly - sum(former_line.hourly for former_line in quote.former_lines)),
        monthly_change=exact(monthly - sum(former_line.monthly for former_line in quote.former_lines)),
        lines=list(map(_line_shape, quote.lines)),
        usage=[
            UsageRateShape(
                kind=usage_rate.kind,
                price=None if usage_rate.rate.price is None else exact(usage_rate.rate.price),
                unit="TB" if usage_rate.kind == Kind.TRAFFIC else "GiB-month",
                included_bytes=usage_rate.included_bytes,
                throttle_bits_per_second=usage_rate.throttle_bits_per_second,
            )
            for usage_rate in quote.usage
        ],
        complete=complete,
    )


def _line_shape(line: QuotedLine) -> QuoteLineShape:
    meter = line.meter
    price, per, cap = line.rate
    is_in_bytes = meter.kind in KINDS_METERED_IN_BYTES
    return QuoteLineShape(
        kind=meter.kind,
        item=meter.shown_item,
        quantity=exact(meter.size * MILLION // (GIB if is_in_bytes else 1)),  # `exact` takes millionths
        unit="GiB" if is_in_bytes else "",
        price=None if price is None else exact(price),
        per=per,
        cap=None if cap is None else exact(cap),
        hourly=exact(line.hourly),
        monthly=exact(line.monthly),
    )


async def _booking_shape(queries: Queries, quote: BookingQuote) -> BookingQuoteShape:
    amount = sum(line.amount for line in quote.lines)
    # A booking that was made without a price follows the price list, and may have had several. Show the latest.
    price = quote.lines[-1].charge.price if quote.lines else None
    return BookingQuoteShape(
        currency=(await ledger.state(queries)).currency,
        model=quote.model,
        total_gpus=quote.total_gpus,
        starts_at=rfc3339(quote.starts_at_ms),
        ends_at=rfc3339(quote.ends_at_ms),
        postponed=quote.is_postponed,
        price=None if price is None else exact(price),
        gpu_hours=exact(sum(line.quantity for line in quote.lines)),
        amount=exact(amount),
        amount_change=exact(amount - sum(line.amount for line in quote.former_lines)),
    )
