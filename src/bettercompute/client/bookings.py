"""`client.bookings`."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from datetime import date, datetime
from typing import Any

from bettercompute.client.area import Area, call, listing
from bettercompute.client.session import Transport, given, path_of
from bettercompute.client.units import Duration, in_ms
from bettercompute.models.bookings import BookingShape, BookingUsageShape

__all__ = ["Bookings"]


class Bookings(Area[Transport]):
    """GPUs that are reserved for a time. Times need a time zone."""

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
        **fields: Any,
    ) -> BookingShape:
        """Book `gpus` on each of `nodes`, on all or on none. `fields` are the others of `BookingRequest`."""
        body = given(gpus=gpus, nodes=nodes, model=model, owner=owner, **fields)
        body |= given(duration_ms=in_ms(duration), starts_at=starts_at, ends_at=ends_at)
        return await self._session.once(BookingShape, "/v1/bookings", body, key=idempotency_key)

    @listing
    def list(
        self,
        *,
        owner: str | None = None,
        state: str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
    ) -> AsyncGenerator[BookingShape]:
        """List bookings, the oldest first. Ended ones are listed with `since`."""
        query = {"owner": owner, "state": state, "from": since, "until": until}
        return self._session.pages(BookingShape, "/v1/bookings", **query)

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
    async def extend(self, booking_id: str, *, ends_at: datetime) -> BookingShape:
        """Move the end of a booking."""
        return await self._session.once(BookingShape, path_of("bookings", booking_id, "extend"), {"ends_at": ends_at})

    @call
    async def end(self, booking_id: str) -> BookingShape:
        """End a booking now."""
        return await self._session.once(BookingShape, path_of("bookings", booking_id, "end"))
