"""`/v1/booking-table`: the data for the web console's calendar.

A row is about a tenth of the size of a booking in `/v1/bookings`.
"""

from __future__ import annotations

from typing import Annotated, Final

from fastapi import APIRouter, Query

from bettercompute.api import callers, label_scopes
from bettercompute.api.context import Context
from bettercompute.api.paging import next_cursor
from bettercompute.models.fields import Id
from bettercompute.models.model import Model
from bettercompute.store import booking_table

__all__ = ["router"]

# A page is encoded on the event loop, in about 20 ms.
_PAGE_ROWS: Final = 2_000
# The end of the year 9999.
_MOMENT_MS_MAX: Final = 253_402_300_799_999

_From = Annotated[int, Query(ge=0, le=_MOMENT_MS_MAX, description="Only those that end later, in Unix ms.")]
_Until = Annotated[int, Query(ge=0, le=_MOMENT_MS_MAX, description="Only those that start earlier, in Unix ms.")]

router = APIRouter(prefix="/v1", tags=["bookings"])


class BookingTable(Model):
    """A row for each node of each booking."""

    next: str | None
    """Pass it as `after` for the next page."""
    device_sets: list[list[str]]
    """Each distinct set of GPUs that `rows` refer to."""
    rows: list[tuple[str, str, str, int, int, str, bool, int]]
    """Booking, owner, node, start and end (Unix ms), state, at risk, and the index of its GPUs in `device_sets`."""


@router.get("/booking-table")
async def get_booking_table(
    context: Context,
    caller: callers.FilteredViewerOrCustomer,
    from_ms: _From = 0,
    until_ms: _Until = _MOMENT_MS_MAX,
    after: Annotated[Id | None, Query(description="The previous page's `next`.")] = None,
) -> BookingTable:
    """Return the bookings that the caller may see and that hold GPUs within a time, ended ones too."""
    database, owner = context.database, caller.owner
    page = await booking_table.page(
        database, from_ms=from_ms, until_ms=until_ms, owner=owner, after=after or "", page_size=_PAGE_ROWS
    )
    node_ids = {allocation.node_id for allocation in page}
    # None: no filter. A customer needs none, because its page has only its own rows.
    visible_node_ids = None if owner else await label_scopes.within(database, caller, node_ids)
    device_set_indexes: dict[str, int] = {}
    rows = [
        (
            allocation.booking_id,
            allocation.owner,
            "" if caller.self_service else allocation.node_id,  # a self-service customer must not learn node ids
            allocation.starts_at_ms,
            allocation.ends_at_ms,
            allocation.state,
            allocation.at_risk,
            device_set_indexes.setdefault(allocation.device_list, len(device_set_indexes)),
        )
        for allocation in page
        if visible_node_ids is None or allocation.node_id in visible_node_ids
    ]
    return BookingTable(
        next=next_cursor(page, _PAGE_ROWS, lambda last: last.allocation_id),
        device_sets=[booking_table.device_ids(device_list) for device_list in device_set_indexes],
        rows=rows,
    )
