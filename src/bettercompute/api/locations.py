"""`/v1/locations`: where customers can order instances. See docs/customers/locations.md.

A location is a site as customers see it: its title, the plans that it offers, and which of them are sold out.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated

from fastapi import APIRouter, Path, Query, Request

from bettercompute.api import callers
from bettercompute.api.auth import Principal
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.instances import scope_of
from bettercompute.api.paging import PAGE_ROWS, Limit, Page, next_cursor
from bettercompute.models.fields import Id, LowerText
from bettercompute.models.locations import LocationRequest, LocationShape
from bettercompute.services.customers import accounts, locations
from bettercompute.services.instances import availability
from bettercompute.store import catalog

__all__: list[str] = []


router = APIRouter(prefix="/v1/locations", tags=["billing"])


@router.get("")
async def list_locations(
    http: Request,
    context: Context,
    caller: callers.FilteredViewerOrSelfService,
    after: Annotated[Id | None, Query(description="The previous page's `next`.")] = None,
    limit: Limit = PAGE_ROWS,
) -> Page[LocationShape]:
    """List locations by site, with the plans that are sold out. A customer sees those that sell one of its plans."""
    page = [location for location in await _shapes(http, context, caller) if location.site > (after or "")][:limit]
    return Page(items=page, next=next_cursor(page, limit, lambda last: last.site))


@router.put("/{site}")
async def set_location(
    site: Annotated[LowerText, Path(description="The site's name, as in its nodes' join token.")],
    request: LocationRequest,
    http: Request,
    context: Context,
    caller: callers.Admin,
) -> LocationShape:
    """Set the title of a site, also before it has hosts."""
    work = partial(locations.set_title, context, site=site, title=request.title, asked_by=caller.name)
    await context.database.retrying(work)
    without_hosts = LocationShape(site=site, title=site, plans=[], sold_out=[])
    return next((location for location in await _shapes(http, context, caller) if location.site == site), without_hosts)


async def _shapes(http: Request, context: ApiContext, caller: Principal) -> list[LocationShape]:
    database = context.database
    label_scope = scope_of(caller).labels
    # Computing the offers reads every host, so callers who are not staff and have no label scope share a cache.
    if caller.is_staff or label_scope:
        offers = await availability.offers(database, await catalog.plans(database), scope=label_scope)
    else:
        if not hasattr(http.app.state, "offers"):
            http.app.state.offers = availability.OfferCache(context)
        offers = await http.app.state.offers.read()
    shapes = [LocationShape.model_validate(offer, from_attributes=True) for offer in offers]
    if caller.owner is not None:
        customer_plans = (await accounts.find(database, caller.owner)).plans
        for shape in shapes:
            shape.plans = [name for name in shape.plans if name in customer_plans]
            shape.sold_out = [name for name in shape.sold_out if name in customer_plans]
    return [location for location in shapes if location.plans or caller.is_staff]
