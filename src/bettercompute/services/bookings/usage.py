"""Add up what was booked and what was delivered, by day, owner and model. See docs/gpus/gpu-usage.md."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date
from typing import Final

from bettercompute.capacity.deliveries import DAY_MS, Sums, add_by_day
from bettercompute.store import bookings
from bettercompute.store.database import Database
from bettercompute.store.instances import Scope

__all__ = ["DayOfGpus", "days"]

_EPOCH: Final = date(1970, 1, 1).toordinal()


@dataclass(frozen=True, slots=True, kw_only=True)
class DayOfGpus:
    """What one customer has had of one model on one day (UTC)."""

    day: date
    owner: str
    model: str
    sums: Sums


async def days(
    database: Database, scope: Scope, *, from_day: date, until_day: date, days_max: int
) -> tuple[list[DayOfGpus], date | None]:
    """Return the usage of up to `days_max` days, ending now at the latest, and the next page's first day or None."""
    first_booking_ms, now_ms = await bookings.span(database, owner=scope.owner)
    first_epoch_day = max(from_day.toordinal() - _EPOCH, first_booking_ms // DAY_MS)
    end_ms = min((until_day.toordinal() - _EPOCH) * DAY_MS, now_ms)
    from_ms = first_epoch_day * DAY_MS
    until_ms = min((first_epoch_day + days_max) * DAY_MS, end_ms)
    totals: dict[tuple[int, str, str], Sums] = {}  # by (days since 1970, owner, model)
    if from_ms < until_ms:
        async for owner, delivery, models in bookings.deliveries(database, scope, from_ms=from_ms, until_ms=until_ms):
            add_by_day(totals, delivery, owner=owner, models=models, between_ms=(from_ms, until_ms))
    found = [
        DayOfGpus(day=date.fromordinal(_EPOCH + day), owner=owner, model=model, sums=sums)
        for (day, owner, model), sums in sorted(totals.items())
    ]
    next_page_day = date.fromordinal(_EPOCH + first_epoch_day + days_max) if until_ms < end_ms else None
    return found, next_page_day
