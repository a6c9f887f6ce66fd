"""Everything that a shop's token may send. See docs/customers/shop.md.

A route, a field or a parameter that is not listed here is refused, so a new one is closed to shops until somebody
decides otherwise. A route that is added must reach only the customers under `Principal.customer_prefix`, and show
hosts only to staff. A shop is an external billing system that sells instances, and an order is one such sale.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from starlette.requests import HTTPConnection, Request

from bettercompute.api.self_service import body_of
from bettercompute.billing.plans import NO_PLAN
from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import recovery
from bettercompute.store.instances import Scope
from bettercompute.text.quoting import shown

__all__: list[str] = []


@dataclass(frozen=True, slots=True, kw_only=True)
class Grant:
    """What a shop may send to one route."""

    fields: str = ""
    """The allowed fields of the body, separated by spaces."""
    parameters: str = ""
    """The allowed query parameters, separated by spaces."""
    customer_in: str = ""
    """The field, or the parameter of the path, that must name one of the shop's customers."""
    needs_all_orders: bool = False
    """Refuse the route while a restored database lacks some orders, because the answer would mislead the shop."""


_ONE_INSTANCE: Final = "/v1/instances/{instance_id}"
_ORDER_FIELDS: Final = "shop_billed included_snapshots included_backups traffic_reset_day extra_traffic_bytes"
_ACCOUNT_FIELDS: Final = "spending_limit suspend_at_limit shop_client"
ROUTES: Final[Mapping[tuple[str, str], Grant]] = {
    ("GET", "/v1/me"): Grant(),
    ("GET", "/v1/plans"): Grant(parameters="after limit"),
    ("GET", "/v1/plans/{name}"): Grant(),
    ("GET", "/v1/prices"): Grant(),
    ("GET", "/v1/locations"): Grant(parameters="after limit"),
    ("GET", "/v1/images"): Grant(parameters="after limit"),
    ("GET", "/v1/customers"): Grant(parameters="after limit"),
    ("POST", "/v1/customers"): Grant(fields=f"name reference plans quotas title {_ACCOUNT_FIELDS}", customer_in="name"),
    ("GET", "/v1/customers/{name}"): Grant(customer_in="name"),
    ("PATCH", "/v1/customers/{name}"): Grant(fields=f"plans quotas title {_ACCOUNT_FIELDS}", customer_in="name"),
    ("POST", "/v1/customers/{name}/links"): Grant(fields="role self_service ttl_ms person", customer_in="name"),
    # A shop may suspend, resume or terminate a customer only if it has sold that whole account as one order.
    # `accounts.suspend` checks this.
    ("POST", "/v1/customers/{name}/suspend"): Grant(fields="why", customer_in="name"),
    ("POST", "/v1/customers/{name}/resume"): Grant(fields="why", customer_in="name"),
    ("POST", "/v1/customers/{name}/terminate"): Grant(
        fields="why keep_backups_days", customer_in="name", needs_all_orders=True
    ),
    ("GET", "/v1/instances"): Grant(parameters="after limit owner name reference state all", needs_all_orders=True),
    ("POST", "/v1/instances"): Grant(
        fields="name owner reference plan image hostname password ssh_password ssh_keys user_data site backups "
        f"extra_addresses extra_disk_bytes title {_ORDER_FIELDS}",
        customer_in="owner",
        needs_all_orders=True,
    ),
    ("GET", _ONE_INSTANCE): Grant(needs_all_orders=True),
    ("PATCH", _ONE_INSTANCE): Grant(
        fields=f"{_ORDER_FIELDS} ordered_image plan backups restart restart_if_needed suspended start",
        parameters="why",
        needs_all_orders=True,
    ),
    ("GET", f"{_ONE_INSTANCE}/order"): Grant(needs_all_orders=True),
    ("PATCH", f"{_ONE_INSTANCE}/order"): Grant(
        fields="plan keep_disk extra_disk_bytes extra_addresses backups suspended terminated "
        "traffic_reset_day extra_traffic_bytes "
        "keep_backups_days included_snapshots included_backups ordered_image",
        parameters="why",
        needs_all_orders=True,
    ),
    ("GET", f"{_ONE_INSTANCE}/traffic"): Grant(needs_all_orders=True),
    ("POST", f"{_ONE_INSTANCE}/traffic/reset"): Grant(fields="reference", parameters="why", needs_all_orders=True),
    ("DELETE", _ONE_INSTANCE): Grant(parameters="why keep_backups_days", needs_all_orders=True),
    ("POST", f"{_ONE_INSTANCE}/password"): Grant(fields="password user", needs_all_orders=True),
    ("GET", "/v1/ledger"): Grant(parameters="after limit owner month from until", needs_all_orders=True),
    ("GET", "/v1/ledger/costs"): Grant(parameters="owner month", needs_all_orders=True),
    ("GET", "/v1/outages"): Grant(parameters="after limit owner month instance_id"),
}


def grant_for(request: HTTPConnection) -> Grant:
    """Return what a shop may send to the request's route, or refuse the route."""
    grant = ROUTES.get((request.scope.get("method", ""), request.scope["route"].path_format))
    if grant is None:
        problem = "a shop's token manages only its customers, their instances and their sign-in links"
        raise refuse(Reason.ACCESS_DENIED, problem, fix="use a token with another role")
    return grant


async def check_shop_request(request: HTTPConnection, *, customer_prefix: str) -> None:
    """Refuse what a shop may not send. Fields with default values pass, because clients send those."""
    grant = grant_for(request)
    scope = Scope(owner_prefix=customer_prefix)
    customer_in_path = request.path_params.get(grant.customer_in)
    if customer_in_path is not None and not scope.has_owner(customer_in_path):
        raise refuse_customer(customer_in_path, customer_prefix)
    if (given := await _given_fields(request)) is None:
        return  # the route refuses the body
    refused = [name for name in request.query_params if name not in grant.parameters.split()]
    refused += [name for name in given if name not in grant.fields.split()]
    if refused:
        raise refuse(Reason.ACCESS_DENIED, f"a shop's token may not give {', '.join(refused)}", fix="leave that out")
    if grant.customer_in and customer_in_path is None:
        customer_in_body = given.get(grant.customer_in, "")
        if not scope.has_owner(customer_in_body):
            raise refuse_customer(customer_in_body, customer_prefix)
    # Without a plan, an instance would have no price and could go to any host.
    creates_instance = grant.customer_in == "owner"  # no other route names its customer in that field
    clears_plan = given.get("plan") in {"", NO_PLAN}
    if clears_plan or (creates_instance and "plan" not in given):
        raise refuse(Reason.ACCESS_DENIED, "a shop's token sells only instances that have a plan", fix="name one")
    if grant.needs_all_orders:
        await recovery.check_orders(request.app.state.context.database)


def refuse_customer(name: str, customer_prefix: str) -> Refused:
    """Return the refusal of a customer who is not the shop's. It is the same whether or not that customer exists."""
    fix = f"give a name that begins with {customer_prefix}" if customer_prefix else "name one"
    problem = f"{shown(name)} is no customer of this shop" if name else "a shop's token acts only for a customer"
    return refuse(Reason.ACCESS_DENIED, problem, fix=fix)


async def _given_fields(request: HTTPConnection) -> dict[str, Any] | None:
    """Return the parsed fields of the body that differ from their defaults, or None if the body is invalid."""
    model = body_of(request.scope["route"])
    if model is None or not isinstance(request, Request):
        return {}
    try:
        sent = await request.json() if await request.body() else None
        return {} if sent is None else model.model_validate(sent).model_dump(exclude_defaults=True)
    except ValueError, RecursionError:
        return None
