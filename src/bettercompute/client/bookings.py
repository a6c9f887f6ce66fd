"""`client.bookings`: reserve GPUs for a period, and extend, end or repair the reservation."""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator
from datetime import date, datetime
from typing import Any

from bettercompute.client.api_error import ApiError
from bettercompute.client.area import Area, call, listing
from bettercompute.client.session import Transport, given, path_of
from bettercompute.client.units import Duration, in_ms
from bettercompute.models.bookings import BookingRepairShape, BookingShape, BookingSiteShape, BookingUsageShape

__all__ = ["Bookings"]


class Bookings(Area[Transport]):
    """GPUs that are reserved for a time. Times need a time zone.

    With `wait`, a call returns when the nodes have applied the change. It returns at once if the booking would not
    begin before `wait` runs out.
    """

    @call
    async def create(
        self,
        /,
        *,
        gpus: int,
        duration: Duration | None = None,
        starts_at: datetime | None = None,
        ends_at: datetime | None = None,
        nodes: int | None = None,
        model: str | None = None,
        owner: str | None = None,
        idempotency_key: str | None = None,
        wait: Duration | None = None,
        site: str | None = None,
        **fields: Any,
    ) -> BookingShape:
        """Book `gpus` GPUs on each of `nodes` nodes, all or nothing. `fields` are other fields of `BookingRequest`.

        The nodes normally share one site and one fabric (GPU interconnect). If that is impossible and the token is the
        provider's, not a customer's, they are spread over several, and the booking has `warnings`.
        """
        wait_ms = in_ms(wait)
        body = given(gpus=gpus, nodes=nodes, model=model, owner=owner, site=site, **fields)
        body |= given(duration_ms=in_ms(duration), starts_at=starts_at, ends_at=ends_at)
        booking = await self._session.once(BookingShape, "/v1/bookings", body, key=idempotency_key)
        return await self._wait(booking, "active", wait_ms)

    @listing
    def list(
        self,
        *,
        owner: str | None = None,
        state: str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
    ) -> AsyncGenerator[BookingShape]:
        """List bookings, the oldest first. Ended bookings are included only if `since` is given."""
        query = {"owner": owner, "state": state, "from": since, "until": until}
        return self._session.pages(BookingShape, "/v1/bookings", **query)

    @listing
    def sites(self) -> AsyncGenerator[BookingSiteShape]:
        """List the sites in which GPUs can be booked, with their models."""
        return self._session.pages(BookingSiteShape, "/v1/booking-sites")

    @listing
    def usage(
        self, *, owner: str | None = None, since: date | None = None, until: date | None = None
    ) -> AsyncGenerator[BookingUsageShape]:
        """List booked and delivered GPU-seconds by day (UTC), owner and model. The day `until` does not count."""
        query = {"owner": owner, "from": since, "until": until}
        return self._session.pages(BookingUsageShape, "/v1/booking-usage", **query)

    @call
    async def get(self, booking_id: str) -> BookingShape:
        """Return a booking."""
        return await self._session.get(BookingShape, path_of("bookings", booking_id))

    @call
    async def extend(self, booking_id: str, *, ends_at: datetime, idempotency_key: str | None = None) -> BookingShape:
        """Move the end of a booking."""
        path = path_of("bookings", booking_id, "extend")
        return await self._session.once(BookingShape, path, {"ends_at": ends_at}, key=idempotency_key)

    @call
    async def end(
        self, booking_id: str, *, wait: Duration | None = None, idempotency_key: str | None = None
    ) -> BookingShape:
        """End a booking now."""
        wait_ms = in_ms(wait)
        path = path_of("bookings", booking_id, "end")
        booking = await self._session.once(BookingShape, path, key=idempotency_key)
        return await self._wait(booking, "ended", wait_ms)

    @call
    async def repair(
        self, /, booking_id: str, *, wait: Duration | None = None, idempotency_key: str | None = None, **fields: Any
    ) -> BookingRepairShape:
        """Give a booking other nodes or healthy GPUs. `fields` are the fields of `BookingRepairRequest`."""
        wait_ms = in_ms(wait)
        path = path_of("bookings", booking_id, "repair")
        repair = await self._session.once(BookingRepairShape, path, fields, key=idempotency_key)
        if repair.dry_run or repair.booking is None:
            return repair
        return repair.model_copy(update={"booking": await self._wait(repair.booking, "active", wait_ms)})

    async def _wait(self, booking: BookingShape, wanted: str, wait_ms: int | None) -> BookingShape:
        if wait_ms is None:
            return booking
        wait_ends_at = time.time() + wait_ms / 1000
        if booking.state == "booked" and datetime.fromisoformat(booking.starts_at).timestamp() > wait_ends_at:
            return booking
        transient_states = {"booked", "waiting"} if wanted == "active" else {"ending"}
        path = path_of("bookings", booking.booking_id)
        booking = await self._session.watch(
            booking, path, while_=lambda latest: latest.state in transient_states, within_ms=wait_ms
        )
        if booking.state == wanted:
            return booking
        problem = f"booking {booking.booking_id} is {booking.state}, not {wanted}: {booking.message or booking.reason}"
        raise ApiError(problem.rstrip(": "), "timeout" if booking.state in transient_states else booking.state)
