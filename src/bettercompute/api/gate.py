"""The checks that every request passes before its route: access, known query parameters, idempotency key.

A caller with an `owner` is a customer. To *claim* an idempotency key is to reserve it for one request, so that a repeat
gets the stored response.
"""

from __future__ import annotations

from collections.abc import Iterator

from fastapi.dependencies.models import Dependant
from starlette.requests import HTTPConnection

from bettercompute.api import repeated_requests, self_service, shop_access
from bettercompute.api.auth import Access, Role, authenticated
from bettercompute.api.bounds import needs_principal
from bettercompute.errors import Bug
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.bookings import lifecycle as bookings
from bettercompute.services.instances import lookup
from bettercompute.store.instances import Scope
from bettercompute.text.quoting import shown

__all__ = ["check_request", "claims_own_key", "declared_access"]


async def check_request(request: HTTPConnection) -> None:
    """Refuse a caller without the access that the route declares, and a query parameter that the route does not know.

    This runs before the route's other dependencies, so they reveal nothing to a refused caller.
    """
    route = request.scope["route"]
    if not needs_principal(route.path, request.scope.get("method", "")):
        return  # monitors add parameters of their own to `/healthz`, to get past caches
    # Refuse encoded slashes, unless the route allows slashes in names. The router sees the decoded path, so the
    # instance name `web%2Fsnapshots%2Fs1` would otherwise select the route of a snapshot.
    if b"%2f" in (request.scope.get("raw_path") or b"").lower() and ":path}" not in route.path:
        raise refuse(Reason.NOT_FOUND, "a name in this path has a slash: check the name")
    declared = declared_access(route.dependant)
    if not declared:
        raise Bug(f"the route {route.path} declares no access: give it a parameter of a type from `callers`")
    caller = authenticated(request)
    for access in declared:
        role_suffices = caller.role >= min(access.role, Role.OPERATOR)  # a customer never needs more than `OPERATOR`
        is_refused_as_customer = caller.owner is not None and role_suffices and not access.takes(caller)
        if is_refused_as_customer:
            # If the path names another customer's instance or booking, respond `not-found`, as every other route does.
            await _check_path_ids_visible(request, Scope(owner=caller.owner))
        await access(request)  # raises if the caller lacks this access
    if request.scope["query_string"]:
        _refuse_unknown_query_parameters(request)
    if caller.self_service:
        await self_service.check(request)
    if caller.customer_prefix is not None:  # a shop (an external billing system)
        await shop_access.check_shop_request(request, customer_prefix=caller.customer_prefix)
    if repeated_requests.HEADER in request.headers and not claims_own_key(route.dependant):
        await repeated_requests.claim(request)


def claims_own_key(dependant: Dependant) -> bool:
    """Return whether a route takes `Idempotency-Key` itself, to claim it in the transaction of its work."""
    return any(
        field.alias == repeated_requests.HEADER for part in _flattened(dependant) for field in part.header_params
    )


def declared_access(dependant: Dependant) -> list[Access]:
    """Return what a route requires of its caller, directly or through its dependencies."""
    return [part.call for part in _flattened(dependant) if isinstance(part.call, Access)]


def _refuse_unknown_query_parameters(request: HTTPConnection) -> None:
    # Ignoring a misspelled filter would list everything. A program that acts on the list would then hit every node.
    route = request.scope["route"]
    known = sorted({field.alias for part in _flattened(route.dependant) for field in part.query_params})
    for name in request.query_params:
        if name not in known:
            takes = f"takes {', '.join(known)}" if known else "takes none"
            raise refuse(Reason.BAD_REQUEST, f"unknown query parameter {shown(name)}: {route.path_format} {takes}")


async def _check_path_ids_visible(request: HTTPConnection, scope: Scope) -> None:
    """Raise `not-found` for another customer's instance or booking, also on routes that refuse customers."""
    database = request.app.state.context.database
    if instance_id := request.path_params.get("instance_id"):
        await lookup.find(database, instance_id, scope)
    if booking_id := request.path_params.get("booking_id"):
        await bookings.find(database, booking_id, scope)


def _flattened(dependant: Dependant) -> Iterator[Dependant]:
    """Yield a route's dependant and all its dependencies, recursively."""
    yield dependant
    for dependency in dependant.dependencies:
        yield from _flattened(dependency)
