"""`/v1/outages`: when instances should have run, and did not. See docs/customers/outages.md."""

from __future__ import annotations

from datetime import date
from typing import Annotated

from fastapi import APIRouter, Query

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.instances import narrowed, scope_of
from bettercompute.api.ledger import MonthQuery
from bettercompute.api.paging import PAGE_ROWS, AfterId, Limit, Page, next_cursor
from bettercompute.api.parameters import OwnerQuery
from bettercompute.billing import charges
from bettercompute.models.fields import Id
from bettercompute.models.outages import InstanceOutage
from bettercompute.models.times import rfc3339
from bettercompute.services import owners
from bettercompute.services.instances import lookup
from bettercompute.store import controller_runs, outages

__all__: list[str] = []

router = APIRouter(prefix="/v1/outages", tags=["billing"])


@router.get("")
async def list_outages(
    context: Context,
    caller: callers.FilteredViewerOrCustomer,
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
    owner: OwnerQuery = None,
    month: MonthQuery = None,
    instance_id: Annotated[
        Id | None, Query(description="Only this instance's, by id or name. A deleted one needs its id.")
    ] = None,
) -> Page[InstanceOutage]:
    """List the outages that reach into a month, by default this one, also those of deleted instances."""
    database = context.database
    if instance_id is not None:
        instance_id = (await lookup.find(database, instance_id, scope_of(caller))).instance_id
    if (scope := narrowed(caller, owner)) is None:  # the caller may not see that owner
        return Page(items=[], next=None)
    now_ms = await controller_runs.now_ms(database)
    first_day = charges.day_at(now_ms).replace(day=1) if month is None else date.fromisoformat(f"{month}-01")
    from_ms, until_ms = charges.start_ms(first_day), charges.start_ms(charges.month_after(first_day))
    page = await outages.list_page(
        database, scope, instance_id=instance_id, from_ms=from_ms, until_ms=until_ms, after=after or "", page_size=limit
    )
    if owner and not page and caller.labels is None:  # a scoped token must not learn which customers exist
        await owners.check_known(database, owner)
    items = [
        InstanceOutage(
            outage_id=outage.outage_id,
            instance_id=outage.instance_id,
            name=outage.name,
            owner=outage.owner,
            reference=outage.reference,
            node_id=outage.node_id if caller.is_staff else None,
            cause=outage.cause,
            since=rfc3339(outage.since_ms),
            until=rfc3339(outage.until_ms),
            month=f"{first_day:%Y-%m}",
            duration_ms=outage.duration_ms(from_ms=from_ms, until_ms=min(until_ms, now_ms)),
        )
        for outage in page
    ]
    return Page(items=items, next=next_cursor(page, limit, lambda last: last.outage_id))
