"""`/v1/routers`: outbound NAT for private-only instances. See docs/vms/routers.md."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

from fastapi import APIRouter, Path

from bettercompute.api import callers
from bettercompute.api.auth import refuse_suspended
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import asker_of, narrowed, owner_for, owner_named
from bettercompute.api.networks import check_name
from bettercompute.api.paging import PAGE_ROWS, AfterId, Limit, Page, next_cursor
from bettercompute.api.parameters import OwnerQuery
from bettercompute.models.fields import Id
from bettercompute.models.routers import RouterChangeRequest, RouterRequest, RouterShape
from bettercompute.services.network import routers
from bettercompute.store import routers as stored
from bettercompute.store.database import Transaction
from bettercompute.vms.labels import LabelChange, TitleAndLabels

__all__: list[str] = []

router = APIRouter(prefix="/v1/routers", tags=["networks"])

_Name = Annotated[Id, Path(description="The router's name or id.")]


@router.get("")
async def list_routers(
    context: Context,
    caller: callers.ViewerOrCustomer,
    owner: OwnerQuery = None,
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
) -> Page[RouterShape]:
    """List routers, the oldest first."""
    if (scope := narrowed(caller, owner)) is None:  # the caller may not see that owner
        return Page(items=[], next=None)
    page = await stored.page(context.database, owner=scope.owner, after=after or "", page_size=limit)
    return Page(items=list(map(_shape, page)), next=next_cursor(page, limit, lambda last: last.router_id))


@router.post("", status_code=201)
async def add_router(
    request: RouterRequest, context: Context, caller: callers.OperatorOrSelfService, once: Once
) -> RouterShape:
    """Add a router. The private-only members of its network reach the internet from now on."""
    if request.name:
        check_name(request.name, what="a router")
    fields = request.model_dump(include={"name", "network", "nat"})
    labelled = TitleAndLabels(title=request.title, labels=request.labels)
    owner = owner_for(caller, request.owner or None)

    async def work(transaction: Transaction) -> RouterShape:
        return _shape(await routers.add(asker_of(context, caller), transaction, labelled, owner=owner, **fields))

    return await once(RouterShape, work)


@router.get("/{name}")
async def get_router(
    name: _Name, context: Context, caller: callers.ViewerOrCustomer, owner: OwnerQuery = None
) -> RouterShape:
    """Show a router."""
    return _shape(await routers.find(context.database, name, owner=owner_named(caller, owner)))


@router.patch("/{name}")
async def change_router(
    name: _Name,
    request: RouterChangeRequest,
    context: Context,
    caller: callers.OperatorOrSelfServiceEvenAtLimit,
    once: Once,
    owner: OwnerQuery = None,
) -> RouterShape:
    """Attach or detach a router, switch its NAT, or change its title and labels. No guest is restarted."""
    # A customer at its spending limit may only detach the router, which it must do before it can delete it.
    if caller.suspended and not _only_detaches(request):
        raise refuse_suspended(caller)
    fields = request.model_dump(include={"network", "subnet", "nat"})
    requester = asker_of(context, caller)
    change = LabelChange(**request.model_dump(exclude=set(fields)))

    async def work(transaction: Transaction) -> RouterShape:
        found = await routers.find(transaction, name, owner=owner_named(caller, owner))
        return _shape(await routers.change(requester, transaction, found, change, **fields))

    return await once(RouterShape, work)


@router.delete("/{name}", status_code=204)
async def remove_router(
    name: _Name, context: Context, caller: callers.OperatorOrSelfServiceEvenAtLimit, owner: OwnerQuery = None
) -> None:
    """Remove a router that has no network."""
    found = await routers.find(context.database, name, owner=owner_named(caller, owner))
    async with context.database.transaction() as transaction:
        await routers.remove(asker_of(context, caller), transaction, found)


def _only_detaches(request: RouterChangeRequest) -> bool:
    return request.model_dump(exclude_defaults=True, exclude={"subnet"}) == {"network": ""}


def _shape(found: stored.Router) -> RouterShape:
    return RouterShape(**asdict(found))
